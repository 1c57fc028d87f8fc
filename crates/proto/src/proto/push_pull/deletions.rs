//! Applies deletions whose tombstones have been collected. The peer sends *bygone* dots, which it
//! knows but has no record for, and records still stored under them here are purged.
//!
//! The peer decides by the vector that this node sent with its wants. A record that another node
//! delivers after that is checked here: if the peer covers its dot and has not sent it, it is
//! bygone too.
//!
//! The peer's *coverage* (`Covers`) lists the dots that its delta accounts for. A *register* is a
//! record of a per-node type, which only its owner writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{ENTRIES_MAX, Exchange, PushPull};
use crate::proto::store::PAGE;
use crate::proto::{Context, EntryKey, Members, Protocol, Ranges, Store, SyncState, Timer, Vector};
use crate::wire::{Covers, Dots, Malformed, RecordBatch, SpentDates, StreamId, WireRecord};
use crate::{NodeId, types::state::StateType};

/// Above this number of ranges, only the dots of live local records are retained.
const RANGES_MAX: usize = 1 << 18;
/// Above this number of ranges in the queue of purges, further deletions wait for a later exchange.
const QUEUED_RANGES_MAX: usize = 2 * RANGES_MAX;
/// The maximum number of coverage ranges withheld; enough for millions of records in any write
/// pattern.
const WITHHELD_RANGES_MAX: usize = 1 << 22;
/// The interval between pages, so that other work waits for one page at most.
pub(super) const PURGE_INTERVAL: Duration = Duration::from_millis(1);
/// The work per page of a purge, counted in records and in ranges that contained none.
const PURGE_WORK_MAX: usize = PAGE as usize;

/// The bygone dots received in one exchange.
#[derive(Clone, Debug, Default)]
pub(super) struct Deletions {
    dots: BTreeMap<EntryKey, Ranges>,
    /// The last dot received per entry, to check that they ascend.
    last_dots: BTreeMap<EntryKey, u64>,
    range_count: usize,
    types: BTreeSet<StateType>,
    /// Coverage of the affected types, applied together with the deletions. After an abort in
    /// between, this node would still store the deleted records, but its vector would no longer
    /// show that it has missed their tombstones.
    withheld: Vec<(Covers, SpentDates)>,
    /// The numbers of entries and ranges in `withheld`. If either exceeds its limit, everything is
    /// discarded.
    withheld_entries: usize,
    withheld_ranges: usize,
    is_over_limit: bool,
    /// The dots of live records that the wants did not list, and that the peer has not sent.
    unconfirmed: BTreeMap<EntryKey, Ranges>,
    /// The number of ranges ever added to `unconfirmed`.
    unconfirmed_range_count: usize,
}

/// The reported deletions that are not applied, and whose coverage is therefore left out.
struct UnappliedDeletions {
    types: BTreeSet<StateType>,
    /// Registers whose deletion only their owner may report.
    owners: BTreeSet<(StateType, NodeId)>,
}

impl Deletions {
    /// Whether the coverage includes a type for which the peer has reported deletions.
    pub(super) fn affects(&self, covers: &Covers) -> bool {
        if self.types.is_empty() {
            return false;
        }

        covers.vectors.iter().any(|dots| {
            let state_type = StateType::from(&dots.state_type);
            self.types.contains(&state_type)
        })
    }

    /// Handles records of the peer's delta. The peer evidently has not deleted them.
    pub(super) fn on_records_received<K, B>(
        &mut self,
        entry_key: &EntryKey,
        records: &[WireRecord<K, B>],
    ) {
        if let Some(unconfirmed) = self.unconfirmed.get_mut(entry_key) {
            *unconfirmed = unconfirmed.minus(&dots_of(records.iter()));
        }
    }

    /// Withholds coverage until the peer is done.
    pub(super) fn withhold(&mut self, covers: Covers, spent_times: SpentDates) {
        let range_count: usize = covers.vectors.iter().map(|dots| dots.ranges.len()).sum();
        self.withheld_entries += covers.vectors.len();
        self.withheld_ranges += range_count;
        if self.withheld_entries > ENTRIES_MAX || self.withheld_ranges > WITHHELD_RANGES_MAX {
            self.is_over_limit = true;
        }

        if self.is_over_limit {
            self.withheld.clear();
        } else {
            self.withheld.push((covers, spent_times));
        }
    }

    /// Adds bygone dots that the peer reports.
    pub(super) fn add(
        &mut self,
        store: &Store,
        entry_key: EntryKey,
        ranges: &Ranges,
    ) -> Result<(), Malformed> {
        let (Some(first), Some(last)) = (ranges.min(), ranges.max()) else {
            return Ok(());
        };

        let previous_last = self.last_dots.insert(entry_key.clone(), last);
        if previous_last.is_some_and(|previous_last| previous_last >= first) {
            return Err(Malformed("bygone dots that do not ascend"));
        }
        if self.last_dots.len() > ENTRIES_MAX {
            return Err(Malformed(
                "bygone dots of more sources than a cluster may have",
            ));
        }

        self.range_count += ranges.len();
        let (state_type, ..) = &entry_key;
        self.types.insert(state_type.clone());
        self.dots.entry(entry_key).or_default().append(ranges);

        // To bound the memory, retain only the dots under which this node has a record to purge.
        if self.range_count > RANGES_MAX {
            self.range_count = 0;
            for ((state_type, source, epoch), ranges) in &mut self.dots {
                *ranges = store.live_dots(state_type, source, *epoch, ranges);
            }
        }

        Ok(())
    }

    /// Adds the records that came from other nodes, and that the peer covers without having sent
    /// them.
    pub(super) fn infer_from_coverage(&mut self, store: &Store, covers: &Covers) {
        for dots in &covers.vectors {
            let entry_key = dots.entry_key();
            let Some(unconfirmed) = self.unconfirmed.get(&entry_key) else {
                continue;
            };

            let (state_type, source, epoch) = &entry_key;
            let covered = Ranges::from_wire(&dots.ranges).unwrap_or_default();
            let unsent = unconfirmed.intersection(&covered);
            let deleted = store.live_dots(state_type, source, *epoch, &unsent);
            if !deleted.is_empty() {
                self.types.insert(state_type.clone());
                self.dots.entry(entry_key).or_default().union(&deleted);
            }
        }
    }
}

impl UnappliedDeletions {
    /// The part of the peer's coverage that is valid without these deletions.
    fn remove_from(&self, vectors: &[Dots], floors: Vec<u64>) -> Covers {
        let mut valid = Covers {
            vectors: Vec::new(),
            floors: Vec::new(),
        };
        for (dots, floor) in vectors.iter().zip(floors) {
            if !self.includes(dots) {
                valid.vectors.push(dots.clone());
                valid.floors.push(floor);
            }
        }
        valid
    }

    fn includes(&self, dots: &Dots) -> bool {
        let state_type = StateType::from(&dots.state_type);
        self.types.contains(&state_type) || self.owners.contains(&(state_type, dots.source.clone()))
    }
}

impl PushPull {
    /// Tracks the new records of a batch in the exchanges that await another peer's delta. Call
    /// before merging it.
    pub(in crate::proto) fn track_unconfirmed<K, B>(
        &mut self,
        store: &Store,
        from: &NodeId,
        batch: &RecordBatch<WireRecord<K, B>>,
    ) {
        for exchange in self.exchanges.values_mut() {
            let awaits_other_peer = exchange.awaits_delta() && exchange.peer != *from;
            let deletions = &mut exchange.deletions;
            // Beyond the limit, a divergence repair finds the deleted records.
            if !awaits_other_peer || deletions.unconfirmed_range_count > RANGES_MAX {
                continue;
            }

            let state_type = StateType::from(&batch.state_type);
            let known_dots = store.ranges(&state_type, &batch.source, batch.epoch);
            let new_records = batch
                .records
                .iter()
                .filter(|record| !record.deleted && !known_dots.contains(record.seq));
            let new_dots = dots_of(new_records);
            if new_dots.is_empty() {
                continue;
            }

            deletions.unconfirmed_range_count += new_dots.len();
            let entry_key = (state_type, batch.source.clone(), batch.epoch);
            let unconfirmed = deletions.unconfirmed.entry(entry_key).or_default();
            unconfirmed.union(&new_dots);
        }
    }
}

impl Exchange {
    /// Removes dots from a vector for a synced peer, so that it sends their records again. The peer
    /// reports only dots in the vector as bygone, so the others are tracked as unconfirmed.
    pub(super) fn request_again(
        &mut self,
        dots_to_request: Vector,
        state_type: &StateType,
        vector: &mut Vector,
    ) {
        for (entry, mut requested) in dots_to_request {
            if let Some(known_dots) = vector.get_mut(&entry) {
                if self.is_peer_unsynced {
                    // The vector stays as it is, so the dots that it lists are not requested.
                    requested = requested.minus(known_dots);
                } else {
                    *known_dots = known_dots.minus(&requested);
                }
            }

            let (source, epoch) = entry;
            let entry_key = (state_type.clone(), source, epoch);
            let unconfirmed = self.deletions.unconfirmed.entry(entry_key).or_default();
            unconfirmed.union(&requested);
        }
    }

    fn sends_bygone_dots_for(&self, types: &BTreeSet<StateType>) -> bool {
        let plan = self.plan.as_ref();
        plan.is_some_and(|plan| plan.sends_bygone_dots_for(types))
    }

    /// Queues the purges of the bygone dots that this peer may report.
    fn queue_purges(
        &self,
        cx: &mut Context,
        store: &Store,
        sync_state: &mut SyncState,
        dots: BTreeMap<EntryKey, Ranges>,
    ) -> UnappliedDeletions {
        // A refused record may be the one that superseded a dot, so its type waits for a later
        // exchange.
        let refused_types = self.refused.keys().map(|(state_type, ..)| state_type);
        let mut types: BTreeSet<StateType> = refused_types.cloned().collect();
        let mut owners: BTreeSet<(StateType, NodeId)> = BTreeSet::new();

        let queued = sync_state.purges.iter();
        let mut queued_ranges: usize = queued.map(|(_, ranges)| ranges.len()).sum();

        for ((state_type, source, epoch), ranges) in dots {
            if queued_ranges > QUEUED_RANGES_MAX {
                types.insert(state_type.clone());
            }
            if types.contains(&state_type) {
                cx.io.counters.bygone_refused += 1;
                continue;
            }

            if !may_report_bygone(&cx.members, &self.peer, &state_type, &source, epoch) {
                cx.io.counters.bygone_refused += 1;
                // Keep the coverage of this node's own dots: only it can report forged dots of
                // its earlier epochs as bygone, so it must learn of them.
                if source != cx.members.me().body.node_id {
                    owners.insert((state_type, source));
                }
                continue;
            }

            // A purge blocks exchanges of its type, so skip empty ones.
            let has_owner = has_live_owner(&cx.members, &state_type, &source, epoch);
            if store.has_records_to_drop(&state_type, (&source, epoch), &ranges, has_owner) {
                queued_ranges += ranges.len();
                let entry_key = (state_type, source, epoch);
                sync_state.purges.push_back((entry_key, ranges));
            }
        }

        UnappliedDeletions { types, owners }
    }
}

impl SyncState {
    /// Drops a peer's registers of the types that it has just listed as disabled, if they count
    /// only while their owner lives. It removed them when it switched the type off, and exchanges
    /// skip that type, so tombstones that were lost would never come again.
    pub(in crate::proto) fn purge_withdrawn(
        &mut self,
        cx: &mut Context,
        store: &Store,
        peer: &NodeId,
    ) {
        let Some(member) = cx.members.get(peer) else {
            return;
        };

        for state_type in &member.details().disabled_types {
            if !state_type.stops_counting_at_death() {
                continue;
            }

            let epoch = member.body.epoch;
            let known_dots = store.ranges(state_type, peer, epoch);
            let live_dots = store.live_dots(state_type, peer, epoch, known_dots);
            if !live_dots.is_empty() && !self.is_purging(state_type) {
                let entry_key = (state_type.clone(), peer.clone(), epoch);
                self.purges.push_back((entry_key, live_dots));
                cx.io.timers.set_at_latest(Timer::Purge, cx.now.time);
            }
        }
    }
}

impl Protocol {
    /// Applies the deletions and the withheld coverage once the peer is done.
    pub(super) fn apply_deletions(&mut self, peer: &NodeId, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };

        // More records may have arrived since the coverage was withheld.
        let withheld = std::mem::take(&mut exchange.deletions.withheld);
        for (covers, _) in &withheld {
            exchange.deletions.infer_from_coverage(&self.store, covers);
        }

        let Deletions {
            dots,
            types,
            is_over_limit,
            ..
        } = std::mem::take(&mut exchange.deletions);
        if dots.is_empty() {
            return;
        }
        if is_over_limit {
            self.cx.io.counters.bygone_refused += 1;
            return;
        }

        let purges_before = self.sync_state.purges.len();
        let unapplied =
            exchange.queue_purges(&mut self.cx, &self.store, &mut self.sync_state, dots);
        let has_new_purges = self.sync_state.purges.len() > purges_before;

        for (covers, spent_times) in withheld {
            let valid_covers = unapplied.remove_from(&covers.vectors, covers.floors);
            self.apply_coverage(peer, stream, &valid_covers);
            let store = &mut self.store;
            store.apply_spent_times(&covers.vectors, &spent_times, self.cx.now);
        }

        for (_, owner) in unapplied.owners {
            self.begin_early_exchange(&owner);
        }

        // Other exchanges may be sending the purged records, or bygone dots that are now
        // incomplete.
        let outdated_streams = self.sync.streams_where(|other| {
            other.stream != stream && (has_new_purges || other.sends_bygone_dots_for(&types))
        });
        for outdated in outdated_streams {
            self.sync.reset(&mut self.cx.io, outdated);
        }

        self.purge();
    }

    /// Drops the next page of deleted records.
    pub(in crate::proto) fn purge(&mut self) {
        let mut work = 0;
        while work < PURGE_WORK_MAX
            && let Some((entry_key, ranges)) = self.sync_state.purges.pop_front()
        {
            let resume_dot = self.purge_entry(&entry_key, &ranges, &mut work);
            if let Some(next_dot) = resume_dot {
                let remaining = ranges.within(next_dot, u64::MAX);
                self.sync_state.purges.push_front((entry_key, remaining));
            }
        }

        if !self.sync_state.purges.is_empty() {
            let next_page_at = self.cx.now.time + PURGE_INTERVAL;
            self.cx.io.timers.set(Timer::Purge, next_page_at);
        }
    }

    /// Drops the records under an entry's deleted dots, and adds the cost to `work`. Returns the
    /// dot at which to resume if the page has ended first.
    fn purge_entry(
        &mut self,
        entry_key: &EntryKey,
        ranges: &Ranges,
        work: &mut usize,
    ) -> Option<u64> {
        let (state_type, source, epoch) = entry_key;
        let entry = (source, *epoch);

        // If the owner reported the dots, a tombstone under them is forged and hides the real
        // record.
        let has_owner = has_live_owner(&self.cx.members, state_type, source, *epoch);

        for (first, last) in ranges.iter() {
            if *work >= PURGE_WORK_MAX {
                return Some(first);
            }

            let range = (first, last);
            let (dropped, next_dot) = self.store.drop_bygone(state_type, entry, range, has_owner);
            let is_page_full = next_dot.is_some();
            let range_cost = 1;
            *work += if is_page_full {
                PURGE_WORK_MAX
            } else {
                range_cost + dropped.len()
            };

            if !dropped.is_empty() {
                self.sync_state.mark_changed(self.cx.now.time);
            }
            self.cx.io.counters.records_bygone += dropped.len() as u64;
            self.emit_deleted(dropped.into_iter().map(|record| (record, *epoch)));

            if is_page_full {
                return next_dot;
            }
        }

        None
    }
}

/// Whether a peer may report a deletion. Any member can delete a shared record, but only the owner
/// can delete a register. The exceptions are an owner that is no longer live, and this node's
/// earlier epochs, whose removals it has forgotten.
fn may_report_bygone(
    members: &Members,
    peer: &NodeId,
    state_type: &StateType,
    source: &NodeId,
    epoch: u64,
) -> bool {
    let me = &members.me().body;
    let is_owner_gone = if *source == me.node_id {
        epoch < me.epoch
    } else {
        !members.is_live(source)
    };

    !state_type.is_per_node() || peer == source || is_owner_gone
}

/// Whether these are registers of a live peer's current epoch. Only that owner may repair them, or
/// other nodes would restore and purge them for each other endlessly.
pub(super) fn has_live_owner(
    members: &Members,
    state_type: &StateType,
    source: &NodeId,
    epoch: u64,
) -> bool {
    let Some(owner) = members.get(source) else {
        return false;
    };

    let is_live_peer = owner.is_live() && *source != members.me().body.node_id;
    let is_current_epoch = epoch >= owner.body.epoch;
    is_live_peer && state_type.is_per_node() && is_current_epoch
}

/// The dots of records. Dots start at 1, so a sequence number of 0 is skipped.
fn dots_of<'a, K: 'a, B: 'a>(records: impl Iterator<Item = &'a WireRecord<K, B>>) -> Ranges {
    records
        .map(|record| record.seq)
        .filter(|seq| *seq > 0)
        .collect()
}
