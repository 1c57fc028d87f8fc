//! A map of flows split into many small shards, so that growing or scanning one blocks readers only
//! briefly.

use std::collections::{HashMap, hash_map::Entry as Slot};
use std::hash::{Hash as _, Hasher as _};

use siphasher::sip::SipHasher13;

use super::flow::FlowKey;

/// At a million flows each shard has about 250, which take some ten microseconds to go through;
/// empty ones take 200 kB in all.
pub(super) const SHARDS: usize = 4_096;

pub(super) struct Shards<T> {
    shards: Vec<HashMap<FlowKey, T>>,
    /// Keys the shard hash. Secret, or clients could choose ports that all fall into one shard.
    salt: u64,
}

impl<T> Shards<T> {
    pub(super) fn new(salt: u64) -> Self {
        Self {
            shards: std::iter::repeat_with(HashMap::new).take(SHARDS).collect(),
            salt,
        }
    }

    fn place(&self, key: &FlowKey) -> usize {
        let mut hasher = SipHasher13::new_with_keys(self.salt, 0);
        key.hash(&mut hasher);
        usize::try_from(hasher.finish() % SHARDS as u64).unwrap_or(0)
    }

    pub(super) fn get(&self, key: &FlowKey) -> Option<&T> {
        self.shards[self.place(key)].get(key)
    }

    pub(super) fn get_mut(&mut self, key: &FlowKey) -> Option<&mut T> {
        let place = self.place(key);
        self.shards[place].get_mut(key)
    }

    pub(super) fn entry(&mut self, key: FlowKey) -> Slot<'_, FlowKey, T> {
        let place = self.place(&key);
        self.shards[place].entry(key)
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(HashMap::len).sum()
    }

    pub(super) fn shard(&self, place: usize) -> impl ExactSizeIterator<Item = (&FlowKey, &T)> {
        self.shards[place % SHARDS].iter()
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.shards.iter_mut().flat_map(HashMap::values_mut)
    }
}
