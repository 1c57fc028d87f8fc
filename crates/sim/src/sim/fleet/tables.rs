//! Feeds one simulated node's tables from its core, like the real feeder but without threads.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use phalanx_lb::lb::{
    FloorRules, MinReady,
    circuit::CircuitRule,
    conntrack::{ConntrackRules, FlowKey, Flows, Handover},
    counters::CounterLogic,
    drain::{ApplicationLoad, DrainLogic, DrainRules},
    fleet::state::{FleetEffects, FleetState},
    health::{HealthLogic, HealthRules},
    live_nodes::{ABSENCE_TIMEOUT, LiveNodes, MonoTime},
    registers::TableWrite,
    steering::{
        BalancerPools, PoolMember, SavedSteering, Steering, SteeringDecision, SteeringRules,
    },
    table::{Changes, FeedInput, TableLogic},
};
use phalanx_proto::{NodeId, types::state::StateType};

use super::{BACKENDS, POOLS};
use crate::sim::{Pid, process::Process};

/// The state types that the tables read, one for each table.
static TYPES: [StateType; 5] = [
    StateType::HEALTH,
    StateType::CIRCUIT_BREAKER,
    StateType::DRAIN,
    StateType::COUNTER,
    StateType::CONNTRACK,
];

/// A membership revision that no core has, so that the next feed reads the members.
const NO_REVISION: u64 = u64::MAX;

type Mailbox<T> = Arc<Mutex<Vec<T>>>;

pub(crate) struct Tables {
    pub(crate) pid: Pid,
    /// The membership revision that the tables last saw.
    revision: u64,
    pub(crate) live: Arc<LiveNodes>,
    /// When `live` last changed.
    pub(super) live_changed_at: MonoTime,
    live_expires_at: Option<MonoTime>,
    /// The deadline for waiting to be synced. It is `None` once the process is synced.
    join_deadline: Option<MonoTime>,
    /// Set by every input, timer and write that may have changed a view.
    pub(super) may_have_changed: bool,
    pub(crate) fleet: FleetState,
    /// Always empty: a simulated balancer reports its load.
    application_load: ApplicationLoad,
    pub(crate) counters: CounterLogic,
    pub(crate) flows: Flows,
    /// The targets that the balancer should check immediately.
    pub(crate) requested_checks: Mailbox<Arc<str>>,
    pub(crate) handovers: Mailbox<(FlowKey, Handover)>,
}

impl Tables {
    pub(crate) fn new(id: &NodeId, pid: Pid, ttl: Duration, now: MonoTime) -> Self {
        let requested_checks = Mailbox::default();
        let handovers = Mailbox::default();
        let check_mailbox = Arc::clone(&requested_checks);
        let flow_mailbox = Arc::clone(&handovers);
        let on_assigned = Box::new(move |targets: Vec<_>| deliver(&check_mailbox, targets));
        let on_handover = Box::new(move |flows: Vec<_>| deliver(&flow_mailbox, flows));

        let mut rules = ConntrackRules::default();
        rules.ttl = ttl;
        rules.min_age = Duration::from_millis(100);
        let mut tables = Self {
            pid,
            revision: NO_REVISION,
            live: Arc::new(LiveNodes::alone(id.clone())),
            live_changed_at: now,
            live_expires_at: None,
            join_deadline: Some(now + ABSENCE_TIMEOUT),
            may_have_changed: true,
            fleet: FleetState::new(
                id.clone(),
                HealthLogic::new(HealthRules::default(), id.clone(), on_assigned),
                CircuitRule::AtLeast(2),
                DrainLogic::new(id.clone(), DrainRules::default()),
                Steering::default(),
            ),
            application_load: ApplicationLoad::default(),
            counters: CounterLogic::new(id.clone()),
            flows: Flows::new(rules, id.clone(), on_handover),
            requested_checks,
            handovers,
        };

        tables.start(pid, now);
        tables
    }

    pub(super) fn with_floor(
        mut self,
        floor: MinReady,
        saved_steering: Option<SavedSteering>,
        now: MonoTime,
    ) -> Self {
        let mut floors = FloorRules::default();
        floors.health = floor;
        floors.orders = floor;
        self.fleet.steering = Steering::new(SteeringRules {
            floors,
            ..SteeringRules::default()
        });

        if let Some(saved_steering) = saved_steering {
            self.step(now, |fleet, _| fleet.steering.restore(saved_steering, now));
        }
        self
    }

    pub(super) fn configure(
        &mut self,
        backends: &BTreeSet<usize>,
        member: PoolMember,
        now: MonoTime,
    ) {
        let mut pools = BalancerPools::new();
        for backend in backends {
            let pool = pools.entry(POOLS[*backend].into()).or_default();
            pool.insert(BACKENDS[*backend].into(), member);
        }

        self.step(now, |fleet, _| {
            fleet.steering.set_balancer_pools("proxy", pools, now);
        });
    }

    pub(super) fn decision_matches(
        &self,
        backend: usize,
        predicate: impl FnOnce(&SteeringDecision) -> bool,
    ) -> bool {
        predicate(&self.fleet.row(BACKENDS[backend]).decision)
    }

    /// Notifies the tables that their node has stopped, while the process continues.
    pub(super) fn stop(&mut self, now: MonoTime) {
        let live = Arc::new(self.live.stopped());
        self.feed_each(now, |state_type| FeedInput::Members(state_type, &live));
        self.live = live;
    }

    /// Attaches stopped tables to the next run of their node.
    pub(super) fn start(&mut self, pid: Pid, now: MonoTime) {
        self.pid = pid;
        self.revision = NO_REVISION;
        self.join_deadline = Some(now + ABSENCE_TIMEOUT);

        self.run_timers(now);
        self.feed_each(now, |state_type| FeedInput::BeginReading {
            state_type,
            is_new: true,
        });
    }

    /// Applies an input to the fleet's tables, and then lets them decide and confirm.
    pub(crate) fn step<R>(
        &mut self,
        now: MonoTime,
        input: impl FnOnce(&mut FleetState, &mut FleetEffects) -> R,
    ) -> R {
        let mut effects = FleetEffects::default();
        let result = input(&mut self.fleet, &mut effects);

        let wall_time = SystemTime::UNIX_EPOCH + now;
        self.fleet.update_decisions(now, wall_time, &mut effects);
        self.fleet
            .report_drain_progress(&self.application_load, now, &mut effects);
        self.may_have_changed = true;
        result
    }

    fn feed(&mut self, input: &FeedInput<'_>, now: MonoTime) {
        self.step(now, |fleet, effects| fleet.handle(input, now, effects));

        let is_collecting = false;
        if input.is_for(CounterLogic::TYPES) {
            self.counters
                .handle(input, now, &mut Changes::new(is_collecting));
        }
        if input.is_for(Flows::TYPES) {
            self.flows
                .handle(input, now, &mut Changes::new(is_collecting));
        }
    }

    fn feed_each<'a>(
        &mut self,
        now: MonoTime,
        input: impl Fn(&'static StateType) -> FeedInput<'a>,
    ) {
        for state_type in &TYPES {
            self.feed(&input(state_type), now);
        }
    }

    fn run_timers(&mut self, now: MonoTime) {
        while self.has_due_timer(now) {
            self.feed(&FeedInput::Timeout, now);
        }
    }

    fn has_due_timer(&self, now: MonoTime) -> bool {
        is_due(self.fleet.next_timeout(), now)
            || is_due(self.counters.next_timeout(), now)
            || is_due(self.flows.next_timeout(), now)
    }

    pub(crate) const fn is_synced(&self) -> bool {
        self.join_deadline.is_none()
    }

    /// Skips pending membership changes.
    pub(super) fn skip_membership_changes(&mut self, process: &Process) {
        self.revision = process.core.presence_revision();
        self.live_expires_at = None;
    }

    /// Applies the core's new changes and returns the pending writes.
    pub(crate) fn feed_from_core(
        &mut self,
        process: &mut Process,
        now: MonoTime,
    ) -> Vec<TableWrite> {
        let is_ready = process.outputs.synced_peers.is_some() || is_due(self.join_deadline, now);
        let has_just_joined = is_ready && self.join_deadline.is_some();
        if has_just_joined {
            self.join_deadline = None;
        }

        let revision = process.core.presence_revision();
        if revision != self.revision || has_just_joined || is_due(self.live_expires_at, now) {
            let live = self.refresh_live(process, now);
            self.revision = revision;
            self.feed_each(now, |state_type| FeedInput::Members(state_type, &live));
        }

        for (change, epoch) in std::mem::take(&mut process.outputs.stored) {
            self.feed(&FeedInput::Record(&change, epoch), now);
        }

        if has_just_joined {
            self.feed_each(now, FeedInput::EndReading);
            self.feed(&FeedInput::Synced, now);
        }

        self.run_timers(now);
        self.take_writes(now)
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        let mut writes = Vec::new();
        while self.has_writes() {
            writes.extend(self.fleet.take_writes(now));
            writes.extend(self.counters.take_writes(now));
            writes.extend(self.flows.take_writes(now));
            self.may_have_changed = true;
        }

        writes
    }

    fn has_writes(&self) -> bool {
        self.fleet.tables_with_writes() > 0 || self.counters.has_writes() || self.flows.has_writes()
    }

    /// Rebuilds `live` from the members as the core sees them, and returns it.
    fn refresh_live(&mut self, process: &Process, now: MonoTime) -> Arc<LiveNodes> {
        let presences = process.core.presences(|_| true);
        let members = presences.into_iter().map(|(id, presence)| {
            let absence_end = process.world_time(presence.since + ABSENCE_TIMEOUT);
            (id, presence, Duration::from_micros(absence_end))
        });

        let (live, until) = LiveNodes::from_members(process.id.clone(), members, now);
        let live = if self.join_deadline.is_some() {
            live.joining(&self.live)
        } else {
            live
        };

        self.live_changed_at = now;
        self.live_expires_at = until;
        self.live = Arc::new(live);
        Arc::clone(&self.live)
    }
}

fn is_due(deadline: Option<MonoTime>, now: MonoTime) -> bool {
    deadline.is_some_and(|deadline| deadline <= now)
}

fn deliver<T>(mailbox: &Mailbox<T>, items: impl IntoIterator<Item = T>) {
    let mut mailbox = mailbox.lock().expect("the mailbox is not poisoned");
    mailbox.extend(items);
}
