//! A table's version vector: the known dots and the floor of each source epoch, and their terms in
//! the digest.
//!
//! A *dot* identifies a write: its source, epoch and sequence number. The *floor* is the greatest
//! dot whose tombstone was collected.

use std::hash::Hasher as _;

use siphasher::sip::SipHasher13;

use super::{RecordTable, SourceEpoch};
use crate::NodeId;
use crate::proto::store::{dots::DotIndex, ranges::Ranges};
use crate::util::small_map::SmallMap;

/// The byte after the source's name in the hash of a record.
const RECORD_HASH_TAG: u8 = 1;
/// The byte after the source's name in the hash of a range.
const RANGE_HASH_TAG: u8 = 2;

/// A vector entry that has a floor.
pub(in super::super) struct EntryFloor<'a> {
    pub(in super::super) source: &'a NodeId,
    pub(in super::super) epoch: u64,
    pub(in super::super) known: &'a Ranges,
    pub(in super::super) floor: u64,
}

impl RecordTable {
    pub(in super::super) fn vector(&self) -> impl Iterator<Item = (&NodeId, u64, &Ranges)> {
        self.entry_indexes
            .values()
            .map(|index| &self.entries[*index as usize])
            .filter(|entry| !entry.known.is_empty())
            .map(|entry| (&entry.source, entry.epoch, &entry.known))
    }

    /// The number of vector entries, including empty ones.
    pub(in super::super) fn entry_count(&self) -> usize {
        self.entry_indexes.len()
    }

    pub(in super::super) fn has_entry(&self, source: &NodeId, epoch: u64) -> bool {
        self.entry(source, epoch).is_some()
    }

    /// Adds an entry even if the table is full. The table's first `shared_entries` are open to all
    /// sources; beyond those, each source may have `max_entries`.
    pub(in super::super) fn reserve_entry(
        &mut self,
        source: &NodeId,
        epoch: u64,
        shared_entries: usize,
        max_entries: usize,
    ) {
        let all_epochs = (source.clone(), 0)..=(source.clone(), u64::MAX);
        let reserved_count = self
            .entry_indexes
            .range(all_epochs)
            .filter(|(_, index)| **index as usize >= shared_entries)
            .count();

        if reserved_count < max_entries {
            self.ensure_entry(source, epoch);
        }
    }

    pub(super) fn entry(&self, source: &NodeId, epoch: u64) -> Option<&SourceEpoch> {
        let index = self.entry_indexes.get(&(source.clone(), epoch))?;
        self.entries.get(*index as usize)
    }

    pub(super) fn entry_mut(&mut self, source: &NodeId, epoch: u64) -> Option<&mut SourceEpoch> {
        let index = self.entry_indexes.get(&(source.clone(), epoch))?;
        self.entries.get_mut(*index as usize)
    }

    /// A source's entries, from `epoch` on.
    pub(super) fn entries_from(
        &self,
        source: &NodeId,
        epoch: u64,
    ) -> impl Iterator<Item = &SourceEpoch> {
        let epochs = (source.clone(), epoch)..=(source.clone(), u64::MAX);
        self.entry_indexes
            .range(epochs)
            .map(|(_, index)| &self.entries[*index as usize])
    }

    /// The index of a source epoch's entry, which is added if necessary.
    #[inline]
    pub(super) fn ensure_entry(&mut self, source: &NodeId, epoch: u64) -> u32 {
        // The records of a batch share one source epoch.
        if let Some(entry) = self.entries.get(self.cached_entry as usize)
            && (entry.epoch, &entry.source) == (epoch, source)
        {
            return self.cached_entry;
        }

        self.find_or_add_entry(source, epoch)
    }

    fn find_or_add_entry(&mut self, source: &NodeId, epoch: u64) -> u32 {
        let end_index = u32::try_from(self.entries.len()).expect("vector entries are bounded");
        let free_index = self.unused_entries.last().copied().unwrap_or(end_index);
        let key = (source.clone(), epoch);
        let index = *self.entry_indexes.entry(key).or_insert(free_index);

        let is_new = index == free_index;
        if is_new {
            let entry = SourceEpoch::new(source, epoch, self.hash_key);
            match self.unused_entries.pop() {
                Some(unused) => self.entries[unused as usize] = entry,
                None => self.entries.push(entry),
            }
        }

        self.cached_entry = index;
        index
    }

    pub(in super::super) fn ranges(&self, source: &NodeId, epoch: u64) -> Option<&Ranges> {
        self.entry(source, epoch)
            .map(|entry| &entry.known)
            .filter(|known| !known.is_empty())
    }

    /// The known dots of a source, from `epoch` on.
    pub(in super::super) fn known_from(
        &self,
        source: &NodeId,
        epoch: u64,
    ) -> impl Iterator<Item = (u64, &Ranges)> {
        self.entries_from(source, epoch)
            .map(|entry| (entry.epoch, &entry.known))
            .filter(|(_, known)| !known.is_empty())
    }

    /// The known dots and floor of each source epoch that has a floor.
    pub(in super::super) fn floors(&self) -> impl Iterator<Item = EntryFloor<'_>> {
        let entries = self.entries.iter().filter(|entry| entry.floor > 0);
        entries.map(|entry| EntryFloor {
            source: &entry.source,
            epoch: entry.epoch,
            known: &entry.known,
            floor: entry.floor,
        })
    }

    pub(in super::super) fn floor(&self, source: &NodeId, epoch: u64) -> u64 {
        self.entry(source, epoch).map_or(0, |entry| entry.floor)
    }

    pub(in super::super) fn permanent_hash(&self, source: &NodeId, epoch: u64) -> u64 {
        self.entry(source, epoch)
            .map_or(0, |entry| entry.permanent_hash)
    }

    /// Raises the floor, but not above the known dots.
    pub(in super::super) fn raise_floor(&mut self, source: &NodeId, epoch: u64, floor: u64) {
        let Some(entry) = self.entry_mut(source, epoch) else {
            return;
        };

        let max_known = entry.known.max().unwrap_or(0);
        entry.floor = entry.floor.max(floor.min(max_known));
    }

    /// Lets `insert` add dots to a source epoch.
    pub(in super::super) fn insert_dots<R>(
        &mut self,
        source: &NodeId,
        epoch: u64,
        insert: impl FnOnce(&mut DotInserter<'_>) -> R,
    ) -> R {
        let index = self.ensure_entry(source, epoch) as usize;
        let SourceEpoch { known, dots, .. } = &mut self.entries[index];

        self.cached_named_digest.take();

        let mut inserter = DotInserter {
            known,
            stored_count: dots.len(),
            hasher: RangeHasher::new(self.hash_key, source, epoch),
            digest: &mut self.digest,
            pending_range: None,
        };
        let result = insert(&mut inserter);
        inserter.flush_pending_range();
        result
    }

    pub(super) fn clear_dots(&mut self, source: &NodeId, epoch: u64) {
        let index = self.ensure_entry(source, epoch) as usize;
        let entry = &mut self.entries[index];
        entry.floor = 0;

        let known = std::mem::take(&mut entry.known);
        let hasher = RangeHasher::new(self.hash_key, source, epoch);
        for range in known.iter() {
            let hash = hasher.hash(range);
            self.cached_named_digest.take();
            self.digest = self.digest.wrapping_sub(hash);
        }
    }
}

impl SourceEpoch {
    fn new(source: &NodeId, epoch: u64, hash_key: (u64, u64)) -> Self {
        // Pad to whole words, so that hashing a record needs no unaligned shifts.
        let mut name = source.as_str().as_bytes().to_vec();
        name.push(RECORD_HASH_TAG);
        name.resize(name.len().next_multiple_of(size_of::<u64>()), 0);

        let (key0, key1) = hash_key;
        let mut hasher = SipHasher13::new_with_keys(key0, key1);
        hasher.write(&name);
        hasher.write(&epoch.to_le_bytes());

        Self {
            source: source.clone(),
            epoch,
            known: Ranges::default(),
            floor: 0,
            spent_ms: None,
            dots: DotIndex::default(),
            hasher,
            permanent_hash: 0,
            signers: SmallMap::new(),
        }
    }
}

/// Adds dots to a vector entry and updates the digest incrementally, at a cost independent of the
/// entry's size.
pub(in super::super) struct DotInserter<'a> {
    known: &'a mut Ranges,
    /// The number of stored records of the entry.
    pub(in super::super) stored_count: usize,
    hasher: RangeHasher<'a>,
    digest: &'a mut u64,
    /// The latest range, not yet in the digest, since most dots arrive in order and extend it.
    pending_range: Option<(u64, u64)>,
}

impl DotInserter<'_> {
    /// Whether all of `lo..=hi` is known.
    #[inline]
    pub(in super::super) fn contains(&self, lo: u64, hi: u64) -> bool {
        // Fast path for dots that arrive in order.
        // An empty set has no maximum, and `None` is less than any `Some`.
        if self.known.max() < Some(hi) {
            return false;
        }

        // Known dots without a gap form a single range.
        let [(first, last)] = self.known.touching(lo, hi) else {
            return false;
        };
        *first <= lo && hi <= *last
    }

    /// Adds `lo..=hi` unless that would exceed `max_ranges` ranges. Returns whether it did.
    #[inline]
    pub(in super::super) fn add(&mut self, lo: u64, hi: u64, max_ranges: usize) -> bool {
        // Most dots extend the latest range, which needs no hashing.
        if let Some((_, end)) = &mut self.pending_range
            && lo.checked_sub(1) == Some(*end)
            && self.known.extend_last(*end, hi)
        {
            *end = hi;
            return true;
        }

        self.add_separate_range(lo, hi, max_ranges)
    }

    /// Adds a range that does not continue the latest one.
    fn add_separate_range(&mut self, lo: u64, hi: u64, max_ranges: usize) -> bool {
        // The new range replaces those that it touches.
        let touching = self.known.touching(lo, hi);
        let new_range_count = self.known.len() + 1 - touching.len();
        if new_range_count > max_ranges {
            return false;
        }

        let mut replaced_hash = 0_u64;
        for range in touching {
            if self.pending_range == Some(*range) {
                self.pending_range = None; // not in the digest yet
            } else {
                replaced_hash = replaced_hash.wrapping_add(self.hasher.hash(*range));
            }
        }
        *self.digest = self.digest.wrapping_sub(replaced_hash);

        self.flush_pending_range();
        let merged_range = self.known.insert_range(lo, hi);
        self.pending_range = Some(merged_range);
        true
    }

    fn flush_pending_range(&mut self) {
        if let Some(range) = self.pending_range.take() {
            *self.digest = self.digest.wrapping_add(self.hasher.hash(range));
        }
    }
}

/// Hashes the ranges of one vector entry.
pub(super) struct RangeHasher<'a> {
    hash_key: (u64, u64),
    source: &'a NodeId,
    epoch: u64,
}

impl<'a> RangeHasher<'a> {
    pub(super) fn new(hash_key: (u64, u64), source: &'a NodeId, epoch: u64) -> Self {
        Self {
            hash_key,
            source,
            epoch,
        }
    }

    /// A range's term in the digest.
    pub(super) fn hash(&self, (lo, hi): (u64, u64)) -> u64 {
        let (key0, key1) = self.hash_key;
        let mut hasher = SipHasher13::new_with_keys(key0, key1);
        hasher.write(self.source.as_str().as_bytes());
        hasher.write_u8(RANGE_HASH_TAG);
        hasher.write(&self.epoch.to_le_bytes());
        hasher.write([lo, hi].map(u64::to_le_bytes).as_flattened());
        hasher.finish()
    }
}
