//! Generic logic for lists that operators edit: one last-writer-wins record for each name.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    live_nodes::{Live, Moment},
    registers::{TableWrite, Unreadable},
    table::{AttachedTable, Changes, TableLogic},
    views::Views,
};
use crate::{Error, NodeId, Options, StateChange, StateType, SyncableState, Value};

/// A value that a list can hold.
pub(crate) trait ListEntry:
    Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

impl<V: ListEntry> AttachedTable<SharedList<V>> {
    /// Adds or replaces an entry, which readers see at once.
    pub(super) fn put(&self, name: &str, entry: &V) -> Result<(), Error> {
        let of = self.look(|list| list.state_type.clone());
        let value = Value::encode(entry)?;
        let driver = self.driver().ok_or(Error::NotRunning)?;
        let options = Options { ttl: None, urgent: true };
        let written = driver.command(|protocol, now| protocol.broadcast(&of, name, value, options, now));
        let written = written.ok_or(Error::NotRunning)??;
        self.act(|logic, _, changes| logic.put(&written, changes));
        Ok(())
    }

    /// Removes an entry. Returns whether it was listed.
    pub(super) fn remove(&self, name: &str) -> Result<bool, Error> {
        let of = self.look(|list| list.state_type.clone());
        let driver = self.driver().ok_or(Error::NotRunning)?;
        let removed = driver.command(|protocol, now| protocol.remove(&of, name, now));
        let removed = removed.ok_or(Error::NotRunning)?;
        if let Some(record) = &removed {
            self.act(|logic, _, changes| logic.remove(record, false, changes));
        }
        Ok(removed.is_some())
    }
}

struct Stored {
    version: (u64, NodeId),
    /// Removed locally, and not yet confirmed by the store.
    is_removed: bool,
    reading: u64,
}

pub(crate) struct SharedList<V> {
    state_type: StateType,
    stored: BTreeMap<Arc<str>, Stored>,
    views: Arc<Views<V>>,
    reading: u64,
    unreadable: Unreadable,
}

impl<V: ListEntry> SharedList<V> {
    pub(super) fn new(state_type: &str) -> Self {
        Self {
            state_type: StateType::shared(state_type),
            stored: BTreeMap::new(),
            views: Arc::default(),
            reading: 0,
            unreadable: Unreadable::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.stored.len()
    }

    fn put(&mut self, record: &SyncableState, changes: &mut Changes<V>) {
        let (key, version) = (record.key.as_str(), (record.version, record.source_node.clone()));
        // A local write is applied before the store delivers older changes.
        if self.stored.get(key).is_some_and(|stored| {
            stored.version > version || (stored.is_removed && stored.version == version)
        }) {
            return;
        }
        let key = self.stored.get_key_value(key).map_or_else(|| key.into(), |(key, _)| Arc::clone(key));
        let entry = match record.value.decode::<V>() {
            Ok(entry) => Some(Arc::new(entry)),
            Err(error) => {
                self.unreadable.note(record, error, &mut changes.lines);
                None
            }
        };
        self.stored.insert(Arc::clone(&key), Stored { version, is_removed: false, reading: self.reading });
        self.show(&key, entry, changes);
    }

    /// Applies a removal: a confirmed one from the store, or a local one.
    fn remove(&mut self, record: &SyncableState, is_confirmed: bool, changes: &mut Changes<V>) {
        let version = (record.version, record.source_node.clone());
        let Some((key, stored)) = self.stored.get_key_value(record.key.as_str()) else { return };
        if stored.version > version {
            return; // it was listed again meanwhile
        }
        let key = Arc::clone(key);
        if is_confirmed {
            self.stored.remove(&key);
        } else {
            self.stored.insert(Arc::clone(&key), Stored { version, is_removed: true, reading: self.reading });
        }
        self.show(&key, None, changes);
    }

    fn show(&self, key: &Arc<str>, new: Option<Arc<V>>, changes: &mut Changes<V>) {
        let old = self.views.get(key);
        if old != new {
            self.views.set(key, new.as_ref());
            changes.push(key, old, new);
        }
    }
}

impl<V: ListEntry> TableLogic for SharedList<V> {
    type View = V;

    fn types(&self) -> Vec<StateType> {
        vec![self.state_type.clone()]
    }

    fn views(&self) -> Arc<Views<V>> {
        Arc::clone(&self.views)
    }

    fn tell(&mut self, change: &StateChange, _: u64, _: Moment, changes: &mut Changes<V>) {
        match change {
            StateChange::Put { new, .. } => self.put(new, changes),
            StateChange::Removed { old } | StateChange::Expired { old } => self.remove(old, true, changes),
            StateChange::Lagged { .. } => {}
        }
    }

    fn set_live(&mut self, _: Arc<Live>, _: Moment, _: &mut Changes<V>) {}

    fn begin_reading(&mut self, _: bool, _: Moment) {
        self.reading += 1;
    }

    fn end_reading(&mut self, _: Moment, changes: &mut Changes<V>) {
        let reading = self.reading;
        let gone = self.stored.iter().filter(|(_, stored)| stored.reading != reading);
        let gone: Vec<_> = gone.map(|(key, _)| Arc::clone(key)).collect();
        for key in gone {
            self.stored.remove(&key);
            self.show(&key, None, changes);
        }
    }

    fn handle_timeout(&mut self, _: Moment, _: &mut Changes<V>) {}

    fn next_timeout(&self) -> Option<Moment> {
        None
    }

    fn has_writes(&self) -> bool {
        false
    }

    fn take_writes(&mut self, _: Moment) -> Vec<TableWrite> {
        Vec::new()
    }

    fn retry(&mut self, _: &TableWrite) {}

    fn unreadable(&self) -> u64 {
        self.unreadable.count
    }
}
