//! One type's records with their indexes, version vector, deadlines and digest. The store validates
//! all input.
//!
//! This file stores and indexes records. `record` has their forms, `vector` and `entries` the
//! version vector, and `signers` the proofs. `verified_dots` is for enforced orders, and `unsaved`
//! for the state file.
//!
//! A *dot* identifies a write: its source, epoch and sequence number. A *slot* is the position of a
//! record in the table.

#[cfg(any(test, feature = "test-hooks"))]
mod check;
mod entries;
mod record;
mod signers;
mod unsaved;
mod vector;
mod verified_dots;

use std::collections::{BTreeMap, BTreeSet};
use std::{hash::Hasher as _, sync::OnceLock, time::Duration};

use siphasher::sip::SipHasher13;

pub(super) use self::{
    entries::EntrySummary,
    record::{Incoming, OwnedRecord, RecordRef},
};
pub(crate) use self::{
    signers::signer_of,
    unsaved::{EntryState, EntryStates, TableSlice},
};
use super::slots::{Lifetime, RecordHead, SlotRef, Slots};
use super::{StoreOutcome, dots::DotIndex, index::Index};
use crate::NodeId;
use crate::proto::{Time, store::ranges::Ranges};
use crate::util::small_map::SmallMap;

/// The number of keys of a batch that decide whether its stored records are prefetched.
const SAMPLED_KEYS: usize = 2;
/// Separates the source from the key in a hash. This byte never occurs in UTF-8.
const KEY_SEPARATOR: u8 = 0xff;

/// A version vector: the known dots of each source and epoch.
pub type Vector = BTreeMap<(NodeId, u64), Ranges>;

/// The hash of each block of stored records, by source and epoch.
pub(crate) type BlockHashes = BTreeMap<(NodeId, u64), BTreeMap<u64, u64>>;

/// The amount that is stored of one type.
#[derive(Clone, Copy, Debug, Default)]
pub struct TypeSize {
    pub records: usize,
    pub tombstones: usize,
    /// The bytes of the keys and values of both.
    pub bytes: usize,
}

/// The known dots and stored records of one epoch of a source.
#[derive(Clone, Debug)]
pub(super) struct SourceEpoch {
    source: NodeId,
    epoch: u64,
    /// The dots in the version vector, whether or not their records are still stored.
    known: Ranges,
    /// The greatest dot whose tombstone was collected, here or by a peer; 0 if none. A node that is
    /// missing a dot up to the floor may still store a deleted record.
    floor: u64,
    /// The wall time since which the entry is spent: its epoch has ended, and it has no records.
    spent_ms: Option<u64>,
    /// The dots of the stored records and tombstones.
    dots: DotIndex,
    /// The common prefix of the record hashes.
    hasher: SipHasher13,
    /// Invariant: the sum of the hashes of the records with `Lifetime::Permanent`.
    permanent_hash: u64,
    /// The number of stored records per signing chain.
    signers: SmallMap<u64, u32>,
}

#[derive(Clone, Debug)]
pub(super) struct RecordTable {
    /// Whether each source has its own record under a key.
    per_node: bool,
    hash_key: (u64, u64),
    /// Secret, unlike `hash_key`, to prevent hash flooding.
    index_key: (u64, u64),
    slots: Slots,
    /// By key, and also by source for a per-node type.
    index: Index,
    entries: Vec<SourceEpoch>,
    /// The index of each source epoch.
    entry_indexes: BTreeMap<(NodeId, u64), u32>,
    /// The indexes of removed entries, which are empty and can be reused.
    unused_entries: Vec<u32>,
    /// Caches the last lookup in `entry_indexes`.
    cached_entry: u32,
    /// Slots by deadline, like `tombstones`.
    expiries: BTreeSet<(Time, u32)>,
    tombstones: BTreeSet<(Time, u32)>,
    /// By slot, whether it has a tombstone that an expiry has left at this node.
    has_expired: Vec<bool>,
    /// Invariant: the sum of the hashes of the vector's ranges and of the records with
    /// `Lifetime::Permanent`. Other records expire at different times on each node, so only their
    /// dots count.
    digest: u64,
    /// Replaces `digest` in a table whose vector has only verified dots. Invariant: the XOR of a
    /// term for each record and tombstone.
    records_digest: Option<u64>,
    /// Invariant: the sum of the block hashes of the leases, which are the records with
    /// `Lifetime::Expires`.
    lease_hash: u64,
    /// Caches `named_digest`. Invariant: emptied whenever `digest` changes.
    cached_named_digest: OnceLock<u64>,
    live_count: usize,
    /// Invariant: the sum of the lengths of all keys and values.
    bytes: usize,
    /// Invariant: the part of `bytes` that belongs to tombstones.
    tombstone_bytes: usize,
    /// `None` unless the node saves its records.
    unsaved: Option<Box<unsaved::UnsavedChanges>>,
}

impl RecordTable {
    pub(super) fn new(per_node: bool, hash_key: (u64, u64), index_key: (u64, u64)) -> Self {
        Self {
            per_node,
            hash_key,
            index_key,
            slots: Slots::default(),
            index: Index::default(),
            entries: Vec::new(),
            entry_indexes: BTreeMap::new(),
            unused_entries: Vec::new(),
            cached_entry: 0,
            expiries: BTreeSet::new(),
            tombstones: BTreeSet::new(),
            has_expired: Vec::new(),
            digest: 0,
            records_digest: None,
            lease_hash: 0,
            cached_named_digest: OnceLock::new(),
            live_count: 0,
            bytes: 0,
            tombstone_bytes: 0,
            unsaved: None,
        }
    }

    pub(super) fn digest(&self) -> u64 {
        self.records_digest.unwrap_or(self.digest)
    }

    pub(super) fn lease_hash(&self) -> u64 {
        self.lease_hash
    }

    /// The digest hashed with the name of this table's type. Cached, since every ping and ack needs
    /// it.
    pub(super) fn named_digest(&self, name: &str) -> u64 {
        let digest = *self
            .cached_named_digest
            .get_or_init(|| self.hash_digest_with(name));
        debug_assert_eq!(digest, self.hash_digest_with(name));
        digest
    }

    fn hash_digest_with(&self, name: &str) -> u64 {
        let (key0, key1) = self.hash_key;
        let mut hasher = SipHasher13::new_with_keys(key0, key1);
        hasher.write(name.as_bytes());
        hasher.write(&self.digest().to_le_bytes());
        hasher.finish()
    }

    pub(super) fn live_count(&self) -> usize {
        self.live_count
    }

    pub(super) fn tombstone_bytes(&self) -> usize {
        self.tombstone_bytes
    }

    pub(super) fn size(&self) -> TypeSize {
        TypeSize {
            records: self.live_count,
            tombstones: self.tombstones.len(),
            bytes: self.bytes,
        }
    }
}

/// The fields by which two records under one key are compared, in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Content<'a> {
    version: u64,
    source: &'a NodeId,
    is_deleted: bool,
    value: &'a [u8],
}

/// Records.
impl RecordTable {
    /// Whether `incoming` replaces `stored`. Both orders are total, so every node keeps the same
    /// record whatever the order of arrival.
    pub(super) fn wins(per_node: bool, incoming: &Incoming<'_>, stored: RecordRef<'_>) -> bool {
        let Incoming {
            source,
            epoch,
            head,
            value,
            ..
        } = *incoming;

        // Timestamps are ignored: versions follow the wall clock but never fall behind what their
        // writer has seen.
        let new_dot = (epoch, head.seq);
        let new_content = Content {
            version: head.version,
            source,
            is_deleted: incoming.is_deleted(),
            value,
        };
        let new_expires = matches!(head.lifetime, Lifetime::Expires(_));

        let old_dot = (stored.epoch(), stored.seq());
        let old_content = Content {
            version: stored.version(),
            source: stored.source(),
            is_deleted: stored.is_deleted(),
            value: stored.value(),
        };
        let old_expires = matches!(stored.lifetime(), Lifetime::Expires(_));

        // A per-node record has one writer, so its dot decides first. For a shared one the version
        // does. The later fields break ties: a reused dot, one value under two dots, one write with
        // and without an expiry.
        if per_node {
            (new_dot, new_content, new_expires) > (old_dot, old_content, old_expires)
        } else {
            (new_content, new_dot, new_expires) > (old_content, old_dot, old_expires)
        }
    }

    /// Stores a record if it wins, given the hash of its key. With `wants_old`, also returns the
    /// replaced record.
    #[inline]
    pub(super) fn insert(
        &mut self,
        hash: u32,
        record: &Incoming<'_>,
        wants_old: bool,
    ) -> Option<(StoreOutcome, Option<OwnedRecord>)> {
        let Incoming {
            key,
            source,
            epoch,
            head,
            value,
            proof,
        } = *record;

        if let Some(slot) = self.find_with_hash(hash, key, source) {
            return self.replace(slot, record, wants_old);
        }

        let entry = self.ensure_entry(source, epoch);
        let slot = self.slots.insert(key, value, proof, entry, head);
        self.index.insert(hash, slot);
        self.add_to_indexes(slot, entry, record);
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.on_added(slot, entry, head.seq);
        }

        let outcome = StoreOutcome {
            slot,
            is_new: true,
            has_changed: true,
        };
        Some((outcome, None))
    }

    fn replace(
        &mut self,
        slot: u32,
        record: &Incoming<'_>,
        wants_old: bool,
    ) -> Option<(StoreOutcome, Option<OwnedRecord>)> {
        let stored = self.record_in_slot(slot)?;
        if !Self::wins(self.per_node, record, stored) {
            return None;
        }

        let has_changed = !stored.has_same_content(record);
        let old = wants_old.then(|| stored.to_record());

        let entry = self.ensure_entry(record.source, record.epoch);
        self.overwrite(slot, entry, record);

        let outcome = StoreOutcome {
            slot,
            is_new: false,
            has_changed,
        };
        Some((outcome, old))
    }

    /// Replaces the record in a slot, and updates the indexes.
    #[inline]
    fn overwrite(&mut self, slot: u32, entry: u32, record: &Incoming<'_>) {
        self.remove_from_indexes(slot);

        self.slots.put(
            slot,
            record.key,
            record.value,
            record.proof,
            entry,
            record.head,
        );
        self.add_to_indexes(slot, entry, record);
    }

    /// Removes a record without leaving a tombstone.
    pub(super) fn remove(&mut self, slot: u32) -> Option<OwnedRecord> {
        let stored = self.record_in_slot(slot)?;
        let record = stored.to_record();
        let hash = self.key_hash(stored.key(), stored.source());

        self.remove_from_indexes(slot);
        self.slots.remove(slot);
        self.index.remove(hash, slot);

        if self.slots.are_worth_releasing() {
            // Releases the memory after a burst.
            self.slots = Slots::default();
            self.index = Index::default();
        }

        Some(record)
    }

    /// Removes a page of records that `should_keep` rejects and returns the start of the next. The
    /// last page also clears their vector entries.
    pub(super) fn drop_page(
        &mut self,
        first_slot: u32,
        page_len: u32,
        should_keep: impl Fn(&NodeId, u64) -> bool,
    ) -> Option<u32> {
        let end = first_slot.saturating_add(page_len);
        let page: Vec<_> = self
            .records_from(first_slot)
            .take_while(|(slot, _)| *slot < end)
            .collect();
        let rejected_slots: Vec<_> = page
            .iter()
            .filter(|(_, stored)| !should_keep(stored.source(), stored.epoch()))
            .map(|(slot, _)| *slot)
            .collect();
        for slot in rejected_slots {
            self.remove(slot);
        }

        if let Some((next_slot, _)) = self.records_from(end).next() {
            return Some(next_slot);
        }

        let rejected_entries: Vec<_> = self
            .entry_indexes
            .keys()
            .filter(|(source, epoch)| !should_keep(source, *epoch))
            .cloned()
            .collect();
        for (source, epoch) in rejected_entries {
            self.remove_entry(&source, epoch);
        }

        None
    }

    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.expiries.first().map(|(expires_at, _)| *expires_at)
    }

    /// Turns the next expired record into a tombstone that is kept for `tombstone_ttl`, and returns
    /// the key and record.
    pub(super) fn expire_next(
        &mut self,
        now: Time,
        tombstone_ttl: Duration,
    ) -> Option<(String, OwnedRecord)> {
        let &(expires_at, slot) = self.expiries.first()?;
        if expires_at > now {
            return None;
        }

        let stored = self.record_in_slot(slot)?;
        let key = stored.key().to_owned();
        let record = stored.to_record();

        let head = RecordHead {
            lifetime: Lifetime::Tombstone(now + tombstone_ttl),
            ..record.head
        };
        // The proof stays, since it attests the expiry time.
        let tombstone = Incoming {
            head,
            value: &[],
            ..record.with_key(&key)
        };
        self.rewrite(slot, &tombstone);

        let index = slot as usize;
        if self.has_expired.len() <= index {
            self.has_expired.resize(index + 1, false);
        }
        self.has_expired[index] = true;

        Some((key, record))
    }

    /// Changes when a record expires. Returns `false` if it has expired already.
    pub(super) fn move_expiry(&mut self, slot: u32, expires_at: Time) -> bool {
        let stored = self.record_in_slot(slot);
        let Some(stored) = stored.filter(|stored| !stored.is_deleted()) else {
            return false;
        };

        let key = stored.key().to_owned();
        let mut record = stored.to_record();
        record.head.lifetime = Lifetime::Expires(expires_at);
        self.rewrite(slot, &record.with_key(&key));
        true
    }

    /// Replaces a stored record with another form of it, under the same key and dot.
    fn rewrite(&mut self, slot: u32, record: &Incoming<'_>) {
        let Some(entry) = self.slots.get(slot).map(SlotRef::entry) else {
            return;
        };

        self.overwrite(slot, entry, record);
    }

    /// The slots of the tombstones.
    pub(super) fn tombstones(&self) -> impl ExactSizeIterator<Item = u32> {
        self.tombstones.iter().map(|(_, slot)| *slot)
    }

    /// Keeps the next due tombstone until `until`, if it is that of a removal that was written
    /// after the wall time `written_after_ms`. Returns whether it is.
    pub(super) fn hold_next_removal(
        &mut self,
        now: Time,
        until: Time,
        written_after_ms: u64,
    ) -> bool {
        let Some(&(collect_at, slot)) = self.tombstones.first() else {
            return false;
        };
        if collect_at > now || self.has_expired.get(slot as usize) == Some(&true) {
            return false;
        }

        let stored = self.record_in_slot(slot);
        let Some(stored) = stored.filter(|stored| stored.timestamp_ms() > written_after_ms) else {
            return false;
        };

        let key = stored.key().to_owned();
        let mut record = stored.to_record();
        record.head.lifetime = Lifetime::Tombstone(until);
        self.rewrite(slot, &record.with_key(&key));
        true
    }

    /// Removes the next due tombstone and raises the floor. Returns whether there was one.
    pub(super) fn collect_next_tombstone(&mut self, now: Time) -> bool {
        let Some(&(collect_at, slot)) = self.tombstones.first() else {
            return false;
        };
        collect_at <= now && self.collect_tombstone(slot)
    }

    /// Removes the tombstone that is due first, even if it is not due yet.
    pub(super) fn collect_first_tombstone(&mut self) -> bool {
        let first = self.tombstones.first().copied();
        first.is_some_and(|(_, slot)| self.collect_tombstone(slot))
    }

    fn collect_tombstone(&mut self, slot: u32) -> bool {
        let Some(tombstone) = self.remove(slot) else {
            return false;
        };

        self.raise_floor(&tombstone.source, tombstone.epoch, tombstone.head.seq);
        true
    }

    /// Drops up to `max_records` records by dot, and with `with_tombstones` tombstones too. Returns
    /// the live records and the dot to resume at.
    pub(super) fn drop_page_by_dot(
        &mut self,
        (source, epoch): (&NodeId, u64),
        (lo, hi): (u64, u64),
        with_tombstones: bool,
        max_records: usize,
    ) -> (Vec<(String, OwnedRecord)>, Option<u64>) {
        let page: Vec<_> = self
            .records_in_range(source, epoch, lo, hi)
            .take(max_records)
            .collect();
        // A full page may have left records out, unless it reaches the end of the range.
        let resume_seq = match page.last() {
            Some(last) if page.len() == max_records && last.seq() < hi => Some(last.seq() + 1),
            _ => None,
        };

        let keys: Vec<_> = page
            .iter()
            .filter(|stored| with_tombstones || !stored.is_deleted())
            .map(|stored| stored.key().to_owned())
            .collect();

        let mut live_records = Vec::new();
        for key in keys {
            let Some(slot) = self.find(&key, source) else {
                continue;
            };
            let Some(record) = self.remove(slot) else {
                continue;
            };

            if !record.is_deleted() {
                live_records.push((key, record));
            }
        }

        (live_records, resume_seq)
    }

    #[inline]
    pub(super) fn key_hash(&self, key: &str, source: &NodeId) -> u32 {
        let (key0, key1) = self.index_key;
        let mut hasher = SipHasher13::new_with_keys(key0, key1);
        if self.per_node {
            hasher.write(source.as_str().as_bytes());
            hasher.write_u8(KEY_SEPARATOR);
        }

        let hash = hasher.hash(key.as_bytes());
        (hash >> u32::BITS) as u32
    }

    /// Prefetches the index entries of these keys, so that their cache misses overlap. Returns the
    /// keys' hashes.
    pub(super) fn prefetch<'a>(
        &self,
        keys: impl Iterator<Item = &'a str>,
        source: &NodeId,
    ) -> Vec<u32> {
        let hashes: Vec<_> = keys.map(|key| self.key_hash(key, source)).collect();
        self.index.prefetch(&hashes);

        // A joining node's keys are all new, and looking for their records would only probe the
        // index twice.
        let slot_of = |hash: &u32| self.index.find(*hash, |_| true);
        let mut sample = hashes.iter().take(SAMPLED_KEYS);
        if sample.all(|hash| slot_of(hash).is_none()) {
            return hashes;
        }

        let slots: Vec<_> = hashes.iter().filter_map(slot_of).collect();
        let records: Vec<_> = slots
            .into_iter()
            .filter_map(|slot| self.slots.get(slot))
            .collect();

        // The count is meaningless. Computing it loads the first byte of each key.
        let count = records
            .into_iter()
            .filter(|stored| stored.key_bytes().first() == Some(&0))
            .count();
        std::hint::black_box(count);

        hashes
    }

    /// The slot of a key.
    pub(super) fn find(&self, key: &str, source: &NodeId) -> Option<u32> {
        self.find_with_hash(self.key_hash(key, source), key, source)
    }

    /// The slot of a key, if its record has this dot.
    pub(super) fn find_dot(&self, key: &str, dot: (&NodeId, u64, u64)) -> Option<u32> {
        let (source, ..) = dot;
        let slot = self.find(key, source)?;
        let stored = self.record_in_slot(slot)?;
        (stored.dot() == dot).then_some(slot)
    }

    #[inline]
    fn find_with_hash(&self, hash: u32, key: &str, source: &NodeId) -> Option<u32> {
        self.index.find(hash, |slot| {
            let Some(stored) = self.record_in_slot(slot) else {
                return false;
            };
            // In a per-node table, the source is part of the key.
            stored.key_bytes() == key.as_bytes() && (!self.per_node || stored.source() == source)
        })
    }

    #[inline]
    pub(super) fn record_in_slot(&self, slot: u32) -> Option<RecordRef<'_>> {
        let stored = self.slots.get(slot)?;
        Some(self.with_entry(stored))
    }

    #[inline]
    fn with_entry<'a>(&'a self, slot: SlotRef<'a>) -> RecordRef<'a> {
        RecordRef {
            entry: &self.entries[slot.entry() as usize],
            slot,
        }
    }

    /// The record that a record of `source` under `key` would have to beat.
    pub(super) fn get(&self, key: &str, source: &NodeId) -> Option<RecordRef<'_>> {
        let slot = self.find(key, source)?;
        self.record_in_slot(slot)
    }

    /// The records from `first_slot` on, with their slots.
    pub(super) fn records_from(
        &self,
        first_slot: u32,
    ) -> impl Iterator<Item = (u32, RecordRef<'_>)> {
        self.slots
            .iter_from(first_slot)
            .map(|(slot, stored)| (slot, self.with_entry(stored)))
    }

    /// All records of a source's epoch, in the order of their dots.
    #[inline]
    pub(super) fn records_in_epoch(
        &self,
        source: &NodeId,
        epoch: u64,
    ) -> impl Iterator<Item = RecordRef<'_>> {
        self.records_in_range(source, epoch, 0, u64::MAX)
    }

    /// The records of a source's epoch with these dots, in their order.
    pub(super) fn records_in_range(
        &self,
        source: &NodeId,
        epoch: u64,
        lo: u64,
        hi: u64,
    ) -> impl Iterator<Item = RecordRef<'_>> {
        self.entry(source, epoch)
            .into_iter()
            .flat_map(move |entry| entry.dots.range(lo, hi))
            .filter_map(|(_, slot)| self.record_in_slot(slot))
    }

    pub(super) fn stored_dots(&self) -> Vector {
        self.entries_with_records()
            .map(|entry| (entry.key(), entry.stored_dots()))
            .collect()
    }

    pub(super) fn block_hashes(&self) -> BlockHashes {
        self.entries_with_records()
            .map(|entry| (entry.key(), entry.dots.block_hashes().collect()))
            .collect()
    }

    fn entries_with_records(&self) -> impl Iterator<Item = &SourceEpoch> {
        self.entries.iter().filter(|entry| entry.dots.len() > 0)
    }

    /// A source's records in all epochs.
    pub(super) fn records_by_source(&self, source: &NodeId) -> impl Iterator<Item = RecordRef<'_>> {
        self.entries_from(source, 0)
            .flat_map(|entry| entry.dots.range(0, u64::MAX))
            .filter_map(|(_, slot)| self.record_in_slot(slot))
    }

    /// Adds a record that has just been stored to the indexes by dot, expiry and signer, and to the
    /// hashes.
    #[inline]
    fn add_to_indexes(&mut self, slot: u32, entry: u32, record: &Incoming<'_>) {
        if self.records_digest.is_some() {
            self.toggle_in_digest(slot);
        }

        let RecordHead {
            seq,
            version,
            lifetime,
            ..
        } = record.head;

        let entry = &mut self.entries[entry as usize];
        let hash = entry.record_hash(seq, version, record.key.as_bytes(), record.value);
        let (digest_term, block_term) = hash_terms(hash, lifetime);

        entry.dots.insert(seq, slot, block_term);
        entry.permanent_hash = entry.permanent_hash.wrapping_add(digest_term);

        if let Some(signer) = signer_of(record.proof) {
            *entry.signers.entry(signer).or_default() += 1;
        }

        if let Some((deadlines, deadline)) = self.deadlines(lifetime) {
            deadlines.insert((deadline, slot));
        }

        self.bytes += record.key.len() + record.value.len();
        if record.is_deleted() {
            self.tombstone_bytes += record.key.len();
        } else {
            self.live_count += 1;
        }
        if matches!(lifetime, Lifetime::Expires(_)) {
            self.lease_hash = self.lease_hash.wrapping_add(block_term);
        }

        self.cached_named_digest.take();
        self.digest = self.digest.wrapping_add(digest_term);
    }

    fn remove_from_indexes(&mut self, slot: u32) {
        if let Some(has_expired) = self.has_expired.get_mut(slot as usize) {
            *has_expired = false;
        }
        if self.records_digest.is_some() {
            self.toggle_in_digest(slot);
        }

        let Some(stored) = self.record_in_slot(slot) else {
            return;
        };

        let RecordHead { seq, lifetime, .. } = stored.head();
        let (digest_term, block_term) = hash_terms(stored.hash(), lifetime);
        let signer = signer_of(stored.proof());
        let entry_index = stored.entry();
        let key_len = stored.key_bytes().len();
        self.bytes -= key_len + stored.value().len();

        if let Some(unsaved) = &mut self.unsaved {
            unsaved.on_replaced(slot, entry_index, seq);
        }

        let entry = &mut self.entries[entry_index as usize];
        entry.dots.remove(seq, slot, block_term);
        entry.permanent_hash = entry.permanent_hash.wrapping_sub(digest_term);

        if let Some(signer) = signer {
            let count = entry.signers.entry(signer).or_default();
            *count -= 1;
            if *count == 0 {
                entry.signers.remove(&signer);
            }
        }

        if let Some((deadlines, deadline)) = self.deadlines(lifetime) {
            deadlines.remove(&(deadline, slot));
        }

        if matches!(lifetime, Lifetime::Tombstone(_)) {
            self.tombstone_bytes -= key_len;
        } else {
            self.live_count -= 1;
        }
        if matches!(lifetime, Lifetime::Expires(_)) {
            self.lease_hash = self.lease_hash.wrapping_sub(block_term);
        }

        self.cached_named_digest.take();
        self.digest = self.digest.wrapping_sub(digest_term);
    }

    /// The set that tracks the deadlines of this kind of lifetime, and the lifetime's deadline.
    fn deadlines(&mut self, lifetime: Lifetime) -> Option<(&mut BTreeSet<(Time, u32)>, Time)> {
        match lifetime {
            Lifetime::Permanent => None,
            Lifetime::Expires(deadline) => Some((&mut self.expiries, deadline)),
            Lifetime::Tombstone(deadline) => Some((&mut self.tombstones, deadline)),
        }
    }
}

impl SourceEpoch {
    fn key(&self) -> (NodeId, u64) {
        (self.source.clone(), self.epoch)
    }

    fn stored_dots(&self) -> Ranges {
        self.dots.range(0, u64::MAX).map(|(seq, _)| seq).collect()
    }

    fn record_hash(&self, seq: u64, version: u64, key: &[u8], value: &[u8]) -> u64 {
        let mut hasher = self.hasher;
        for field in [seq, version, key.len() as u64] {
            hasher.write_u64(field.to_le());
        }
        hasher.write(key);
        hasher.hash(value)
    }
}

/// A record's terms in the digest and in its block hash. The latter is inverted for an expiring
/// record, so that it differs for one write with and without expiry.
fn hash_terms(hash: u64, lifetime: Lifetime) -> (u64, u64) {
    match lifetime {
        Lifetime::Permanent => (hash, hash),
        Lifetime::Expires(_) => (0, !hash),
        Lifetime::Tombstone(_) => (0, hash),
    }
}
