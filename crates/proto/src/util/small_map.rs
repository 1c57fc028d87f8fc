//! An ordered map in a sorted vector, with the methods of `BTreeMap`.
//!
//! A B-tree compiles to several times as much code, again for each type of its entries. It also
//! allocates space for eleven entries with its first: 2 kB for a single health report.
//!
//! An insertion or removal moves the entries behind it. So use this type for members, zones, pools,
//! state types and open requests, and a B-tree for whatever grows with records or backends, or with
//! the length of a peer's message.

#[cfg(test)]
mod tests;

use std::{borrow::Borrow, fmt, iter, mem, ops::Index, slice, vec};

/// Up to this length a map grows by one entry at a time, because some maps exist once for each
/// backend, and their spare capacity would add up.
const EXACT_LEN_MAX: usize = 64;

/// Entries in the order of their keys.
#[derive(Clone, PartialEq, Eq)]
pub struct SmallMap<K, V>(Vec<(K, V)>);

/// An iterator over the keys, the values or both. An `impl Iterator` would borrow the map until the
/// end of its scope.
type ProjectedIter<'a, K, V, Part> = iter::Map<slice::Iter<'a, (K, V)>, fn(&'a (K, V)) -> Part>;

impl<K, V> SmallMap<K, V> {
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    pub const fn len(&self) -> usize {
        self.0.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0 = Vec::new();
    }

    pub fn retain(&mut self, mut predicate: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain_mut(|(key, value)| predicate(key, value));
        self.release_capacity();
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() {
            None
        } else {
            Some(self.remove_at(0))
        }
    }

    pub fn iter(&self) -> ProjectedIter<'_, K, V, (&K, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.0.iter_mut().map(|(key, value)| (&*key, value))
    }

    pub fn keys(&self) -> ProjectedIter<'_, K, V, &K> {
        self.0.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> ProjectedIter<'_, K, V, &V> {
        self.0.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }

    pub(crate) fn into_keys(self) -> impl Iterator<Item = K> {
        self.0.into_iter().map(|(key, _)| key)
    }

    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> {
        self.0.into_iter().map(|(_, value)| value)
    }

    fn insert_at(&mut self, index: usize, key: K, value: V) {
        if self.len() < EXACT_LEN_MAX {
            self.0.reserve_exact(1);
        }
        self.0.insert(index, (key, value));
    }

    fn remove_at(&mut self, index: usize) -> (K, V) {
        let entry = self.0.remove(index);
        self.release_capacity();
        entry
    }

    /// Frees the memory that a burst has allocated. Capacity for a few entries remains, so that a
    /// request need not allocate.
    fn release_capacity(&mut self) {
        const CAPACITY_FACTOR_MAX: usize = 4;
        const SPARE_ENTRIES: usize = 8;

        let capacity_max = CAPACITY_FACTOR_MAX * self.len() + SPARE_ENTRIES;
        if self.0.capacity() > capacity_max {
            self.0.shrink_to_fit();
        }
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).is_ok()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let index = self.find(key).ok()?;
        let (_, value) = &self.0[index];
        Some(value)
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let index = self.find(key).ok()?;
        let (_, value) = &mut self.0[index];
        Some(value)
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.find(&key) {
            Ok(index) => {
                let (_, stored) = &mut self.0[index];
                Some(mem::replace(stored, value))
            }
            Err(index) => {
                self.insert_at(index, key, value);
                None
            }
        }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let index = self.find(key).ok()?;
        let (_, value) = self.remove_at(index);
        Some(value)
    }

    pub const fn entry(&mut self, key: K) -> SmallEntry<'_, K, V> {
        SmallEntry { map: self, key }
    }

    /// Returns the index of `key`, or as an error the index at which it would be inserted.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        self.0
            .binary_search_by(|(other, _)| other.borrow().cmp(key))
    }
}

/// The entry for a key, which may be missing from the map.
pub struct SmallEntry<'a, K, V> {
    map: &'a mut SmallMap<K, V>,
    key: K,
}

impl<'a, K: Ord, V> SmallEntry<'a, K, V> {
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    pub fn or_insert_with(self, make_value: impl FnOnce() -> V) -> &'a mut V {
        let index = match self.map.find(&self.key) {
            Ok(index) => index,
            Err(index) => {
                self.map.insert_at(index, self.key, make_value());
                index
            }
        };

        let (_, value) = &mut self.map.0[index];
        value
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SmallMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key)
            .expect("the caller knows that the map has the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SmallMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SmallMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const LEN: usize> From<[(K, V); LEN]> for SmallMap<K, V> {
    fn from(entries: [(K, V); LEN]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K, V> IntoIterator for SmallMap<K, V> {
    type Item = (K, V);
    type IntoIter = vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, K, V> IntoIterator for &'a SmallMap<K, V> {
    type Item = &'a (K, V);
    type IntoIter = slice::Iter<'a, (K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}
