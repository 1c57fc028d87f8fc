//! `Map`, the typed view of a shared type.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use phalanx_proto::{
    Error,
    internals::{ValueInternals, WriteOptionsInternals},
    types::state::{Spread, StateType, Value, WriteOptions},
};
use serde::{Serialize, de::DeserializeOwned};

use super::{MapChanges, OpenMaps, entries::MapEntries, replica::ReplicaHandle, rows::Rows};
use crate::driver::Driver;

/// A map from strings to `T` that all nodes share.
///
/// [`Cluster::map`](crate::Cluster::map) opens it. Clones are cheap.
///
/// Any node may write any key, and the later write wins everywhere. Reads come from a decoded copy,
/// and never wait for the protocol. The copy has this map's own write when the call returns, and
/// the cluster's state when [`wait_synced`](crate::Cluster::wait_synced) returns. It gets every
/// other write a moment after the node has stored it.
///
/// Writes to different keys can arrive in any order, and a node may never see a value that was soon
/// replaced.
///
/// While the node is stopped or [handed over](crate::Cluster::take_over), the map keeps its last
/// entries, none expires, and writes fail. After a restart, it drops the entries that the node
/// does not have at the end of its sync, or after a minute without a sync. With `enabled = false`
/// the map is local; its entries are not carried into a cluster that the node joins later.
///
/// # Examples
/// ```
/// use std::net::SocketAddr;
/// use phalanx::{Cluster, Config, Map};
///
/// let cluster = Cluster::new(Config::default())?; // not enabled, so the map is local
/// let routes: Map<SocketAddr> = cluster.map("routes")?;
/// routes.insert("/api", &"10.0.0.7:80".parse()?)?;
/// assert_eq!(routes.get("/api").expect("just written").port(), 80);
/// routes.remove("/api")?;
/// assert!(routes.is_empty());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Map<T> {
    replica: ReplicaHandle,
    entries: Arc<MapEntries<T>>,
}

/// # Reading
impl<T> Map<T> {
    /// Returns the value under a key. This neither decodes nor allocates.
    #[must_use]
    #[inline]
    pub fn get(&self, key: &str) -> Option<Arc<T>> {
        self.rows().get(key)
    }

    /// Returns whether a key has a value.
    #[must_use]
    pub fn contains_key(&self, key: &str) -> bool {
        self.rows().contains_key(key)
    }

    /// Returns a copy of all entries. It may have only some of the changes that happen during the
    /// call.
    #[must_use]
    pub fn entries(&self) -> BTreeMap<String, Arc<T>> {
        self.rows().all()
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows().len()
    }

    /// Returns whether the map has no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a stream of the current entries, followed by every change, this node's included.
    ///
    /// The stream never lags: a slow reader gets the newest state of each key, removals included,
    /// and skips the states between. Its memory is bounded, because it queues only keys that exist,
    /// and removals of keys that the reader has seen.
    ///
    /// # Examples
    /// ```
    /// use futures_util::StreamExt;
    /// # async fn follow(weights: phalanx::Map<u32>) {
    /// let mut changes = weights.changes();
    /// while let Some((backend, weight)) = changes.next().await {
    ///     println!("{backend}: {weight:?}"); // `None` once it is removed
    /// }
    /// # }
    /// ```
    pub fn changes(&self) -> MapChanges<T> {
        MapChanges::new(&self.replica, &self.entries)
    }

    /// Returns the number of stored entries that do not decode into `T`, as another version of the
    /// application may write them. They count as absent here, are logged, and still replicate.
    #[must_use]
    pub fn unreadable(&self) -> usize {
        self.entries.unreadable_count()
    }

    #[inline]
    fn rows(&self) -> &Rows<T> {
        self.replica.expire_local();
        self.entries.rows()
    }
}

/// # Writing
impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Map<T> {
    /// Writes an entry and starts to spread it, without waiting for a peer.
    ///
    /// # Errors
    /// After an error, nothing was written.
    ///
    /// - [`Error::NotRunning`] if the node is enabled, but not running.
    /// - [`Error::InvalidKey`] unless the key has 1 to 512 bytes.
    /// - [`Error::ValueTooLarge`] if the value has more than 256 KiB.
    /// - [`Error::Encode`], [`Error::MalformedValue`] or [`Error::Decode`] if `T` cannot be
    ///   serialised and read back.
    /// - [`Error::StoreFull`] if the entry would take the store beyond `max-store-mib`.
    /// - [`Error::Overloaded`] if more than 16 MiB wait to be sent.
    /// - [`Error::WrongKind`] if this node knows the name as per-node and the map is shared, or the
    ///   reverse.
    /// - [`Error::TooManyTypes`] if the map would be the 257th type of records.
    /// - [`Error::Forbidden`] if roles are enforced, and this node does not have the grant for the
    ///   write.
    pub fn insert(&self, key: &str, value: &T) -> Result<(), Error> {
        self.insert_with(key, value, WriteOptions::new())
    }

    /// Writes an entry as [`insert`](Self::insert) does, with a time to live or with priority over
    /// other records.
    ///
    /// # Errors
    /// Fails like [`insert`](Self::insert).
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use phalanx::state::WriteOptions;
    /// # let bans = phalanx::Cluster::new(phalanx::Config::default())?;
    /// # let bans = bans.map("bans")?;
    /// bans.insert_with("192.0.2.7", &(), WriteOptions::new().with_ttl(Duration::from_secs(60)))?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn insert_with(
        &self,
        key: &str,
        value: &T,
        options: impl Into<WriteOptions>,
    ) -> Result<(), Error> {
        let value = Value::encode_readable(value)?;
        self.replica.insert(key, value, options.into().base())
    }

    /// Writes an entry as [`insert`](Self::insert) does, and then waits up to `timeout` until every
    /// alive node has the entry in memory. Their maps show it a moment later. Returns which nodes
    /// have confirmed it and which have not. A timeout is not an error. With a `state-dir`, the
    /// entry then survives a kill of this process.
    ///
    /// To confirm an entry with a time to live, call [`Cluster::holders`](crate::Cluster::holders)
    /// after the write.
    ///
    /// # Errors
    /// Fails like [`insert`](Self::insert). After three further errors, the entry has been written:
    ///
    /// - [`Error::TooManyConfirmations`], immediately, while 1,024 confirmations are running.
    /// - [`Error::NotRunning`] if the node stops during the wait.
    /// - [`Error::File`] if the node cannot save, and no other node has confirmed the change.
    pub async fn insert_confirmed(
        &self,
        key: &str,
        value: &T,
        timeout: Duration,
    ) -> Result<Spread, Error> {
        self.insert(key, value)?;
        self.replica.confirm(key, timeout).await
    }

    /// Gives an entry `ttl` to live from now, for a sliding expiry. Returns whether this node has
    /// the entry.
    ///
    /// While over half of `ttl` is left, it writes nothing and does not wait for the protocol, so
    /// every request may call it. An entry thus expires between half and all of `ttl` after the
    /// last call. An entry without a time to live stays permanent.
    ///
    /// Unlike an insert, this loses to a removal or a newer value that has not arrived here yet. A
    /// node that is partitioned for longer than the [removal](Self::remove) is remembered, and goes
    /// on prolonging the entry, brings it back.
    ///
    /// # Errors
    /// Returns the errors of [`insert`](Self::insert) that are not about the value.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use phalanx::state::WriteOptions;
    /// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// let sessions = cluster.map("sessions")?;
    /// let idle = Duration::from_secs(1_800);
    /// sessions.insert_with("5f2c", &7, WriteOptions::new().with_ttl(idle))?;
    /// assert!(sessions.touch("5f2c", idle)?);
    /// sessions.remove("5f2c")?;
    /// assert!(!sessions.touch("5f2c", idle)?);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn touch(&self, key: &str, ttl: Duration) -> Result<bool, Error> {
        let (is_present, expiry) = self.rows().presence(key);
        self.replica.touch(key, expiry, ttl)?;
        Ok(is_present)
    }

    /// Removes a key on all nodes. The removal also wins over an earlier write that has not arrived
    /// here yet.
    ///
    /// For that, each call writes a tombstone, which costs every node a record without a value. If
    /// the entry had a time to live, the tombstone is dropped ten minutes after the entry would
    /// have expired, unless a member is suspect or dead. The tombstone of a permanent or absent key
    /// lasts for `tombstone-ttl-ms`, a day by default. So do not call this for every key that a
    /// client names. A repeated removal keeps the earlier tombstone's time, or ten minutes if that
    /// is longer.
    ///
    /// # Errors
    /// Returns the errors of [`insert`](Self::insert) that are not about the value. It returns
    /// [`Error::Overloaded`] only for a key of which this node has neither entry nor tombstone.
    pub fn remove(&self, key: &str) -> Result<(), Error> {
        self.replica.remove(key)
    }

    /// Removes a key as [`remove`](Self::remove) does, and then waits up to `timeout` until every
    /// alive node has the removal in memory. Returns which nodes have confirmed it; the others may
    /// still have the entry. A timeout is not an error. With a `state-dir`, the removal then
    /// survives a kill of this process.
    ///
    /// # Errors
    /// Fails like [`remove`](Self::remove). After three further errors, the removal has been
    /// written:
    ///
    /// - [`Error::TooManyConfirmations`], immediately, while 1,024 confirmations are running.
    /// - [`Error::NotRunning`] if the node stops during the wait.
    /// - [`Error::File`] if the node cannot save, and no other node has confirmed the change.
    pub async fn remove_confirmed(&self, key: &str, timeout: Duration) -> Result<Spread, Error> {
        self.remove(key)?;
        self.replica.confirm(key, timeout).await
    }

    /// Writes an entry with a chosen version, if `condition` holds for the current entry. Returns
    /// `false` if it does not, or if the store has that or a later version.
    pub(crate) fn insert_at(
        &self,
        key: &str,
        value: &T,
        version: u64,
        condition: impl FnOnce(Option<Arc<T>>) -> bool,
    ) -> Result<bool, Error> {
        let value = Value::encode_readable(value)?;
        let options = WriteOptions::new().base();
        let condition = || condition(self.entries.rows().get(key));

        self.replica
            .insert_if(key, value, options, Some(version), condition)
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
        let (replica, entries) = maps.open(driver, state_type, MapEntries::default)?;
        Ok(Self { replica, entries })
    }
}

impl<T> Clone for Map<T> {
    fn clone(&self) -> Self {
        Self {
            replica: self.replica.clone(),
            entries: Arc::clone(&self.entries),
        }
    }
}

impl<T> fmt::Debug for Map<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Map")
            .field("name", &self.replica.state_type().as_str())
            .finish_non_exhaustive()
    }
}
