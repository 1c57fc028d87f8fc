//! Stores the backends of each pool that the application picks from, and publishes them as a
//! snapshot that needs no lock.
//!
//! The fleet updates a backend set under its lock, so a change is in effect before a drain reads
//! its count.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use phalanx_node::util::{
    clock,
    sync::{AfterUnlock, lock, read, write},
};
use phalanx_proto::util::small_map::SmallMap;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::backend_info::{BackendInfo, has_host_name};
use super::no_backend::{NoBackend, StatusCounts};
use super::pick_status::PickStatus;
use super::scope_orders::{ClosedSlots, ScopeOrders, pool_server};
use super::slot::{EndReporter, Picked, Slot, weight_of};
use super::weighted::WeightedSet;
use super::{consecutive_successes::ConsecutiveSuccesses, outliers::Outliers, slow_start};
use crate::lb::{
    Backend,
    drain::balancer_report::BalancerView,
    drain::{ApplicationLoad, balancer_report::PoolServer},
    route::RouteBuilder,
    steering::{is_zone_well, pools_of},
};

/// Sets without backends and handles are dropped when the number of sets is a multiple of this. An
/// application may name its pools after its clients' input, so unused sets must not accumulate.
const SETS_PER_SWEEP: usize = 64;

/// The options of a handle to a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PickOptions {
    pub(super) prefers_zone: bool,
    pub(super) slow_start: Option<Duration>,
}

#[derive(Default)]
pub(in crate::lb) struct BackendSets {
    by_pool: RwLock<SmallMap<Arc<str>, Arc<BackendSet>>>,
    lookup_needed: Arc<Notify>,
    /// The node has had the cluster's state, so a backend that becomes usable now is cold.
    is_established: AtomicBool,
    /// Shared with each set, so that they apply to a backend from its first pick.
    scope_orders: Arc<Mutex<ScopeOrders>>,
}

impl BackendSets {
    pub(in crate::lb) fn get(&self, pool: &str) -> Option<Arc<BackendSet>> {
        read(&self.by_pool).get(pool).cloned()
    }

    pub(in crate::lb) fn all(&self) -> Vec<Arc<BackendSet>> {
        read(&self.by_pool).values().cloned().collect()
    }

    /// The names of the ready backends that have too many consecutive errors.
    #[cfg(feature = "metrics")]
    pub(in crate::lb) fn ejected(&self) -> BTreeSet<String> {
        let snapshots: Vec<_> = self
            .all()
            .iter()
            .map(|backend_set| backend_set.snapshot.load_full())
            .collect();

        snapshots
            .iter()
            .flat_map(|snapshot| snapshot.subset(Subset::Ready).slots())
            .filter(|slot| slot.counter.consecutive_errors.is_failing_for(None))
            .map(|slot| slot.name().to_owned())
            .collect()
    }

    pub(in crate::lb) fn set_established(&self, is_established: bool) {
        self.is_established.store(is_established, Relaxed);
    }

    pub(in crate::lb) fn scope_orders(&self) -> Arc<Mutex<ScopeOrders>> {
        Arc::clone(&self.scope_orders)
    }

    /// Replaces the orders on scopes, and applies them to all backends.
    pub(in crate::lb) fn set_scope_orders(
        &self,
        orders: ScopeOrders,
        after_unlock: &mut AfterUnlock<'_>,
    ) {
        if *lock(&self.scope_orders) == orders {
            return;
        }
        *lock(&self.scope_orders) = orders;

        for backend_set in self.all() {
            // The old slots may own clients of the application, so they are dropped after unlocking.
            let old_snapshot = backend_set.snapshot.load_full();
            after_unlock.push(|| drop(old_snapshot));

            backend_set.apply_scope_orders(self.cold_since());
        }
    }

    /// The start of the slow start of a backend that becomes usable now.
    fn cold_since(&self) -> Option<Instant> {
        self.is_established.load(Relaxed).then(clock::monotonic)
    }

    /// Returns the signal that a host name needs a lookup.
    pub(in crate::lb) fn lookup_needed(&self) -> Arc<Notify> {
        Arc::clone(&self.lookup_needed)
    }

    pub(in crate::lb) fn add(&self, backend_set: &Arc<BackendSet>) {
        let name = Arc::clone(backend_set.name());
        write(&self.by_pool).insert(name, Arc::clone(backend_set));
        self.lookup_needed.notify_one();
    }

    /// Drops the sets that have neither a backend nor a handle, and returns their names. This does
    /// nothing unless the number of sets is a multiple of `SETS_PER_SWEEP`.
    pub(in crate::lb) fn drop_unused(&self) -> Vec<Arc<str>> {
        let mut by_pool = write(&self.by_pool);
        if !by_pool.len().is_multiple_of(SETS_PER_SWEEP) {
            return Vec::new();
        }

        let unused: Vec<_> = by_pool
            .values()
            .filter(|set| {
                let has_handle = Arc::strong_count(set) > 1;
                !has_handle && set.is_empty()
            })
            .map(|set| Arc::clone(set.name()))
            .collect();
        for pool in &unused {
            by_pool.remove(pool);
        }
        unused
    }

    /// Updates a backend in the sets of its old and its new pools.
    pub(in crate::lb) fn update(
        &self,
        name: &Arc<str>,
        old_entry: Option<&Arc<Backend>>,
        new_entry: Option<&Arc<Backend>>,
        status_in: impl Fn(&str) -> PickStatus,
        after_unlock: &mut AfterUnlock<'_>,
    ) {
        let pools: BTreeSet<&str> = old_entry
            .into_iter()
            .chain(new_entry)
            .flat_map(|entry| pools_of(entry))
            .collect();

        for pool in pools {
            let Some(backend_set) = self.get(pool) else {
                continue;
            };

            // The old slot may own clients of the application, so it is dropped after unlocking.
            let slot = lock(&backend_set.members)
                .get(name)
                .and_then(|member| member.slot.clone());
            after_unlock.push(|| drop(slot));

            let status = status_in(backend_set.name());
            backend_set.update(name, new_entry, status, self.cold_since());
            if backend_set.has_pending_lookup() {
                self.lookup_needed.notify_one();
            }
        }
    }
}

pub(in crate::lb) struct BackendSetParams {
    pub(in crate::lb) name: Arc<str>,
    /// This node's zone.
    pub(in crate::lb) zone: Option<String>,
    /// Whether the rules have switched the pool's floor off.
    pub(in crate::lb) may_be_emptied: bool,
    pub(in crate::lb) application_load: Arc<ApplicationLoad>,
    pub(in crate::lb) scope_orders: Arc<Mutex<ScopeOrders>>,
    pub(in crate::lb) reporter: Arc<EndReporter>,
}

pub(in crate::lb) struct BackendSet {
    params: BackendSetParams,
    /// Locked while the snapshot is replaced.
    members: Mutex<BTreeMap<Arc<str>, SetMember>>,
    snapshot: ArcSwap<Snapshot>,
    closed_slots: Mutex<ClosedSlots>,
    successes: Arc<ConsecutiveSuccesses>,
    /// Some handle prefers this node's zone.
    is_zone_preferred: AtomicBool,
    #[cfg(feature = "tower")]
    break_judge: Arc<super::slot::BreakJudge>,
}

struct SetMember {
    info: BackendInfo,
    slot: Option<Arc<Slot>>,
    /// Shared by all slots of the backend until an order takes it out of the pool.
    is_excluded_by_order: watch::Sender<bool>,
    /// The slot's chunk in each of the subsets that contain it.
    chunks: Vec<(Subset, usize)>,
}

#[derive(Clone, Copy)]
enum Subset {
    Ready,
    /// The ready backends of this node's zone, except those that only the floor keeps.
    Local,
    Down,
}

#[derive(Clone, Default)]
struct Snapshot {
    subsets: [WeightedSet; 3],
    /// The weight of all backends of this node's zone, ready or not.
    zone_weight: u64,
    /// The steering keeps the requests from this node's zone, which has had failures.
    has_failed_over: bool,
    counts: StatusCounts,
    pending_lookups: usize,
    outliers: Outliers,
}

impl BackendSet {
    pub(in crate::lb) fn new(params: BackendSetParams) -> Arc<Self> {
        #[cfg_attr(not(feature = "tower"), expect(unused_variables))]
        Arc::new_cyclic(|weak_self| Self {
            params,
            members: Mutex::default(),
            snapshot: ArcSwap::default(),
            closed_slots: Mutex::default(),
            successes: Arc::default(),
            is_zone_preferred: AtomicBool::new(false),
            #[cfg(feature = "tower")]
            break_judge: Self::break_judge(weak_self.clone()),
        })
    }

    /// The reference is weak, because the set owns the slots that keep the judge.
    #[cfg(feature = "tower")]
    fn break_judge(set: std::sync::Weak<Self>) -> Arc<super::slot::BreakJudge> {
        Arc::new(move |slot, age| {
            let set = set.upgrade();
            set.is_some_and(|set| set.does_break_count(slot, age))
        })
    }

    pub(super) const fn name(&self) -> &Arc<str> {
        &self.params.name
    }

    pub(super) fn pick(
        &self,
        options: PickOptions,
        key: Option<u64>,
        accept: &impl Fn(&Slot) -> bool,
    ) -> Result<Picked, NoBackend> {
        loop {
            let snapshot = self.snapshot.load();
            let choose = || snapshot.choose(options, key, accept);

            // A key moves once, and not at each step of a ramp.
            let chosen = match options.slow_start {
                Some(window) if key.is_none() => slow_start::choose(window, choose),
                _ => choose(),
            };
            let Some(slot) = chosen else {
                return Err(NoBackend::new(self.name(), snapshot.counts));
            };

            // A slot closes only after a snapshot without it was stored, so the next iteration
            // cannot choose it again.
            if let Some(picked) = slot.enter(key) {
                return Ok(picked);
            }
        }
    }

    /// Notes that a handle prefers this node's zone. Returns whether it is the first.
    pub(super) fn mark_zone_preferred(&self) -> bool {
        // Only a change writes, since a program may make a handle for each request.
        if self.is_zone_preferred.load(Relaxed) {
            return false;
        }

        !self.is_zone_preferred.swap(true, Relaxed)
    }

    /// Adds to a report where the pool's requests go, if a handle prefers this node's zone.
    pub(in crate::lb) fn report_zones(&self, view: &mut BalancerView) {
        if !self.is_zone_preferred.load(Relaxed) {
            return;
        }

        let snapshot = self.snapshot.load();
        let ready = snapshot.subset(Subset::Ready);
        let stays = snapshot.stays_in_zone(ready);
        view.stays_in_zone.insert(self.name().to_string(), stays);

        let candidates = if stays {
            snapshot.subset(Subset::Local)
        } else {
            ready
        };
        let mut route = RouteBuilder::default();
        for slot in candidates.slots() {
            let zone = slot.upstream.entry().zone.as_deref();
            if slot.is_kept_by_floor || slot.counter.consecutive_errors.is_failing() {
                route.add_failing(zone);
            } else {
                route.add_working(zone);
            }
        }
        route.finish(self.name(), view);
    }

    pub(in crate::lb) fn set_failed_over(&self, has_failed_over: bool) {
        let _members = lock(&self.members);
        let snapshot = Snapshot {
            has_failed_over,
            ..Snapshot::clone(&self.snapshot.load())
        };
        self.snapshot.store(Arc::new(snapshot));
    }

    pub(super) fn has_working_backend(&self) -> bool {
        let snapshot = self.snapshot.load();
        let ready = snapshot.subset(Subset::Ready);
        ready.slots().any(|slot| !slot.is_kept_by_floor)
    }

    /// Whether a body that has broken at this age counts against the backend of `slot`.
    #[cfg(feature = "tower")]
    fn does_break_count(&self, slot: &Slot, age: std::time::Duration) -> bool {
        let snapshot = self.snapshot.load();
        let others = || {
            [Subset::Ready, Subset::Down]
                .into_iter()
                .flat_map(|subset| snapshot.subset(subset).slots())
                .filter(|other| !Arc::ptr_eq(&other.counter, &slot.counter))
                .filter(|other| !other.counter.consecutive_errors.is_failing())
                .map(|other| &other.clients.bodies)
        };

        if others().any(|bodies| bodies.get_past(age)) {
            return true;
        }

        // If one key has all the traffic, only moving it shows whether the others do better.
        others().next().is_some() && others().all(|bodies| bodies.is_idle(age))
    }

    /// Drops the clients that one `PoolClient` has made.
    #[cfg(feature = "tower")]
    pub(super) fn drop_clients(&self, id: u64) {
        let snapshot = self.snapshot.load_full();
        for slot in snapshot.subsets.iter().flat_map(WeightedSet::slots) {
            slot.clients.remove(id);
        }
    }

    pub(in crate::lb) fn backends_with_host_names(&self) -> Vec<Arc<str>> {
        lock(&self.members)
            .iter()
            .filter(|(_, member)| has_host_name(&member.info.entry))
            .map(|(name, _)| Arc::clone(name))
            .collect()
    }

    pub(super) fn has_pending_lookup(&self) -> bool {
        self.snapshot.load().pending_lookups > 0
    }

    fn is_empty(&self) -> bool {
        lock(&self.members).is_empty()
    }

    /// Stores a backend's entry and status. An entry that is missing, or is not in this pool,
    /// removes the backend. One that begins to take requests is `cold_since` that time.
    pub(in crate::lb) fn update(
        &self,
        name: &Arc<str>,
        entry: Option<&Arc<Backend>>,
        status: PickStatus,
        cold_since: Option<Instant>,
    ) {
        let mut members = lock(&self.members);
        let old = members.get(name).map(|member| &member.info);

        let entry = entry.filter(|entry| pools_of(entry).any(|pool| pool == &*self.params.name));
        let info = entry.map(|entry| BackendInfo::new(entry, status, old));
        self.replace(&mut members, name, info, cold_since);
    }

    fn apply_scope_orders(&self, cold_since: Option<Instant>) {
        let mut members = lock(&self.members);
        let infos: Vec<_> = members
            .iter()
            .map(|(name, member)| (Arc::clone(name), member.info.clone()))
            .collect();

        for (name, info) in infos {
            self.replace(&mut members, &name, Some(info), cold_since);
        }
    }

    /// The backends that have one of these scopes.
    pub(in crate::lb) fn servers_with(&self, scopes: &[&str]) -> Vec<PoolServer> {
        let pool = &**self.name();
        let names: BTreeSet<_> = scopes
            .iter()
            .filter_map(|scope| scope.strip_prefix(pool)?.strip_prefix('/'))
            .collect();
        let addresses: BTreeSet<SocketAddr> = scopes
            .iter()
            .filter_map(|scope| scope.parse().ok())
            .collect();

        let mut servers = Vec::new();
        for (name, member) in &*lock(&self.members) {
            let address = member.info.address;
            let has_address = address.is_some_and(|address| addresses.contains(&address));
            if has_address || names.contains(&**name) {
                servers.push(pool_server(pool, name, address));
            }
        }
        servers
    }

    /// The requests that remain of those that began before an order on `scope` was applied.
    pub(in crate::lb) fn open_count_of(&self, scope: &str) -> usize {
        lock(&self.closed_slots).open_count(self.name(), scope)
    }

    /// Stores the result of a lookup, unless the backend's address is no longer `listed_address`.
    pub(in crate::lb) fn on_lookup(
        &self,
        name: &Arc<str>,
        listed_address: Option<&str>,
        resolved: Option<SocketAddr>,
    ) {
        let mut members = lock(&self.members);
        let Some(member) = members.get(name) else {
            return;
        };
        let old = &member.info;
        if old.entry.address.as_deref() != listed_address {
            return;
        }

        let info = BackendInfo {
            address: resolved.or(old.address),
            is_lookup_pending: false,
            ..old.clone()
        };
        let cold_since = None;
        self.replace(&mut members, name, Some(info), cold_since);
    }

    /// Replaces or removes a member, and publishes a new snapshot.
    fn replace(
        &self,
        members: &mut BTreeMap<Arc<str>, SetMember>,
        name: &Arc<str>,
        mut info: Option<BackendInfo>,
        cold_since: Option<Instant>,
    ) {
        let old_info = members.get(name).map(|member| &member.info);
        if let Some(info) = &mut info {
            let orders = lock(&self.params.scope_orders);
            info.apply(orders.for_backend(self.name(), name, info.address));
            info.begin_or_continue_ramp(old_info, cold_since);
        }
        if old_info == info.as_ref() {
            return;
        }

        let mut snapshot = Snapshot::clone(&self.snapshot.load());
        let old = members.remove(name);
        if let Some(old) = &old {
            self.remove_from(&mut snapshot, old);
        }

        // A removal counts as an exclusion too.
        let is_excluded_by_order = info.as_ref().is_none_or(BackendInfo::is_excluded_by_order);
        if let Some(info) = info {
            let member = self.add_to(&mut snapshot, name, info, old.as_ref());
            members.insert(Arc::clone(name), member);
        }

        self.snapshot.store(Arc::new(snapshot));

        // The old slot closes only now, so that a pick that fails to enter it finds the new
        // snapshot.
        let Some(old) = old else { return };
        if let Some(slot) = old.slot {
            slot.close();
            lock(&self.closed_slots).add(&slot);
        }
        if is_excluded_by_order {
            old.is_excluded_by_order.send_replace(true);
        }
    }

    fn add_to(
        &self,
        snapshot: &mut Snapshot,
        name: &str,
        info: BackendInfo,
        old: Option<&SetMember>,
    ) -> SetMember {
        // Once an order has taken the backend out, it starts again with a new flag and no clients.
        let old = old.filter(|old| !old.info.is_excluded_by_order());
        let is_excluded_by_order = old.map_or_default(|old| old.is_excluded_by_order.clone());

        *info.status_count_in(&mut snapshot.counts) += 1;
        if info.is_lookup_pending {
            snapshot.pending_lookups += 1;
        }
        snapshot.zone_weight += self.weight_in_zone(&info.entry);

        let subsets = self.subsets_for(&info);
        let mut member = SetMember {
            info,
            slot: None,
            is_excluded_by_order,
            chunks: Vec::new(),
        };

        if let Some(address) = member.info.address
            && !subsets.is_empty()
        {
            let slot = Arc::new(self.create_slot(name, address, &member, old));
            for subset in subsets {
                let chunk_index = snapshot.subsets[*subset as usize].insert(&slot);
                member.chunks.push((*subset, chunk_index));
            }
            member.slot = Some(slot);
        }

        member
    }

    /// The subsets of a snapshot to which a backend belongs.
    fn subsets_for(&self, info: &BackendInfo) -> &'static [Subset] {
        if weight_of(&info.entry) == 0 {
            return &[];
        }

        let is_local = self.weight_in_zone(&info.entry) > 0;
        match info.status {
            PickStatus::Ready | PickStatus::OnTrial if is_local => &[Subset::Ready, Subset::Local],
            PickStatus::Ready | PickStatus::OnTrial | PickStatus::KeptByFloor => &[Subset::Ready],
            PickStatus::Down if !self.params.may_be_emptied => &[Subset::Down],
            PickStatus::Down | PickStatus::Drained | PickStatus::Disabled => &[],
        }
    }

    /// Creates a member's slot, and adjusts the backend's error count to its new status.
    fn create_slot(
        &self,
        name: &str,
        address: SocketAddr,
        member: &SetMember,
        old: Option<&SetMember>,
    ) -> Slot {
        let info = &member.info;
        let counter = self.params.application_load.register_listed(name);
        let reporter = Arc::clone(&self.params.reporter);
        info.adjust_errors(&counter.consecutive_errors, old.map(|old| &old.info));

        let mut slot = Slot::new(Arc::clone(&info.entry), address, counter, reporter);
        slot.is_kept_by_floor = info.status == PickStatus::KeptByFloor;
        slot.cold_since = info.cold_since;
        slot.pool_successes = Arc::clone(&self.successes);
        slot.is_excluded_by_order = member.is_excluded_by_order.clone();

        #[cfg(feature = "tower")]
        {
            slot.break_judge = Some(Arc::clone(&self.break_judge));
        }

        #[cfg(feature = "tower")]
        if let Some(old_slot) = old.and_then(|old| old.slot.as_ref()) {
            slot.inherit_clients(old_slot);
        }

        slot
    }

    fn remove_from(&self, snapshot: &mut Snapshot, member: &SetMember) {
        *member.info.status_count_in(&mut snapshot.counts) -= 1;
        if member.info.is_lookup_pending {
            snapshot.pending_lookups -= 1;
        }
        snapshot.zone_weight -= self.weight_in_zone(&member.info.entry);

        let Some(slot) = &member.slot else { return };
        for (subset, chunk_index) in &member.chunks {
            snapshot.subsets[*subset as usize].remove(*chunk_index, slot);
        }
    }

    fn weight_in_zone(&self, entry: &Backend) -> u64 {
        let is_local = entry.zone.is_some() && entry.zone == self.params.zone;
        if is_local { weight_of(entry) } else { 0 }
    }
}

impl Snapshot {
    #[inline]
    const fn subset(&self, subset: Subset) -> &WeightedSet {
        &self.subsets[subset as usize]
    }

    fn choose(
        &self,
        options: PickOptions,
        key: Option<u64>,
        accept: &impl Fn(&Slot) -> bool,
    ) -> Option<&Arc<Slot>> {
        let [ready, local, down] = &self.subsets;

        // The floor does not know whether the backends that it keeps have an address. If none has
        // one, the backends that are down are used instead.
        let candidates = if ready.total_weight() == 0 {
            down
        } else {
            ready
        };
        let is_ejected = |slot: &Slot| self.is_ejected(candidates, slot, key);

        let stays_in_zone = options.prefers_zone && self.stays_in_zone(candidates);
        if stays_in_zone && let Some(slot) = local.choose_working(key, accept, is_ejected) {
            return Some(slot);
        }

        if let Some(slot) = candidates.choose_working(key, accept, is_ejected) {
            return Some(slot);
        }

        // All accepted backends are ejected. A key always selects the same backend, so the others
        // would get no trial request.
        if key.is_some() {
            let requests_per_draw = 1;
            for slot in candidates.slots() {
                if !accept(slot) {
                    continue;
                }

                let errors = &slot.counter.consecutive_errors;
                let gets_trial = errors.take_trial(requests_per_draw);
                if gets_trial {
                    return Some(slot);
                }
            }
        }

        let ejected = candidates.choose(key, accept)?;
        ejected.counter.consecutive_errors.clear_trial_delay();
        Some(ejected)
    }

    #[inline]
    fn is_ejected(&self, candidates: &WeightedSet, slot: &Slot, key: Option<u64>) -> bool {
        if !slot.counter.consecutive_errors.is_failing() {
            return false;
        }

        self.refreshed_outliers(candidates).is_ejected(slot, key)
    }

    /// Applies the steering's rule for zones, in which only the pool knows whom it has ejected.
    #[inline]
    fn stays_in_zone(&self, candidates: &WeightedSet) -> bool {
        let ready_weight = self.subset(Subset::Local).total_weight();
        let ejected_weight = self.refreshed_outliers(candidates).ejected_local_weight();
        !self.has_failed_over && is_zone_well(ready_weight - ejected_weight, self.zone_weight)
    }

    #[inline]
    fn refreshed_outliers(&self, candidates: &WeightedSet) -> &Outliers {
        let local = self.subset(Subset::Local);
        self.outliers.refresh(candidates, local);
        &self.outliers
    }
}
