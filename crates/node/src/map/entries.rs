//! The decoded entries of a map, and the keys that each of its streams has yet to report.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use phalanx_proto::{
    Error, NodeId, internals::ValueInternals, types::state::Value, util::small_map::SmallMap,
};
use serde::de::DeserializeOwned;
use smol_str::SmolStr;

use super::rows::{MapRow, RowSource, Rows};
use super::sharded::SHARDS;
use crate::util::sync::{call_user_code, lock};

/// The number of keys that a new stream lists in one step. The stream lists the others as it is
/// read, so that it never blocks a writer for long.
const LIST_BATCH_LEN: usize = 1_024;

/// A value of the application's type.
pub(super) type AnyEntry = Arc<dyn Any + Send + Sync>;
/// A key, and its value unless it was removed.
pub(super) type KeyChange<V> = (String, Option<Arc<V>>);

/// A new row for a record.
pub(super) struct RowChange<'a> {
    pub(super) key: &'a str,
    /// The node that wrote the record.
    pub(super) node: &'a NodeId,
    pub(super) epoch: u64,
    pub(super) source: RowSource,
    pub(super) row: MapRow<dyn Any + Send + Sync>,
}

/// The part of a map that knows the application's type. The rest is compiled once for all types.
pub(super) trait TypedEntries: Any + Send + Sync {
    fn decode(&self, value: &[u8]) -> Result<AnyEntry, Error>;

    /// Applies a change unless the map has a later one. Returns the superseded value, to be dropped
    /// outside the locks.
    fn apply(&self, change: RowChange<'_>) -> Option<AnyEntry>;

    /// Drops the rows whose sequence numbers are below `sequence`.
    fn drop_rows_below(&self, sequence: u64);

    /// Shows and hides entries according to the current members.
    fn refresh_members(&self) {}

    fn count_unreadable(&self) -> usize;

    /// Whether there is no entry, not even a hidden or unreadable one.
    fn is_empty(&self) -> bool;

    /// Ends each stream once it is drained.
    fn close(&self);
}

pub(super) struct MapEntries<V> {
    rows: Rows<V>,
    unreadable_count: AtomicUsize,
    /// Locked while `rows` changes, so that a stream sees both or neither. Boxed, to keep it off
    /// the cache line of `rows`.
    streams: Box<Mutex<Streams>>,
}

#[derive(Default)]
struct Streams {
    by_id: SmallMap<u64, StreamBacklog>,
    last_id: u64,
    is_closed: bool,
}

/// The keys that one stream has yet to report. A value is read only when its key is reported.
#[derive(Default)]
struct StreamBacklog {
    /// The first shard whose keys are not listed yet. Changes in that shard and in later ones need
    /// not be queued.
    next_shard: usize,
    /// The listed keys that the stream has yet to report as its initial entries.
    initial_keys: Vec<SmolStr>,
    pending_changes: BTreeMap<SmolStr, PendingChange>,
    /// The changed keys, in the order in which they will be reported.
    keys_by_position: BTreeMap<u64, SmolStr>,
    last_position: u64,
    waker: Option<Waker>,
}

struct PendingChange {
    /// The key's position in the order of reporting.
    position: u64,
    /// Whether the reader may have a value for the key.
    was_present: bool,
}

impl<V> Default for MapEntries<V> {
    fn default() -> Self {
        Self {
            rows: Rows::default(),
            unreadable_count: AtomicUsize::new(0),
            streams: Box::default(),
        }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> TypedEntries for MapEntries<T> {
    fn decode(&self, value: &[u8]) -> Result<AnyEntry, Error> {
        let entry = Value::decode_readable::<T>(value)?;
        Ok(Arc::new(entry))
    }

    fn apply(&self, change: RowChange<'_>) -> Option<AnyEntry> {
        let superseded = self.set(change.key, change.row.downcast(), change.source)?;
        Some(superseded)
    }

    fn drop_rows_below(&self, sequence: u64) {
        for shard in 0..SHARDS {
            for key in self.rows.keys_in(shard, sequence) {
                let superseded = self.set(&key, MapRow::empty(sequence), RowSource::Queue);
                discard(superseded);
            }
        }
    }

    fn count_unreadable(&self) -> usize {
        self.unreadable_count()
    }

    fn is_empty(&self) -> bool {
        self.rows.len() == 0 && self.unreadable_count() == 0
    }

    fn close(&self) {
        self.end_streams();
    }
}

impl<V> MapEntries<V> {
    pub(super) fn rows(&self) -> &Rows<V> {
        &self.rows
    }

    pub(super) fn unreadable_count(&self) -> usize {
        self.unreadable_count.load(Relaxed)
    }

    pub(super) fn update_unreadable_count(&self, was_unreadable: bool, is_unreadable: bool) {
        if is_unreadable && !was_unreadable {
            self.unreadable_count.fetch_add(1, Relaxed);
        } else if was_unreadable && !is_unreadable {
            self.unreadable_count.fetch_sub(1, Relaxed);
        }
    }

    /// Replaces or removes an entry, for a caller that orders the changes itself.
    pub(super) fn replace(&self, key: &str, value: Option<Arc<V>>) {
        // A removal from the queue leaves no empty row behind.
        let source = match value {
            Some(_) => RowSource::Application,
            None => RowSource::Queue,
        };
        let row = MapRow {
            value,
            ..MapRow::empty(0)
        };
        self.set(key, row, source);
    }

    /// Stores a row unless the key has a later one. Returns the superseded value.
    fn set(&self, key: &str, mut row: MapRow<V>, source: RowSource) -> Option<Arc<V>> {
        let is_present = row.value.is_some();
        let is_unreadable = row.is_unreadable();

        let mut streams = lock(&self.streams);
        if !self.rows.swap_if_later(key, &mut row, source) {
            return row.value;
        }

        // `row` now contains the previous row.
        let was_present = row.value.is_some();
        self.update_unreadable_count(row.is_unreadable(), is_unreadable);

        // A stream reports nothing for a key that has a value neither before nor after.
        let is_visible_change = was_present || is_present;
        for stream in streams.by_id.values_mut() {
            let has_listed_all = stream.next_shard == SHARDS;
            let is_listed = has_listed_all || self.rows.shard_of(key) < stream.next_shard;
            if is_listed && is_visible_change {
                stream.on_change(key, was_present, is_present);
            }
        }

        row.value
    }

    pub(super) fn add_stream(&self) -> u64 {
        let mut streams = lock(&self.streams);
        let mut stream = StreamBacklog::default();
        stream.list_keys(&self.rows);

        streams.last_id += 1;
        let id = streams.last_id;
        streams.by_id.insert(id, stream);
        id
    }

    pub(super) fn remove_stream(&self, id: u64) {
        let stream = lock(&self.streams).by_id.remove(&id);
        drop(stream); // outside the lock: it may have a million keys
    }

    pub(super) fn poll_stream(&self, id: u64, cx: &Context<'_>) -> Poll<Option<KeyChange<V>>> {
        let mut streams = lock(&self.streams);
        let is_closed = streams.is_closed;
        let Some(stream) = streams.by_id.get_mut(&id) else {
            return Poll::Ready(None);
        };

        let change = stream
            .next_initial_entry(&self.rows)
            .or_else(|| stream.next_change(&self.rows));

        if change.is_none() && !is_closed {
            stream.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }

        Poll::Ready(change)
    }

    pub(super) fn end_streams(&self) {
        let mut streams = lock(&self.streams);
        streams.is_closed = true;
        for stream in streams.by_id.values_mut() {
            stream.wake();
        }
    }
}

impl StreamBacklog {
    fn on_change(&mut self, key: &str, was_present: bool, is_present: bool) {
        if let Some(pending) = self.pending_changes.get(key) {
            // A key that was added and removed before the reader saw it is forgotten. This bounds
            // the memory of a reader that has stalled.
            if !pending.was_present && !is_present {
                self.forget(key);
            }
            return;
        }

        self.last_position += 1;
        let position = self.last_position;
        let change = PendingChange {
            position,
            was_present,
        };

        let key = SmolStr::new(key);
        self.pending_changes.insert(key.clone(), change);
        self.keys_by_position.insert(position, key);
        self.wake();
    }

    fn forget(&mut self, key: &str) {
        if let Some(change) = self.pending_changes.remove(key) {
            self.keys_by_position.remove(&change.position);
        }
    }

    fn list_keys<V>(&mut self, rows: &Rows<V>) {
        let no_sequence_limit = u64::MAX;
        while self.next_shard < SHARDS && self.initial_keys.len() < LIST_BATCH_LEN {
            let keys = rows.keys_in(self.next_shard, no_sequence_limit);
            self.initial_keys.extend(keys);
            self.next_shard += 1;
        }
    }

    /// Returns the next of the entries with which the stream begins.
    fn next_initial_entry<V>(&mut self, rows: &Rows<V>) -> Option<KeyChange<V>> {
        loop {
            if self.initial_keys.is_empty() {
                self.list_keys(rows);
            }

            let key = self.initial_keys.pop()?;
            self.forget(&key);
            if let Some(value) = rows.get(&key) {
                return Some((key.as_str().into(), Some(value)));
            }
        }
    }

    fn next_change<V>(&mut self, rows: &Rows<V>) -> Option<KeyChange<V>> {
        let (_, key) = self.keys_by_position.pop_first()?;
        self.pending_changes.remove(&key);
        Some((key.as_str().into(), rows.get(&key)))
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Drops values of the application, whose `Drop` may panic.
pub(super) fn discard<T>(values: T) {
    call_user_code("the drop of a map's value", || drop(values));
}
