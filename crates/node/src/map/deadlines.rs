//! One deadline for each key, ordered by time.

use std::collections::{BTreeMap, HashMap};

use smol_str::SmolStr;

use super::feed::MonoTime;

pub(super) struct Deadlines<T> {
    by_time: BTreeMap<(MonoTime, SmolStr), T>,
    by_key: HashMap<SmolStr, MonoTime>,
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
    /// Replaces a key's deadline. Returns whether it is now the earliest.
    pub(super) fn set(&mut self, key: &str, deadline: MonoTime, payload: T) -> bool {
        self.remove(key);
        let is_earliest = self.earliest().is_none_or(|earliest| deadline < earliest);

        let key = SmolStr::new(key);
        self.by_time.insert((deadline, key.clone()), payload);
        self.by_key.insert(key, deadline);
        is_earliest
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<T> {
        // Unlike `remove_entry`, `contains_key` does not hash the key if the table is empty.
        if !self.by_key.contains_key(key) {
            return None;
        }

        let (key, deadline) = self.by_key.remove_entry(key)?;
        self.by_time.remove(&(deadline, key))
    }

    pub(super) fn get(&self, key: &str) -> Option<MonoTime> {
        self.by_key.get(key).copied()
    }

    pub(super) fn earliest(&self) -> Option<MonoTime> {
        let ((deadline, _), _) = self.by_time.first_key_value()?;
        Some(*deadline)
    }

    /// Removes and returns the earliest entry, if its deadline has passed.
    pub(super) fn pop_due(&mut self, now: MonoTime) -> Option<(SmolStr, T)> {
        let first = self.by_time.first_entry()?;
        let (deadline, _) = first.key();
        if *deadline > now {
            return None;
        }

        let ((_, key), payload) = first.remove_entry();
        self.by_key.remove(&key);
        Some((key, payload))
    }
}
