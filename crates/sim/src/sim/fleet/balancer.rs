//! A simulated balancer that uses the tables as the manual describes: it checks backends, sends
//! requests, reports drain progress and takes over connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::{Duration, SystemTime},
};

use phalanx_lb::lb::{
    conntrack::{Flow, FlowKey, Handover},
    counters::CounterView,
    drain::{
        DrainView,
        balancer_report::{BalancerView, Carried},
    },
    health::{Health, HealthStatus},
    live_nodes::MonoTime,
    registers::TableWrite,
    steering::PoolMember,
    table::{Changes, TableLogic as _},
};
use phalanx_node::util::sync::lock;
use phalanx_proto::NodeId;

use super::{BACKENDS, Condition, flow_key, tables::Tables};
use crate::sim::{Pid, micros, process::Process};

/// How often a backend is checked.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The duration of a check if the backend hangs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A counter to which each balancer adds one.
const BALANCERS_COUNTER: &str = "balancers";

/// A deliberate bug, to show that a checker fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    IgnoresHealth,
    SendsNothing,
    NeverChecks,
    /// Reports a drain as complete while connections are open.
    HidesConnections,
    IsNeverDone,
    /// Claims connections whose packets go to other balancers.
    StealsFlows,
    LosesFlows,
    /// Sends the packets of a flow to another backend.
    MisroutesFlows,
    /// Ignores membership changes.
    IgnoresMembership,
    IgnoresCircuits,
    /// Lets the fleet's verdicts overrule its own checks.
    OverrulesOwnChecks,
    NeverClosesCircuits,
}

/// Copies of a balancer's views, which are read far more often than they change.
#[derive(Debug, Default, PartialEq)]
struct CachedViews {
    is_down: [bool; BACKENDS.len()],
    drains: [Option<Arc<DrainView>>; BACKENDS.len()],
    counter: Option<Arc<CounterView>>,
}

impl CachedViews {
    fn from_tables(tables: &Tables) -> Self {
        let drains = tables.fleet.drains.views();

        Self {
            is_down: BACKENDS.map(|name| is_unhealthy(tables, name)),
            drains: BACKENDS.map(|name| drains.get(name)),
            counter: tables.counters.views().get(BALANCERS_COUNTER),
        }
    }
}

/// Whether the fleet's verdict on a backend is that it is unhealthy.
fn is_unhealthy(tables: &Tables, name: &str) -> bool {
    let views = tables.fleet.health.views();
    views.with_view(name, |view| {
        view.is_some_and(|view| view.status == HealthStatus::Unhealthy)
    })
}

/// A balancer's knowledge of one backend when the invariants are checked. It is read from the
/// balancer's tables, and not from its steering.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
pub(super) struct BackendObservation {
    /// The balancer has applied a drain.
    pub(super) is_drained: bool,
    /// No report calls the backend unhealthy, and it has no circuit.
    pub(super) is_working: bool,
    /// The backend's last check has failed: the balancer's own, or else the fleet's.
    pub(super) is_failing: bool,
    pub(super) is_unreachable: bool,
}

/// How a balancer checks its backends. [`SimBalancer`] describes the fields.
#[derive(Clone, Copy)]
pub(super) struct CheckStyle {
    pub(super) reports_only_changes: bool,
    pub(super) has_own_checks: bool,
}

/// A check in progress, whose result is already decided.
struct RunningCheck {
    ends_at: u64,
    status: HealthStatus,
}

pub(crate) struct SimBalancer {
    pub(super) tables: Tables,
    pub(super) has_own_checks: bool,
    views: CachedViews,
    /// The balancer's name in the drain table, if that table counts its connections, as it does for
    /// a `Fleet`.
    counted_as: Option<String>,
    /// For each backend, the open connections and the drain state that were last reported to the
    /// table.
    reported_loads: [Option<Carried>; BACKENDS.len()],
    /// Whether the node has stopped, and will start again in the same process.
    pub(super) restarts_in_process: bool,
    /// When the balancer has last given up each flow.
    pub(super) yielded_at: BTreeMap<FlowKey, u64>,
    /// The configured backends, each with the time of its next check.
    next_checks: Vec<(usize, u64)>,
    /// Whether the balancer reports a check's result only if it has changed.
    reports_only_changes: bool,
    /// The checks in progress, by backend.
    running_checks: BTreeMap<usize, RunningCheck>,
    /// The result of the balancer's own checks of each backend, and when it last changed.
    pub(super) check_results: BTreeMap<usize, (HealthStatus, u64)>,
    /// The end times of the open connections to each backend.
    pub(super) connections: [Vec<u64>; BACKENDS.len()],
    pub(super) defect: Option<Defect>,
    pub(super) observations: [Option<BackendObservation>; BACKENDS.len()],
}

impl SimBalancer {
    pub(super) fn new(
        mut tables: Tables,
        backends: &BTreeSet<usize>,
        check_style: CheckStyle,
        now: u64,
    ) -> Self {
        let CheckStyle {
            reports_only_changes,
            has_own_checks,
        } = check_style;
        let member = if has_own_checks {
            PoolMember::Passing
        } else {
            PoolMember::Unchecked
        };
        tables.configure(backends, member, Duration::from_micros(now));

        let next_checks = backends
            .iter()
            .map(|&backend| (backend, now + first_check_delay(backend, tables.pid)))
            .collect();

        // Half of the processes let the drain table count their connections.
        let counted_as = if tables.pid.is_multiple_of(2) {
            Some(tables.fleet.drains.local_inputs.add_balancer("proxy"))
        } else {
            None
        };

        Self {
            has_own_checks,
            views: CachedViews::default(),
            counted_as,
            reported_loads: Default::default(),
            restarts_in_process: false,
            yielded_at: BTreeMap::new(),
            tables,
            next_checks,
            reports_only_changes,
            running_checks: BTreeMap::new(),
            check_results: BTreeMap::new(),
            connections: Default::default(),
            defect: None,
            observations: [None; BACKENDS.len()],
        }
    }

    pub(super) fn feed_tables(&mut self, process: &mut Process, now: MonoTime) -> Vec<TableWrite> {
        if self.has_defect(Defect::IgnoresMembership) {
            self.tables.skip_membership_changes(process);
        }

        let writes = self.tables.feed_from_core(process, now);
        if self.tables.may_have_changed {
            self.tables.may_have_changed = false;
            self.views = CachedViews::from_tables(&self.tables);
        }

        for (key, handover) in lock(&self.tables.handovers).drain(..) {
            if matches!(handover, Handover::Yielded { .. }) {
                self.yielded_at.insert(key, micros(now));
            }
        }

        writes
    }

    /// Refreshes the cached views after the balancer's own reports.
    fn refresh_views_after_writes(&mut self) {
        if self.tables.fleet.tables_with_writes() > 0 || self.tables.counters.has_writes() {
            self.views = CachedViews::from_tables(&self.tables);
        }
    }

    /// Prepares for its node's leave. A leave implies that no connection is open, except those that
    /// a drain in progress has counted.
    pub(super) fn leave(&mut self, in_process: bool, now: u64) {
        let is_counted = self.counted_as.is_some() && !self.tables.fleet.drains.has_writes();

        for (connections, drain) in self.connections.iter_mut().zip(&self.views.drains) {
            let is_counted_by_drain = is_counted && drain.is_some();
            if !is_counted_by_drain {
                connections.clear();
            }
        }

        self.running_checks.clear();
        self.restarts_in_process = in_process;
        self.tables.stop(Duration::from_micros(now));
    }

    pub(super) fn drain(&self, backend: usize) -> Option<&DrainView> {
        self.views.drains[backend].as_deref()
    }

    /// Whether this balancer sees a circuit breaker for the backend, which any balancer may have
    /// opened. A defect can force either answer.
    pub(super) fn sees_breaker(&self, backend: usize) -> bool {
        if self.has_defect(Defect::NeverClosesCircuits) {
            return true;
        }

        let has_view = self.tables.fleet.circuits.view(BACKENDS[backend]).is_some();
        has_view && !self.has_defect(Defect::IgnoresCircuits)
    }

    /// Whether the balancer opens connections to the backend.
    pub(super) fn uses(&self, backend: usize) -> bool {
        let follows_fleet = !self.has_own_checks || self.has_defect(Defect::OverrulesOwnChecks);
        let is_failing = if follows_fleet {
            self.tables.decision_matches(backend, |decision| {
                decision.is_down || decision.is_circuit_open
            })
        } else {
            self.has_failed_own_check(backend)
        };

        !self.has_applied_drain(backend) && !is_failing
    }

    /// Whether a former checker found the backend healthy no earlier than another checker found it
    /// unhealthy.
    pub(super) fn has_healthy_report_from_past_checker(&self, backend: usize) -> bool {
        let opinions = self.tables.fleet.health.status(BACKENDS[backend]).opinions;

        let oldest_unhealthy_version = opinions
            .iter()
            .filter(|opinion| opinion.health.status == HealthStatus::Unhealthy)
            .map(|opinion| opinion.version)
            .min();
        let Some(oldest_unhealthy_version) = oldest_unhealthy_version else {
            return false;
        };

        opinions
            .iter()
            .filter(|opinion| opinion.is_past && opinion.health.status == HealthStatus::Healthy)
            .any(|healthy| healthy.version >= oldest_unhealthy_version)
    }

    pub(super) fn observe(&self, backend: usize) -> BackendObservation {
        let local_id = &self.tables.live.local_node;
        let view = self.tables.fleet.health.status(BACKENDS[backend]);
        let circuit = self.tables.fleet.circuits.view(BACKENDS[backend]);

        let has_unhealthy_report = view
            .opinions
            .iter()
            .any(|opinion| opinion.health.status == HealthStatus::Unhealthy);

        // A report outlasts the check that it came from, as when the node was paused.
        let own_report = view
            .opinions
            .iter()
            .find(|opinion| opinion.node == *local_id && !opinion.is_past)
            .map(|opinion| &opinion.health);
        let status = own_report.map_or(view.verdict, |report| report.status);

        let has_opened_circuit = circuit
            .iter()
            .flat_map(|circuit| &circuit.opinions)
            .any(|opinion| opinion.node == *local_id);
        let has_reported_unreachable = own_report.is_some_and(|report| report.is_unreachable);

        BackendObservation {
            is_drained: self.has_applied_drain(backend) && !self.has_drain_hold(backend),
            is_working: !has_unhealthy_report && circuit.is_none(),
            is_failing: !self.has_own_checks && status == HealthStatus::Unhealthy,
            is_unreachable: has_opened_circuit || has_reported_unreachable,
        }
    }

    /// Whether steering has decided that the backend is drained.
    pub(super) fn has_applied_drain(&self, backend: usize) -> bool {
        self.tables
            .decision_matches(backend, |decision| decision.is_drained)
    }

    /// Whether steering holds back a drain of the backend.
    pub(super) fn has_drain_hold(&self, backend: usize) -> bool {
        self.tables
            .decision_matches(backend, |decision| decision.drain_hold.is_some())
    }

    /// Whether the balancer's own last check of the backend failed.
    pub(super) fn has_failed_own_check(&self, backend: usize) -> bool {
        self.check_results
            .get(&backend)
            .is_some_and(|(status, _)| *status == HealthStatus::Unhealthy)
    }

    /// Whether the balancer's view of the fleet's verdict leaves the backend in use.
    pub(super) fn sends_to(&self, backend: usize) -> bool {
        let is_allowed = !self.views.is_down[backend] || self.has_defect(Defect::IgnoresHealth);
        is_allowed && !self.has_defect(Defect::SendsNothing)
    }

    pub(super) fn has_defect(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    pub(super) fn connection_count(&self, backend: usize) -> usize {
        self.connections[backend].len()
    }

    pub(super) fn tick(
        &mut self,
        now: u64,
        conditions: [Condition; BACKENDS.len()],
        rng: &mut fastrand::Rng,
    ) {
        if self.has_defect(Defect::NeverChecks) {
            self.check_results.clear();
        } else {
            self.run_checks(now, conditions);
            self.refresh_views_after_writes();
        }

        if self.tables.is_synced() {
            self.serve(now, rng);
        }

        self.report_progress(now);
        self.refresh_views_after_writes();

        debug_assert_eq!(self.views, CachedViews::from_tables(&self.tables));
    }

    fn run_checks(&mut self, now: u64, conditions: [Condition; BACKENDS.len()]) {
        self.advance_requested_checks(now);
        self.finish_checks(now, conditions);
        self.start_checks(now, conditions);
    }

    /// Makes the checks that the health table has requested due immediately.
    fn advance_requested_checks(&mut self, now: u64) {
        let mailbox = &self.tables.requested_checks;
        let mut mailbox = mailbox.lock().expect("the mailbox is not poisoned");
        let requested = std::mem::take(&mut *mailbox);
        drop(mailbox);

        for (backend, next_check_at) in &mut self.next_checks {
            let name = BACKENDS[*backend];
            if requested.iter().any(|target| **target == *name) {
                *next_check_at = now;
            }
        }
    }

    /// Records and reports the results of the checks that have ended.
    fn finish_checks(&mut self, now: u64, conditions: [Condition; BACKENDS.len()]) {
        let finished: Vec<_> = self
            .running_checks
            .iter()
            .filter(|(_, check)| check.ends_at <= now)
            .map(|(backend, check)| (*backend, check.status))
            .collect();

        for (backend, status) in finished {
            self.running_checks.remove(&backend);
            let previous_status = self.check_results.get(&backend).map(|(status, _)| *status);
            if previous_status != Some(status) {
                self.check_results.insert(backend, (status, now));
            }

            let name = BACKENDS[backend];
            let reported = self.tables.fleet.health.reported(name);
            let has_changed = reported.is_none_or(|health| health.status != status);
            // A balancer with its own checks reports every result.
            let skips_repeats = self.reports_only_changes && !self.has_own_checks;
            if skips_repeats && !has_changed {
                continue;
            }

            let mut health = Health::new(status, "checked");
            let is_refused = conditions[backend] == Condition::Refuses;
            health.is_unreachable = status == HealthStatus::Unhealthy && is_refused;

            let mono_now = Duration::from_micros(now);
            let required_checks = 1;
            self.tables.step(mono_now, |fleet, effects| {
                fleet
                    .health
                    .report(name, health, required_checks, &mut effects.health);
            });
        }
    }

    /// Starts the checks that are due, unless the health table assigns them to other nodes.
    fn start_checks(&mut self, now: u64, conditions: [Condition; BACKENDS.len()]) {
        let mono_now = Duration::from_micros(now);
        for (backend, next_check_at) in &mut self.next_checks {
            if *next_check_at > now || self.running_checks.contains_key(backend) {
                continue;
            }
            *next_check_at = now + micros(CHECK_INTERVAL);

            if !self.has_own_checks {
                let name = BACKENDS[*backend];
                let is_assigned = self.tables.step(mono_now, |fleet, effects| {
                    let health = &mut fleet.health;
                    health.should_check(name, mono_now, &mut effects.health)
                });
                if !is_assigned {
                    self.check_results.remove(backend);
                    continue;
                }
            }

            let (status, duration) = match conditions[*backend] {
                Condition::Healthy => (HealthStatus::Healthy, Duration::from_millis(1)),
                Condition::Refuses => (HealthStatus::Unhealthy, Duration::from_millis(1)),
                Condition::Hangs => (HealthStatus::Unhealthy, PROBE_TIMEOUT),
            };
            let ends_at = now + micros(duration);
            self.running_checks
                .insert(*backend, RunningCheck { ends_at, status });
        }
    }

    /// Closes the connections that have ended, and opens a new one.
    fn serve(&mut self, now: u64, rng: &mut fastrand::Rng) {
        for connections in &mut self.connections {
            connections.retain(|ends_at| *ends_at > now);
        }

        let (backend, _) = self.next_checks[rng.usize(..self.next_checks.len())];
        if self.has_applied_drain(backend) {
            // Tell the drain table that the balancer has queried this backend's drain.
            let queried_flags = self.tables.fleet.drains.query_flags();
            queried_flags.with_view(BACKENDS[backend], |flag| {
                if let Some(flag) = flag {
                    flag.store(true, SeqCst);
                }
            });
        } else if self.uses(backend) {
            let is_long = rng.u32(..10) == 0;
            let seconds = if is_long {
                rng.u64(1..100)
            } else {
                rng.u64(1..5)
            };
            let lifetime = Duration::from_secs(seconds);
            self.connections[backend].push(now + micros(lifetime));
        }
    }

    /// Reports drain progress and the balancer's part of the counter.
    fn report_progress(&mut self, now: u64) {
        for index in 0..self.next_checks.len() {
            let (backend, _) = self.next_checks[index];
            self.report_drain_progress(backend, now);
        }

        if !self.counter_includes(&self.tables.live.local_node) {
            let mut changes = discarded_changes();
            let own_part = 1;
            self.tables
                .counters
                .set(BALANCERS_COUNTER, own_part, &mut changes);
            self.views = CachedViews::from_tables(&self.tables);
        }
    }

    fn report_drain_progress(&mut self, backend: usize, now: u64) {
        let load = self.drain_load(backend);
        let now = Duration::from_micros(now);

        if self.counted_as.is_some() {
            self.report_load(backend, load, now);
        } else {
            self.advance_drain(backend, load, now);
        }
    }

    /// The load to report for a backend, which is the default unless the backend is draining.
    fn drain_load(&self, backend: usize) -> Carried {
        if self.drain(backend).is_none() {
            return Carried::default();
        }

        let open = if self.has_defect(Defect::HidesConnections) {
            0
        } else {
            self.connection_count(backend) as u64
        };
        Carried {
            open,
            obeys: !self.has_defect(Defect::IsNeverDone),
        }
    }

    /// Reports a changed load to a drain table that counts this balancer's connections.
    fn report_load(&mut self, backend: usize, load: Carried, now: MonoTime) {
        let Some(name) = &self.counted_as else {
            return;
        };
        let previous = self.reported_loads[backend].replace(load);
        if previous == Some(load) {
            return;
        }

        let mut report = BalancerView::default();
        for &(backend, _) in &self.next_checks {
            let load = self.reported_loads[backend].unwrap_or_default();
            report.carried.insert(BACKENDS[backend].into(), load);
        }

        let balancers = &mut self.tables.fleet.drains.local_inputs.balancers;
        balancers.insert(name.clone(), Arc::new(report));
        self.tables
            .step(now, |fleet, _| fleet.drains.mark_load_changed(None));
    }

    /// Reports changed progress to a drain table that does not count this balancer's connections.
    fn advance_drain(&mut self, backend: usize, load: Carried, now: MonoTime) {
        let Some(view) = self.drain(backend) else {
            return;
        };

        let is_done = load.open == 0 && load.obeys;
        let reported = view.nodes.get(&self.tables.live.local_node);
        let is_unchanged = reported
            .is_some_and(|progress| progress.open == Some(load.open) && progress.done == is_done);
        if is_unchanged {
            return;
        }

        let name = BACKENDS[backend];
        self.tables.step(now, |fleet, effects| {
            let drains = &mut fleet.drains;
            drains.report_progress(name, load.open, is_done, &mut effects.drains)
        });
    }

    /// Handles a packet of a client's flow, and returns the flow's backend if it is known.
    pub(super) fn route(&mut self, client: u16, now: u64) -> Option<SocketAddr> {
        let key = flow_key(client);
        let now = Duration::from_micros(now);
        let changes = &mut discarded_changes();

        if self.has_defect(Defect::LosesFlows) {
            return None;
        }

        let count_packet = |flow: &mut Flow| {
            flow.packets += 1;
            flow.last_seen = SystemTime::UNIX_EPOCH + now;
        };
        let backend = self.tables.flows.route(&key, now, changes, count_packet)?;
        if self.has_defect(Defect::MisroutesFlows) {
            return Some(SocketAddr::new(backend.ip(), 0));
        }
        Some(backend)
    }

    /// Inserts a client's flow, with enough packets for it to be shared.
    pub(super) fn open_flow(&mut self, client: u16, backend: SocketAddr, now: u64) {
        let now = Duration::from_micros(now);
        let wall_time = SystemTime::UNIX_EPOCH + now;
        let mut flow = Flow::new(Some(backend));
        flow.created = wall_time;
        flow.last_seen = wall_time;
        flow.packets = 10;

        let flows = &mut self.tables.flows;
        flows.insert(flow_key(client), flow, now, &mut discarded_changes());
    }

    pub(super) fn owns_flow(&self, client: u16) -> bool {
        self.tables
            .flows
            .view(&flow_key(client))
            .is_some_and(|view| view.is_own)
    }

    /// Whether the balancer's counter includes the part of `other`.
    pub(super) fn counter_includes(&self, other: &NodeId) -> bool {
        self.views
            .counter
            .as_ref()
            .is_some_and(|view| view.parts.contains_key(other))
    }
}

/// A list of changes that collects nothing, for a write that has no watcher.
fn discarded_changes<V>() -> Changes<V> {
    let is_collecting = false;
    Changes::new(is_collecting)
}

/// The time in microseconds until a backend's first check, which staggers the balancers' checks.
const fn first_check_delay(backend: usize, pid: Pid) -> u64 {
    const DELAY_PER_BACKEND: u64 = 1_700_000;
    const DELAY_PER_PROCESS: u64 = 900_000;
    const DELAY_LIMIT: u64 = 5_000_000;

    let delay = backend as u64 * DELAY_PER_BACKEND + pid as u64 * DELAY_PER_PROCESS;
    delay % DELAY_LIMIT
}
