//! Stores the backends of each pool that the application picks from, and publishes them as a
//! snapshot that needs no lock.
//!
//! The fleet updates a backend set under its lock, so a change is in effect before a drain reads
//! its count.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, RwLock};

use arc_swap::ArcSwap;
use tokio::sync::{Notify, watch};

use super::no_backend::{Headcount, NoBackend};
use super::slot::{EndReporter, Picked, Slot, weight_of};
use super::weighted::Weighted;
use super::{outliers::Outliers, success_run::SuccessRun};
use crate::lb::{Backend, drain::ProgramLoad, error_streak::Streak, steering::pools_of};
use crate::util::small_map::SmallMap;
use crate::util::sync::{DeferredLogs, lock, read, write};

/// Sets without backends and handles are dropped when the number of sets is a multiple of this. An
/// application may name its pools after its clients' input.
const ROSTERS_KEPT: usize = 64;

/// The fleet's decision on a backend in one pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lb) enum PoolStanding {
    Ready,
    /// Only a peer's circuit excludes the backend, so it gets a trial request.
    Doubted,
    /// The backend fails, but the floor keeps it in use.
    Spared,
    Drained,
    Disabled,
    /// The backend's checks fail, or its circuit is open.
    Down,
}

/// The backends among which a pick begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PickScope {
    AllZones,
    OwnZoneFirst,
}

#[derive(Default)]
pub(in crate::lb) struct Rosters {
    by_pool: RwLock<SmallMap<Arc<str>, Arc<PoolRoster>>>,
    new_host: Arc<Notify>,
}

impl Rosters {
    pub(in crate::lb) fn get(&self, pool: &str) -> Option<Arc<PoolRoster>> {
        read(&self.by_pool).get(pool).cloned()
    }

    pub(in crate::lb) fn all(&self) -> Vec<Arc<PoolRoster>> {
        read(&self.by_pool).values().cloned().collect()
    }

    /// The names of the ready backends that have too many consecutive errors.
    #[cfg(feature = "metrics")]
    pub(in crate::lb) fn set_aside(&self) -> BTreeSet<String> {
        let snapshots: Vec<_> = self
            .all()
            .iter()
            .map(|backend_set| backend_set.snapshot.load_full())
            .collect();

        snapshots
            .iter()
            .flat_map(|snapshot| snapshot.sets[Set::Ready as usize].slots())
            .filter(|slot| slot.count.streak.is_failing_for(None))
            .map(|slot| slot.name().to_owned())
            .collect()
    }

    /// Returns the signal that a host name needs a lookup.
    pub(in crate::lb) fn new_host(&self) -> Arc<Notify> {
        Arc::clone(&self.new_host)
    }

    pub(in crate::lb) fn add(&self, backend_set: &Arc<PoolRoster>) {
        let name = Arc::clone(backend_set.name());
        write(&self.by_pool).insert(name, Arc::clone(backend_set));
        self.new_host.notify_one();
    }

    /// Drops the sets that have neither a backend nor a handle, and returns their names. This does
    /// nothing unless the number of sets is a multiple of `ROSTERS_KEPT`.
    pub(in crate::lb) fn drop_unused(&self) -> Vec<Arc<str>> {
        let mut by_pool = write(&self.by_pool);
        if !by_pool.len().is_multiple_of(ROSTERS_KEPT) {
            return Vec::new();
        }

        let unused: Vec<_> = by_pool
            .values()
            .filter(|set| Arc::strong_count(set) == 1 && set.is_empty())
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
        old: Option<&Arc<Backend>>,
        entry: Option<&Arc<Backend>>,
        status_in: impl Fn(&str) -> PoolStanding,
        after_unlock: &mut DeferredLogs<'_>,
    ) {
        let pools: BTreeSet<&str> = old
            .into_iter()
            .chain(entry)
            .flat_map(|entry| pools_of(entry))
            .collect();

        for backend_set in pools.into_iter().filter_map(|pool| self.get(pool)) {
            // The old slot may own clients of the application, so it is dropped after unlocking.
            let slot = lock(&backend_set.members)
                .get(name)
                .and_then(|member| member.slot.clone());
            after_unlock.push(|| drop(slot));

            backend_set.update(name, entry, status_in(backend_set.name()));
            if backend_set.awaits_lookup() {
                self.new_host.notify_one();
            }
        }
    }
}

pub(in crate::lb) struct RosterTerms {
    pub(in crate::lb) name: Arc<str>,
    /// This node's zone.
    pub(in crate::lb) zone: Option<String>,
    /// The rules have switched the pool's floor off.
    pub(in crate::lb) may_be_emptied: bool,
    pub(in crate::lb) program: Arc<ProgramLoad>,
    pub(in crate::lb) reporter: Arc<EndReporter>,
}

pub(in crate::lb) struct PoolRoster {
    terms: RosterTerms,
    /// Locked while the snapshot is replaced.
    members: Mutex<BTreeMap<Arc<str>, RosterMember>>,
    snapshot: ArcSwap<Snapshot>,
    successes: Arc<SuccessRun>,
}

/// The state of a backend in one set.
#[derive(Clone, PartialEq, Eq)]
struct Facts {
    entry: Arc<Backend>,
    standing: PoolStanding,
    /// A host name keeps the previous address until a lookup finds one that is allowed.
    address: Option<SocketAddr>,
    awaits_lookup: bool,
}

struct RosterMember {
    facts: Facts,
    slot: Option<Arc<Slot>>,
    /// Shared by all slots of the backend until an order takes it out.
    is_ordered_out: watch::Sender<bool>,
    /// The slot's chunk in each of the subsets that contain it.
    places: Vec<(Set, usize)>,
}

#[derive(Clone, Copy)]
enum Set {
    Ready,
    /// The ready backends of this node's zone, except those that only the floor keeps.
    Near,
    Down,
}

#[derive(Clone, Default)]
struct Snapshot {
    sets: [Weighted; 3],
    /// The weight of all backends of this node's zone, ready or not.
    zone_weight: u64,
    headcount: Headcount,
    awaited_lookups: usize,
    outliers: Outliers,
}

impl PoolRoster {
    pub(in crate::lb) fn new(params: RosterTerms) -> Self {
        Self {
            terms: params,
            members: Mutex::default(),
            snapshot: ArcSwap::default(),
            successes: Arc::default(),
        }
    }

    pub(super) const fn name(&self) -> &Arc<str> {
        &self.terms.name
    }

    pub(super) fn pick(
        &self,
        scope: PickScope,
        key: Option<u64>,
        accept: &impl Fn(&Slot) -> bool,
    ) -> Result<Picked, NoBackend> {
        loop {
            let snapshot = self.snapshot.load();
            let Some(slot) = snapshot.choose(scope, key, accept) else {
                return Err(NoBackend::new(self.name(), snapshot.headcount));
            };

            // A slot closes only after a snapshot without it was stored, so the next iteration
            // cannot choose it again.
            if let Some(picked) = slot.enter(key) {
                return Ok(picked);
            }
        }
    }

    pub(super) fn has_working(&self) -> bool {
        let ready = &self.snapshot.load().sets[Set::Ready as usize];
        ready.slots().any(|slot| !slot.is_spared)
    }

    /// Drops the clients that one `PoolClient` has made.
    #[cfg(feature = "tower")]
    pub(super) fn drop_clients(&self, id: u64) {
        let snapshot = self.snapshot.load_full();
        for slot in snapshot.sets.iter().flat_map(Weighted::slots) {
            slot.clients.remove(id);
        }
    }

    pub(in crate::lb) fn with_host_names(&self) -> Vec<Arc<str>> {
        lock(&self.members)
            .iter()
            .filter(|(_, member)| has_host_name(&member.facts.entry))
            .map(|(name, _)| Arc::clone(name))
            .collect()
    }

    pub(super) fn awaits_lookup(&self) -> bool {
        self.snapshot.load().awaited_lookups > 0
    }

    fn is_empty(&self) -> bool {
        lock(&self.members).is_empty()
    }

    pub(in crate::lb) fn update(
        &self,
        name: &Arc<str>,
        entry: Option<&Arc<Backend>>,
        status: PoolStanding,
    ) {
        let mut members = lock(&self.members);
        let old = members.get(name).map(|member| &member.facts);

        let entry = entry.filter(|entry| pools_of(entry).any(|pool| pool == &*self.terms.name));
        let info = entry.map(|entry| Facts::new(entry, status, old));
        self.replace(&mut members, name, info);
    }

    /// Stores the result of a lookup, unless the backend's address is no longer `listed_address`.
    pub(in crate::lb) fn resolve(
        &self,
        name: &Arc<str>,
        listed_address: Option<&str>,
        resolved: Option<SocketAddr>,
    ) {
        let mut members = lock(&self.members);
        let Some(member) = members.get(name) else {
            return;
        };
        let old = &member.facts;
        if old.entry.address.as_deref() != listed_address {
            return;
        }

        let info = Facts {
            address: resolved.or(old.address),
            awaits_lookup: false,
            ..old.clone()
        };
        self.replace(&mut members, name, Some(info));
    }

    fn replace(
        &self,
        members: &mut BTreeMap<Arc<str>, RosterMember>,
        name: &Arc<str>,
        info: Option<Facts>,
    ) {
        if members.get(name).map(|member| &member.facts) == info.as_ref() {
            return;
        }

        let mut snapshot = Snapshot::clone(&self.snapshot.load());
        let old = members.remove(name);
        if let Some(old) = &old {
            self.remove_from(&mut snapshot, old);
        }

        let is_ordered_out = info.as_ref().is_none_or(Facts::is_ordered_out);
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
        }
        if is_ordered_out {
            old.is_ordered_out.send_replace(true);
        }
    }

    fn add_to(
        &self,
        snapshot: &mut Snapshot,
        name: &str,
        info: Facts,
        old: Option<&RosterMember>,
    ) -> RosterMember {
        let old = old.filter(|old| !old.facts.is_ordered_out());
        let is_ordered_out = old
            .map(|old| old.is_ordered_out.clone())
            .unwrap_or_default();

        *info.count_in(&mut snapshot.headcount) += 1;
        snapshot.awaited_lookups += usize::from(info.awaits_lookup);
        snapshot.zone_weight += self.weight_in_zone(&info.entry);

        let subsets = self.subsets_for(&info);
        let mut member = RosterMember {
            facts: info,
            slot: None,
            is_ordered_out,
            places: Vec::new(),
        };

        if let Some(address) = member.facts.address
            && !subsets.is_empty()
        {
            let slot = Arc::new(self.create_slot(name, address, &member, old));
            for subset in subsets {
                let chunk_index = snapshot.sets[*subset as usize].insert(&slot);
                member.places.push((*subset, chunk_index));
            }
            member.slot = Some(slot);
        }

        member
    }

    /// The subsets of a snapshot to which a backend belongs.
    fn subsets_for(&self, info: &Facts) -> &'static [Set] {
        if weight_of(&info.entry) == 0 {
            return &[];
        }

        let is_local = self.weight_in_zone(&info.entry) > 0;
        match info.standing {
            PoolStanding::Ready | PoolStanding::Doubted if is_local => &[Set::Ready, Set::Near],
            PoolStanding::Ready | PoolStanding::Doubted | PoolStanding::Spared => &[Set::Ready],
            PoolStanding::Down if !self.terms.may_be_emptied => &[Set::Down],
            PoolStanding::Down | PoolStanding::Drained | PoolStanding::Disabled => &[],
        }
    }

    /// Creates a member's slot, and adjusts the backend's error count to its new status.
    fn create_slot(
        &self,
        name: &str,
        address: SocketAddr,
        member: &RosterMember,
        old: Option<&RosterMember>,
    ) -> Slot {
        let info = &member.facts;
        let count = self.terms.program.counter(name);
        let reporter = Arc::clone(&self.terms.reporter);
        info.revise(&count.streak, old.map(|old| &old.facts));

        let mut slot = Slot::new(Arc::clone(&info.entry), address, count, reporter);
        slot.is_spared = info.standing == PoolStanding::Spared;
        slot.pool_successes = Arc::clone(&self.successes);
        slot.is_ordered_out = member.is_ordered_out.clone();

        #[cfg(feature = "tower")]
        if let Some(old_slot) = old.and_then(|old| old.slot.as_ref()) {
            slot.inherit_clients(old_slot);
        }

        slot
    }

    fn remove_from(&self, snapshot: &mut Snapshot, member: &RosterMember) {
        *member.facts.count_in(&mut snapshot.headcount) -= 1;
        snapshot.awaited_lookups -= usize::from(member.facts.awaits_lookup);
        snapshot.zone_weight -= self.weight_in_zone(&member.facts.entry);

        let Some(slot) = &member.slot else { return };
        for (subset, chunk_index) in &member.places {
            snapshot.sets[*subset as usize].remove(*chunk_index, slot);
        }
    }

    fn weight_in_zone(&self, entry: &Backend) -> u64 {
        let is_local = entry.zone.is_some() && entry.zone == self.terms.zone;
        if is_local { weight_of(entry) } else { 0 }
    }
}

impl Facts {
    fn new(entry: &Arc<Backend>, status: PoolStanding, old: Option<&Self>) -> Self {
        let mut info = Self {
            entry: Arc::clone(entry),
            standing: status,
            address: literal(entry),
            awaits_lookup: false,
        };

        if has_host_name(entry) {
            info.address = old.and_then(|old| old.address);
            info.awaits_lookup =
                old.is_none_or(|old| old.awaits_lookup || old.entry.address != entry.address);
        }

        info
    }

    fn is_ordered_out(&self) -> bool {
        let is_excluded = matches!(
            self.standing,
            PoolStanding::Drained | PoolStanding::Disabled
        );
        is_excluded || weight_of(&self.entry) == 0
    }

    /// Adjusts a backend's errors to its new status. `old` is `None` if it was not in the pool.
    fn revise(&self, errors: &Streak, old: Option<&Self>) {
        let old_status = old.map(|old| old.standing);
        let was_failing = matches!(old_status, Some(PoolStanding::Down | PoolStanding::Spared));
        let has_recovered = was_failing && self.standing == PoolStanding::Ready;
        let has_new_address = old.is_none_or(|old| old.address != self.address);

        if self.standing != PoolStanding::Doubted {
            errors.end_doubt();
        }
        if has_recovered || has_new_address {
            errors.pardon();
        }
        if self.standing == PoolStanding::Doubted && old_status != Some(PoolStanding::Doubted) {
            errors.doubt();
        }
    }

    fn count_in<'a>(&self, counts: &'a mut Headcount) -> &'a mut usize {
        match self.standing {
            PoolStanding::Drained => &mut counts.drained,
            PoolStanding::Disabled => &mut counts.disabled,
            // Only a node that observes calls such a backend ready.
            _ if weight_of(&self.entry) == 0 => &mut counts.disabled,
            _ if self.address.is_none() => &mut counts.without_address,
            PoolStanding::Down => &mut counts.down,
            PoolStanding::Ready | PoolStanding::Doubted | PoolStanding::Spared => &mut counts.ready,
        }
    }
}

impl Snapshot {
    fn choose(
        &self,
        scope: PickScope,
        key: Option<u64>,
        accept: &impl Fn(&Slot) -> bool,
    ) -> Option<&Arc<Slot>> {
        let [ready, local, down] = &self.sets;

        // The floor does not know whether the backends that it keeps have an address. If none has
        // one, the failing backends replace them.
        let candidates = if ready.total() == 0 { down } else { ready };
        let is_ejected = |slot: &Slot| self.is_ejected(candidates, slot, key);

        if scope == PickScope::OwnZoneFirst
            && self.is_half_of_zone_usable(candidates)
            && let Some(slot) = local.choose_working(key, accept, is_ejected)
        {
            return Some(slot);
        }

        if let Some(slot) = candidates.choose_working(key, accept, is_ejected) {
            return Some(slot);
        }

        // All accepted backends are ejected. A key draws only its own backend, so the others would
        // get no trial.
        if key.is_some() {
            for slot in candidates.slots() {
                if accept(slot) && slot.count.streak.take_trial(1) {
                    return Some(slot);
                }
            }
        }

        let ejected = candidates.choose(key, accept)?;
        ejected.count.streak.hurry();
        Some(ejected)
    }

    #[inline]
    fn is_ejected(&self, candidates: &Weighted, slot: &Slot, key: Option<u64>) -> bool {
        if !slot.count.streak.is_failing() {
            return false;
        }

        self.refreshed_outliers(candidates).is_set_aside(slot, key)
    }

    /// Whether at least half of the weight of this node's zone is ready and not ejected.
    #[inline]
    fn is_half_of_zone_usable(&self, candidates: &Weighted) -> bool {
        let ready_weight = self.sets[Set::Near as usize].total();
        let ejected_weight = self.refreshed_outliers(candidates).near_weight();
        (ready_weight - ejected_weight) * 2 >= self.zone_weight
    }

    #[inline]
    fn refreshed_outliers(&self, candidates: &Weighted) -> &Outliers {
        let local = &self.sets[Set::Near as usize];
        self.outliers.renew(candidates, local);
        &self.outliers
    }
}

fn literal(entry: &Backend) -> Option<SocketAddr> {
    entry.address.as_ref()?.parse().ok()
}

fn has_host_name(entry: &Backend) -> bool {
    entry.address.is_some() && literal(entry).is_none()
}
