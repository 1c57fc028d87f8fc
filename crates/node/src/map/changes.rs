//! The public stream of a map's changes.

use std::task::{Context, Poll, ready};
use std::{fmt, pin::Pin, sync::Arc};

use futures_core::Stream;

use super::{entries::MapEntries, replica::ReplicaHandle};
use crate::driver::StreamBudget;

/// A stream of a map's current entries, followed by its changes.
/// [`Map::changes`](crate::Map::changes) returns it.
///
/// Each item is a key with its new value, or with `None` if it was removed or has expired. The
/// stream lasts across restarts of the node, and ends when the last handle of the cluster is
/// dropped.
#[must_use = "streams do nothing unless polled"]
pub struct MapChanges<V> {
    replica: ReplicaHandle,
    entries: Arc<MapEntries<V>>,
    id: u64,
    budget: StreamBudget,
}

impl<V> MapChanges<V> {
    pub(super) fn new(replica: &ReplicaHandle, entries: &Arc<MapEntries<V>>) -> Self {
        replica.expire_local();

        Self {
            replica: replica.clone(),
            entries: Arc::clone(entries),
            id: entries.add_stream(),
            budget: StreamBudget::default(),
        }
    }
}

impl<V> Stream for MapChanges<V> {
    type Item = (String, Option<Arc<V>>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        ready!(self.budget.poll_proceed(cx));
        self.replica.expire_local();
        self.entries.poll_stream(self.id, cx)
    }
}

impl<V> Drop for MapChanges<V> {
    fn drop(&mut self) {
        self.entries.remove_stream(self.id);
    }
}

impl<V> fmt::Debug for MapChanges<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapChanges")
            .field("state_type", self.replica.state_type())
            .finish_non_exhaustive()
    }
}
