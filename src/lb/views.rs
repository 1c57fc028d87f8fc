//! A table's views by key, for the request path. A change briefly locks one of many shards, so readers never wait for
//! the table's other work.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, OnceLock, RwLock},
};

use crate::util::sync::{read, write};

/// At 10,000 keys each shard has about 40, so that it seldom grows while somebody reads.
const SHARDS: usize = 256;

type Shard<V> = RwLock<HashMap<Arc<str>, Arc<V>>>;
type Follower<V> = dyn Fn(&Arc<str>, Option<&V>) + Send + Sync;

pub(crate) struct Views<V> {
    shards: Vec<Shard<V>>,
    hasher: RandomState,
    follower: OnceLock<Box<Follower<V>>>,
}

impl<V> Default for Views<V> {
    fn default() -> Self {
        let shards = std::iter::repeat_with(Shard::default).take(SHARDS).collect();
        Self { shards, hasher: RandomState::new(), follower: OnceLock::new() }
    }
}

impl<V> Views<V> {
    fn shard(&self, key: &str) -> &Shard<V> {
        let place = self.hasher.hash_one(key) % SHARDS as u64;
        &self.shards[usize::try_from(place).unwrap_or(0)]
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<V>> {
        read(self.shard(key)).get(key).cloned()
    }

    /// Calls `look` with a key's view, under the lock of its shard: it must be quick.
    pub(crate) fn look<R>(&self, key: &str, look: impl FnOnce(Option<&V>) -> R) -> R {
        look(read(self.shard(key)).get(key).map(Borrow::borrow))
    }

    pub(super) fn get_or(&self, key: &str, make: impl FnOnce(Arc<str>) -> V) -> Arc<V> {
        if let Some(stored) = self.get(key) {
            return stored;
        }
        let key: Arc<str> = key.into();
        let mut shard = write(self.shard(&key));
        Arc::clone(shard.entry(Arc::clone(&key)).or_insert_with(|| Arc::new(make(key))))
    }

    /// Replaces a key's view or removes it, and returns the old one.
    pub(super) fn set(&self, key: &Arc<str>, view: Option<&Arc<V>>) -> Option<Arc<V>> {
        let old = match view {
            Some(view) => write(self.shard(key)).insert(Arc::clone(key), Arc::clone(view)),
            None => write(self.shard(key)).remove(key),
        };
        if let Some(follow) = self.follower.get() {
            follow(key, view.map(Borrow::borrow));
        }
        old
    }

    /// Registers a hook that runs synchronously on every change, under the table's lock. Only the first hook is kept.
    pub(crate) fn follow(&self, follow: impl Fn(&Arc<str>, Option<&V>) + Send + Sync + 'static) {
        let _ = self.follower.set(Box::new(follow));
    }

    pub(crate) fn all(&self) -> BTreeMap<String, Arc<V>> {
        let mut all = BTreeMap::new();
        for shard in &self.shards {
            all.extend(read(shard).iter().map(|(key, view)| (key.to_string(), Arc::clone(view))));
        }
        all
    }
}
