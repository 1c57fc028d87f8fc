//! Decides which of the fleet's orders and verdicts this node follows: the floor of each pool, the
//! allowed networks, and freezing. It is a state machine without clock or I/O, and changes nothing
//! that is replicated.
//!
//! A pool's floor is the minimum of its backends that stay in use. An order that would cross the
//! floor is held: it is not applied until the pool can spare the backend. An order is an
//! operator's drain, disabled entry, weight of 0 or removal.
//!
//! `input` is the input and `outcome` the result. `backend` is one backend, `pool` has the counts,
//! `floor` has the rules, `scopes` applies them to the orders for one pool or address, `zone`
//! keeps requests near, and `saved_state` survives a restart.

mod backend;
mod floor;
mod input;
mod outcome;
mod own_zone;
mod pool;
mod saved_state;
mod scopes;
#[cfg(test)]
mod tests;
mod zone;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use phalanx_proto::types::{built_in::BuiltIn, state::StateType};

#[cfg(all(feature = "control", unix))]
pub(crate) use self::outcome::drain_hold_for_condition;
pub use self::{
    backend::PoolMember,
    floor::{Evidence, FloorRules, MinReady},
    outcome::{Hold, HoldCause, PoolMargin, SteeringDecision},
    saved_state::SavedSteering,
    scopes::{ScopeDecisions, ScopeExclusion},
    zone::ConfiguredWeights,
};
pub(super) use self::{backend::pools_of, own_zone::is_zone_well};
use self::{
    backend::{Orders, SteeredBackend},
    floor::{HealthFloor, PoolEvidence},
    pool::{PoolCounts, PoolEntry},
    zone::ZonePolicy,
};
pub(crate) use self::{
    floor::{BackendCounts, StateInPool},
    input::SteeringInput,
    outcome::ExcludedBackend,
};
use super::{IpNetwork, health::HealthStatus, live_nodes::MonoTime};

/// The backends in a balancer's own configuration, by pool and name.
pub type BalancerPools = BTreeMap<String, BTreeMap<String, PoolMember>>;

/// The local part of [`FleetRules`](super::FleetRules).
#[derive(Clone, Debug, Default)]
pub struct SteeringRules {
    pub floors: FloorRules,
    pub networks: Vec<IpNetwork>,
    pub first_check_timeout: Option<Duration>,
    pub observe: bool,
    /// Whether the node is embedded in an application, and is not the agent.
    pub is_embedded: bool,
    /// Whether the node is an agent without a balancer. Such a node holds no order.
    pub has_no_balancer: bool,
    /// The pools whose backends in other zones are marked as standbys.
    pub prefer_zone: BTreeSet<String>,
}

/// The floor for health of a pool that the application picks from, unless its rules set one.
/// Envoy's panic threshold is the same.
const PICKED_POOL_FLOOR: MinReady = MinReady::percent(50);

/// The time in which a node that was cut off receives the reports that it has missed. An order may
/// arrive before them, and is never taken back.
const CATCH_UP_DELAY: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct Steering {
    pub(crate) rules: SteeringRules,
    zones: ZonePolicy,
    backends: BTreeMap<Arc<str>, Box<SteeredBackend>>,
    pub(in crate::lb) pools: BTreeMap<String, PoolCounts>,
    /// The listed backends that do not work here, or that are also in a pool in which they are not
    /// listed.
    exceptions: BTreeSet<Arc<str>>,
    /// The pools that each balancer has last reported from its own configuration.
    configured: BTreeMap<String, BalancerPools>,
    /// The pools that the application picks from.
    picked_pools: BTreeSet<String>,
    /// The pools whose counts have changed since they were last reconciled.
    dirty_pools: BTreeSet<String>,
    /// The pools that this node checks until a deadline, or whose requests return to its zone then.
    pools_with_timeout: BTreeSet<String>,
    /// The new backends, by the end of their wait for a first check.
    first_check_deadlines: BTreeSet<(MonoTime, Arc<str>)>,
    /// Whether the tables have received the cluster's complete state. Before that, a pool's size is
    /// unknown.
    has_synced: bool,
    /// How often this node has returned after an absence.
    return_count: u32,
    /// Set after a return, while the health results may be those from before the absence.
    catches_up_until: Option<MonoTime>,
    /// Whether the applied orders come from a [`SavedSteering`].
    is_restored: bool,
    /// While frozen: whether the node had synced, so that the frozen state is complete.
    frozen: Option<bool>,
    /// Counts the changes of the [`SavedSteering`].
    revision: u64,
    /// The backends on which the decision may have changed since the caller last emptied this set.
    pub(crate) changed: BTreeSet<Arc<str>>,
    /// The picked pools whose requests may have left or returned to this zone, likewise.
    pub(crate) moved_pools: BTreeSet<String>,
}

impl Steering {
    /// The type of the records that let a backend leave its pool below the floor.
    pub(crate) const WAIVERS: StateType = BuiltIn::FloorWaiver.state_type();

    pub fn new(rules: SteeringRules) -> Self {
        let mut zones = ZonePolicy::default();
        zones.preferring_pools.clone_from(&rules.prefer_zone);

        Self {
            rules,
            zones,
            ..Self::default()
        }
    }

    /// Whether this node may deviate from the fleet's orders.
    pub(crate) fn may_deviate(&self) -> bool {
        let holds_orders = self.rules.floors.can_hold_orders() && !self.rules.has_no_balancer;
        self.frozen.is_some() || holds_orders || !self.rules.networks.is_empty()
    }

    pub(crate) const fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    pub(crate) const fn has_synced(&self) -> bool {
        self.has_synced
    }

    /// Whether the decisions are based on the cluster's complete state, now or when the node was
    /// frozen.
    pub(crate) fn has_complete_state(&self) -> bool {
        self.frozen.unwrap_or(self.has_synced)
    }

    pub(crate) fn handle_input(&mut self, name: &Arc<str>, input: SteeringInput, now: MonoTime) {
        let first_check_deadline = self.first_check_deadline(name, &input, now);
        let backend = self.backends.entry(Arc::clone(name)).or_default();
        if let Some(deadline) = first_check_deadline {
            self.first_check_deadlines
                .insert((deadline, Arc::clone(name)));
            backend.first_check_deadline = Some(deadline);
        }

        match input {
            SteeringInput::Listed(entry, changed_at) => {
                if let Some(new) = &entry {
                    // A waiver is for a removal, or for a move to other pools.
                    let old = backend.listed_entry.as_ref();
                    let is_move = old.is_some_and(|old| old.pools().ne(new.pools()));
                    if !is_move {
                        backend.has_floor_waiver = false;
                    }
                } else {
                    backend.first_check_deadline = None;
                }

                backend.listed_entry = entry;
                backend.listed_at = Some(changed_at);
                backend.disallowed_resolved_address = None;
            }
            SteeringInput::Waived(is_waived) => backend.has_floor_waiver = is_waived,
            SteeringInput::Drain(drain) => backend.drain = drain,
            SteeringInput::Health(health) => backend.health = health,
            SteeringInput::PoolCheck(pool, Some(results)) => {
                backend.pool_checks.insert(pool, results);
            }
            SteeringInput::PoolCheck(pool, None) => {
                backend.pool_checks.remove(&pool);
            }
            SteeringInput::Circuit(circuit) => backend.circuit = circuit,
            SteeringInput::Resolved(address) => backend.disallowed_resolved_address = address,
            SteeringInput::Unused(pools) => backend.unused_pools = pools,
        }

        self.recompute(name, now);
        self.reconcile_pools(now);
    }

    /// The end of the wait for a first check, if the input lists a new backend in a pool that
    /// somebody checks.
    fn first_check_deadline(
        &self,
        name: &str,
        input: &SteeringInput,
        now: MonoTime,
    ) -> Option<MonoTime> {
        let SteeringInput::Listed(Some(entry), _) = input else {
            return None;
        };
        let timeout = self.rules.first_check_timeout?;

        let is_known = self
            .backends
            .get(name)
            .is_some_and(|backend| backend.is_known_to_balancers());
        let is_new = self.has_synced && entry.address.is_some() && !is_known;
        if !is_new || !pools_of(entry).any(|pool| self.is_checked(pool)) {
            return None;
        }

        Some(now + timeout)
    }

    /// Whether a backend passes the application's check in a pool other than this one.
    pub(crate) fn passes_other_pool(&self, pool: &str, name: &str) -> bool {
        let Some(backend) = self.backends.get(name) else {
            return false;
        };

        let mut checks = backend.pool_checks.iter();
        checks.any(|(other, results)| other != pool && results.own == HealthStatus::Healthy)
    }

    pub(crate) fn is_checked(&self, pool: &str) -> bool {
        self.pools
            .get(pool)
            .is_some_and(|pool| pool.backends_with_verdict > 0)
    }

    #[cfg_attr(
        not(all(feature = "control", unix)),
        expect(dead_code, reason = "only the control socket shares them")
    )]
    pub(in crate::lb) fn exceptions(&self) -> impl Iterator<Item = (&Arc<str>, &[PoolEntry])> {
        self.exceptions.iter().filter_map(|name| {
            let backend = self.backends.get(name)?;
            Some((name, &*backend.pool_entries))
        })
    }

    /// Replaces the pools of a balancer's own configuration.
    pub fn set_balancer_pools(&mut self, balancer: &str, new: BalancerPools, now: MonoTime) {
        let old = self.configured.remove(balancer).unwrap_or_default();
        let entries = old
            .iter()
            .chain(&new)
            .flat_map(|(pool, names)| names.keys().map(move |name| (pool, name)));

        let mut changed_names = BTreeSet::new();
        for (pool, name) in entries {
            let state = configured_state(&new, pool, name);
            if state == configured_state(&old, pool, name) {
                continue;
            }

            let name = Arc::from(name.as_str());
            let key = (pool.clone(), balancer.to_owned());
            let backend = self.backends.entry(Arc::clone(&name)).or_default();
            if let Some(state) = state {
                backend.configured.insert(key, state);
            } else {
                backend.configured.remove(&key);
            }
            changed_names.insert(name);
        }

        self.configured.insert(balancer.into(), new);
        self.recompute_many(changed_names.into_iter().collect(), now);
    }

    pub(crate) fn has_balancer_pools(&self, balancer: &str, pools: &BalancerPools) -> bool {
        match self.configured.get(balancer) {
            Some(stored) => stored == pools,
            None => pools.is_empty(),
        }
    }

    /// Sets whether the application picks from a pool, which gives the pool a floor for health.
    pub(crate) fn set_picked(&mut self, pool: &str, is_picked: bool, now: MonoTime) {
        if is_picked {
            self.picked_pools.insert(pool.into());
        } else {
            self.picked_pools.remove(pool);
        }

        self.dirty_pools.insert(pool.into());
        self.reconcile_pools(now);
    }

    pub(crate) fn backends_in(&self, pool: &str) -> impl Iterator<Item = &Arc<str>> {
        self.pools
            .get(pool)
            .into_iter()
            .flat_map(|pool| &pool.backends)
    }

    /// Whether the rules let health empty a pool.
    pub(crate) fn has_no_floor(&self, pool: &str) -> bool {
        self.health_floor(pool) == HealthFloor::Fixed(MinReady::NONE)
    }

    fn health_floor(&self, pool: &str) -> HealthFloor {
        match self.rules.floors.for_health(pool) {
            Some(floor) => HealthFloor::Fixed(floor),
            None if self.picked_pools.contains(pool) => HealthFloor::Fixed(PICKED_POOL_FLOOR),
            None if self.rules.is_embedded && !pool.is_empty() => HealthFloor::NoWorseThanAlone,
            None => HealthFloor::Fixed(MinReady::NONE),
        }
    }

    /// Makes the decisions that had to wait for the cluster's complete state.
    pub(crate) fn on_synced(&mut self, now: MonoTime) {
        if self.has_synced {
            return;
        }
        self.has_synced = true;

        // A node without saved state first puts all entries into their pools, so that the floor
        // applies to their orders.
        let may_hold_orders = self.follows_orders() && self.may_deviate();
        if may_hold_orders && !self.is_restored {
            let fallback_weight = None;
            for backend in self.backends.values_mut() {
                let desired = backend.desired_orders(&self.rules.networks);
                backend.applied = desired.without_exclusions(fallback_weight);
            }
            self.revision += 1;
        }

        self.recompute_everything(now);
    }

    /// Notes this node's returns. After each, the floors hold new orders for a moment.
    pub(crate) fn set_return_count(&mut self, return_count: u32, now: MonoTime) {
        let previous_count = std::mem::replace(&mut self.return_count, return_count);
        if return_count > previous_count && self.rules.floors.can_hold_orders() {
            self.catches_up_until = Some(now + CATCH_UP_DELAY);
        }
    }

    /// Freezes or unfreezes this node. Returns whether that is a change.
    pub(crate) fn set_frozen(&mut self, is_frozen: bool, now: MonoTime) -> bool {
        if is_frozen == self.is_frozen() {
            return false;
        }

        self.frozen = is_frozen.then_some(self.has_synced);
        self.revision += 1;
        self.recompute_everything(now);
        true
    }

    fn recompute_everything(&mut self, now: MonoTime) {
        self.dirty_pools.extend(self.pools.keys().cloned());
        self.recompute_many(self.backends.keys().cloned().collect(), now);
    }

    /// Recounts all of these backends, and then recomputes them, oldest order first.
    fn recompute_many(&mut self, mut names: Vec<Arc<str>>, now: MonoTime) {
        for name in &names {
            self.recount(name, now);
        }

        names
            .sort_by_cached_key(|name| self.backends.get(name).map(|backend| backend.ordered_at()));
        for name in &names {
            self.recompute(name, now);
        }

        self.reconcile_pools(now);
    }

    /// Whether this node applies new orders now. A node that may deviate from them first needs the
    /// cluster's complete state.
    fn follows_orders(&self) -> bool {
        !self.is_frozen() && (self.has_synced || !self.may_deviate())
    }

    /// Brings one backend up to date with its inputs. Its pools are left to
    /// [`Self::reconcile_pools`].
    fn recompute(&mut self, name: &Arc<str>, now: MonoTime) {
        let Some(backend) = self.backends.get_mut(name) else {
            return;
        };

        let health = backend.health;
        let has_passed =
            health.fleet == HealthStatus::Healthy || health.own == HealthStatus::Healthy;
        let is_unchecked = health.fleet == HealthStatus::Unknown && !health.is_unreachable;
        let has_timed_out = backend
            .first_check_deadline
            .is_some_and(|deadline| deadline <= now);

        // A new backend stops waiting once it passes a check, or if nobody has checked it in time.
        if has_passed || (has_timed_out && is_unchecked) {
            backend.first_check_deadline = None;
        }

        self.recount(name, now);
        if self.follows_orders() {
            self.apply_orders(name, now);
        }
        self.changed.insert(Arc::clone(name));

        if let Some(backend) = self.backends.get(name)
            && backend.is_empty()
        {
            self.backends.remove(name);
        }
    }

    /// Applies a backend's orders as far as the floors allow. An applied order is never held again.
    fn apply_orders(&mut self, name: &Arc<str>, now: MonoTime) {
        let Some(backend) = self.backends.get(name) else {
            return;
        };
        let desired = backend.desired_orders(&self.rules.networks);
        if desired == backend.applied && backend.held_by.is_none() {
            return;
        }

        let held_by = self.holding_pool(backend, &desired).map(Box::from);
        let applied = if held_by.is_some() {
            backend.non_excluding_part(desired)
        } else {
            desired
        };

        if applied != backend.applied {
            self.revision += 1;
        }
        if let Some(backend) = self.backends.get_mut(name) {
            backend.held_by = held_by;
            backend.applied = applied;
        }
        self.recount(name, now);
    }

    /// The first pool whose floor does not allow a backend's orders.
    fn holding_pool<'a>(&self, backend: &'a SteeredBackend, desired: &Orders) -> Option<&'a str> {
        if self.rules.has_no_balancer || backend.may_cross_floor(desired) {
            return None;
        }

        let lost_pools = backend.lost_pools(desired);
        let holding_entry = backend
            .pool_entries
            .iter()
            .filter(|entry| lost_pools.contains(&*entry.pool))
            .find(|entry| self.is_at_floor(backend, entry))?;
        Some(&holding_entry.pool)
    }

    /// Whether the pool of `pool_entry` cannot spare the backend.
    fn is_at_floor(&self, backend: &SteeredBackend, pool_entry: &PoolEntry) -> bool {
        let counts = &self.pools[&pool_entry.pool];
        let floor = self.rules.floors.for_orders(&pool_entry.pool);

        let is_removal = !pool_entry.is_desired;
        if is_removal {
            // Even without a floor, the last backend stays while its replacement awaits a check.
            let is_last_working =
                pool_entry.state == StateInPool::Working && counts.total.working == 0;
            let has_unchecked_replacement = counts.new_backends > 0;
            return is_last_working && (floor.is_enabled() || has_unchecked_replacement);
        }

        if floor.is_enabled() && self.catches_up_until.is_some() {
            return true;
        }

        let mut excluded = BackendCounts::default();
        excluded.add(pool_entry.state, 1);
        let pool_name = ""; // only the margin's flags are read
        let margin = counts.total.margin(pool_name, floor, excluded);

        // One failed check of the last backend must not turn a held order into an outage.
        let is_already_held = backend.held_by.as_deref() == Some(&pool_entry.pool);
        margin.crosses_floor || (margin.is_last && is_already_held)
    }

    /// Updates a backend's contribution to the counts of its pools.
    fn recount(&mut self, name: &Arc<str>, now: MonoTime) {
        let Some(backend) = self.backends.get_mut(name) else {
            return;
        };

        let pool_entries = backend.current_pool_entries(name, &self.rules.networks, &self.zones);
        let previous_entries = std::mem::replace(&mut backend.pool_entries, pool_entries);
        if backend.is_exception() {
            self.exceptions.insert(Arc::clone(name));
        } else {
            self.exceptions.remove(name);
        }

        if previous_entries == backend.pool_entries {
            return;
        }

        for pool_entry in &previous_entries {
            let counts = self.pools.entry(pool_entry.pool.clone()).or_default();
            counts.remove(name, pool_entry);
            self.dirty_pools.insert(pool_entry.pool.clone());
        }
        for pool_entry in &backend.pool_entries {
            let counts = self.pools.entry(pool_entry.pool.clone()).or_default();
            counts.add(name, pool_entry);
            self.dirty_pools.insert(pool_entry.pool.clone());
        }

        self.track_losses(name, &previous_entries, now);
    }

    /// Marks all backends of a pool as changed if its trusted source of health results has changed.
    fn update_trust(&mut self, name: &str, now: MonoTime) {
        let floor = self.health_floor(name);
        let is_frozen = self.is_frozen();
        let Some(pool) = self.pools.get_mut(name) else {
            return;
        };

        let has_changed = pool.update_trust(floor, is_frozen, now);
        if has_changed {
            self.changed.extend(pool.backends.iter().cloned());
        }
    }

    /// Brings the pools whose counts have changed up to date.
    fn reconcile_pools(&mut self, now: MonoTime) {
        while let Some(name) = self.dirty_pools.pop_first() {
            self.update_trust(&name, now);
            self.apply_held_orders(&name, now);
            self.update_zone(&name, now);

            if let Some(pool) = self.pools.get(&name)
                && pool.backends.is_empty()
            {
                self.pools.remove(&name);
            }

            let timeout = self.pools.get(&name).and_then(PoolCounts::next_timeout);
            if timeout.is_some() {
                self.pools_with_timeout.insert(name);
            } else {
                self.pools_with_timeout.remove(&name);
            }
        }
    }

    /// Applies a pool's held orders, oldest first, until one remains held.
    fn apply_held_orders(&mut self, pool: &str, now: MonoTime) {
        let mut last_tried = None;
        while let Some(oldest) = self.oldest_held_order(pool) {
            let is_still_held = last_tried.as_ref() == Some(oldest);
            if is_still_held {
                break;
            }

            let (ordered_at, name) = oldest.clone();
            self.recompute(&name, now);
            last_tried = Some((ordered_at, name));
        }
    }

    /// The time and the backend of a pool's oldest held order.
    fn oldest_held_order(&self, pool: &str) -> Option<&(SystemTime, Arc<str>)> {
        self.pools.get(pool)?.held_orders.first()
    }

    /// Applies the floor for health to the servers of a balancer's own pool, each with its zone.
    /// Returns which of them health excludes.
    pub(crate) fn excluded_by_health(
        &self,
        pool: &str,
        servers: &[(Evidence, Option<&str>)],
    ) -> Vec<bool> {
        let mut counts = PoolEvidence::default();
        for &(evidence, zone) in servers {
            counts.add(evidence, self.zones.zone_for_floor(pool, zone), 1);
        }

        let new_count = 0;
        let floor = self.health_floor(pool);
        let trusted = counts.trusted_source(floor, new_count, self.is_frozen());
        servers
            .iter()
            .map(|(evidence, _)| trusted.excludes(*evidence))
            .collect()
    }

    pub(crate) fn handle_timeout(&mut self, now: MonoTime) {
        while let Some(name) = self.pop_expired_first_check(now) {
            self.recompute(&name, now);
        }

        let has_caught_up = self.catches_up_until.take_if(|end| *end <= now).is_some();
        if has_caught_up {
            self.dirty_pools.extend(self.pools.keys().cloned());
        }

        self.dirty_pools
            .extend(self.pools_with_timeout.iter().cloned());
        self.reconcile_pools(now);
    }

    /// Removes and returns a backend whose wait for its first check has ended.
    fn pop_expired_first_check(&mut self, now: MonoTime) -> Option<Arc<str>> {
        let (deadline, _) = self.first_check_deadlines.first()?;
        if *deadline > now {
            return None;
        }

        let (_, name) = self.first_check_deadlines.pop_first()?;
        Some(name)
    }

    pub(crate) fn next_timeout(&self) -> Option<MonoTime> {
        let first_check = self
            .first_check_deadlines
            .first()
            .map(|(deadline, _)| *deadline);

        self.pools_with_timeout
            .iter()
            .filter_map(|pool| self.pools.get(pool)?.next_timeout())
            .chain(first_check)
            .chain(self.catches_up_until)
            .min()
    }
}

fn configured_state(pools: &BalancerPools, pool: &str, name: &str) -> Option<PoolMember> {
    pools.get(pool)?.get(name).copied()
}
