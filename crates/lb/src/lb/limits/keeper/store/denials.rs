//! The keys of one shard that are being denied, for the list of limited keys.

use std::{cmp::Reverse, sync::Arc};

use hashbrown::HashTable;

use crate::lb::limits::keeper::bucket::{BucketBudget, BucketTable, LocalBucket};
use crate::lb::limits::keeper::message::BucketName;
use crate::lb::limits::{charge::shortened, rate::Allowance};

/// The time after its last denial for which a key counts as limited, in seconds.
const LIMITED_TTL_SECONDS: f64 = 5.0;
/// The maximum number of limited keys that a shard lists.
const LIMITED_MAX: usize = 32;
/// The values of `LocalBucket::denials` for a key that is not listed, and for a listed one whose
/// denials are all counted. Each denial that is not yet counted adds one to the latter.
const UNLISTED: u8 = 0;
const LISTED: u8 = 1;

struct KeyDenials {
    name: BucketName,
    key: Arc<str>,
    count: u64,
    last_denied_at: f64,
}

#[derive(Default)]
pub(super) struct DeniedKeys(HashTable<KeyDenials>);

impl DeniedKeys {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Counts a denial. A listed key's further denials accumulate in its bucket, which spares each
    /// check a second look-up.
    #[inline(always)]
    pub(super) fn count_in_bucket(
        &mut self,
        bucket: &mut LocalBucket,
        key: &str,
        name: &BucketName,
        now: f64,
    ) {
        let new_denials = match bucket.denials {
            UNLISTED => 1,
            // The byte is full. It holds `LISTED` (1) plus the uncounted denials, so its value
            // equals those denials plus this one.
            u8::MAX => u64::from(u8::MAX),
            _ => {
                bucket.denials += 1;
                return;
            }
        };

        let is_listed = self.count(key, name, new_denials, now);
        bucket.denials = if is_listed { LISTED } else { UNLISTED };
    }

    /// Counts denials, and returns whether the key is listed.
    pub(super) fn count(&mut self, key: &str, name: &BucketName, count: u64, now: f64) -> bool {
        let matches_name =
            |denials: &KeyDenials| denials.name.key == name.key && denials.name.limit == name.limit;
        if let Some(denials) = self.0.find_mut(hash(name), matches_name) {
            denials.count += count;
            denials.last_denied_at = now;
            return true;
        }

        if self.len() >= LIMITED_MAX {
            return false;
        }

        self.insert(KeyDenials {
            name: *name,
            key: shortened(key).into(),
            count,
            last_denied_at: now,
        });
        true
    }

    /// Returns the keys that are still limited, with their denials, and forgets the others. Called
    /// once a second.
    pub(super) fn report(
        &mut self,
        buckets: &mut BucketTable,
        budget: &BucketBudget,
        now: f64,
    ) -> Vec<(u64, Arc<str>, Allowance)> {
        for denials in &mut self.0 {
            let Some(bucket) = buckets.find(&denials.name, budget) else {
                continue;
            };

            // The bucket becomes `UNLISTED`, so that its next denial looks the key up again.
            let accumulated = std::mem::take(&mut bucket.denials);
            if accumulated > LISTED {
                denials.count += u64::from(accumulated - LISTED);
                denials.last_denied_at = now;
            }
        }

        self.0
            .retain(|denials| now < denials.last_denied_at + LIMITED_TTL_SECONDS);

        let report = self
            .0
            .iter()
            .map(|denials| (denials.count, Arc::clone(&denials.key), denials.name.limit))
            .collect();

        if self.len() == LIMITED_MAX {
            let mut listed: Vec<_> = self.0.drain().collect();
            listed.sort_by_key(|denials| Reverse((denials.count, denials.name)));
            // The half with fewer denials is dropped, since an unlisted key may have more.
            for denials in listed.into_iter().take(LIMITED_MAX / 2) {
                self.insert(denials);
            }
        }

        report
    }

    fn insert(&mut self, denials: KeyDenials) {
        let rehash = |denials: &KeyDenials| hash(&denials.name);
        self.0.insert_unique(hash(&denials.name), denials, rehash);
    }
}

/// The hash of a name in a shard's table. The keys of a shard share their highest bits, which a
/// table compares first, so the key's halves are swapped. The table is too small to be flooded.
const fn hash(name: &BucketName) -> u64 {
    name.key.rotate_left(32)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::BucketStore;
    use crate::lb::limits::{Rate, keeper::message::BucketName};

    #[test]
    fn every_denial_is_reported_once_and_an_idle_key_is_forgotten() {
        let buckets_max = 100;
        let secret = 1;
        let store = BucketStore::new(buckets_max, secret, Box::new(|| ()));
        let cost = 1;
        let keeps_use = false;
        let name = BucketName::new("key", Rate::per_hour(1).0, keeps_use);
        assert!(store.decide("key", &name, cost, 0.0).is_allowed());

        let mut total = 0;
        // The counts lie around the overflow of the bucket's byte.
        for (second, denials) in (1..).zip([1, 2, 254, 255, 256, 1_000]) {
            let now = Duration::from_secs(second);
            for _ in 0..denials {
                let decision = store.decide("key", &name, cost, now.as_secs_f64());
                assert!(!decision.is_allowed());
            }

            total += denials;
            let (reported, ..) = store.limited_keys(now)[0];
            assert_eq!(reported, total);
        }

        assert!(store.limited_keys(Duration::from_secs(20)).is_empty());
    }
}
