//! A table whose vector has only the dots of records that this node has verified itself.
//!
//! Such vectors differ between nodes that hold the same records, so the digest covers the records
//! and tombstones instead.

use std::hash::Hasher as _;

use super::{Fate, RecordTable};

/// The ranges that an entry may have beyond one for each stored record. Far below `RANGES_MAX`, at
/// which records are refused.
const SPARE_RANGES: usize = 1_024;

impl RecordTable {
    /// Makes an empty table first-hand.
    pub(in super::super) fn set_first_hand(&mut self) {
        self.held_digest = Some(0);
    }

    pub(in super::super) fn is_first_hand(&self) -> bool {
        self.held_digest.is_some()
    }

    /// Adds a stored record to the digest, or removes it. A record that expires has the same term
    /// before and after.
    #[cold]
    pub(super) fn toggle_held(&mut self, slot: u32) {
        let Some(stored) = self.at_number(slot) else {
            return;
        };
        let term = if stored.fate() == Fate::Stays {
            stored.hash()
        } else {
            let mut hasher = stored.entry.hasher;
            hasher.write(
                [stored.seq(), stored.version()]
                    .map(u64::to_le_bytes)
                    .as_flattened(),
            );
            hasher.hash(stored.key_bytes())
        };
        self.held_digest = self.held_digest.map(|digest| digest ^ term);
    }

    /// Forgets the superseded dots of entries with many gaps, since no coverage ever closes those.
    pub(in super::super) fn forget_scattered_dots(&mut self) {
        if !self.is_first_hand() {
            return;
        }
        let scattered = self
            .entries
            .iter()
            .filter(|entry| entry.known.len() > entry.dots.len() + SPARE_RANGES);
        let scattered: Vec<_> = scattered
            .map(|entry| (entry.source.clone(), entry.epoch))
            .collect();
        for (source, epoch) in scattered {
            let held: Vec<_> = self
                .at(&source, epoch, 0, u64::MAX)
                .map(|held| held.seq())
                .collect();
            self.unlearn(&source, epoch);
            for seq in held {
                self.learn(&source, epoch, |known| known.add(seq, seq, usize::MAX));
            }
        }
    }
}
