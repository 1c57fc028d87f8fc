//! Splits a map of names into shards, so that the request path seldom waits for a writer.

use siphasher::sip::SipHasher13;

use crate::util::clock;

/// At 10,000 keys each shard has about 40, so that it seldom grows during a read, and is
/// cheap to copy.
pub(super) const SHARDS: usize = 256;

/// Several shards may share one `T`, if there are fewer of those.
pub struct Sharded<T, const LEN: usize = SHARDS> {
    shards: Vec<T>,
    /// The hasher has a secret key, since clients choose the names. It hashes a string in one call,
    /// which the standard library's hasher cannot.
    hasher: SipHasher13,
}

impl<T: Default, const LEN: usize> Default for Sharded<T, LEN> {
    fn default() -> Self {
        let hasher = SipHasher13::new_with_keys(clock::entropy(), clock::entropy());

        Self {
            shards: std::iter::repeat_with(T::default).take(LEN).collect(),
            hasher,
        }
    }
}

impl<T, const LEN: usize> Sharded<T, LEN> {
    /// Returns a key's hash and its shard.
    #[inline]
    pub fn locate(&self, key: &str) -> (u64, &T) {
        let hash = self.hasher.hash(key.as_bytes());
        (hash, &self.shards[shard_index(hash) % LEN])
    }

    pub fn shard_for(&self, key: &str) -> &T {
        let (_hash, shard) = self.locate(key);
        shard
    }

    pub fn all(&self) -> &[T] {
        &self.shards
    }
}

/// The shard of a hash. It depends on the middle bits, because a hash table within the shard uses
/// the highest and the lowest bits.
pub(super) const fn shard_index(hash: u64) -> usize {
    let upper_half = (hash >> u32::BITS) as usize;
    upper_half % SHARDS
}
