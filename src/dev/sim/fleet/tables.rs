//! Feeds one simulated node's tables from its core, like the real feeder but without threads.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use super::{BACKENDS, POOLS};
use crate::{
    NodeId, StateType,
    dev::sim::{Pid, process::Process},
    lb::{
        CircuitRule, FloorRules, MinReady, PoolMember,
        conntrack::{ConntrackRules, FlowKey, Flows, Handover},
        counters::CounterLogic,
        drain::{DrainLogic, DrainRules, ProgramLoad},
        fleet::state::{FleetEffects, FleetState},
        health::{HealthLogic, HealthRules},
        live_nodes::{ABSENCE, Live, Moment},
        registers::TableWrite,
        steering::{Memory, Pools, Steering, SteeringDecision, SteeringRules},
        table::{Changes, FeedInput, TableLogic},
    },
};

/// One type of each table.
static TYPES: [StateType; 5] = [
    StateType::HEALTH,
    StateType::CIRCUIT_BREAKER,
    StateType::DRAIN,
    StateType::COUNTER,
    StateType::CONNTRACK,
];

type Mailbox<T> = Arc<Mutex<Vec<T>>>;

pub(crate) struct Tables {
    pub(crate) pid: Pid,
    /// The membership revision that the tables last saw.
    revision: u64,
    pub(crate) live: Arc<Live>,
    /// When `live` last changed.
    pub(super) live_since: Moment,
    live_until: Option<Moment>,
    /// Until the process is synced: the deadline for waiting.
    joining: Option<Moment>,
    /// Set by every input, timer and write that may have changed a view.
    pub(super) is_touched: bool,
    pub(crate) fleet: FleetState,
    /// Always empty: a simulated balancer reports its load.
    program: ProgramLoad,
    pub(crate) counters: CounterLogic,
    pub(crate) flows: Flows,
    /// Targets that the program should check at once.
    pub(crate) due: Mailbox<Arc<str>>,
    /// Flows that came to this node.
    pub(crate) promoted: Mailbox<FlowKey>,
}

impl Tables {
    pub(crate) fn new(id: &NodeId, pid: Pid, ttl: Duration, now: Moment) -> Self {
        let requested_checks = Mailbox::default();
        let promoted_flows = Mailbox::default();
        let turns = Arc::clone(&requested_checks);
        let taken = Arc::clone(&promoted_flows);
        let turns = move |targets: Vec<_>| {
            turns
                .lock()
                .expect("no thread panics with it")
                .extend(targets);
        };
        let taken = move |flows: Vec<(FlowKey, Handover)>| {
            let flows = flows
                .into_iter()
                .filter(|(_, handover)| matches!(handover, Handover::Taken { .. }));
            taken
                .lock()
                .expect("no thread panics with it")
                .extend(flows.map(|(key, _)| key));
        };
        let rules = ConntrackRules {
            ttl,
            min_age: Duration::from_millis(100),
            ..ConntrackRules::default()
        };
        let mut tables = Self {
            pid,
            revision: u64::MAX,
            live: Arc::new(Live::alone(id.clone())),
            live_since: now,
            live_until: None,
            joining: Some(now + ABSENCE),
            is_touched: true,
            fleet: FleetState::new(
                id.clone(),
                HealthLogic::new(HealthRules::default(), id.clone(), Box::new(turns)),
                CircuitRule::AtLeast(2),
                DrainLogic::new(id.clone(), DrainRules::default()),
                Steering::default(),
            ),
            program: ProgramLoad::default(),
            counters: CounterLogic::new(id.clone()),
            flows: Flows::new(rules, id.clone(), Box::new(taken)),
            due: requested_checks,
            promoted: promoted_flows,
        };
        tables.start(pid, now);
        tables
    }

    pub(super) fn with_floor(
        mut self,
        floor: MinReady,
        memory: Option<Memory>,
        now: Moment,
    ) -> Self {
        let floors = FloorRules {
            health: floor,
            orders: floor,
            pools: BTreeMap::new(),
        };
        self.fleet.steering = Steering::new(SteeringRules {
            floors,
            ..SteeringRules::default()
        });
        if let Some(memory) = memory {
            self.step(now, |fleet, _| fleet.steering.restore(memory, now));
        }
        self
    }

    pub(super) fn configure(
        &mut self,
        backends: &BTreeSet<usize>,
        member: PoolMember,
        now: Moment,
    ) {
        let mut pools = Pools::new();
        for backend in backends {
            pools
                .entry(POOLS[*backend].into())
                .or_default()
                .insert(BACKENDS[*backend].into(), member);
        }
        self.step(now, |fleet, _| {
            fleet.steering.configure("proxy", pools, now);
        });
    }

    pub(super) fn is(
        &self,
        backend: usize,
        predicate: impl FnOnce(&SteeringDecision) -> bool,
    ) -> bool {
        predicate(&self.fleet.row(BACKENDS[backend]).decision)
    }

    /// Tells the tables that their node has stopped, while the process goes on.
    pub(super) fn stop(&mut self, now: Moment) {
        let live = Arc::new(self.live.stopped());
        self.feed_each(now, |state_type| FeedInput::Members(state_type, &live));
        self.live = live;
    }

    /// Attaches stopped tables to the next run of their node.
    pub(super) fn start(&mut self, pid: Pid, now: Moment) {
        self.pid = pid;
        self.revision = u64::MAX;
        self.joining = Some(now + ABSENCE);
        self.run_timers(now);
        self.feed_each(now, |state_type| FeedInput::BeginReading {
            of: state_type,
            is_new: true,
        });
    }

    pub(crate) fn step<R>(
        &mut self,
        now: Moment,
        input: impl FnOnce(&mut FleetState, &mut FleetEffects) -> R,
    ) -> R {
        let mut effects = FleetEffects::default();
        let result = input(&mut self.fleet, &mut effects);
        self.fleet
            .decide(now, SystemTime::UNIX_EPOCH + now, &mut effects);
        self.fleet.confirm(&self.program, now, &mut effects);
        self.is_touched = true;
        result
    }

    fn feed(&mut self, input: &FeedInput<'_>, now: Moment) {
        self.step(now, |fleet, effects| fleet.handle(input, now, effects));
        if input.is_for(CounterLogic::TYPES) {
            self.counters.handle(input, now, &mut Changes::new(false));
        }
        if input.is_for(Flows::TYPES) {
            self.flows.handle(input, now, &mut Changes::new(false));
        }
    }

    fn feed_each<'a>(&mut self, now: Moment, input: impl Fn(&'static StateType) -> FeedInput<'a>) {
        for state_type in &TYPES {
            self.feed(&input(state_type), now);
        }
    }

    fn run_timers(&mut self, now: Moment) {
        let is_due = |next: Option<Moment>| next.is_some_and(|next| next <= now);
        while is_due(self.fleet.next_timeout())
            || is_due(self.counters.next_timeout())
            || is_due(self.flows.next_timeout())
        {
            self.feed(&FeedInput::Timeout, now);
        }
    }

    pub(crate) const fn is_synced(&self) -> bool {
        self.joining.is_none()
    }

    /// Skips pending membership changes.
    pub(super) fn look_away(&mut self, process: &Process) {
        self.revision = process.core.presence_revision();
        self.live_until = None;
    }

    /// Applies the core's new changes and returns the pending writes.
    pub(crate) fn hear(&mut self, process: &mut Process, now: Moment) -> Vec<TableWrite> {
        let revision = process.core.presence_revision();
        let has_joined =
            process.record.synced.is_some() || self.joining.is_some_and(|until| until <= now);
        let has_joined = has_joined && self.joining.take().is_some();
        let is_outdated = self.live_until.is_some_and(|until| until <= now);
        let live = (revision != self.revision || has_joined || is_outdated)
            .then(|| self.look(process, now));
        self.revision = revision;
        if let Some(live) = &live {
            self.feed_each(now, |state_type| FeedInput::Members(state_type, live));
        }
        for (change, epoch) in std::mem::take(&mut process.record.stored) {
            self.feed(&FeedInput::Record(&change, epoch), now);
        }
        if has_joined {
            self.feed_each(now, FeedInput::EndReading);
            self.feed(&FeedInput::Synced, now);
        }
        self.run_timers(now);
        let mut writes = Vec::new();
        while self.fleet.tables_with_writes() > 0
            || self.counters.has_writes()
            || self.flows.has_writes()
        {
            writes.extend(self.fleet.take_writes(now));
            writes.extend(self.counters.take_writes(now));
            writes.extend(self.flows.take_writes(now));
            self.is_touched = true;
        }
        writes
    }

    /// The members as its core sees them.
    fn look(&mut self, process: &Process, now: Moment) -> Arc<Live> {
        let members = process
            .core
            .presences(|_| true)
            .into_iter()
            .map(|(id, presence)| {
                let ends = Duration::from_micros(process.world_time(presence.since + ABSENCE));
                (id, presence, ends)
            });
        let (live, until) = Live::of(process.id.clone(), members, now);
        let live = if self.joining.is_some() {
            live.joining(&self.live)
        } else {
            live
        };
        self.live_since = now;
        self.live_until = until;
        self.live = Arc::new(live);
        Arc::clone(&self.live)
    }
}
