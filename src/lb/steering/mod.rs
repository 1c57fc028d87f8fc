//! Decides which of the fleet's orders and verdicts this node follows: the floor of each pool, the
//! allowed networks, and freezing. It is a state machine without clock or I/O, and changes nothing
//! that is replicated.
//!
//! `fact` is the input and `outcome` the result. `member` is one backend, `pool` has the counts,
//! `floor` has the rules, and `memory` is the state that outlasts a restart.

mod fact;
mod floor;
mod member;
mod memory;
mod outcome;
mod pool;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::{sync::Arc, time::Duration};

pub(super) use self::member::pools_of;
#[cfg(all(feature = "control", unix))]
pub(crate) use self::outcome::hold_of_all_drains;
pub(crate) use self::{
    fact::Fact,
    floor::{BackendCounts, StateInPool},
    memory::Memory,
    outcome::{SteeringDecision, Taken},
};
use self::{
    fact::Results,
    floor::{HealthFloor, Tally},
    member::{Orders, PoolBackend},
    pool::{PoolCounts, PoolEntry},
};
pub use self::{
    floor::{Evidence, FloorRules, MinReady},
    member::PoolMember,
    outcome::{Hold, HoldCause, PoolMargin},
};
use super::{HealthStatus, IpNetwork, live_nodes::Moment};
use crate::{StateType, types::built_in::BuiltIn, util::cold::ColdSort as _};

/// The backends in a balancer's own configuration, by pool and name.
pub(crate) type Pools = BTreeMap<String, BTreeMap<String, PoolMember>>;

/// The local part of [`FleetRules`](super::FleetRules).
#[derive(Clone, Debug, Default)]
pub(crate) struct SteeringRules {
    pub(crate) floors: FloorRules,
    pub(crate) networks: Vec<IpNetwork>,
    pub(crate) first_check: Option<Duration>,
    pub(crate) observe: bool,
    /// The node is part of a program, and not the agent.
    pub(crate) is_program: bool,
    /// The node is an agent without a balancer, and holds no order.
    pub(crate) has_no_balancer: bool,
}

/// The floor for health of a pool that the program picks from, unless its rules set one. Envoy's
/// panic threshold is the same.
const PICKED_FLOOR: MinReady = MinReady::percent(50);

#[derive(Default)]
pub(crate) struct Steering {
    pub(crate) rules: SteeringRules,
    members: BTreeMap<Arc<str>, Box<PoolBackend>>,
    pub(in crate::lb) pools: BTreeMap<String, PoolCounts>,
    /// The listed backends that do not work here, or that are also in a pool in which they are not
    /// listed.
    exceptions: BTreeSet<Arc<str>>,
    /// The last report of each balancer.
    configured: BTreeMap<String, Pools>,
    /// The pools that the program picks from.
    picked: BTreeSet<String>,
    /// The pools whose counts have changed since they were settled.
    unsettled: BTreeSet<String>,
    /// The pools that wait for a time.
    timed: BTreeSet<String>,
    /// The new backends, by the end of their wait for a first check.
    awaited: BTreeSet<(Moment, Arc<str>)>,
    /// The tables have had the cluster's whole state. Before, a pool's size is unknown.
    has_synced: bool,
    /// The obeyed orders come from a [`Memory`].
    is_restored: bool,
    /// While frozen: whether the node had synced, so that the frozen state is whole.
    frozen: Option<bool>,
    /// Counts the changes of the [`Memory`].
    revision: u64,
    /// The backends on which the decision may have changed since the caller has emptied this.
    pub(crate) changed: BTreeSet<Arc<str>>,
}

impl Steering {
    /// The type of the records that let a backend leave its pool below the floor.
    pub(crate) const WAIVERS: StateType = BuiltIn::FloorWaiver.state_type();

    pub(crate) fn new(rules: SteeringRules) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

    /// Whether this node may do something else than the fleet's orders say.
    pub(crate) fn may_deviate(&self) -> bool {
        let holds_orders = self.rules.floors.holds_orders() && !self.rules.has_no_balancer;
        self.frozen.is_some() || holds_orders || !self.rules.networks.is_empty()
    }

    pub(crate) const fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    #[cfg(any(unix, test))]
    pub(crate) const fn has_synced(&self) -> bool {
        self.has_synced
    }

    /// Whether the outcome rests on the cluster's whole state, now or when it was frozen.
    pub(crate) fn is_whole(&self) -> bool {
        self.frozen.unwrap_or(self.has_synced)
    }

    pub(crate) fn learn(&mut self, name: &Arc<str>, input: Fact, now: Moment) {
        let first_check_deadline = self.first_check_of(name, &input, now);
        let member = self.members.entry(Arc::clone(name)).or_default();
        if let Some(until) = first_check_deadline {
            self.awaited.insert((until, Arc::clone(name)));
            member.awaits_check = Some(until);
        }
        match input {
            Fact::Listed(entry, changed_at) => {
                if let Some(new) = &entry {
                    // A waiver is for a removal, or for a move to other pools.
                    member.is_waived &= member
                        .listed
                        .as_ref()
                        .is_some_and(|old| old.pools().ne(new.pools()));
                } else {
                    member.awaits_check = None;
                }
                member.listed = entry;
                member.listed_at = Some(changed_at);
                member.resolved_outside = None;
            }
            Fact::Waived(is_waived) => member.is_waived = is_waived,
            Fact::Drain(drain) => member.drain = drain,
            Fact::Health(health) => member.health = health,
            Fact::PoolCheck(pool, Some(results)) => _ = member.pool_checks.insert(pool, results),
            Fact::PoolCheck(pool, None) => _ = member.pool_checks.remove(&pool),
            Fact::Circuit(circuit) => member.circuit = circuit,
            Fact::Resolved(outside) => member.resolved_outside = outside,
            Fact::Unused(pools) => member.unused = pools,
        }
        self.revise(name, now);
        self.settle(now);
    }

    /// The end of the wait for a first check, if the fact lists a new backend in a pool that
    /// somebody checks.
    fn first_check_of(&self, name: &str, input: &Fact, now: Moment) -> Option<Moment> {
        let Fact::Listed(Some(entry), _) = input else {
            return None;
        };
        let timeout = self.rules.first_check?;
        let is_known = self
            .members
            .get(name)
            .is_some_and(|member| member.is_known_to_balancers());
        let is_new = self.has_synced && entry.address.is_some() && !is_known;
        (is_new && pools_of(entry).any(|pool| self.is_checked(pool))).then(|| now + timeout)
    }

    /// Whether a backend passes the program's check in a pool other than this one.
    pub(crate) fn passes_other_pool(&self, pool: &str, name: &str) -> bool {
        let mut checks = self
            .members
            .get(name)
            .into_iter()
            .flat_map(|member| member.pool_checks.iter());
        checks.any(|(other, results)| other != pool && results.own == HealthStatus::Healthy)
    }

    pub(crate) fn is_checked(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| pool.verdicts > 0)
    }

    #[cfg_attr(
        not(all(feature = "control", unix)),
        expect(dead_code, reason = "only the control socket shares them")
    )]
    pub(in crate::lb) fn exceptions(&self) -> impl Iterator<Item = (&Arc<str>, &[PoolEntry])> {
        self.exceptions
            .iter()
            .filter_map(|name| Some((name, &*self.members.get(name)?.pool_entries)))
    }

    /// Replaces the pools of a balancer's own configuration.
    pub(crate) fn configure(&mut self, balancer: &str, new: Pools, now: Moment) {
        let before = self.configured.remove(balancer).unwrap_or_default();
        let find = |pools: &Pools, pool: &str, name: &str| pools.get(pool)?.get(name).copied();
        let mut affected = BTreeSet::new();
        for (pool, name) in before
            .iter()
            .chain(&new)
            .flat_map(|(pool, names)| names.keys().map(move |name| (pool, name)))
        {
            let state = find(&new, pool, name);
            if state == find(&before, pool, name) {
                continue;
            }
            let name = Arc::from(name.as_str());
            let key = (pool.clone(), balancer.to_owned());
            let configured = &mut self
                .members
                .entry(Arc::clone(&name))
                .or_default()
                .configured;
            match state {
                Some(state) => configured.insert(key, state),
                None => configured.remove(&key),
            };
            affected.insert(name);
        }
        self.configured.insert(balancer.into(), new);
        self.revise_all(affected.into_iter().collect(), now);
    }

    pub(crate) fn is_configured(&self, balancer: &str, pools: &Pools) -> bool {
        self.configured
            .get(balancer)
            .map_or(pools.is_empty(), |stored| stored == pools)
    }

    /// Notes whether the program picks from a pool, which gives that a floor for health.
    pub(crate) fn set_picked(&mut self, pool: &str, is_picked: bool, now: Moment) {
        if is_picked {
            self.picked.insert(pool.into());
        } else {
            self.picked.remove(pool);
        }
        self.unsettled.insert(pool.into());
        self.settle(now);
    }

    pub(crate) fn members_of(&self, pool: &str) -> impl Iterator<Item = &Arc<str>> {
        self.pools
            .get(pool)
            .into_iter()
            .flat_map(|pool| &pool.members)
    }

    /// Whether the rules let health empty a pool.
    pub(crate) fn has_no_floor(&self, pool: &str) -> bool {
        self.health_floor(pool) == HealthFloor::Of(MinReady::NONE)
    }

    fn health_floor(&self, pool: &str) -> HealthFloor {
        match self.rules.floors.for_health(pool) {
            Some(floor) => HealthFloor::Of(floor),
            None if self.picked.contains(pool) => HealthFloor::Of(PICKED_FLOOR),
            None if self.rules.is_program && !pool.is_empty() => HealthFloor::NoWorseThanAlone,
            None => HealthFloor::Of(MinReady::NONE),
        }
    }

    /// Takes the decisions that had to wait for the cluster's whole state.
    pub(crate) fn on_synced(&mut self, now: Moment) {
        if self.has_synced {
            return;
        }
        self.has_synced = true;
        // A node without a past takes all entries into their pools first, so that the floor applies
        // to their orders.
        if self.follows_orders() && self.may_deviate() && !self.is_restored {
            for member in self.members.values_mut() {
                member.obeyed = member.wanted(&self.rules.networks).without_exclusions(None);
            }
            self.revision += 1;
        }
        self.catch_up(now);
    }

    /// Freezes or thaws this node. Returns whether that is a change.
    pub(crate) fn set_frozen(&mut self, is_frozen: bool, now: Moment) -> bool {
        if is_frozen == self.is_frozen() {
            return false;
        }
        self.frozen = is_frozen.then_some(self.has_synced);
        self.revision += 1;
        self.catch_up(now);
        true
    }

    fn catch_up(&mut self, now: Moment) {
        self.unsettled.extend(self.pools.keys().cloned());
        self.revise_all(self.members.keys().cloned().collect(), now);
    }

    /// Counts all of these backends, and then decides on them, oldest order first.
    fn revise_all(&mut self, mut names: Vec<Arc<str>>, now: Moment) {
        for name in &names {
            self.recount(name);
        }
        names.cold_sort_by_cached_key(|name| {
            self.members.get(name).map(|member| member.ordered_at())
        });
        for name in &names {
            self.revise(name, now);
        }
        self.settle(now);
    }

    fn follows_orders(&self) -> bool {
        !self.is_frozen() && (self.has_synced || !self.may_deviate())
    }

    /// Brings one backend up to date with its facts. Its pools are left to [`Self::settle`].
    fn revise(&mut self, name: &Arc<str>, now: Moment) {
        let Some(member) = self.members.get_mut(name) else {
            return;
        };
        let Results {
            fleet,
            own,
            is_unreachable,
        } = member.health;
        let has_passed = fleet == HealthStatus::Healthy || own == HealthStatus::Healthy;
        let is_unchecked = fleet == HealthStatus::Unknown && !is_unreachable;
        member
            .awaits_check
            .take_if(|until| has_passed || (*until <= now && is_unchecked));
        self.recount(name);
        if self.follows_orders() {
            self.obey(name);
        }
        self.changed.insert(Arc::clone(name));
        if self
            .members
            .get(name)
            .is_some_and(|member| member.is_forgotten())
        {
            self.members.remove(name);
        }
    }

    /// Obeys a backend's orders as far as the floors allow. An obeyed order is never held again.
    fn obey(&mut self, name: &Arc<str>) {
        let Some(member) = self.members.get(name) else {
            return;
        };
        let desired = member.wanted(&self.rules.networks);
        if desired == member.obeyed && member.held_by.is_none() {
            return;
        }
        let held_by = self.holding_pool(member, &desired).map(Box::from);
        let applied = if held_by.is_some() {
            member.harmless_part(desired)
        } else {
            desired
        };
        if applied != member.obeyed {
            self.revision += 1;
        }
        if let Some(member) = self.members.get_mut(name) {
            member.held_by = held_by;
            member.obeyed = applied;
        }
        self.recount(name);
    }

    /// The first pool that has no room for a backend's orders.
    fn holding_pool<'a>(&self, member: &'a PoolBackend, desired: &Orders) -> Option<&'a str> {
        if self.rules.has_no_balancer || member.may_cross_floor(desired) {
            return None;
        }
        let pools = member.taken_from(desired);
        let mut pool_entries = member
            .pool_entries
            .iter()
            .filter(|pool_entry| pools.contains(&*pool_entry.pool));
        pool_entries
            .find(|pool_entry| self.is_at_floor(member, pool_entry))
            .map(|pool_entry| &*pool_entry.pool)
    }

    /// Whether the pool of `pool_entry` cannot spare the backend.
    fn is_at_floor(&self, member: &PoolBackend, pool_entry: &PoolEntry) -> bool {
        let counts = &self.pools[&pool_entry.pool];
        let floor = self.rules.floors.for_orders(&pool_entry.pool);
        if !pool_entry.is_wanted {
            // Even without a floor, the last backend stays while its replacement awaits a check.
            return pool_entry.state == StateInPool::Working
                && counts.all.working == 0
                && (floor.is_on() || counts.new > 0);
        }
        let mut excluded = BackendCounts::default();
        excluded.count(pool_entry.state, 1);
        let margin = counts.all.margin("", floor, excluded);
        // One failed check of the last backend must not turn a held order into an outage.
        margin.crosses_floor
            || (margin.is_last && member.held_by.as_deref() == Some(&pool_entry.pool))
    }

    /// Updates a backend's part in the counts of its pools.
    fn recount(&mut self, name: &Arc<str>) {
        let Some(member) = self.members.get_mut(name) else {
            return;
        };
        let pool_entries = member.current_pool_entries(&self.rules.networks);
        let before = std::mem::replace(&mut member.pool_entries, pool_entries);
        if member.is_exception() {
            self.exceptions.insert(Arc::clone(name));
        } else {
            self.exceptions.remove(name);
        }
        if before == member.pool_entries {
            return;
        }
        for pool_entry in &before {
            self.pools
                .entry(pool_entry.pool.clone())
                .or_default()
                .remove(name, pool_entry);
            self.unsettled.insert(pool_entry.pool.clone());
        }
        for pool_entry in &member.pool_entries {
            self.pools
                .entry(pool_entry.pool.clone())
                .or_default()
                .add(name, pool_entry);
            self.unsettled.insert(pool_entry.pool.clone());
        }
    }

    /// Marks all backends of a pool as changed if other results count in it now.
    fn settle_trust(&mut self, name: &str, now: Moment) {
        let floor = self.health_floor(name);
        let is_frozen = self.is_frozen();
        let Some(pool) = self.pools.get_mut(name) else {
            return;
        };
        let has_changed = pool.settle_trust(floor, is_frozen, now);
        if has_changed {
            self.changed.extend(pool.members.iter().cloned());
        }
    }

    /// Obeys the held orders for which there is room now, oldest first.
    fn settle(&mut self, now: Moment) {
        while let Some(name) = self.unsettled.pop_first() {
            self.settle_trust(&name, now);
            let mut tried = None;
            while let Some(order) = self.pools.get(&name).and_then(|pool| pool.waiting.first())
                && tried.as_ref() != Some(order)
            {
                let (_, backend) = tried.insert(order.clone());
                self.revise(backend, now);
            }
            if self
                .pools
                .get(&name)
                .is_some_and(|pool| pool.members.is_empty())
            {
                self.pools.remove(&name);
            }
            if self
                .pools
                .get(&name)
                .is_some_and(|pool| pool.checks_until.is_some())
            {
                self.timed.insert(name);
            } else {
                self.timed.remove(&name);
            }
        }
    }

    /// Applies the floor for health to the servers of a balancer's own pool. Returns which of them
    /// health excludes.
    pub(crate) fn excluded_by_health(&self, pool: &str, servers: &[Evidence]) -> Vec<bool> {
        let mut counts = Tally::default();
        for server in servers {
            counts.count(*server, 1);
        }
        let trusted = counts.trusted(self.health_floor(pool), 0, self.is_frozen());
        servers
            .iter()
            .map(|server| trusted.excludes(*server))
            .collect()
    }

    pub(crate) fn handle_timeout(&mut self, now: Moment) {
        while self.awaited.first().is_some_and(|(until, _)| *until <= now) {
            let Some((_, name)) = self.awaited.pop_first() else {
                break;
            };
            self.revise(&name, now);
        }
        self.unsettled.extend(self.timed.iter().cloned());
        self.settle(now);
    }

    pub(crate) fn next_timeout(&self) -> Option<Moment> {
        let pools = self
            .timed
            .iter()
            .filter_map(|pool| self.pools.get(pool)?.checks_until);
        pools
            .chain(self.awaited.first().map(|(until, _)| *until))
            .min()
    }
}
