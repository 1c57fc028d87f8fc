//! The result of steering: whether this node uses a backend, why it deviates from the fleet, and
//! what an order (a drain, a disabled entry or a weight of 0) would leave of a pool.

use std::collections::BTreeMap;
use std::{fmt, sync::Arc};

use phalanx_proto::util::small_map::SmallMap;
use serde::{Deserialize, Serialize};

use super::backend::{Orders, SteeredBackend};
use super::{
    Steering,
    floor::{BackendCounts, StateInPool, TrustedSource},
    input::HealthResults,
    pool::PoolCounts,
};
use crate::lb::{Backend, health::HealthStatus};

/// The reason why a node does not follow the fleet on a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum HoldCause {
    /// A drain, a disabled entry or a weight of 0 would take the pool below its floor.
    Order,
    /// The entry's removal would leave the pool without a working backend.
    Removal,
    /// Checks and circuits would take the pool below its floor.
    Health,
    /// The listed address is outside the allowed networks.
    Address,
    /// The node is frozen.
    Frozen,
}

impl fmt::Display for HoldCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Order => "order",
            Self::Removal => "removal",
            Self::Health => "health",
            Self::Address => "address",
            Self::Frozen => "frozen",
        })
    }
}

/// An order, a verdict or an address that this node does not follow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Hold {
    /// The cause, for applications.
    pub cause: HoldCause,
    /// The explanation, for people.
    pub why: String,
}

/// The backends that a pool would have left if one were taken out: see
/// [`Fleet::margins`](crate::lb::Fleet::margins).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PoolMargin {
    /// The pool's name; empty for the backends that name none.
    pub pool: String,
    /// The number of backends in the pool, without backups.
    pub size: usize,
    /// The pool's floor for orders; 0 if it has none.
    pub floor: usize,
    /// The number of other backends that work: they take requests, and their last check has not
    /// failed.
    pub remaining: usize,
    /// Taking the backend out would cross the floor.
    pub crosses_floor: bool,
    /// The backend is the last one of the pool that takes requests.
    pub is_last: bool,
    /// Whether as many backends work without this one, because it is a backup or is down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) loses_nothing: bool,
}

impl PoolMargin {
    /// Tests the order against a further floor.
    pub(crate) fn raise_floor(&mut self, floor: super::MinReady) {
        let floor = floor.of(self.size);
        self.floor = self.floor.max(floor);

        if !self.loses_nothing && self.remaining < floor {
            self.crosses_floor = true;
        }
    }
}

impl fmt::Display for PoolMargin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            size,
            floor,
            remaining,
            ..
        } = self;
        let pool = describe_pool(&self.pool);

        write!(f, "{pool} would have {remaining} of {size} backends ready")?;
        if *floor > 0 {
            write!(f, ", and its floor is {floor}")?;
        }
        Ok(())
    }
}

/// A backend that an order takes out, and the pool to which the order is confined, if any.
pub(crate) type ExcludedBackend = (String, Option<String>);

/// This node's decision on a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent grounds for an exclusion"
)]
pub struct SteeringDecision {
    pub(crate) entry: Option<Arc<Backend>>,
    pub is_drained: bool,
    pub(crate) is_disabled: bool,
    /// Health checks exclude the backend.
    pub is_down: bool,
    /// An open circuit excludes the backend.
    pub is_circuit_open: bool,
    /// This node's own breaker is not closed.
    pub(crate) is_own_breaker_open: bool,
    /// The circuit is open, but this node's own check passes.
    pub(crate) passes_local_check: bool,
    /// The pools whose floors keep the backend, although it fails and no check of this node passes.
    pub(crate) kept_by_floor_in: Vec<String>,
    /// The pools in which health excludes the backend, if another pool keeps it.
    pub(crate) down_in: Vec<String>,
    /// The pools whose requests stay in this node's zone, which is not the backend's.
    pub(crate) standby_in: Vec<String>,
    /// The backend is new and has passed no check, whether or not the floor keeps it in use.
    pub(crate) is_first_check_pending: bool,
    /// This node checks the backend even if it is not assigned to it.
    pub(crate) is_locally_checked: bool,
    pub(crate) hold: Option<Hold>,
    /// The reason why this node must not confirm the backend's drain.
    pub drain_hold: Option<String>,
}

const FROZEN_REASON: &str = "the balancer is frozen";
const OBSERVING_REASON: &str = "the balancer only observes";

/// The reason that a balancer in this condition gives for holding any drain; `None` if it may apply
/// drains.
#[cfg(all(feature = "control", unix))]
pub(crate) fn drain_hold_for_condition(
    condition: crate::lb::drain::balancer_report::BalancerCondition,
) -> Option<String> {
    use crate::lb::drain::balancer_report::BalancerCondition::{Frozen, Observing};

    match condition {
        Observing => Some(OBSERVING_REASON.into()),
        Frozen => Some(FROZEN_REASON.into()),
        _ => None,
    }
}

fn describe_pool(pool: &str) -> String {
    if pool.is_empty() {
        "the pool without a name".into()
    } else {
        format!("pool {}", phalanx_proto::util::display::escaped(pool))
    }
}

impl Steering {
    pub(crate) fn decision(&self, name: &str) -> SteeringDecision {
        let Some(backend) = self.backends.get(name) else {
            return SteeringDecision::default();
        };
        let desired = backend.desired_orders(&self.rules.networks);

        let pools = backend.health_pools();
        let (excluding_pools, retaining_pools): (Vec<&str>, Vec<_>) =
            pools.iter().partition(|pool| self.fails_in(backend, pool));

        // An application that knows no pools must use the backend if any of them needs it.
        let deciding_pool = retaining_pools.first().or(excluding_pools.first());
        let deciding_pool = deciding_pool.copied().unwrap_or_default();

        let trusted = self.trusted_source_in(backend, deciding_pool);
        let health = backend.health_in(deciding_pool);
        let is_new = backend.first_check_deadline.is_some();
        let is_down = trusted.excludes(health.evidence(is_new));
        let is_circuit_open = trusted.excludes(backend.circuit_evidence());

        // Only a real failure counts here, and not the wait for a first check.
        let counts_as_new = false;
        let fails_for_fleet = health.evidence(counts_as_new).fails_for_fleet
            || backend.circuit_evidence().fails_for_fleet;
        let is_excluded = is_down || is_circuit_open || backend.applied.excludes();
        let is_kept_despite_failing = fails_for_fleet && !is_excluded;
        let keeping_pool = is_kept_despite_failing.then_some(deciding_pool);
        let hold = self.hold(backend, &desired, keeping_pool);
        let drain_hold = self.drain_hold(backend, &desired, hold.as_ref());

        let kept_by_floor_in = retaining_pools
            .iter()
            .filter(|pool| backend.is_failing_in(pool))
            .map(|pool| (*pool).into())
            .collect();
        let down_in = if retaining_pools.is_empty() {
            Vec::new()
        } else {
            excluding_pools.into_iter().map(Into::into).collect()
        };

        // Until the pools are known, a desired order counts as if it were applied.
        let mut is_drained = backend.applied.is_drained;
        let mut is_disabled = backend.applied.is_disabled();
        if self.is_awaiting_sync() {
            is_drained |= desired.is_drained;
            is_disabled |= desired.is_disabled();
        }

        let has_open_circuit = backend.circuit != HealthResults::default();
        SteeringDecision {
            entry: backend.applied.entry.clone(),
            is_drained,
            is_disabled,
            is_down,
            is_circuit_open,
            is_own_breaker_open: backend.circuit.own == HealthStatus::Unhealthy,
            passes_local_check: has_open_circuit && health.own == HealthStatus::Healthy,
            kept_by_floor_in,
            down_in,
            standby_in: self.standby_pools(backend),
            is_first_check_pending: is_new,
            is_locally_checked: is_new || self.is_any_locally_checked(&pools),
            hold,
            drain_hold,
        }
    }

    fn standby_pools(&self, backend: &SteeredBackend) -> Vec<String> {
        if backend.is_in_zone(self.zones.own_zone.as_deref()) {
            return Vec::new();
        }

        backend
            .applied
            .pools()
            .filter(|pool| self.rules.prefer_zone.contains(*pool) && self.stays_in_zone(pool))
            .map(Into::into)
            .collect()
    }

    /// Whether the pools are not known yet. Until they are, every order counts, and none is
    /// confirmed.
    fn is_awaiting_sync(&self) -> bool {
        !self.is_frozen() && !self.follows_orders()
    }

    fn is_any_locally_checked(&self, pools: &[&str]) -> bool {
        pools
            .iter()
            .filter_map(|pool| self.pools.get(*pool))
            .any(PoolCounts::is_locally_checked)
    }

    /// The reason why this node must not confirm the backend's drain, if there is one.
    fn drain_hold(
        &self,
        backend: &SteeredBackend,
        desired: &Orders,
        hold: Option<&Hold>,
    ) -> Option<String> {
        if !desired.is_drained {
            return None;
        }
        if self.rules.observe {
            return Some(OBSERVING_REASON.into());
        }
        if backend.applied.is_drained {
            return None;
        }

        if let Some(hold) = hold
            && !self.is_awaiting_sync()
        {
            return Some(hold.why.clone());
        }
        Some("the node has not synced yet".into())
    }

    fn trusted_source_in(&self, backend: &SteeredBackend, pool: &str) -> TrustedSource {
        if let Some(counts) = self.pools.get(pool)
            && !backend.is_checked_by_balancers()
        {
            return counts.trusted_source;
        }
        TrustedSource::Fleet
    }

    /// Whether the results that count in a pool exclude the backend.
    fn fails_in(&self, backend: &SteeredBackend, pool: &str) -> bool {
        let trusted = self.trusted_source_in(backend, pool);
        trusted.excludes(backend.evidence(pool))
    }

    /// The reason why this node deviates from the fleet on a backend, if it does. `keeping_pool` is
    /// the pool whose floor keeps a failing backend in use.
    fn hold(
        &self,
        backend: &SteeredBackend,
        desired: &Orders,
        keeping_pool: Option<&str>,
    ) -> Option<Hold> {
        let deviates = || *desired != backend.applied || keeping_pool.is_some();
        if self.is_frozen() && deviates() {
            return Some(Hold {
                cause: HoldCause::Frozen,
                why: FROZEN_REASON.into(),
            });
        }

        if let Some(pool) = backend.held_by.as_deref().map(describe_pool) {
            let cause = if backend.leaves_a_pool(desired) {
                HoldCause::Removal
            } else {
                HoldCause::Order
            };
            return Some(Hold {
                cause,
                why: format!("the {cause} is held, because {pool} is at its floor"),
            });
        }

        let disallowed_address = backend.disallowed_listed_address(&self.rules.networks);
        if let Some(address) = disallowed_address.or(backend.disallowed_resolved_address) {
            return Some(Hold {
                cause: HoldCause::Address,
                why: format!("the address {address} is outside backend-networks"),
            });
        }

        let keeping_pool = keeping_pool?;
        let pool = describe_pool(keeping_pool);
        Some(Hold {
            cause: HoldCause::Health,
            why: format!("it fails, but is kept because too little of {pool} would remain"),
        })
    }

    /// The margins of the pools that these backends would be taken out of, or removed from, all
    /// together. A backend that an applied order excludes already is taken out of none.
    pub(crate) fn margins_of(
        &self,
        excluded: &[ExcludedBackend],
        removed: &[ExcludedBackend],
    ) -> Vec<PoolMargin> {
        // Keyed by pool and backend, so that a backend that is named twice counts once.
        let mut lost_states = BTreeMap::new();
        for (backends, exclusion) in [(excluded, Exclusion::Drain), (removed, Exclusion::Removal)] {
            for (name, only_pool) in backends {
                let Some(backend) = self.backends.get(name.as_str()) else {
                    continue;
                };

                let orders = orders_after_exclusion(backend, exclusion);
                let lost_pools = backend.lost_pools(&orders);
                for entry in &backend.pool_entries {
                    let is_selected = only_pool.as_ref().is_none_or(|pool| *pool == entry.pool);
                    let loses_backend = entry.is_desired && lost_pools.contains(&*entry.pool);
                    if is_selected && loses_backend {
                        lost_states.insert((&entry.pool, name), entry.state);
                    }
                }
            }
        }

        let mut lost_by_pool = SmallMap::<&String, BackendCounts>::new();
        for ((pool, _), state) in lost_states {
            let lost_counts = lost_by_pool.entry(pool).or_default();
            lost_counts.add(state, 1);
        }

        let mut margins = Vec::new();
        for (pool, lost_counts) in lost_by_pool {
            let floor = self.rules.floors.for_orders(pool);
            margins.push(self.pools[pool].total.margin(pool, floor, lost_counts));
        }
        margins
    }

    /// The backends that get requests in a pool, including failing ones that the floor keeps in
    /// use.
    pub(crate) fn backends_in_use<'a>(
        &'a self,
        pool: &'a str,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        self.backends_in(pool)
            .filter(move |name| self.is_in_use(&self.backends[*name], pool))
    }

    fn is_in_use(&self, backend: &SteeredBackend, pool: &str) -> bool {
        let is_allowed = backend.pool_entries.iter().any(|pool_entry| {
            pool_entry.pool == pool && pool_entry.state != StateInPool::ExcludedByOrder
        });
        if !is_allowed {
            return false;
        }

        let is_unused_by_balancer = backend.unused_pools.iter().any(|(name, _)| name == pool);
        if is_unused_by_balancer {
            return false;
        }

        if let Some(passes) = backend.passes_in(pool) {
            return passes;
        }

        let health_pools = backend.health_pools();
        if health_pools.is_empty() || health_pools.contains(&pool) {
            return !self.fails_in(backend, pool);
        }

        // Health is not evaluated in this pool, so it is enough that any other pool uses the
        // backend.
        let passes_in = |pool: &&str| !self.fails_in(backend, pool);
        health_pools.iter().any(passes_in)
    }

    /// The number of backends in each pool that has any.
    pub(crate) fn pool_sizes(&self) -> impl Iterator<Item = (&String, usize)> {
        self.pools
            .iter()
            .map(|(name, pool)| (name, pool.total.size + pool.total.backups))
            .filter(|(_, size)| *size > 0)
    }
}

/// The way in which a backend is taken out of its pools.
#[derive(Clone, Copy)]
enum Exclusion {
    Drain,
    Removal,
}

/// The orders on a backend after its drain or its removal.
fn orders_after_exclusion(backend: &SteeredBackend, exclusion: Exclusion) -> Orders {
    match exclusion {
        Exclusion::Drain => Orders {
            entry: backend.applied.entry.clone(),
            is_drained: true,
        },
        Exclusion::Removal => Orders::default(),
    }
}
