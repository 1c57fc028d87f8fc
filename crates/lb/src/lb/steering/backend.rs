//! The state of one backend: the fleet's orders, the orders that this node has applied, and its
//! health.

use std::collections::BTreeSet;
use std::{net::SocketAddr, sync::Arc, time::SystemTime};

use phalanx_proto::util::small_map::SmallMap;
use serde::{Deserialize, Serialize};

use super::input::{DrainOrder, HealthResults};
use super::{
    floor::{Evidence, StateInPool},
    pool::PoolEntry,
    zone::ZonePolicy,
};
use crate::lb::network::{self, IpNetwork};
use crate::lb::{Backend, health::HealthStatus, live_nodes::MonoTime};

/// The pool of the backends that name none.
const UNNAMED_POOL: &str = "";

/// A backend in a balancer's own configuration: see
/// [`Balancer::report_pools`](crate::lb::fleet::Balancer::report_pools).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoolMember {
    /// The balancer does not check the backend.
    #[default]
    Unchecked,
    /// The balancer checks the backend, and has not found it failing.
    Passing,
    /// The balancer does not use the backend, because its own checks fail or for a reason of its
    /// own.
    Failing,
    /// The balancer has applied an order that names the backend in this pool alone, or by its
    /// address.
    Ordered,
}

/// The orders on a backend: its entry in the shared list, and whether it is drained.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Orders {
    pub(super) entry: Option<Arc<Backend>>,
    pub(super) is_drained: bool,
}

impl Orders {
    pub(super) fn excludes(&self) -> bool {
        self.is_drained || self.is_disabled()
    }

    pub(super) fn is_disabled(&self) -> bool {
        self.entry
            .as_ref()
            .is_some_and(|entry| entry.disable_reason().is_some())
    }

    fn has_address(&self) -> bool {
        self.entry
            .as_ref()
            .is_some_and(|entry| entry.address.is_some())
    }

    pub(super) fn pools(&self) -> impl Iterator<Item = &str> {
        self.entry.as_deref().into_iter().flat_map(pools_of)
    }

    fn names_pool(&self, pool: &str) -> bool {
        self.pools().any(|name| name == pool)
    }

    /// Removes the drain and `disabled`, and replaces a weight of 0 with `fallback_weight`.
    pub(super) fn without_exclusions(mut self, fallback_weight: Option<u32>) -> Self {
        self.is_drained = false;

        let Some(entry) = &mut self.entry else {
            return self;
        };

        let has_exclusion = entry.disable_reason().is_some() || entry.below_floor;
        if has_exclusion {
            let entry = Arc::make_mut(entry);
            entry.disabled = None;
            entry.below_floor = false;
            if entry.weight == Some(0) {
                entry.weight = fallback_weight;
            }
        }

        self
    }
}

/// An entry's pools. An entry with an address but no pool is in the pool without a name.
pub(in crate::lb) fn pools_of(entry: &Backend) -> impl Iterator<Item = &str> {
    let is_in_unnamed_pool = entry.address.is_some() && entry.pools().next().is_none();
    entry
        .pools()
        .chain(is_in_unnamed_pool.then_some(UNNAMED_POOL))
}

#[derive(Debug, Default)]
pub(super) struct SteeredBackend {
    pub(super) listed_entry: Option<Arc<Backend>>,
    /// The time of the entry's last change, by this node's clock.
    pub(super) listed_at: Option<SystemTime>,
    pub(super) drain: Option<DrainOrder>,
    /// Whether the entry's removal was ordered below the floor.
    pub(super) has_floor_waiver: bool,
    /// The listed host name has resolved only to addresses outside the networks; this is one of
    /// them.
    pub(super) disallowed_resolved_address: Option<SocketAddr>,
    /// The pools in which this node's balancers have the backend configured, by pool and balancer.
    pub(super) configured: SmallMap<(String, String), PoolMember>,
    /// The pools in which a balancer does not use the backend, although no order excludes it.
    pub(super) unused_pools: Vec<(String, StateInPool)>,
    pub(super) health: HealthResults,
    pub(super) pool_checks: SmallMap<String, HealthResults>,
    pub(super) circuit: HealthResults,
    /// Set while the backend is new and has passed no check. From this time on, it is used if
    /// nobody has checked it.
    pub(super) first_check_deadline: Option<MonoTime>,
    /// The orders that are in effect at this node.
    pub(super) applied: Orders,
    /// The pool whose floor holds an order.
    pub(super) held_by: Option<Box<str>>,
    /// The backend's current contribution to the counts of the pools.
    pub(super) pool_entries: Box<[PoolEntry]>,
}

impl SteeredBackend {
    /// The listed address, if it is an IP address outside the networks.
    pub(super) fn disallowed_listed_address(&self, networks: &[IpNetwork]) -> Option<SocketAddr> {
        let raw_address = self.listed_entry.as_ref()?.address.as_ref()?;
        let address: SocketAddr = raw_address.parse().ok()?;

        let is_allowed = network::allows(networks, address.ip());
        if is_allowed { None } else { Some(address) }
    }

    /// The fleet's orders, with the previous address in place of one outside the networks.
    pub(super) fn desired_orders(&self, networks: &[IpNetwork]) -> Orders {
        let mut entry = self.listed_entry.clone();
        if let Some(entry) = &mut entry
            && self.disallowed_listed_address(networks).is_some()
        {
            let applied_entry = self.applied.entry.as_ref();
            let previous_address = applied_entry.and_then(|entry| entry.address.clone());
            Arc::make_mut(entry).address = previous_address;
        }

        Orders {
            entry,
            is_drained: self.drain.is_some(),
        }
    }

    /// The part of `desired` that takes the backend out of no pool.
    pub(super) fn non_excluding_part(&self, desired: Orders) -> Orders {
        if self.leaves_a_pool(&desired) {
            return self.applied.clone();
        }

        let applied_weight = self.applied.entry.as_ref().and_then(|entry| entry.weight);
        desired.without_exclusions(applied_weight)
    }

    /// Whether `desired` removes the backend from a pool, or removes its address.
    pub(super) fn leaves_a_pool(&self, desired: &Orders) -> bool {
        let current_pools = self.served_pools(&self.applied);
        let desired_pools = self.served_pools(desired);
        !current_pools.is_subset(&desired_pools)
    }

    /// The pools that `desired` would take the backend out of.
    pub(super) fn lost_pools<'a>(&'a self, desired: &'a Orders) -> BTreeSet<&'a str> {
        if self.applied.excludes() {
            return BTreeSet::new();
        }

        let mut pools = self.served_pools(&self.applied);
        if desired.excludes() {
            pools.retain(|pool| !self.is_excluded_by_order_in(pool));
            return pools;
        }

        let desired_pools = self.served_pools(desired);
        pools.difference(&desired_pools).copied().collect()
    }

    /// Whether a balancer has the backend already, from its own configuration or from the shared
    /// list.
    pub(super) fn is_known_to_balancers(&self) -> bool {
        !self.configured.is_empty() || self.applied.has_address()
    }

    pub(super) fn is_excluded_by_order_in(&self, pool: &str) -> bool {
        self.configured
            .iter()
            .any(|((name, _), state)| name == pool && *state == PoolMember::Ordered)
    }

    /// Whether the orders apply regardless of the floor.
    pub(super) fn may_cross_floor(&self, desired: &Orders) -> bool {
        let is_drain_forced = self.drain.is_some_and(|drain| drain.below_floor);
        let desired_entry = desired.entry.as_ref();
        let is_entry_forced = desired_entry.is_some_and(|entry| entry.below_floor);
        let is_disabling_forced = is_entry_forced && desired.is_disabled();
        if is_drain_forced || is_disabling_forced {
            return true;
        }

        self.leaves_a_pool(desired) && self.has_floor_waiver
    }

    /// The time of the drain, or else of the entry's last change.
    pub(super) fn ordered_at(&self) -> SystemTime {
        self.drain
            .map(|drain| drain.ordered_at)
            .or(self.listed_at)
            .unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// The pools in which a balancer can send the backend requests under these orders, if they do
    /// not exclude it.
    fn served_pools<'a>(&'a self, orders: &'a Orders) -> BTreeSet<&'a str> {
        let mut pools: BTreeSet<_> = self
            .configured
            .keys()
            .map(|(pool, _)| pool.as_str())
            .collect();

        // An entry that only names a pool gives no balancer a backend.
        if orders.has_address() {
            pools.extend(orders.pools());
        }
        pools
    }

    /// The pools whose floors apply to the backend's health: the listed ones, else a configured
    /// one, else the one without a name.
    pub(super) fn health_pools(&self) -> Vec<&str> {
        let entry = self.applied.entry.as_deref();
        let listed_pools: Vec<_> = entry.into_iter().flat_map(Backend::pools).collect();
        if !listed_pools.is_empty() {
            return listed_pools;
        }

        if let Some((pool, _)) = self.configured.keys().next() {
            return vec![pool.as_str()];
        }

        let has_results =
            self.health != HealthResults::default() || self.circuit != HealthResults::default();
        if self.applied.has_address() || has_results {
            vec![UNNAMED_POOL]
        } else {
            Vec::new()
        }
    }

    /// Whether only balancers with checks of their own have the backend. No floor overrules their
    /// checks.
    pub(super) fn is_checked_by_balancers(&self) -> bool {
        if self.applied.pools().next().is_some() || self.configured.is_empty() {
            return false;
        }

        let mut states = self.configured.values();
        states.all(|state| *state != PoolMember::Unchecked)
    }

    /// The results of the checks that count in a pool.
    pub(super) fn health_in(&self, pool: &str) -> HealthResults {
        self.pool_checks
            .iter()
            .find(|(name, _)| *name == pool)
            .map_or(self.health, |(_, results)| *results)
    }

    pub(super) fn evidence(&self, pool: &str) -> Evidence {
        let is_new = self.first_check_deadline.is_some();
        let checks = self.health_in(pool).evidence(is_new);
        let circuit = self.circuit_evidence();

        Evidence {
            is_ordered: self.applied.excludes(),
            fails_for_fleet: checks.fails_for_fleet || circuit.fails_for_fleet,
            fails_here: checks.fails_here || circuit.fails_here,
            is_unreachable: checks.is_unreachable || circuit.is_unreachable,
        }
    }

    /// The evidence of the circuits alone, to which it makes no difference that a backend is new.
    pub(super) fn circuit_evidence(&self) -> Evidence {
        let is_new = false;
        self.circuit.evidence(is_new)
    }

    /// Whether the backend has a failed verdict in a pool that this node's check does not
    /// contradict, or this node's breaker is open.
    pub(super) fn is_failing_in(&self, pool: &str) -> bool {
        let HealthResults { fleet, own, .. } = self.health_in(pool);
        let has_failed_verdict = fleet == HealthStatus::Unhealthy && own != HealthStatus::Healthy;
        has_failed_verdict || self.circuit.own == HealthStatus::Unhealthy
    }

    /// The result of a balancer's own checks in a pool.
    pub(super) fn passes_in(&self, pool: &str) -> Option<bool> {
        let (_, state) = self
            .configured
            .iter()
            .find(|((name, _), state)| name == pool && **state != PoolMember::Unchecked)?;
        Some(*state == PoolMember::Passing)
    }

    fn state_in(&self, pool: &str) -> StateInPool {
        let is_served = self.served_pools(&self.applied).contains(pool);
        let is_excluded = self.applied.excludes() || self.is_excluded_by_order_in(pool);
        if !is_served || is_excluded {
            return StateInPool::ExcludedByOrder;
        }

        if let Some((_, state)) = self.unused_pools.iter().find(|(name, _)| name == pool) {
            return *state;
        }

        if self.works_in(pool) {
            StateInPool::Working
        } else {
            StateInPool::Idle
        }
    }

    /// Whether the health results let the backend count as working in a pool.
    fn works_in(&self, pool: &str) -> bool {
        if let Some(passes) = self.passes_in(pool) {
            return passes;
        }

        // This node's own check overrules the fleet's verdict.
        let evidence = self.evidence(pool);
        let fails = if self.health_in(pool).own == HealthStatus::Unknown {
            evidence.fails_for_fleet
        } else {
            evidence.fails_here
        };

        // A verdict from the checks of a balancer's other pool is about another service.
        let is_unlisted = self.applied.pools().next().is_none();
        let fails_in_other_pool = self
            .configured
            .values()
            .any(|state| *state == PoolMember::Failing);
        let is_about_other_service = is_unlisted && fails_in_other_pool;
        !fails || is_about_other_service
    }

    /// Whether the applied entry is in this `zone`. No backend is in the zone of a node without one.
    pub(super) fn is_in_zone(&self, zone: Option<&str>) -> bool {
        let entry = self.applied.entry.as_ref();
        zone.is_some() && entry.is_some_and(|entry| entry.zone.as_deref() == zone)
    }

    /// The weight with which the backend counts for a pool's part in this node's zone. A new backend
    /// counts from its first good check, or adding several would send the requests away.
    fn weight_in_zone(&self, name: &str, pool: &str, zones: &ZonePolicy) -> u32 {
        let is_established = self.first_check_deadline.is_none();
        let is_in_zone = self.is_in_zone(zones.own_zone.as_deref());
        if !is_in_zone || !self.applied.names_pool(pool) || !is_established {
            return 0;
        }

        let entry = self.applied.entry.as_ref();
        let listed_weight = entry.and_then(|entry| entry.weight);
        listed_weight.unwrap_or_else(|| zones.unlisted_weight(pool, name))
    }

    /// Whether the backend does not work in a pool where it has this `state`, or did not when an
    /// order took it out. A source drains a backend before it removes it.
    fn has_failed_in(&self, pool: &str, state: StateInPool) -> bool {
        if state != StateInPool::ExcludedByOrder {
            return state == StateInPool::Idle;
        }

        let mut previous_entries = self.pool_entries.iter();
        previous_entries.any(|entry| entry.pool == pool && entry.has_failed)
    }

    pub(super) fn current_pool_entries(
        &self,
        name: &str,
        networks: &[IpNetwork],
        zones: &ZonePolicy,
    ) -> Box<[PoolEntry]> {
        let desired = self.desired_orders(networks);
        let desired_pools = self.served_pools(&desired);
        let health_pools = self.health_pools();
        let applied_pools = self.served_pools(&self.applied);
        let mut pools: BTreeSet<_> = applied_pools.union(&desired_pools).copied().collect();
        pools.extend(&health_pools);

        let listed_entry = self.listed_entry.as_ref();
        let has_address = listed_entry.is_some_and(|entry| entry.address.is_some());
        let has_verdict = self.health.fleet != HealthStatus::Unknown;

        let applied_entry = self.applied.entry.as_ref();
        let zone = applied_entry.and_then(|entry| entry.zone.as_deref());

        let mut pool_entries = Vec::with_capacity(pools.len());
        for pool in pools {
            let is_held_here = self.held_by.as_deref() == Some(pool);
            let decides_health = health_pools.contains(&pool);
            let state = self.state_in(pool);
            pool_entries.push(PoolEntry {
                pool: pool.into(),
                is_desired: desired_pools.contains(pool),
                is_listed: has_address && desired.names_pool(pool),
                is_new: self.first_check_deadline.is_some(),
                state,
                held_since: is_held_here.then(|| self.ordered_at()),
                evidence: decides_health.then(|| self.evidence(pool)),
                weight_in_zone: self.weight_in_zone(name, pool, zones),
                has_failed: self.has_failed_in(pool, state),
                zone: zones.zone_for_floor(pool, zone).map(Into::into),
                has_verdict: has_verdict && self.applied.names_pool(pool),
            });
        }
        pool_entries.into_boxed_slice()
    }

    /// Whether other nodes cannot derive from the shared list how this backend counts here.
    pub(super) fn is_exception(&self) -> bool {
        let is_listed = self.pool_entries.iter().any(|entry| entry.is_listed);
        if !is_listed || self.applied.excludes() {
            return false;
        }

        self.pool_entries.iter().any(|entry| {
            let works_as_listed = entry.is_listed && entry.state == StateInPool::Working;
            entry.is_desired && !works_as_listed
        })
    }

    /// Whether no state remains that is worth storing.
    pub(super) fn is_empty(&self) -> bool {
        let is_in_no_pool = self.pool_entries.is_empty() && self.unused_pools.is_empty();
        let has_fleet_orders =
            self.listed_entry.is_some() || self.drain.is_some() || self.has_floor_waiver;
        is_in_no_pool && !has_fleet_orders && self.applied == Orders::default()
    }
}
