//! One handle for the backend list, health, circuit breakers and drains.
//!
//! `views` combines the tables, `gate` serves the request path, `balancer` reports local load, `everywhere` queries it.
//! `recount` has balancers count for such a query. `local` has the floor, freezing and the allowed networks, and
//! `memory_file` saves their state.

mod balancer;
mod everywhere;
mod gate;
mod local;
mod memory_file;
mod recount;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::{fmt, path::PathBuf, time::Duration};

pub use self::{
    balancer::{Balancer, Open},
    recount::{LoadQueries, LoadQuery},
    views::{BackendState, BackendView},
};
use self::{gate::Exclusion, memory_file::MemoryFile, recount::OnDemand, views::FleetViews};
use super::live_nodes::has_tables;
use super::steering::{Steering, SteeringRules};
use super::table::AttachedTable;
use super::{
    Backends, Change, ChangeStream, CircuitBreakers, CircuitRule, DrainRules, Drains, FloorRules,
    HealthRules, HealthTable, IpNetwork, check,
};
use crate::driver::{Core, Threads};
use crate::{Cluster, ClusterView, Error, Status, Subscription, util::sync::lock};

/// Settings of a [`Fleet`]. Use the same `health`, `circuits` and `drains` on all nodes; the others are local.
///
/// # Examples
/// ```
/// use phalanx::lb::{Fleet, FleetRules};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let mut rules = FleetRules::default();
/// rules.health.unhealthy_max = 0.5;
/// let fleet = Fleet::attach_with(cluster, rules)?;
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FleetRules {
    /// Settings of the [`HealthTable`].
    pub health: HealthRules,
    /// The rule of the [`CircuitBreakers`].
    pub circuits: CircuitRule,
    /// Settings of the [`Drains`].
    pub drains: DrainRules,
    /// How long a circuit stays open after too many requests [failed](Open::failed): 1 ms to 366 days. A longer time
    /// avoids more failures; a shorter one brings a recovered backend back sooner. Default: 10 s.
    pub open_for: Duration,
    /// The least part of each pool that keeps taking requests at this node. Default: no floor.
    pub min_ready: FloorRules,
    /// The networks in which listed addresses may lie. For an address outside them, [`Fleet::entries`] and the views keep
    /// the previous one. Default: empty, which allows all.
    pub backend_networks: Vec<IpNetwork>,
    /// If set, a backend that is newly listed in a checked pool takes requests only after its first good check, or after
    /// this time if nobody checks it: 1 ms to 366 days. Default: `None`, so it takes requests at once.
    pub first_check: Option<Duration>,
    /// Whether this node only observes. Every backend then takes requests, the views show what the fleet would do, and
    /// drains name this node as not obeying. Default: `false`.
    pub observe: bool,
    /// The file in which this node remembers that it is frozen, and which orders it has obeyed and held. Without it, a
    /// restart thaws the node and applies the floor to all orders anew. Default: `None`.
    pub memory_file: Option<PathBuf>,
}

impl Default for FleetRules {
    fn default() -> Self {
        Self {
            health: HealthRules::default(),
            circuits: CircuitRule::default(),
            drains: DrainRules::default(),
            open_for: Duration::from_secs(10),
            min_ready: FloorRules::default(),
            backend_networks: Vec::new(),
            first_check: None,
            observe: false,
            memory_file: None,
        }
    }
}

/// A balancer's one handle for the shared backend list, health, circuit breakers and drains.
///
/// Call [`takes_requests`](Self::takes_requests) before each request, and keep the guard from [`opened`](Self::opened)
/// until the request ends. Drain progress is then reported automatically. A program that does not use `opened` must
/// call [`Drains::complete`].
///
/// A cheap handle; a table is detached when the last clone of both the fleet and the table is dropped.
///
/// # Examples
/// ```
/// use phalanx::lb::{BackendState, Drain, Fleet};
/// # use phalanx::{Authority, Cluster, Config, NodeId};
/// # async fn example() -> Result<(), phalanx::Error> {
/// # let mut config = Config::default();
/// # config.enabled = true;
/// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
/// # config.bind_port = 0;
/// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
/// # let cluster = Cluster::new(config)?;
/// # cluster.start().await?;
/// let fleet = Fleet::attach(&cluster)?;
/// cluster.wait_synced(std::time::Duration::from_secs(10)).await?; // before, it does not know what is drained
/// assert!(fleet.takes_requests("web-1"));
/// let request = fleet.opened("web-1");
///
/// fleet.drains().start("web-1", Drain::new("web", "alice", "kernel update"))?;
/// assert!(!fleet.takes_requests("web-1"));
/// assert_eq!(fleet.view("web-1").state, BackendState::Draining);
/// drop(request); // the last one
/// assert_eq!(fleet.view("web-1").state, BackendState::Drained);
/// # Ok(())
/// # }
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct Fleet(Arc<Inner>);

struct Inner {
    threads: Arc<Threads>,
    health: HealthTable,
    circuits: CircuitBreakers,
    drains: Drains,
    backends: Backends,
    steering: AttachedTable<Steering>,
    shown: Arc<FleetViews>,
    open_for: Duration,
    local: SteeringRules,
    memory: Option<Arc<MemoryFile>>,
    on_demand: OnDemand,
    /// The handlers for other nodes' queries, and the writer of the memory file.
    subscriptions: Mutex<Vec<Subscription>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shown.close();
        let subscriptions = std::mem::take(&mut *lock(&self.subscriptions));
        subscriptions.into_iter().for_each(Subscription::unsubscribe);
    }
}

impl fmt::Debug for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fleet").field("backends", &self.0.shown.names().len()).finish()
    }
}

impl Fleet {
    /// Attaches the tables with the default rules.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if the cluster has one of them; [`Error::NoThread`]; [`Error::System`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        Self::attach_with(cluster, FleetRules::default())
    }

    /// Attaches the tables with custom rules.
    ///
    /// # Errors
    /// [`Error::InvalidReport`] if a rule is out of range; [`Error::File`] if the memory file cannot be read; any error of [`attach`](Self::attach).
    pub fn attach_with(cluster: &Cluster, rules: FleetRules) -> Result<Self, Error> {
        check::period("the time for which a circuit opens", rules.open_for)?;
        rules.first_check.map_or(Ok(()), |wait| check::period("the wait for a first check", wait))?;
        let FleetRules {
            open_for, min_ready: floors, backend_networks: networks, first_check, observe, ..
        } = rules;
        let local = SteeringRules { floors, networks, first_check, observe };
        let health = HealthTable::attach_with(cluster, rules.health)?;
        let circuits = CircuitBreakers::attach_with(cluster, rules.circuits)?;
        let drains = Drains::attach_with(cluster, rules.drains)?;
        let backends = Backends::attach(cluster)?;
        let (steering, memory) =
            memory_file::attach(cluster, Steering::new(local.clone()), rules.memory_file)?;
        let threads = cluster.driver().threads();
        let shown = FleetViews::follow(&health, &circuits, &drains, &backends, &steering, observe, threads);
        drains.locals().set_fleet(has_tables(&cluster.local_node().tags));
        let inner = Arc::new(Inner {
            threads: Arc::clone(threads),
            subscriptions: Mutex::new(memory.iter().map(|file| file.follow(&steering)).collect()),
            health,
            circuits,
            drains,
            backends,
            steering,
            shown,
            open_for,
            local,
            memory,
            on_demand: OnDemand::default(),
        });
        inner.note_may_hold();
        inner.answer_queries(cluster)?;
        inner.drains.note_locals(None); // orders that were in force before
        Ok(Self(inner))
    }

    /// The health table.
    #[must_use]
    pub fn health(&self) -> &HealthTable {
        &self.0.health
    }

    /// The circuit breakers.
    #[must_use]
    pub fn circuits(&self) -> &CircuitBreakers {
        &self.0.circuits
    }

    /// The orders to drain backends.
    #[must_use]
    pub fn drains(&self) -> &Drains {
        &self.0.drains
    }

    /// The shared list of backends.
    #[must_use]
    pub fn backends(&self) -> &Backends {
        &self.0.backends
    }

    /// Whether this node may send new requests to a backend: it is not disabled, draining or unhealthy, and its circuit
    /// lets them pass, or the [floor](FloorRules) keeps it. An unknown backend takes requests. Meant for the request path: does not take the tables' locks.
    #[must_use]
    pub fn takes_requests(&self, name: impl AsRef<str>) -> bool {
        let (name, fleet) = (name.as_ref(), &self.0);
        fleet.drains.locals().note_asked();
        if !fleet.threads.have_begun() {
            fleet.catch_up();
        }
        let Some(marks) = fleet.shown.gate.get(name) else { return true };
        if marks.has(Exclusion::Drain) {
            let _ = fleet.drains.is_active(name); // records that the program has this backend
        }
        marks.has_only(Exclusion::Health) && fleet.health.judge().fails_open()
    }

    /// Whether the tables are up to date: the node is running, synced and not isolated. A starting balancer should wait
    /// for this before it takes requests. If it turns `false` later, keep serving with the last view.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let Some(driver) = self.0.steering.driver() else { return false };
        let sees_all = |core: &Core| core.is_synced() && core.view() == ClusterView::Connected;
        driver.status() == Status::Running
            && driver.read(sees_all).unwrap_or(false)
            && self.0.health.table().is_current()
            && self.0.circuits.table().is_current()
            && self.0.drains.table().is_current()
            && self.0.backends.table().is_current()
            && self.0.steering.look(Steering::has_synced)
    }

    /// Returns everything known about a backend. An unknown backend is ready.
    #[must_use]
    pub fn view(&self, name: impl AsRef<str>) -> BackendView {
        self.0.catch_up();
        self.0.shown.view(name.as_ref())
    }

    /// Every backend that the shared list, a check, a circuit, a drain or a balancer of this node has.
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, BackendView> {
        self.0.catch_up();
        self.0.shown.all()
    }

    /// The names of [all](Self::all) backends, without the cost of their views.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        self.0.catch_up();
        self.0.shown.names()
    }

    /// Calls `callback` with every change of a backend's view, in order, on a dedicated thread.
    pub fn on_change(&self, callback: impl Fn(&Change<BackendView>) + Send + Sync + 'static) -> Subscription {
        self.0.catch_up();
        self.0.shown.with_reader(|subscribers| subscribers.subscribe(Box::new(callback)))
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<BackendView> {
        self.0.catch_up();
        self.0.shown.with_reader(|subscribers| ChangeStream(subscribers.stream(|_| true)))
    }

    /// Counts an open request or connection until the guard is dropped. A drain completes at this node once none is
    /// left.
    pub fn opened(&self, name: impl AsRef<str>) -> Open {
        Open::new(&self.0, name.as_ref())
    }

    /// Registers an external balancer, such as HAProxy, under a display name. Call it before the node starts, so that
    /// drains wait for the balancer's first [report](Balancer::report).
    pub fn balancer(&self, name: impl AsRef<str>) -> Balancer {
        Balancer::new(&self.0, name.as_ref())
    }
}

impl Inner {
    /// Runs the tables' due timers while they have no threads yet.
    fn catch_up(&self) {
        self.health.table().catch_up();
        self.circuits.table().catch_up();
        self.drains.table().catch_up();
        self.steering.catch_up();
    }

    /// Called when a backend's count of open requests reaches or leaves zero.
    fn note_count(&self, name: &str) {
        if self.shown.gate.get(name).is_some_and(|marks| marks.has(Exclusion::Drain)) {
            self.drains.note_locals(Some(name));
        }
    }
}
