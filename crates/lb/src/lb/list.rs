//! Generic logic for lists that operators edit: one record for each name.

use std::{collections::BTreeMap, sync::Arc};

use phalanx_node::map::feed::FeedThread;
use phalanx_proto::{
    Error, NodeId,
    types::state::{Options, StateChange, StateType, SyncableState, Value},
};
use serde::Serialize;

use super::live_nodes::MonoTime;
use super::registers::{TableWrite, UnreadableValues, interned_key};
use super::table::{AttachedTable, Changes, FeedInput, TableLogic};
use crate::lb::views::Views;

/// A value that a list can hold.
pub(crate) trait ListEntry: Clone + PartialEq + Send + Sync + 'static {
    /// The state from a name's earlier records that affects how the next one is read.
    type PriorState: Clone + Default + Send + Sync;

    /// A summary of all entries, which the list keeps up to date.
    type Index: Default + Send + Sync;

    const TYPE: StateType;

    /// Reads the winning record of a name. `is_own` is set if this node wrote it.
    fn read(
        record: &SyncableState,
        is_own: bool,
        prior: &mut Self::PriorState,
    ) -> Result<DecodedEntry<Self>, Error>;

    fn update_index(
        index: &mut Self::Index,
        name: &Arc<str>,
        old: Option<&Self>,
        new: Option<&Self>,
    );
}

/// The meaning of a list's record.
pub(crate) struct DecodedEntry<V> {
    pub(super) entry: Option<V>,
    /// The record to write instead, because this one is missing something that this node knows.
    pub(super) repair: Option<(Value, Options)>,
}

impl<V: ListEntry> AttachedTable<SharedList<V>> {
    /// Adds or replaces an entry, which readers see immediately.
    pub(super) fn put(&self, name: &str, entry: &impl Serialize) -> Result<(), Error> {
        let value = Value::encode(entry)?;
        let driver = self.driver().ok_or(Error::NotRunning)?;

        let options = Options {
            ttl: None,
            urgent: true,
        };
        let Some(written) = driver.write_record(&V::TYPE, name, value, options) else {
            return Err(Error::NotRunning);
        };
        let record = written?;

        self.update(|logic, _, changes| logic.put(&record, changes));
        Ok(())
    }

    /// Whether the cluster is switched off, so that the list is local to this process.
    pub(super) fn is_local_only(&self) -> bool {
        self.driver().is_some_and(|driver| !driver.is_enabled())
    }

    /// Sets or removes an entry of a list that is local to this process. Returns whether it was
    /// listed.
    pub(super) fn set_local_only(&self, name: &str, entry: Option<V>) -> bool {
        self.host.handle(&FeedInput::Synced); // without a cluster there is nothing to wait for
        self.update(|logic, _, changes| logic.set_local_only(name, entry, changes))
    }

    /// Removes an entry. Returns whether it was listed.
    pub(super) fn remove(&self, name: &str) -> Result<bool, Error> {
        if self.is_local_only() {
            let was_listed = self.set_local_only(name, None);
            return Ok(was_listed);
        }

        let driver = self.driver().ok_or(Error::NotRunning)?;
        let Some(result) = driver.remove_record(&V::TYPE, name) else {
            return Err(Error::NotRunning);
        };
        let removed = result?;

        if let Some(record) = &removed {
            let is_confirmed = false;
            self.update(|logic, _, changes| logic.remove(record, is_confirmed, changes));
        }
        Ok(removed.is_some())
    }
}

struct StoredRecord<V: ListEntry> {
    /// The record's version and its source node, which breaks ties.
    version: (u64, NodeId),
    /// Removed locally, and not yet confirmed by the store.
    is_removed: bool,
    /// The number of the last full read of the store that included the record.
    last_seen_read: u64,
    /// The state is boxed, because the nodes of a `BTreeMap` are half empty.
    prior: Box<V::PriorState>,
}

impl<V: ListEntry> StoredRecord<V> {
    /// Whether this record is newer than `version`, or is the local removal of that version.
    fn supersedes(&self, version: &(u64, NodeId)) -> bool {
        let is_newer = self.version > *version;
        is_newer || (self.is_removed && self.version == *version)
    }
}

pub(crate) struct SharedList<V: ListEntry> {
    local_node: NodeId,
    stored: BTreeMap<Arc<str>, StoredRecord<V>>,
    repairs: BTreeMap<String, TableWrite>,
    views: Arc<Views<V>>,
    pub(super) index: V::Index,
    /// The number of the latest full read of the store.
    read_number: u64,
    unreadable: UnreadableValues,
}

impl<V: ListEntry> SharedList<V> {
    pub(super) fn new(local_node: NodeId) -> Self {
        Self {
            local_node,
            stored: BTreeMap::new(),
            repairs: BTreeMap::new(),
            views: Arc::default(),
            index: V::Index::default(),
            read_number: 0,
            unreadable: UnreadableValues::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.stored.len()
    }

    pub(super) fn prior_state(&self, name: &str) -> V::PriorState {
        self.stored
            .get(name)
            .map_or_default(|stored| (*stored.prior).clone())
    }

    pub(super) fn prior_states(&self) -> impl Iterator<Item = (&str, &V::PriorState)> {
        self.stored
            .iter()
            .map(|(name, stored)| (&**name, &*stored.prior))
    }

    pub(super) fn put(&mut self, record: &SyncableState, changes: &mut Changes<V>) {
        let key = record.key.as_str();
        let version = (record.version, record.source_node.clone());

        // A local write is applied before the store delivers older changes.
        if let Some(stored) = self.stored.get(key)
            && stored.supersedes(&version)
        {
            return;
        }

        let key = interned_key(&self.stored, key);
        let previous = self.stored.remove(&key);
        let mut prior = previous.map_or_default(|stored| stored.prior);

        let is_own = record.source_node == self.local_node;
        let decoded = match V::read(record, is_own, &mut prior) {
            Ok(decoded) => decoded,
            Err(error) => {
                let after_unlock = &mut changes.after_unlock;
                self.unreadable.track(record, error, after_unlock);
                *prior = V::PriorState::default();
                DecodedEntry {
                    entry: None,
                    repair: None,
                }
            }
        };

        self.repairs.remove(&*key);
        if let Some((value, options)) = decoded.repair {
            self.queue_repair(record, value, options);
        }

        let stored = StoredRecord {
            version,
            is_removed: false,
            last_seen_read: self.read_number,
            prior,
        };
        self.stored.insert(Arc::clone(&key), stored);
        self.set_view(&key, decoded.entry, changes);
    }

    /// Queues a write that replaces `record`.
    fn queue_repair(&mut self, record: &SyncableState, value: Value, options: Options) {
        // Use the next version, so that any write in flight wins, and is read here.
        let version = record.version.saturating_add(1);
        let write = TableWrite {
            state_type: V::TYPE,
            key: record.key.clone(),
            value: Some(value),
            options,
            version: Some(version),
        };
        self.repairs.insert(record.key.clone(), write);
    }

    /// Applies a removal: a confirmed one from the store, or a local one.
    pub(super) fn remove(
        &mut self,
        record: &SyncableState,
        is_confirmed: bool,
        changes: &mut Changes<V>,
    ) {
        let version = (record.version, record.source_node.clone());
        let Some((key, stored)) = self.stored.get_key_value(record.key.as_str()) else {
            return;
        };
        if stored.version > version {
            return; // it was listed again meanwhile
        }

        let key = Arc::clone(key);
        self.repairs.remove(&*key);
        if is_confirmed {
            self.stored.remove(&key);
        } else {
            let removal = StoredRecord {
                version,
                is_removed: true,
                last_seen_read: self.read_number,
                prior: Box::default(),
            };
            self.stored.insert(Arc::clone(&key), removal);
        }

        self.set_view(&key, None, changes);
    }

    /// Stores an entry that has no record. If the node is switched on later, the cluster's list
    /// replaces all such entries.
    fn set_local_only(&mut self, name: &str, entry: Option<V>, changes: &mut Changes<V>) -> bool {
        let key = interned_key(&self.stored, name);
        let was_listed = self.views.get(&key).is_some();

        self.stored.remove(&key);
        if entry.is_some() {
            let version = (0, self.local_node.clone());
            let stored = StoredRecord {
                version,
                is_removed: false,
                last_seen_read: self.read_number,
                prior: Box::default(),
            };
            self.stored.insert(Arc::clone(&key), stored);
        }

        self.set_view(&key, entry, changes);
        was_listed
    }

    fn set_view(&mut self, key: &Arc<str>, new: Option<V>, changes: &mut Changes<V>) {
        let old = self.views.get(key);
        V::update_index(&mut self.index, key, old.as_deref(), new.as_ref());
        drop(old);

        changes.set_view(&self.views, key, new);
    }

    /// Drops the entries that the last full read did not include.
    fn drop_unseen(&mut self, changes: &mut Changes<V>) {
        let unseen: Vec<_> = self
            .stored
            .iter()
            .filter(|(_, stored)| stored.last_seen_read != self.read_number)
            .map(|(key, _)| Arc::clone(key))
            .collect();

        for key in unseen {
            self.repairs.remove(&*key);
            self.stored.remove(&key);
            self.set_view(&key, None, changes);
        }
    }
}

impl<V: ListEntry> TableLogic for SharedList<V> {
    type View = V;

    const THREAD: FeedThread = FeedThread::Shared;
    const TYPES: &[StateType] = &[V::TYPE];

    fn views(&self) -> Arc<Views<V>> {
        Arc::clone(&self.views)
    }

    fn handle(&mut self, input: &FeedInput<'_>, _: MonoTime, changes: &mut Changes<V>) {
        match *input {
            FeedInput::Record(StateChange::Put { new, .. }, _) => self.put(new, changes),
            FeedInput::Record(StateChange::Removed { old } | StateChange::Expired { old }, _) => {
                let is_confirmed = true;
                self.remove(old, is_confirmed, changes);
            }
            FeedInput::BeginReading { .. } => self.read_number += 1,
            FeedInput::EndReading(_) => self.drop_unseen(changes),
            _ => {}
        }
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        None
    }

    fn has_writes(&self) -> bool {
        !self.repairs.is_empty()
    }

    fn take_writes(&mut self, _: MonoTime) -> Vec<TableWrite> {
        std::mem::take(&mut self.repairs).into_values().collect()
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        self.repairs
            .entry(write.key.clone())
            .or_insert_with(|| write.clone());
    }

    fn unreadable(&self) -> u64 {
        self.unreadable.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lb::tests::TableInputs as _;

    /// An entry whose record always needs a repair.
    #[derive(Clone, PartialEq)]
    struct IncompleteEntry;

    impl ListEntry for IncompleteEntry {
        type PriorState = u8;
        type Index = ();

        const TYPE: StateType = crate::lb::backends::TYPE;

        fn update_index((): &mut (), _: &Arc<str>, _: Option<&Self>, _: Option<&Self>) {}

        fn read(record: &SyncableState, _: bool, _: &mut u8) -> Result<DecodedEntry<Self>, Error> {
            let options = Options {
                ttl: None,
                urgent: true,
            };
            Ok(DecodedEntry {
                entry: Some(Self),
                repair: Some((record.value.clone(), options)),
            })
        }
    }

    #[test]
    fn an_entry_that_has_vanished_is_not_repaired() {
        let node = NodeId::new("lb-1").unwrap();
        let mut list = SharedList::<IncompleteEntry>::new(node.clone());
        let is_collecting = false;
        let mut changes = Changes::new(is_collecting);
        let value = Value::encode(&1_u8).unwrap();
        let record = SyncableState::new("backend", "web-1", value, 1, node);

        list.put(&record, &mut changes);
        assert!(list.has_writes());

        let is_new_store = false;
        list.begin_reading(is_new_store, MonoTime::ZERO);
        list.end_reading(MonoTime::ZERO, &mut changes);
        assert!(!list.has_writes());
    }
}
