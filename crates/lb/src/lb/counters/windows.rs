//! This node's sliding windows. A request locks one of many shards, and never waits for the table
//! or the store.
//!
//! The table *shares* a window by writing its sum as this node's part of the counter.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use phalanx_node::{map::sharded::Sharded, util::sync::lock};

use super::CounterPart;
use crate::lb::live_nodes::MonoTime;

/// Buckets per window. The window slides, and changes are shared, at least once per bucket.
const BUCKETS_PER_WINDOW: u32 = 10;
const BUCKET_SPAN_MIN: Duration = Duration::from_millis(1);

/// The longest wait of a changed sum until it is shared. It is a bucket of a minute's window.
const SHARE_DELAY_MAX: Duration = Duration::from_secs(6);

/// The time for which new windows are collected before they are shared.
const BATCH_DELAY: Duration = Duration::from_millis(1);

type WindowShard = HashMap<Arc<str>, Window>;

#[derive(Debug, Default)]
struct Window {
    span: Duration,
    /// The start and count of each non-empty bucket.
    buckets: VecDeque<(MonoTime, u64)>,
    sum: u64,
    /// When the sum was last shared; `None` until the first time.
    shared_at: Option<MonoTime>,
    next_update_at: MonoTime,
    is_in_batch: bool,
}

impl Window {
    fn bucket_span(&self) -> Duration {
        (self.span / BUCKETS_PER_WINDOW).max(BUCKET_SPAN_MIN)
    }

    const fn part(&self) -> CounterPart {
        CounterPart {
            value: self.sum,
            window: Some(self.span),
        }
    }

    /// Adds to the newest bucket. If its time is over, slides the window and starts another.
    fn add(&mut self, amount: u64, now: MonoTime) {
        let bucket_span = self.bucket_span();
        match self.buckets.back_mut() {
            Some((started_at, count)) if now < *started_at + bucket_span => {
                *count = count.saturating_add(amount);
            }
            _ => {
                self.slide(now);
                self.buckets.push_back((now, amount));
            }
        }

        self.sum = self.sum.saturating_add(amount);
    }

    /// Drops the buckets that have left the window, and recomputes the sum.
    fn slide(&mut self, now: MonoTime) {
        self.buckets
            .retain(|(started_at, _)| now < *started_at + self.span);

        let counts = self.buckets.iter().map(|(_, count)| *count);
        self.sum = counts.fold(0, u64::saturating_add);
    }
}

/// The changes that the table must apply after a window has slid.
pub(super) struct WindowUpdate {
    /// The part to share; `None` if no write is due.
    pub(super) part_to_share: Option<CounterPart>,
    pub(super) previous_deadline: MonoTime,
    /// `None` if the window was empty and has been removed.
    pub(super) next_deadline: Option<MonoTime>,
}

/// New windows that are shared together.
struct Batch {
    deadline: MonoTime,
    keys: Vec<Arc<str>>,
}

#[derive(Default)]
pub(super) struct Windows {
    shards: Sharded<Mutex<WindowShard>>,
    /// The next batch, if any window is new.
    batch: Mutex<Option<Batch>>,
}

impl Windows {
    /// Adds to a window, which restarts if its span differs. Returns whether that started a batch.
    pub(super) fn add(&self, key: &str, amount: u64, span: Duration, now: MonoTime) -> bool {
        let mut shard = lock(self.shards.shard_for(key));
        if let Some(window) = shard.get_mut(key)
            && window.span == span
        {
            window.add(amount, now);

            // A long window that was idle must not wait for its next slide.
            let is_due_soon = window.next_update_at <= now + SHARE_DELAY_MAX;
            if is_due_soon || std::mem::replace(&mut window.is_in_batch, true) {
                return false;
            }
            return self.add_to_batch(key.into(), span, now);
        }

        let key: Arc<str> = key.into();
        let window = shard.entry(Arc::clone(&key)).or_default();
        let was_in_batch = window.is_in_batch;
        *window = Window {
            span,
            next_update_at: window.next_update_at,
            is_in_batch: true,
            ..Window::default()
        };
        window.add(amount, now);

        !was_in_batch && self.add_to_batch(key, span, now)
    }

    /// Returns whether the key starts the batch.
    fn add_to_batch(&self, key: Arc<str>, span: Duration, now: MonoTime) -> bool {
        let mut batch = lock(&self.batch);
        let delay = BATCH_DELAY.min(span / BUCKETS_PER_WINDOW);
        let new_batch = Batch {
            deadline: now + delay,
            keys: Vec::new(),
        };
        let batch = batch.get_or_insert(new_batch);
        batch.keys.push(key);
        batch.keys.len() == 1
    }

    pub(super) fn part(&self, key: &str) -> Option<CounterPart> {
        lock(self.shards.shard_for(key)).get(key).map(Window::part)
    }

    pub(super) fn parts(&self) -> Vec<(String, CounterPart)> {
        let mut parts = Vec::new();
        for shard in self.shards.all() {
            let shard = lock(shard);
            let shard_parts = shard
                .iter()
                .map(|(key, window)| (key.to_string(), window.part()));
            parts.extend(shard_parts);
        }

        parts
    }

    pub(super) fn batch_deadline(&self) -> Option<MonoTime> {
        lock(&self.batch).as_ref().map(|batch| batch.deadline)
    }

    pub(super) fn take_batch(&self) -> Vec<Arc<str>> {
        let batch = lock(&self.batch).take();
        batch.map_or_default(|batch| batch.keys)
    }

    /// Slides a window and sets the time of its next update, or removes it if it has emptied.
    /// `shared_part` is the part that the table last shared for it. A part that is returned counts
    /// as shared.
    pub(super) fn slide_and_reschedule(
        &self,
        key: &str,
        shared_part: Option<&CounterPart>,
        now: MonoTime,
    ) -> Option<WindowUpdate> {
        let mut shard = lock(self.shards.shard_for(key));
        let window = shard.get_mut(key)?;
        let previous_deadline = window.next_update_at;

        window.slide(now);
        if window.buckets.is_empty() {
            shard.remove(key);
            return Some(WindowUpdate {
                part_to_share: None,
                previous_deadline,
                next_deadline: None,
            });
        }

        // The record expires after one window, so an unchanged sum is refreshed.
        let refresh_interval = window.span / 2;
        let needs_refresh = window
            .shared_at
            .is_none_or(|shared_at| now >= shared_at + refresh_interval);
        let part = window.part();
        let has_changed = shared_part != Some(&part);
        let must_share = needs_refresh || has_changed;
        if must_share {
            window.shared_at = Some(now);
        }

        let mut delay = window.bucket_span();
        if has_changed {
            delay = delay.min(SHARE_DELAY_MAX);
        }
        window.is_in_batch = false;
        window.next_update_at = now + delay;
        Some(WindowUpdate {
            part_to_share: must_share.then_some(part),
            previous_deadline,
            next_deadline: Some(window.next_update_at),
        })
    }

    /// Removes a window, and returns its entry in the schedule: the time of its next update, and
    /// its key.
    pub(super) fn remove(&self, key: &str) -> Option<(MonoTime, Arc<str>)> {
        lock(self.shards.shard_for(key))
            .remove_entry(key)
            .map(|(key, window)| (window.next_update_at, key))
    }
}
