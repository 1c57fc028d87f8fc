//! A queue of stick table keys, ordered by time, in which each key appears at most once.

use std::collections::{BTreeSet, HashMap};

use super::layout::{Millis, StickKey};

/// A change that HAProxy reports as it happens is queued this far in the past. It thus overtakes
/// the entries of a resync (a transfer of all tables) without starving them.
pub(super) const LIVE_CHANGE_HEAD_START: Millis = 5_000;

#[derive(Default)]
pub(super) struct KeyQueue {
    times: HashMap<StickKey, Millis>,
    order: BTreeSet<(Millis, StickKey)>,
}

impl KeyQueue {
    pub(super) fn len(&self) -> usize {
        self.times.len()
    }

    /// Queues the key for `due_at`, unless it is queued for an earlier time.
    pub(super) fn push(&mut self, key: &StickKey, due_at: Millis) {
        let is_queued_in_time = self.times.get(key).is_some_and(|queued| *queued <= due_at);
        if is_queued_in_time {
            return;
        }

        self.remove(key);
        self.times.insert(key.clone(), due_at);
        self.order.insert((due_at, key.clone()));
    }

    pub(super) fn remove(&mut self, key: &StickKey) {
        if let Some((key, due_at)) = self.times.remove_entry(key) {
            self.order.remove(&(due_at, key));
        }
    }

    pub(super) fn pop_due(&mut self, now: Millis) -> Option<StickKey> {
        let (due_at, _) = self.order.first()?;
        if *due_at > now {
            return None;
        }

        let (_, key) = self.order.pop_first()?;
        self.times.remove(&key);
        Some(key)
    }
}
