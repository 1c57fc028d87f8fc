//! A table whose vector has only the dots of records that this node has verified itself. A *dot*
//! identifies a write: its source, epoch and sequence number.
//!
//! Such vectors differ between nodes that store the same records, so the digest covers the records
//! and tombstones instead.

use std::hash::Hasher as _;

use super::{Lifetime, RecordTable, SourceEpoch};

/// The ranges that an entry may have beyond one for each stored record. Far below `RANGES_MAX`, at
/// which records are refused.
const SPARE_RANGES: usize = 1_024;

impl RecordTable {
    /// Restricts an empty table's vector to verified dots.
    pub(in super::super) fn set_verified_only(&mut self) {
        self.records_digest = Some(0);
    }

    pub(in super::super) fn is_verified_only(&self) -> bool {
        self.records_digest.is_some()
    }

    /// Adds a stored record to the digest, or removes it. A record that expires has the same term
    /// before and after.
    #[cold]
    pub(super) fn toggle_in_digest(&mut self, slot: u32) {
        let Some(stored) = self.record_in_slot(slot) else {
            return;
        };

        let term = if stored.lifetime() == Lifetime::Permanent {
            stored.hash()
        } else {
            let fields = [stored.seq(), stored.version()].map(u64::to_le_bytes);
            let mut hasher = stored.entry.hasher;
            hasher.write(fields.as_flattened());
            hasher.hash(stored.key_bytes())
        };

        self.records_digest = self.records_digest.map(|digest| digest ^ term);
    }

    /// Forgets the superseded dots of entries with many gaps. Such a table accepts no dots from a
    /// peer's vector, so the gaps would never close.
    pub(in super::super) fn forget_scattered_dots(&mut self) {
        if !self.is_verified_only() {
            return;
        }

        let scattered_entries: Vec<_> = self
            .entries
            .iter()
            .filter(|entry| entry.known.len() > entry.dots.len() + SPARE_RANGES)
            .map(SourceEpoch::key)
            .collect();

        for (source, epoch) in scattered_entries {
            let stored_seqs: Vec<_> = self
                .records_in_epoch(&source, epoch)
                .map(|stored| stored.seq())
                .collect();

            self.clear_dots(&source, epoch);
            let max_ranges = usize::MAX;
            for seq in stored_seqs {
                self.insert_dots(&source, epoch, |inserter| {
                    inserter.add(seq, seq, max_ranges)
                });
            }
        }
    }
}
