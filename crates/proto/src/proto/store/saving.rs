//! Hands out the records and changes that the state file needs, and takes restored records in.

use std::ops::Range;

use super::Store;
use super::local_writes::to_wire_borrowed;
use super::table::{EntryStates, RecordTable, TableSlice};
use crate::proto::Now;
use crate::wire::{ReadRecord, RecordBatch};
use crate::{NodeId, types::state::StateType};

/// Record bytes per slice; bounds how long a save or a restore blocks the core.
pub(crate) const SLICE_LEN: usize = 64 * 1024;
/// About the bytes of a packed record beside its key and value.
const PACKED_OVERHEAD: usize = 12;

/// The log.
impl Store {
    /// Starts tracking changes, with nothing unsaved, or stops it.
    pub(crate) fn track_unsaved(&mut self, is_on: bool) {
        self.tracks_unsaved = is_on;
        for table in self.tables.values_mut() {
            table.track_unsaved(is_on);
        }
    }

    pub fn has_unsaved(&self) -> bool {
        self.tables.values().any(RecordTable::has_unsaved)
    }

    /// Each type with unsaved changes, and the position after them.
    pub(crate) fn unsaved_ends(&self) -> impl Iterator<Item = (&StateType, u64)> {
        let tables = self.tables.iter();
        tables.filter_map(|(state_type, table)| Some((state_type, table.unsaved_end()?)))
    }

    pub(crate) fn queue_vector(&mut self, state_type: &StateType) {
        if let Some(table) = self.tables.get_mut(state_type) {
            table.queue_vector();
        }
    }

    /// Takes a slice of the changes before `position`, and returns whether more remain.
    pub(crate) fn take_unsaved(
        &mut self,
        state_type: &StateType,
        position: u64,
    ) -> (TableSlice, bool) {
        let table = self.tables.get_mut(state_type);
        table.map_or_default(|table| table.take_unsaved(position, SLICE_LEN))
    }

    /// The records in these slots, as a batch for each source and epoch.
    pub(crate) fn batches_of(
        &self,
        state_type: &StateType,
        slots: &[u32],
        now: Now,
    ) -> Vec<RecordBatch<ReadRecord<'_>>> {
        let Some(table) = self.tables.get(state_type) else {
            return Vec::new();
        };

        let records = table.sorted_records(slots);
        records
            .chunk_by(|first, second| first.entry() == second.entry())
            .map(|stored| {
                let (source, epoch, _) = stored[0].dot();
                let records = stored.iter().map(|stored| to_wire_borrowed(*stored, now));
                RecordBatch::new(state_type, source, epoch, records.collect())
            })
            .collect()
    }
}

/// Snapshots.
impl Store {
    /// About the bytes of a snapshot.
    pub(crate) fn snapshot_len(&self) -> usize {
        let lens = self.tables.iter().map(|(state_type, table)| {
            let size = table.size();
            let overhead = PACKED_OVERHEAD + self.proof_size(state_type);
            size.bytes + overhead * (size.records + size.tombstones)
        });
        lens.sum()
    }

    /// All types that have a table. One that is not replicated has only this epoch's own records.
    pub(crate) fn all_types(&self) -> Vec<StateType> {
        self.tables.keys().cloned().collect()
    }

    pub(crate) fn all_slots(&self, state_type: &StateType) -> Range<u32> {
        let table = self.tables.get(state_type);
        0..table.map_or(0, RecordTable::slot_count)
    }

    pub(crate) fn entry_states(&self, state_type: &StateType) -> EntryStates {
        let table = self.tables.get(state_type);
        table.map_or_default(RecordTable::entry_states)
    }

    /// Takes a slice of records from the start of `slots`.
    pub(crate) fn take_page(&self, state_type: &StateType, slots: &mut Range<u32>) -> TableSlice {
        let Some(table) = self.tables.get(state_type) else {
            *slots = Range::default();
            return TableSlice::default();
        };

        table.take_page(slots, SLICE_LEN)
    }

    pub(crate) fn mark_logged(&mut self, state_type: &StateType, slots: &[u32]) {
        if let Some(table) = self.tables.get_mut(state_type) {
            table.mark_logged(slots);
        }
    }

    pub(crate) fn forget_saved_vector(&mut self, state_type: &StateType) {
        if let Some(table) = self.tables.get_mut(state_type) {
            table.forget_saved_vector();
        }
    }
}

/// Restoring.
impl Store {
    /// While set, restored records may be missing from the vector, so that collecting a tombstone
    /// could not raise the floor.
    pub(crate) const fn set_restoring(&mut self, is_restoring: bool) {
        self.is_restoring = is_restoring;
    }

    pub(crate) fn stores_dot(&self, state_type: &StateType, dot: (&NodeId, u64, u64)) -> bool {
        let (source, epoch, seq) = dot;
        let table = self.tables.get(state_type);
        table.is_some_and(|table| table.stores_dot(source, epoch, seq))
    }

    /// Adds the dots of the restored records to the vectors.
    pub(crate) fn cover_stored_dots(&mut self, now: Now) {
        for state_type in self.types() {
            let table = self.tables.get(&state_type);
            let unknown = table.map_or_default(RecordTable::stored_but_unknown_dots);
            self.cover(&state_type, &unknown, now);
        }
    }
}
