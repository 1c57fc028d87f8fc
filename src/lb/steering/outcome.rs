//! The result of steering: whether this node uses a backend, why it deviates from the fleet, and what an order would
//! leave of a pool.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, sync::Arc};

use serde::{Deserialize, Serialize};

use super::member::{Orders, PoolBackend, PoolMember};
use super::{
    Steering,
    floor::Trusted,
    pool::{PoolCounts, PoolEntry},
};
use crate::lb::Backend;

/// The cause for which a node does not follow the fleet on a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum HoldCause {
    /// A drain, a disabled entry or a weight of 0 would take the pool below its floor.
    Order,
    /// The entry's removal would take the pool below its floor.
    Removal,
    /// The fleet's verdicts and circuits would take the pool below its floor.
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

/// The rest of a pool without one of its backends: see [`Fleet::margins`](crate::lb::Fleet::margins).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PoolMargin {
    /// The pool's name; empty for the backends that name none.
    pub pool: String,
    /// The pool's largest size of the last ten minutes.
    pub size: usize,
    /// The pool's floor for orders; 0 if it has none.
    pub floor: usize,
    /// The number of other backends that take requests.
    pub remaining: usize,
    /// Taking the backend out would cross the floor.
    pub crosses_floor: bool,
    /// The backend is the last one of the pool that takes requests.
    pub is_last: bool,
}

impl fmt::Display for PoolMargin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { size, floor, remaining, .. } = self;
        write!(f, "{} would have {remaining} of {size} backends ready", pool_named(&self.pool))?;
        if *floor > 0 { write!(f, ", and its floor is {floor}") } else { Ok(()) }
    }
}

/// A backend that an order takes out, and the pool to which the order is confined, if any.
pub(crate) type Taken = (String, Option<String>);

/// This node's decision on a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent grounds for an exclusion")]
pub(crate) struct Steered {
    pub(crate) entry: Option<Arc<Backend>>,
    pub(crate) is_drained: bool,
    pub(crate) is_disabled: bool,
    pub(crate) is_down: bool,
    pub(crate) is_broken: bool,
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

impl Steered {
    pub(crate) const fn is_ordered(&self) -> bool {
        self.entry.is_some() || self.is_drained
    }
}

const FROZEN: &str = "the balancer is frozen";

fn pool_named(pool: &str) -> String {
    if pool.is_empty() {
        "the pool without a name".into()
    } else {
        format!("pool {}", crate::util::shown::bare(pool))
    }
}

impl Steering {
    pub(super) fn outcome(&self, member: &PoolBackend) -> Steered {
        let wanted = member.wanted(&self.rules.networks);
        let pools = member.health_pools();
        let (failed, kept): (Vec<&str>, Vec<_>) = pools.iter().partition(|pool| self.fails_in(member, pool));
        // A program that knows no pools must use the backend if any of them needs it.
        let deciding = kept.first().or(failed.first()).copied().unwrap_or_default();
        let trusted = self.trusted_in(member, deciding);
        let ((down, down_here), (broken, broken_here)) =
            (member.health.failures(), member.circuit.failures());
        let awaits_check = member.awaits_check.is_some();
        // Until the pools are known, every order counts, and none is confirmed.
        let is_undecided = !self.is_frozen() && !self.follows_orders();
        let in_force = |orders: &Orders| orders.entry.as_ref().is_some_and(|entry| entry.off().is_some());
        let mut steered = Steered {
            entry: member.obeyed.entry.clone(),
            is_drained: member.obeyed.is_drained || (is_undecided && wanted.is_drained),
            is_disabled: in_force(&member.obeyed) || (is_undecided && in_force(&wanted)),
            is_down: trusted.excludes(down || awaits_check, down_here || awaits_check),
            is_broken: trusted.excludes(broken, broken_here),
            down_in: failed.into_iter().filter(|_| !kept.is_empty()).map(Into::into).collect(),
            awaits_check,
            is_checked_here: awaits_check
                || pools.iter().filter_map(|pool| self.pools.get(*pool)).any(PoolCounts::is_checked_here),
            hold: None,
            drain_hold: None,
        };
        let is_spared =
            (down || broken) && !(steered.is_down || steered.is_broken || member.obeyed.excludes());
        steered.hold = self.hold(member, &wanted, is_spared.then_some(deciding));
        steered.drain_hold = match &steered.hold {
            _ if !wanted.is_drained => None,
            _ if self.rules.observe => Some("the balancer only observes".into()),
            _ if member.obeyed.is_drained => None,
            Some(hold) if !is_undecided => Some(hold.why.clone()),
            _ => Some("the node has not synced yet".into()),
        };
        steered
    }

    fn trusted_in(&self, member: &PoolBackend, pool: &str) -> Trusted {
        let pool = self.pools.get(pool).filter(|_| !member.is_judged_by_balancers());
        pool.map_or(Trusted::Fleet, |pool| pool.trusted)
    }

    /// Whether the results that count in a pool exclude the backend.
    fn fails_in(&self, member: &PoolBackend, pool: &str) -> bool {
        let evidence = member.evidence();
        self.trusted_in(member, pool).excludes(evidence.fails_for_fleet, evidence.fails_here)
    }

    fn hold(&self, member: &PoolBackend, wanted: &Orders, spared_by: Option<&str>) -> Option<Hold> {
        let outside = member.listed_outside(&self.rules.networks).or(member.resolved_outside);
        let (cause, why) = if self.is_frozen() && (*wanted != member.obeyed || spared_by.is_some()) {
            (HoldCause::Frozen, FROZEN.into())
        } else if member.is_held {
            let pools = member.taken_from(wanted);
            let is_full = |pool: &&&str| {
                self.pools
                    .get(**pool)
                    .is_some_and(|counts| !counts.has_room(self.rules.floors.for_orders(pool)))
            };
            let pool = pool_named(pools.iter().find(is_full).or(pools.first()).unwrap_or(&""));
            let cause = if member.leaves(wanted) { HoldCause::Removal } else { HoldCause::Order };
            (cause, format!("the {cause} is held, because {pool} is at its floor"))
        } else if let Some(address) = outside {
            (HoldCause::Address, format!("the address {address} is outside backend-networks"))
        } else if let Some(pool) = spared_by.map(pool_named) {
            (HoldCause::Health, format!("it fails, but is kept because too little of {pool} would remain"))
        } else {
            return None;
        };
        Some(Hold { cause, why })
    }

    /// The margins of the pools that these backends would be taken out of, all at once. A backend that an obeyed order
    /// excludes already is taken out of none.
    pub(crate) fn margins_of(&self, taken: &[Taken], is_removal: bool) -> Vec<PoolMargin> {
        let (mut by_pool, mut may_go) = (BTreeMap::<&str, BTreeSet<&str>>::new(), is_removal);
        for (name, only) in taken {
            let Some(member) = self.members.get(name.as_str()) else { continue };
            let after = if is_removal {
                Orders::default()
            } else {
                Orders { is_drained: true, ..member.obeyed.clone() }
            };
            may_go &= member.may_cross_floor(&after);
            for pool in member
                .taken_from(&after)
                .into_iter()
                .filter(|pool| only.as_ref().is_none_or(|only| only == pool))
            {
                if let Some((pool, _)) = self.pools.get_key_value(pool) {
                    by_pool.entry(pool).or_default().insert(name);
                }
            }
        }
        let margin = |(pool, names): (&str, BTreeSet<&str>)| {
            let counts = &self.pools[pool];
            let floor = self.rules.floors.for_orders(pool).of(counts.size());
            let ready = names.iter().filter(|name| counts.members.get(**name) == Some(&true)).count();
            let (takes_ready, remaining) = (ready > 0, counts.ready - ready);
            let crosses_floor =
                !may_go && (counts.allowed < floor + names.len() || (takes_ready && remaining < floor));
            let is_last = takes_ready && remaining == 0;
            PoolMargin { pool: pool.into(), size: counts.size(), floor, remaining, crosses_floor, is_last }
        };
        by_pool.into_iter().map(margin).collect()
    }

    pub(super) fn is_ready_in(&self, member: &PoolBackend, seat: &PoolEntry) -> bool {
        let mut own =
            member.configured.iter().filter(|((of, _), _)| *of == seat.pool).map(|(_, state)| *state);
        let passes = || match seat.evidence {
            Some(_) => !self.fails_in(member, &seat.pool),
            None => member.health_pools().iter().any(|pool| !self.fails_in(member, pool)),
        };
        seat.is_allowed
            && own
                .find(|state| *state != PoolMember::Unchecked)
                .map_or_else(passes, |own| own == PoolMember::Passing)
    }

    /// The number of backends in each pool that has any, and how many of them take requests.
    pub(crate) fn pool_sizes(&self) -> BTreeMap<String, (usize, usize)> {
        let pools = self.pools.iter().filter(|(_, pool)| pool.wanted > 0);
        pools.map(|(name, pool)| (name.clone(), (pool.wanted, pool.ready))).collect()
    }
}
