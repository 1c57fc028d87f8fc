//! Maps 32-bit key hashes to slot numbers. The caller compares the keys.
//!
//! Linear probing keeps a lookup and the insertion after it in one cache line, which a batch can
//! prefetch. A Swiss table needs a second line that cannot be prefetched, and a joining node would
//! wait for memory at each record.

/// The number of shards, so that no write has to rehash a million entries.
const SHARDS: usize = 1 << SHARD_BITS;
const SHARD_BITS: u32 = 6;
/// Most probes end within this number of buckets, which may reach into the next cache line.
const TYPICAL_PROBE_LEN: usize = 4;
/// The size of a shard's first allocation.
const BUCKETS_MIN: usize = 4;
/// A shard grows when more than this fraction of its buckets is in use.
const LOAD_MAX_NUMERATOR: usize = 5;
const LOAD_MAX_DENOMINATOR: usize = 8;

/// A key hash and a slot number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Bucket {
    hash: u32,
    slot: u32,
}

const EMPTY_BUCKET: Bucket = Bucket {
    hash: 0,
    slot: u32::MAX,
};

/// The index of one table. The shards are boxed, or a node of the store's `BTreeMap` of tables
/// would take 26 kB.
#[derive(Clone, Debug)]
pub(super) struct Index(Box<[Shard; SHARDS]>);

/// Invariant: at most five eighths of the buckets are in use, and no empty one lies between an
/// entry and its preferred bucket.
#[derive(Clone, Debug, Default)]
struct Shard {
    /// The length is zero or a power of two.
    buckets: Vec<Bucket>,
    len: usize,
}

impl Default for Index {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| Shard::default())))
    }
}

/// Picks the shard by the highest bits, since the lowest pick the bucket.
fn shard_index(hash: u32) -> usize {
    (hash >> (u32::BITS - SHARD_BITS)) as usize
}

impl Index {
    #[inline]
    pub(super) fn find(&self, hash: u32, is_match: impl FnMut(u32) -> bool) -> Option<u32> {
        let shard = &self.0[shard_index(hash)];
        let index = shard.probe(hash, is_match).ok()?;
        Some(shard.buckets[index].slot)
    }

    /// Loads the buckets that probes for these hashes are likely to read. No branch depends on
    /// them, so the cache misses overlap.
    pub(super) fn prefetch(&self, hashes: &[u32]) {
        let mut combined = 0;
        for &hash in hashes {
            let shard = &self.0[shard_index(hash)];
            let preferred = hash as usize;
            combined ^= shard.hash_at(preferred) ^ shard.hash_at(preferred + TYPICAL_PROBE_LEN);
        }

        std::hint::black_box(combined);
    }

    #[inline]
    pub(super) fn insert(&mut self, hash: u32, slot: u32) {
        let shard = &mut self.0[shard_index(hash)];
        shard.len += 1;
        if LOAD_MAX_DENOMINATOR * shard.len > LOAD_MAX_NUMERATOR * shard.buckets.len() {
            shard.grow();
        }

        shard.put(Bucket { hash, slot });
    }

    pub(super) fn remove(&mut self, hash: u32, slot: u32) {
        let shard = &mut self.0[shard_index(hash)];
        if let Ok(index) = shard.probe(hash, |other| other == slot) {
            shard.remove_at(index);
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|shard| shard.len).sum()
    }

    #[cfg(test)]
    fn iter(&self) -> impl Iterator<Item = (u32, u32)> {
        self.0
            .iter()
            .flat_map(|shard| &shard.buckets)
            .copied()
            .filter(|bucket| *bucket != EMPTY_BUCKET)
            .map(|bucket| (bucket.hash, bucket.slot))
    }
}

impl Shard {
    /// The index modulo the number of buckets, which is a power of two.
    fn wrap(&self, index: usize) -> usize {
        index & self.buckets.len().wrapping_sub(1)
    }

    /// The hash in a bucket, or 0 if there are no buckets.
    #[inline]
    fn hash_at(&self, index: usize) -> u32 {
        let bucket = self.buckets.get(self.wrap(index));
        bucket.map_or(0, |bucket| bucket.hash)
    }

    /// The position of the matching entry, or else that of the first empty bucket.
    fn probe(&self, hash: u32, mut is_match: impl FnMut(u32) -> bool) -> Result<usize, usize> {
        let mut index = self.wrap(hash as usize);
        loop {
            match self.buckets.get(index) {
                None | Some(&EMPTY_BUCKET) => return Err(index),
                Some(bucket) if bucket.hash == hash && is_match(bucket.slot) => {
                    return Ok(index);
                }
                Some(_) => index = self.wrap(index + 1),
            }
        }
    }

    #[cold]
    fn grow(&mut self) {
        let larger = vec![EMPTY_BUCKET; (2 * self.buckets.len()).max(BUCKETS_MIN)];
        let mut old_buckets = std::mem::replace(&mut self.buckets, larger);

        // The used buckets move to the front: each is copied, and only a used one advances `len`. A
        // branch would be mispredicted for every other bucket.
        let mut len = 0;
        for index in 0..old_buckets.len() {
            old_buckets[len] = old_buckets[index];
            len += usize::from(old_buckets[index] != EMPTY_BUCKET);
        }

        for bucket in &old_buckets[..len] {
            self.put(*bucket);
        }
    }

    fn put(&mut self, bucket: Bucket) {
        // Nothing matches, so the probe ends at the first empty bucket.
        let (Ok(index) | Err(index)) = self.probe(bucket.hash, |_| false);
        self.buckets[index] = bucket;
    }

    /// Removes an entry, and moves later ones into the gap (Knuth, TAOCP §6.4, Algorithm R).
    fn remove_at(&mut self, mut gap: usize) {
        let mut index = self.wrap(gap + 1);
        while self.buckets[index] != EMPTY_BUCKET {
            let preferred = self.buckets[index].hash as usize;
            let displacement = self.wrap(index.wrapping_sub(preferred));
            let distance_to_gap = self.wrap(index.wrapping_sub(gap));
            // The entry may move back to the gap unless that lies before its preferred bucket.
            if displacement >= distance_to_gap {
                self.buckets[gap] = self.buckets[index];
                gap = index;
            }
            index = self.wrap(index + 1);
        }

        self.buckets[gap] = EMPTY_BUCKET;
        self.len -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Just below a power of two.
    const FIRST_HASH: u32 = 1_020;

    #[test]
    fn the_index_behaves_as_a_set() {
        let steps = prop::collection::vec((any::<bool>(), 0..9_u32, 0..9_u32), 0..200);

        proptest!(|(steps in steps)| {
            let mut index = Index::default();
            let mut model = BTreeSet::new();

            for (should_insert, hash_offset, slot) in steps {
                // These hashes wrap around the end of the buckets, at every size.
                let hash = FIRST_HASH + hash_offset;
                if should_insert {
                    let is_new = model.insert((hash, slot));
                    if is_new {
                        index.insert(hash, slot);
                    }
                } else {
                    index.remove(hash, slot);
                    model.remove(&(hash, slot));
                }

                let is_indexed = index.find(hash, |other| other == slot).is_some();
                prop_assert_eq!(is_indexed, model.contains(&(hash, slot)));
            }

            prop_assert_eq!(index.len(), model.len());
            prop_assert_eq!(index.iter().collect::<BTreeSet<_>>(), model);
        });
    }
}
