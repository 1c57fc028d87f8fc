//! The entries of a `NodeMap`: the rows of all writers, and for each key the values that are
//! visible.
//!
//! A row is visible while its writer is a member, in the epoch that wrote it.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};

use phalanx_proto::{
    Error, NodeId, internals::ValueInternals, types::state::Value, util::small_map::SmallMap,
};
use serde::de::DeserializeOwned;
use smol_str::SmolStr;

use super::entries::{AnyEntry, MapEntries, RowChange, TypedEntries, discard};
use super::rows::MapRow;
use crate::Membership;
use crate::util::sync::lock;

/// The epoch of an entry that was written without a cluster. It is visible although there are no
/// members.
pub(super) const LOCAL_EPOCH: u64 = u64::MAX;
/// The maximum number of rows that are refreshed under one lock.
const REFRESH_BATCH_LEN: usize = 512;

/// The values of one key, by the node that wrote each.
pub(super) type ByNode<T> = BTreeMap<NodeId, Arc<T>>;

pub(super) struct NodeEntries<T> {
    /// Invariant: no entry is empty.
    pub(super) visible: Arc<MapEntries<ByNode<T>>>,
    /// The shared result for an absent key.
    pub(super) no_values: Arc<ByNode<T>>,
    writers: Mutex<Writers<T>>,
}

struct Writers<T> {
    /// Invariant: each node has a row.
    rows: SmallMap<NodeId, BTreeMap<SmolStr, NodeRow<T>>>,
    members: Membership,
    /// The nodes whose rows must be refreshed, each with the last key that has been refreshed.
    refresh_cursors: SmallMap<NodeId, SmolStr>,
}

struct NodeRow<T> {
    row: MapRow<T>,
    epoch: u64,
    /// Whether the row is counted among the map's unreadable entries.
    is_counted_unreadable: bool,
}

impl<T> Writers<T> {
    fn update_members(&mut self) {
        let Some(members) = self.members.newer_snapshot() else {
            return;
        };

        for node in self.rows.keys() {
            if min_visible_epoch(&members, node) != min_visible_epoch(&self.members, node) {
                let cursor = SmolStr::default();
                self.refresh_cursors.insert(node.clone(), cursor);
            }
        }

        self.members = members;
    }

    fn remove(&mut self, node: &NodeId, key: &str) {
        let Some(rows) = self.rows.get_mut(node) else {
            return;
        };

        rows.remove(key);
        if rows.is_empty() {
            self.rows.remove(node);
        }
    }
}

impl<T: Send + Sync + 'static> NodeEntries<T> {
    pub(super) fn new(members: Membership) -> Self {
        let writers = Writers {
            rows: SmallMap::new(),
            members,
            refresh_cursors: SmallMap::new(),
        };

        Self {
            visible: Arc::default(),
            no_values: Arc::default(),
            writers: Mutex::new(writers),
        }
    }

    /// Shows or hides a row. The caller owns the value that this replaces, so no value is dropped
    /// here.
    fn update_visibility(
        &self,
        node: &NodeId,
        key: &str,
        stored: &mut NodeRow<T>,
        members: &Membership,
    ) {
        let is_visible = stored.epoch >= min_visible_epoch(members, node);
        let is_counted_unreadable = is_visible && stored.row.is_unreadable();
        let was_counted_unreadable = stored.is_counted_unreadable;
        self.visible
            .update_unreadable_count(was_counted_unreadable, is_counted_unreadable);
        stored.is_counted_unreadable = is_counted_unreadable;

        let value = if is_visible {
            stored.row.value.as_ref()
        } else {
            None
        };
        let visible_values = self.visible.rows().get(key);
        let values = visible_values.unwrap_or_else(|| Arc::clone(&self.no_values));
        let is_unchanged = values.get(node).map(Arc::as_ptr) == value.map(Arc::as_ptr);
        if is_unchanged {
            return;
        }

        let mut values = Arc::unwrap_or_clone(values);
        match value {
            Some(value) => values.insert(node.clone(), Arc::clone(value)),
            None => values.remove(node),
        };

        if values.is_empty() {
            self.visible.replace(key, None);
        } else {
            self.visible.replace(key, Some(Arc::new(values)));
        }
    }

    /// Refreshes the visibility of some rows, and drops those below `min_sequence`. Returns the
    /// dropped values, or `None` once all rows are refreshed.
    fn refresh_batch(&self, min_sequence: u64) -> Option<Vec<AnyEntry>> {
        let writers = &mut *lock(&self.writers);
        writers.update_members();

        let (node, cursor) = writers.refresh_cursors.pop_first()?;
        let Some(rows) = writers.rows.get_mut(&node) else {
            return Some(Vec::new());
        };

        let mut outdated_keys = Vec::new();
        let mut dropped_values = Vec::new();
        let remaining_rows = rows.range_mut((Excluded(cursor), Unbounded));
        for (key, stored) in remaining_rows.take(REFRESH_BATCH_LEN) {
            if stored.row.sequence < min_sequence {
                let outdated_row = std::mem::replace(&mut stored.row, MapRow::empty(min_sequence));
                dropped_values.extend(outdated_row.value.map(|value| value as AnyEntry));
                outdated_keys.push(key.clone());
            }

            self.update_visibility(&node, key, stored, &writers.members);
            writers.refresh_cursors.insert(node.clone(), key.clone());
        }

        for key in outdated_keys {
            writers.remove(&node, &key);
        }

        Some(dropped_values)
    }

    fn refresh(&self, min_sequence: u64) {
        while let Some(values) = self.refresh_batch(min_sequence) {
            discard(values);
        }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> TypedEntries for NodeEntries<T> {
    fn decode(&self, value: &[u8]) -> Result<AnyEntry, Error> {
        let entry = Value::decode_readable::<T>(value)?;
        Ok(Arc::new(entry))
    }

    fn apply(&self, change: RowChange<'_>) -> Option<AnyEntry> {
        let RowChange {
            key,
            node,
            epoch,
            source,
            row,
        } = change;
        let mut row = row.downcast();

        let writers = &mut *lock(&self.writers);
        writers.update_members();

        let rows = writers.rows.entry(node.clone()).or_default();
        let vacant_row = NodeRow {
            row: MapRow::empty(0),
            epoch,
            is_counted_unreadable: false,
        };
        let stored = rows.entry(key.into()).or_insert(vacant_row);

        if row.sequence >= stored.row.sequence {
            stored.epoch = epoch;
            stored.row.swap_if_later(&mut row, source);
            self.update_visibility(node, key, stored, &writers.members);
            if !stored.row.must_keep(source) {
                writers.remove(node, key);
            }
        }

        // `row` is now the row that lost: the previous one, or the change itself.
        let superseded = row.value?;
        Some(superseded)
    }

    fn drop_rows_below(&self, sequence: u64) {
        let mut writers = lock(&self.writers);
        writers.refresh_cursors = writers
            .rows
            .keys()
            .map(|node| (node.clone(), SmolStr::default()))
            .collect();
        drop(writers);

        self.refresh(sequence);
    }

    fn refresh_members(&self) {
        // No row is below this sequence number, so none is dropped.
        let min_sequence = 0;
        self.refresh(min_sequence);
    }

    fn count_unreadable(&self) -> usize {
        self.visible.unreadable_count()
    }

    fn is_empty(&self) -> bool {
        lock(&self.writers).rows.is_empty()
    }

    fn close(&self) {
        self.visible.end_streams();
    }
}

/// The epoch from which a node's rows are visible.
fn min_visible_epoch(members: &Membership, node: &NodeId) -> u64 {
    members.get(node).map_or(LOCAL_EPOCH, |member| member.epoch)
}
