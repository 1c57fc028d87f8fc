//! Applies the orders on *scopes*, which are `pool/name` and addresses, to the application's pools,
//! and gives their drains the open requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use phalanx_node::util::sync::AfterUnlock;

use super::state::{ChangedRow, FleetState};
use super::view::FleetRow;
use crate::lb::drain::{ApplicationLoad, ScopeLoad, balancer_report::PoolServer};
use crate::lb::pool::backend_set::{BackendSet, BackendSets};
use crate::lb::pool::pick_status::PickStatus;
use crate::lb::pool::scope_orders::{ScopeOrder, ScopeOrders};
use crate::lb::steering::{BalancerPools, PoolMember, ScopeDecisions, ScopeExclusion};

/// The name under which the steering knows the backends that are out by an order on a scope.
pub(super) const BALANCER_NAME: &str = "the program's pools";

#[derive(Default)]
pub(super) struct PoolScopes {
    orders: BTreeMap<Arc<str>, ScopeOrder>,
    decisions: ScopeDecisions,
}

impl PoolScopes {
    pub(super) fn on_changed(&mut self, row: &ChangedRow<'_>) {
        match order_of(row.name, &row.new) {
            Some(order) => self.orders.insert(Arc::clone(row.name), order),
            None => self.orders.remove(row.name),
        };
    }

    /// Brings the pools and the drains' loads up to date. Returns the backends that are out by now,
    /// if they have changed.
    pub(super) fn follow(
        &mut self,
        state: &mut FleetState,
        backend_sets: &BackendSets,
        application_load: &ApplicationLoad,
        had_synced: bool,
        after_unlock: &mut AfterUnlock<'_>,
    ) -> Option<BalancerPools> {
        let is_idle = self.orders.is_empty() && self.decisions == ScopeDecisions::default();
        let sets = if is_idle {
            Vec::new()
        } else {
            backend_sets.all()
        };

        let scopes: Vec<&str> = self.orders.keys().map(AsRef::as_ref).collect();
        let servers: Vec<_> = sets
            .iter()
            .flat_map(|set| set.servers_with(&scopes))
            .collect();

        let exclusion_of = |scope: &str| {
            self.orders.get(scope)?.status?;
            if had_synced && state.row(scope).respects_floor() {
                Some(ScopeExclusion::AboveFloor)
            } else {
                Some(ScopeExclusion::Unconditional)
            }
        };
        let removed = [];
        let margins_of = |excluded: &[_]| state.steering.margins_of(excluded, &removed);
        let decisions = self.decisions.next(&servers, exclusion_of, margins_of);
        let previous = std::mem::replace(&mut self.decisions, decisions);

        let orders = ScopeOrders {
            by_scope: self.orders.clone(),
            held: self.decisions.held.clone(),
        };
        backend_sets.set_scope_orders(orders, after_unlock);

        // The backends are excluded first, so that no request begins after they were counted.
        let chosen_by_name = self.servers_chosen_by_name(state, application_load);
        let loads = self.loads(&sets, &servers, &chosen_by_name);
        state.drains.set_scope_loads(loads);

        let has_changed = previous.excluded != self.decisions.excluded;
        has_changed.then(|| self.excluded_by_pool())
    }

    /// The listed backends that the application uses without a pool, where no scope applies.
    fn servers_chosen_by_name(
        &self,
        state: &FleetState,
        application_load: &ApplicationLoad,
    ) -> Vec<PoolServer> {
        if self.orders.is_empty() || !application_load.chooses_by_name() {
            return Vec::new();
        }

        let mut servers = Vec::new();
        for (name, open) in application_load.open_counts() {
            let row = state.row(&name);
            let is_drained_by_name = row.applies_drain && open == 0;
            if !is_drained_by_name && let Some(entry) = &row.decision.entry {
                servers.extend(entry.servers(&name));
            }
        }
        servers
    }

    fn loads(
        &self,
        sets: &[Arc<BackendSet>],
        servers: &[PoolServer],
        chosen_by_name: &[PoolServer],
    ) -> BTreeMap<String, ScopeLoad> {
        let mut loads = BTreeMap::new();
        for (scope, order) in &self.orders {
            let open_count: usize = sets.iter().map(|set| set.open_count_of(scope)).sum();
            let is_in_scope =
                |server: &&PoolServer| *server.name != **scope && server.has_scope(scope);
            let unaware = chosen_by_name.iter().find(is_in_scope);
            let has_server = unaware.is_some() || servers.iter().any(|server| is_in_scope(&server));
            if order.status.is_none() || (!has_server && open_count == 0) {
                continue;
            }

            let load = ScopeLoad {
                open: open_count as u64,
                hold_reason: self.decisions.hold_reasons.get(&**scope).cloned(),
                chosen_by_name: unaware.map(|server| server.name.clone()),
            };
            loads.insert(scope.to_string(), load);
        }
        loads
    }

    fn excluded_by_pool(&self) -> BalancerPools {
        let mut pools = BalancerPools::new();
        for (pool, name) in self.decisions.excluded.iter().cloned() {
            let members = pools.entry(pool).or_default();
            members.insert(name, PoolMember::Ordered);
        }
        pools
    }
}

/// The orders in a row; `None` if it has none, or is not named like a scope.
fn order_of(name: &str, row: &FleetRow) -> Option<ScopeOrder> {
    if !name.contains(['/', ':']) {
        return None;
    }

    let status = if row.decision.is_disabled {
        Some(PickStatus::Disabled)
    } else {
        row.applies_drain.then_some(PickStatus::Drained)
    };

    // An entry with an address is a real backend, whose weight applies to no other.
    let entry = row.decision.entry.as_ref();
    let scope_entry = entry.filter(|entry| entry.address.is_none());
    let weight = scope_entry.and_then(|entry| entry.weight.filter(|weight| *weight > 0));

    let order = ScopeOrder { status, weight };
    (order != ScopeOrder::default()).then_some(order)
}

impl FleetRow {
    /// Whether no order in this row is forced. After a hand-over, the new process has judged the
    /// drains that it relays.
    fn respects_floor(&self) -> bool {
        let is_relayed = self.applies_drain && !self.decision.is_drained;
        let entry = self.decision.entry.as_ref();
        let mut drain_orders = self.drain.iter().flat_map(|drain| &drain.orders);

        let is_forced = entry.is_some_and(|entry| entry.below_floor)
            || drain_orders.any(|order| order.drain.below_floor);
        !is_relayed && !is_forced
    }
}
