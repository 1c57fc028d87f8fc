//! This node's sliding windows. A request locks one of many shards, and never waits for the table
//! or the store.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::CounterPart;
use crate::lb::live_nodes::Moment;
use crate::map::sharded::Sharded;
use crate::util::sync::lock;

/// Buckets per window. The window slides, and changes are shared, once per bucket.
const BUCKETS: u32 = 10;

/// The time for which new windows are collected before they are shared.
const BATCH: Duration = Duration::from_millis(1);

type Shard = HashMap<Arc<str>, Window>;

#[derive(Debug, Default)]
struct Window {
    span: Duration,
    /// The start and count of each non-empty bucket.
    buckets: VecDeque<(Moment, u64)>,
    sum: u64,
    /// When the sum was last shared; `None` until the first time.
    shared: Option<Moment>,
    due: Moment,
}

impl Window {
    fn step(&self) -> Duration {
        (self.span / BUCKETS).max(Duration::from_millis(1))
    }

    const fn part(&self) -> CounterPart {
        CounterPart {
            value: self.sum,
            window: Some(self.span),
        }
    }

    fn add(&mut self, amount: u64, now: Moment) {
        let bucket_span = self.step();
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

    fn slide(&mut self, now: Moment) {
        self.buckets
            .retain(|(started_at, _)| now < *started_at + self.span);
        self.sum = self
            .buckets
            .iter()
            .fold(0, |sum, (_, count)| sum.saturating_add(*count));
    }
}

/// The table's work after a window has slid.
pub(super) struct WindowUpdate {
    pub(super) report: Option<CounterPart>,
    pub(super) was_due: Moment,
    /// `None` if the window was empty and is gone.
    pub(super) due: Option<Moment>,
}

/// New windows that are shared together.
struct Batch {
    deadline: Moment,
    keys: Vec<Arc<str>>,
}

#[derive(Default)]
pub(super) struct Windows {
    shards: Sharded<Mutex<Shard>>,
    /// The next batch, if any window is new.
    batch: Mutex<Option<Batch>>,
}

impl Windows {
    /// Adds to a window, which restarts if its span differs. Returns whether that started a batch.
    pub(super) fn add(&self, key: &str, amount: u64, span: Duration, now: Moment) -> bool {
        let mut shard = lock(self.shards.of(key));
        if let Some(window) = shard.get_mut(key)
            && window.span == span
        {
            window.add(amount, now);
            return false;
        }

        let key: Arc<str> = key.into();
        let window = shard.entry(Arc::clone(&key)).or_default();
        let is_in_batch = window.shared.is_none() && !window.buckets.is_empty();
        *window = Window {
            span,
            due: window.due,
            ..Window::default()
        };
        window.add(amount, now);

        if is_in_batch {
            return false;
        }

        let mut batch = lock(&self.batch);
        let batch = batch.get_or_insert(Batch {
            deadline: now + BATCH.min(span / BUCKETS),
            keys: Vec::new(),
        });
        batch.keys.push(key);
        batch.keys.len() == 1
    }

    pub(super) fn part(&self, key: &str) -> Option<CounterPart> {
        lock(self.shards.of(key)).get(key).map(Window::part)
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

    pub(super) fn batch_due(&self) -> Option<Moment> {
        lock(&self.batch).as_ref().map(|batch| batch.deadline)
    }

    pub(super) fn take_new(&self) -> Vec<Arc<str>> {
        let batch = lock(&self.batch).take();
        batch.map(|batch| batch.keys).unwrap_or_default()
    }

    /// Slides a window. `reported` is the part that the table last shared for it.
    pub(super) fn slide(
        &self,
        key: &str,
        reported: Option<&CounterPart>,
        now: Moment,
    ) -> Option<WindowUpdate> {
        let mut shard = lock(self.shards.of(key));
        let window = shard.get_mut(key)?;
        let previous_deadline = window.due;

        window.slide(now);
        if window.buckets.is_empty() {
            shard.remove(key);
            return Some(WindowUpdate {
                report: None,
                was_due: previous_deadline,
                due: None,
            });
        }

        // The record expires after one window, so an unchanged sum is refreshed.
        let needs_refresh = window
            .shared
            .is_none_or(|shared_at| now >= shared_at + window.span / 2);
        let part = window.part();
        let must_share = needs_refresh || reported != Some(&part);
        if must_share {
            window.shared = Some(now);
        }

        window.due = now + window.step();
        Some(WindowUpdate {
            report: must_share.then_some(part),
            was_due: previous_deadline,
            due: Some(window.due),
        })
    }

    /// Removes a window, and returns when it was due, with its key.
    pub(super) fn remove(&self, key: &str) -> Option<(Moment, Arc<str>)> {
        lock(self.shards.of(key))
            .remove_entry(key)
            .map(|(key, window)| (window.due, key))
    }
}
