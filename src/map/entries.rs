//! The decoded entries of a map, and the keys that each of its streams has yet to report.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use super::{fingerprints::RecordName, sharded::SHARDS, views::Views};
use crate::{
    Error, Value,
    util::{small_map::SmallMap, sync::lock},
};

/// The keys that a new stream lists at once. It lists the others as it is read, so that it never holds up a writer.
const LISTED_AT_ONCE: usize = 1_024;

/// A value of the program's type.
pub(super) type AnyEntry = Arc<dyn Any + Send + Sync>;
/// A key, and its value unless it was removed.
pub(super) type KeyChange<V> = (String, Option<Arc<V>>);

/// The part of a map that knows the program's type. The rest is compiled once for all types.
pub(super) trait TypedEntries: Any + Send + Sync {
    fn decode(&self, value: &Value) -> Result<AnyEntry, Error>;
    /// Shows a result of `decode`, or nothing. Returns what that replaces, which the caller drops outside its locks.
    fn show(&self, name: &RecordName, entry: Option<AnyEntry>) -> Option<AnyEntry>;
    /// Ends each stream once it is drained.
    fn close(&self);
}

pub(super) struct MapEntries<V> {
    views: Views<V>,
    /// Locked while `views` changes, so that a stream sees both or neither.
    streams: Mutex<Streams>,
}

#[derive(Default)]
struct Streams {
    by_id: SmallMap<u64, Unreported>,
    last_id: u64,
    is_closed: bool,
}

/// The keys that one stream has yet to report. Their values are read when their turn comes.
#[derive(Default)]
struct Unreported {
    /// The first shard whose keys are not listed yet. Changes from there on need no note.
    next_shard: usize,
    listed: Vec<Arc<str>>,
    /// Each changed key with its turn, and whether the reader may have a value for it.
    changed: BTreeMap<Arc<str>, (u64, bool)>,
    turns: BTreeMap<u64, Arc<str>>,
    last_turn: u64,
    waker: Option<Waker>,
}

impl<V> Default for MapEntries<V> {
    fn default() -> Self {
        Self { views: Views::default(), streams: Mutex::default() }
    }
}

impl<V> MapEntries<V> {
    pub(super) fn views(&self) -> &Views<V> {
        &self.views
    }

    /// Replaces or removes an entry, and returns the old one.
    pub(super) fn set(&self, key: &Arc<str>, new: Option<&Arc<V>>) -> Option<Arc<V>> {
        let mut streams = lock(&self.streams);
        let old = self.views.set(key, new);
        if old.is_none() && new.is_none() {
            return None;
        }
        for stream in streams.by_id.values_mut() {
            if stream.next_shard == SHARDS || self.views.shard_of(key) < stream.next_shard {
                stream.note(key, old.is_some(), new.is_some());
            }
        }
        old
    }

    pub(super) fn add_stream(&self) -> u64 {
        let mut streams = lock(&self.streams);
        let mut stream = Unreported::default();
        stream.list_keys(&self.views);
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
        let Some(stream) = streams.by_id.get_mut(&id) else { return Poll::Ready(None) };
        let change = stream.next_present(&self.views).or_else(|| stream.next_changed(&self.views));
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

impl Unreported {
    fn note(&mut self, key: &Arc<str>, was_present: bool, is_present: bool) {
        match self.changed.get(key) {
            // The key came and went unseen. Forgetting it bounds the memory of a reader that has stalled.
            Some((_, false)) if !is_present => self.forget(key),
            Some(_) => {}
            None => {
                self.last_turn += 1;
                self.changed.insert(Arc::clone(key), (self.last_turn, was_present));
                self.turns.insert(self.last_turn, Arc::clone(key));
                self.wake();
            }
        }
    }

    fn forget(&mut self, key: &str) {
        if let Some((turn, _)) = self.changed.remove(key) {
            self.turns.remove(&turn);
        }
    }

    fn list_keys<V>(&mut self, views: &Views<V>) {
        while self.next_shard < SHARDS && self.listed.len() < LISTED_AT_ONCE {
            self.listed.extend(views.keys_in(self.next_shard));
            self.next_shard += 1;
        }
    }

    /// The next of the entries with which the stream begins.
    fn next_present<V>(&mut self, views: &Views<V>) -> Option<KeyChange<V>> {
        loop {
            if self.listed.is_empty() {
                self.list_keys(views);
            }
            let key = self.listed.pop()?;
            self.forget(&key);
            if let Some(value) = views.get(&key) {
                return Some((key.to_string(), Some(value)));
            }
        }
    }

    fn next_changed<V>(&mut self, views: &Views<V>) -> Option<KeyChange<V>> {
        let (_, key) = self.turns.pop_first()?;
        self.changed.remove(&key);
        Some((key.to_string(), views.get(&key)))
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}
