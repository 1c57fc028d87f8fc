//! The result of steering: whether this node uses a backend, why it deviates from the fleet, and
//! what an order would leave of a pool.

use std::collections::BTreeMap;
use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use super::member::{Orders, PoolBackend};
use super::{
    Steering,
    fact::Results,
    floor::{BackendCounts, StateInPool, Trusted},
    pool::PoolCounts,
};
use crate::lb::{Backend, HealthStatus};
use crate::util::small_map::SmallMap;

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
    /// The cause, for programs.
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
    /// As many backends work without it, because it is a backup or is down. Earlier releases do not
    /// say so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) loses_nothing: bool,
}

impl PoolMargin {
    /// Tests the order against a further floor.
    pub(crate) fn raise_floor(&mut self, floor: super::MinReady) {
        let floor = floor.of(self.size);
        self.floor = self.floor.max(floor);
        self.crosses_floor |= !self.loses_nothing && self.remaining < floor;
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
        write!(
            f,
            "{} would have {remaining} of {size} backends ready",
            pool_named(&self.pool)
        )?;
        if *floor > 0 {
            write!(f, ", and its floor is {floor}")
        } else {
            Ok(())
        }
    }
}

/// A backend that an order takes out, and the pool to which the order is confined, if any.
pub(crate) type Taken = (String, Option<String>);

/// This node's decision on a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent grounds for an exclusion"
)]
pub(crate) struct SteeringDecision {
    pub(crate) entry: Option<Arc<Backend>>,
    pub(crate) is_drained: bool,
    pub(crate) is_disabled: bool,
    pub(crate) is_down: bool,
    pub(crate) is_broken: bool,
    /// This node's own breaker is not closed.
    pub(crate) is_broken_here: bool,
    /// The circuit is open, but this node's own check passes.
    pub(crate) passes_here: bool,
    /// The pools whose floors keep the backend, although it fails and this node knows no better.
    pub(crate) spared_in: Vec<String>,
    /// The pools in which health excludes the backend, if another pool keeps it.
    pub(crate) down_in: Vec<String>,
    /// The backend is new and has passed no check, whether or not the floor keeps it in use.
    pub(crate) awaits_check: bool,
    /// This node checks the backend even if it is not its turn.
    pub(crate) is_checked_here: bool,
    pub(crate) hold: Option<Hold>,
    /// The reason why this node must not confirm the backend's drain.
    pub(crate) drain_hold: Option<String>,
}

const FROZEN: &str = "the balancer is frozen";
const OBSERVES: &str = "the balancer only observes";

/// The reason that a balancer in this condition gives for holding any drain; `None` if it may obey.
#[cfg(all(feature = "control", unix))]
pub(crate) fn hold_of_all_drains(condition: crate::lb::BalancerCondition) -> Option<String> {
    use crate::lb::BalancerCondition::{Frozen, Observing};

    match condition {
        Observing => Some(OBSERVES.into()),
        Frozen => Some(FROZEN.into()),
        _ => None,
    }
}

fn pool_named(pool: &str) -> String {
    if pool.is_empty() {
        "the pool without a name".into()
    } else {
        format!("pool {}", crate::util::shown::bare(pool))
    }
}

impl Steering {
    pub(crate) fn decision(&self, name: &str) -> SteeringDecision {
        let Some(member) = self.members.get(name) else {
            return SteeringDecision::default();
        };
        let desired = member.wanted(&self.rules.networks);
        let pools = member.health_pools();
        let (failed, kept): (Vec<&str>, Vec<_>) =
            pools.iter().partition(|pool| self.fails_in(member, pool));
        // A program that knows no pools must use the backend if any of them needs it.
        let deciding = kept.first().or(failed.first()).copied().unwrap_or_default();
        let trusted = self.trusted_in(member, deciding);
        let awaits_check = member.awaits_check.is_some();
        // Until the pools are known, every order counts, and none is confirmed.
        let is_undecided = !self.is_frozen() && !self.follows_orders();
        let mut decision = SteeringDecision {
            entry: member.obeyed.entry.clone(),
            is_drained: member.obeyed.is_drained || (is_undecided && desired.is_drained),
            is_disabled: member.obeyed.is_off() || (is_undecided && desired.is_off()),
            is_down: trusted.excludes(member.health_in(deciding).evidence(awaits_check)),
            is_broken: trusted.excludes(member.circuit.evidence(false)),
            is_broken_here: member.circuit.own == HealthStatus::Unhealthy,
            passes_here: member.circuit != Results::default()
                && member.health_in(deciding).own == HealthStatus::Healthy,
            spared_in: kept
                .iter()
                .filter(|pool| member.is_failing_in(pool))
                .map(|pool| (*pool).into())
                .collect(),
            down_in: if kept.is_empty() {
                Vec::new()
            } else {
                failed.into_iter().map(Into::into).collect()
            },
            awaits_check,
            is_checked_here: awaits_check
                || pools
                    .iter()
                    .filter_map(|pool| self.pools.get(*pool))
                    .any(PoolCounts::is_checked_here),
            hold: None,
            drain_hold: None,
        };
        let fails = [member.health_in(deciding), member.circuit]
            .iter()
            .any(|it| it.evidence(false).fails_for_fleet);
        let is_spared =
            fails && !(decision.is_down || decision.is_broken || member.obeyed.excludes());
        decision.hold = self.hold(member, &desired, is_spared.then_some(deciding));
        decision.drain_hold = match &decision.hold {
            _ if !desired.is_drained => None,
            _ if self.rules.observe => Some(OBSERVES.into()),
            _ if member.obeyed.is_drained => None,
            Some(hold) if !is_undecided => Some(hold.why.clone()),
            _ => Some("the node has not synced yet".into()),
        };
        decision
    }

    fn trusted_in(&self, member: &PoolBackend, pool: &str) -> Trusted {
        match self.pools.get(pool) {
            Some(pool) if !member.is_judged_by_balancers() => pool.trusted,
            _ => Trusted::Fleet,
        }
    }

    /// Whether the results that count in a pool exclude the backend.
    fn fails_in(&self, member: &PoolBackend, pool: &str) -> bool {
        self.trusted_in(member, pool)
            .excludes(member.evidence(pool))
    }

    fn hold(
        &self,
        member: &PoolBackend,
        desired: &Orders,
        spared_by: Option<&str>,
    ) -> Option<Hold> {
        let outside = member
            .listed_outside(&self.rules.networks)
            .or(member.resolved_outside);
        let (cause, why) = if self.is_frozen() && (*desired != member.obeyed || spared_by.is_some())
        {
            (HoldCause::Frozen, FROZEN.into())
        } else if let Some(pool) = member.held_by.as_deref().map(pool_named) {
            let cause = if member.leaves(desired) {
                HoldCause::Removal
            } else {
                HoldCause::Order
            };
            (
                cause,
                format!("the {cause} is held, because {pool} is at its floor"),
            )
        } else if let Some(address) = outside {
            (
                HoldCause::Address,
                format!("the address {address} is outside backend-networks"),
            )
        } else if let Some(pool) = spared_by.map(pool_named) {
            (
                HoldCause::Health,
                format!("it fails, but is kept because too little of {pool} would remain"),
            )
        } else {
            return None;
        };
        Some(Hold { cause, why })
    }

    /// The margins of the pools that these backends would be taken out of, or removed from, all at
    /// once. A backend that an obeyed order excludes already is taken out of none.
    pub(crate) fn margins_of(&self, excluded: &[Taken], removed: &[Taken]) -> Vec<PoolMargin> {
        let mut pool_entries = BTreeMap::new();
        for (names, is_removal) in [(excluded, false), (removed, true)] {
            for (name, only) in names {
                let Some(member) = self.members.get(name.as_str()) else {
                    continue;
                };
                let entry = if is_removal {
                    None
                } else {
                    member.obeyed.entry.clone()
                };
                let after = Orders {
                    entry,
                    is_drained: !is_removal,
                };
                let pools = member.taken_from(&after);
                for pool_entry in &member.pool_entries {
                    let is_meant = only.as_ref().is_none_or(|only| *only == pool_entry.pool);
                    if is_meant && pool_entry.is_wanted && pools.contains(&*pool_entry.pool) {
                        pool_entries.insert((&pool_entry.pool, name), pool_entry.state);
                    }
                }
            }
        }
        let mut lost = SmallMap::<&String, BackendCounts>::new();
        for ((pool, _), state) in pool_entries {
            lost.entry(pool).or_default().count(state, 1);
        }
        let mut margins = Vec::new();
        for (pool, counts) in lost {
            margins.push(self.pools[pool].all.margin(
                pool,
                self.rules.floors.for_orders(pool),
                counts,
            ));
        }
        margins
    }

    /// The backends that get requests in a pool. One that the floor keeps does so without working.
    pub(crate) fn in_use<'a>(&'a self, pool: &'a str) -> impl Iterator<Item = &'a Arc<str>> {
        self.members_of(pool)
            .filter(move |name| self.is_in_use(&self.members[*name], pool))
    }

    fn is_in_use(&self, member: &PoolBackend, pool: &str) -> bool {
        let is_allowed = member
            .pool_entries
            .iter()
            .any(|pool_entry| pool_entry.pool == pool && pool_entry.state != StateInPool::Ordered);
        if !is_allowed || member.unused.iter().any(|(name, _)| name == pool) {
            return false;
        }
        if let Some(passes) = member.passes_in(pool) {
            return passes;
        }
        let health_pools = member.health_pools();
        if health_pools.is_empty() || health_pools.contains(&pool) {
            return !self.fails_in(member, pool);
        }
        health_pools
            .iter()
            .any(|other| !self.fails_in(member, other))
    }

    /// The number of backends in each pool that has any.
    pub(crate) fn pool_sizes(&self) -> impl Iterator<Item = (&String, usize)> {
        let sizes = self
            .pools
            .iter()
            .map(|(name, pool)| (name, pool.all.size + pool.all.backups));
        sizes.filter(|(_, size)| *size > 0)
    }
}
