//! Lists and removes a table's vector entries. `retirement` decides which to remove. An entry is
//! *spent* once its epoch has ended and it has no record or tombstone.

use super::{OwnedRecord, RecordTable};
use crate::NodeId;

/// A vector entry, without its dots.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct EntrySummary<'a> {
    pub(in super::super) source: &'a NodeId,
    pub(in super::super) epoch: u64,
    /// The number of its records and tombstones.
    pub(in super::super) stored_count: usize,
    pub(in super::super) spent_ms: Option<u64>,
}

impl RecordTable {
    /// All entries, by source and then epoch.
    pub(in super::super) fn summaries(&self) -> impl DoubleEndedIterator<Item = EntrySummary<'_>> {
        self.entry_indexes.values().map(|index| {
            let entry = &self.entries[*index as usize];
            EntrySummary {
                source: &entry.source,
                epoch: entry.epoch,
                stored_count: entry.dots.len(),
                spent_ms: entry.spent_ms,
            }
        })
    }

    /// Whether there is neither a record nor a tombstone.
    pub(in super::super) fn is_empty(&self) -> bool {
        self.live_count == 0 && self.tombstones.is_empty()
    }

    /// Records the time at which entries have become spent, and clears it for entries that are in
    /// use again.
    pub(in super::super) fn mark_spent(
        &mut self,
        wall_ms: u64,
        has_ended: impl Fn(&NodeId, u64) -> bool,
    ) {
        for index in self.entry_indexes.values() {
            let entry = &mut self.entries[*index as usize];
            let is_spent = entry.dots.len() == 0 && has_ended(&entry.source, entry.epoch);
            if !is_spent {
                entry.spent_ms = None;
                continue;
            }

            // An entry keeps the time at which it was first seen spent. A timestamp in the future
            // came from a wrong clock.
            let since_ms = entry.spent_ms.unwrap_or(wall_ms);
            entry.spent_ms = Some(since_ms.min(wall_ms));
        }
    }

    pub(in super::super) fn spent_ms(&self, source: &NodeId, epoch: u64) -> Option<u64> {
        self.entry(source, epoch)?.spent_ms
    }

    /// Marks an entry as spent at `wall_ms`, unless it has a later timestamp.
    pub(in super::super) fn raise_spent_time(&mut self, source: &NodeId, epoch: u64, wall_ms: u64) {
        if let Some(entry) = self.entry_mut(source, epoch) {
            entry.spent_ms = entry.spent_ms.max(Some(wall_ms));
        }
    }

    /// Removes an entry with its dots, records and tombstones. Returns the live records.
    pub(in super::super) fn remove_entry(
        &mut self,
        source: &NodeId,
        epoch: u64,
    ) -> Vec<(String, OwnedRecord)> {
        let all_dots = (0, u64::MAX);
        let with_tombstones = true;
        let max_records = usize::MAX;
        let (dropped, _) =
            self.drop_page_by_dot((source, epoch), all_dots, with_tombstones, max_records);
        self.clear_dots(source, epoch);

        if let Some(index) = self.entry_indexes.remove(&(source.clone(), epoch)) {
            self.unused_entries.push(index);

            if let Some(unsaved) = &mut self.unsaved {
                unsaved.on_entry_removed((source.clone(), epoch), index);
            }
        }
        self.cached_entry = u32::MAX; // no entry has this index

        dropped
    }
}
