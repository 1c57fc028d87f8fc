//! Splits a map of names into shards, so that the request path seldom waits for a writer.

use std::hash::{BuildHasher as _, RandomState};

/// At 10,000 keys each shard has about 40, so that it seldom grows while somebody reads, and is cheap to copy.
const SHARDS: usize = 256;

pub(crate) struct Sharded<T> {
    shards: Vec<T>,
    hasher: RandomState,
}

impl<T: Default> Default for Sharded<T> {
    fn default() -> Self {
        Self { shards: std::iter::repeat_with(T::default).take(SHARDS).collect(), hasher: RandomState::new() }
    }
}

impl<T> Sharded<T> {
    /// A key's hash and its shard.
    pub(crate) fn place(&self, key: &str) -> (u64, &T) {
        let hash = self.hasher.hash_one(key);
        // A hash table within the shard uses the highest and the lowest bits.
        (hash, &self.shards[(hash >> 32) as usize % SHARDS])
    }

    pub(crate) fn of(&self, key: &str) -> &T {
        self.place(key).1
    }

    pub(crate) fn all(&self) -> &[T] {
        &self.shards
    }
}
