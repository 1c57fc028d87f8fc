//! One handle for the backend list, health, circuit breakers and drains.
//!
//! `views` combines the tables, and `readiness` says whether they can be trusted. `gate` and `requests` serve the request
//! path. `pools` feeds the program's pools, for which `host_names` resolves host names. `balancer` reports an external
//! balancer's load, `peer_queries` queries it, and `recount` has balancers count for such a query. `local_policy` has the
//! floor, freezing and the allowed networks, and `memory_file` saves their state. `unused` has the backends that get no
//! requests here. `own_record` tells the other nodes of those and of the floors, `all_records` reads theirs, and `margins`
//! tests an order against all of them. `shares` says what a weight comes to. `saving` keeps a drain unconfirmed until it is
//! on the disk, and `replaced_process` keeps drains true through an upgrade. `reporting` has a program's metrics.
//! `log` explains the decisions on backends.

#[cfg(all(feature = "control", unix))]
mod all_records;
mod balancer;
mod gate;
#[cfg_attr(not(feature = "agent"), allow(unreachable_pub, reason = "only the agent is outside the crate"))]
mod host_names;
mod local_policy;
mod log;
#[cfg(all(feature = "control", unix))]
mod margins;
mod memory_file;
#[cfg(all(feature = "control", unix))]
mod own_record;
mod peer_queries;
mod pools;
mod readiness;
mod recount;
#[cfg(unix)]
mod replaced_process;
#[cfg(feature = "metrics")]
mod reporting;
mod requests;
#[cfg(all(feature = "control", unix))]
mod saving;
#[cfg(all(feature = "control", unix))]
mod shares;
mod unused;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, path::PathBuf, time::Duration};

#[cfg_attr(
    not(feature = "agent"),
    allow(unreachable_pub, reason = "only the agent is outside the crate")
)]
pub use self::host_names::Names;
#[cfg(all(feature = "control", unix))]
pub(crate) use self::{
    all_records::{BalancerRecords, MemberRecord},
    margins::{FloorAnswers, PoolChange},
};
pub use self::{
    balancer::Balancer,
    recount::{LoadQueries, LoadQuery},
    requests::Open,
    views::{BackendState, BackendView},
};
use self::{memory_file::MemoryFile, pools::HostResolver, recount::OnDemand, views::FleetViews};
use super::live_nodes::has_tables;
use super::steering::{Steering, SteeringRules};
use super::table::AttachedTable;
use super::{
    Backends, Change, ChangeStream, CircuitBreakers, CircuitRule, DrainRules, DrainView, Drains, FloorRules,
    HealthRules, HealthTable, IpNetwork, validate,
};
use crate::driver::{Threads, Transition};
use crate::{Cluster, Error, Subscription, util::sync::lock};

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
    /// The least part of each pool that keeps taking requests at this node. By default no order is held, and other nodes'
    /// checks and circuits never empty a pool.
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
    /// The node is `phalanx agent`. It reads the views only for its balancers, has exactly the floors of its settings,
    /// and does not steer by saved state. Not stable API.
    #[doc(hidden)]
    pub is_agent: bool,
    /// The agent has no balancer. It holds no order, and shows what the balancers report. Not stable API.
    #[doc(hidden)]
    pub has_no_balancer: bool,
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
            is_agent: false,
            has_no_balancer: false,
        }
    }
}

/// A balancer's one handle for the shared backend list, health, circuit breakers and drains.
///
/// Let a [`pool`](Self::pool) choose the backend of each request. A program that chooses for itself calls
/// [`try_open`](Self::try_open), and keeps the guard until the request ends.
///
/// A cheap handle; a table is detached when the last clone of both the fleet and the table is dropped.
///
/// # Drains
///
/// | the program has | a drain |
/// |---|---|
/// | called `pool`, `try_open` or [`opened`](Self::opened) | waits for its open requests. Progress is reported automatically |
/// | only asked: by [`takes_requests`](Self::takes_requests), [`view`](Self::view), [`all`](Self::all), [`changes`](Self::changes) or [`on_change`](Self::on_change) | waits for [`Drains::complete`]. It stops waiting after a minute, unless the program reports [progress](Drains::progress) or keeps asking for that backend |
/// | done none of that | does not wait for it |
///
/// A program that only displays backends should have the tag [`ONLOOKER`](super::ONLOOKER).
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
/// let request = fleet.try_open("web-1").expect("nothing speaks against it");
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
    unused: Mutex<unused::UnusedBackends>,
    names: OnceLock<Names>,
    resolver: Mutex<HostResolver>,
    #[cfg(unix)]
    succession: Mutex<replaced_process::Succession>,
    /// The handlers for other nodes' queries, and the writer of the memory file.
    subscriptions: Mutex<Vec<Subscription>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shown.close();
        let subscriptions = std::mem::take(&mut *lock(&self.subscriptions));
        for subscription in subscriptions {
            subscription.unsubscribe();
        }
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
        validate::period("the time for which a circuit opens", rules.open_for)?;
        if let Some(wait) = rules.first_check {
            validate::period("the wait for a first check", wait)?;
        }
        let local = SteeringRules {
            floors: rules.min_ready,
            networks: rules.backend_networks,
            first_check: rules.first_check,
            observe: rules.observe,
            is_program: !rules.is_agent,
            has_no_balancer: rules.has_no_balancer,
        };
        let health = HealthTable::attach_with(cluster, rules.health)?;
        let circuits = CircuitBreakers::attach_with(cluster, rules.circuits)?;
        let drains = Drains::attach_with(cluster, rules.drains)?;
        let backends = Backends::attach(cluster)?;
        let (steering, memory) =
            memory_file::attach(cluster, Steering::new(local.clone()), rules.memory_file)?;
        let threads = cluster.driver().threads();
        let shown = FleetViews::follow(&health, &circuits, &drains, &backends, &steering, &local, threads);
        let mut subscriptions = Vec::new();
        if let Some(file) = &memory {
            subscriptions.push(file.follow(&steering));
        }
        let inner = Arc::new(Inner {
            threads: Arc::clone(threads),
            subscriptions: Mutex::new(subscriptions),
            health,
            circuits,
            drains,
            backends,
            steering,
            shown,
            open_for: rules.open_for,
            local,
            memory,
            on_demand: OnDemand::default(),
            unused: Mutex::default(),
            names: OnceLock::new(),
            resolver: Mutex::default(),
            #[cfg(unix)]
            succession: Mutex::default(),
        });
        inner.note_may_hold();
        inner.answer_queries(cluster)?;
        let fleet = Arc::downgrade(&inner);
        cluster.driver().on_transition(move |transition| {
            if let Some(fleet) = fleet.upgrade() {
                fleet.on_transition(transition);
            }
        });
        // Only now may the fleet confirm a drain: it knows whether a replaced process lives.
        inner.drains.locals().set_fleet(has_tables(&cluster.local_node().tags));
        inner.drains.note_locals(None); // orders that were in force before
        let fleet = Self(inner);
        #[cfg(feature = "metrics")]
        if !rules.is_agent {
            fleet.report_with(cluster);
        }
        Ok(fleet)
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

    /// Returns everything known about a backend. An unknown backend is ready.
    ///
    /// A program that has seen a backend ready may use it, so its drain [waits for the program](Self#drains).
    #[must_use]
    pub fn view(&self, name: impl AsRef<str>) -> BackendView {
        let view = self.look(name);
        if self.0.local.is_program {
            self.0.note_seen(&view);
        }
        view
    }

    /// Every backend that the shared list, a check, a circuit, a drain or a balancer of this node has. From this call on,
    /// drains [wait for the program](Self#drains).
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, BackendView> {
        self.0.note_steering();
        self.look_at_all()
    }

    /// The names of [all](Self::all) backends, without the cost of their views.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        self.0.catch_up();
        self.0.shown.names()
    }

    /// Calls `callback` with every change of a backend's view, in order, on a dedicated thread. From this call on, drains
    /// [wait for the program](Self#drains).
    pub fn on_change(&self, callback: impl Fn(&Change<BackendView>) + Send + Sync + 'static) -> Subscription {
        self.0.note_steering();
        self.look_on(callback)
    }

    /// Returns a stream of all future changes. From this call on, drains [wait for the program](Self#drains).
    pub fn changes(&self) -> ChangeStream<BackendView> {
        self.0.note_steering();
        self.look_at_changes()
    }

    /// Registers an external balancer, such as HAProxy, under a display name. Call it before the node starts, so that
    /// drains wait for the balancer's first [report](Balancer::report).
    pub fn balancer(&self, name: impl AsRef<str>) -> Balancer {
        Balancer::new(&self.0, name.as_ref())
    }
}

/// Reads for an operator's commands, which send no requests and so hold up no drain.
impl Fleet {
    pub(crate) fn look(&self, name: impl AsRef<str>) -> BackendView {
        self.0.catch_up();
        self.0.shown.view(name.as_ref())
    }

    pub(crate) fn look_at_all(&self) -> BTreeMap<String, BackendView> {
        self.0.catch_up();
        self.0.shown.all()
    }

    pub(crate) fn look_on(
        &self,
        callback: impl Fn(&Change<BackendView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.catch_up();
        self.0.shown.with_reader(|subscribers| subscribers.subscribe(Box::new(callback)))
    }

    pub(crate) fn look_at_changes(&self) -> ChangeStream<BackendView> {
        self.0.catch_up();
        self.0.shown.with_reader(|subscribers| ChangeStream(subscribers.stream(|_| true)))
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

    /// Notes that the program may steer by the views of all backends.
    fn note_steering(&self) {
        if self.local.is_program {
            self.drains.locals().program.note_asked();
        }
    }

    /// Notes that the program may steer by this view.
    fn note_seen(&self, view: &BackendView) {
        let program = &self.drains.locals().program;
        // A program that has given the order asks in order to follow it, and would otherwise wait for itself for ever.
        let me = self.drains.table().node();
        let is_ordered_elsewhere =
            |drain: &DrainView| drain.orders.iter().all(|order| order.given_through != *me);
        if view.state == BackendState::Ready {
            program.note_seen(&view.name);
        } else if view.drain.as_ref().is_some_and(is_ordered_elsewhere) && program.may_use(&view.name) {
            self.drains.note_interest(&view.name);
        }
    }

    fn on_transition(self: &Arc<Self>, transition: Transition<'_>) {
        match transition {
            Transition::Start(runtime) => self.restart_resolver(runtime),
            Transition::Leave => {
                self.drains.locals().note_leave();
                self.drains.note_locals(None);
                self.drains.table().flush(); // also if another thread has begun that
            }
            #[cfg(unix)]
            Transition::TakeOver(socket) => self.ask_predecessors(socket),
            #[cfg(unix)]
            Transition::HandOver(socket) => self.answer_successors(socket),
        }
    }
}
