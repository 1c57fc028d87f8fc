//! One handle for the backend list, health, circuit breakers and drains.
//!
//! `state` is the state machine, `running` performs its effects, and `view` and `published` are for
//! readers. `custom_rule` runs a program's rule of health, and `readiness` says whether the state
//! can be trusted. `gate` and `requests` serve the request path. `pools` feeds the program's pools,
//! for which `host_names` resolves host names. `balancer` reports an external balancer's load,
//! `peer_queries` queries it, and `recount` has balancers count for such a query. `local_policy`
//! has the floor, freezing and the allowed networks, and `memory_file` saves their state. `unused`
//! has the backends that get no requests here. `own_record` tells the other nodes of those and of
//! the floors, `all_records` reads theirs, and `margins` tests an order against all of them.
//! `shares` says what a weight comes to. `saving` keeps a drain unconfirmed until it is on the
//! disk, and `replaced_process` keeps drains true through an upgrade. `reporting` has a program's
//! metrics. `log` explains the decisions on backends.

#[cfg(all(feature = "control", unix))]
mod all_records;
mod balancer;
mod custom_rule;
mod flow_counts;
mod gate;
#[cfg_attr(
    not(feature = "agent"),
    allow(unreachable_pub, reason = "only the agent is outside the crate")
)]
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
mod published;
mod readiness;
mod recount;
#[cfg(unix)]
mod replaced_process;
#[cfg(feature = "metrics")]
mod reporting;
mod requests;
mod running;
#[cfg(all(feature = "control", unix))]
mod saving;
#[cfg(all(feature = "control", unix))]
mod shares;
pub(crate) mod state;
#[cfg(test)]
mod tests;
mod unused;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, path::PathBuf, time::Duration};

#[cfg_attr(
    not(feature = "agent"),
    allow(unreachable_pub, reason = "only the agent is outside the crate")
)]
pub use self::host_names::Names;
use self::running::{RequestPath, RunningFleet};
#[cfg(all(feature = "control", unix))]
pub(crate) use self::{
    all_records::{BalancerRecords, MemberRecord},
    margins::{FloorAnswers, PoolChange},
};
pub use self::{
    balancer::Balancer,
    recount::{LoadQueries, LoadQuery},
    requests::Open,
    view::{BackendState, BackendView},
};
use self::{
    memory_file::MemoryFile, pools::HostResolver, recount::OnDemand, running::CustomVerdicts,
};
use self::{
    state::{FleetSnapshot, FleetState},
    view::FleetRow,
};
use super::live_nodes::{ABSENCE, Moment, has_tables};
use super::steering::{Steering, SteeringRules};
use super::table::{AttachedTable, Attachment, Feed, TableHost, TableSubscribers};
use super::{
    Backends, BalancerView, Change, ChangeStream, CircuitBreakers, CircuitRule, DrainRules,
    DrainView, Drains, FloorRules, HealthRule, HealthRules, HealthTable, IpNetwork, backends,
    circuit, drain, health, validate,
};
use crate::driver::{ANY_RECORD, Driver, Threads, Transition, TransitionListener};
use crate::{Cluster, Error, Subscription, map::link::FeedThread, util::sync::lock};

/// Settings of a [`Fleet`]. Use the same `health`, `circuits` and `drains` on all nodes; the others
/// are local.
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
    /// How long a circuit stays open after too many requests [failed](Open::failed): 1 ms to 366
    /// days. A longer time avoids more failures; a shorter one brings a recovered backend back
    /// sooner. Default: 10 s.
    pub open_for: Duration,
    /// The floor: the smallest part of each pool that keeps taking requests at this node. By
    /// default it holds back no order, and other nodes' checks and circuits never empty a pool.
    pub min_ready: FloorRules,
    /// The networks in which listed addresses may lie. For an address outside them,
    /// [`Fleet::entries`] and the views keep the previous one. Default: empty, which allows all.
    pub backend_networks: Vec<IpNetwork>,
    /// If set, a backend that is newly listed in a checked pool takes requests only after its first
    /// good check, or after this time if nobody checks it: 1 ms to 366 days. Default: `None`, so it
    /// takes requests at once.
    pub first_check: Option<Duration>,
    /// Whether this node only observes. Every backend then takes requests, the views show what the
    /// fleet would do, and drains name this node as not obeying. Default: `false`.
    pub observe: bool,
    /// The file in which this node remembers that it is frozen, and which orders it has obeyed and
    /// held. Without it, a restart thaws the node and applies the floor to all orders anew.
    /// Default: `None`.
    pub memory_file: Option<PathBuf>,
    /// The node is `phalanx agent`. It reads the views only for its balancers, has exactly the
    /// floors of its settings, and does not steer by saved state. Not stable API.
    #[doc(hidden)]
    pub is_agent: bool,
    /// The agent has no balancer. It holds no order, and shows what the balancers report. Not
    /// stable API.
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
/// Let a [`pool`](Self::pool) choose the backend of each request. A program that chooses for itself
/// calls [`try_open`](Self::try_open), and keeps the guard until the request ends.
///
/// Clones are cheap. A table is detached when the last clone of both the fleet and the table is
/// dropped.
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
/// use phalanx::lb::{BackendState, Fleet, drain::Drain};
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
    #[cfg_attr(
        not(unix),
        expect(dead_code, reason = "a hand-over needs a Unix socket")
    )]
    threads: Arc<Threads>,
    health: HealthTable,
    circuits: CircuitBreakers,
    drains: Drains,
    backends: Backends,
    _waivers: Attachment,
    host: Arc<TableHost<RunningFleet>>,
    requests: Arc<RequestPath>,
    subscribers: TableSubscribers<BackendView>,
    open_for: Duration,
    local: SteeringRules,
    memory: Option<Arc<MemoryFile>>,
    on_demand: OnDemand,
    names: OnceLock<Names>,
    resolver: Mutex<HostResolver>,
    #[cfg(unix)]
    succession: Mutex<replaced_process::Succession>,
    /// The handlers for other nodes' queries.
    subscriptions: Mutex<Vec<Subscription>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.subscribers.close();
        let subscriptions = std::mem::take(&mut *lock(&self.subscriptions));
        for subscription in subscriptions {
            subscription.unsubscribe();
        }
    }
}

impl fmt::Debug for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fleet")
            .field("backends", &self.names().len())
            .finish()
    }
}

impl Fleet {
    /// Attaches the tables with the default rules.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if one of these tables is attached already; [`Error::NoThread`];
    /// [`Error::System`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        Self::attach_with(cluster, FleetRules::default())
    }

    /// Attaches the tables with custom rules.
    ///
    /// # Errors
    /// [`Error::InvalidReport`] if a rule is out of range; [`Error::File`] if the memory file
    /// cannot be read; any error of [`attach`](Self::attach).
    pub fn attach_with(cluster: &Cluster, rules: FleetRules) -> Result<Self, Error> {
        let inner = Arc::new(Inner::attach(cluster, rules)?);
        inner.answer_queries(cluster)?;
        let fleet = Arc::downgrade(&inner);
        cluster
            .driver()
            .on_transition(TransitionListener::Fleet, move |transition| {
                if let Some(fleet) = fleet.upgrade() {
                    fleet.on_transition(transition);
                }
            });
        let reports_on_itself = has_tables(&cluster.local_node().tags);
        inner.change_locals(|locals| {
            locals.is_fleet = true;
            locals.is_announced = reports_on_itself;
        });
        let fleet = Self(inner);
        #[cfg(feature = "metrics")]
        if fleet.0.local.is_program {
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
    /// A program that has seen a backend ready may use it, so its drain
    /// [waits for the program](Self#drains).
    #[must_use]
    pub fn view(&self, name: impl AsRef<str>) -> BackendView {
        let view = self.look(name);
        if self.0.local.is_program {
            self.0.note_seen(&view);
        }
        view
    }

    /// Returns the view of every backend that is known from the shared list, a check, a circuit, a
    /// drain or a balancer of this node. From this call on, drains
    /// [wait for the program](Self#drains).
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, BackendView> {
        self.0.note_steering();
        self.look_at_all()
    }

    /// The names of [all](Self::all) backends, without the cost of their views.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        self.0
            .rows(self.0.look(FleetState::snapshot))
            .into_keys()
            .collect()
    }

    /// Calls `callback` with every change of a backend's view, in order, on a dedicated thread.
    /// From this call on, drains [wait for the program](Self#drains).
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<BackendView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.note_steering();
        let _kept = self.look_at_changes(); // keeps the baseline up to date meanwhile
        self.0.subscribers.subscribe(Box::new(callback))
    }

    /// Returns a stream of all future changes. From this call on, drains
    /// [wait for the program](Self#drains).
    pub fn changes(&self) -> ChangeStream<BackendView> {
        self.0.note_steering();
        self.look_at_changes()
    }

    /// Registers an external balancer, such as HAProxy, under a display name. Call it before the
    /// node starts, so that drains wait for the balancer's first [report](Balancer::report).
    pub fn balancer(&self, name: impl AsRef<str>) -> Balancer {
        Balancer::new(&self.0, name.as_ref())
    }
}

/// Reads for an operator's commands, which send no requests and so hold up no drain.
impl Fleet {
    pub(crate) fn look(&self, name: impl AsRef<str>) -> BackendView {
        let name = name.as_ref();
        self.0
            .look(|state| state.row(name))
            .view(name, self.0.health.judge())
    }

    pub(crate) fn look_at_all(&self) -> BTreeMap<String, BackendView> {
        self.0.views(self.0.look(FleetState::snapshot))
    }

    pub(crate) fn look_at_changes(&self) -> ChangeStream<BackendView> {
        self.0.host.catch_up();
        self.0.host.act(|fleet, _, _| {
            if !self.0.subscribers.has_readers() {
                fleet.views.begin_with(self.0.views(fleet.state.snapshot()));
            }
            ChangeStream(self.0.subscribers.stream(|_| true))
        })
    }
}

impl FleetRules {
    /// Validates the local rules, and resumes from the memory file.
    fn steering(&self) -> Result<Steering, Error> {
        validate::period("the time for which a circuit opens", self.open_for)?;
        if let Some(timeout) = self.first_check {
            validate::period("the wait for a first check", timeout)?;
        }
        let mut steering = Steering::new(SteeringRules {
            floors: self.min_ready.clone(),
            networks: self.backend_networks.clone(),
            first_check: self.first_check,
            observe: self.observe,
            is_program: !self.is_agent,
            has_no_balancer: self.has_no_balancer,
        });
        if let Some(path) = &self.memory_file
            && let Some(memory) = memory_file::read(path)?
        {
            steering.restore(memory, Moment::ZERO);
        }
        Ok(steering)
    }
}

impl Inner {
    fn attach(cluster: &Cluster, rules: FleetRules) -> Result<Self, Error> {
        let driver = cluster.driver();
        let steering = rules.steering()?;
        let local_rules = steering.rules.clone();
        let has_custom_rule = matches!(rules.health.rule, HealthRule::Custom(_));
        let (health, into_health_table) = HealthTable::prepare(cluster, rules.health)?;
        rules.circuits.check()?;
        let drains = Drains::prepare(cluster, rules.drains)?;
        let state = FleetState::new(cluster.node_id(), health, rules.circuits, drains, steering);
        let running = RunningFleet::new(driver, state);
        let requests = Arc::clone(&running.requests);
        let subscribers = Arc::clone(&running.views.subscribers);
        let host = Arc::new(TableHost::new(driver, running));

        let mut feed = Feed::new(&host);
        let health =
            AttachedTable::attach_in(driver, host.clone(), &mut feed, health::check_record)?;
        let circuits =
            AttachedTable::attach_in(driver, host.clone(), &mut feed, circuit::check_record)?;
        let drains =
            AttachedTable::attach_in(driver, host.clone(), &mut feed, drain::check_record)?;
        let waivers = feed.attach(driver, const { &[Steering::WAIVERS] }, ABSENCE, ANY_RECORD)?;
        let list =
            AttachedTable::attach_in(driver, host.clone(), &mut feed, backends::check_record)?;
        feed.start(FeedThread::Shared)?;
        if has_custom_rule {
            CustomVerdicts::start(driver, &host)?;
        }
        Ok(Self {
            threads: Arc::clone(driver.threads()),
            health: into_health_table(health),
            circuits: CircuitBreakers(Arc::new(circuits)),
            drains: Drains::new(drains, Arc::clone(&requests.program)),
            backends: Backends(Arc::new(list)),
            _waivers: waivers,
            memory: rules
                .memory_file
                .map(|path| MemoryFile::start(path, &host, driver.threads()))
                .transpose()?,
            host,
            requests,
            subscribers,
            open_for: rules.open_for,
            local: local_rules,
            on_demand: OnDemand::default(),
            names: OnceLock::new(),
            resolver: Mutex::default(),
            #[cfg(unix)]
            succession: Mutex::default(),
            subscriptions: Mutex::default(),
        })
    }

    fn driver(&self) -> Option<Arc<Driver>> {
        self.host.link.driver()
    }

    /// Reads the state between two steps. `look` runs under the fleet's lock, and must not use the
    /// fleet.
    fn look<R>(&self, reader: impl FnOnce(&FleetState) -> R) -> R {
        self.host.catch_up();
        self.host.look(|fleet| reader(&fleet.state))
    }

    fn steering<R>(&self, reader: impl FnOnce(&Steering) -> R) -> R {
        self.look(|state| reader(&state.steering))
    }

    fn reports(&self) -> BTreeMap<String, Arc<BalancerView>> {
        self.look(|state| state.drains.locals.balancers.clone())
    }

    /// Passes a local input, as one step.
    fn step<R>(&self, input: impl FnOnce(&mut FleetState, Moment) -> R) -> R {
        self.host.act(|fleet, now, after_unlock| {
            fleet.step(now, after_unlock, |state, _| input(state, now))
        })
    }

    fn change_locals<R>(&self, change: impl FnOnce(&mut drain::Locals) -> R) -> R {
        self.step(|state, _| {
            state.drains.note_locals(None);
            change(&mut state.drains.locals)
        })
    }

    /// The rows of all backends that a table, the program or a balancer has.
    fn rows(
        &self,
        FleetSnapshot { rows, reports }: FleetSnapshot,
    ) -> BTreeMap<String, Arc<FleetRow>> {
        let known = rows.iter().filter(|(_, row)| row.is_known());
        let mut all: BTreeMap<_, _> = known
            .map(|(name, row)| (name.to_string(), Arc::clone(row)))
            .collect();
        let counted = self.requests.program.all();
        let nothing = Arc::default();
        for name in counted
            .keys()
            .chain(reports.iter().flat_map(|report| report.carried.keys()))
        {
            if !all.contains_key(name) {
                all.insert(
                    name.clone(),
                    Arc::clone(rows.get(name.as_str()).unwrap_or(&nothing)),
                );
            }
        }
        all
    }

    fn views(&self, snapshot: FleetSnapshot) -> BTreeMap<String, BackendView> {
        let rows = self.rows(snapshot).into_iter();
        rows.map(|(name, row)| (name.clone(), row.view(&name, self.health.judge())))
            .collect()
    }

    /// Notes that the program may steer by the views of all backends.
    fn note_steering(&self) {
        if self.local.is_program {
            self.requests.program.note_asked();
        }
    }

    /// Notes that the program may steer by this view.
    fn note_seen(&self, view: &BackendView) {
        let program = &self.requests.program;
        // A program that has given the order asks in order to follow it, and would otherwise wait
        // for itself for ever.
        let me = self.drains.table().node();
        let is_ordered_elsewhere =
            |drain: &DrainView| drain.orders.iter().all(|order| order.given_through != *me);
        if view.state == BackendState::Ready {
            program.note_seen(&view.name);
        } else if view.drain.as_ref().is_some_and(is_ordered_elsewhere)
            && program.may_use(&view.name)
        {
            self.drains.note_interest(&view.name);
        }
    }

    fn on_transition(self: &Arc<Self>, transition: Transition<'_>) {
        match transition {
            Transition::Start(runtime) => self.restart_resolver(runtime),
            Transition::Leave => {
                let has_requests = self.requests.program.all().values().any(|open| *open > 0);
                self.change_locals(|locals| locals.left_with_requests = has_requests);
                self.host.flush_all(); // also if another thread has begun that
            }
            #[cfg(unix)]
            Transition::TakeOver(socket) => self.ask_predecessors(socket),
            #[cfg(unix)]
            Transition::BeforeHandOver => self.host.flush_all(),
            #[cfg(unix)]
            Transition::HandOver(socket) => self.answer_successors(socket),
        }
    }
}
