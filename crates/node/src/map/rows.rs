//! The rows of a map by key. A change briefly locks one of many shards, so readers never wait for a
//! writer's other work.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::{any::Any, collections::BTreeMap, num::NonZeroU64};

use hashbrown::HashTable;
use smol_str::SmolStr;

use super::feed::MonoTime;
use super::shard_locks::ShardLocks;
use super::sharded::shard_index;

/// The ratio of capacity to rows above which a shard shrinks.
const SPARSE_CAPACITY_FACTOR: usize = 8;
/// The ratio of capacity to rows after a shard has shrunk.
const SHRUNK_CAPACITY_FACTOR: usize = 2;

/// The state of one record in a map.
pub(super) struct MapRow<V: ?Sized> {
    /// The sequence number of the change that created this row. The higher number wins.
    pub(super) sequence: u64,
    /// Identifies the write, so that reading it again does not count as a change. `None` for a
    /// removal.
    pub(super) hash: Option<NonZeroU64>,
    /// The decoded value. `None` for a removal, and for a value that does not decode.
    pub(super) value: Option<Arc<V>>,
    /// The time at which the store will expire the record.
    pub(super) expiry: Expiry,
}

/// An optional `MonoTime`, packed into eight bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Expiry(u64);

impl Expiry {
    pub(super) const NEVER: Self = Self(u64::MAX);

    pub(super) fn from_time(time: MonoTime) -> Self {
        u64::try_from(time.as_micros()).map_or(Self::NEVER, Self)
    }

    #[inline]
    pub(super) fn time(self) -> Option<MonoTime> {
        if self == Self::NEVER {
            return None;
        }
        Some(MonoTime::from_micros(self.0))
    }
}

/// The path by which a change has reached a map.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowSource {
    /// The driver's queue of the store's changes.
    Queue,
    /// The application's write overtakes the queue, so a removal leaves an empty row until the
    /// queue has passed it.
    Application,
}

impl<V: ?Sized> MapRow<V> {
    pub(super) fn empty(sequence: u64) -> Self {
        Self {
            sequence,
            hash: None,
            value: None,
            expiry: Expiry::NEVER,
        }
    }

    pub(super) fn is_unreadable(&self) -> bool {
        self.hash.is_some() && self.value.is_none()
    }

    /// Swaps this row with a later one that differs, and returns whether it did.
    pub(super) fn swap_if_later(&mut self, other: &mut Self, source: RowSource) -> bool {
        if other.sequence < self.sequence {
            return false;
        }

        // The queue repeats a write that this row has already decoded, which is not a change.
        let is_same_write = other.hash.is_some() && self.hash == other.hash;
        let is_decoded = self.value.is_some();
        if is_same_write && is_decoded && source == RowSource::Queue {
            self.sequence = other.sequence;
            self.expiry = other.expiry;
            return false;
        }

        std::mem::swap(self, other);
        true
    }

    /// Whether the map must keep this row after it has applied the change.
    pub(super) fn must_keep(&self, source: RowSource) -> bool {
        let is_removal = self.hash.is_none();
        !is_removal || source == RowSource::Application
    }
}

impl MapRow<dyn Any + Send + Sync> {
    pub(super) fn downcast<T: Send + Sync + 'static>(self) -> MapRow<T> {
        let value = self
            .value
            .map(|value| value.downcast().expect("the same map has decoded it"));
        MapRow {
            sequence: self.sequence,
            hash: self.hash,
            value,
            expiry: self.expiry,
        }
    }
}

pub(super) struct Rows<V> {
    shards: ShardLocks<RowShard<V>>,
    value_count: ValueCount,
}

/// The number of rows that have a value. Aligned, so that a change takes no cache line from readers.
#[derive(Default)]
#[repr(align(64))]
struct ValueCount(AtomicUsize);

/// Each row is split into an `IndexedValue` and a `RowHead`, so that only the smaller part pays for
/// the empty slots of a hash table. The table grows without hashing a key again.
struct RowShard<V> {
    index: HashTable<IndexedValue<V>>,
    heads: Vec<RowHead>,
    expiries: Expiries,
}

struct IndexedValue<V> {
    /// The lower half of the key's hash.
    short_hash: u32,
    /// The index of the row's head in `heads`.
    head_index: u32,
    value: Option<Arc<V>>,
}

struct RowHead {
    key: SmolStr,
    sequence: u64,
    hash: Option<NonZeroU64>,
}

/// The expiries of a shard's rows, by the indices of their heads. Rows beyond the end of the vector
/// have none, so a map of permanent entries needs no memory for them.
#[derive(Default)]
struct Expiries(Vec<Expiry>);

impl Expiries {
    #[inline]
    fn get(&self, index: usize) -> Expiry {
        self.0.get(index).copied().unwrap_or(Expiry::NEVER)
    }

    #[inline]
    fn set(&mut self, index: usize, expiry: Expiry) {
        if let Some(stored) = self.0.get_mut(index) {
            *stored = expiry;
        } else if expiry != Expiry::NEVER {
            self.0.resize(index, Expiry::NEVER);
            self.0.push(expiry);
        }
    }

    /// Moves the expiry of the last row to the index of a removed one.
    fn swap_remove(&mut self, index: usize, last: usize) {
        self.set(index, self.get(last));
        self.0.truncate(last);
    }
}

impl<V> Default for Rows<V> {
    fn default() -> Self {
        Self {
            shards: ShardLocks::default(),
            value_count: ValueCount::default(),
        }
    }
}

impl<V> Default for RowShard<V> {
    fn default() -> Self {
        Self {
            index: HashTable::new(),
            heads: Vec::new(),
            expiries: Expiries::default(),
        }
    }
}

impl<V> Rows<V> {
    #[inline]
    pub(super) fn get(&self, key: &str) -> Option<Arc<V>> {
        let (hash, shard) = self.shards.locate(key);
        shard.read()?.value(hash, key).cloned()
    }

    pub(super) fn contains_key(&self, key: &str) -> bool {
        let (hash, shard) = self.shards.locate(key);
        shard
            .read()
            .is_some_and(|shard| shard.value(hash, key).is_some())
    }

    /// Whether a key has a value, and the expiry of its record.
    #[inline]
    pub(super) fn presence(&self, key: &str) -> (bool, Expiry) {
        let (hash, shard) = self.shards.locate(key);
        if let Some(shard) = shard.read()
            && let Some(row) = shard.find(hash, key)
        {
            let expiry = shard.expiries.get(row.head_index as usize);
            return (row.value.is_some(), expiry);
        }

        (false, Expiry::NEVER)
    }

    /// Applies `MapRow::swap_if_later` to the row of a key.
    pub(super) fn swap_if_later(&self, key: &str, row: &mut MapRow<V>, source: RowSource) -> bool {
        let (hash, shard) = self.shards.locate(key);
        let shard = &mut *shard.write();
        let must_keep = row.must_keep(source);

        let (head, indexed, expiries) = shard.find_or_add(hash, key);
        let head_index = indexed.head_index as usize;
        let mut stored = MapRow {
            sequence: head.sequence,
            hash: head.hash,
            value: indexed.value.take(),
            expiry: expiries.get(head_index),
        };

        let is_swapped = stored.swap_if_later(row, source);
        let is_present = stored.value.is_some();
        head.sequence = stored.sequence;
        head.hash = stored.hash;
        indexed.value = stored.value;
        expiries.set(head_index, stored.expiry);

        if !is_swapped {
            return false;
        }

        // `row` now contains the previous row.
        let was_present = row.value.is_some();
        if is_present && !was_present {
            self.value_count.0.fetch_add(1, Relaxed);
        } else if was_present && !is_present {
            self.value_count.0.fetch_sub(1, Relaxed);
        }

        if !must_keep {
            shard.remove(head_index, |key| self.hash_key(key));
        }
        true
    }

    pub(super) fn all(&self) -> BTreeMap<String, Arc<V>> {
        let mut entries = BTreeMap::new();
        for shard in self.shards.all().filter_map(|shard| shard.read()) {
            // The rows are sorted after the lock is released, because a writer that waits for the
            // lock blocks the readers.
            let rows = shard.clone_entries();
            drop(shard);
            entries.extend(rows.into_iter().map(|(key, value)| (key.into(), value)));
        }
        entries
    }

    pub(super) fn len(&self) -> usize {
        self.value_count.0.load(Relaxed)
    }

    pub(super) fn shard_of(&self, key: &str) -> usize {
        shard_index(self.hash_key(key))
    }

    #[inline]
    fn hash_key(&self, key: &str) -> u64 {
        let (hash, _shard) = self.shards.locate(key);
        hash
    }

    /// The keys of a shard's rows whose sequence numbers are below a limit.
    pub(super) fn keys_in(&self, shard: usize, sequence_limit: u64) -> Vec<SmolStr> {
        let Some(shard) = self.shards.at(shard).read() else {
            return Vec::new();
        };

        shard
            .heads
            .iter()
            .filter(|head| head.sequence < sequence_limit)
            .map(|head| head.key.clone())
            .collect()
    }
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "the hash is truncated on purpose, and no shard has 2^32 rows"
)]
impl<V> RowShard<V> {
    #[inline]
    fn value(&self, hash: u64, key: &str) -> Option<&Arc<V>> {
        self.find(hash, key)?.value.as_ref()
    }

    #[inline]
    fn find(&self, hash: u64, key: &str) -> Option<&IndexedValue<V>> {
        self.index.find(table_hash(hash as u32), |indexed| {
            // Loading the value together with the key makes the two cache misses overlap.
            std::hint::black_box(indexed.value.as_ref().map(Arc::strong_count));
            self.heads[indexed.head_index as usize].key.as_str() == key
        })
    }

    fn clone_entries(&self) -> Vec<(SmolStr, Arc<V>)> {
        self.index
            .iter()
            .filter_map(|indexed| {
                let head = &self.heads[indexed.head_index as usize];
                let value = indexed.value.clone()?;
                Some((head.key.clone(), value))
            })
            .collect()
    }

    /// Returns the parts of a key's row. An empty row is added if the key has none.
    fn find_or_add(
        &mut self,
        hash: u64,
        key: &str,
    ) -> (&mut RowHead, &mut IndexedValue<V>, &mut Expiries) {
        let short_hash = hash as u32;
        let entry = self.index.entry(
            table_hash(short_hash),
            |indexed| {
                let head_index = indexed.head_index as usize;
                indexed.short_hash == short_hash && self.heads[head_index].key.as_str() == key
            },
            |indexed| table_hash(indexed.short_hash),
        );

        let vacant_row = IndexedValue {
            short_hash,
            head_index: self.heads.len() as u32,
            value: None,
        };
        let indexed = entry.or_insert(vacant_row).into_mut();
        let is_new_row = indexed.head_index as usize == self.heads.len();
        if is_new_row {
            self.heads.push(RowHead {
                key: key.into(),
                sequence: 0,
                hash: None,
            });
        }

        let head = &mut self.heads[indexed.head_index as usize];
        (head, indexed, &mut self.expiries)
    }

    /// Removes a row, and moves the last head to its index.
    fn remove(&mut self, head_index: usize, hash_key: impl Fn(&str) -> u64) {
        let removed = self.heads.swap_remove(head_index);
        let len = self.heads.len();
        self.expiries.swap_remove(head_index, len);

        let removed_hash = table_hash(hash_key(&removed.key) as u32);
        let is_removed = |indexed: &IndexedValue<V>| indexed.head_index as usize == head_index;
        if let Ok(entry) = self.index.find_entry(removed_hash, is_removed) {
            entry.remove();
        }

        // The table still points to the old index of the head that was last.
        if let Some(moved) = self.heads.get(head_index) {
            let moved_hash = table_hash(hash_key(&moved.key) as u32);
            let is_moved = |indexed: &IndexedValue<V>| indexed.head_index as usize == len;
            if let Some(indexed) = self.index.find_mut(moved_hash, is_moved) {
                indexed.head_index = head_index as u32;
            }
        }

        if len < self.heads.capacity() / SPARSE_CAPACITY_FACTOR {
            let capacity = SHRUNK_CAPACITY_FACTOR * len;
            self.heads.shrink_to(capacity);
            self.expiries.0.shrink_to(capacity);

            let rehash = |indexed: &IndexedValue<V>| table_hash(indexed.short_hash);
            self.index.shrink_to(capacity, rehash);
        }
    }
}

/// Repeats a short hash in both halves, because a hash table uses the highest and the lowest bits.
#[inline]
fn table_hash(short_hash: u32) -> u64 {
    let half = u64::from(short_hash);
    (half << u32::BITS) | half
}
