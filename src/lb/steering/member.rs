//! One backend: what the fleet wants of it, what this node has obeyed, and its health.

use std::collections::BTreeSet;
use std::{net::SocketAddr, sync::Arc, time::SystemTime};

use serde::{Deserialize, Serialize};

use super::fact::{DrainOrder, Results};
use super::{
    floor::{Evidence, StateInPool},
    pool::PoolEntry,
};
use crate::lb::network::{self, IpNetwork};
use crate::lb::{Backend, HealthStatus, live_nodes::Moment};
use crate::util::small_map::SmallMap;

/// A backend in a balancer's own configuration: see
/// [`Balancer::report_pools`](crate::lb::Balancer::report_pools).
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
    /// The balancer has obeyed an order that names the backend in this pool alone, or by its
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
        self.is_drained || self.is_off()
    }

    pub(super) fn is_off(&self) -> bool {
        self.entry
            .as_ref()
            .is_some_and(|entry| entry.off().is_some())
    }

    fn has_address(&self) -> bool {
        self.entry
            .as_ref()
            .is_some_and(|entry| entry.address.is_some())
    }

    fn pools(&self) -> impl Iterator<Item = &str> {
        self.entry.as_deref().into_iter().flat_map(pools_of)
    }

    /// Removes the drain, `disabled` and a weight of 0, for which `weight` stands in.
    pub(super) fn without_exclusions(mut self, fallback_weight: Option<u32>) -> Self {
        self.is_drained = false;
        if let Some(entry) = &mut self.entry
            && (entry.off().is_some() || entry.below_floor)
        {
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
    entry
        .pools()
        .chain((entry.address.is_some() && entry.pools().next().is_none()).then_some(""))
}

#[derive(Debug, Default)]
pub(super) struct PoolBackend {
    pub(super) listed: Option<Arc<Backend>>,
    /// When the entry last changed, by this node's clock.
    pub(super) listed_at: Option<SystemTime>,
    pub(super) drain: Option<DrainOrder>,
    /// The entry's removal was ordered below the floor.
    pub(super) is_waived: bool,
    /// The listed host name has resolved only to addresses outside the networks; this is one of
    /// them.
    pub(super) resolved_outside: Option<SocketAddr>,
    /// The pools in which this node's balancers have the backend configured, by pool and balancer.
    pub(super) configured: SmallMap<(String, String), PoolMember>,
    pub(super) unused: Vec<(String, StateInPool)>,
    pub(super) health: Results,
    pub(super) pool_checks: SmallMap<String, Results>,
    pub(super) circuit: Results,
    /// The backend is new and has passed no check. From this time on it is used if nobody has
    /// checked it.
    pub(super) awaits_check: Option<Moment>,
    pub(super) obeyed: Orders,
    /// The pool whose floor holds an order.
    pub(super) held_by: Option<Box<str>>,
    /// The backend's current part in the counts of the pools.
    pub(super) pool_entries: Box<[PoolEntry]>,
}

impl PoolBackend {
    /// The listed address, if it is an IP address outside the networks.
    pub(super) fn listed_outside(&self, networks: &[IpNetwork]) -> Option<SocketAddr> {
        let address: SocketAddr = self.listed.as_ref()?.address.as_ref()?.parse().ok()?;
        (!network::allows(networks, address.ip())).then_some(address)
    }

    /// The fleet's orders, with the previous address in place of one outside the networks.
    pub(super) fn wanted(&self, networks: &[IpNetwork]) -> Orders {
        let mut entry = self.listed.clone();
        if let Some(entry) = &mut entry
            && self.listed_outside(networks).is_some()
        {
            Arc::make_mut(entry).address = self
                .obeyed
                .entry
                .as_ref()
                .and_then(|entry| entry.address.clone());
        }
        Orders {
            entry,
            is_drained: self.drain.is_some(),
        }
    }

    /// The part of `wanted` that takes the backend out of no pool.
    pub(super) fn harmless_part(&self, desired: Orders) -> Orders {
        if self.leaves(&desired) {
            return self.obeyed.clone();
        }
        desired.without_exclusions(self.obeyed.entry.as_ref().and_then(|entry| entry.weight))
    }

    /// Whether `wanted` removes the backend from a pool, or takes its address.
    pub(super) fn leaves(&self, desired: &Orders) -> bool {
        !self.served(&self.obeyed).is_subset(&self.served(desired))
    }

    /// The pools that `wanted` would take the backend out of.
    pub(super) fn taken_from<'a>(&'a self, desired: &'a Orders) -> BTreeSet<&'a str> {
        match (self.obeyed.excludes(), desired.excludes()) {
            (true, _) => BTreeSet::new(),
            (false, true) => self
                .served(&self.obeyed)
                .into_iter()
                .filter(|pool| !self.is_ordered_in(pool))
                .collect(),
            (false, false) => &self.served(&self.obeyed) - &self.served(desired),
        }
    }

    /// Whether a balancer has the backend already, from its own configuration or from the shared
    /// list.
    pub(super) fn is_known_to_balancers(&self) -> bool {
        !self.configured.is_empty() || self.obeyed.has_address()
    }

    pub(super) fn is_ordered_in(&self, pool: &str) -> bool {
        self.configured
            .iter()
            .any(|((name, _), state)| name == pool && *state == PoolMember::Ordered)
    }

    /// Whether the floor lets the orders pass in any case.
    pub(super) fn may_cross_floor(&self, desired: &Orders) -> bool {
        self.drain.is_some_and(|drain| drain.below_floor)
            || (desired.is_off()
                && desired
                    .entry
                    .as_ref()
                    .is_some_and(|entry| entry.below_floor))
            || (self.leaves(desired) && self.is_waived)
    }

    pub(super) fn ordered_at(&self) -> SystemTime {
        self.drain
            .map(|drain| drain.given_at)
            .or(self.listed_at)
            .unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// The pools in which a balancer can send the backend requests under these orders, if they do
    /// not exclude it.
    fn served<'a>(&'a self, orders: &'a Orders) -> BTreeSet<&'a str> {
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
        let listed: Vec<_> = self
            .obeyed
            .entry
            .iter()
            .flat_map(|entry| entry.pools())
            .collect();
        if !listed.is_empty() {
            return listed;
        }
        if let Some((pool, _)) = self.configured.keys().next() {
            return vec![pool.as_str()];
        }
        let has_results = self.health != Results::default() || self.circuit != Results::default();
        if self.obeyed.has_address() || has_results {
            vec![""]
        } else {
            Vec::new()
        }
    }

    /// Whether only balancers with checks of their own have the backend. No floor overrules those.
    pub(super) fn is_judged_by_balancers(&self) -> bool {
        self.obeyed.pools().next().is_none()
            && !self.configured.is_empty()
            && self
                .configured
                .values()
                .all(|member| *member != PoolMember::Unchecked)
    }

    /// The results of the checks that count in a pool.
    pub(super) fn health_in(&self, pool: &str) -> Results {
        self.pool_checks
            .iter()
            .find(|(name, _)| *name == pool)
            .map_or(self.health, |(_, results)| *results)
    }

    pub(super) fn evidence(&self, pool: &str) -> Evidence {
        let checks = self.health_in(pool).evidence(self.awaits_check.is_some());
        let circuit = self.circuit.evidence(false);
        Evidence {
            is_ordered: self.obeyed.excludes(),
            fails_for_fleet: checks.fails_for_fleet || circuit.fails_for_fleet,
            fails_here: checks.fails_here || circuit.fails_here,
            is_unreachable: checks.is_unreachable || circuit.is_unreachable,
        }
    }

    /// Whether the backend has a failed verdict in a pool that this node's check does not
    /// contradict, or this node's breaker is open.
    pub(super) fn is_failing_in(&self, pool: &str) -> bool {
        let Results { fleet, own, .. } = self.health_in(pool);
        (fleet == HealthStatus::Unhealthy && own != HealthStatus::Healthy)
            || self.circuit.own == HealthStatus::Unhealthy
    }

    /// The result of a balancer's own checks in a pool.
    pub(super) fn passes_in(&self, pool: &str) -> Option<bool> {
        let mut own = self
            .configured
            .iter()
            .filter(|((name, _), _)| name == pool)
            .map(|(_, state)| *state);
        own.find(|state| *state != PoolMember::Unchecked)
            .map(|state| state == PoolMember::Passing)
    }

    fn state_in(&self, pool: &str) -> StateInPool {
        if !self.served(&self.obeyed).contains(pool)
            || self.obeyed.excludes()
            || self.is_ordered_in(pool)
        {
            return StateInPool::Ordered;
        }
        if let Some((_, state)) = self.unused.iter().find(|(name, _)| name == pool) {
            return *state;
        }
        // This node's own check is the last word. A verdict from another section's checks is about
        // another service.
        let Evidence {
            fails_for_fleet,
            fails_here,
            ..
        } = self.evidence(pool);
        let fails = if self.health_in(pool).own == HealthStatus::Unknown {
            fails_for_fleet
        } else {
            fails_here
        };
        let is_judged_elsewhere = self.obeyed.pools().next().is_none()
            && self
                .configured
                .values()
                .any(|member| matches!(member, PoolMember::Failing));
        if self
            .passes_in(pool)
            .unwrap_or(!fails || is_judged_elsewhere)
        {
            StateInPool::Working
        } else {
            StateInPool::Idle
        }
    }

    pub(super) fn current_pool_entries(&self, networks: &[IpNetwork]) -> Box<[PoolEntry]> {
        let desired = self.wanted(networks);
        let wanted_in = self.served(&desired);
        let health_pools = self.health_pools();
        let mut pools = &self.served(&self.obeyed) | &wanted_in;
        pools.extend(&health_pools);
        let has_address = self
            .listed
            .as_ref()
            .is_some_and(|entry| entry.address.is_some());
        let pool_entry = |pool: &str| PoolEntry {
            pool: pool.into(),
            is_wanted: wanted_in.contains(pool),
            is_listed: has_address && desired.pools().any(|own| own == pool),
            is_new: self.awaits_check.is_some(),
            state: self.state_in(pool),
            waits_since: (self.held_by.as_deref() == Some(pool)).then(|| self.ordered_at()),
            evidence: health_pools.contains(&pool).then(|| self.evidence(pool)),
            has_verdict: self.obeyed.pools().any(|own| own == pool)
                && self.health.fleet != HealthStatus::Unknown,
        };
        pools.into_iter().map(pool_entry).collect()
    }

    /// Whether another node cannot tell from the shared list what this backend counts for here.
    pub(super) fn is_exception(&self) -> bool {
        let is_odd = |pool_entry: &PoolEntry| {
            pool_entry.is_wanted
                && !(pool_entry.is_listed && pool_entry.state == StateInPool::Working)
                && !self.obeyed.excludes()
        };
        self.pool_entries
            .iter()
            .any(|pool_entry| pool_entry.is_listed)
            && self.pool_entries.iter().any(is_odd)
    }

    pub(super) fn is_forgotten(&self) -> bool {
        self.pool_entries.is_empty()
            && self.listed.is_none()
            && self.drain.is_none()
            && !self.is_waived
            && self.unused.is_empty()
            && self.obeyed == Orders::default()
    }
}
