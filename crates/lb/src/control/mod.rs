//! The control socket, through which `phalanx members`, `phalanx drain` and the other commands
//! reach a running node.

mod handlers;
mod lost_nodes;
mod messages;
mod saved_state;
mod selection;
mod server;
mod sources;
mod status;

use std::{
    fmt,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{ClusterView, Error, NodeStatus, internals::ErrorInternals};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
    task::JoinHandle,
    time::{sleep, timeout},
};

use self::{
    handlers::balancers::PoolCache,
    messages::{
        answers::{BackendList, BalancerList, BalancerRow, LimitList, Summary},
        events::EventRow,
        node_answers::LatencyRow,
    },
    status::{balancer_reports::BalancerReportCache, history::History, journal::Journal},
};
pub use self::{
    messages::{json, protocol},
    server::socket::ControlSocket,
    sources::{SourceCandidate, SourceFollower},
};
use crate::lb::{Fleet, fleet::BalancerRecords, limits::LimitRules};

/// Time allowed for a process that hands its node over to close its socket.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Opens a control socket at `path`. Without a fleet, requests about backends are refused.
///
/// Needs the feature `control`.
///
/// It replaces a socket left by a killed process, and waits for a predecessor
/// ([`Cluster::take_over`]) to close its own. See [`Control`] for more options.
///
/// # Errors
/// - [`Error::SocketTaken`] if another process answers there.
/// - [`Error::Socket`] if the socket cannot be opened.
/// - [`Error::NoRuntime`] outside a tokio runtime.
pub async fn serve(
    cluster: &Cluster,
    fleet: Option<&Fleet>,
    path: impl AsRef<Path>,
) -> Result<Serving, Error> {
    let mut control = Control::new(cluster);
    if let Some(fleet) = fleet {
        control = control.with_fleet(fleet);
    }

    control.serve(path).await
}

type Callback<T> = Box<dyn Fn() -> Pin<Box<dyn Future<Output = T> + Send>> + Send + Sync>;

/// A builder for a control socket.
///
/// Needs the feature `control`.
///
/// Events are recorded from its creation on, so create it before starting the node.
///
/// # Examples
/// ```no_run
/// use phalanx::control::{Control, Reloaded};
/// # async fn example(cluster: phalanx::Cluster, fleet: phalanx::lb::Fleet) -> Result<(), phalanx::Error> {
/// let stopped = cluster.clone();
/// let control = Control::new(&cluster)
///     .with_fleet(&fleet)
///     .on_reload(|| async { Ok(Reloaded::new(vec!["routes: 12 to 14".into()], Vec::new())) })
///     .on_leave(move || {
///         let cluster = stopped.clone();
///         async move { cluster.stop().await.map_err(|error| error.to_string()) }
///     });
/// let serving = control.serve("/run/balancer/phalanx.sock").await?;
/// # Ok(())
/// # }
/// ```
pub struct Control {
    cluster: Cluster,
    fleet: Option<Fleet>,
    limit_rules: Option<LimitRules>,
    config_file: Option<PathBuf>,
    /// The id of the group that may connect for reading.
    readers: Option<u32>,
    watch_runtime: Option<Handle>,
    reload: Option<Callback<Result<Reloaded, String>>>,
    leave: Option<Callback<Result<(), String>>>,
    history: History,
    journal: Journal,
    closed: Arc<watch::Sender<bool>>,
}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Control {
    /// Enables the requests about members and records. None of them can stop the application.
    #[must_use]
    pub fn new(cluster: &Cluster) -> Self {
        let closed = Arc::new(watch::Sender::new(false));
        Self {
            cluster: cluster.clone(),
            fleet: None,
            limit_rules: None,
            config_file: None,
            readers: None,
            watch_runtime: None,
            reload: None,
            leave: None,
            history: History::new(cluster, Arc::clone(&closed)),
            journal: Journal::new(),
            closed,
        }
    }

    /// Enables the requests about backends.
    #[must_use]
    pub fn with_fleet(mut self, fleet: &Fleet) -> Self {
        self.history.follow(fleet);
        self.journal.follow_fleet(&self.cluster, fleet);
        self.fleet = Some(fleet.clone());
        self
    }

    /// Enables the requests of `phalanx limits`.
    #[must_use]
    pub fn with_limit_rules(mut self, rules: &LimitRules) -> Self {
        self.journal.follow_rules(&self.cluster, rules);
        self.limit_rules = Some(rules.clone());
        self
    }

    /// Sets the configuration file that `phalanx info` reports.
    #[must_use]
    pub fn with_config_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.config_file = Some(path.into());
        self
    }

    /// Opens the socket to the group with this id, for reading only. Its members can read all
    /// shared state.
    ///
    /// The application's user must be root or in the group. Readers must be able to enter the
    /// socket's directory, and their commands refuse another user's socket in a directory that
    /// everybody can write to.
    #[must_use]
    pub fn with_readers(mut self, group_id: u32) -> Self {
        self.readers = Some(group_id);
        self
    }

    /// Sets the handler of `phalanx reload`, which is refused otherwise.
    #[must_use]
    pub fn on_reload<F, A>(mut self, reload: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<Reloaded, String>> + Send + 'static,
    {
        self.reload = Some(Box::new(move || Box::pin(reload())));
        self
    }

    /// Sets the handler of `phalanx leave`, which is refused otherwise. The command returns when
    /// the handler does.
    #[must_use]
    pub fn on_leave<F, A>(mut self, leave: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.leave = Some(Box::new(move || Box::pin(leave())));
        self
    }

    /// Serves at `path` until the [`Serving`] is closed or dropped, or another process takes the
    /// node over.
    ///
    /// # Errors
    /// See [`serve`].
    pub async fn serve(self, path: impl AsRef<Path>) -> Result<Serving, Error> {
        let path = path.as_ref();
        if Handle::try_current().is_err() {
            return Err(Error::NoRuntime);
        }

        // A predecessor may still have the socket open.
        let opening = timeout(HAND_OVER_TIMEOUT, open_when_free(path, self.readers));
        let Ok(open_result) = opening.await else {
            return Err(Error::socket_taken(path.into()));
        };

        let socket = open_result?;
        Ok(self.serve_at(socket))
    }

    /// Serves watches of records and events on the node's runtime, so that a change wakes no second
    /// thread.
    pub(crate) fn with_watches_on(mut self, runtime: Handle) -> Self {
        self.watch_runtime = Some(runtime);
        self
    }

    /// Serves on a socket that is already open.
    pub(crate) fn serve_at(self, socket: ControlSocket) -> Serving {
        let shared = ServiceState {
            control: self,
            socket: socket.path().into(),
            balancer_reports: BalancerReportCache::default(),
            pools: PoolCache::default(),
            apply_permit: Semaphore::new(1),
        };
        let service = Service {
            shared: Arc::new(shared),
        };

        let task_service = service.clone();
        let task = tokio::spawn(async move {
            tokio::join!(
                status::latency::measure(&task_service),
                status::journal::log_orders(&task_service),
                status::balancer_events::record(&task_service),
                handlers::balancers::keep_record_shared(&task_service),
                socket.serve(&task_service)
            );
        });

        Serving {
            service,
            task: Some(task),
        }
    }
}

/// Opens the socket, retrying for as long as another process answers at `path`.
async fn open_when_free(path: &Path, readers: Option<u32>) -> Result<ControlSocket, Error> {
    loop {
        match ControlSocket::open_with(path, readers) {
            Err(Error::SocketTaken { .. }) => sleep(OPEN_RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// The result of a configuration reload, as text for the operator.
///
/// Needs the feature `control`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reloaded {
    /// Changes that were applied, such as `"ping-interval-ms: 1000 to 500"`.
    pub changes: Vec<String>,
    /// Changes that take effect at the next start.
    pub needs_restart: Vec<String>,
}

impl Reloaded {
    /// Creates a result from the applied and the deferred changes.
    #[must_use]
    pub fn new(changes: Vec<String>, needs_restart: Vec<String>) -> Self {
        Self {
            changes,
            needs_restart,
        }
    }
}

/// A handle to an open control socket. Dropping it closes the socket.
///
/// Needs the feature `control`.
#[must_use = "the socket is closed once this is dropped"]
pub struct Serving {
    service: Service,
    task: Option<JoinHandle<()>>,
}

impl Serving {
    /// Closes the socket and waits for requests in progress.
    pub async fn close(mut self) {
        self.service.shared.control.closed.send_replace(true);
        if let Some(task) = self.task.take() {
            // The task ends with its runtime at the latest.
            let _ = task.await;
        }
    }

    pub(crate) fn service(&self) -> &Service {
        &self.service
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.service.shared.control.closed.send_replace(true);
    }
}

impl fmt::Debug for Serving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Serving")
            .field("socket", &self.service.shared.socket)
            .finish_non_exhaustive()
    }
}

/// State shared by the request handlers and the agent's live view.
#[derive(Clone)]
pub struct Service {
    shared: Arc<ServiceState>,
}

struct ServiceState {
    control: Control,
    socket: PathBuf,
    balancer_reports: BalancerReportCache,
    pools: PoolCache,
    /// Admits one `apply` at a time, so that each plans with the result of the last.
    apply_permit: Semaphore,
}

impl Service {
    /// Returns once the socket closes.
    async fn stopped(&self) {
        let mut receiver = self.shared.control.closed.subscribe();
        // The wait cannot fail, since `self` owns the sender.
        let _ = receiver.wait_for(|is_closed| *is_closed).await;
    }

    fn cluster(&self) -> &Cluster {
        &self.shared.control.cluster
    }

    fn fleet(&self) -> Result<&Fleet, String> {
        self.shared.control.fleet.as_ref().ok_or_else(|| {
            "this program shares no backends on its socket; ask an agent, or serve the socket with its fleet".into()
        })
    }

    /// Whether this node's replica reflects the cluster's current state.
    fn is_current(&self) -> bool {
        self.cluster().view() == ClusterView::Connected && self.cluster().driver().is_synced()
    }

    /// Whether the records are only this node's own writes and its saved state: it has not synced.
    fn is_missing_state(&self) -> bool {
        let cluster = self.cluster();
        if !cluster.is_running() || cluster.is_synced() {
            return false;
        }

        self.saved_state_age().is_some() || !self.fleet().is_ok_and(Fleet::is_synced)
    }

    fn saved_state_age(&self) -> Option<Duration> {
        saved_state::age(self.cluster())
    }

    /// Whether this node has not received its cluster's state since it started, and so cannot know
    /// which members exist.
    fn is_joining(&self) -> bool {
        !self.cluster().driver().is_synced() && !self.fleet().is_ok_and(Fleet::is_current)
    }

    /// Whether this node has received the complete shared list of backends, and is not isolated in
    /// a minority. The survivor of two nodes counts as isolated, but no other node could maintain
    /// its list.
    fn has_complete_list(&self) -> bool {
        let Ok(fleet) = self.fleet() else {
            return false;
        };
        if fleet.is_current() {
            return true;
        }

        fleet.has_synced() && !fleet.is_frozen() && self.is_half_alive()
    }

    /// Whether at least half of the members that have not left are alive.
    fn is_half_alive(&self) -> bool {
        let nodes = self.cluster().all_nodes();
        let count = |status| nodes.values().filter(|node| node.status == status).count();
        count(NodeStatus::Alive) >= count(NodeStatus::Dead) + count(NodeStatus::Suspect)
    }

    fn limit_rules(&self) -> Result<&LimitRules, String> {
        self.shared.control.limit_rules.as_ref().ok_or_else(|| {
            "this program shares no limits on its socket; ask an agent, or use Control::with_limit_rules"
                .into()
        })
    }

    /// The cluster's name, from the certificate.
    #[must_use]
    pub fn cluster_name(&self) -> Option<String> {
        self.cluster()
            .driver()
            .identity()
            .map(|identity| identity.cluster_name().to_owned())
    }

    /// Replication latency per writer.
    #[must_use]
    pub fn latencies(&self) -> Vec<LatencyRow> {
        status::latency::rows(self.cluster().driver().arrivals().samples())
    }

    /// Returns the total number of events, and the retained events that follow the first `offset`.
    #[must_use]
    pub fn events_from(&self, offset: usize) -> (usize, Vec<EventRow>) {
        self.shared.control.history.after(offset)
    }

    /// The one-line health summary.
    #[must_use]
    pub fn summary(&self) -> Summary {
        status::summary::from_replica(self.cluster(), self.shared.control.fleet.as_ref())
    }

    /// The rules of rate limits, and the keys that are being denied.
    #[must_use]
    pub fn limits(&self) -> LimitList {
        handlers::limits::all(self).unwrap_or_default()
    }

    /// All backends, with the open connections at each balancer.
    pub async fn backends(&self) -> BackendList {
        status::backend_rows::list(self, None)
            .await
            .unwrap_or_default()
    }

    /// The balancers of all agents, as their records describe them. Queries no other node.
    #[must_use]
    pub fn known_balancers(&self) -> Vec<BalancerRow> {
        let Ok(fleet) = self.fleet() else {
            return Vec::new();
        };

        handlers::balancers::rows(&BalancerRecords::collect(self.cluster(), fleet), fleet)
    }

    /// The backends that a stopped roll has left drained. Queries no other node.
    #[must_use]
    pub fn left_by_rolls(&self) -> Vec<String> {
        let Ok(fleet) = self.fleet() else {
            return Vec::new();
        };

        handlers::roll::abandoned_drains(self.cluster(), fleet)
            .into_keys()
            .collect()
    }

    /// The balancers of all nodes.
    pub async fn balancers(&self) -> BalancerList {
        handlers::balancers::list(self).await.unwrap_or_default()
    }
}
