//! A table's views by key, for the request path. A change briefly locks one of many shards, so readers never wait for
//! the table's other work.

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock, RwLock};

use super::sharded::Sharded;
use crate::util::sync::{read, write};

type Shard<V> = RwLock<HashMap<Arc<str>, Arc<V>>>;
type Follower<V> = dyn Fn(&Arc<str>, Option<&V>) + Send + Sync;

pub(crate) struct Views<V> {
    shards: Sharded<Shard<V>>,
    follower: OnceLock<Box<Follower<V>>>,
}

impl<V> Default for Views<V> {
    fn default() -> Self {
        Self { shards: Sharded::default(), follower: OnceLock::new() }
    }
}

impl<V> Views<V> {
    pub(crate) fn get(&self, key: &str) -> Option<Arc<V>> {
        read(self.shards.of(key)).get(key).cloned()
    }

    /// Calls `look` with a key's view, under the lock of its shard: it must be quick.
    pub(crate) fn look<R>(&self, key: &str, look: impl FnOnce(Option<&V>) -> R) -> R {
        look(read(self.shards.of(key)).get(key).map(Borrow::borrow))
    }

    /// Returns a key's view, which `make` creates if there is none. No removal comes between finding it and `touch`.
    pub(crate) fn get_or(
        &self,
        key: &str,
        make: impl FnOnce(Arc<str>) -> V,
        touch: impl FnOnce(&V),
    ) -> Arc<V> {
        let shard = self.shards.of(key);
        if let Some(stored) = read(shard).get(key) {
            touch(stored);
            return Arc::clone(stored);
        }
        let key: Arc<str> = key.into();
        let mut shard = write(shard);
        let stored = shard.entry(Arc::clone(&key)).or_insert_with(|| Arc::new(make(key)));
        touch(stored);
        Arc::clone(stored)
    }

    /// Removes a key's view if it is obsolete. The hook is not called.
    pub(crate) fn remove_if(&self, key: &str, is_obsolete: impl FnOnce(&V) -> bool) {
        let mut shard = write(self.shards.of(key));
        if shard.get(key).is_some_and(|view| is_obsolete(view)) {
            shard.remove(key);
        }
    }

    /// Removes the views that are not to be kept. The hook is not called.
    pub(crate) fn retain(&self, keep: impl Fn(&Arc<V>) -> bool) {
        for shard in self.shards.all() {
            write(shard).retain(|_, view| keep(view));
        }
    }

    /// Replaces a key's view or removes it, and returns the old one.
    pub(crate) fn set(&self, key: &Arc<str>, view: Option<&Arc<V>>) -> Option<Arc<V>> {
        let old = match view {
            Some(view) => write(self.shards.of(key)).insert(Arc::clone(key), Arc::clone(view)),
            None => write(self.shards.of(key)).remove(key),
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
        for shard in self.shards.all() {
            all.extend(read(shard).iter().map(|(key, view)| (key.to_string(), Arc::clone(view))));
        }
        all
    }

    pub(crate) fn all_cloned(&self) -> BTreeMap<String, V>
    where
        V: Clone,
    {
        self.all().into_iter().map(|(key, view)| (key, Arc::unwrap_or_clone(view))).collect()
    }
}
