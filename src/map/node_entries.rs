//! The entries of a `NodeMap`: the rows of all writers, and for each key the values that are
//! visible.
//!
//! A row is visible while its writer is a member, in the epoch that wrote it.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};

use serde::de::DeserializeOwned;
use smol_str::SmolStr;

use super::entries::{AnyEntry, MapEntries, RowChange, TypedEntries, discard};
use super::rows::MapRow;
use crate::util::{small_map::SmallMap, sync::lock};
use crate::{Error, Membership, NodeId, Value};

/// The epoch of an entry that was written without a cluster. It is visible although there are no
/// members.
pub(super) const LOCAL_EPOCH: u64 = u64::MAX;
/// The maximum number of rows that are refreshed under one lock.
const SLICE: usize = 512;

/// The values of one key, by the node that wrote each.
pub(super) type ByNode<T> = BTreeMap<NodeId, Arc<T>>;

pub(super) struct NodeEntries<T> {
    /// Invariant: no entry is empty.
    pub(super) shown: Arc<MapEntries<ByNode<T>>>,
    /// The shared result for an absent key.
    pub(super) nobody: Arc<ByNode<T>>,
    writers: Mutex<Writers<T>>,
}

struct Writers<T> {
    /// Invariant: each node has a row.
    rows: SmallMap<NodeId, BTreeMap<SmolStr, NodeRow<T>>>,
    members: Membership,
    /// The nodes whose rows must be refreshed, each with the last key that has been refreshed.
    unreviewed: SmallMap<NodeId, SmolStr>,
}

struct NodeRow<T> {
    row: MapRow<T>,
    epoch: u64,
    /// Whether the row is counted among the map's unreadable entries.
    is_counted: bool,
}

impl<T> Writers<T> {
    fn update_members(&mut self) {
        let Some(members) = self.members.newer() else {
            return;
        };

        for node in self.rows.keys() {
            if first_epoch(&members, node) != first_epoch(&self.members, node) {
                self.unreviewed.insert(node.clone(), SmolStr::default());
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
            unreviewed: SmallMap::new(),
        };
        Self {
            shown: Arc::default(),
            nobody: Arc::default(),
            writers: Mutex::new(writers),
        }
    }

    /// Shows or hides a row. The caller owns the value that this replaces, so no value is dropped
    /// here.
    fn show(&self, node: &NodeId, key: &str, stored: &mut NodeRow<T>, members: &Membership) {
        let is_visible = stored.epoch >= first_epoch(members, node);
        let is_counted_unreadable = is_visible && stored.row.is_unreadable();
        self.shown
            .count_unreadable(stored.is_counted, is_counted_unreadable);
        stored.is_counted = is_counted_unreadable;

        let value = if is_visible {
            stored.row.value.as_ref()
        } else {
            None
        };
        let visible_nodes = self.shown.rows().get(key);
        let nodes = visible_nodes.unwrap_or_else(|| Arc::clone(&self.nobody));
        if nodes.get(node).map(Arc::as_ptr) == value.map(Arc::as_ptr) {
            return;
        }

        let mut nodes = Arc::unwrap_or_clone(nodes);
        match value {
            Some(value) => nodes.insert(node.clone(), Arc::clone(value)),
            None => nodes.remove(node),
        };

        if nodes.is_empty() {
            self.shown.replace(key, None);
        } else {
            self.shown.replace(key, Some(Arc::new(nodes)));
        }
    }

    /// Refreshes the visibility of some rows, and drops those below `min_sequence`. Returns the
    /// dropped values, or `None` once all rows are refreshed.
    fn review_slice(&self, min_sequence: u64) -> Option<Vec<AnyEntry>> {
        let writers = &mut *lock(&self.writers);
        writers.update_members();

        let (node, cursor) = writers.unreviewed.pop_first()?;
        let Some(rows) = writers.rows.get_mut(&node) else {
            return Some(Vec::new());
        };

        let mut outdated_keys = Vec::new();
        let mut dropped_values = Vec::new();
        let remaining_rows = rows.range_mut((Excluded(cursor), Unbounded));
        for (key, stored) in remaining_rows.take(SLICE) {
            if stored.row.number < min_sequence {
                let old = std::mem::replace(&mut stored.row, MapRow::empty(min_sequence));
                dropped_values.extend(old.value.map(|value| value as AnyEntry));
                outdated_keys.push(key.clone());
            }

            self.show(&node, key, stored, &writers.members);
            writers.unreviewed.insert(node.clone(), key.clone());
        }

        for key in outdated_keys {
            writers.remove(&node, &key);
        }
        Some(dropped_values)
    }

    fn review(&self, min_sequence: u64) {
        while let Some(values) = self.review_slice(min_sequence) {
            discard(values);
        }
    }
}

impl<T: DeserializeOwned + Send + Sync + 'static> TypedEntries for NodeEntries<T> {
    fn decode(&self, value: &[u8]) -> Result<AnyEntry, Error> {
        Ok(Arc::new(Value::decode_readable::<T>(value)?))
    }

    fn apply(&self, change: RowChange<'_>) -> Option<AnyEntry> {
        let RowChange {
            key,
            node,
            epoch,
            source,
            row,
        } = change;
        let mut row = row.typed();

        let writers = &mut *lock(&self.writers);
        writers.update_members();

        let rows = writers.rows.entry(node.clone()).or_default();
        let stored = rows.entry(key.into()).or_insert(NodeRow {
            row: MapRow::empty(0),
            epoch,
            is_counted: false,
        });

        if row.number >= stored.row.number {
            stored.epoch = epoch;
            stored.row.swap_if_later(&mut row, source);
            self.show(node, key, stored, &writers.members);
            if !stored.row.stays(source) {
                writers.remove(node, key);
            }
        }

        Some(row.value?)
    }

    fn drop_rows_below(&self, sequence: u64) {
        let mut writers = lock(&self.writers);
        writers.unreviewed = writers
            .rows
            .keys()
            .map(|node| (node.clone(), SmolStr::default()))
            .collect();
        drop(writers);

        self.review(sequence);
    }

    fn follow_members(&self) {
        self.review(0);
    }

    fn unreadable(&self) -> usize {
        self.shown.unreadable_count()
    }

    fn is_empty(&self) -> bool {
        lock(&self.writers).rows.is_empty()
    }

    fn close(&self) {
        self.shown.end_streams();
    }
}

/// The epoch from which a node's rows are visible.
fn first_epoch(members: &Membership, node: &NodeId) -> u64 {
    members.get(node).map_or(LOCAL_EPOCH, |member| member.epoch)
}
