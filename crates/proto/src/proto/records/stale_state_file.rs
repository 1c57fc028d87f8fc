//! Keeps a stale state file from bringing back records whose deletions the cluster has forgotten.
//!
//! The cluster keeps vector entries for nodes that are absent. It cannot know of a backup, or of a
//! file that could not be updated because the disk was full. So the node that restores an old file
//! checks it against each peer before it sends any record. If the peer has retired entries that
//! were in use when the file was written, the restored entries that the peer is missing count as
//! retired.
//!
//! A peer that is itself new cannot know what was retired. It gets no records until this node is
//! synced, or it would pass them on.

use std::{ops::RangeInclusive, time::Duration};

use super::retirement::Retirement;
use crate::proto::{AHEAD_MAX_MS, Io, Members, Now, Protocol, Ranges, Store, SyncState, Vector};
use crate::wire::{Retired, limits};
use crate::{NodeId, types::state::StateType, util::small_map::SmallMap};

/// A restored state needs a check once it is older than the retirement delay divided by this.
const UNCHECKED_AGE_DIVISOR: u32 = 2;

/// A span of wall time, with both ends included.
#[derive(Clone, Copy, Debug)]
struct WallPeriod {
    first_ms: u64,
    last_ms: u64,
}

impl WallPeriod {
    fn instant(wall_ms: u64) -> Self {
        Self {
            first_ms: wall_ms,
            last_ms: wall_ms,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct RestoredFile {
    /// The period that the state reflects: from the last exchange with a synced peer to the last
    /// record. For a restored state, it widens with the periods of other old files whose records
    /// arrive.
    period: Option<WallPeriod>,
    /// When the state file that this run has restored was written, by the wall clock of its writer.
    written_ms: Option<u64>,
    /// A peer whose state is recent has sent its retired entries.
    has_heard_from_recent_peer: bool,
}

/// A peer's [`Retired`] message, validated: the epochs (start times) of its retired entries, by
/// type.
#[derive(Clone, Debug)]
pub(in crate::proto) struct PeerRetirements {
    types: SmallMap<StateType, Ranges>,
    /// The peer has restored an old state file, and is not synced yet.
    is_unchecked: bool,
}

impl PeerRetirements {
    pub(in crate::proto) fn from_wire(store: &Store, retired: &Retired) -> Self {
        let listed_types = retired.types.iter().take(limits::ALL_TYPES_MAX);
        let types = listed_types
            .filter_map(|(name, times)| {
                let state_type = store.replicated_type(name)?;
                let times = Ranges::from_wire(times)?;
                Some((state_type, times))
            })
            .collect();

        Self {
            types,
            is_unchecked: retired.is_unchecked,
        }
    }

    pub(in crate::proto) fn is_unchecked(&self) -> bool {
        self.is_unchecked
    }
}

impl RestoredFile {
    /// Marks the state as restored from a file that was written at that time.
    pub(in crate::proto) fn mark_restored(&mut self, written_ms: u64) {
        self.written_ms = Some(written_ms);
        self.period.get_or_insert(WallPeriod::instant(written_ms));
    }

    /// Restores the retired entries of the run that wrote the state file.
    pub(in crate::proto) fn restore(&mut self, store: &mut Store, retired: &Retired, now: Now) {
        let (first_ms, last_ms) = retired.as_of_ms;
        self.period = Some(WallPeriod { first_ms, last_ms });
        store.observe_cluster_time(last_ms, now);

        for (state_type, times) in PeerRetirements::from_wire(store, retired).types {
            store.adopt_retired(&state_type, &times, now);
        }
    }

    /// The entries that this node has retired, and the period that its state reflects.
    pub(in crate::proto) fn retired_message(
        &self,
        io: &Io,
        store: &Store,
        sync: &SyncState,
        now: Now,
    ) -> Retired {
        let now_ms = store.cluster_time_ms(now);
        let mut period = self.period.unwrap_or(WallPeriod::instant(now_ms));

        // Relays have brought records since the last exchange, and an exchange brings them before
        // the node is synced.
        let has_later_records = sync.is_synced() || io.counters.records_accepted > 0;
        if has_later_records {
            period.last_ms = now_ms;
        }

        let types = store
            .retired()
            .iter()
            .map(|(state_type, times)| (state_type.into(), times.to_wire()))
            .collect();
        Retired {
            types,
            as_of_ms: (period.first_ms, period.last_ms),
            is_unchecked: self.unchecked_period(store, sync, now).is_some(),
        }
    }

    /// Adds the period of a peer's old file to that of this node's, since its records need the same
    /// check.
    pub(in crate::proto) fn merge_peer_period(
        &mut self,
        store: &Store,
        sync: &SyncState,
        retired: &Retired,
        now: Now,
    ) {
        let (peer_first_ms, peer_last_ms) = retired.as_of_ms;
        let is_peer_recent = age_if_stale(store, peer_first_ms, now).is_none();
        if is_peer_recent {
            self.has_heard_from_recent_peer = true;
        }

        // A synced node no longer checks its file.
        let is_peer_file_unchecked = retired.is_unchecked && !sync.is_synced();
        if is_peer_file_unchecked && let Some(period) = &mut self.period {
            period.last_ms = period.last_ms.max(peer_last_ms);
        }
    }

    /// The age of the restored state, if it can bring deleted keys back once this node is synced.
    ///
    /// Such a node could go on checking its records against each later peer. But it cannot
    /// distinguish a zone that was restored by mistake from a cluster that was restored on purpose,
    /// in which one straggler would then drop live records.
    pub(in crate::proto) fn unchecked_age(
        &self,
        store: &Store,
        sync: &SyncState,
        now: Now,
    ) -> Option<Duration> {
        let period = self.unchecked_period(store, sync, now)?;
        if self.has_heard_from_recent_peer {
            None
        } else {
            age_if_stale(store, period.first_ms, now)
        }
    }

    /// The time since the last record of the restored state, until the node is synced.
    pub(in crate::proto) fn age(
        &self,
        store: &Store,
        sync: &SyncState,
        now: Now,
    ) -> Option<Duration> {
        if sync.is_synced() || self.written_ms.is_none() {
            return None;
        }

        let age_ms = store
            .cluster_time_ms(now)
            .saturating_sub(self.period?.last_ms);
        Some(Duration::from_millis(age_ms))
    }

    /// Whether this node has ever known the cluster's state: it is synced, or has restored a state
    /// file.
    pub(in crate::proto) fn has_known_cluster_state(&self, sync: &SyncState) -> bool {
        sync.is_synced() || self.written_ms.is_some()
    }

    /// Whether a new peer, which is not synced and has restored no state file, must get no records.
    pub(in crate::proto) fn withholds_records(
        &self,
        store: &Store,
        sync: &SyncState,
        now: Now,
    ) -> bool {
        self.unchecked_period(store, sync, now).is_some()
    }

    /// The period of the restored state; `None` once the node is synced, or if the state is too
    /// recent for any entry to have been retired since.
    fn unchecked_period(&self, store: &Store, sync: &SyncState, now: Now) -> Option<WallPeriod> {
        if sync.is_synced() {
            return None;
        }

        let mut period = self.period?;
        let written_ms = self.written_ms?;

        // A time in the future came from a wrong clock, so the file may have any age.
        if period.first_ms > now.wall_ms.saturating_add(AHEAD_MAX_MS) {
            period.first_ms = 0;
        }

        // The cluster's clock may have been ahead of the wall clock, and only a peer knows the
        // current offset.
        let cluster_age_ms = store.cluster_time_ms(now).saturating_sub(period.first_ms);
        let wall_age_ms = now.wall_ms.saturating_sub(written_ms);
        let age = Duration::from_millis(cluster_age_ms.max(wall_age_ms));
        let unchecked_age_min = store.retirement_delay() / UNCHECKED_AGE_DIVISOR;
        if age <= unchecked_age_min {
            return None;
        }

        Some(period)
    }

    /// Records a complete exchange with a synced peer. Until this node is synced, further peers
    /// check the same file.
    pub(in crate::proto) fn mark_up_to_date(
        &mut self,
        retirement: &mut Retirement,
        store: &Store,
        sync: &SyncState,
        now: Now,
    ) {
        if !sync.is_synced() {
            return;
        }

        let is_clock_trusted = retirement.accept_clock(store, now);
        if is_clock_trusted {
            let now_ms = store.cluster_time_ms(now);
            self.period = Some(WallPeriod::instant(now_ms));
        }
    }
}

/// The age of a state, if others may have forgotten deletions that it is missing.
fn age_if_stale(store: &Store, as_of_ms: u64, now: Now) -> Option<Duration> {
    let age = Duration::from_millis(store.cluster_time_ms(now).saturating_sub(as_of_ms));
    if age <= store.retirement_delay() {
        return None;
    }

    Some(age)
}

/// Selects the restored entries of one type that a peer has retired.
struct RetiredEntryFilter<'a> {
    /// The epochs from the first retired range that overlaps the file's period, up to the end of
    /// that period.
    candidate_epochs: RangeInclusive<u64>,
    retired_times: &'a Ranges,
    peer_vector: &'a Vector,
    members: &'a Members,
}

impl RetiredEntryFilter<'_> {
    fn contains(&self, source: &NodeId, epoch: u64) -> bool {
        let is_in_retired_period =
            self.candidate_epochs.contains(&epoch) && self.retired_times.contains(epoch);
        if !is_in_retired_period || is_live_in_epoch(self.members, source, epoch) {
            return false;
        }

        // An entry that the peer still lists has not been retired there.
        !self.peer_vector.contains_key(&(source.clone(), epoch))
    }
}

impl Protocol {
    /// Drops the restored entries that a peer has retired, given its vector.
    pub(in crate::proto) fn drop_retired(
        &mut self,
        state_type: &StateType,
        retirements: &PeerRetirements,
        peer_vector: &Vector,
    ) {
        let state_file = &self.restored.file;
        let file_period = state_file.unchecked_period(&self.store, &self.sync_state, self.cx.now);
        let Some(file_period) = file_period else {
            return;
        };
        let Some(retired_times) = retirements.types.get(state_type) else {
            return;
        };

        // The first range of retired times that overlaps the file's period.
        let overlap = retired_times.iter().find(|&(start_ms, end_ms)| {
            let is_before_file = end_ms < file_period.first_ms;
            let is_after_file = start_ms > file_period.last_ms;
            !is_before_file && !is_after_file
        });
        let Some((first_retired_ms, _)) = overlap else {
            return;
        };

        let retired_entries = RetiredEntryFilter {
            candidate_epochs: first_retired_ms..=file_period.last_ms,
            retired_times,
            peer_vector,
            members: &self.cx.members,
        };
        let is_retired = |source: &NodeId, epoch| retired_entries.contains(source, epoch);
        self.restored.guesses.forget(state_type, is_retired);
        let dropped = self.store.drop_entries(state_type, is_retired);

        self.cx.io.counters.records_bygone += dropped.len() as u64;
        self.emit_deleted(dropped);
    }

    /// Adopts a peer's retired entries after a complete exchange, for the types in which this node
    /// has caught up with the peer.
    pub(in crate::proto) fn adopt_retirements(
        &mut self,
        retirements: &PeerRetirements,
        is_caught_up: impl Fn(&Self, &StateType) -> bool,
    ) {
        for (state_type, times) in &retirements.types {
            if is_caught_up(self, state_type) {
                self.store.adopt_retired(state_type, times, self.cx.now);
            }
        }
    }
}

/// Whether a member is live in this epoch.
fn is_live_in_epoch(members: &Members, source: &NodeId, epoch: u64) -> bool {
    let member = members.get(source);
    member.is_some_and(|member| member.is_live() && member.body.epoch == epoch)
}
