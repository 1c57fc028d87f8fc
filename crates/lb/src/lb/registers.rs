//! Per-node registers: stores every node's reports by key, and tracks which of this node's need
//! writing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use phalanx_node::util::sync::AfterUnlock;
use phalanx_proto::{
    Error, NodeId,
    internals::ValueInternals,
    types::{
        error::OneLine,
        state::{Options, StateChange, StateType, SyncableState, Value},
    },
    util::small_map::SmallMap,
};
use serde::{Serialize, de::DeserializeOwned};

use super::live_nodes::{LiveNode, LiveNodes, Liveness, MonoTime};

/// A write that a table requests from the core.
#[derive(Clone, Debug, PartialEq)]
pub struct TableWrite {
    pub state_type: StateType,
    pub key: String,
    /// The new value, or `None` to remove the record.
    pub value: Option<Value>,
    pub options: Options,
    /// The record's version, if it is not to be the latest. The write is dropped if the store has a
    /// later one.
    pub(crate) version: Option<u64>,
}

/// The reports under one key, by node.
pub(crate) type NodeReports<V> = SmallMap<NodeId, Register<V>>;

/// One node's report under one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Register<V> {
    pub(super) version: u64,
    pub(super) value: V,
    /// The epoch of its node when it was reported.
    epoch: u64,
    /// The node was declared dead and has come back since, but has not reported again.
    is_outdated: bool,
    /// The number of the last full read of the store that included the report.
    last_seen_read: u64,
}

impl<V> Register<V> {
    /// Whether the report is from its node's current epoch.
    pub(super) const fn is_from_current_epoch(&self, peer: &LiveNode) -> bool {
        self.epoch >= peer.epoch
    }

    /// Whether the report's node is alive and has not been absent since. An absence matters only
    /// during the grace period, since the node marks its outdated reports itself.
    pub(super) const fn is_current(&self, peer: &LiveNode) -> bool {
        let is_alive = matches!(peer.liveness, Liveness::Alive);
        let was_recently_absent = self.is_outdated && peer.is_recent;
        is_alive && self.is_from_current_epoch(peer) && !was_recently_absent
    }
}

/// A report of this node, encoded, with its expiry.
#[derive(Clone, Debug)]
struct OwnReport {
    value: Value,
    expires_at: Option<MonoTime>,
}

/// The registers of one per-node type.
///
/// This node's reports are stored by `report`, so readers see them immediately, even while the
/// cluster is stopped. Its reports from before the table was attached come from the store.
#[derive(Debug)]
pub(super) struct Registers<V> {
    state_type: StateType,
    local_node: NodeId,
    keys: BTreeMap<Arc<str>, NodeReports<V>>,
    own: BTreeMap<Arc<str>, OwnReport>,
    /// The expiry times of `own`, the earliest first.
    expiries: BTreeSet<(MonoTime, Arc<str>)>,
    /// The keys of this node's reports that need writing.
    dirty: BTreeSet<Arc<str>>,
    /// Keys withdrawn locally, until the store confirms it: store changes that arrive earlier are
    /// stale.
    withdrawn: BTreeSet<Arc<str>>,
    /// The number of the latest full read of the store.
    read_number: u64,
    /// Whether a store has been attached, which confirms this node's writes.
    has_store: bool,
    /// The store has been read up to the initial sync, so no report of an earlier run is still to
    /// come.
    is_complete: bool,
    pub(super) unreadable: UnreadableValues,
}

/// Decodes a map of named fields. A positional list is refused, since it could match any type.
pub(super) fn decode<V: DeserializeOwned>(value: &Value) -> Result<V, Error> {
    match value.as_bytes().first() {
        // The markers of a MessagePack map: fixmap, map 16 and map 32.
        Some(0x80..=0x8f | 0xde | 0xdf) => value.decode_compact(),
        _ => Err(Error::Decode {
            source: "not a map of named fields".into(),
        }),
    }
}

/// Returns the map's own copy of a key, which saves an allocation, or else a new copy.
pub(super) fn interned_key<V>(map: &BTreeMap<Arc<str>, V>, key: &str) -> Arc<str> {
    match map.get_key_value(key) {
        Some((stored_key, _)) => Arc::clone(stored_key),
        None => key.into(),
    }
}

/// Values that were not of the table's type.
#[derive(Clone, Debug, Default)]
pub(super) struct UnreadableValues {
    pub(super) count: u64,
    /// Sources that were already logged.
    logged_sources: BTreeSet<NodeId>,
}

/// The maximum number of writes in one batch.
const WRITE_BATCH_MAX: usize = 512;
/// The maximum number of sources whose unreadable values are logged. Further ones are only counted.
const LOGGED_SOURCES_MAX: usize = 256;

impl UnreadableValues {
    /// Counts a value, and logs the first one of each source.
    pub(super) fn track(
        &mut self,
        record: &SyncableState,
        error: Error,
        after_unlock: &mut AfterUnlock<'_>,
    ) {
        self.count += 1;
        if self.logged_sources.len() >= LOGGED_SOURCES_MAX {
            return;
        }

        let is_new_source = self.logged_sources.insert(record.source_node.clone());
        if !is_new_source {
            return;
        }

        let SyncableState {
            state_type,
            key,
            source_node,
            ..
        } = record.clone();
        after_unlock.push(move || {
            tracing::warn!(
                target: "phalanx::lb::registers",
                %state_type,
                key,
                %source_node,
                error = %OneLine(&error),
                advice = "run the same version on all nodes",
                "a value that this version cannot read is left out; further ones of this node are counted only"
            );
        });
    }
}

impl<V: Serialize + DeserializeOwned + Clone + PartialEq> Registers<V> {
    pub(super) fn new(state_type: StateType, local_node: NodeId) -> Self {
        Self {
            state_type,
            local_node,
            keys: BTreeMap::new(),
            own: BTreeMap::new(),
            expiries: BTreeSet::new(),
            dirty: BTreeSet::new(),
            withdrawn: BTreeSet::new(),
            read_number: 0,
            has_store: false,
            is_complete: false,
            unreadable: UnreadableValues::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.values().map(SmallMap::len).sum()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.keys.keys()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&Arc<str>, &NodeId, &V)> {
        self.keys.iter().flat_map(|(key, registers)| {
            registers
                .iter()
                .map(move |(node, register)| (key, node, &register.value))
        })
    }

    pub(super) fn get(&self, key: &str) -> Option<&NodeReports<V>> {
        self.keys.get(key)
    }

    pub(super) fn own(&self, key: &str) -> Option<&Register<V>> {
        let reports = self.keys.get(key)?;
        reports.get(&self.local_node)
    }

    /// Applies a change of a record from `epoch`. Returns the key if its registers changed.
    pub(super) fn on_change(
        &mut self,
        change: &StateChange,
        epoch: u64,
        after_unlock: &mut AfterUnlock<'_>,
    ) -> Option<Arc<str>> {
        let record = change.record()?;
        let key = record.key.as_str();
        let is_own = record.source_node == self.local_node;
        let is_put = matches!(change, StateChange::Put { .. });

        if is_own && let Some(report) = self.own.get(key) {
            // The store's changes arrive late, so this one may be about an earlier report. Its
            // version would make the present report look older than it is.
            let is_present_report = is_put && record.value == report.value;
            if !is_present_report {
                return None;
            }
            return self.store_own_version(record);
        }

        if !is_put {
            if is_own {
                self.withdrawn.remove(key);
            }
            return self.remove(key, &record.source_node);
        }

        if is_own && let Some(key) = self.withdrawn.get(key) {
            // A peer may have brought the report back, so its removal is written again.
            self.dirty.insert(Arc::clone(key));
            return None;
        }

        match decode(&record.value) {
            Ok(value) => {
                let node = record.source_node.clone();
                let key = self.insert(key, node, value, record.version, epoch);
                Some(key)
            }
            Err(error) => {
                self.unreadable.track(record, error, after_unlock);
                // The unreadable value still replaces the node's earlier report.
                self.remove(key, &record.source_node)
            }
        }
    }

    /// Stores the version that the store assigned to this node's report.
    fn store_own_version(&mut self, record: &SyncableState) -> Option<Arc<str>> {
        let reports = self.keys.get_mut(record.key.as_str())?;
        let own = reports.get_mut(&self.local_node)?;
        own.version = record.version;

        Some(interned_key(&self.keys, &record.key))
    }

    fn insert(&mut self, key: &str, node: NodeId, value: V, version: u64, epoch: u64) -> Arc<str> {
        let register = Register {
            version,
            value,
            epoch,
            is_outdated: false,
            last_seen_read: self.read_number,
        };

        let key = interned_key(&self.keys, key);
        self.keys
            .entry(Arc::clone(&key))
            .or_default()
            .insert(node, register);
        key
    }

    pub(super) fn remove(&mut self, key: &str, node: &NodeId) -> Option<Arc<str>> {
        let registers = self.keys.get_mut(key)?;
        let was_present = registers.remove(node).is_some();
        if !was_present {
            return None;
        }

        if registers.is_empty() {
            let removed_entry = self.keys.remove_entry(key);
            return removed_entry.map(|(key, _)| key);
        }
        Some(interned_key(&self.keys, key))
    }

    /// Marks the reports of nodes that were declared dead and came back.
    pub(super) fn mark_outdated(&mut self, nodes: &[NodeId]) {
        if nodes.is_empty() {
            return;
        }

        for registers in self.keys.values_mut() {
            for node in nodes {
                if let Some(register) = registers.get_mut(node) {
                    register.is_outdated = true;
                }
            }
        }
    }

    /// Starts a full read. For a new store, this node's reports are written again.
    pub(super) fn begin_reading(&mut self, is_new_store: bool) {
        self.read_number += 1;
        self.has_store = true;
        self.is_complete = false;
        if is_new_store {
            self.dirty.extend(self.own.keys().cloned());
        }
    }

    /// Ends a full read, drops the reports that it did not include, and returns their keys.
    pub(super) fn end_reading(&mut self) -> Vec<Arc<str>> {
        self.is_complete = true;
        // A withdrawal that is not written yet must still hide the older record.
        self.withdrawn.retain(|key| self.dirty.contains(key));

        let mut changed = Vec::new();
        for (key, registers) in &mut self.keys {
            // A report that was made here may not have reached the store yet.
            let has_own_report = self.own.contains_key(key);

            let len_before = registers.len();
            registers.retain(|node, register| {
                let was_seen = register.last_seen_read == self.read_number;
                was_seen || (has_own_report && *node == self.local_node)
            });
            if registers.len() != len_before {
                changed.push(Arc::clone(key));
            }
        }

        self.keys.retain(|_, registers| !registers.is_empty());
        changed
    }

    /// Sets this node's report until `expires_at`. Returns `None` and changes nothing if the report
    /// cannot be encoded.
    pub(super) fn report(
        &mut self,
        key: &str,
        report: &V,
        expires_at: Option<MonoTime>,
    ) -> Option<Arc<str>> {
        let (decoded, value) = match encode_and_decode(report) {
            Ok(pair) => pair,
            Err(error) => {
                debug_assert!(false, "a report that was let in cannot be written: {error}");
                tracing::error!(
                    target: "phalanx::lb::registers",
                    error = %OneLine(&error),
                    key,
                    "a report cannot be written"
                );
                return None;
            }
        };

        // Store the decoded value, so that times are rounded as on other nodes.
        // The report counts as the latest until the store has given it a version.
        let version = u64::MAX;
        let epoch = u64::MAX;
        let key = self.insert(key, self.local_node.clone(), decoded, version, epoch);

        self.remove_own_report(&key);
        self.withdrawn.remove(&key);

        if let Some(expires_at) = expires_at {
            self.expiries.insert((expires_at, Arc::clone(&key)));
        }
        let own_report = OwnReport { value, expires_at };
        self.own.insert(Arc::clone(&key), own_report);
        self.dirty.insert(Arc::clone(&key));

        Some(key)
    }

    /// The reports of this node since the table was attached, by key.
    pub(super) fn own_reports(&self) -> impl Iterator<Item = (&Arc<str>, &V)> {
        self.own
            .keys()
            .filter_map(|key| self.own(key).map(|register| (key, &register.value)))
    }

    /// The keys where this node's report is from an earlier epoch.
    pub(super) fn keys_from_earlier_epochs(&self, live: &LiveNodes) -> Vec<Arc<str>> {
        let Some(local_node) = live.get(&self.local_node) else {
            return Vec::new();
        };

        let mut keys = Vec::new();
        for (key, reports) in &self.keys {
            if let Some(own) = reports.get(&self.local_node)
                && !own.is_from_current_epoch(local_node)
            {
                keys.push(Arc::clone(key));
            }
        }
        keys
    }

    /// Withdraws this node's report, and returns the key if there was one.
    pub(super) fn withdraw(&mut self, key: &str) -> Option<Arc<str>> {
        /// Bounds the table of a node that never starts.
        const EARLY_WITHDRAWALS_MAX: usize = 4_096;

        if !self.is_complete && self.withdrawn.len() < EARLY_WITHDRAWALS_MAX {
            // The report may yet come from the store or from peers.
            self.withdrawn.insert(key.into());
        }

        let local_node = self.local_node.clone();
        let key = self.remove(key, &local_node)?;
        self.remove_own_report(&key);

        if self.has_store {
            self.withdrawn.insert(Arc::clone(&key));
            self.dirty.insert(Arc::clone(&key));
        } else {
            self.dirty.remove(&key);
        }
        Some(key)
    }

    fn remove_own_report(&mut self, key: &Arc<str>) {
        if let Some(report) = self.own.remove(key)
            && let Some(expires_at) = report.expires_at
        {
            self.expiries.remove(&(expires_at, Arc::clone(key)));
        }
    }

    pub(super) fn next_expiry(&self) -> Option<MonoTime> {
        self.expiries.first().map(|(expires_at, _)| *expires_at)
    }

    /// Expires this node's reports and returns their keys. Written records expire everywhere by
    /// themselves; a pending write becomes a removal of the older record.
    pub(super) fn expire_own(&mut self, now: MonoTime) -> Vec<Arc<str>> {
        let mut expired = Vec::new();
        while let Some((expires_at, key)) = self.expiries.first()
            && *expires_at <= now
        {
            let key = Arc::clone(key);
            self.remove_own_report(&key);

            if self.has_store {
                self.withdrawn.insert(Arc::clone(&key));
            }

            let local_node = self.local_node.clone();
            let removed_key = self.remove(&key, &local_node);
            expired.extend(removed_key);
        }

        expired
    }

    pub(super) fn requeue_write(&mut self, write: &TableWrite) {
        self.dirty.insert(write.key.as_str().into());
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Dequeues the next pending writes, each with its newest value.
    pub(super) fn take_writes(&mut self, urgent: bool, now: MonoTime) -> Vec<TableWrite> {
        let mut writes = Vec::with_capacity(self.dirty.len().min(WRITE_BATCH_MAX));
        while writes.len() < WRITE_BATCH_MAX
            && let Some(key) = self.dirty.pop_first()
        {
            let own = self.own.get(&key);
            let expires_at = own.and_then(|own| own.expires_at);
            let ttl = expires_at.map(|expires_at| expires_at.saturating_sub(now));

            writes.push(TableWrite {
                state_type: self.state_type.clone(),
                key: key.to_string(),
                value: own.map(|own| own.value.clone()),
                options: Options { ttl, urgent },
                version: None,
            });
        }
        writes
    }
}

/// Returns a report as other nodes will decode it, and its encoding.
fn encode_and_decode<V: Serialize + DeserializeOwned>(report: &V) -> Result<(V, Value), Error> {
    let value = Value::encode(report)?;
    let decoded = decode(&value)?;
    Ok((decoded, value))
}
