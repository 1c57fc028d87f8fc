//! The values of a table by key, for the request path. A change briefly locks one of many shards,
//! so readers never wait for a writer's other work.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::HashTable;
use phalanx_node::map::shard_locks::ShardLocks;

type Row<V> = (Arc<str>, Arc<V>);
/// A hash table whose caller supplies the hashes, so that one hash of a key finds both its shard
/// and its row.
type Shard<V> = HashTable<Row<V>>;

pub struct Views<V> {
    shards: ShardLocks<Shard<V>>,
}

impl<V> Default for Views<V> {
    fn default() -> Self {
        Self {
            shards: ShardLocks::default(),
        }
    }
}

impl<V> Views<V> {
    #[inline]
    pub fn get(&self, key: &str) -> Option<Arc<V>> {
        let (hash, shard) = self.shards.locate(key);
        shard
            .read()?
            .find(hash, has_key(key))
            .map(|(_, view)| Arc::clone(view))
    }

    /// Calls `inspect` with a key's view. It runs under the lock of the shard, so it must be quick.
    #[inline]
    pub fn with_view<R>(&self, key: &str, inspect: impl FnOnce(Option<&V>) -> R) -> R {
        let (hash, shard) = self.shards.locate(key);
        let rows = shard.read();
        let row = rows.as_ref().and_then(|rows| rows.find(hash, has_key(key)));
        inspect(row.map(|(_, view)| view.borrow()))
    }

    /// Returns a key's view, which `make` creates if there is none. `on_access` is called with the
    /// view under the lock of the shard, so that no removal can come between it and the lookup.
    pub(crate) fn get_or_insert_with(
        &self,
        key: &str,
        make: impl FnOnce(Arc<str>) -> V,
        on_access: impl FnOnce(&V),
    ) -> Arc<V> {
        let (hash, shard) = self.shards.locate(key);
        if let Some(rows) = shard.read()
            && let Some((_, stored)) = rows.find(hash, has_key(key))
        {
            on_access(stored);
            return Arc::clone(stored);
        }

        let key: Arc<str> = key.into();
        let mut shard = shard.write();
        let entry = shard.entry(hash, has_key(&key), |row| self.row_hash(row));
        let make_row = || (Arc::clone(&key), Arc::new(make(key)));
        let (_, stored) = entry.or_insert_with(make_row).into_mut();
        on_access(stored);
        Arc::clone(stored)
    }

    /// Removes a key's view if it is obsolete.
    pub(crate) fn remove_if(&self, key: &str, is_obsolete: impl FnOnce(&V) -> bool) {
        let (hash, shard) = self.shards.locate(key);
        let Some(mut rows) = shard.write_if_used() else {
            return;
        };
        let Ok(entry) = rows.find_entry(hash, has_key(key)) else {
            return;
        };

        let (_, view) = entry.get();
        if is_obsolete(view) {
            entry.remove();
        }
    }

    /// Removes the views for which `is_retained` returns `false`.
    pub(crate) fn retain(&self, is_retained: impl Fn(&Arc<V>) -> bool) {
        for mut rows in self.shards.all().filter_map(|shard| shard.write_if_used()) {
            rows.retain(|(_, view)| is_retained(view));
        }
    }

    /// Replaces a key's view, or removes it.
    pub(crate) fn set(&self, key: &Arc<str>, view: Option<&Arc<V>>) {
        let Some(view) = view else {
            self.remove_if(key, |_| true);
            return;
        };

        let (hash, shard) = self.shards.locate(key);
        let row = (Arc::clone(key), Arc::clone(view));
        let mut rows = shard.write();
        let entry = rows.entry(hash, has_key(key), |row| self.row_hash(row));
        entry.insert(row);
    }

    pub(crate) fn all(&self) -> BTreeMap<String, Arc<V>> {
        let mut all = BTreeMap::new();
        for shard in self.shards.all().filter_map(|shard| shard.read()) {
            // The rows are sorted after unlocking: a writer that waits for the lock blocks the
            // readers.
            let rows: Vec<_> = shard.iter().cloned().collect();
            drop(shard);
            all.extend(rows.into_iter().map(|(key, view)| (key.to_string(), view)));
        }
        all
    }

    pub(crate) fn all_cloned(&self) -> BTreeMap<String, V>
    where
        V: Clone,
    {
        self.all()
            .into_iter()
            .map(|(key, view)| (key, Arc::unwrap_or_clone(view)))
            .collect()
    }

    fn row_hash(&self, (key, _): &Row<V>) -> u64 {
        let (hash, _) = self.shards.locate(key);
        hash
    }
}

fn has_key<V>(key: &str) -> impl Fn(&Row<V>) -> bool {
    move |(stored, _)| **stored == *key
}
