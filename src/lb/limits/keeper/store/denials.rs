//! The keys of one shard that are being denied, for the list of limited keys.

use std::{cmp::Reverse, sync::Arc};

use hashbrown::HashTable;

use crate::lb::limits::{charge::shortened, keeper::message::BucketName, rate::Allowance};

/// The time after its last denial for which a key counts as limited, in seconds.
const LIMITED_FOR: f64 = 5.0;
/// The most limited keys that a shard lists.
const LIMITED_MAX: usize = 32;

struct Denials {
    name: BucketName,
    key: Arc<str>,
    count: u64,
    last: f64,
}

#[derive(Default)]
pub(super) struct DeniedKeys(HashTable<Denials>);

impl DeniedKeys {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    #[inline(always)]
    pub(super) fn count(&mut self, key: &str, name: &BucketName, now: f64) {
        let is_named = |of: &Denials| of.name.key == name.key && of.name.limit == name.limit;
        if let Some(denials) = self.0.find_mut(hash(name), is_named) {
            (denials.count, denials.last) = (denials.count + 1, now);
        } else if self.len() < LIMITED_MAX {
            self.add(key, *name, now);
        }
    }

    /// Returns the keys that are still limited, with their denials, and forgets the others.
    pub(super) fn report(&mut self, now: f64) -> Vec<(u64, Arc<str>, Allowance)> {
        self.0.retain(|denials| now < denials.last + LIMITED_FOR);
        let report = self.0.iter().map(|of| (of.count, Arc::clone(&of.key), of.name.limit)).collect();
        if self.len() == LIMITED_MAX {
            let mut listed: Vec<_> = self.0.drain().collect();
            listed.sort_by_key(|denials| Reverse((denials.count, denials.name)));
            // The rest make room for a key that is denied more than these.
            listed.into_iter().take(LIMITED_MAX / 2).for_each(|denials| self.insert(denials));
        }
        report
    }

    #[cold]
    fn add(&mut self, key: &str, name: BucketName, now: f64) {
        self.insert(Denials { name, key: shortened(key).into(), count: 1, last: now });
    }

    fn insert(&mut self, denials: Denials) {
        self.0.insert_unique(hash(&denials.name), denials, |of| hash(&of.name));
    }
}

/// The keys of a shard share their highest bits, which a table compares first. It is too small to be flooded.
const fn hash(name: &BucketName) -> u64 {
    name.key.rotate_left(32)
}
