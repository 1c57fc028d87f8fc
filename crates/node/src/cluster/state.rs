//! The methods of `Cluster` that read and write shared state. An attached table validates the
//! writes to its types.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use phalanx_proto::{
    Error,
    internals::WriteOptionsInternals,
    types::{
        drain_key,
        state::{Holders, Options, Spread, StateType, SyncableState, Value, WriteOptions},
    },
    wire::limits,
};
use serde::Serialize;

use super::{Cluster, check_type};
use crate::driver::Confirmation;
use crate::{
    driver::{Core, StateStream},
    types::provider::StateProvider,
};

/// # Records
///
/// All shared state consists of records. A [`map`](Self::map) is the simpler way to use them. Use
/// these methods to write batches, to see versions and writers, or to replicate a table that your
/// application already has.
impl Cluster {
    /// Writes a record with the next version and starts to spread it. Returns the record, or `None`
    /// if the node is not running.
    ///
    /// A [`Value`] is written as it is. If `value`'s `Serialize` panics, the panic reaches the
    /// caller and nothing is written.
    ///
    /// The value is written in serde's compact forms. Serde cannot read
    /// an address or a UUID back from those forms within a type that has the attribute `tag`,
    /// `flatten` or `untagged`. Write such a value with a [`Map`](crate::Map).
    ///
    /// # Errors
    /// - [`Error::InvalidStateType`] unless the type's name has 1 to 64 bytes without control
    ///   characters.
    /// - [`Error::TypeDisabled`] if a `sync-*` setting has turned the type off.
    /// - [`Error::InvalidKey`] unless the key has 1 to 512 bytes.
    /// - The errors of [`Value::encode`].
    /// - [`Error::Forbidden`] if roles are enforced, and this node does not have the grant for the
    ///   write.
    /// - [`Error::Unreadable`] if this node has a [table](lb/index.html) and no provider for the
    ///   type, and the table cannot read the value.
    /// - [`Error::WrongKind`] if this node's provider or map of that name is per-node and the type
    ///   is shared, or the reverse.
    /// - [`Error::TooManyTypes`] if its type would be the 257th.
    /// - [`Error::StoreFull`] if it would take the store beyond `max-store-mib`.
    /// - [`Error::Overloaded`] if more than 16 MiB wait to be spread (12 MiB for `conntrack`).
    ///
    /// # Examples
    /// ```
    /// use phalanx::state::StateType;
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// let routes = StateType::shared("routes");
    /// cluster.broadcast(&routes, "/api", &["backend-7", "backend-8"])?;
    /// let record = cluster.get(&routes, "/api").expect("just written");
    /// assert_eq!(record.value.decode::<Vec<String>>()?, ["backend-7", "backend-8"]);
    /// cluster.remove(&routes, "/api")?;
    /// assert!(cluster.get(&routes, "/api").is_none());
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn broadcast(
        &self,
        state_type: impl Into<StateType>,
        key: impl Into<String>,
        value: &(impl Serialize + ?Sized),
    ) -> Result<Option<SyncableState>, Error> {
        self.write(state_type, key, value, WriteOptions::new())
    }

    /// Writes a record whose type and key have passed their checks, whether or not a table can read
    /// its value.
    pub(crate) fn write_checked(
        &self,
        state_type: &StateType,
        key: &str,
        value: Value,
        options: Options,
    ) -> Result<Option<SyncableState>, Error> {
        let mut other_kind = None;
        let result = self.driver().command(|protocol, now| {
            other_kind = protocol.type_of_other_kind(state_type);
            protocol.broadcast(state_type, key, value, options, now)
        });

        self.warn_wrong_kind(other_kind);
        result.transpose()
    }

    /// Writes a record as [`broadcast`](Self::broadcast) does, with a time to live or with priority
    /// over other records.
    ///
    /// # Errors
    /// Fails like [`broadcast`](Self::broadcast), except that an urgent record never fails with
    /// `Overloaded`.
    ///
    /// # Examples
    /// ```
    /// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// cluster.write("routes", "/api", "backend-7", phalanx::state::WriteOptions::new().urgent())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn write(
        &self,
        state_type: impl Into<StateType>,
        key: impl Into<String>,
        value: &(impl Serialize + ?Sized),
        options: impl Into<WriteOptions>,
    ) -> Result<Option<SyncableState>, Error> {
        let (state_type, key, value) = self.prepare_write(state_type.into(), key.into(), value)?;
        self.write_checked(&state_type, &key, value, options.into().base())
    }

    /// Writes a record as [`broadcast`](Self::broadcast) does, and then waits up to `timeout` for
    /// every alive node that shares the type to acknowledge the record. Returns which nodes did and
    /// which did not. A timeout is not an error. With a `state-dir`, the record then survives a
    /// kill of this process.
    ///
    /// A node that has just started and not found its cluster yet lists itself as missing: it may
    /// have peers, and a record that only it stores would be lost with it.
    ///
    /// # Errors
    /// Fails like [`broadcast`](Self::broadcast). Returns [`Error::NotRunning`] if the node is not
    /// running or stops during the wait. In the second case, the record has been written. It has
    /// also been written after [`Error::TooManyConfirmations`], which is returned immediately while
    /// 1,024 confirmations are running, and after [`Error::File`], which means that this node
    /// cannot save the record and no other has confirmed it.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// let spread = cluster.broadcast_confirmed("routes", "/api", "backend-7", Duration::from_secs(5)).await?;
    /// assert!(spread.reached.contains(&cluster.node_id()));
    /// assert!(spread.missing.is_empty(), "not yet known to {:?}", spread.missing);
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub async fn broadcast_confirmed(
        &self,
        state_type: impl Into<StateType>,
        key: impl Into<String>,
        value: &(impl Serialize + ?Sized),
        timeout: Duration,
    ) -> Result<Spread, Error> {
        let (state_type, key, value) = self.prepare_write(state_type.into(), key.into(), value)?;
        let (_, confirmation) = self.write_confirmed(&state_type, &key, value, timeout)?;
        confirmation.holders_of_record().await.map(Spread::from)
    }

    /// Writes a record as `write_checked` does, and starts its confirmation.
    pub(crate) fn write_confirmed(
        &self,
        state_type: &StateType,
        key: &str,
        value: Value,
        timeout: Duration,
    ) -> Result<(SyncableState, Confirmation<'_>), Error> {
        let mut other_kind = None;
        let driver = self.driver();
        let result = driver.write_and_confirm(state_type, key, timeout, |protocol, now| {
            other_kind = protocol.type_of_other_kind(state_type);
            protocol.broadcast(state_type, key, value, Options::default(), now)
        });

        self.warn_wrong_kind(other_kind);
        result
    }

    /// Checks whether every alive node that shares the type stores the record under `key`, until
    /// all do or `timeout` is over. For a per-node type this means the local node's record. With a
    /// `state-dir`, the record then survives a kill of this process.
    ///
    /// If the record was removed, the nodes that confirm the removal are listed in `lacking`, and
    /// the others count as silent. If this node knows nothing of the key, it sends no query. It
    /// then reports immediately that it is missing the record itself, and that the others are
    /// silent.
    ///
    /// # Errors
    /// - [`Error::NotRunning`] if the node is not running or stops during the wait.
    /// - [`Error::TooManyConfirmations`] while 1,024 confirmations are running.
    /// - [`Error::File`] if this node cannot save the record, and no other has confirmed it.
    /// - The errors of [`remove`](Self::remove), except `Forbidden`.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// cluster.write("routes", "/api", "backend-7", phalanx::state::WriteOptions::new().urgent())?;
    /// let holders = cluster.holders("routes", "/api", Duration::from_secs(5)).await?;
    /// println!("{:?} lack it; {:?} may have it", holders.lacking, holders.silent);
    /// # assert!(holders.confirmed.contains(&cluster.node_id()));
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub async fn holders(
        &self,
        state_type: impl Into<StateType>,
        key: impl AsRef<str>,
        timeout: Duration,
    ) -> Result<Holders, Error> {
        let state_type = state_type.into();
        let key = key.as_ref();
        self.check_key(&state_type, key)?;
        self.check_kind_of_record(&state_type, key)?;

        let confirmation = self.driver().confirm(&state_type, key, timeout)?;
        confirmation.holders_of_record().await
    }

    /// Writes a batch of records with the versions that they carry. Returns how many were accepted,
    /// or 0 if the node is not running.
    ///
    /// A record is not accepted if a newer version is stored. A batch of more than 4,096 records is
    /// written in slices, so other writes may come between them.
    ///
    /// A shared record older than `tombstone-ttl-ms` may have been deleted since. It is written
    /// only after the [initial sync](Self::wait_synced), and not at all if the cluster does not
    /// have its key and has forgotten deletions of its type. A record's age follows from its
    /// version if that came from [`next_version`](Self::next_version), and otherwise from its
    /// timestamp.
    ///
    /// # Errors
    /// After an error, nothing was written.
    ///
    /// - [`Error::ForeignSource`] if a record's source is another node.
    /// - [`Error::VersionTooHigh`] if a version is too far ahead of the wall clock.
    /// - The errors of [`broadcast`](Self::broadcast).
    ///
    /// # Examples
    /// ```
    /// use phalanx::state::{SyncableState, Value};
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// let me = cluster.node_id();
    /// let mut records = Vec::new();
    /// for (key, weight) in [("backend-7", 10), ("backend-8", 30)] {
    ///     let value = Value::encode(&weight)?;
    ///     records.push(SyncableState::new("weights", key, value, cluster.next_version(), me.clone()));
    /// }
    /// assert_eq!(cluster.broadcast_many(records)?, 2);
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn broadcast_many(&self, states: Vec<SyncableState>) -> Result<usize, Error> {
        self.check_batch(&states)?;
        self.driver().broadcast_many(states)
    }

    /// Writes a batch as [`broadcast_many`](Self::broadcast_many) does, but waits for space instead
    /// of returning [`Error::Overloaded`]. It then waits until every record has been passed to the
    /// network. Returns how many were accepted. To learn which nodes have a record, use
    /// [`holders`](Self::holders).
    ///
    /// This method writes slices of 512 records, so other writes may come between them. Dropping
    /// the future skips the slices not yet written.
    ///
    /// # Errors
    /// - [`Error::Timeout`] after `timeout`. It says how many records were written.
    /// - [`Error::NotRunning`] if the node is not running or stops during the wait.
    /// - The errors of [`broadcast_many`](Self::broadcast_many), except `Overloaded`. Nothing was
    ///   written then.
    pub async fn broadcast_many_flushed(
        &self,
        states: Vec<SyncableState>,
        timeout: Duration,
    ) -> Result<usize, Error> {
        self.check_batch(&states)?;
        self.driver().broadcast_many_flushed(states, timeout).await
    }

    fn check_batch(&self, states: &[SyncableState]) -> Result<(), Error> {
        let node_id = self.node_id();
        for (index, record) in states.iter().enumerate() {
            self.check_key(&record.state_type, &record.key)?;
            if record.source_node != node_id {
                return Err(Error::ForeignSource {
                    index,
                    key: record.key.clone(),
                    source_node: record.source_node.clone(),
                    node_id,
                });
            }

            if !record.deleted {
                self.check_kind(&record.state_type)?;
                let driver = self.driver();
                driver.check_for_table(&record.state_type, &record.key, &record.value)?;
            }
        }

        Ok(())
    }

    /// Removes a record on all nodes. For a per-node type, it removes only this node's record.
    /// Returns the record, or `None` if there was none or the node is not running. Before the
    /// [initial sync](Self::wait_synced), an older record that has yet to arrive is removed when
    /// the sync completes.
    ///
    /// After the sync, removing an absent key writes nothing. So another node's earlier write that
    /// is still in flight survives. [`Map::remove`](crate::Map::remove) has no such race.
    ///
    /// With a backend's name as the key, this also removes drain orders given through
    /// [`lb::Drains`](lb/drain/struct.Drains.html).
    ///
    /// # Errors
    /// - The errors of [`broadcast`](Self::broadcast) for an invalid or disabled type, and for an
    ///   invalid key.
    /// - [`Error::Forbidden`] if roles are enforced, and this node does not have the grant for the
    ///   write.
    /// - [`Error::WrongKind`] if the call names a shared type, but the record exists under a
    ///   per-node type of that name, or the reverse. A plain name means a shared type, unless it is
    ///   one of the constants of [`StateType`].
    pub fn remove(
        &self,
        state_type: impl Into<StateType>,
        key: impl AsRef<str>,
    ) -> Result<Option<SyncableState>, Error> {
        let state_type = state_type.into();
        let key = key.as_ref();
        self.check_key(&state_type, key)?;
        self.check_grant(&state_type)?;
        self.check_kind_of_record(&state_type, key)?;

        let removed = self.remove_checked(&state_type, key);
        if removed.is_some() || state_type != StateType::DRAIN {
            return Ok(removed);
        }

        // The key may name a backend, whose drain orders have keys of their own.
        let mut last_removed = None;
        for order in self.states(&state_type) {
            if !drain_key::is_order_for(key, &order.key) {
                continue;
            }

            if let Some(removed) = self.remove_checked(&state_type, &order.key) {
                last_removed = Some(removed);
            }
        }

        Ok(last_removed)
    }

    /// Removes a record whose type and key have passed their checks.
    fn remove_checked(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.driver()
            .command(|protocol, now| protocol.remove_or_defer(state_type, key, now))
            .flatten()
    }

    /// Returns the current record under `key`. For a per-node type, that is this node's record.
    #[must_use]
    pub fn get(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        let (record, other_kind) = self.read(|core| {
            let record = core.get(state_type, key);
            let other_kind = core.type_of_other_kind(state_type);
            (record, other_kind)
        });

        self.warn_wrong_kind(other_kind);
        record
    }

    /// Returns the number of stored records of each type. For per-node types this includes the
    /// records of dead nodes.
    ///
    /// # Examples
    /// ```
    /// # fn show(cluster: &phalanx::Cluster) {
    /// for (state_type, records) in cluster.state_types() {
    ///     println!("{state_type}: {records}");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn state_types(&self) -> BTreeMap<StateType, usize> {
        self.read(Core::state_types)
    }

    /// Returns all live records of a type, from every node, in no particular order.
    ///
    /// The result is not a snapshot, because it is read page by page. [`for_each`](Self::for_each)
    /// reads the same way, without keeping all records in memory.
    #[must_use]
    pub fn states(&self, state_type: &StateType) -> Vec<SyncableState> {
        let mut states = Vec::new();
        self.for_each(state_type, |record| states.push(record));
        states
    }

    /// Calls `visit` with each live record of a type, from every node, in no particular order.
    ///
    /// Records are copied page by page while the protocol continues. A record that exists
    /// throughout is visited once, with its old or new value if it changes. `visit` runs outside
    /// all locks and may use this handle.
    ///
    /// # Examples
    /// ```
    /// # fn count(cluster: &phalanx::Cluster) -> usize {
    /// let mut flows = 0;
    /// cluster.for_each(&phalanx::state::StateType::CONNTRACK, |_| flows += 1);
    /// # flows
    /// # }
    /// ```
    pub fn for_each(&self, state_type: &StateType, visit: impl FnMut(SyncableState)) {
        self.records(state_type).for_each(visit);
    }

    /// The records that [`for_each`](Self::for_each) visits. Each page is read when it is reached.
    pub(crate) fn records(&self, state_type: &StateType) -> impl Iterator<Item = SyncableState> {
        let other_kind = self.read(|core| core.type_of_other_kind(state_type));
        self.warn_wrong_kind(other_kind);

        let mut cursor = Some(0);
        let pages = std::iter::from_fn(move || {
            let start = cursor?;
            let (page, next_start) = self.read(|core| core.visible_page(state_type, start));
            cursor = next_start;
            Some(page)
        });
        pages.flatten()
    }

    /// Returns a stream of a type's existing records, each as a `Put`, followed by every change in
    /// order.
    ///
    /// Existing records are read page by page as the stream is polled. A record that changes
    /// meanwhile appears with the value that it has when its page is read; one that disappears may
    /// appear only as `Removed` or `Expired`. Folding the stream gives the same result as
    /// [`states`](Self::states).
    ///
    /// While 1,024 changes or 16 MiB wait, further ones are merged by key. A slow reader then skips versions,
    /// but still gets the newest state of each key, removals included. Once it has caught up,
    /// `Lagged` says how many changes it has skipped. Its copy is correct at that point, so it
    /// should just read on. A stream that nobody reads can grow to a copy of the type.
    ///
    /// The stream lasts across restarts, and ends when the last handle is dropped. Each restart
    /// yields all records again, and after its sync a `Removed` for each record that has vanished
    /// meanwhile.
    ///
    /// # Examples
    /// ```
    /// use futures_util::StreamExt;
    /// use phalanx::state::StateChange;
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::with_identity(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// let mut changes = cluster.watch(&"routes".into());
    /// cluster.broadcast("routes", "/api", "backend-7")?;
    /// match changes.next().await {
    ///     Some(StateChange::Put { new, old: None }) => assert_eq!(new.key, "/api"),
    ///     other => panic!("{other:?}"),
    /// }
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn watch(&self, state_type: &StateType) -> StateStream {
        let other_kind = self.read(|core| core.type_of_other_kind(state_type));
        self.warn_wrong_kind(other_kind);

        self.driver().watch(state_type)
    }

    /// Registers a provider for the type that it [names](StateProvider::provider_type), before or
    /// after `start`.
    ///
    /// The provider first receives the known records of its type. They include this node's own
    /// records, unless the provider has them already. The node then reads the provider's records.
    /// All calls run on the provider's own thread.
    ///
    /// # Errors
    /// - [`Error::ProviderExists`] if the type has a provider.
    /// - [`Error::InvalidStateType`] unless the type's name has 1 to 64 bytes without control
    ///   characters.
    pub fn register_provider(&self, provider: Arc<dyn StateProvider>) -> Result<(), Error> {
        self.driver().register_provider(provider, check_type)
    }

    /// Removes a type's provider, and returns whether there was one. A call that is in progress
    /// still completes.
    #[expect(
        clippy::must_use_candidate,
        reason = "most callers do not ask whether there was one"
    )]
    pub fn unregister_provider(&self, state_type: &StateType) -> bool {
        self.driver().unregister_provider(state_type)
    }

    /// Turns the sharing of `HEALTH`, `CIRCUIT_BREAKER`, `DRAIN` or `CONNTRACK` on or off, like the
    /// `sync-*` settings. Returns whether anything changed, in which case an event is published.
    /// The setting lasts across restarts.
    ///
    /// Turning a type off withdraws this node's per-node records everywhere and drops the local
    /// copies; peers keep its drain orders and flows. Turning it on fetches the records from the
    /// peers and delivers them to the provider again.
    ///
    /// # Errors
    /// Returns [`Error::NotSwitchable`] for any other type.
    ///
    /// # Examples
    /// ```
    /// use phalanx::state::StateType;
    /// let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// assert!(cluster.set_sync(&StateType::HEALTH, false)?);
    /// assert!(!cluster.config().sync_health);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn set_sync(&self, state_type: &StateType, on: bool) -> Result<bool, Error> {
        self.driver().set_sync(state_type, on)
    }

    /// Returns a version greater than any that this handle has written or seen, even while stopped.
    /// Versions never lag the wall clock, so they also exceed those of earlier processes. They stay
    /// below 2^53, to fit a JSON number.
    ///
    /// A peer's version that is over a day ahead of the wall clock is ignored here. A new write to
    /// that key still replaces the peer's record, because its version is raised above the peer's.
    #[must_use]
    pub fn next_version(&self) -> u64 {
        self.driver().next_version()
    }

    /// Validates a write, and encodes its value.
    pub(crate) fn prepare_write(
        &self,
        state_type: StateType,
        key: String,
        value: &(impl Serialize + ?Sized),
    ) -> Result<(StateType, String, Value), Error> {
        self.check_key(&state_type, &key)?;
        self.check_kind(&state_type)?;

        // Encoding runs the caller's code, so it happens before any lock is taken.
        let value = Value::encode(value)?;
        self.driver().check_for_table(&state_type, &key, &value)?;
        Ok((state_type, key, value))
    }

    fn check_key(&self, state_type: &StateType, key: &str) -> Result<(), Error> {
        check_type(state_type)?;
        if let Some(config_key) = self.driver().disabling_key(state_type) {
            return Err(Error::TypeDisabled {
                state_type: state_type.to_string(),
                key: config_key,
            });
        }

        limits::check_key(key)
    }
}
