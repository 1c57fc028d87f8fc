//! The methods of `Cluster` that create, start and stop a node.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx_proto::{ConfigFault, Error, Status, internals::ConfigFaultInternals, util::display};

use super::{Cluster, Handle};
use crate::{Config, SeedSource, Started, Synced, config::Seed, driver::Driver, map::OpenMaps};

/// # Starting and stopping
impl Cluster {
    /// Creates a stopped node. It reads the certificate files or the token that the configuration
    /// names, and does no other I/O.
    ///
    /// # Errors
    /// Returns [`Error::Config`] with every error of the configuration and of the certificate
    /// files.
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
        Ok(Self(Arc::new(Handle {
            driver,
            maps: OpenMaps::default(),
            wrong_kind_warnings: Mutex::default(),
        })))
    }

    /// Binds the socket and joins through the seeds. Returns once a peer is connected, all seeds
    /// have failed, or 2 s have passed. Seeds that do not answer are retried in the background
    /// indefinitely.
    ///
    /// A node with a [token](Config::token_file) and no certificate enrols first, and an enrolled
    /// node renews a certificate that has expired. That takes ten seconds longer if no issuer
    /// answers.
    ///
    /// The threads of callbacks, providers, handlers and tables start with the first call, so a
    /// process that forks must do so before it. Callbacks and tables get their threads even if
    /// `enabled` is false.
    ///
    /// Returns `None` if `enabled` is false or the node is already starting or running. A stopped
    /// node can be started again: it keeps its subscriptions, providers and tags, and fetches the
    /// state from its peers. Dropping the future cancels the start, and frees the port immediately.
    ///
    /// The runtime must keep running. A runtime with a single thread runs only within `block_on`,
    /// and peers declare the node dead once that has returned.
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
    /// tokio reveals that a runtime has no I/O or timers only by a panic. `start` catches it, but
    /// the application's panic hook sees it first. With a hook that exits, or with
    /// `panic = "abort"`, such a runtime ends the process.
    pub async fn start(&self) -> Result<Option<Started>, Error> {
        self.driver().start().await
    }

    /// Waits until this node has the state that two of its peers had when it joined. In a cluster
    /// of two nodes, one peer is enough. If [`Limits`](lb/limits/struct.Limits.html) were attached
    /// before the start, it also waits for the buckets that it is to keep.
    ///
    /// The first node of a cluster is synced after about three seconds if it has no seeds but
    /// itself, remembers no peers and has not been contacted. A node whose seeds do not answer
    /// never assumes that it is the first. After a [hand-over](Self::take_over), the inherited
    /// state is enough if no peer answers for 2 s.
    ///
    /// [`is_synced`](Self::is_synced) checks without waiting, as does a `timeout` of zero.
    ///
    /// # Errors
    /// - [`Error::Timeout`] after `timeout`.
    /// - [`Error::NotRunning`] if the node is not running or stops meanwhile.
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
    /// let synced = cluster.wait_synced(Duration::from_secs(10)).await?;
    /// assert_eq!(synced.peers, 0); // the first of a cluster has nobody to wait for
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub async fn wait_synced(&self, timeout: Duration) -> Result<Synced, Error> {
        self.driver().wait_synced(timeout).await
    }

    /// Returns whether [`wait_synced`](Self::wait_synced) would succeed immediately. Use this as a
    /// load balancer's readiness check.
    ///
    /// A node that is not running is not synced, and neither is one with `enabled = false`.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.driver().has_applied_sync()
    }

    /// Sends the pending writes, announces that the node leaves, and closes every connection.
    ///
    /// The announcement waits up to a second until every alive member's maps show this node's
    /// writes. So the heir of a job reads them. If no peer has them all by then, it waits for as
    /// long as they keep arriving at one. The requests that the node has accepted get up to 2 s for
    /// their answers, but their handlers cannot write.
    ///
    /// This takes at most 5 s, or as long as the sending or the saving of its records makes
    /// progress. A node with [`Limits`](lb/limits/struct.Limits.html) first sends its peers the
    /// buckets that they are missing. That usually adds one round trip, and at most ten seconds.
    /// Releasing the node's [leases](crate::lease::Lease) adds one too, and at most two seconds.
    ///
    /// This method can be called more than once, and every call returns once the node has stopped.
    /// The stop continues if the future is dropped, and can be awaited on any executor.
    ///
    /// # Errors
    /// [`Error::Timeout`] if peers have reported missing writes, none has them all, and no more
    /// arrive. The node has stopped all the same. A peer that is silent, or stops too, is no error.
    pub async fn stop(&self) -> Result<(), Error> {
        self.driver().stop().await
    }

    /// Returns whether the node is running. That begins with the `ClusterStarted` event, before
    /// `start` returns, and ends when `stop` begins to announce the leave.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.driver().is_running()
    }

    /// Returns the node's lifecycle status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.driver().status()
    }

    /// Contacts further seeds once, and returns how many of them admitted this node. The addresses
    /// have the format of [`Config::seeds`]. Failures are logged.
    ///
    /// # Errors
    /// - [`Error::Config`] with every invalid address.
    /// - [`Error::NotRunning`] if the node is not running.
    pub async fn join(&self, addresses: &[String]) -> Result<usize, Error> {
        let mut errors = Vec::new();
        let mut seeds = Vec::new();
        for address in addresses {
            match Seed::parse(address) {
                Ok(seed) => seeds.push(seed),
                Err((reason, remedy)) => {
                    let value = display::quoted(address);
                    errors.push(ConfigFault::new("address", value, reason, remedy));
                }
            }
        }

        if !errors.is_empty() {
            return Err(Error::Config { faults: errors });
        }

        self.driver().join(seeds).await
    }

    /// Adds a source of seeds to the configured ones. It takes effect immediately and lasts across
    /// restarts.
    pub fn add_seed_source(&self, source: Arc<dyn SeedSource>) {
        self.driver().add_seed_source(source);
    }

    /// Starts the node in an application that upgrades gracefully. Call it in place of
    /// [`start`](Self::start).
    ///
    /// If another process runs the node, this process takes the node over. It later hands the node
    /// to the next process that calls this method with the same `socket`. The new process uses the
    /// same certificate and, if `bind-port` is the same or 0, the same port. Peers see a restart,
    /// never a leave or a death.
    ///
    /// `socket` is the path of a Unix socket that only the processes' user can open. The old
    /// process passes on all state and the buckets of rate limits, so no write is lost. It then
    /// refuses writes as if stopped, while reads and [tables](lb/index.html) keep the last state so
    /// that it can finish its requests. It learns of that from [`handed_over`](Self::handed_over),
    /// and should call [`stop`](Self::stop) before it exits. If the new process fails to start, the
    /// old one resumes.
    ///
    /// If both processes have a [`Fleet`](lb/struct.Fleet.html), the old process continues to apply
    /// drains, and drains wait for its open requests. For that it listens at the path of `socket`,
    /// followed by `.old-` and six digits. It learns of no other change, so it keeps its last list
    /// of backends and their last health. If it does not count its requests, drains wait until it
    /// calls `stop`.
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
    pub async fn take_over(
        &self,
        socket: impl Into<std::path::PathBuf>,
    ) -> Result<Option<Started>, Error> {
        self.driver().upgrade(socket.into()).await
    }

    /// Waits until another process has [taken the node over](Self::take_over).
    ///
    /// This method returns immediately if that has happened since the last start. It never returns
    /// if the node stops without a hand-over. The future can be awaited on any executor.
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
}
