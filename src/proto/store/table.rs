//! One type's records with their indexes, version vector, deadlines and digest. The store validates all input.

#[cfg(any(test, feature = "fuzzing"))]
mod check;
mod entries;
mod signers;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hasher as _,
    sync::OnceLock,
    time::Duration,
};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

pub(super) use self::{entries::EntrySummary, signers::signer_of};
use super::{
    RECORD_OVERHEAD, Taken,
    dots::{DotIndex, block_of},
    index::Index,
    slots::{Fate, RecordHead, Slots, Stored},
};
use crate::{
    NodeId, StateType, SyncableState, Value,
    proto::{Time, store::ranges::Ranges, time::wall_time},
};

/// Records up to this size are hashed from a single stack buffer.
const HASHED_AT_ONCE: usize = 128;
/// The keys of a batch that decide whether its stored records are prefetched.
const SAMPLED: usize = 2;

/// A version vector: the known dots of each source and epoch.
pub(crate) type Vector = BTreeMap<(NodeId, u64), Ranges>;

/// The hash of each block of stored records, by source and epoch.
pub(crate) type BlockSums = BTreeMap<(NodeId, u64), BTreeMap<u64, u64>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OwnedRecord {
    pub(super) source: NodeId,
    pub(super) epoch: u64,
    pub(super) head: RecordHead,
    /// Empty if it is a tombstone.
    pub(super) value: Bytes,
    /// The writer's signature; empty for unsigned types, and for a local record until it is sent.
    pub(super) proof: Bytes,
}

/// A borrowed record to be stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Incoming<'a> {
    pub(super) key: &'a str,
    pub(super) source: &'a NodeId,
    pub(super) epoch: u64,
    pub(super) head: RecordHead,
    pub(super) value: &'a [u8],
    pub(super) proof: &'a [u8],
}

/// A reference to a stored record.
#[derive(Clone, Copy)]
pub(super) struct RecordRef<'a> {
    entry: &'a SourceEpoch,
    slot: Stored<'a>,
}

/// The known dots and stored records of one epoch of a source.
#[derive(Clone, Debug)]
pub(super) struct SourceEpoch {
    source: NodeId,
    epoch: u64,
    known: Ranges,
    /// The greatest dot whose tombstone was collected, here or by a peer; 0 if none. A node that lacks a dot up to the
    /// floor may still store a deleted record.
    floor: u64,
    /// The wall time since which the epoch has ended and nothing of it is stored.
    spent_ms: Option<u64>,
    dots: DotIndex,
    /// The common prefix of the record hashes.
    hasher: SipHasher13,
    /// Invariant: the sum of the hashes of the records with `Fate::Stays`.
    stays: u64,
    /// The number of stored records per signing chain.
    signers: BTreeMap<u64, u32>,
}

#[derive(Clone, Debug)]
pub(super) struct RecordTable {
    per_node: bool,
    hash_key: (u64, u64),
    /// Secret, unlike `hash_key`, to prevent hash flooding.
    index_key: (u64, u64),
    slots: Slots,
    /// By key, and also by source for a per-node type.
    index: Index,
    entries: Vec<SourceEpoch>,
    /// The index of each source epoch.
    numbers: BTreeMap<(NodeId, u64), u32>,
    /// The indexes of removed entries, which are empty and wait to be used again.
    unused: Vec<u32>,
    /// Caches the last lookup in `numbers`.
    latest: u32,
    /// Slots by deadline, like `tombstones`.
    expiries: BTreeSet<(Time, u32)>,
    tombstones: BTreeSet<(Time, u32)>,
    /// Invariant: the sum of the hashes of the vector's ranges and of the records with `Fate::Stays`. Other records end
    /// at different moments on each node, so only their dots count.
    digest: u64,
    /// Invariant: the sum of the block hashes of the records with `Fate::Ends`.
    leases: u64,
    /// Caches `named_digest`. Invariant: emptied whenever `digest` changes.
    named: OnceLock<u64>,
    live: usize,
}

impl OwnedRecord {
    pub(super) fn is_deleted(&self) -> bool {
        matches!(self.head.fate, Fate::Ended(_))
    }

    pub(super) fn to_state(&self, state_type: &StateType, key: &str) -> SyncableState {
        self.under(key).to_state(state_type, || self.value.clone())
    }

    pub(super) fn under<'a>(&'a self, key: &'a str) -> Incoming<'a> {
        let Self { source, epoch, head, value, proof } = self;
        Incoming { key, source, epoch: *epoch, head: *head, value, proof }
    }
}

impl Incoming<'_> {
    pub(super) fn is_deleted(&self) -> bool {
        matches!(self.head.fate, Fate::Ended(_))
    }

    pub(super) fn to_state(self, state_type: &StateType, value: impl FnOnce() -> Bytes) -> SyncableState {
        SyncableState {
            state_type: state_type.clone(),
            key: self.key.into(),
            value: if self.is_deleted() { Value::NIL } else { Value::from_checked(value()) },
            version: self.head.version,
            source_node: self.source.clone(),
            timestamp: wall_time(self.head.timestamp_ms),
            deleted: self.is_deleted(),
        }
    }
}

impl<'a> RecordRef<'a> {
    pub(super) fn key(self) -> &'a str {
        self.slot.key()
    }

    pub(super) fn source(self) -> &'a NodeId {
        &self.entry.source
    }

    pub(super) fn epoch(self) -> u64 {
        self.entry.epoch
    }

    pub(super) fn seq(self) -> u64 {
        self.slot.seq()
    }

    pub(super) fn version(self) -> u64 {
        self.slot.version()
    }

    pub(super) fn timestamp_ms(self) -> u64 {
        self.slot.timestamp_ms()
    }

    pub(super) fn fate(self) -> Fate {
        self.slot.fate()
    }

    pub(super) fn is_deleted(self) -> bool {
        self.slot.is_deleted()
    }

    pub(super) fn value(self) -> &'a [u8] {
        self.slot.value()
    }

    pub(super) fn value_bytes(self) -> Bytes {
        self.slot.value_bytes()
    }

    pub(super) fn proof(self) -> &'a [u8] {
        self.slot.proof()
    }

    /// Whether a peer has the same hash for this record's block.
    pub(super) fn is_in_step(self, theirs: &BlockSums) -> bool {
        let (block, of) = (block_of(self.seq()), (self.source().clone(), self.epoch()));
        theirs.get(&of).and_then(|sums| sums.get(&block)).copied() == self.entry.dots.sum(block)
    }

    /// The approximate wire size.
    pub(super) fn size(self) -> usize {
        self.slot.len() + RECORD_OVERHEAD
    }

    pub(super) fn to_record(self) -> OwnedRecord {
        OwnedRecord {
            source: self.source().clone(),
            epoch: self.epoch(),
            head: self.slot.head(),
            value: self.slot.value_bytes(),
            proof: Bytes::copy_from_slice(self.proof()),
        }
    }

    pub(super) fn to_state(self, state_type: &StateType) -> SyncableState {
        self.to_record().to_state(state_type, self.key())
    }

    /// Whether readers would see no difference, given equal keys.
    fn says_the_same(self, other: &Incoming<'_>) -> bool {
        let same = self.is_same_write(other) && self.is_deleted() == other.is_deleted();
        same && (self.is_deleted() || self.value() == other.value)
    }

    /// Whether both are the same write, regardless of dot and expiry.
    pub(super) fn is_same_write(self, other: &Incoming<'_>) -> bool {
        (self.source(), self.version(), self.timestamp_ms())
            == (other.source, other.head.version, other.head.timestamp_ms)
    }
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
            numbers: BTreeMap::new(),
            unused: Vec::new(),
            latest: 0,
            expiries: BTreeSet::new(),
            tombstones: BTreeSet::new(),
            digest: 0,
            leases: 0,
            named: OnceLock::new(),
            live: 0,
        }
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn leases(&self) -> u64 {
        self.leases
    }

    /// The digest hashed with the name of this table's type. Cached, since every ping and ack needs it.
    pub(super) fn named_digest(&self, name: &str) -> u64 {
        let hash = || {
            let mut hasher = SipHasher13::new_with_keys(self.hash_key.0, self.hash_key.1);
            hasher.write(name.as_bytes());
            hasher.write(&self.digest.to_le_bytes());
            hasher.finish()
        };
        let named = *self.named.get_or_init(hash);
        debug_assert_eq!(named, hash());
        named
    }

    pub(super) fn live(&self) -> usize {
        self.live
    }
}

/// The version vector.
impl RecordTable {
    pub(super) fn vector(&self) -> impl Iterator<Item = (&NodeId, u64, &Ranges)> {
        let entries = self.numbers.values().map(|number| &self.entries[*number as usize]);
        entries
            .filter(|entry| !entry.known.is_empty())
            .map(|entry| (&entry.source, entry.epoch, &entry.known))
    }

    /// The number of vector entries, including empty ones.
    pub(super) fn entries(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn has_entry(&self, source: &NodeId, epoch: u64) -> bool {
        self.entry(source, epoch).is_some()
    }

    /// Adds an entry, unless the source already has `most` entries beyond the table's first `others`.
    pub(super) fn reserve_entry(&mut self, source: &NodeId, epoch: u64, others: usize, most: usize) {
        let entries = self.numbers.range((source.clone(), 0)..=(source.clone(), u64::MAX));
        if entries.filter(|(_, number)| **number as usize >= others).count() < most {
            self.entry_number(source, epoch);
        }
    }

    fn entry(&self, source: &NodeId, epoch: u64) -> Option<&SourceEpoch> {
        let number = self.numbers.get(&(source.clone(), epoch))?;
        self.entries.get(*number as usize)
    }

    fn entry_number(&mut self, source: &NodeId, epoch: u64) -> u32 {
        // The records of a batch share one source epoch.
        if let Some(entry) = self.entries.get(self.latest as usize)
            && (entry.epoch, &entry.source) == (epoch, source)
        {
            return self.latest;
        }
        let end = u32::try_from(self.entries.len()).expect("vector entries are bounded");
        let next = self.unused.last().copied().unwrap_or(end);
        let number = *self.numbers.entry((source.clone(), epoch)).or_insert(next);
        if number == next {
            let mut hasher = SipHasher13::new_with_keys(self.hash_key.0, self.hash_key.1);
            // Pad to whole words, so that hashing a record needs no unaligned shifts.
            let mut name = source.as_str().as_bytes().to_vec();
            name.push(1);
            name.resize(name.len().next_multiple_of(size_of::<u64>()), 0);
            hasher.write(&name);
            hasher.write(&epoch.to_le_bytes());
            let entry = SourceEpoch {
                source: source.clone(),
                epoch,
                known: Ranges::default(),
                floor: 0,
                spent_ms: None,
                dots: DotIndex::default(),
                hasher,
                stays: 0,
                signers: BTreeMap::new(),
            };
            match self.unused.pop() {
                Some(unused) => self.entries[unused as usize] = entry,
                None => self.entries.push(entry),
            }
        }
        self.latest = number;
        number
    }

    pub(super) fn ranges(&self, source: &NodeId, epoch: u64) -> Option<&Ranges> {
        self.entry(source, epoch).map(|entry| &entry.known).filter(|known| !known.is_empty())
    }

    /// The known dots of a source, from `epoch` on.
    pub(super) fn known_from(&self, source: &NodeId, epoch: u64) -> impl Iterator<Item = (u64, &Ranges)> {
        let entries = self.numbers.range((source.clone(), epoch)..=(source.clone(), u64::MAX));
        let entries = entries.map(|((_, epoch), number)| (*epoch, &self.entries[*number as usize].known));
        entries.filter(|(_, known)| !known.is_empty())
    }

    /// The known dots and floor of each source epoch that has a floor.
    pub(super) fn floors(&self) -> impl Iterator<Item = (&NodeId, u64, &Ranges, u64)> {
        let entries = self.entries.iter().filter(|entry| entry.floor > 0);
        entries.map(|entry| (&entry.source, entry.epoch, &entry.known, entry.floor))
    }

    pub(super) fn floor(&self, source: &NodeId, epoch: u64) -> u64 {
        self.entry(source, epoch).map_or(0, |entry| entry.floor)
    }

    pub(super) fn stays(&self, source: &NodeId, epoch: u64) -> u64 {
        self.entry(source, epoch).map_or(0, |entry| entry.stays)
    }

    /// Raises the floor, but not above the known dots.
    pub(super) fn raise_floor(&mut self, source: &NodeId, epoch: u64, floor: u64) {
        let Some(number) = self.numbers.get(&(source.clone(), epoch)) else { return };
        let entry = &mut self.entries[*number as usize];
        entry.floor = entry.floor.max(floor.min(entry.known.max().unwrap_or(0)));
    }

    /// Lets `learn` add dots to a source epoch.
    pub(super) fn learn<R>(
        &mut self,
        source: &NodeId,
        epoch: u64,
        learn: impl FnOnce(&mut Learner<'_>) -> R,
    ) -> R {
        let number = self.entry_number(source, epoch) as usize;
        let SourceEpoch { known, dots, .. } = &mut self.entries[number];
        self.named.take();
        let (key, digest) = ((self.hash_key, source, epoch), &mut self.digest);
        let mut learner = Learner { known, held: dots.len(), key, digest, last: None };
        let learnt = learn(&mut learner);
        learner.count_last();
        learnt
    }

    fn unlearn(&mut self, source: &NodeId, epoch: u64) {
        let number = self.entry_number(source, epoch) as usize;
        let entry = &mut self.entries[number];
        entry.floor = 0;
        for range in std::mem::take(&mut entry.known).iter() {
            self.named.take();
            self.digest = self.digest.wrapping_sub(range_hash((self.hash_key, source, epoch), range));
        }
    }
}

/// Adds dots to a vector entry and updates the digest incrementally, at a cost independent of the entry's size.
pub(super) struct Learner<'a> {
    known: &'a mut Ranges,
    /// The number of stored records of the entry.
    pub(super) held: usize,
    key: ((u64, u64), &'a NodeId, u64),
    digest: &'a mut u64,
    /// The latest range, not yet in the digest, since most dots arrive in order and extend it.
    last: Option<(u64, u64)>,
}

impl Learner<'_> {
    /// Whether all of `lo..=hi` is known.
    pub(super) fn knows(&self, lo: u64, hi: u64) -> bool {
        // Fast path for dots that arrive in order.
        self.known.max() >= Some(hi)
            && matches!(self.known.touching(lo, hi), [(first, last)] if *first <= lo && hi <= *last)
    }

    /// Adds `lo..=hi` unless that would exceed `most` ranges. Returns whether it did.
    pub(super) fn add(&mut self, lo: u64, hi: u64, most: usize) -> bool {
        if let Some((_, end)) = &mut self.last
            && lo.checked_sub(1) == Some(*end)
            && self.known.lengthen(*end, hi)
        {
            *end = hi;
            return true;
        }
        let touching = self.known.touching(lo, hi);
        if self.known.len() + 1 - touching.len() > most {
            return false;
        }
        let mut gone = 0_u64;
        for range in touching {
            if self.last == Some(*range) {
                self.last = None; // it was never counted
            } else {
                gone = gone.wrapping_add(range_hash(self.key, *range));
            }
        }
        *self.digest = self.digest.wrapping_sub(gone);
        self.count_last();
        self.last = Some(self.known.insert_range(lo, hi));
        true
    }

    fn count_last(&mut self) {
        if let Some(range) = self.last.take() {
            *self.digest = self.digest.wrapping_add(range_hash(self.key, range));
        }
    }
}

/// Records.
impl RecordTable {
    /// Whether `incoming` replaces `held`. Both orders are total, so every node keeps the same record
    /// whatever the order of arrival.
    pub(super) fn wins(per_node: bool, incoming: &Incoming<'_>, held: RecordRef<'_>) -> bool {
        let Incoming { source, epoch, head: RecordHead { seq, version, fate, .. }, value, .. } = *incoming;
        // Timestamps are ignored: versions follow the wall clock but never fall behind what their writer has seen.
        let (new, old) = ((epoch, seq), (held.epoch(), held.seq()));
        let said = (version, source, incoming.is_deleted(), value);
        let before = (held.version(), held.source(), held.is_deleted(), held.value());
        // The later fields break ties: a reused dot, one value under two dots, one write with and without an expiry.
        let ends = [fate, held.fate()].map(|fate| matches!(fate, Fate::Ends(_)));
        if per_node {
            (new, said, ends[0]) > (old, before, ends[1])
        } else {
            (said, new, ends[0]) > (before, old, ends[1])
        }
    }

    /// Stores a record if it wins, given the hash of its key. With `wants_old`, also returns the replaced record.
    pub(super) fn place(
        &mut self,
        hash: u32,
        record: &Incoming<'_>,
        wants_old: bool,
    ) -> Option<(Taken, Option<OwnedRecord>)> {
        let Incoming { key, source, epoch, head, value, proof } = *record;
        let found = self.find_by(hash, key, source);
        if self.at_number(found).is_some_and(|held| !Self::wins(self.per_node, record, held)) {
            return None;
        }
        let head = (self.entry_number(source, epoch), head);
        let old = self.at_number(found);
        let is_news = !old.is_some_and(|old| old.says_the_same(record));
        let old = old.filter(|_| wants_old).map(RecordRef::to_record);
        let place = if let Some(place) = found {
            self.unindex(place);
            self.slots.put(place, key, value, proof, head);
            place
        } else {
            let place = self.slots.insert(key, value, proof, head);
            self.index.insert(hash, place);
            place
        };
        self.index(place);
        Some((Taken { place, is_new: found.is_none(), is_news }, old))
    }

    /// Removes a record without leaving a tombstone.
    pub(super) fn take_out(&mut self, number: u32) -> Option<OwnedRecord> {
        let held = self.at_number(Some(number))?;
        let (record, hash) = (held.to_record(), self.key_hash(held.key(), held.source()));
        self.unindex(number);
        self.slots.remove(number);
        self.index.remove(hash, number);
        if self.slots.are_spent() {
            (self.slots, self.index) = Default::default(); // release memory after a burst
        }
        Some(record)
    }

    /// Removes a page of records that `keeps` rejects and returns the start of the next. The last page also clears
    /// their vector entries.
    pub(super) fn drop_page(
        &mut self,
        first: u32,
        places: u32,
        keeps: impl Fn(&NodeId, u64) -> bool,
    ) -> Option<u32> {
        let end = first.saturating_add(places);
        let page: Vec<_> = self.from(first).take_while(|(number, _)| *number < end).collect();
        let gone = page.iter().filter(|(_, held)| !keeps(held.source(), held.epoch()));
        let gone: Vec<_> = gone.map(|(number, _)| *number).collect();
        for number in gone {
            self.take_out(number);
        }
        let next = self.from(end).next().map(|(number, _)| number);
        if next.is_none() {
            let entries: Vec<_> =
                self.numbers.keys().filter(|(source, epoch)| !keeps(source, *epoch)).cloned().collect();
            for (source, epoch) in entries {
                self.remove_entry(&source, epoch);
            }
        }
        next
    }

    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Turns the next expired record into a tombstone that lasts for `kept`, and returns the key and record.
    pub(super) fn expire_next(&mut self, now: Time, kept: Duration) -> Option<(String, OwnedRecord)> {
        let (_, number) = self.expiries.first().copied().filter(|(at, _)| *at <= now)?;
        let held = self.at_number(Some(number))?;
        let before = (held.key().to_owned(), held.to_record());
        self.unindex(number);
        self.slots.end(number, now + kept);
        self.index(number);
        Some(before)
    }

    /// Changes when a record expires. Returns `false` if it has expired already.
    pub(super) fn move_expiry(&mut self, number: u32, at: Time) -> bool {
        let Some(held) = self.at_number(Some(number)).filter(|held| !held.is_deleted()) else { return false };
        let (key, entry, record) = (held.key().to_owned(), held.slot.entry(), held.to_record());
        let moved = RecordHead { fate: Fate::Ends(at), ..record.head };
        self.unindex(number);
        self.slots.put(number, &key, &record.value, &record.proof, (entry, moved));
        self.index(number);
        true
    }

    /// Removes the next due tombstone and raises the floor. Returns whether there was one.
    pub(super) fn collect(&mut self, now: Time) -> bool {
        let old = self.tombstones.first().copied().filter(|(kept, _)| *kept <= now);
        let Some(gone) = old.and_then(|(_, number)| self.take_out(number)) else { return false };
        self.raise_floor(&gone.source, gone.epoch, gone.head.seq);
        true
    }

    /// Drops up to `most` records by dot, and tombstones if asked. Returns the live ones and the dot to resume at.
    pub(super) fn drop_page_of(
        &mut self,
        (source, epoch): (&NodeId, u64),
        (lo, hi): (u64, u64),
        tombstones: bool,
        most: usize,
    ) -> (Vec<(String, OwnedRecord)>, Option<u64>) {
        let page: Vec<_> = self.at(source, epoch, lo, hi).take(most).collect();
        let next = page.last().filter(|_| page.len() == most).map(|last| last.seq() + 1);
        let meant = page.iter().filter(|held| tombstones || !held.is_deleted());
        let meant: Vec<_> = meant.map(|held| held.key().to_owned()).collect();
        let found = meant.into_iter().filter_map(|key| {
            let number = self.find(&key, source)?;
            self.take_out(number).filter(|record| !record.is_deleted()).map(|record| (key, record))
        });
        (found.collect(), next.filter(|next| *next <= hi))
    }

    pub(super) fn key_hash(&self, key: &str, source: &NodeId) -> u32 {
        let mut hasher = SipHasher13::new_with_keys(self.index_key.0, self.index_key.1);
        if self.per_node {
            hasher.write(source.as_str().as_bytes());
            hasher.write_u8(0xff); // never occurs in UTF-8
        }
        (hasher.hash(key.as_bytes()) >> 32) as u32
    }

    /// Prefetches the index entries of these keys, so that their cache misses overlap. Returns the keys' hashes.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a str>, source: &NodeId) -> Vec<u32> {
        let hashes: Vec<_> = keys.map(|key| self.key_hash(key, source)).collect();
        self.index.prefetch(&hashes);
        let slot_of = |hash: &u32| self.index.find(*hash, |_| true);
        // A joiner's keys are all new, and looking for their records would only probe the index twice.
        if hashes.iter().take(SAMPLED).all(|hash| slot_of(hash).is_none()) {
            return hashes;
        }
        let found: Vec<_> = hashes.iter().filter_map(slot_of).collect();
        let held: Vec<_> = found.into_iter().filter_map(|place| self.slots.get(place)).collect();
        std::hint::black_box(held.into_iter().filter(|held| held.key_bytes().first() == Some(&0)).count());
        hashes
    }

    /// The slot of a key.
    pub(super) fn find(&self, key: &str, source: &NodeId) -> Option<u32> {
        self.find_by(self.key_hash(key, source), key, source)
    }

    /// The slot of a key, if its record has this dot.
    pub(super) fn find_dot(&self, key: &str, (source, epoch): (&NodeId, u64), seq: u64) -> Option<u32> {
        let number = self.find(key, source)?;
        let held = self.at_number(Some(number))?;
        ((held.source(), held.epoch(), held.seq()) == (source, epoch, seq)).then_some(number)
    }

    fn find_by(&self, hash: u32, key: &str, source: &NodeId) -> Option<u32> {
        self.index.find(hash, |number| {
            self.at_number(Some(number)).is_some_and(|held| {
                held.slot.key_bytes() == key.as_bytes() && (!self.per_node || held.source() == source)
            })
        })
    }

    pub(super) fn at_number(&self, number: Option<u32>) -> Option<RecordRef<'_>> {
        let slot = self.slots.get(number?)?;
        Some(RecordRef { entry: &self.entries[slot.entry() as usize], slot })
    }

    /// The record that a record of `source` under `key` would have to beat.
    pub(super) fn held(&self, key: &str, source: &NodeId) -> Option<RecordRef<'_>> {
        self.at_number(self.find(key, source))
    }

    /// The records from slot `first` on, with their slots.
    pub(super) fn from(&self, first: u32) -> impl Iterator<Item = (u32, RecordRef<'_>)> {
        let slots = self.slots.from(first);
        slots.map(|(number, slot)| (number, RecordRef { entry: &self.entries[slot.entry() as usize], slot }))
    }

    /// The records of a source's epoch with these dots, in their order.
    pub(super) fn at(
        &self,
        source: &NodeId,
        epoch: u64,
        lo: u64,
        hi: u64,
    ) -> impl Iterator<Item = RecordRef<'_>> {
        let dots = self.entry(source, epoch).into_iter();
        let dots = dots.flat_map(move |entry| entry.dots.range(lo, hi));
        dots.filter_map(|(_, number)| self.at_number(Some(number)))
    }

    pub(super) fn held_dots(&self) -> Vector {
        let mut held = Vector::new();
        for entry in self.entries.iter().filter(|entry| entry.dots.len() > 0) {
            let dots = held.entry((entry.source.clone(), entry.epoch)).or_default();
            entry.dots.range(0, u64::MAX).for_each(|(seq, _)| _ = dots.insert_range(seq, seq));
        }
        held
    }

    pub(super) fn sums(&self) -> BlockSums {
        let entries = self.entries.iter().filter(|entry| entry.dots.len() > 0);
        entries.map(|entry| ((entry.source.clone(), entry.epoch), entry.dots.sums().collect())).collect()
    }

    /// A source's records in all epochs.
    pub(super) fn of_source(&self, source: &NodeId) -> impl Iterator<Item = RecordRef<'_>> {
        let entries = self.numbers.range((source.clone(), 0)..=(source.clone(), u64::MAX));
        let dots = entries.flat_map(|(_, number)| self.entries[*number as usize].dots.range(0, u64::MAX));
        dots.filter_map(|(_, number)| self.at_number(Some(number)))
    }

    /// Adds a record to the indexes by dot, expiry and signer, and to the hashes.
    fn index(&mut self, number: u32) {
        let Some(held) = self.at_number(Some(number)) else { return };
        let (entry, RecordHead { seq, fate, .. }) = (held.slot.entry() as usize, held.slot.head());
        let (signer, (hash, sum)) = (signer_of(held.proof()), Self::hashes(held));
        self.deadlines(fate).map(|(deadlines, at)| deadlines.insert((at, number)));
        self.live += usize::from(!matches!(fate, Fate::Ended(_)));
        if matches!(fate, Fate::Ends(_)) {
            self.leases = self.leases.wrapping_add(sum);
        }
        let entry = &mut self.entries[entry];
        entry.dots.insert(seq, number, sum);
        self.named.take();
        (self.digest, entry.stays) = (self.digest.wrapping_add(hash), entry.stays.wrapping_add(hash));
        if let Some(signer) = signer {
            *entry.signers.entry(signer).or_default() += 1;
        }
    }

    fn unindex(&mut self, number: u32) {
        let Some(held) = self.at_number(Some(number)) else { return };
        let (entry, RecordHead { seq, fate, .. }) = (held.slot.entry() as usize, held.slot.head());
        let (signer, (hash, sum)) = (signer_of(held.proof()), Self::hashes(held));
        self.deadlines(fate).map(|(deadlines, at)| deadlines.remove(&(at, number)));
        self.live -= usize::from(!matches!(fate, Fate::Ended(_)));
        if matches!(fate, Fate::Ends(_)) {
            self.leases = self.leases.wrapping_sub(sum);
        }
        let entry = &mut self.entries[entry];
        entry.dots.remove(seq, number, sum);
        self.named.take();
        (self.digest, entry.stays) = (self.digest.wrapping_sub(hash), entry.stays.wrapping_sub(hash));
        if let Some(signer) = signer {
            let count = entry.signers.entry(signer).or_default();
            *count -= 1;
            if *count == 0 {
                entry.signers.remove(&signer);
            }
        }
    }

    fn deadlines(&mut self, fate: Fate) -> Option<(&mut BTreeSet<(Time, u32)>, Time)> {
        match fate {
            Fate::Stays => None,
            Fate::Ends(at) => Some((&mut self.expiries, at)),
            Fate::Ended(at) => Some((&mut self.tombstones, at)),
        }
    }

    /// A record's terms in the digest and in its block hash. The latter differs for one write with and without expiry.
    fn hashes(held: RecordRef<'_>) -> (u64, u64) {
        let hash = Self::record_hash(held);
        match held.fate() {
            Fate::Stays => (hash, hash),
            Fate::Ends(_) => (0, !hash),
            Fate::Ended(_) => (0, hash),
        }
    }

    fn record_hash(held: RecordRef<'_>) -> u64 {
        let (key, value) = (held.slot.key_bytes(), held.value());
        let numbers = [held.seq(), held.version(), key.len() as u64].map(u64::to_le_bytes);
        let parts = [numbers.as_flattened(), key, value];
        // Most are short, and hashed in one go.
        let mut whole = [0; HASHED_AT_ONCE];
        let mut end = 0;
        for part in parts {
            let Some(room) = whole.get_mut(end..end + part.len()) else {
                let mut hasher = held.entry.hasher;
                for part in parts {
                    hasher.write(part);
                }
                return hasher.finish();
            };
            room.copy_from_slice(part);
            end += part.len();
        }
        held.entry.hasher.hash(&whole[..end])
    }
}

/// A range's term in the digest.
fn range_hash((hash_key, source, epoch): ((u64, u64), &NodeId, u64), (lo, hi): (u64, u64)) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(hash_key.0, hash_key.1);
    hasher.write(source.as_str().as_bytes());
    hasher.write_u8(2);
    hasher.write(&epoch.to_le_bytes());
    hasher.write([lo, hi].map(u64::to_le_bytes).as_flattened());
    hasher.finish()
}
