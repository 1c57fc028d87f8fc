//! Keeps the backends of each pool that the program picks from, and publishes them as a snapshot
//! that needs no lock.
//!
//! The fleet updates a roster under its lock, so a change is in force before a drain reads its
//! count.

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

/// Rosters without backends and handles are dropped beyond this number. A program may name its
/// pools after its clients' input.
const ROSTERS_KEPT: usize = 64;

/// The fleet's decision on a backend in one pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lb) enum PoolStanding {
    Ready,
    /// Only a peer's circuit speaks against it, so it gets a trial.
    Doubted,
    /// It fails, but the floor keeps it.
    Spared,
    Drained,
    Disabled,
    /// Its checks fail, or its circuit is open.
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

    /// The names of the ready backends that have too many errors in a row.
    #[cfg(feature = "metrics")]
    pub(in crate::lb) fn set_aside(&self) -> BTreeSet<String> {
        let snapshots: Vec<_> = self
            .all()
            .iter()
            .map(|backend_set| backend_set.snapshot.load_full())
            .collect();
        let ready = snapshots
            .iter()
            .flat_map(|snapshot| snapshot.sets[Set::Ready as usize].slots());
        ready
            .filter(|slot| slot.count.streak.is_failing_for(None))
            .map(|slot| slot.name().to_owned())
            .collect()
    }

    /// Returns the signal that a host name awaits its lookup.
    pub(in crate::lb) fn new_host(&self) -> Arc<Notify> {
        Arc::clone(&self.new_host)
    }

    pub(in crate::lb) fn add(&self, backend_set: &Arc<PoolRoster>) {
        write(&self.by_pool).insert(Arc::clone(backend_set.name()), Arc::clone(backend_set));
        self.new_host.notify_one();
    }

    /// Drops the rosters that have neither a backend nor a handle, and returns their names. It
    /// looks only when their number is a multiple of `ROSTERS_KEPT`.
    pub(in crate::lb) fn drop_unused(&self) -> Vec<Arc<str>> {
        let mut by_pool = write(&self.by_pool);
        if !by_pool.len().is_multiple_of(ROSTERS_KEPT) {
            return Vec::new();
        }
        let is_unused = |backend_set: &&Arc<PoolRoster>| {
            Arc::strong_count(backend_set) == 1 && backend_set.is_empty()
        };
        let unused: Vec<_> = by_pool
            .values()
            .filter(is_unused)
            .map(|it| Arc::clone(it.name()))
            .collect();
        for pool in &unused {
            by_pool.remove(pool);
        }
        unused
    }

    /// Updates a backend in the rosters of its old and its new pools.
    pub(in crate::lb) fn update(
        &self,
        name: &Arc<str>,
        old: Option<&Arc<Backend>>,
        entry: Option<&Arc<Backend>>,
        status_in: impl Fn(&str) -> PoolStanding,
        after_lock: &mut DeferredLogs<'_>,
    ) {
        let pools: BTreeSet<&str> = old
            .into_iter()
            .chain(entry)
            .flat_map(|entry| pools_of(entry))
            .collect();
        for backend_set in pools.into_iter().filter_map(|pool| self.get(pool)) {
            let slot = lock(&backend_set.members)
                .get(name)
                .and_then(|member| member.slot.clone());
            after_lock.push(|| drop(slot)); // it may have clients of the program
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

/// All that a roster knows of a backend.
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
    /// Shared by all its slots until an order takes it out.
    is_ordered_out: watch::Sender<bool>,
    /// The slot's chunk in each of the sets that have it.
    places: Vec<(Set, usize)>,
}

#[derive(Clone, Copy)]
enum Set {
    Ready,
    /// The ready backends of this node's zone, without the spared ones.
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
            // A slot closes only after a snapshot without it was stored, so the next round cannot
            // meet it again.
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
        for slot in self
            .snapshot
            .load_full()
            .sets
            .iter()
            .flat_map(Weighted::slots)
        {
            slot.clients.remove(id);
        }
    }

    pub(in crate::lb) fn with_host_names(&self) -> Vec<Arc<str>> {
        let members = lock(&self.members);
        let hosts = members
            .iter()
            .filter(|(_, member)| has_host_name(&member.facts.entry));
        hosts.map(|(name, _)| Arc::clone(name)).collect()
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

    /// Notes the result of a lookup, unless the backend has another address than `listed` by now.
    pub(in crate::lb) fn resolve(
        &self,
        name: &Arc<str>,
        listed_address: Option<&str>,
        resolved: Option<SocketAddr>,
    ) {
        let mut members = lock(&self.members);
        let old = members.get(name).map(|member| &member.facts);
        if let Some(old) = old.filter(|old| old.entry.address.as_deref() == listed_address) {
            let info = Facts {
                address: resolved.or(old.address),
                awaits_lookup: false,
                ..old.clone()
            };
            self.replace(&mut members, name, Some(info));
        }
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
            members.insert(
                Arc::clone(name),
                self.add_to(&mut snapshot, name, info, old.as_ref()),
            );
        }
        self.snapshot.store(Arc::new(snapshot));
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
        let sets: &[Set] = match info.standing {
            _ if weight_of(&info.entry) == 0 => &[],
            PoolStanding::Ready | PoolStanding::Doubted if self.weight_in_zone(&info.entry) > 0 => {
                &[Set::Ready, Set::Near]
            }
            PoolStanding::Ready | PoolStanding::Doubted | PoolStanding::Spared => &[Set::Ready],
            PoolStanding::Down if !self.terms.may_be_emptied => &[Set::Down],
            PoolStanding::Down | PoolStanding::Drained | PoolStanding::Disabled => &[],
        };
        let address = match info.address {
            Some(address) if !sets.is_empty() => address,
            _ => {
                return RosterMember {
                    facts: info,
                    slot: None,
                    is_ordered_out,
                    places: Vec::new(),
                };
            }
        };
        let count = self.terms.program.counter(name);
        let reporter = Arc::clone(&self.terms.reporter);
        info.revise(&count.streak, old.map(|old| &old.facts));
        let mut slot = Slot::new(Arc::clone(&info.entry), address, count, reporter);
        slot.is_spared = info.standing == PoolStanding::Spared;
        slot.pool_successes = Arc::clone(&self.successes);
        slot.is_ordered_out = is_ordered_out.clone();
        #[cfg(feature = "tower")]
        if let Some(old) = old.and_then(|old| old.slot.as_ref()) {
            slot.inherit_clients(old);
        }
        let slot = Arc::new(slot);
        let mut places = Vec::new();
        for set in sets {
            places.push((*set, snapshot.sets[*set as usize].insert(&slot)));
        }
        RosterMember {
            facts: info,
            slot: Some(slot),
            is_ordered_out,
            places,
        }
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
        matches!(
            self.standing,
            PoolStanding::Drained | PoolStanding::Disabled
        ) || weight_of(&self.entry) == 0
    }

    /// Adapts a backend's errors to its new standing. `old` is `None` if it was not in the pool.
    fn revise(&self, errors: &Streak, old: Option<&Self>) {
        let old_status = old.map(|old| old.standing);
        let has_recovered = matches!(old_status, Some(PoolStanding::Down | PoolStanding::Spared))
            && self.standing == PoolStanding::Ready;
        if self.standing != PoolStanding::Doubted {
            errors.end_doubt();
        }
        if has_recovered || old.is_none_or(|old| old.address != self.address) {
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
        let [ready, near, down] = &self.sets;
        // The backends that the floor has kept may all lack an address, which it does not know.
        // Failing ones then stand in.
        let set = if ready.total() == 0 { down } else { ready };
        let outliers = || {
            self.outliers.renew(set, near);
            &self.outliers
        };
        let is_set_aside =
            |slot: &Slot| slot.count.streak.is_failing() && outliers().is_set_aside(slot, key);
        if scope == PickScope::OwnZoneFirst
            && (near.total() - outliers().near_weight()) * 2 >= self.zone_weight
            && let Some(slot) = near.choose_working(key, accept, is_set_aside)
        {
            return Some(slot);
        }
        if let Some(slot) = set.choose_working(key, accept, is_set_aside) {
            return Some(slot);
        }
        // A key draws only its own backend, so the others would get no trial.
        if key.is_some()
            && let Some(trial) = set
                .slots()
                .find(|slot| accept(slot) && slot.count.streak.take_trial(1))
        {
            return Some(trial);
        }
        let set_aside = set.choose(key, accept)?;
        set_aside.count.streak.hurry();
        Some(set_aside)
    }
}

fn literal(entry: &Backend) -> Option<SocketAddr> {
    entry.address.as_ref()?.parse().ok()
}

fn has_host_name(entry: &Backend) -> bool {
    entry.address.is_some() && literal(entry).is_none()
}
