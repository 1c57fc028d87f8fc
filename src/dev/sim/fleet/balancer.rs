//! A simulated balancer that uses the tables as the manual describes: it checks backends, sends
//! requests, reports drain progress and takes over connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use super::{BACKENDS, Condition, flow_key, tables::Tables};
use crate::{
    NodeId,
    dev::sim::{micros, process::Process},
    lb::{
        PoolMember,
        conntrack::Flow,
        counters::CounterView,
        drain::DrainView,
        external::{BalancerView, Carried},
        fleet::state::FleetState,
        health::{Health, HealthStatus},
        live_nodes::Moment,
        registers::TableWrite,
        table::{Changes, TableLogic as _},
    },
};

/// How often a backend is checked.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// How long a check of a backend that hangs takes.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A counter to which each balancer adds one.
const BALANCERS: &str = "balancers";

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
    TakesClients,
    /// Ignores membership changes.
    SeesNobodyGo,
    IgnoresCircuits,
    /// Lets the fleet's verdicts overrule its own checks.
    DoubtsOwnChecks,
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
    fn of(tables: &Tables) -> Self {
        let health = tables.fleet.health.views();
        let drains = tables.fleet.drains.views();
        let status_of = |name| health.look(name, |view| view.map(|view| view.status));
        Self {
            is_down: BACKENDS.map(|name| status_of(name) == Some(HealthStatus::Unhealthy)),
            drains: BACKENDS.map(|name| drains.get(name)),
            counter: tables.counters.views().get(BALANCERS),
        }
    }
}

/// A balancer's knowledge of one backend at a look of the checkers, read from its tables and not
/// from its steering.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
pub(super) struct BackendLook {
    /// It has obeyed a drain.
    pub(super) is_out: bool,
    /// No report and no circuit speaks against the backend.
    pub(super) is_sound: bool,
    /// The backend's last check has failed: the balancer's own, or else the fleet's.
    pub(super) fails: bool,
    pub(super) is_unreachable: bool,
}

pub(crate) struct SimBalancer {
    pub(super) tables: Tables,
    pub(super) has_own_checks: bool,
    views: CachedViews,
    /// Its name in the drain table, if the table counts its connections, as it does for a `Fleet`.
    counted_as: Option<String>,
    /// The load that the table was told last.
    told: [Option<Carried>; BACKENDS.len()],
    /// Its node has stopped, and will start again in the same process.
    pub(super) restarts_in_place: bool,
    /// The backends that it has, each with when it is checked next.
    has: Vec<(usize, u64)>,
    /// Whether it reports only what has changed.
    is_terse: bool,
    /// Checks under way: when each ends, and how.
    checks: BTreeMap<usize, (u64, HealthStatus)>,
    /// The result of its own checks of each backend, and since when.
    pub(super) found: BTreeMap<usize, (HealthStatus, u64)>,
    /// Connections to each backend, by when they end.
    pub(super) open: [Vec<u64>; BACKENDS.len()],
    pub(super) defect: Option<Defect>,
    pub(super) looks: [Option<BackendLook>; BACKENDS.len()],
}

impl SimBalancer {
    pub(super) fn new(
        mut tables: Tables,
        backends: &BTreeSet<usize>,
        (reports_only_changes, has_own_checks): (bool, bool),
        now: u64,
    ) -> Self {
        let member = if has_own_checks {
            PoolMember::Passing
        } else {
            PoolMember::Unchecked
        };
        tables.configure(backends, member, Duration::from_micros(now));
        // Stagger the balancers' checks.
        let phase = |backend: usize| {
            now + (backend as u64 * 1_700_000 + tables.pid as u64 * 900_000) % 5_000_000
        };
        let has = backends
            .iter()
            .map(|backend| (*backend, phase(*backend)))
            .collect();
        Self {
            has_own_checks,
            views: CachedViews::default(),
            counted_as: tables
                .pid
                .is_multiple_of(2)
                .then(|| tables.fleet.drains.locals.add("proxy")),
            told: Default::default(),
            restarts_in_place: false,
            tables,
            has,
            is_terse: reports_only_changes,
            checks: BTreeMap::new(),
            found: BTreeMap::new(),
            open: Default::default(),
            defect: None,
            looks: [None; BACKENDS.len()],
        }
    }

    pub(super) fn hear(&mut self, process: &mut Process, now: Moment) -> Vec<TableWrite> {
        if self.does(Defect::SeesNobodyGo) {
            self.tables.look_away(process);
        }
        let writes = self.tables.hear(process, now);
        if std::mem::take(&mut self.tables.is_touched) {
            self.views = CachedViews::of(&self.tables);
        }
        writes
    }

    /// Renews the copies after a report of its own.
    fn read_own_reports(&mut self) {
        if self.tables.fleet.tables_with_writes() > 0 || self.tables.counters.has_writes() {
            self.views = CachedViews::of(&self.tables);
        }
    }

    /// Prepares for its node's leave. A goodbye says that nothing is open, except what a drain
    /// under way has counted.
    pub(super) fn leave(&mut self, in_place: bool, now: u64) {
        let is_counted = self.counted_as.is_some() && !self.tables.fleet.drains.has_writes();
        for (connections, drain) in self.open.iter_mut().zip(&self.views.drains) {
            if !is_counted || drain.is_none() {
                connections.clear();
            }
        }
        self.checks.clear();
        self.restarts_in_place = in_place;
        self.tables.stop(Duration::from_micros(now));
    }

    pub(super) fn drain(&self, backend: usize) -> Option<&DrainView> {
        self.views.drains[backend].as_deref()
    }

    /// Whether some balancer's breaker for the backend counts here.
    pub(super) fn sees_breaker(&self, backend: usize) -> bool {
        let has_view = self.tables.fleet.circuits.view(BACKENDS[backend]).is_some();
        (has_view && !self.does(Defect::IgnoresCircuits)) || self.does(Defect::NeverClosesCircuits)
    }

    /// Whether it opens connections to the backend.
    pub(super) fn uses(&self, backend: usize) -> bool {
        let follows_fleet = !self.has_own_checks || self.does(Defect::DoubtsOwnChecks);
        let is_failing = if follows_fleet {
            self.tables
                .is(backend, |decision| decision.is_down || decision.is_broken)
        } else {
            self.fails_here(backend)
        };
        !self.tables.is(backend, |decision| decision.is_drained) && !is_failing
    }

    /// Whether a checker that is gone found the backend healthy no earlier than another one found
    /// it unhealthy.
    pub(super) fn has_standing_objection(&self, backend: usize) -> bool {
        let opinions = self.tables.fleet.health.status(BACKENDS[backend]).opinions;
        let with = |status| {
            opinions
                .iter()
                .filter(move |opinion| opinion.health.status == status)
        };
        let is_later =
            |version| with(HealthStatus::Unhealthy).any(|against| against.version <= version);
        with(HealthStatus::Healthy).any(|opinion| opinion.is_past && is_later(opinion.version))
    }

    pub(super) fn look_at(&self, backend: usize) -> BackendLook {
        let Tables {
            fleet: FleetState {
                health, circuits, ..
            },
            live,
            ..
        } = &self.tables;
        let view = health.status(BACKENDS[backend]);
        let circuit = circuits.view(BACKENDS[backend]);
        let against = || {
            view.opinions
                .iter()
                .filter(|decision| decision.health.status == HealthStatus::Unhealthy)
        };
        // A report outlasts the check that it came from, as when the node was paused.
        let own = view
            .opinions
            .iter()
            .find(|decision| decision.node == live.me && !decision.is_past)
            .map(|decision| &decision.health);
        let has_opened = circuit.as_ref().is_some_and(|decision| {
            decision
                .opinions
                .iter()
                .any(|decision| decision.node == live.me)
        });
        BackendLook {
            is_out: self.tables.is(backend, |decision| decision.is_drained)
                && !self
                    .tables
                    .is(backend, |decision| decision.drain_hold.is_some()),
            is_sound: against().next().is_none() && circuit.is_none(),
            fails: !self.has_own_checks
                && own.map_or(view.verdict, |own| own.status) == HealthStatus::Unhealthy,
            is_unreachable: has_opened || own.is_some_and(|own| own.is_unreachable),
        }
    }

    /// Whether its own last check of the backend failed.
    pub(super) fn fails_here(&self, backend: usize) -> bool {
        self.found
            .get(&backend)
            .is_some_and(|(status, _)| *status == HealthStatus::Unhealthy)
    }

    /// Whether the fleet's verdict, as it sees it, leaves the backend in use.
    pub(super) fn sends_to(&self, backend: usize) -> bool {
        (!self.views.is_down[backend] || self.does(Defect::IgnoresHealth))
            && !self.does(Defect::SendsNothing)
    }

    pub(super) fn does(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    pub(super) fn open_at(&self, backend: usize) -> usize {
        self.open[backend].len()
    }

    pub(super) fn act(
        &mut self,
        now: u64,
        conditions: [Condition; BACKENDS.len()],
        rng: &mut fastrand::Rng,
    ) {
        if self.does(Defect::NeverChecks) {
            self.found.clear();
        } else {
            self.check(now, conditions);
            self.read_own_reports();
        }
        if self.tables.is_synced() {
            self.serve(now, rng);
        }
        self.tell(now);
        self.read_own_reports();
        debug_assert_eq!(self.views, CachedViews::of(&self.tables));
    }

    fn check(&mut self, now: u64, conditions: [Condition; BACKENDS.len()]) {
        let moment = Duration::from_micros(now);
        let told = std::mem::take(&mut *self.tables.due.lock().expect("no thread panics with it"));
        for (backend, next) in &mut self.has {
            if told.iter().any(|target| **target == *BACKENDS[*backend]) {
                *next = now; // at once
            }
        }
        let has_ended = |(_, (ends, _)): &(&usize, &(u64, _))| *ends <= now;
        let ended: Vec<_> = self
            .checks
            .iter()
            .filter(has_ended)
            .map(|(at, (_, status))| (*at, *status))
            .collect();
        for (backend, status) in ended {
            self.checks.remove(&backend);
            let name = BACKENDS[backend];
            if self
                .found
                .get(&backend)
                .is_none_or(|(found, _)| *found != status)
            {
                self.found.insert(backend, (status, now));
            }
            let is_news = self
                .tables
                .fleet
                .health
                .reported(name)
                .is_none_or(|said| said.status != status);
            if is_news || !self.is_terse || self.has_own_checks {
                let mut health = Health::new(status, "checked");
                health.is_unreachable =
                    status == HealthStatus::Unhealthy && conditions[backend] == Condition::Refuses;
                self.tables.step(moment, |fleet, effects| {
                    fleet.health.report(name, health, 1, &mut effects.health);
                });
            }
        }
        for (backend, next) in &mut self.has {
            if *next > now || self.checks.contains_key(backend) {
                continue;
            }
            *next = now + micros(INTERVAL);
            if !self.has_own_checks
                && !self.tables.step(moment, |fleet, effects| {
                    fleet
                        .health
                        .take_turn(BACKENDS[*backend], moment, &mut effects.health)
                })
            {
                self.found.remove(backend);
                continue;
            }
            let (status, takes) = match conditions[*backend] {
                Condition::Well => (HealthStatus::Healthy, Duration::from_millis(1)),
                Condition::Refuses => (HealthStatus::Unhealthy, Duration::from_millis(1)),
                Condition::Hangs => (HealthStatus::Unhealthy, TIMEOUT),
            };
            self.checks.insert(*backend, (now + micros(takes), status));
        }
    }

    /// Opens connections, and ends those whose time has come.
    fn serve(&mut self, now: u64, rng: &mut fastrand::Rng) {
        for ends in &mut self.open {
            ends.retain(|ends| *ends > now);
        }
        let (backend, _) = self.has[rng.usize(..self.has.len())];
        if self.tables.is(backend, |decision| decision.is_drained) {
            let asked = self.tables.fleet.drains.asked();
            asked.look(BACKENDS[backend], |asked| {
                _ = asked.map(|asked| asked.store(true, SeqCst));
            });
        } else if self.uses(backend) {
            let lasts = if rng.u32(..10) == 0 {
                rng.u64(1..100)
            } else {
                rng.u64(1..5)
            };
            self.open[backend].push(now + lasts * 1_000_000);
        }
    }

    /// Reports drain progress and its part of the counter.
    fn tell(&mut self, now: u64) {
        for index in 0..self.has.len() {
            self.tell_progress(self.has[index].0, now);
        }
        if !self.counts(&self.tables.live.me) {
            self.tables
                .counters
                .set(BALANCERS, 1, &mut Changes::new(false));
            self.views = CachedViews::of(&self.tables);
        }
    }

    fn tell_progress(&mut self, backend: usize, now: u64) {
        let load = match self.drain(backend) {
            Some(_) => Carried {
                open: if self.does(Defect::HidesConnections) {
                    0
                } else {
                    self.open_at(backend) as u64
                },
                obeys: !self.does(Defect::IsNeverDone),
            },
            None => Carried::default(),
        };
        let now = Duration::from_micros(now);
        if let Some(balancer) = &self.counted_as {
            if self.told[backend].replace(load) != Some(load) {
                let told = |(at, _): &(usize, u64)| {
                    (BACKENDS[*at].into(), self.told[*at].unwrap_or_default())
                };
                let carried = self.has.iter().map(told).collect();
                let report = BalancerView {
                    carried,
                    ..BalancerView::default()
                };
                self.tables
                    .fleet
                    .drains
                    .locals
                    .balancers
                    .insert(balancer.clone(), Arc::new(report));
                self.tables
                    .step(now, |fleet, _| fleet.drains.note_locals(None));
            }
        } else if let Some(view) = &self.views.drains[backend] {
            let done = load.open == 0 && load.obeys;
            let said = view
                .nodes
                .get(&self.tables.live.me)
                .map(|said| (said.open, said.done));
            if said != Some((Some(load.open), done)) {
                self.tables.step(now, |fleet, effects| {
                    fleet
                        .drains
                        .advance(BACKENDS[backend], load.open, done, &mut effects.drains)
                });
            }
        }
    }

    /// A packet of a connection has come.
    pub(super) fn forward(&mut self, client: u16, now: u64) {
        let key = flow_key(client);
        let moment = Duration::from_micros(now);
        let quiet = &mut Changes::new(false);
        self.tables
            .flows
            .route(&key, moment, quiet, |flow| flow.packets += 1);
        if self.tables.flows.view(&key).is_none() {
            self.tables.flows.insert(
                key,
                Flow {
                    packets: 10,
                    ..Flow::new(None)
                },
                moment,
                quiet,
            );
        }
    }

    pub(super) fn carries(&self, client: u16) -> bool {
        self.tables
            .flows
            .view(&flow_key(client))
            .is_some_and(|view| view.is_own)
    }

    /// Whether its counter includes the part of `other`.
    pub(super) fn counts(&self, other: &NodeId) -> bool {
        self.views
            .counter
            .as_ref()
            .is_some_and(|view| view.parts.contains_key(other))
    }
}
