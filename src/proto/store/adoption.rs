//! Republishes the lasting records of this node's earlier epochs under its current one, so that
//! their entries are spent.
//!
//! A record keeps its version, so readers see no change and a deletion still beats it. Only a node
//! that deleted it out of reach, and collected the tombstone, would take it for new. So epochs that
//! an absent node may know are left alone, until the vector gets long.

use bytes::Bytes;

use super::{Fate, PAGE, Store, retirement::SPENT_MAX};
use crate::StateType;

/// The earlier epochs with the most records keep them: a restart should not resend a large table.
const EPOCHS_KEPT: usize = 4;

impl Store {
    /// Adopts a page of records from epochs after `absence_ms`. Returns whether there were any.
    pub(crate) fn adopt(&mut self, state_type: &StateType, absence_ms: u64) -> bool {
        if state_type.stops_counting_at_death() {
            return false;
        }
        let Some(table) = self.tables.get(state_type) else {
            return false;
        };
        let me = &self.config.me;
        let after = if table.entries() > SPENT_MAX {
            0
        } else {
            absence_ms
        };
        let own = table
            .summaries()
            .filter(|entry| entry.source == me && table.stays(me, entry.epoch) != 0);
        let earlier = own.filter(|entry| after < entry.epoch && entry.epoch < self.config.epoch);
        let mut earlier: Vec<_> = earlier.map(|entry| (entry.stored, entry.epoch)).collect();
        if earlier.len() <= EPOCHS_KEPT {
            return false;
        }
        // Merging all but the largest, not only the smallest, lets the next few restarts adopt
        // nothing.
        earlier.sort_unstable();
        let small = earlier.iter().take(earlier.len() - 1).enumerate();
        let small = small.filter(|(rank, (stored, _))| {
            *stored <= PAGE as usize || rank + EPOCHS_KEPT < earlier.len()
        });
        let records = small.flat_map(|(_, (_, epoch))| table.at(me, *epoch, 0, u64::MAX));
        let records = records
            .filter(|held| held.fate() == Fate::Stays)
            .take(PAGE as usize);
        let records: Vec<_> = records
            .map(|held| (held.key().to_owned(), held.to_record()))
            .collect();
        for (key, mut record) in records {
            record.proof = Bytes::new(); // the signature covers the dot
            self.write(state_type, &key, record, false, &mut Vec::new());
        }
        true
    }
}
