//! `Cluster`, the public handle of a node. Validates arguments and delegates to the driver.

mod direct;
pub(crate) mod doctor;
mod kind_mismatch;
mod maps;
mod roles;
mod state;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

#[cfg(all(feature = "control", unix))]
pub(crate) use crate::wire::limits::check_key;
use crate::{
    ClusterEvent, ClusterView, Config, ConfigFault, Error, EventStream, Explanation, Identity, Membership,
    NodeId, NodeInfo, NodeStatus, SeedSource, Started, StateProvider, StateType, Stats, Status, Subscription,
    Synced, Updated,
    config::Seed,
    driver::{Core, Driver},
    map::OpenMaps,
    util::{log_backoff::Faults, shown},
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
struct Handle {
    driver: Arc<Driver>,
    maps: OpenMaps,
    /// The back-off of `warn_of_kind`.
    wrong_kinds: Mutex<Faults<StateType>>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.driver.abandon();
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
    /// Creates a stopped node. It reads the certificate files or the token that the configuration names, and does no
    /// other I/O.
    ///
    /// # Errors
    /// Returns [`Error::Config`] with every fault of the configuration and of the certificate files.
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
        let driver = Driver::new(config)?;
        Ok(Self(Arc::new(Handle { driver, maps: OpenMaps::default(), wrong_kinds: Mutex::default() })))
    }

    pub(crate) fn driver(&self) -> &Arc<Driver> {
        &self.0.driver
    }

    /// Binds the socket and joins through the seeds. Returns once a peer is connected, all seeds have failed, or 2 s
    /// have passed. Seeds that do not answer are retried in the background indefinitely.
    ///
    /// A node with a [token](Config::token_file) and no certificate enrols first, and an enrolled node renews a certificate
    /// that has expired. That takes ten seconds longer if no issuer answers.
    ///
    /// The threads of callbacks, providers, handlers and tables start with the first call, so a program that forks must
    /// do so before it. Callbacks and tables get their threads even if `enabled` is false.
    ///
    /// Returns `None` if `enabled` is false or the node is already starting or running. A stopped node can be started
    /// again: it keeps its subscriptions, providers and tags, and fetches the state from its peers. Dropping the future
    /// cancels the start, and frees the port at once.
    ///
    /// The runtime must keep running. A runtime with a single thread runs only within `block_on`, and peers declare the
    /// node dead once that has returned.
    ///
    /// # Errors
    /// After any error, the node is stopped.
    ///
    /// - [`Error::NoRuntime`] outside a tokio runtime with I/O and timers.
    /// - [`Error::Bind`] if the socket cannot be opened.
    /// - [`Error::Identity`] if the certificate is not currently valid.
    /// - [`Error::DuplicateNodeId`] if a seed knows a live process with this id.
    /// - [`Error::NoThread`] if a thread cannot be spawned.
    /// - [`Error::StoppedWhileStarting`] if [`stop`](Self::stop) was called meanwhile.
    ///
    /// tokio reveals that a runtime lacks I/O or timers only by a panic. `start` catches it, but the program's panic
    /// hook sees it first. With a hook that exits, or with `panic = "abort"`, such a runtime ends the process.
    pub async fn start(&self) -> Result<Option<Started>, Error> {
        self.driver().start().await
    }

    /// Starts the node in a program that upgrades gracefully. Call it in place of [`start`](Self::start).
    ///
    /// If another process runs the node, this process takes the node over. It later hands the node to the next process
    /// that calls this method with the same `socket`. The new process uses the same certificate and, if `bind-port` is
    /// the same or 0, the same port. Peers see a restart, never a leave or a death.
    ///
    /// `socket` is the path of a Unix socket that only the processes' user can open. The old process passes on all
    /// state and the buckets of rate limits, so no write is lost. It then refuses writes as if stopped, while reads and
    /// [tables](crate::lb) keep the last state so that it can finish its requests. It learns of that from
    /// [`handed_over`](Self::handed_over), and should call [`stop`](Self::stop) before it exits. If the new process fails
    /// to start, the old one resumes.
    ///
    /// If both processes have a [`Fleet`](crate::lb::Fleet), the old process goes on obeying drains, and drains wait
    /// for its open requests. For that it listens at the path of `socket`, followed by `.old-` and six digits. It
    /// learns of no other change, so it keeps its last list of backends and their last health. If it does not count its
    /// requests, drains wait until it calls `stop`. A process of version 0.1.1 or earlier does none of this.
    ///
    /// # Errors
    /// - The errors of [`start`](Self::start).
    /// - [`Error::System`] if the socket cannot be opened or the old process refuses.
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

    /// Waits until another process has [taken the node over](Self::take_over).
    ///
    /// It returns at once if that has happened since the last start. It never returns if the node stops without a
    /// hand-over. The future can be awaited on any executor.
    ///
    /// # Examples
    /// ```
    /// # async fn run(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
    /// cluster.handed_over().await;
    /// // Stop accepting, and finish the open requests.
    /// cluster.stop().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(unix)]
    pub async fn handed_over(&self) {
        self.driver().handed_over().await;
    }

    /// Announces that the node leaves, sends the pending writes, and closes every connection.
    ///
    /// This takes at most about 4 s. A node with [`Limits`](crate::lb::Limits) first sends its peers the buckets that
    /// they lack, which usually adds one round trip, and at most 10 s.
    ///
    /// It is safe to call this more than once, and every call returns once the node has stopped. The stop continues if
    /// the future is dropped, and can be awaited on any executor.
    ///
    /// # Errors
    /// This method currently never fails.
    pub async fn stop(&self) -> Result<(), Error> {
        self.driver().stop().await;
        Ok(())
    }

    /// Returns whether the node is running. That begins with the `ClusterStarted` event, before `start` returns, and
    /// ends when `stop` begins to announce the leave.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.status() == Status::Running
    }

    /// Returns the node's lifecycle status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.driver().status()
    }

    /// Contacts further seeds once, and returns how many of them admitted this node. The addresses have the format of
    /// [`Config::seeds`]. Failures are logged.
    ///
    /// # Errors
    /// - [`Error::Config`] with every invalid address.
    /// - [`Error::NotRunning`] if the node is not running.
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

    /// Waits until this node has the state that two of its peers had when it joined. In a cluster of two nodes, one
    /// peer is enough. If [`Limits`](crate::lb::Limits) were attached before the start, it also waits for the buckets
    /// that it is to keep.
    ///
    /// The first node of a cluster is synced after about three seconds if it has no seeds but itself, remembers no
    /// peers and has not been contacted. A node whose seeds do not answer never assumes that it is the first. After a
    /// [hand-over](Self::take_over), the inherited state is enough if no peer answers for 2 s.
    ///
    /// [`is_synced`](Self::is_synced) checks without waiting, as does a `limit` of zero.
    ///
    /// # Errors
    /// - [`Error::Timeout`] after `limit`.
    /// - [`Error::NotRunning`] if the node is not running or stops meanwhile.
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

    /// Returns whether [`wait_synced`](Self::wait_synced) would succeed at once. Use this as a load balancer's
    /// readiness check.
    ///
    /// A node that is not running is not synced, and neither is one with `enabled = false`.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.driver().has_applied_sync()
    }

    /// Makes this running node an issuer until it stops: it enrols hosts that show a [`Token`](crate::Token), and
    /// renews their certificates. `socket` must receive the packets for the issuer's address. Add
    /// [`Issuer::tag`](crate::Issuer::tag) to the node's tags. Run two issuers, on hosts that take no public traffic.
    ///
    /// Needs the feature `authority`.
    ///
    /// The node needs a revocation list, and a [`Config::state_dir`], where it records the keys that it has certified
    /// for each token.
    ///
    /// # Errors
    /// - [`Error::NotRunning`] if the node is not running.
    /// - [`Error::Identity`] if the node lacks the list or the directory, or if peers would refuse the issuer's
    ///   certificates.
    /// - [`Error::File`] if the directory cannot be written.
    ///
    /// # Examples
    /// ```
    /// use phalanx::{Cluster, Config, NodeId, certs::{Authority, TokenTerms, Validity}};
    ///
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let mut plain = Config::default();
    /// # plain.enabled = true;
    /// # plain.bind_address = [127, 0, 0, 1].into();
    /// # plain.bind_port = 0;
    /// let authority = Authority::generate("edge")?;
    /// let socket = std::net::UdpSocket::bind("127.0.0.1:0")?;
    /// let issuer = authority.create_issuer("fra", &socket.local_addr()?.to_string(), Validity::days(400))?;
    /// let mut config = plain.clone();
    /// config.identity = Some(authority.issue(&NodeId::new("issuer-fra")?)?.with_crl_pem(&authority.crl_pem())?);
    /// config.state_dir = Some(dir.path().join("issuer"));
    /// config.tags.extend([issuer.tag()]);
    /// let node = Cluster::new(config)?;
    /// node.start().await?;
    /// node.serve_issuer(issuer, socket)?;
    ///
    /// // A new host needs a token, and a place for its files.
    /// let token = authority.create_token(&TokenTerms::for_node(NodeId::new("lb-4")?))?;
    /// token.write_to(dir.path().join("token"))?;
    /// let mut config = plain.clone();
    /// config.token_file = Some(dir.path().join("token"));
    /// config.state_dir = Some(dir.path().join("lb-4"));
    /// let new = Cluster::new(config)?;
    /// new.start().await?;
    /// new.wait_synced(std::time::Duration::from_secs(30)).await?;
    /// assert!(new.is_alive(&node.node_id()));
    ///
    /// let refusal = token.enrol(dir.path().join("thief")).await.unwrap_err();
    /// assert!(refusal.to_string().contains("it was used already"));
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run())?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "authority")]
    pub fn serve_issuer(&self, issuer: crate::Issuer, socket: std::net::UdpSocket) -> Result<(), Error> {
        self.driver().serve_issuer(issuer, socket)
    }

    /// Returns whether the node's certificate was revoked, and it has enrolled again under another id or zone. Its
    /// files are ready, but only a new handle can use them.
    ///
    /// Needs the feature `authority`.
    ///
    /// # Examples
    /// ```
    /// assert!(!phalanx::Cluster::new(phalanx::Config::default())?.needs_new_handle());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[cfg(feature = "authority")]
    #[must_use]
    pub fn needs_new_handle(&self) -> bool {
        self.driver().needs_restart()
    }

    /// Replaces the certificate, trust roots and revocation lists without a restart.
    ///
    /// New handshakes use them at once, and peers that fail verification are disconnected. A trusted CA's current list
    /// is kept if `identity` has none. This node's signed records ([`Config::sign`]) are signed and sent again, with
    /// unchanged versions.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the identity names another node, is not currently valid, or has an older
    /// revocation list than the previous one. The old identity stays in use, and an event reports the failure.
    ///
    /// # Examples
    /// ```
    /// use phalanx::certs::Identity;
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
    /// Returns this node's id, which comes from the configuration or the certificate. If neither names one, it is a
    /// UUID that was generated when the handle was created.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.driver().node_id()
    }

    /// Returns this node as its peers see it. A stopped node has its configured values and the status `Left`.
    #[must_use]
    pub fn local_node(&self) -> NodeInfo {
        self.driver().local_node()
    }

    /// Returns a snapshot of the alive and suspect members, this node included. It copies nothing, and never waits for
    /// the protocol.
    ///
    /// The snapshot changes before the event that reports the change. [`alive_nodes`](Self::alive_nodes),
    /// [`cluster_size`](Self::cluster_size), [`is_alive`](Self::is_alive) and [`is_suspected`](Self::is_suspected) read it too.
    ///
    /// # Examples
    /// See [`Membership`].
    #[must_use]
    pub fn members(&self) -> Membership {
        self.driver().members()
    }

    /// Returns every known node. Nodes that are dead or have left are included until they are forgotten.
    #[must_use]
    pub fn all_nodes(&self) -> BTreeMap<NodeId, NodeInfo> {
        self.read(Core::nodes)
    }

    /// Returns the nodes believed alive, this one included. Suspected ones are not among them.
    #[must_use]
    pub fn alive_nodes(&self) -> BTreeSet<NodeId> {
        self.members().alive().map(|member| member.node_id.clone()).collect()
    }

    /// Returns the alive nodes in one zone ([`Config::zone`]).
    #[must_use]
    pub fn alive_nodes_in(&self, zone: &str) -> BTreeSet<NodeId> {
        let members = self.members();
        let there = members.alive().filter(|member| member.zone.as_deref() == Some(zone));
        there.map(|member| member.node_id.clone()).collect()
    }

    /// Returns whether this node is connected to its cluster or cut off from most of it. While isolated, a program can
    /// keep using its state but should be slower to act on it. A stopped node reports `Connected`.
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

    /// Returns how many nodes are believed alive, this one included.
    #[must_use]
    pub fn cluster_size(&self) -> usize {
        self.members().alive().count()
    }

    /// Returns whether a node is known and believed alive.
    #[must_use]
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.has_status(node, NodeStatus::Alive)
    }

    /// Returns whether a node is suspected of having died.
    #[must_use]
    pub fn is_suspected(&self, node: &NodeId) -> bool {
        self.has_status(node, NodeStatus::Suspect)
    }

    /// Returns whether a node has been declared dead. A node that left is not dead.
    #[must_use]
    pub fn is_dead(&self, node: &NodeId) -> bool {
        self.read(|protocol| protocol.node(node).is_some_and(|node| node.status == NodeStatus::Dead))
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
    /// - [`Error::NotForgettable`] if the node is in none of these states.
    /// - [`Error::Forbidden`] if roles are enforced and this node is not an operator.
    /// - [`Error::NotRunning`] if the node is not running.
    pub fn forget(&self, node: &NodeId) -> Result<(), Error> {
        self.driver().command(|protocol, now| protocol.order_forget(node, now)).ok_or(Error::NotRunning)?
    }

    /// Replaces this node's tags and announces them. A stopped node announces them at its next start.
    ///
    /// # Errors
    /// - [`Error::TooLarge`] if there are more than 64 tags, or more than 4 KiB in all.
    /// - [`Error::InvalidKey`] if a tag's name is empty.
    pub fn set_tags(&self, tags: BTreeMap<String, String>) -> Result<(), Error> {
        limits::check_tags(&tags)?;
        self.driver().set_tags(tags);
        Ok(())
    }

    fn has_status(&self, node: &NodeId, status: NodeStatus) -> bool {
        self.members().get(node).is_some_and(|member| member.status == status)
    }

    fn read<R: Default>(&self, read: impl FnOnce(&Core) -> R) -> R {
        self.driver().read(read).unwrap_or_default()
    }
}

/// Providers, events, statistics and configuration.
impl Cluster {
    /// Registers a provider for the type that it [names](StateProvider::provider_type), before or after `start`.
    ///
    /// The provider first receives the known records of its type. They include this node's own records, unless the
    /// provider has them already. It is then asked for its records. All calls run on the provider's own thread.
    ///
    /// # Errors
    /// - [`Error::ProviderExists`] if the type has a provider.
    /// - [`Error::InvalidStateType`] unless the type's name has 1 to 64 bytes without control characters.
    pub fn register_provider(&self, provider: Arc<dyn StateProvider>) -> Result<(), Error> {
        self.driver().register_provider(provider, check_type)
    }

    /// Removes a type's provider, and returns whether there was one. A call that is in progress still completes.
    #[expect(clippy::must_use_candidate, reason = "most callers do not ask whether there was one")]
    pub fn unregister_provider(&self, state_type: &StateType) -> bool {
        self.driver().unregister_provider(state_type)
    }

    /// Calls `callback` with every event, in order. It suits code that cannot await the stream of
    /// [`events`](Self::events).
    ///
    /// The callback runs on its own thread, so it may block or panic without harm to the node. Events are buffered and
    /// dropped as for the stream. Events from before the first [`start`](Self::start) are delivered at that start.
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

    /// Returns a stream of all future events. The stream ends when the last handle is dropped.
    ///
    /// Up to 1,024 events are buffered. If the reader falls further behind, events are dropped, and a `Lagged` event
    /// gives their number. Events about records never cause other events to be dropped.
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
    ///
    /// Needs the feature `metrics`.
    #[cfg(feature = "metrics")]
    pub fn report_metrics(&self) {
        self.driver().report_metrics();
        self.driver().report_tables();
    }

    /// Returns the current configuration. Neither its `Debug` output nor its serialised form contains a secret.
    #[must_use]
    pub fn config(&self) -> Config {
        self.driver().config()
    }

    /// Applies a new configuration, entirely or not at all, now and for later starts. Returns the changes.
    ///
    /// The node id can never change. `enabled`, `bind-address`, `bind-port`, `state-dir`, `zone`, `sign`, `sign-types`,
    /// `roles`, `guard-types`, `tls.names` and `tls.shared-certificate` can change only while the node is stopped.
    /// Every setting is replaced, including tags from [`set_tags`](Self::set_tags), so start from
    /// [`config`](Self::config) to change only a few.
    ///
    /// Certificate files are read again, and a new identity is applied as by
    /// [`reload_identity`](Self::reload_identity). If the configured identity is unchanged, the one in use stays, even
    /// if it was reloaded since.
    ///
    /// # Errors
    /// - [`Error::Config`] with every fault, as from [`new`](Self::new).
    /// - [`Error::NeedsRestart`] with every change that requires a stop.
    /// - The errors of `reload_identity`.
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
