//! One deadline for each key, in the order of time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::feed::Moment;

pub(super) struct Deadlines<T> {
    by_time: BTreeMap<(Moment, Arc<str>), T>,
    by_key: HashMap<Arc<str>, Moment>,
}

impl<T> Default for Deadlines<T> {
    fn default() -> Self {
        Self { by_time: BTreeMap::new(), by_key: HashMap::new() }
    }
}

impl<T> Deadlines<T> {
    /// Replaces a key's deadline. Returns whether it is now the first.
    pub(super) fn set(&mut self, key: &Arc<str>, at: Moment, task: T) -> bool {
        self.clear(key);
        let is_first = self.next().is_none_or(|next| at < next);
        self.by_time.insert((at, Arc::clone(key)), task);
        self.by_key.insert(Arc::clone(key), at);
        is_first
    }

    pub(super) fn clear(&mut self, key: &str) {
        if let Some((key, at)) = self.by_key.remove_entry(key) {
            self.by_time.remove(&(at, key));
        }
    }

    pub(super) fn next(&self) -> Option<Moment> {
        self.by_time.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) fn pop_due(&mut self, now: Moment) -> Option<(Arc<str>, T)> {
        let first = self.by_time.first_entry().filter(|first| first.key().0 <= now)?;
        let ((_, key), task) = first.remove_entry();
        self.by_key.remove(&key);
        Some((key, task))
    }
}
