//! One type's records with their indexes, version vector, deadlines and digest. The store validates
//! all input.
//!
//! This file stores and indexes records. `record` has their forms, `vector` and `entries` the
//! version vector, and `signers` the proofs. `first_hand` is for enforced orders.

#[cfg(any(test, feature = "fuzzing"))]
mod check;
mod entries;
mod first_hand;
mod record;
mod signers;
mod vector;

use std::collections::{BTreeMap, BTreeSet};
use std::{hash::Hasher as _, sync::OnceLock, time::Duration};

use siphasher::sip::SipHasher13;

pub(crate) use self::signers::signer_of;
pub(super) use self::{
    entries::EntrySummary,
    record::{Incoming, OwnedRecord, RecordRef},
};
use super::slots::{Fate, RecordHead, Slots, Stored};
use super::{Taken, dots::DotIndex, index::Index};
use crate::NodeId;
use crate::proto::{Time, store::ranges::Ranges};
use crate::util::cold::CollectMap as _;
use crate::util::small_map::SmallMap;

/// The keys of a batch that decide whether its stored records are prefetched.
const SAMPLED: usize = 2;

/// A version vector: the known dots of each source and epoch.
pub(crate) type Vector = BTreeMap<(NodeId, u64), Ranges>;

/// The hash of each block of stored records, by source and epoch.
pub(crate) type BlockSums = BTreeMap<(NodeId, u64), BTreeMap<u64, u64>>;

/// The amount that is stored of one type.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TypeSize {
    pub(crate) records: usize,
    pub(crate) tombstones: usize,
    /// The bytes of the keys and values of both.
    pub(crate) bytes: usize,
}

/// The known dots and stored records of one epoch of a source.
#[derive(Clone, Debug)]
pub(super) struct SourceEpoch {
    source: NodeId,
    epoch: u64,
    known: Ranges,
    /// The greatest dot whose tombstone was collected, here or by a peer; 0 if none. A node that
    /// lacks a dot up to the floor may still store a deleted record.
    floor: u64,
    /// The wall time since which the epoch has ended and nothing of it is stored.
    spent_ms: Option<u64>,
    dots: DotIndex,
    /// The common prefix of the record hashes.
    hasher: SipHasher13,
    /// Invariant: the sum of the hashes of the records with `Fate::Stays`.
    stays: u64,
    /// The number of stored records per signing chain.
    signers: SmallMap<u64, u32>,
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
    /// Invariant: the sum of the hashes of the vector's ranges and of the records with
    /// `Fate::Stays`. Other records end at different moments on each node, so only their dots
    /// count.
    digest: u64,
    /// Replaces `digest` in a first-hand table. Invariant: the XOR of a term for each record and
    /// tombstone.
    held_digest: Option<u64>,
    /// Invariant: the sum of the block hashes of the records with `Fate::Ends`.
    leases: u64,
    /// Caches `named_digest`. Invariant: emptied whenever `digest` changes.
    named: OnceLock<u64>,
    live: usize,
    /// Invariant: the sum of the lengths of all keys and values.
    bytes: usize,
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
            held_digest: None,
            leases: 0,
            named: OnceLock::new(),
            live: 0,
            bytes: 0,
        }
    }

    pub(super) fn digest(&self) -> u64 {
        self.held_digest.unwrap_or(self.digest)
    }

    pub(super) fn leases(&self) -> u64 {
        self.leases
    }

    /// The digest hashed with the name of this table's type. Cached, since every ping and ack needs
    /// it.
    pub(super) fn named_digest(&self, name: &str) -> u64 {
        let hash = || {
            let mut hasher = SipHasher13::new_with_keys(self.hash_key.0, self.hash_key.1);
            hasher.write(name.as_bytes());
            hasher.write(&self.digest().to_le_bytes());
            hasher.finish()
        };
        let named = *self.named.get_or_init(hash);
        debug_assert_eq!(named, hash());
        named
    }

    pub(super) fn live(&self) -> usize {
        self.live
    }

    pub(super) fn size(&self) -> TypeSize {
        TypeSize {
            records: self.live,
            tombstones: self.tombstones.len(),
            bytes: self.bytes,
        }
    }
}

/// Records.
impl RecordTable {
    /// Whether `incoming` replaces `held`. Both orders are total, so every node keeps the same
    /// record whatever the order of arrival.
    pub(super) fn wins(per_node: bool, incoming: &Incoming<'_>, held: RecordRef<'_>) -> bool {
        let Incoming {
            source,
            epoch,
            head: RecordHead {
                seq, version, fate, ..
            },
            value,
            ..
        } = *incoming;
        // Timestamps are ignored: versions follow the wall clock but never fall behind what their
        // writer has seen.
        let new = (epoch, seq);
        let old = (held.epoch(), held.seq());
        let said = (version, source, incoming.is_deleted(), value);
        let before = (
            held.version(),
            held.source(),
            held.is_deleted(),
            held.value(),
        );
        // The later fields break ties: a reused dot, one value under two dots, one write with and
        // without an expiry.
        let ends = [fate, held.fate()].map(|fate| matches!(fate, Fate::Ends(_)));
        if per_node {
            (new, said, ends[0]) > (old, before, ends[1])
        } else {
            (said, new, ends[0]) > (before, old, ends[1])
        }
    }

    /// Stores a record if it wins, given the hash of its key. With `wants_old`, also returns the
    /// replaced record.
    #[inline]
    pub(super) fn place(
        &mut self,
        hash: u32,
        record: &Incoming<'_>,
        wants_old: bool,
    ) -> Option<(Taken, Option<OwnedRecord>)> {
        let Incoming {
            key,
            source,
            epoch,
            head,
            value,
            proof,
        } = *record;
        if let Some(place) = self.find_by(hash, key, source) {
            return self.replace(place, record, wants_old);
        }
        let entry = self.entry_number(source, epoch);
        let place = self.slots.insert(key, value, proof, (entry, head));
        self.index.insert(hash, place);
        self.index(place, entry, record);
        Some((
            Taken {
                place,
                is_new: true,
                is_news: true,
            },
            None,
        ))
    }

    fn replace(
        &mut self,
        place: u32,
        record: &Incoming<'_>,
        wants_old: bool,
    ) -> Option<(Taken, Option<OwnedRecord>)> {
        let held = self
            .at_number(place)
            .filter(|held| Self::wins(self.per_node, record, *held))?;
        let is_news = !held.says_the_same(record);
        let old = wants_old.then(|| held.to_record());
        let entry = self.entry_number(record.source, record.epoch);
        self.unindex(place);
        self.slots.put(
            place,
            record.key,
            record.value,
            record.proof,
            (entry, record.head),
        );
        self.index(place, entry, record);
        Some((
            Taken {
                place,
                is_new: false,
                is_news,
            },
            old,
        ))
    }

    /// Removes a record without leaving a tombstone.
    pub(super) fn take_out(&mut self, number: u32) -> Option<OwnedRecord> {
        let held = self.at_number(number)?;
        let record = held.to_record();
        let hash = self.key_hash(held.key(), held.source());
        self.unindex(number);
        self.slots.remove(number);
        self.index.remove(hash, number);
        if self.slots.are_spent() {
            // Releases the memory after a burst.
            self.slots = Slots::default();
            self.index = Index::default();
        }
        Some(record)
    }

    /// Removes a page of records that `keeps` rejects and returns the start of the next. The last
    /// page also clears their vector entries.
    pub(super) fn drop_page(
        &mut self,
        first: u32,
        places: u32,
        keeps: impl Fn(&NodeId, u64) -> bool,
    ) -> Option<u32> {
        let end = first.saturating_add(places);
        let page: Vec<_> = self
            .from(first)
            .take_while(|(number, _)| *number < end)
            .collect();
        let gone = page
            .iter()
            .filter(|(_, held)| !keeps(held.source(), held.epoch()));
        let gone: Vec<_> = gone.map(|(number, _)| *number).collect();
        for number in gone {
            self.take_out(number);
        }
        let next = self.from(end).next().map(|(number, _)| number);
        if next.is_none() {
            let entries: Vec<_> = self
                .numbers
                .keys()
                .filter(|(source, epoch)| !keeps(source, *epoch))
                .cloned()
                .collect();
            for (source, epoch) in entries {
                self.remove_entry(&source, epoch);
            }
        }
        next
    }

    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Turns the next expired record into a tombstone that lasts for `kept`, and returns the key
    /// and record.
    pub(super) fn expire_next(
        &mut self,
        now: Time,
        kept: Duration,
    ) -> Option<(String, OwnedRecord)> {
        let (_, number) = self
            .expiries
            .first()
            .copied()
            .filter(|(at, _)| *at <= now)?;
        let stored = self.at_number(number)?;
        let key = stored.key().to_owned();
        let record = stored.to_record();
        let head = RecordHead {
            fate: Fate::Ended(now + kept),
            ..record.head
        };
        // The proof stays, since it attests the expiry time.
        self.rewrite(
            number,
            &Incoming {
                head,
                value: &[],
                ..record.under(&key)
            },
        );
        Some((key, record))
    }

    /// Changes when a record expires. Returns `false` if it has expired already.
    pub(super) fn move_expiry(&mut self, number: u32, at: Time) -> bool {
        let Some(held) = self.at_number(number).filter(|held| !held.is_deleted()) else {
            return false;
        };
        let key = held.key().to_owned();
        let mut record = held.to_record();
        record.head.fate = Fate::Ends(at);
        self.rewrite(number, &record.under(&key));
        true
    }

    /// Replaces a stored record with another form of it, under the same key and dot.
    fn rewrite(&mut self, number: u32, record: &Incoming<'_>) {
        let Some(entry) = self.slots.get(number).map(Stored::entry) else {
            return;
        };
        self.unindex(number);
        self.slots.put(
            number,
            record.key,
            record.value,
            record.proof,
            (entry, record.head),
        );
        self.index(number, entry, record);
    }

    /// The slots of the tombstones.
    pub(super) fn tombstones(&self) -> impl ExactSizeIterator<Item = u32> {
        self.tombstones.iter().map(|(_, number)| *number)
    }

    /// Removes the next due tombstone and raises the floor. Returns whether there was one.
    pub(super) fn collect(&mut self, now: Time) -> bool {
        let due = self
            .tombstones
            .first()
            .copied()
            .filter(|(kept, _)| *kept <= now);
        let Some((_, number)) = due else { return false };
        let Some(gone) = self.take_out(number) else {
            return false;
        };
        self.raise_floor(&gone.source, gone.epoch, gone.head.seq);
        true
    }

    /// Drops up to `most` records by dot, and tombstones if asked. Returns the live ones and the
    /// dot to resume at.
    pub(super) fn drop_page_of(
        &mut self,
        (source, epoch): (&NodeId, u64),
        (lo, hi): (u64, u64),
        tombstones: bool,
        most: usize,
    ) -> (Vec<(String, OwnedRecord)>, Option<u64>) {
        let page: Vec<_> = self.at(source, epoch, lo, hi).take(most).collect();
        let next = match page.last() {
            Some(last) if page.len() == most && last.seq() < hi => Some(last.seq() + 1),
            _ => None,
        };
        let meant = page.iter().filter(|held| tombstones || !held.is_deleted());
        let meant: Vec<_> = meant.map(|held| held.key().to_owned()).collect();
        let mut live = Vec::new();
        for key in meant {
            let Some(number) = self.find(&key, source) else {
                continue;
            };
            let Some(record) = self.take_out(number) else {
                continue;
            };
            if !record.is_deleted() {
                live.push((key, record));
            }
        }
        (live, next)
    }

    #[inline]
    pub(super) fn key_hash(&self, key: &str, source: &NodeId) -> u32 {
        let mut hasher = SipHasher13::new_with_keys(self.index_key.0, self.index_key.1);
        if self.per_node {
            hasher.write(source.as_str().as_bytes());
            hasher.write_u8(0xff); // never occurs in UTF-8
        }
        (hasher.hash(key.as_bytes()) >> 32) as u32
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
        let slot_of = |hash: &u32| self.index.find(*hash, |_| true);
        // A joiner's keys are all new, and looking for their records would only probe the index
        // twice.
        if hashes
            .iter()
            .take(SAMPLED)
            .all(|hash| slot_of(hash).is_none())
        {
            return hashes;
        }
        let found: Vec<_> = hashes.iter().filter_map(slot_of).collect();
        let held: Vec<_> = found
            .into_iter()
            .filter_map(|place| self.slots.get(place))
            .collect();
        std::hint::black_box(
            held.into_iter()
                .filter(|held| held.key_bytes().first() == Some(&0))
                .count(),
        );
        hashes
    }

    /// The slot of a key.
    pub(super) fn find(&self, key: &str, source: &NodeId) -> Option<u32> {
        self.find_by(self.key_hash(key, source), key, source)
    }

    /// The slot of a key, if its record has this dot.
    pub(super) fn find_dot(&self, key: &str, dot: (&NodeId, u64, u64)) -> Option<u32> {
        let number = self.find(key, dot.0)?;
        (self.at_number(number)?.dot() == dot).then_some(number)
    }

    #[inline]
    fn find_by(&self, hash: u32, key: &str, source: &NodeId) -> Option<u32> {
        self.index.find(hash, |number| {
            self.at_number(number).is_some_and(|held| {
                held.key_bytes() == key.as_bytes() && (!self.per_node || held.source() == source)
            })
        })
    }

    #[inline]
    pub(super) fn at_number(&self, number: u32) -> Option<RecordRef<'_>> {
        let slot = self.slots.get(number)?;
        Some(RecordRef {
            entry: &self.entries[slot.entry() as usize],
            slot,
        })
    }

    /// The record that a record of `source` under `key` would have to beat.
    pub(super) fn held(&self, key: &str, source: &NodeId) -> Option<RecordRef<'_>> {
        self.at_number(self.find(key, source)?)
    }

    /// The records from slot `first` on, with their slots.
    pub(super) fn from(&self, first: u32) -> impl Iterator<Item = (u32, RecordRef<'_>)> {
        let slots = self.slots.from(first);
        slots.map(|(number, slot)| {
            (
                number,
                RecordRef {
                    entry: &self.entries[slot.entry() as usize],
                    slot,
                },
            )
        })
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
        dots.filter_map(|(_, number)| self.at_number(number))
    }

    pub(super) fn held_dots(&self) -> Vector {
        let entries = self.entries.iter().filter(|entry| entry.dots.len() > 0);
        let dots =
            |entry: &SourceEpoch| entry.dots.range(0, u64::MAX).map(|(seq, _)| seq).collect();
        entries
            .map(|entry| ((entry.source.clone(), entry.epoch), dots(entry)))
            .collect()
    }

    pub(super) fn sums(&self) -> BlockSums {
        let entries = self.entries.iter().filter(|entry| entry.dots.len() > 0);
        entries
            .map(|entry| {
                (
                    (entry.source.clone(), entry.epoch),
                    entry.dots.sums().collect_map(),
                )
            })
            .collect_map()
    }

    /// A source's records in all epochs.
    pub(super) fn of_source(&self, source: &NodeId) -> impl Iterator<Item = RecordRef<'_>> {
        let dots = self
            .entries_from(source, 0)
            .flat_map(|entry| entry.dots.range(0, u64::MAX));
        dots.filter_map(|(_, number)| self.at_number(number))
    }

    /// Adds a record that has just been stored to the indexes by dot, expiry and signer, and to the
    /// hashes.
    #[inline]
    fn index(&mut self, number: u32, entry: u32, record: &Incoming<'_>) {
        if self.held_digest.is_some() {
            self.toggle_held(number);
        }
        let RecordHead {
            seq, version, fate, ..
        } = record.head;
        let entry = &mut self.entries[entry as usize];
        let (hash, sum) = terms(
            entry.record_hash(seq, version, record.key.as_bytes(), record.value),
            fate,
        );
        entry.dots.insert(seq, number, sum);
        entry.stays = entry.stays.wrapping_add(hash);
        if let Some(signer) = signer_of(record.proof) {
            *entry.signers.entry(signer).or_default() += 1;
        }
        if let Some((deadlines, at)) = self.deadlines(fate) {
            deadlines.insert((at, number));
        }
        self.bytes += record.key.len() + record.value.len();
        self.live += usize::from(!record.is_deleted());
        if matches!(fate, Fate::Ends(_)) {
            self.leases = self.leases.wrapping_add(sum);
        }
        self.named.take();
        self.digest = self.digest.wrapping_add(hash);
    }

    fn unindex(&mut self, number: u32) {
        if self.held_digest.is_some() {
            self.toggle_held(number);
        }
        let Some(held) = self.at_number(number) else {
            return;
        };
        let RecordHead { seq, fate, .. } = held.head();
        let (hash, sum) = terms(held.hash(), fate);
        let signer = signer_of(held.proof());
        let entry = held.entry() as usize;
        self.bytes -= held.key_bytes().len() + held.value().len();
        let entry = &mut self.entries[entry];
        entry.dots.remove(seq, number, sum);
        entry.stays = entry.stays.wrapping_sub(hash);
        if let Some(signer) = signer {
            let count = entry.signers.entry(signer).or_default();
            *count -= 1;
            if *count == 0 {
                entry.signers.remove(&signer);
            }
        }
        if let Some((deadlines, at)) = self.deadlines(fate) {
            deadlines.remove(&(at, number));
        }
        self.live -= usize::from(!matches!(fate, Fate::Ended(_)));
        if matches!(fate, Fate::Ends(_)) {
            self.leases = self.leases.wrapping_sub(sum);
        }
        self.named.take();
        self.digest = self.digest.wrapping_sub(hash);
    }

    fn deadlines(&mut self, fate: Fate) -> Option<(&mut BTreeSet<(Time, u32)>, Time)> {
        match fate {
            Fate::Stays => None,
            Fate::Ends(at) => Some((&mut self.expiries, at)),
            Fate::Ended(at) => Some((&mut self.tombstones, at)),
        }
    }
}

impl SourceEpoch {
    fn record_hash(&self, seq: u64, version: u64, key: &[u8], value: &[u8]) -> u64 {
        let mut hasher = self.hasher;
        for number in [seq, version, key.len() as u64] {
            hasher.write_u64(number.to_le());
        }
        hasher.write(key);
        hasher.hash(value)
    }
}

/// A record's terms in the digest and in its block hash. The latter differs for one write with and
/// without expiry.
fn terms(hash: u64, fate: Fate) -> (u64, u64) {
    match fate {
        Fate::Stays => (hash, hash),
        Fate::Ends(_) => (0, !hash),
        Fate::Ended(_) => (0, hash),
    }
}
