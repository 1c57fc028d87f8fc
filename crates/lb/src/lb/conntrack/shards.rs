//! A map of flows split into many small shards, so that growing or scanning one blocks readers only
//! briefly.

use hashbrown::HashTable;
use siphasher::sip::SipHasher13;

use super::flow::{FlowKey, PackedKey};

/// The number of shards. At a million flows each has about 250, which take some ten microseconds to
/// scan. Empty shards take 130 kB in total.
pub(super) const SHARDS: usize = 4_096;

/// A shard shrinks when fewer than one in this number of its rows are in use.
const SHRINK_RATIO: usize = 8;
/// The capacity of a shard after it has shrunk, as a multiple of the rows in use.
const SHRUNK_CAPACITY_FACTOR: usize = 2;

/// A key with its hash, which finds both its shard and its row there.
pub(super) struct HashedKey {
    packed: PackedKey,
    hash: u64,
}

impl HashedKey {
    /// The key's shard among `count`. It comes from the middle bits of the hash, because a shard's
    /// own table uses the highest and the lowest.
    pub(super) const fn shard_index(&self, count: usize) -> usize {
        let upper_half = (self.hash >> u32::BITS) as usize;
        upper_half % count
    }

    #[inline]
    fn matches<T>(&self, (row_key, _): &(PackedKey, T)) -> bool {
        *row_key == self.packed
    }
}

/// Hashes keys with a secret salt. Otherwise clients could choose ports that all fall into one
/// shard.
#[derive(Clone, Copy)]
pub(super) struct KeyHasher(SipHasher13);

impl KeyHasher {
    pub(super) fn new(salt: u64) -> Self {
        // SipHash has a key of 128 bits, of which the salt is one half.
        let other_half = 0;
        Self(SipHasher13::new_with_keys(salt, other_half))
    }

    pub(super) fn hash(&self, key: &FlowKey) -> HashedKey {
        let packed = key.packed();
        let hash = self.0.hash(packed.as_bytes());
        HashedKey { packed, hash }
    }

    #[inline]
    fn hash_row<T>(&self, (key, _): &(PackedKey, T)) -> u64 {
        self.0.hash(key.as_bytes())
    }
}

/// One shard's rows.
pub(super) struct FlowRows<T>(HashTable<(PackedKey, T)>);

impl<T> Default for FlowRows<T> {
    fn default() -> Self {
        Self(HashTable::new())
    }
}

impl<T> FlowRows<T> {
    pub(super) fn get(&self, key: &HashedKey) -> Option<&T> {
        let (_, value) = self.0.find(key.hash, |row| key.matches(row))?;
        Some(value)
    }

    pub(super) fn get_mut(&mut self, key: &HashedKey) -> Option<&mut T> {
        let (_, value) = self.0.find_mut(key.hash, |row| key.matches(row))?;
        Some(value)
    }

    pub(super) fn get_or_insert(
        &mut self,
        key: &HashedKey,
        hasher: &KeyHasher,
        make: impl FnOnce() -> T,
    ) -> &mut T {
        let rehash = |row: &(PackedKey, T)| hasher.hash_row(row);
        let entry = self.0.entry(key.hash, |row| key.matches(row), rehash);
        let (_, value) = entry.or_insert_with(|| (key.packed, make())).into_mut();
        value
    }

    pub(super) fn remove(&mut self, key: &HashedKey, hasher: &KeyHasher) -> Option<T> {
        let entry = self.0.find_entry(key.hash, |row| key.matches(row)).ok()?;
        let (row, _) = entry.remove();
        let (_, value) = row;

        // Release the memory that a burst of flows has left.
        if self.0.len() < self.0.capacity() / SHRINK_RATIO {
            let capacity = self.0.len() * SHRUNK_CAPACITY_FACTOR;
            self.0.shrink_to(capacity, |row| hasher.hash_row(row));
        }
        Some(value)
    }
}

pub(super) struct Shards<T> {
    shards: Vec<FlowRows<T>>,
    hasher: KeyHasher,
}

impl<T> Shards<T> {
    pub(super) fn new(salt: u64) -> Self {
        let shards = std::iter::repeat_with(FlowRows::default).take(SHARDS);
        Self {
            shards: shards.collect(),
            hasher: KeyHasher::new(salt),
        }
    }

    pub(super) fn get(&self, key: &FlowKey) -> Option<&T> {
        let key = self.hasher.hash(key);
        self.shards[key.shard_index(SHARDS)].get(&key)
    }

    pub(super) fn get_mut(&mut self, key: &FlowKey) -> Option<&mut T> {
        let key = self.hasher.hash(key);
        self.shards[key.shard_index(SHARDS)].get_mut(&key)
    }

    pub(super) fn get_or_insert(&mut self, key: &FlowKey, make: impl FnOnce() -> T) -> &mut T {
        let key = self.hasher.hash(key);
        self.shards[key.shard_index(SHARDS)].get_or_insert(&key, &self.hasher, make)
    }

    pub(super) fn remove(&mut self, key: &FlowKey) {
        let key = self.hasher.hash(key);
        self.shards[key.shard_index(SHARDS)].remove(&key, &self.hasher);
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.0.len()).sum()
    }

    pub(super) fn shard(&self, index: usize) -> impl ExactSizeIterator<Item = (&PackedKey, &T)> {
        let rows = self.shards[index % SHARDS].0.iter();
        rows.map(|(key, value)| (key, value))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&PackedKey, &mut T)> {
        let rows = self.shards.iter_mut().flat_map(|shard| shard.0.iter_mut());
        rows.map(|(key, value)| (&*key, value))
    }
}
