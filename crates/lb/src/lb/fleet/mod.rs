//! One handle for the backend list, health, circuit breakers and drains.
//!
//! The *steering* combines these tables into a decision on whether each backend takes requests. A
//! pool's *floor* is the smallest part of it that keeps taking requests.
//!
//! A *step* applies one input to the fleet's state under its lock. A backend's *row* holds the
//! tables' views of it, and this node's decision on it. The *feed* is the task that passes the
//! cluster's records and members to the tables. The *host* holds the lock around the tables.
//!
//! | module | job |
//! |---|---|
//! | `state`, `running` | the state machine, and the execution of its effects |
//! | `view`, `published` | the views for readers and subscribers |
//! | `custom_rule` | runs an application's health rule |
//! | `readiness` | decides whether the state can be trusted |
//! | `gate`, `requests` | the request path |
//! | `pools`, `host_names` | feed the application's pools, and resolve host names for them |
//! | `balancer` | reports an external balancer's load |
//! | `peer_queries`, `recount` | query that load, and make balancers count for a query |
//! | `flow_counts` | lets drains wait for tracked flows |
//! | `local_policy`, `memory_file` | the floor, freezing, the allowed networks; their saved state |
//! | `unused` | the backends that get no requests here |
//! | `own_record`, `all_records` | share those backends and the floors; read all nodes' records |
//! | `margins` | tests an order against the floors of all nodes |
//! | `drain_persistence` | keeps a drain unconfirmed until it is on the disk |
//! | `replaced_process` | keeps drains correct during an upgrade |
//! | `reporting`, `log` | an application's metrics; the log of decisions on backends |

#[cfg(all(feature = "control", unix))]
mod all_records;
mod balancer;
mod custom_rule;
#[cfg(all(feature = "control", unix))]
mod drain_persistence;
mod flow_counts;
mod gate;
mod host_names;
mod local_policy;
mod log;
#[cfg(all(feature = "control", unix))]
mod margins;
mod memory_file;
#[cfg(all(feature = "control", unix))]
mod own_record;
mod peer_queries;
mod pool_scopes;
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
pub mod state;
#[cfg(test)]
mod tests;
mod unused;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, path::PathBuf, time::Duration};

use phalanx_node::{
    Cluster, Subscription,
    driver::{ANY_RECORD, Driver, Threads, Transition, TransitionListener},
    internals::ClusterInternals,
    map::feed::FeedThread,
    util::sync::lock,
};
use phalanx_proto::Error;

pub use self::host_names::Names;
use self::running::{RequestPath, RunningFleet};
#[cfg(all(feature = "control", unix))]
pub(crate) use self::{
    all_records::{BalancerRecords, MemberRecord},
    margins::{FloorAnswers, PoolChange},
    own_record::BalancerRecord,
};
pub use self::{
    balancer::Balancer,
    recount::{LoadQueries, LoadQuery},
    requests::Open,
    view::{BackendState, BackendView},
};
use self::{
    memory_file::MemoryFile, pools::HostResolver, recount::OnDemandBalancers,
    running::CustomRuleRunner,
};
use self::{
    state::{FleetSnapshot, FleetState},
    view::FleetRow,
};
use super::live_nodes::{ABSENCE_TIMEOUT, MonoTime, is_not_onlooker};
use super::steering::{Steering, SteeringRules};
use super::table::{AttachedTable, Attachment, Feed, TableHost, TableSubscribers};
use super::{
    Backends, Change, ChangeStream, FloorRules, IpNetwork, backends,
    circuit::{self, CircuitBreakers, CircuitRule},
    drain::{self, DrainRules, Drains, balancer_report::BalancerView},
    health::{self, HealthRule, HealthRules, HealthTable},
    validate,
};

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
    /// takes requests immediately.
    pub first_check: Option<Duration>,
    /// Whether this node only observes. Every backend then takes requests, the views show what the
    /// fleet would do, and drains name this node as not applying them. Default: `false`.
    pub observe: bool,
    /// The file in which this node remembers that it is frozen, and which orders it has applied and
    /// held back. Without it, a restart thaws the node and applies the floor to all orders again.
    /// Default: `None`.
    pub memory_file: Option<PathBuf>,
    /// The node is `phalanx agent`. It reads the views only for its balancers, has exactly the
    /// floors of its settings, and does not route by saved state.
    pub(crate) is_agent: bool,
    /// The agent has no balancer. It holds back no order, and shows what the balancers report.
    pub(crate) has_no_balancer: bool,
    /// The agent's pools with `prefer-zone`. An application calls
    /// [`Pool::prefer_zone`](super::pool::Pool::prefer_zone).
    pub(crate) prefer_zone: BTreeSet<String>,
}

impl FleetRules {
    /// Makes these the rules of an agent, whose pools in `prefer_zone` keep requests in their zone.
    pub(crate) fn set_agent(&mut self, has_balancer: bool, prefer_zone: BTreeSet<String>) {
        self.is_agent = true;
        self.has_no_balancer = !has_balancer;
        self.prefer_zone = prefer_zone;
    }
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
            prefer_zone: BTreeSet::new(),
        }
    }
}

/// A balancer's one handle for the shared backend list, health, circuit breakers and drains.
///
/// Let a [`pool`](Self::pool) choose the backend of each request. An application that chooses for
/// itself calls [`try_open`](Self::try_open), and keeps the guard until the request ends.
///
/// Clones are cheap. A table is detached when the last clone of both the fleet and the table is
/// dropped.
///
/// # Drains
///
/// | the application has | a drain |
/// |---|---|
/// | called `pool`, `try_open` or [`opened`](Self::opened) | waits for its open requests. Progress is reported automatically |
/// | only queried: by [`takes_requests`](Self::takes_requests), [`view`](Self::view), [`all`](Self::all), [`changes`](Self::changes) or [`on_change`](Self::on_change) | waits for [`Drains::complete`]. It stops waiting after a minute, unless the application reports [progress](Drains::progress) or keeps querying that backend |
/// | done none of that | does not wait for it |
///
/// An application that only displays backends should have the tag [`ONLOOKER`](super::ONLOOKER).
///
/// # Examples
/// ```
/// use phalanx::lb::{BackendState, Fleet, drain::Drain};
/// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
/// # async fn example() -> Result<(), phalanx::Error> {
/// # let mut config = Config::default();
/// # config.enabled = true;
/// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
/// # config.bind_port = 0;
/// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
/// # let cluster = Cluster::new(config)?;
/// # cluster.start().await?;
/// let fleet = Fleet::attach(&cluster)?;
/// // Until it has synced, the node does not know which backends are drained.
/// cluster.wait_synced(std::time::Duration::from_secs(10)).await?;
/// let request = fleet.try_open("web-1").expect("the backend takes requests");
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
    /// Keeps the records of waivers attached, which have no table of their own. A waiver lets a
    /// backend be removed even below the floor.
    _waivers: Attachment,
    host: Arc<TableHost<RunningFleet>>,
    requests: Arc<RequestPath>,
    subscribers: TableSubscribers<BackendView>,
    open_for: Duration,
    local_rules: SteeringRules,
    memory_file: Option<Arc<MemoryFile>>,
    /// The balancers that count their connections only when they are queried.
    on_demand: OnDemandBalancers,
    names: OnceLock<Names>,
    resolver: Mutex<HostResolver>,
    #[cfg(unix)]
    upgrade_state: Mutex<replaced_process::UpgradeState>,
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
        inner.register_query_handlers(cluster)?;

        let weak_fleet = Arc::downgrade(&inner);
        let driver = cluster.driver();
        driver.on_transition(TransitionListener::Fleet, move |transition| {
            if let Some(fleet) = weak_fleet.upgrade() {
                fleet.on_transition(transition);
            }
        });

        let reports_on_itself = is_not_onlooker(&cluster.local_node().tags);
        let has_no_balancer = inner.local_rules.has_no_balancer;
        inner.update_drain_inputs(|inputs| {
            inputs.is_fleet_attached = true;
            inputs.has_no_balancer = has_no_balancer;
            inputs.reports_on_itself = reports_on_itself;
        });

        let fleet = Self(inner);
        #[cfg(feature = "metrics")]
        if fleet.0.local_rules.is_embedded {
            fleet.register_gauges(cluster);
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
    /// An application that has seen a backend ready may use it, so its drain
    /// [waits for the application](Self#drains).
    #[must_use]
    pub fn view(&self, name: impl AsRef<str>) -> BackendView {
        let view = self.peek(name);
        if self.0.local_rules.is_embedded {
            self.0.mark_may_use_backend(&view);
        }

        view
    }

    /// Returns the view of every backend that is known from the shared list, a check, a circuit, a
    /// drain or a balancer of this node. From this call on, drains
    /// [wait for the application](Self#drains).
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, BackendView> {
        self.0.mark_may_use_any_backend();
        self.peek_all()
    }

    /// The names of [all](Self::all) backends, without the cost of their views.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        let snapshot = self.0.with_state(FleetState::snapshot);
        self.0.rows(snapshot).into_keys().collect()
    }

    /// Calls `callback` with every change of a backend's view, in order, on a dedicated thread.
    /// From this call on, drains [wait for the application](Self#drains).
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<BackendView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.mark_may_use_any_backend();

        // This stream keeps the published views up to date until the callback is subscribed.
        let _stream = self.peek_changes();
        self.0.subscribers.subscribe(Box::new(callback))
    }

    /// Returns a stream of all future changes. From this call on, drains
    /// [wait for the application](Self#drains).
    pub fn changes(&self) -> ChangeStream<BackendView> {
        self.0.mark_may_use_any_backend();
        self.peek_changes()
    }

    /// Registers an external balancer, such as HAProxy, under a display name. Call it before the
    /// node starts, so that drains wait for the balancer's first [report](Balancer::report).
    pub fn balancer(&self, name: impl AsRef<str>) -> Balancer {
        Balancer::new(&self.0, name.as_ref())
    }
}

// Reads for an operator's commands, which send no requests and so hold up no drain.
impl Fleet {
    pub(crate) fn peek(&self, name: impl AsRef<str>) -> BackendView {
        let name = name.as_ref();
        let row = self.0.with_state(|state| state.row(name));
        row.view(name, self.0.health.evaluator())
    }

    pub(crate) fn peek_all(&self) -> BTreeMap<String, BackendView> {
        let snapshot = self.0.with_state(FleetState::snapshot);
        self.0.views(snapshot)
    }

    /// Subscribes to the changes of the views. The first subscriber starts their publication.
    pub(crate) fn peek_changes(&self) -> ChangeStream<BackendView> {
        self.0.host.run_timers_if_unstarted();

        self.0.host.update(|fleet, _, _| {
            // Views are not published while nobody reads them, so the first reader needs a
            // baseline.
            let is_first_reader = !self.0.subscribers.has_record_readers();
            if is_first_reader {
                let views = self.0.views(fleet.state.snapshot());
                fleet.views.set_baseline(views);
            }

            let matches_all = |_: &Change<BackendView>| true;
            ChangeStream(self.0.subscribers.stream(matches_all))
        })
    }
}

impl FleetRules {
    /// Validates the local rules, and resumes from the memory file.
    fn build_steering(&self) -> Result<Steering, Error> {
        validate::period("the time for which a circuit opens", self.open_for)?;
        if let Some(timeout) = self.first_check {
            validate::period("the wait for a first check", timeout)?;
        }

        let mut steering = Steering::new(SteeringRules {
            floors: self.min_ready.clone(),
            networks: self.backend_networks.clone(),
            first_check_timeout: self.first_check,
            observe: self.observe,
            is_embedded: !self.is_agent,
            has_no_balancer: self.has_no_balancer,
            prefer_zone: self.prefer_zone.clone(),
        });

        if let Some(path) = &self.memory_file
            && let Some(saved_state) = memory_file::read(path)?
        {
            steering.restore(saved_state, MonoTime::ZERO);
        }

        Ok(steering)
    }
}

impl Inner {
    /// Attaches all tables under one lock, and starts their feed, a custom rule's thread and the
    /// saving of the memory file.
    fn attach(cluster: &Cluster, rules: FleetRules) -> Result<Self, Error> {
        let driver = cluster.driver();
        let steering = rules.build_steering()?;
        let local_rules = steering.rules.clone();
        let has_custom_rule = matches!(rules.health.rule, HealthRule::Custom(_));

        let (health, into_health_table) = HealthTable::build_logic(cluster, rules.health)?;
        rules.circuits.validate()?;
        let drains = Drains::build_logic(cluster, rules.drains)?;
        let state = FleetState::new(cluster.node_id(), health, rules.circuits, drains, steering);

        let running = RunningFleet::new(driver, state);
        let requests = Arc::clone(&running.requests);
        let subscribers = Arc::clone(&running.views.subscribers);
        let host = Arc::new(TableHost::new(driver, running));

        let mut feed = Feed::new(&host);
        let health =
            AttachedTable::attach_to_host(driver, host.clone(), &mut feed, health::check_record)?;
        let circuits =
            AttachedTable::attach_to_host(driver, host.clone(), &mut feed, circuit::check_record)?;
        let drains =
            AttachedTable::attach_to_host(driver, host.clone(), &mut feed, drain::check_record)?;
        let waivers = feed.attach(
            driver,
            const { &[Steering::WAIVERS] },
            ABSENCE_TIMEOUT,
            ANY_RECORD,
        )?;
        let list =
            AttachedTable::attach_to_host(driver, host.clone(), &mut feed, backends::check_record)?;
        feed.start(FeedThread::Shared)?;

        if has_custom_rule {
            CustomRuleRunner::start(driver, &host)?;
        }

        let memory_file = match rules.memory_file {
            Some(path) => {
                let file = MemoryFile::start(path, &host, driver.threads())?;
                Some(file)
            }
            None => None,
        };

        Ok(Self {
            threads: Arc::clone(driver.threads()),
            health: into_health_table(health),
            circuits: CircuitBreakers(Arc::new(circuits)),
            drains: Drains::new(drains, Arc::clone(&requests.application_load)),
            backends: Backends(Arc::new(list)),
            _waivers: waivers,
            memory_file,
            host,
            requests,
            subscribers,
            open_for: rules.open_for,
            local_rules,
            on_demand: OnDemandBalancers::default(),
            names: OnceLock::new(),
            resolver: Mutex::default(),
            #[cfg(unix)]
            upgrade_state: Mutex::default(),
            subscriptions: Mutex::default(),
        })
    }

    fn driver(&self) -> Option<Arc<Driver>> {
        self.host.link.driver()
    }

    /// Reads the state between two steps. Until the feed has started, this first runs the timers
    /// that are due. `reader` runs under the fleet's lock, and must not use the fleet.
    fn with_state<R>(&self, reader: impl FnOnce(&FleetState) -> R) -> R {
        self.host.run_timers_if_unstarted();
        self.host.with_state(|fleet| reader(&fleet.state))
    }

    fn with_steering<R>(&self, reader: impl FnOnce(&Steering) -> R) -> R {
        self.with_state(|state| reader(&state.steering))
    }

    /// The last report of each external balancer, by name.
    fn balancer_reports(&self) -> BTreeMap<String, Arc<BalancerView>> {
        self.with_state(|state| state.drains.local_inputs.balancers.clone())
    }

    /// Applies a local input to the state, as one step.
    fn update_state<R>(&self, input: impl FnOnce(&mut FleetState, MonoTime) -> R) -> R {
        self.host.update(|fleet, now, after_unlock| {
            fleet.step(now, after_unlock, |state, _| input(state, now))
        })
    }

    /// Changes the local inputs of the drains as one step, which recomputes this node's progress
    /// with every drain.
    fn update_drain_inputs<R>(&self, change: impl FnOnce(&mut drain::LocalDrainInputs) -> R) -> R {
        self.update_state(|state, _| {
            let all_backends = None;
            state.drains.mark_load_changed(all_backends);
            change(&mut state.drains.local_inputs)
        })
    }

    /// The rows of all backends that a table, the application or a balancer has.
    fn rows(&self, snapshot: FleetSnapshot) -> BTreeMap<String, Arc<FleetRow>> {
        let FleetSnapshot { rows, reports } = snapshot;
        let mut all_rows: BTreeMap<_, _> = rows
            .iter()
            .filter(|(_, row)| row.is_known())
            .map(|(name, row)| (name.to_string(), Arc::clone(row)))
            .collect();

        // Add the backends that only the application or a balancer uses.
        let open_counts = self.requests.application_load.open_counts();
        let balancer_backends = reports.iter().flat_map(|report| report.carried.keys());
        let empty_row = Arc::default();
        for name in open_counts.keys().chain(balancer_backends) {
            if !all_rows.contains_key(name) {
                let row = rows.get(name.as_str()).unwrap_or(&empty_row);
                all_rows.insert(name.clone(), Arc::clone(row));
            }
        }

        all_rows
    }

    fn views(&self, snapshot: FleetSnapshot) -> BTreeMap<String, BackendView> {
        let mut views = BTreeMap::new();
        for (name, row) in self.rows(snapshot) {
            let view = row.view(&name, self.health.evaluator());
            views.insert(name, view);
        }

        views
    }

    /// Records that the application may route requests by the views of all backends.
    fn mark_may_use_any_backend(&self) {
        if self.local_rules.is_embedded {
            self.requests.application_load.mark_may_use_any();
        }
    }

    /// Records that the application may route requests by this view.
    fn mark_may_use_backend(&self, view: &BackendView) {
        let application_load = &self.requests.application_load;
        if view.state == BackendState::Ready {
            application_load.mark_may_use(&view.name);
            return;
        }

        let Some(drain) = &view.drain else {
            return;
        };

        // An application that has given the order reads the view to follow its progress. If that
        // counted as use, the application would wait for itself indefinitely.
        let local_node = self.drains.table().node();
        let is_ordered_here = drain
            .orders
            .iter()
            .any(|order| order.given_through == *local_node);
        if !is_ordered_here && application_load.may_use(&view.name) {
            self.drains.mark_queried(&view.name);
        }
    }

    /// Handles the node's start, its leaving, and the stages of an upgrade.
    fn on_transition(self: &Arc<Self>, transition: Transition<'_>) {
        match transition {
            Transition::Start(runtime) => {
                self.update_drain_inputs(|inputs| inputs.has_left = false);
                self.restart_resolver(runtime);
            }
            Transition::Leave => {
                let open_counts = self.requests.application_load.open_counts();
                // Drains keep waiting for a node that leaves with open requests.
                let has_requests = open_counts.values().any(|open| *open > 0);
                self.update_drain_inputs(|inputs| {
                    inputs.has_left = true;
                    inputs.left_with_requests = has_requests;
                });
                self.host.flush_all_writes(); // even if another thread has begun a flush
            }
            #[cfg(unix)]
            Transition::TakeOver(socket) => self.start_querying_predecessors(socket),
            #[cfg(unix)]
            Transition::BeforeHandOver => self.host.flush_all_writes(),
            #[cfg(unix)]
            Transition::HandOver(socket) => self.start_answering_successors(socket),
        }
    }
}
