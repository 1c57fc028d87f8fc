//! Counts a table's own puts that the store has not reported back yet.
//!
//! A table applies its own writes at once, and reads them again later among the store's changes, in order. A removal that
//! arrives while a put of its key is pending is therefore older than that put, and confirms nothing that followed it.

use std::{borrow::Borrow, collections::BTreeMap};

use crate::lb::table::feed::ROOM;

/// The number of pending puts of each key.
#[derive(Debug)]
pub(super) struct PendingPuts<K>(BTreeMap<K, u32>);

impl<K: Ord> PendingPuts<K> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Counts a put that goes to the store.
    pub(super) fn begin(&mut self, key: K) {
        // A stopped node reports no put back, and a feed that is this far behind no longer reports each one.
        if self.0.len() < ROOM {
            let count = self.0.entry(key).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Notes that the store has reported a put, or has refused it.
    pub(super) fn end<Q: Ord + ?Sized>(&mut self, key: &Q)
    where
        K: Borrow<Q>,
    {
        let Some(count) = self.0.get_mut(key) else { return };
        *count -= 1;
        if *count == 0 {
            self.0.remove(key);
        }
    }

    pub(super) fn contains<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.0.contains_key(key)
    }

    /// Forgets all puts. Call it at both ends of a full read, which reports only the last put of a key.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
