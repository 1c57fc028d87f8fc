//! `NodeMap`, the typed view of a per-node type.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use phalanx_proto::{
    Error,
    internals::{ValueInternals, WriteOptionsInternals},
    types::state::{Spread, StateType, Value, WriteOptions},
};
use serde::{Serialize, de::DeserializeOwned};

use super::node_entries::{ByNode, NodeEntries};
use super::{MapChanges, OpenMaps, replica::ReplicaHandle, rows::Rows};
use crate::driver::Driver;

/// A map in which each node has its own value under a key.
///
/// [`Cluster::node_map`](crate::Cluster::node_map) opens it. Clones are cheap.
///
/// The map shows the entries that the [members](crate::Cluster::members) have written since they
/// last started. A node's entries vanish when it dies, leaves or restarts, and return if it was
/// only unreachable. So an application writes its entries again after each start,
/// [`take_over`](crate::Cluster::take_over) included. The map of a stopped node is empty.
///
/// An entry without a time to live is stored as a lease, so that the records of departed nodes do
/// not pile up. The lease lasts for `dead-node-reclaim-ms`, but at least a minute and at most an
/// hour. The node sends each such entry again after a third of that time, even if the application
/// has dropped the map.
///
/// Otherwise it behaves like a [`Map`](crate::Map).
///
/// # Examples
/// ```
/// use phalanx::{Cluster, Config, NodeMap};
///
/// let cluster = Cluster::new(Config::default())?; // not enabled, so the map is local
/// let sessions: NodeMap<u32> = cluster.node_map("sessions")?;
/// sessions.insert("alice", &2)?;
/// for (node, count) in sessions.get("alice").iter() {
///     println!("alice has {count} sessions at {node}");
/// }
/// assert!(sessions.get("bob").is_empty());
/// # Ok::<(), phalanx::Error>(())
/// ```
pub struct NodeMap<T> {
    replica: ReplicaHandle,
    entries: Arc<NodeEntries<T>>,
}

/// # Reading
impl<T> NodeMap<T> {
    /// Returns the nodes that have a key, with their values. The result is empty if no node has the
    /// key. This neither decodes nor allocates.
    #[must_use]
    pub fn get(&self, key: &str) -> Arc<ByNode<T>> {
        self.rows()
            .get(key)
            .unwrap_or_else(|| Arc::clone(&self.entries.no_values))
    }

    /// Returns whether any node has a key.
    #[must_use]
    pub fn contains_key(&self, key: &str) -> bool {
        self.rows().contains_key(key)
    }

    /// Returns a copy of all entries, by key and node. It may have only some of the changes that
    /// happen during the call.
    #[must_use]
    pub fn entries(&self) -> BTreeMap<String, Arc<ByNode<T>>> {
        self.rows().all()
    }

    /// Returns the number of keys that any node has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows().len()
    }

    /// Returns whether no node has an entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a stream of the entries and their changes, as [`Map::changes`](crate::Map::changes)
    /// does. Each item has all values of its key, or `None` once no node has the key. A peer that
    /// writes an equal value again causes no item.
    pub fn changes(&self) -> MapChanges<ByNode<T>> {
        MapChanges::new(&self.replica, &self.entries.visible)
    }

    /// Returns the number of the members' entries that do not decode into `T`. See
    /// [`Map::unreadable`](crate::Map::unreadable).
    #[must_use]
    pub fn unreadable(&self) -> usize {
        self.entries.visible.unreadable_count()
    }

    fn rows(&self) -> &Rows<ByNode<T>> {
        self.replica.expire_local();
        self.entries.visible.rows()
    }
}

/// # Writing this node's entries
impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> NodeMap<T> {
    /// Writes this node's value under a key, and starts to spread it.
    ///
    /// # Errors
    /// Fails like [`Map::insert`](crate::Map::insert).
    pub fn insert(&self, key: &str, value: &T) -> Result<(), Error> {
        self.insert_with(key, value, WriteOptions::new())
    }

    /// Writes this node's value as [`insert`](Self::insert) does, with a time to live or with
    /// priority over other records.
    ///
    /// # Errors
    /// Fails like [`Map::insert`](crate::Map::insert).
    pub fn insert_with(
        &self,
        key: &str,
        value: &T,
        options: impl Into<WriteOptions>,
    ) -> Result<(), Error> {
        let value = Value::encode_readable(value)?;
        self.replica.insert(key, value, options.into().base())
    }

    /// Writes this node's value, and waits for confirmations as
    /// [`Map::insert_confirmed`](crate::Map::insert_confirmed) does.
    ///
    /// # Errors
    /// Fails like [`Map::insert_confirmed`](crate::Map::insert_confirmed).
    pub async fn insert_confirmed(
        &self,
        key: &str,
        value: &T,
        timeout: Duration,
    ) -> Result<Spread, Error> {
        self.insert(key, value)?;
        self.replica.confirm(key, timeout).await
    }

    /// Removes this node's value under a key, if it has one. Other nodes keep theirs.
    ///
    /// # Errors
    /// Fails like [`Map::remove`](crate::Map::remove).
    pub fn remove(&self, key: &str) -> Result<(), Error> {
        self.replica.remove(key)
    }

    /// Lets this node write the map despite a full store or a backlog. The caller bounds the number
    /// of its keys.
    pub(crate) fn exempt_from_limits(&self) {
        self.replica.exempt_from_limits();
    }

    pub(crate) fn open(
        maps: &OpenMaps,
        driver: &Arc<Driver>,
        state_type: StateType,
    ) -> Result<Self, Error> {
        let new_entries = || NodeEntries::new(driver.members());
        let (replica, entries) = maps.open(driver, state_type, new_entries)?;
        Ok(Self { replica, entries })
    }
}

impl<T> Clone for NodeMap<T> {
    fn clone(&self) -> Self {
        Self {
            replica: self.replica.clone(),
            entries: Arc::clone(&self.entries),
        }
    }
}

impl<T> fmt::Debug for NodeMap<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeMap")
            .field("name", &self.replica.state_type().as_str())
            .finish_non_exhaustive()
    }
}
