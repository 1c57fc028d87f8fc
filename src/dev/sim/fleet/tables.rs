//! Feeds one simulated node's tables from its core, like the real feeder but without threads.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    NodeId, StateChange,
    dev::sim::{Pid, process::Process},
    lb::{
        circuit_breaker::{CircuitRule, Circuits},
        conntrack::{ConntrackRules, FlowKey, Flows, Handover},
        counters::Counted,
        drain::Drained,
        health::{HealthLogic, HealthRules},
        live_nodes::{ABSENCE, Live, Moment},
        observations::Observations,
        registers::TableWrite,
        table::{Changes, TableLogic},
    },
};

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
    pub(crate) health: HealthLogic,
    pub(crate) circuits: Observations<Circuits>,
    pub(crate) drains: Drained,
    pub(crate) counters: Counted,
    pub(crate) flows: Flows,
    /// Targets that the program should check at once.
    pub(crate) due: Mailbox<Arc<str>>,
    /// Flows that came to this node.
    pub(crate) promoted: Mailbox<FlowKey>,
}

impl Tables {
    pub(crate) fn new(id: &NodeId, pid: Pid, ttl: Duration, now: Moment) -> Self {
        let (due, promoted) = (Mailbox::default(), Mailbox::default());
        let (turns, taken) = (Arc::clone(&due), Arc::clone(&promoted));
        let turns = move |targets: Vec<_>| turns.lock().expect("no thread panics with it").extend(targets);
        let taken = move |flows: Vec<(FlowKey, Handover)>| {
            let flows = flows.into_iter().filter(|(_, handover)| matches!(handover, Handover::Taken { .. }));
            taken.lock().expect("no thread panics with it").extend(flows.map(|(key, _)| key));
        };
        let rules = ConntrackRules { ttl, min_age: Duration::from_millis(100), ..ConntrackRules::default() };
        let mut tables = Self {
            pid,
            revision: u64::MAX,
            live: Arc::new(Live::alone(id.clone())),
            live_since: now,
            live_until: None,
            joining: Some(now + ABSENCE),
            is_touched: true,
            health: HealthLogic::new(HealthRules::default(), id.clone(), Box::new(turns)),
            circuits: Observations::new(Circuits(CircuitRule::AtLeast(2)), id.clone()),
            drains: Drained::new(id.clone(), ABSENCE),
            counters: Counted::new(id.clone()),
            flows: Flows::new(rules, id.clone(), Box::new(taken)),
            due,
            promoted,
        };
        tables.each(&mut |logic| logic.begin_reading(true, now));
        tables
    }

    /// Tells the tables that their node has stopped, while the process goes on.
    pub(super) fn stop(&mut self, now: Moment) {
        let live = Arc::new(self.live.stopped());
        self.each(&mut |logic| logic.set_live(Arc::clone(&live), now));
        self.live = live;
    }

    /// Attaches stopped tables to the next run of their node.
    pub(super) fn start(&mut self, pid: Pid, now: Moment) {
        self.pid = pid;
        self.revision = u64::MAX;
        self.joining = Some(now + ABSENCE);
        self.each(&mut |logic| {
            logic.run_timers(now);
            logic.begin_reading(true, now);
        });
    }

    fn each(&mut self, act: &mut impl FnMut(&mut dyn Fed)) {
        act(&mut self.health);
        act(&mut self.circuits);
        act(&mut self.drains);
        act(&mut self.counters);
        act(&mut self.flows);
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
        let has_joined = process.record.synced.is_some() || self.joining.is_some_and(|until| until <= now);
        let has_joined = has_joined && self.joining.take().is_some();
        let is_outdated = self.live_until.is_some_and(|until| until <= now);
        let live = (revision != self.revision || has_joined || is_outdated).then(|| self.look(process, now));
        self.revision = revision;
        let news = std::mem::take(&mut process.record.stored);
        let mut writes = Vec::new();
        let mut is_touched = live.is_some() || !news.is_empty();
        self.each(&mut |logic| {
            if let Some(live) = &live {
                logic.set_live(Arc::clone(live), now);
            }
            logic.feed(&news, now);
            if has_joined {
                logic.end_reading(now);
            }
            is_touched |= logic.run_timers(now);
            logic.flush(now, &mut writes);
        });
        self.is_touched |= is_touched || !writes.is_empty();
        writes
    }

    /// The members as its core sees them.
    fn look(&mut self, process: &Process, now: Moment) -> Arc<Live> {
        let members = process.core.presences(|_| true).into_iter().map(|(id, presence)| {
            let ends = Duration::from_micros(process.world_time(presence.since + ABSENCE));
            (id, presence, ends)
        });
        let (live, until) = Live::of(process.id.clone(), members, now);
        let live = if self.joining.is_some() { live.joining(&self.live) } else { live };
        self.live_since = now;
        self.live_until = until;
        self.live = Arc::new(live);
        Arc::clone(&self.live)
    }
}

/// `TableLogic` with the view type erased.
trait Fed {
    fn begin_reading(&mut self, is_new: bool, now: Moment);
    fn end_reading(&mut self, now: Moment);
    fn set_live(&mut self, live: Arc<Live>, now: Moment);
    fn feed(&mut self, news: &[(StateChange, u64)], now: Moment);
    /// Returns whether any timer was due.
    fn run_timers(&mut self, now: Moment) -> bool;
    fn flush(&mut self, now: Moment, writes: &mut Vec<TableWrite>);
}

impl<H: TableLogic> Fed for H {
    fn begin_reading(&mut self, is_new: bool, now: Moment) {
        TableLogic::begin_reading(self, is_new, now);
    }

    fn end_reading(&mut self, now: Moment) {
        TableLogic::end_reading(self, now, &mut Changes::new(false));
    }

    fn set_live(&mut self, live: Arc<Live>, now: Moment) {
        TableLogic::set_live(self, live, now, &mut Changes::new(false));
    }

    fn feed(&mut self, news: &[(StateChange, u64)], now: Moment) {
        if news.is_empty() {
            return;
        }
        let types = self.types();
        for (change, epoch) in news {
            if change.record().is_some_and(|record| types.contains(&record.state_type)) {
                self.on_change(change, *epoch, now, &mut Changes::new(false));
            }
        }
    }

    fn run_timers(&mut self, now: Moment) -> bool {
        let mut was_due = false;
        while self.next_timeout().is_some_and(|next| next <= now) {
            self.handle_timeout(now, &mut Changes::new(false));
            was_due = true;
        }
        was_due
    }

    fn flush(&mut self, now: Moment, writes: &mut Vec<TableWrite>) {
        while self.has_writes() {
            writes.extend(self.take_writes(now));
        }
    }
}
