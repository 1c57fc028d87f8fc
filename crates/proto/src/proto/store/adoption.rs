//! Republishes the permanent records of this node's earlier epochs under its current one, so that
//! the vector entries of those epochs can be retired.
//!
//! A record keeps its version, so readers see no change and a deletion still beats it. Only a node
//! that deleted it while partitioned, and collected the tombstone, would treat it as new. So epochs
//! that an absent node may know are left alone, until the vector gets long.

use bytes::Bytes;

use super::{Lifetime, PAGE, RecordTable, Store, retirement::SPENT_MAX};
use crate::types::state::StateType;

/// The number of earlier epochs that keep their records. These are the epochs with the most
/// records, since a restart should not resend a large table.
const EPOCHS_RETAINED: usize = 4;

impl Store {
    /// Adopts (republishes) a page of records from epochs after `absence_ms`, the wall time after
    /// which an absent node knows no epoch. Returns whether there were any.
    pub(crate) fn adopt(&mut self, state_type: &StateType, absence_ms: u64) -> bool {
        if state_type.stops_counting_at_death() {
            return false;
        }

        let Some(table) = self.tables.get(state_type) else {
            return false;
        };

        let mut epochs = self.adoptable_epochs(table, absence_ms);
        if epochs.len() <= EPOCHS_RETAINED {
            return false;
        }

        // The epochs sort by record count. The smallest must go, and any other but the largest goes
        // too if it fits in a page, so that the next few restarts adopt nothing.
        epochs.sort_unstable();
        let all_but_largest = &epochs[..epochs.len() - 1];
        let surplus_count = epochs.len() - EPOCHS_RETAINED;
        let small_count =
            all_but_largest.partition_point(|&(record_count, _)| record_count <= PAGE as usize);
        let selected_epochs = &all_but_largest[..surplus_count.max(small_count)];

        let records: Vec<_> = selected_epochs
            .iter()
            .flat_map(|&(_, epoch)| table.records_in_epoch(&self.config.local_id, epoch))
            .filter(|stored| stored.lifetime() == Lifetime::Permanent)
            .take(PAGE as usize)
            .map(|stored| (stored.key().to_owned(), stored.to_record()))
            .collect();

        for (key, mut record) in records {
            record.proof = Bytes::new(); // the signature covers the dot
            self.write(state_type, &key, record, &mut Vec::new());
        }

        true
    }

    /// This node's earlier epochs that have permanent records, as record count and epoch.
    fn adoptable_epochs(&self, table: &RecordTable, absence_ms: u64) -> Vec<(usize, u64)> {
        let local_id = &self.config.local_id;
        let is_vector_long = table.entry_count() > SPENT_MAX;
        let after_ms = if is_vector_long { 0 } else { absence_ms };

        // An entry without permanent records has the hash 0.
        table
            .summaries()
            .filter(|entry| entry.source == local_id)
            .filter(|entry| table.permanent_hash(local_id, entry.epoch) != 0)
            .filter(|entry| after_ms < entry.epoch && entry.epoch < self.config.epoch)
            .map(|entry| (entry.stored_count, entry.epoch))
            .collect()
    }
}
