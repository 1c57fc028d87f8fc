//! `Cluster`, the public handle of a node. Validates arguments and delegates to the driver.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use serde::Serialize;

use crate::{
    ClusterEvent, ClusterView, Config, ConfigFault, Error, EventStream, Explanation, Holders, Identity,
    NodeId, NodeInfo, NodeStatus, Options, SeedSource, Spread, Started, StateProvider, StateStream,
    StateType, Stats, Status, Subscription, SyncableState, Synced, Updated, Value, WriteOptions,
    config::Seed,
    driver::{Core, Driver, FEED_LEN_MAX},
    lb::value,
    util::shown,
    wire::limits,
};

/// A handle to one node of a cluster. Clones are cheap and refer to the same node.
///
/// Methods can be called from any thread and never panic. Only starting the node needs a tokio runtime. Methods that
/// are not `async` never wait for the network.
///
/// Dropping the last handle without [`stop`](Self::stop) closes the socket, which peers see as a crash. A callback or
/// provider that holds a clone keeps the node alive.
#[derive(Clone)]
pub struct Cluster(Arc<Handle>);

/// Ends the node on drop.
struct Handle(Arc<Driver>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("node_id", &self.node_id())
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

/// Lifecycle.
impl Cluster {
    /// Creates a stopped node. Reads the certificate files if `tls` names them, and does no other I/O.
    ///
    /// # Errors
    /// [`Error::Config`] with every fault of the configuration and of the certificate files.
    ///
    /// # Examples
    /// ```
    /// let mut config = phalanx::Config::default();
    /// config.ping_interval = std::time::Duration::ZERO;
    /// config.gossip_fanout = 0;
    /// let error = phalanx::Cluster::new(config).unwrap_err().to_string();
    /// assert!(error.contains("ping-interval-ms") && error.contains("gossip-fanout"));
    /// ```
    pub fn new(config: Config) -> Result<Self, Error> {
        Ok(Self(Arc::new(Handle(Driver::new(config)?))))
    }

    pub(crate) fn driver(&self) -> &Arc<Driver> {
        &self.0.0
    }

    /// Binds the socket and joins through the seeds. Returns once a peer is connected, all seeds have failed, or 2 s
    /// have passed. Seeds that do not answer are retried in the background indefinitely.
    ///
    /// No thread for a callback, provider, handler or table exists before the first call, so a program that forks must
    /// do so earlier. Callbacks and tables get their threads even if `enabled` is false.
    ///
    /// Returns `None` if `enabled` is false or the node is already starting or running. A stopped node can be started
    /// again: it keeps its subscriptions, providers and tags, and fetches the state from its peers. Dropping the future
    /// cancels the start, and frees the port at once.
    ///
    /// # Errors
    /// [`Error::NoRuntime`] outside a tokio runtime with I/O and timers; [`Error::Bind`]; [`Error::Identity`] if the
    /// certificate is not currently valid; [`Error::DuplicateNodeId`] if a seed knows a live process with this id;
    /// [`Error::NoThread`]; [`Error::StoppedWhileStarting`]. After any error the node is stopped.
    ///
    /// tokio reveals that a runtime lacks I/O or timers only by a panic. `start` catches it, but the program's panic
    /// hook sees it first. With a hook that exits, or with `panic = "abort"`, such a runtime ends the process.
    pub async fn start(&self) -> Result<Option<Started>, Error> {
        self.driver().start().await
    }

    /// Like [`start`](Self::start), with graceful upgrades: takes the node over from the process that runs it, if any,
    /// and hands it to the next process that calls this with the same `socket`. The new process uses the same
    /// certificate and, if `bind-port` is the same or 0, the same port. Peers see a restart, never a leave or a death.
    ///
    /// `socket` is the path of a Unix socket that only the processes' user can open. The old process passes on all
    /// state, so no write is lost. It then refuses writes as if stopped, while reads and [tables](crate::lb) keep the
    /// last state so that it can finish its requests. It receives
    /// [`EventKind::ClusterHandedOver`](crate::EventKind::ClusterHandedOver) and should call [`stop`](Self::stop)
    /// before it exits. If the new process fails to start, the old one resumes.
    ///
    /// # Errors
    /// The errors of [`start`](Self::start); [`Error::System`] if the socket cannot be opened or the old process
    /// refuses.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn run(config: phalanx::Config) -> Result<(), phalanx::Error> {
    /// let cluster = phalanx::Cluster::new(config)?;
    /// cluster.take_over("/run/lb/phalanx.upgrade").await?; // in every version of the program, in place of `start`
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(unix)]
    pub async fn take_over(&self, socket: impl Into<std::path::PathBuf>) -> Result<Option<Started>, Error> {
        self.driver().upgrade(socket.into()).await
    }

    /// Announces the leave, flushes pending broadcasts and closes every connection. Takes at most about 4 s.
    ///
    /// Idempotent: every call returns once the node has stopped. The stop continues if the future is dropped, and can
    /// be awaited on any executor.
    ///
    /// # Errors
    /// Currently never fails.
    pub async fn stop(&self) -> Result<(), Error> {
        self.driver().stop().await;
        Ok(())
    }

    /// Whether the node is running: true from the `ClusterStarted` event, before `start` returns, until `stop` is
    /// called.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.status() == Status::Running
    }

    /// The node's lifecycle status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.driver().status()
    }

    /// Contacts additional seeds once, in the format of [`Config::seeds`]. Returns how many admitted this node;
    /// failures are logged.
    ///
    /// # Errors
    /// [`Error::Config`] with every invalid address; [`Error::NotRunning`].
    pub async fn join(&self, addresses: &[String]) -> Result<usize, Error> {
        let mut faults = Vec::new();
        let mut seeds = Vec::new();
        for address in addresses {
            match Seed::parse(address) {
                Ok(seed) => seeds.push(seed),
                Err((fault, remedy)) => {
                    faults.push(ConfigFault::new("address", shown::quoted(address), fault, remedy));
                }
            }
        }
        if !faults.is_empty() {
            return Err(Error::Config { faults });
        }
        self.driver().join(seeds).await
    }

    /// Adds a source of seeds to the configured ones. It takes effect at once and lasts across restarts.
    pub fn add_seed_source(&self, source: Arc<dyn SeedSource>) {
        self.driver().add_seed_source(source);
    }

    /// Waits until this node has the state that two peers (one, in a cluster of two) had when it joined.
    ///
    /// The first node of a cluster is synced after about three seconds if it has no seeds but itself, remembers no
    /// peers and has not been contacted. A node whose seeds do not answer never assumes that it is the first.
    ///
    /// Use this as a load balancer's readiness check. A `limit` of zero checks without waiting.
    ///
    /// # Errors
    /// [`Error::Timeout`] after `limit`; [`Error::NotRunning`] if the node is not running or stops meanwhile.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// # use phalanx::{Authority, Cluster, Config, NodeId};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// let synced = cluster.wait_synced(Duration::from_secs(10)).await?;
    /// assert_eq!(synced.peers, 0); // the first of a cluster has nobody to wait for
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub async fn wait_synced(&self, limit: Duration) -> Result<Synced, Error> {
        self.driver().wait_synced(limit).await
    }

    /// Replaces the certificate, trust roots and revocation lists without a restart.
    ///
    /// New handshakes use them at once, and peers that fail verification are disconnected. A trusted CA's current list
    /// is kept if `identity` has none. This node's signed records ([`Config::sign`]) are signed and sent again, with
    /// unchanged versions.
    ///
    /// # Errors
    /// [`Error::Identity`] if the identity names another node, is not currently valid, or has an older revocation list
    /// than the previous one. The old identity stays in use, and an event reports the failure.
    ///
    /// # Examples
    /// ```
    /// use phalanx::Identity;
    /// # fn renewed(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
    /// cluster.reload_identity(Identity::from_pem_files("ca.pem", "cert.pem", "key.pem")?)?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn reload_identity(&self, identity: Identity) -> Result<(), Error> {
        self.driver().reload_identity(identity)
    }
}

/// Membership. A node that is not running knows no members.
impl Cluster {
    /// This node's id: from the configuration or the certificate, or else a UUID generated with the handle.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.driver().node_id()
    }

    /// This node as its peers see it. While stopped, it has its configured values and the status `Left`.
    #[must_use]
    pub fn local_node(&self) -> NodeInfo {
        self.driver().local_node()
    }

    /// Every known node; dead and left ones until they are forgotten.
    #[must_use]
    pub fn all_nodes(&self) -> BTreeMap<NodeId, NodeInfo> {
        self.read(Core::nodes)
    }

    /// The nodes believed alive, this one included. Suspected ones are not among them.
    #[must_use]
    pub fn alive_nodes(&self) -> BTreeSet<NodeId> {
        self.read(Core::alive)
    }

    /// The alive nodes in one zone ([`Config::zone`]).
    #[must_use]
    pub fn alive_nodes_in(&self, zone: &str) -> BTreeSet<NodeId> {
        self.read(|protocol| protocol.alive_in(zone))
    }

    /// Whether this node is connected to its cluster or cut off from most of it. While isolated, a program can keep
    /// using its state but should be slower to act on it. A stopped node reports `Connected`.
    ///
    /// # Examples
    /// ```
    /// # fn example(cluster: &phalanx::Cluster) {
    /// if let phalanx::ClusterView::Isolated(since) = cluster.view() {
    ///     println!("cut off since {since:?}: peers' health reports may be stale");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn view(&self) -> ClusterView {
        self.read(Core::view)
    }

    /// How many nodes are believed alive, this one included.
    #[must_use]
    pub fn cluster_size(&self) -> usize {
        self.read(|protocol| protocol.alive().len())
    }

    /// Whether a node is known and believed alive.
    #[must_use]
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.has_status(node, NodeStatus::Alive)
    }

    /// Whether a node is suspected of having died.
    #[must_use]
    pub fn is_suspected(&self, node: &NodeId) -> bool {
        self.has_status(node, NodeStatus::Suspect)
    }

    /// Whether a node has been declared dead. A node that left is not dead.
    #[must_use]
    pub fn is_dead(&self, node: &NodeId) -> bool {
        self.has_status(node, NodeStatus::Dead)
    }

    /// Explains a node's status. Returns `None` for an unknown node.
    ///
    /// # Examples
    /// ```
    /// # fn show(cluster: &phalanx::Cluster) {
    /// for node in cluster.all_nodes().into_keys().filter(|node| !cluster.is_alive(node)) {
    ///     if let Some(why) = cluster.explain(&node) {
    ///         println!("{why}"); // who suspects it, when it was last heard, how its connection ended
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn explain(&self, node: &NodeId) -> Option<Explanation> {
        self.driver().explain(node)
    }

    /// Removes a node from every member list until it rejoins. It must be dead, have left, or be in an unreachable
    /// zone.
    ///
    /// # Errors
    /// [`Error::NotForgettable`] if it is none of these; [`Error::NotRunning`].
    pub fn forget(&self, node: &NodeId) -> Result<(), Error> {
        self.driver().command(|protocol, now| protocol.forget(node, now)).ok_or(Error::NotRunning)?
    }

    /// Replaces this node's tags and announces them, at the next start if the node is stopped.
    ///
    /// # Errors
    /// [`Error::TooLarge`] over 64 tags or 4 KiB in all, or if a tag has no name.
    pub fn set_tags(&self, tags: BTreeMap<String, String>) -> Result<(), Error> {
        limits::check_tags(&tags)?;
        self.driver().set_tags(tags);
        Ok(())
    }

    fn has_status(&self, node: &NodeId, status: NodeStatus) -> bool {
        self.driver().read(|protocol| protocol.node(node).is_some_and(|node| node.status == status))
            == Some(true)
    }

    fn read<R: Default>(&self, read: impl FnOnce(&Core) -> R) -> R {
        self.driver().read(read).unwrap_or_default()
    }
}

/// Shared state.
impl Cluster {
    /// Writes a record with the next version and starts to spread it. Returns it, or `None` if the node is not running.
    ///
    /// If `value`'s `Serialize` panics, the panic reaches the caller and nothing is written.
    ///
    /// # Errors
    /// [`Error::InvalidStateType`] unless the type's name has 1 to 64 bytes without control characters;
    /// [`Error::TypeDisabled`]; [`Error::InvalidKey`] unless the key has 1 to 512 bytes; those of
    /// [`Value::encode`]; [`Error::Unreadable`] if this node has a [table](crate::lb) and no provider for the type, and
    /// the table cannot read the value; [`Error::TooManyTypes`] if its type would be the 257th; [`Error::Overloaded`] if
    /// more than 16 MiB wait to be spread (12 MiB for `conntrack`).
    ///
    /// # Examples
    /// ```
    /// use phalanx::StateType;
    /// # use phalanx::{Authority, Cluster, Config, NodeId};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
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
        self.broadcast_with(state_type, key, value, Options::default())
    }

    /// Like [`broadcast`](Self::broadcast), with a time to live or priority over other records.
    ///
    /// # Errors
    /// The errors of [`broadcast`](Self::broadcast), except that an urgent record never fails with `Overloaded`.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use phalanx::Options;
    /// # use phalanx::{Authority, Cluster, Config, NodeId};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// // Gone everywhere in half a minute, unless written again.
    /// let lease = Options { ttl: Some(Duration::from_secs(30)), ..Options::default() };
    /// cluster.broadcast_with("leases", "job-1", "lb-1", lease)?;
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn broadcast_with(
        &self,
        state_type: impl Into<StateType>,
        key: impl Into<String>,
        value: &(impl Serialize + ?Sized),
        options: Options,
    ) -> Result<Option<SyncableState>, Error> {
        let (state_type, key, value) = self.checked(state_type.into(), key.into(), value)?;
        self.write_checked(&state_type, &key, value, options)
    }

    /// Writes a record whose type and key have passed their checks, whether or not a table can read its value.
    pub(crate) fn write_checked(
        &self,
        state_type: &StateType,
        key: &str,
        value: Value,
        options: Options,
    ) -> Result<Option<SyncableState>, Error> {
        self.driver()
            .command(|protocol, now| protocol.broadcast(state_type, key, value, options, now))
            .transpose()
    }

    /// Like [`broadcast_with`](Self::broadcast_with), with options that later versions can extend.
    ///
    /// # Errors
    /// The errors of [`broadcast`](Self::broadcast).
    ///
    /// # Examples
    /// ```
    /// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// cluster.write("routes", "/api", "backend-7", phalanx::WriteOptions::new().urgent())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn write(
        &self,
        state_type: impl Into<StateType>,
        key: impl Into<String>,
        value: &(impl Serialize + ?Sized),
        options: impl Into<WriteOptions>,
    ) -> Result<Option<SyncableState>, Error> {
        let WriteOptions { base } = options.into();
        self.broadcast_with(state_type, key, value, base)
    }

    /// Like [`broadcast`](Self::broadcast), then waits up to `limit` for every alive node that shares the type to
    /// acknowledge the record. Returns which did and which did not; a timeout is not an error.
    ///
    /// A node that has just started and not found its cluster yet lists itself as missing: it may have peers, and a
    /// record that only it stores would be lost with it.
    ///
    /// # Errors
    /// The errors of [`broadcast`](Self::broadcast); [`Error::NotRunning`], also if the node stops during the wait, in
    /// which case the record has been written.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// # use phalanx::{Authority, Cluster, Config, NodeId};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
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
        limit: Duration,
    ) -> Result<Spread, Error> {
        let (state_type, key, value) = self.checked(state_type.into(), key.into(), value)?;
        self.driver().broadcast_confirmed(&state_type, &key, value, limit).await
    }

    /// Asks every alive node that shares the type whether it stores the record under `key`, until all do or `limit` is
    /// over. For a per-node type this means the local node's record. If there is no such record, all lack it.
    ///
    /// # Errors
    /// [`Error::NotRunning`], also during the wait; the type and key errors of [`broadcast`](Self::broadcast).
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use phalanx::Options;
    /// # use phalanx::{Authority, Cluster, Config, NodeId};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// let urgent = Options { urgent: true, ..Options::default() };
    /// cluster.broadcast_with("routes", "/api", "backend-7", urgent)?;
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
        limit: Duration,
    ) -> Result<Holders, Error> {
        let (state_type, key) = (state_type.into(), key.as_ref());
        self.check_key(&state_type, key)?;
        self.driver().holders(&state_type, key, limit).await
    }

    /// Writes a batch of records with the versions that they carry; an older version loses to a stored newer one.
    /// Returns how many were accepted, or 0 if the node is not running.
    ///
    /// A shared record older than `tombstone-ttl-ms` may have been deleted since. It is written only after the
    /// [initial sync](Self::wait_synced), and not at all if the cluster lacks its key and has forgotten deletions of its
    /// type. The age is that of a version from [`next_version`](Self::next_version), otherwise that of the timestamp.
    ///
    /// # Errors
    /// [`Error::ForeignSource`] if a record's source is another node; [`Error::VersionTooHigh`] if a version is too far
    /// ahead of the wall clock; the errors of [`broadcast`](Self::broadcast). After an error nothing was written.
    /// Batches over 4,096 records are written in slices, so other writes may interleave.
    ///
    /// # Examples
    /// ```
    /// use phalanx::{SyncableState, Value};
    /// # use phalanx::{Authority, Cluster, Config, NodeId};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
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
        self.check_many(&states)?;
        self.driver().broadcast_many(states)
    }

    /// Like [`broadcast_many`](Self::broadcast_many), with backpressure: waits for space instead of returning
    /// [`Error::Overloaded`], then until every record has been passed to the network. Returns how many were accepted.
    /// To learn which nodes have a record, use [`holders`](Self::holders).
    ///
    /// Writes slices of 512, so other writes may interleave. Dropping the future skips the slices not yet written.
    ///
    /// # Errors
    /// [`Error::Timeout`] after `limit`, with the number written; [`Error::NotRunning`], also during the wait; before
    /// anything is written, the errors of [`broadcast_many`](Self::broadcast_many) except `Overloaded`.
    pub async fn broadcast_many_flushed(
        &self,
        states: Vec<SyncableState>,
        limit: Duration,
    ) -> Result<usize, Error> {
        self.check_many(&states)?;
        self.driver().broadcast_many_flushed(states, limit).await
    }

    fn check_many(&self, states: &[SyncableState]) -> Result<(), Error> {
        let node_id = self.node_id();
        for (index, record) in states.iter().enumerate() {
            self.check_key(&record.state_type, &record.key)?;
            if record.source_node != node_id {
                let (key, source_node) = (record.key.clone(), record.source_node.clone());
                return Err(Error::ForeignSource { index, key, source_node, node_id });
            }
            if !record.deleted {
                self.check_value(&record.state_type, &record.key, &record.value)?;
            }
        }
        Ok(())
    }

    /// Removes a record on all nodes; for a per-node type, the local node's record. Returns it, or `None` if there was
    /// none or the node is not running. Before the [initial sync](Self::wait_synced), an older record that has yet to
    /// arrive is removed when the sync completes.
    ///
    /// With a backend's name as the key, this also removes drain orders given through
    /// [`lb::Drains`](crate::lb::Drains).
    ///
    /// # Errors
    /// The type and key errors of [`broadcast`](Self::broadcast).
    pub fn remove(
        &self,
        state_type: impl Into<StateType>,
        key: impl AsRef<str>,
    ) -> Result<Option<SyncableState>, Error> {
        let (state_type, key) = (state_type.into(), key.as_ref());
        self.check_key(&state_type, key)?;
        let remove = |key: &str| {
            self.driver().command(|protocol, now| protocol.remove_or_defer(&state_type, key, now)).flatten()
        };
        let removed = remove(key);
        if removed.is_some() || state_type != StateType::DRAIN {
            return Ok(removed);
        }
        let orders =
            self.states(&state_type).into_iter().filter(|order| value::is_order_for(key, &order.key));
        Ok(orders.filter_map(|order| remove(&order.key)).last())
    }

    /// The current record under `key`; for a per-node type, the local node's record.
    #[must_use]
    pub fn get(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.read(|protocol| protocol.get(state_type, key))
    }

    /// The number of stored records of each type. For per-node types this includes the records of dead nodes.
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

    /// All live records of a type, from every node, in no particular order.
    ///
    /// The result is not a snapshot: see [`for_each`](Self::for_each), which also avoids copying all records at once.
    #[must_use]
    pub fn states(&self, state_type: &StateType) -> Vec<SyncableState> {
        let mut states = Vec::new();
        self.for_each(state_type, |record| states.push(record));
        states
    }

    /// Calls `visit` with each live record of a type, from every node, in no particular order.
    ///
    /// Records are copied page by page while the protocol continues. A record that exists throughout is visited once,
    /// with its old or new value if it changes. `visit` runs outside all locks and may use this handle.
    ///
    /// # Examples
    /// ```
    /// # fn count(cluster: &phalanx::Cluster) -> usize {
    /// let mut flows = 0;
    /// cluster.for_each(&phalanx::StateType::CONNTRACK, |_| flows += 1);
    /// # flows
    /// # }
    /// ```
    pub fn for_each(&self, state_type: &StateType, mut visit: impl FnMut(SyncableState)) {
        let mut next = Some(0);
        while let Some(first) = next {
            let (page, rest) = self.read(|protocol| protocol.states_from(state_type, first));
            page.into_iter().for_each(&mut visit);
            next = rest;
        }
    }

    /// Returns a stream of a type's existing records, each as a `Put`, followed by every change in order.
    ///
    /// Existing records are read page by page as the stream is polled. A record that changes meanwhile appears with the
    /// value that it has when its page is read; one that disappears may appear only as `Removed` or `Expired`. Folding
    /// the stream gives the same result as [`states`](Self::states).
    ///
    /// Up to 1,024 changes are buffered. A slower reader gets `Lagged` and should call `watch` again. The stream lasts
    /// across restarts, each of which yields all records again, and ends when the last handle is dropped.
    ///
    /// # Examples
    /// ```
    /// use futures_util::StreamExt;
    /// use phalanx::StateChange;
    /// # use phalanx::{Authority, Cluster, Config, NodeId};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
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
        self.driver().watch(state_type, FEED_LEN_MAX)
    }

    /// Turns the sharing of `HEALTH`, `CIRCUIT_BREAKER`, `DRAIN` or `CONNTRACK` on or off, like the `sync-*` settings.
    /// Returns whether anything changed, in which case an event is published. Lasts across restarts.
    ///
    /// Turning a type off withdraws this node's observations everywhere and drops the local copies; peers keep its
    /// drain orders and flows. Turning it on fetches the records from the peers and delivers them to the provider
    /// again.
    ///
    /// # Errors
    /// [`Error::NotSwitchable`] for any other type.
    ///
    /// # Examples
    /// ```
    /// use phalanx::StateType;
    /// let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// assert!(cluster.set_sync(&StateType::HEALTH, false)?);
    /// assert!(!cluster.config().sync_health);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn set_sync(&self, state_type: &StateType, on: bool) -> Result<bool, Error> {
        self.driver().set_sync(state_type, on)
    }

    /// Returns a version greater than any that this handle has written or seen, even while stopped. Versions never lag
    /// the wall clock, so they also exceed those of earlier processes. They stay below 2^53, to fit a JSON number.
    ///
    /// A peer's version that is over a day ahead of the wall clock is ignored here. A record with a fresh version still
    /// replaces it, and gets a greater version for that.
    #[must_use]
    pub fn next_version(&self) -> u64 {
        self.driver().next_version()
    }

    fn checked(
        &self,
        state_type: StateType,
        key: String,
        value: &(impl Serialize + ?Sized),
    ) -> Result<(StateType, String, Value), Error> {
        self.check_key(&state_type, &key)?;
        // Before any lock: it runs the caller's code.
        let value = Value::encode(value)?;
        self.check_value(&state_type, &key, &value)?;
        Ok((state_type, key, value))
    }

    /// Refuses a value that a table attached to this node could not read. Without a table, or with a provider of its
    /// own, the program decides on the format.
    fn check_value(&self, state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
        if !self.driver().has_table(state_type) || self.driver().has_provider(state_type) {
            return Ok(());
        }
        value::check(state_type, key, value)
    }

    fn check_key(&self, state_type: &StateType, key: &str) -> Result<(), Error> {
        check_type(state_type)?;
        if let Some(switch) = self.driver().switch_off(state_type) {
            return Err(Error::TypeDisabled { state_type: state_type.to_string(), key: switch });
        }
        if key.is_empty() || key.len() > limits::KEY_LEN_MAX {
            return Err(Error::InvalidKey { size: key.len(), limit: limits::KEY_LEN_MAX });
        }
        Ok(())
    }
}

fn check_type(state_type: &StateType) -> Result<(), Error> {
    let name = state_type.as_str();
    let fault = if name.is_empty() {
        "it is empty".into()
    } else if name.len() > limits::TYPE_LEN_MAX {
        format!("it has {} bytes", name.len())
    } else if let Some(control) = name.chars().find(|character| character.is_control()) {
        format!("{control:?} is a control character")
    } else {
        return Ok(());
    };
    Err(Error::InvalidStateType { name: shown::beginning(name, limits::TYPE_LEN_MAX), fault })
}

/// Providers, events, statistics and configuration.
impl Cluster {
    /// Registers a provider for the type with its name, before or after `start`.
    ///
    /// The provider first receives the known records of its type, including this node's own unless it has them, and is
    /// then asked for its records. It is called on its own thread.
    ///
    /// # Errors
    /// [`Error::ProviderExists`] if the type has a provider; [`Error::InvalidStateType`].
    pub fn register_provider(&self, provider: Arc<dyn StateProvider>) -> Result<(), Error> {
        self.driver().register_provider(provider, check_type)
    }

    /// Removes a type's provider; a call in progress still completes. Returns whether there was one.
    #[expect(clippy::must_use_candidate, reason = "most callers do not ask whether there was one")]
    pub fn unregister_provider(&self, state_type: &StateType) -> bool {
        self.driver().unregister_provider(state_type)
    }

    /// Calls `callback` with every event, in order, on its own thread, so blocking or panicking affects nothing else.
    /// Up to 1,024 events are buffered; further ones are dropped and reported by a `Lagged` event. Events from before
    /// the first [`start`](Self::start) are delivered at that start.
    ///
    /// The callback may call any method, including [`Subscription::unsubscribe`]. It stays subscribed across restarts.
    ///
    /// # Examples
    /// ```
    /// let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// let subscription = cluster.subscribe(|event| println!("{event}"));
    /// subscription.unsubscribe();
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn subscribe(&self, callback: impl Fn(&ClusterEvent) + Send + Sync + 'static) -> Subscription {
        self.driver().subscribe(Box::new(callback))
    }

    /// Returns a stream of all future events. Up to 1,024 are buffered; a slower reader gets `Lagged` with the number
    /// dropped. Ends when the last handle is dropped.
    ///
    /// # Examples
    /// ```
    /// use futures_util::StreamExt;
    /// use phalanx::EventKind;
    /// # async fn follow(cluster: &phalanx::Cluster) {
    /// let mut events = cluster.events();
    /// while let Some(event) = events.next().await {
    ///     if event.kind == EventKind::NodeDead {
    ///         println!("{event}"); // which node, and why it was declared dead
    ///     }
    /// }
    /// # }
    /// ```
    pub fn events(&self) -> EventStream {
        self.driver().events()
    }

    /// Returns the node's statistics, which can be serialised with serde.
    ///
    /// # Examples
    /// ```
    /// let stats = phalanx::Cluster::new(phalanx::Config::default())?.stats();
    /// assert_eq!((stats.membership.alive_count, stats.gossip.counters.records_forged), (0, 0));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.driver().stats()
    }

    /// Updates the [`metrics`](crate::metrics) recorder now, for instance before a scrape. A running node also does so
    /// every 5 seconds.
    #[cfg(feature = "metrics")]
    pub fn report_metrics(&self) {
        self.driver().report_metrics();
    }

    /// The current configuration. Neither its `Debug` output nor its serialised form contains a secret.
    #[must_use]
    pub fn config(&self) -> Config {
        self.driver().config()
    }

    /// Applies a new configuration, entirely or not at all, now and for later starts. Returns the changes.
    ///
    /// The node id can never change. `enabled`, `bind-address`, `bind-port`, `state-dir`, `zone`, `sign`, `sign-types`
    /// and `tls.shared-certificate` can change only while the node is stopped. Every setting is replaced, including
    /// tags from [`set_tags`](Self::set_tags), so start from [`config`](Self::config) to change only a few.
    ///
    /// Certificate files are read again, and a new identity is applied as by
    /// [`reload_identity`](Self::reload_identity). If the configured identity is unchanged, the one in use stays, even
    /// if it was reloaded since.
    ///
    /// # Errors
    /// [`Error::Config`] with every fault, as from [`new`](Self::new); [`Error::NeedsRestart`] with every change that
    /// requires a stop; the errors of `reload_identity`.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// let mut config = cluster.config();
    /// config.gossip_interval = Duration::from_millis(50);
    /// config.seeds = vec!["lb-3.example:7946".into()];
    /// for change in cluster.update_config(config)?.changes {
    ///     println!("{change}"); // gossip-interval-ms: 200 to 50
    /// }
    /// assert_eq!(cluster.config().gossip_interval, Duration::from_millis(50));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn update_config(&self, config: Config) -> Result<Updated, Error> {
        self.driver().update_config(config)
    }
}
