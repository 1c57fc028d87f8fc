//! One deadline for each key, in the order of time.

use std::collections::{BTreeMap, HashMap};

use smol_str::SmolStr;

use super::link::Moment;

pub(super) struct Deadlines<T> {
    by_time: BTreeMap<(Moment, SmolStr), T>,
    by_key: HashMap<SmolStr, Moment>,
}

impl<T> Default for Deadlines<T> {
    fn default() -> Self {
        Self {
            by_time: BTreeMap::new(),
            by_key: HashMap::new(),
        }
    }
}

impl<T> Deadlines<T> {
    /// Replaces a key's deadline. Returns whether it is now the first.
    pub(super) fn set(&mut self, key: &str, at: Moment, task: T) -> bool {
        self.clear(key);
        let is_first = self.next().is_none_or(|next| at < next);
        let key = SmolStr::new(key);
        self.by_time.insert((at, key.clone()), task);
        self.by_key.insert(key, at);
        is_first
    }

    pub(super) fn clear(&mut self, key: &str) -> Option<T> {
        self.get(key)?; // an empty table hashes no key for this
        let (key, at) = self.by_key.remove_entry(key)?;
        self.by_time.remove(&(at, key))
    }

    pub(super) fn get(&self, key: &str) -> Option<Moment> {
        self.by_key.get(key).copied()
    }

    pub(super) fn next(&self) -> Option<Moment> {
        self.by_time.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) fn pop_due(&mut self, now: Moment) -> Option<(SmolStr, T)> {
        let first = self
            .by_time
            .first_entry()
            .filter(|first| first.key().0 <= now)?;
        let ((_, key), task) = first.remove_entry();
        self.by_key.remove(&key);
        Some((key, task))
    }
}
