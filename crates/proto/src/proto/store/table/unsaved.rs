//! Tracks the changes of a table that the state file lacks.
//!
//! The file is a log of records, and of the dots of the logged records that have left the table. A
//! change queues its slot, and the slot's *current* record is logged later. So a key that changes
//! faster than the disk costs one record per pass, and is still saved by every pass.
//!
//! A delta by version vector would not do. It misses a dropped record and a new signature, and it
//! either chases a fast writer or skips the keys that were overwritten meanwhile.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{RecordRef, RecordTable, SourceEpoch};
use crate::NodeId;
use crate::proto::store::{SEQ_MAX, Vector, ranges::Ranges};

/// Stands for no slot and for no vector entry. An `Option` would make the queue half as large
/// again.
const NONE: u32 = u32::MAX;
/// About the bytes that a replaced dot takes in a slice. It also bounds the work on empty slots.
const DOT_SIZE: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct UnsavedChanges {
    /// A bit for each slot in the queue, which has a slot at most once.
    queued_slots: Vec<u64>,
    queue: VecDeque<SlotChange>,
    /// The records that were logged while their slots were queued, as by a snapshot. They are
    /// cancelled when those slots leave the queue.
    logged_early: BTreeSet<SlotChange>,
    /// The number of changes that have left the queue.
    taken_count: u64,
    removed_entries: Vec<(NodeId, u64)>,
    /// The vector as the log has it once `vector_changes` are written.
    saved_vector: BTreeMap<(NodeId, u64), EntryState>,
    /// Changes of the vector, and the queue's position up to which they may cover records.
    vector_changes: (EntryStates, u64),
    /// New records come from the log, and so need not be logged.
    is_restoring: bool,
}

/// A slot that has changed, and the dot of the logged record that it had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlotChange {
    slot: u32,
    entry: u32,
    seq: u64,
}

/// A vector entry's dots, its floor and the time at which it was spent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryState {
    pub(crate) known: Ranges,
    pub(crate) floor: u64,
    pub(crate) spent_ms: Option<u64>,
}

pub(crate) type EntryStates = Vec<((NodeId, u64), EntryState)>;

/// The contents of one slice of the log.
#[derive(Debug, Default)]
pub(crate) struct TableSlice {
    pub(crate) slots: Vec<u32>,
    /// The dots whose records in earlier slices no longer count.
    pub(crate) replaced: Vector,
    /// The vector entries whose records and dots in earlier slices no longer count.
    pub(crate) removed_entries: Vec<(NodeId, u64)>,
    pub(crate) vector: EntryStates,
}

impl UnsavedChanges {
    #[inline]
    pub(super) fn on_added(&mut self, slot: u32, entry: u32, seq: u64) {
        if self.is_restoring {
            self.on_logged(slot, entry, seq);
        } else {
            self.on_replaced(slot, NONE, 0);
        }
    }

    #[inline]
    pub(super) fn on_replaced(&mut self, slot: u32, entry: u32, seq: u64) {
        if self.is_queued(slot) {
            return;
        }

        let (index, bit) = bit_of(slot);
        if self.queued_slots.len() <= index {
            self.queued_slots.resize(index + 1, 0);
        }
        self.queued_slots[index] |= bit;
        self.queue.push_back(SlotChange { slot, entry, seq });
    }

    /// Notes that a record is logged, although its slot has not just left the queue.
    fn on_logged(&mut self, slot: u32, entry: u32, seq: u64) {
        if self.is_queued(slot) {
            self.logged_early.insert(SlotChange { slot, entry, seq });
        }
    }

    #[inline]
    fn is_queued(&self, slot: u32) -> bool {
        let (index, bit) = bit_of(slot);
        self.queued_slots
            .get(index)
            .is_some_and(|word| word & bit != 0)
    }

    pub(super) fn on_entry_removed(&mut self, key: (NodeId, u64), entry: u32) {
        // The index may be given to another entry.
        for change in &mut self.queue {
            if change.entry == entry {
                change.entry = NONE;
            }
        }

        self.logged_early.retain(|logged| logged.entry != entry);

        self.saved_vector.remove(&key);
        self.vector_changes.0.retain(|(changed, _)| *changed != key);
        self.removed_entries.push(key);
    }

    fn end_position(&self) -> u64 {
        self.taken_count + self.queue.len() as u64
    }

    fn take_change_before(&mut self, position: u64) -> Option<SlotChange> {
        if self.taken_count >= position {
            return None;
        }

        let change = self.queue.pop_front()?;
        self.taken_count += 1;
        if self.queue.is_empty() {
            self.queue = VecDeque::new(); // releases the memory after a burst
        }

        let (index, bit) = bit_of(change.slot);
        if let Some(word) = self.queued_slots.get_mut(index) {
            *word &= !bit;
        }
        Some(change)
    }

    /// Takes the records of a slot that were logged early.
    fn take_logged_early(&mut self, slot: u32) -> Vec<SlotChange> {
        if self.logged_early.is_empty() {
            return Vec::new();
        }

        let change = |entry, seq| SlotChange { slot, entry, seq };
        let of_slot = change(0, 0)..=change(u32::MAX, u64::MAX);
        self.logged_early.extract_if(of_slot, |_| true).collect()
    }

    fn has_changes_before(&self, position: u64) -> bool {
        self.taken_count < position.min(self.end_position())
    }
}

#[inline]
const fn bit_of(slot: u32) -> (usize, u64) {
    ((slot / u64::BITS) as usize, 1 << (slot % u64::BITS))
}

impl RecordTable {
    /// Starts tracking with nothing unsaved, or stops it.
    pub(in super::super) fn track_unsaved(&mut self, is_on: bool) {
        self.unsaved = is_on.then(Box::default);
    }

    pub(in super::super) fn set_restoring(&mut self, is_restoring: bool) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.is_restoring = is_restoring;
        }
    }

    pub(in super::super) fn has_unsaved(&self) -> bool {
        self.unsaved.as_ref().is_some_and(|unsaved| {
            let has_vector_changes = !unsaved.vector_changes.0.is_empty();
            !unsaved.queue.is_empty() || !unsaved.removed_entries.is_empty() || has_vector_changes
        })
    }

    /// The position after the changes so far; `None` if all are saved.
    pub(in super::super) fn unsaved_end(&self) -> Option<u64> {
        let unsaved = self.unsaved.as_ref()?;
        self.has_unsaved().then(|| unsaved.end_position())
    }

    /// Cancels a logged record that has lost when it was restored. Otherwise it would return once
    /// the winner is gone.
    pub(in super::super) fn cancel_unless_stored(&mut self, source: &NodeId, epoch: u64, seq: u64) {
        if self.unsaved.is_none() || self.stores_dot(source, epoch, seq) {
            return;
        }

        let entry = self.ensure_entry(source, epoch);
        if let Some(unsaved) = &mut self.unsaved {
            let slot = NONE;
            unsaved.queue.push_back(SlotChange { slot, entry, seq });
        }
    }

    pub(in super::super) fn stores_dot(&self, source: &NodeId, epoch: u64, seq: u64) -> bool {
        let mut records = self.records_in_range(source, epoch, seq, seq);
        records.next().is_some()
    }

    /// The dots of the records that a restore has stored, and that no vector of the log covers.
    pub(in super::super) fn stored_but_unknown_dots(&self) -> Vector {
        let mut all_dots = Ranges::default();
        all_dots.insert_range(1, SEQ_MAX);

        let unknown_of = |entry: &SourceEpoch| {
            let gaps = all_dots.minus(&entry.known);
            let stored = gaps.iter().flat_map(|(lo, hi)| entry.dots.range(lo, hi));
            (entry.key(), stored.map(|(seq, _)| seq).collect())
        };
        self.entries_in_order().map(unknown_of).collect()
    }

    /// Cancels the selected entries in the log, before their records are dropped page by page. A
    /// crash in between must not leave dots without records, which would count as deleted.
    pub(in super::super) fn cancel_entries(&mut self, is_dropped: impl Fn(&NodeId, u64) -> bool) {
        let Some(unsaved) = &mut self.unsaved else {
            return;
        };

        for ((source, epoch), entry) in &self.entry_indexes {
            if is_dropped(source, *epoch) {
                unsaved.on_entry_removed((source.clone(), *epoch), *entry);
            }
        }
    }

    /// Queues the changes of the vector behind those of the records that it covers.
    pub(in super::super) fn queue_vector(&mut self) {
        let Some(unsaved) = &mut self.unsaved else {
            return;
        };

        for (key, index) in &self.entry_indexes {
            let entry = &self.entries[*index as usize];
            let saved = unsaved.saved_vector.entry(key.clone()).or_default();
            let is_saved = saved.known == entry.known
                && (saved.floor, saved.spent_ms) == (entry.floor, entry.spent_ms);
            if is_saved {
                continue;
            }

            let previous = std::mem::replace(saved, entry.state());
            let change = EntryState {
                known: entry.known.minus(&previous.known),
                ..entry.state()
            };
            unsaved.vector_changes.0.push((key.clone(), change));
        }

        unsaved.vector_changes.1 = unsaved.end_position();
    }

    /// Makes the next `queue_vector` queue the whole vector.
    pub(in super::super) fn forget_saved_vector(&mut self) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.saved_vector.clear();
        }
    }

    /// Takes about `bytes_max` of the changes before `position`, and returns whether more remain.
    pub(in super::super) fn take_unsaved(
        &mut self,
        position: u64,
        bytes_max: usize,
    ) -> (TableSlice, bool) {
        let Some(mut unsaved) = self.unsaved.take() else {
            return (TableSlice::default(), false);
        };

        let mut slice = TableSlice::default();
        let mut replaced_dots = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(change) = unsaved.take_change_before(position)
        {
            bytes += self.add_slot(change.slot, &mut slice);

            let logged_early = unsaved.take_logged_early(change.slot);
            for SlotChange { slot, entry, seq } in std::iter::once(change).chain(logged_early) {
                let Some(SourceEpoch { dots, .. }) = self.entries.get(entry as usize) else {
                    continue;
                };
                replaced_dots.push((entry, seq));

                // The dot may have been stored again, in a slot that an earlier slice has logged.
                for (_, other_slot) in dots.range(seq, seq).filter(|(_, other)| *other != slot) {
                    bytes += self.add_slot(other_slot, &mut slice);
                    unsaved.on_logged(other_slot, entry, seq);
                }
            }
        }

        slice.replaced = self.to_vector(replaced_dots);
        slice.removed_entries = std::mem::take(&mut unsaved.removed_entries);
        if !unsaved.has_changes_before(unsaved.vector_changes.1) {
            slice.vector = std::mem::take(&mut unsaved.vector_changes.0);
        }

        let has_more = unsaved.has_changes_before(position);
        self.unsaved = Some(unsaved);
        (slice, has_more)
    }

    /// Adds a slot to a slice if it has a record, and returns the bytes that it counts for.
    fn add_slot(&self, slot: u32, slice: &mut TableSlice) -> usize {
        let Some(stored) = self.record_in_slot(slot) else {
            return DOT_SIZE;
        };

        slice.slots.push(slot);
        stored.size()
    }

    /// Converts dots whose entries are given by their indexes.
    fn to_vector(&self, mut dots: Vec<(u32, u64)>) -> Vector {
        dots.sort_unstable();
        dots.chunk_by(|first, second| first.0 == second.0)
            .map(|dots| {
                let entry = &self.entries[dots[0].0 as usize];
                let seqs = dots.iter().map(|(_, seq)| *seq).collect();
                (entry.key(), seqs)
            })
            .collect()
    }
}

/// Snapshots. They go by slots, since a key keeps its slot when it is overwritten.
impl RecordTable {
    pub(in super::super) fn slot_count(&self) -> u32 {
        u32::try_from(self.slots.allocated_count()).expect("slot numbers have 32 bits")
    }

    pub(in super::super) fn entry_states(&self) -> EntryStates {
        let entries = self.entries_in_order();
        entries.map(|entry| (entry.key(), entry.state())).collect()
    }

    fn entries_in_order(&self) -> impl Iterator<Item = &SourceEpoch> {
        let indexes = self.entry_indexes.values();
        indexes.map(|index| &self.entries[*index as usize])
    }

    /// Takes about `bytes_max` of records from the start of `slots`.
    pub(in super::super) fn take_page(
        &self,
        slots: &mut std::ops::Range<u32>,
        bytes_max: usize,
    ) -> TableSlice {
        let mut slice = TableSlice::default();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(slot) = slots.next()
        {
            bytes += self.add_slot(slot, &mut slice);
        }
        slice
    }

    /// Notes that a snapshot has logged these slots, so that their next changes cancel that.
    pub(in super::super) fn mark_logged(&mut self, slots: &[u32]) {
        let Some(unsaved) = &mut self.unsaved else {
            return;
        };

        for slot in slots {
            if let Some(stored) = self.slots.get(*slot) {
                unsaved.on_logged(*slot, stored.entry(), stored.seq());
            }
        }
    }

    /// The records in these slots, by entry and then by sequence number.
    pub(in super::super) fn sorted_records(&self, slots: &[u32]) -> Vec<RecordRef<'_>> {
        let mut records: Vec<_> = slots
            .iter()
            .filter_map(|slot| self.record_in_slot(*slot))
            .collect();
        records.sort_unstable_by_key(|stored| (stored.entry(), stored.seq()));
        records
    }
}

impl SourceEpoch {
    fn state(&self) -> EntryState {
        EntryState {
            known: self.known.clone(),
            floor: self.floor,
            spent_ms: self.spent_ms,
        }
    }
}
