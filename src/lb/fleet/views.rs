//! Passes the tables' changes to the steering, combines both into one view per backend, and publishes changes. Runs
//! under the tables' locks, so their order matters: the steering's lock comes after all others, and the health table's
//! after the list's. This code takes no other table's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::SeqCst};
use std::sync::{Arc, Mutex, RwLock};
use std::{fmt, time::SystemTime};

use serde::{Deserialize, Serialize};

use super::gate::{Exclusion, Marks, RequestGate};
use super::log::BackendLog;
use crate::NodeId;
use crate::driver::{Subscribers, Threads};
use crate::lb::drain::Locals;
use crate::lb::health::{HealthLogic, Judge, is_service};
use crate::lb::pool::roster::{PoolStanding, Rosters};
use crate::lb::steering::{Fact, Steered, Steering, SteeringRules};
use crate::lb::table::{AttachedTable, TableHandle};
use crate::lb::{
    Backend, Backends, Change, CircuitBreakers, CircuitState, CircuitView, DrainState, DrainView, Drains,
    HealthStatus, HealthTable, HealthView, Hold,
};
use crate::lb::{table::feed::ROOM, views::Views};
use crate::util::clock;
use crate::util::sync::{lock, read, write};

/// Whether a backend takes new requests, and if not, why. The precedence is: disabled, drained, down, broken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum BackendState {
    /// The backend takes requests.
    #[default]
    Ready,
    /// A drain is in force, and some node still has open requests.
    Draining,
    /// A drain is in force, and no node has open requests.
    Drained,
    /// An operator has switched it off in the shared list.
    Disabled,
    /// The checks find it unhealthy.
    Down,
    /// The circuit is open, or half-open with another node chosen for the trial.
    Broken,
}

impl fmt::Display for BackendState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ready => "ready",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Disabled => "disabled",
            Self::Down => "down",
            Self::Broken => "broken",
        })
    }
}

/// All that is known of a backend.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackendView {
    /// The backend's name.
    pub name: String,
    /// The backend's entry in the shared list, as far as this node follows it: see `held`.
    pub entry: Backend,
    /// Whether it takes new requests at this node.
    pub state: BackendState,
    /// A human-readable reason, if the backend takes no requests or only the floor keeps it.
    pub why: String,
    /// When the backend stopped taking requests, by the clock of the node that noticed.
    pub since: Option<SystemTime>,
    /// The verdict of the health checks.
    pub health: HealthView,
    /// The state of the circuit breakers.
    pub circuit: CircuitView,
    /// The drain orders and their progress, if any.
    pub drain: Option<DrainView>,
    /// An order, a verdict or an address that this node does not follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Hold>,
    /// The backend is new and has passed no check: see [`FleetRules::first_check`](super::FleetRules::first_check).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_check: bool,
    /// The pools that should not use this failing backend. It is ready only because the floor of another pool keeps it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down_in: Vec<String>,
}

type FleetSubscribers = Subscribers<Change<BackendView>>;

/// The tables' views. Holds no table handle: a hook could drop the last one under that table's lock.
pub(super) struct FleetViews {
    me: NodeId,
    observes: bool,
    pub(super) gate: RequestGate,
    pub(super) rosters: Rosters,
    /// After a hand-over: the backends that the new process knows as drained, in place of this one's last state.
    relayed: RwLock<Option<BTreeSet<Arc<str>>>>,
    checks: TableHandle<HealthLogic>,
    health: Arc<Views<HealthView>>,
    judge: Arc<Judge>,
    fails_open: AtomicBool,
    circuits: Arc<Views<CircuitView>>,
    drains: Arc<Views<DrainView>>,
    backends: Arc<Views<Backend>>,
    steering: TableHandle<Steering>,
    pub(super) steered: Arc<Views<Steered>>,
    /// One bit for each table that has not had its initial sync.
    unsynced: AtomicU8,
    locals: Arc<Locals>,
    subscribers: Arc<FleetSubscribers>,
    /// Locked while publishing.
    published: Mutex<Published>,
    log: BackendLog,
}

#[derive(Default)]
struct Published {
    /// The last published view of each backend.
    views: BTreeMap<Arc<str>, Arc<BackendView>>,
    /// The backends that were removed while disabled, and of which reports linger.
    removed: BTreeSet<Arc<str>>,
}

impl FleetViews {
    pub(super) fn follow(
        health: &HealthTable,
        circuits: &CircuitBreakers,
        drains: &Drains,
        backends: &Backends,
        steering: &AttachedTable<Steering>,
        rules: &SteeringRules,
        threads: &Arc<Threads>,
    ) -> Arc<Self> {
        let shown = Arc::new(Self {
            me: health.table().node().clone(),
            observes: rules.observe,
            gate: RequestGate::default(),
            rosters: Rosters::default(),
            relayed: RwLock::default(),
            checks: health.table().handle(),
            health: Arc::clone(health.table().shown()),
            judge: Arc::clone(health.judge()),
            fails_open: AtomicBool::new(false),
            circuits: Arc::clone(circuits.table().shown()),
            drains: Arc::clone(drains.table().shown()),
            backends: Arc::clone(backends.table().shown()),
            steering: steering.handle(),
            steered: Arc::clone(steering.shown()),
            unsynced: AtomicU8::new(0b1111),
            locals: Arc::clone(drains.locals()),
            subscribers: Arc::new(Subscribers::new(Arc::clone(threads)).with_room(ROOM)),
            published: Mutex::default(),
            log: BackendLog::new(health.table().node().clone(), rules.observe),
        });
        // Under each table's lock, so that no change falls between the snapshot and the hook.
        let extra_checks = health.extra_checks();
        steering.look(|_| {
            shown.follow_views(&shown.steered, move |shown, name, steered| {
                let default = Steered::default();
                let steered = steered.unwrap_or(&default);
                extra_checks(name, steered.is_checked_here);
                shown.apply(name, steered);
            });
        });
        health.table().look(|_| shown.follow_views(&shown.health, Self::note_health));
        circuits.table().look(|_| {
            shown.follow_views(&shown.circuits, |shown, name, view| {
                shown.note(name, Fact::of_circuit(view, &shown.me));
            });
        });
        drains.table().look(|_| {
            shown.follow_views(&shown.drains, |shown, name, view| shown.note(name, Fact::of_drain(view)));
        });
        let driver = backends.table().driver().as_ref().map(Arc::downgrade).unwrap_or_default();
        backends.table().look(|_| {
            shown.follow_views(&shown.backends, move |shown, name, _| {
                // Without a cluster there is nothing to wait for.
                if driver.upgrade().is_some_and(|driver| !driver.is_enabled()) {
                    shown.steering.act(Steering::on_synced);
                }
                shown.note_entry(name);
            });
        });
        // An agent leaves its balancers as they are until it is synced: they may know better than its file.
        if rules.is_program {
            health.table().on_restored(shown.synced_hook(0b0001));
            circuits.table().on_restored(shown.synced_hook(0b0010));
            drains.table().on_restored(shown.synced_hook(0b0100));
            backends.table().on_restored(shown.synced_hook(0b1000));
        }
        health.table().on_synced(shown.synced_hook(0b0001));
        circuits.table().on_synced(shown.synced_hook(0b0010));
        drains.table().on_synced(shown.synced_hook(0b0100));
        backends.table().on_synced(shown.synced_hook(0b1000));
        shown
    }

    fn follow_views<V: Send + Sync + 'static>(
        self: &Arc<Self>,
        views: &Views<V>,
        note: impl Fn(&Self, &Arc<str>, Option<&V>) + Send + Sync + 'static,
    ) {
        for (name, view) in views.all() {
            note(self, &name.into(), Some(&view));
        }
        let shown = Arc::downgrade(self);
        views.follow(move |name, view| {
            if let Some(shown) = shown.upgrade() {
                note(&shown, name, view);
            }
        });
    }

    fn synced_hook(self: &Arc<Self>, bit: u8) -> impl Fn() + Send + Sync + use<> {
        let shown = Arc::downgrade(self);
        move || {
            let Some(shown) = shown.upgrade() else { return };
            let was_last = shown.unsynced.fetch_and(!bit, SeqCst) == bit;
            if was_last {
                shown.steering.act(Steering::on_synced);
            }
        }
    }

    fn note_health(&self, name: &Arc<str>, view: Option<&HealthView>) {
        if !is_service(name) {
            self.note(name, Fact::of_health(view, &self.me));
        }
        let fails_open = self.judge.fails_open();
        let failed_open_before = self.fails_open.swap(fails_open, SeqCst);
        if fails_open != failed_open_before {
            self.steering.look(|_| {
                for name in self.rosters.backends() {
                    self.update_rosters(&name, &self.steered.get(&name).unwrap_or_default());
                }
            });
            for name in self.gate.all(Exclusion::Health) {
                self.log.note(&name, || self.view(&name));
                self.publish(&name);
            }
        }
    }

    fn note_entry(&self, name: &Arc<str>) {
        let entry = self.backends.get(name);
        let is_removed = entry.is_none();
        self.note(name, Fact::Listed(entry, clock::wall_now()));
        if !is_removed {
            return;
        }
        self.checks.act(|checks, now, _| checks.note_unlisted(name, now));
        // The floor may hold the removal. The counter then goes with the sweep.
        if self.steered.get(name).is_none_or(|steered| steered.entry.is_none()) {
            self.locals.program.note_removed(name);
        }
    }

    pub(super) fn note(&self, name: &Arc<str>, fact: Fact) {
        self.steering.act(|steering, now, changes| steering.learn(name, fact, now, changes));
        self.publish(name);
    }

    /// Puts a decision of the steering into effect.
    fn apply(&self, name: &Arc<str>, steered: &Steered) {
        let grounds = [
            (Exclusion::Disabled, steered.is_disabled),
            (Exclusion::Drain, self.is_drained(name, steered)),
            (Exclusion::Health, steered.is_down),
            (Exclusion::Circuit, steered.is_broken),
        ];
        self.gate.set(
            name,
            grounds.into_iter().filter(|(_, applies)| *applies && !self.observes).map(|(ground, _)| ground),
        );
        // Before the hold ends, because the drain may then be confirmed.
        self.update_rosters(name, steered);
        self.locals.set_hold(name, steered.drain_hold.clone());
        self.log.note(name, || self.view(name));
        self.publish(name);
    }

    fn is_drained(&self, name: &str, steered: &Steered) -> bool {
        read(&self.relayed).as_ref().map_or(steered.is_drained, |relayed| relayed.contains(name))
    }

    /// Brings a backend up to date in the program's pools. Call it under the steering's lock.
    fn update_rosters(&self, name: &Arc<str>, steered: &Steered) {
        self.rosters.update(name, steered.entry.as_ref(), |pool| self.standing(name, steered, pool));
    }

    pub(super) fn standing(&self, name: &str, steered: &Steered, pool: &str) -> PoolStanding {
        let fails_open = self.judge.fails_open();
        let is_down = steered.is_down || steered.down_in.iter().any(|other| other == pool);
        if self.observes {
            PoolStanding::Ready
        } else if steered.is_disabled {
            PoolStanding::Disabled
        } else if self.is_drained(name, steered) {
            PoolStanding::Drained
        } else if (steered.is_broken && steered.is_broken_here) || (is_down && !fails_open) {
            PoolStanding::Down
        } else if is_down || steered.spared_in.iter().any(|other| other == pool) {
            PoolStanding::Spared
        } else if steered.is_broken && !steered.passes_here {
            PoolStanding::Doubted
        } else {
            PoolStanding::Ready
        }
    }

    /// Obeys the drains that the node's new process relays or, with `None`, this process's own state again.
    #[cfg_attr(not(unix), allow(dead_code, reason = "a hand-over needs a Unix socket"))]
    pub(super) fn relay(&self, drained: Option<BTreeSet<Arc<str>>>) {
        if *read(&self.relayed) == drained {
            return;
        }
        self.steering.act(|_, _, _| {
            let mut affected = self.drained();
            affected.extend(drained.iter().flatten().cloned());
            affected.extend(self.drains.all().into_keys().map(Arc::from));
            *write(&self.relayed) = drained;
            for name in affected {
                self.apply(&name, &self.steered.get(&name).unwrap_or_default());
            }
        });
    }

    /// The backends whose drains this process obeys.
    #[cfg_attr(not(unix), allow(dead_code, reason = "a hand-over needs a Unix socket"))]
    pub(super) fn drained(&self) -> BTreeSet<Arc<str>> {
        self.gate.all(Exclusion::Drain).into_iter().collect()
    }

    /// Publishes a backend's view if it changed.
    fn publish(&self, name: &Arc<str>) {
        if !self.subscribers.has_readers() {
            return;
        }
        let Published { views: published, removed } = &mut *lock(&self.published);
        let is_known = self.health.look(name, |view| view.is_some())
            || self.circuits.look(name, |view| view.is_some())
            || self.drains.look(name, |view| view.is_some())
            || self.backends.look(name, |view| view.is_some())
            || self.steered.look(name, |view| view.is_some_and(Steered::is_ordered))
            // The last order on a balancer's own server has ended. That server is ready, not gone.
            || (published.get(name).is_some_and(|old| old.entry.address.is_none()) && self.locals.has(name));
        let mut new = is_known.then(|| Arc::new(self.view(name)));
        // A backend without an entry counts as ready. A reader must not take the removal of a disabled one for its return.
        let was_disabled =
            |old: &Arc<BackendView>| old.state == BackendState::Disabled && old.entry.address.is_some();
        let was_removed = removed.remove(name);
        let was_out = was_removed || published.get(name).is_some_and(was_disabled);
        let is_listed = self.steered.look(name, |view| view.is_some_and(|view| view.entry.is_some()));
        if was_out && !is_listed && new.as_ref().is_some_and(|new| new.state == BackendState::Ready) {
            removed.insert(Arc::clone(name));
            new = None;
        }
        let old = match new.clone() {
            Some(new) => published.insert(Arc::clone(name), new),
            None => published.remove(name),
        };
        if old != new {
            self.subscribers.publish(Change::Changed { key: name.to_string(), old, new });
        }
    }

    /// Adds a subscriber; the first one sets the baseline for changes.
    pub(super) fn with_reader<R>(&self, subscribe: impl FnOnce(&Arc<FleetSubscribers>) -> R) -> R {
        let mut published = lock(&self.published);
        if !self.subscribers.has_readers() {
            let all = self.all().into_iter();
            let views = all.map(|(name, view)| (name.into(), Arc::new(view))).collect();
            *published = Published { views, removed: BTreeSet::new() };
        }
        subscribe(&self.subscribers)
    }

    pub(super) fn close(&self) {
        self.subscribers.close();
    }

    pub(super) fn names(&self) -> BTreeSet<String> {
        let mut names = self.locals.targets();
        names.extend(self.health.all().into_keys().filter(|name| !is_service(name)));
        names.extend(
            self.steered.all().into_iter().filter(|(_, view)| view.is_ordered()).map(|(name, _)| name),
        );
        names.extend(self.circuits.all().into_keys());
        names.extend(self.drains.all().into_keys());
        names.extend(self.backends.all().into_keys());
        names
    }

    pub(super) fn all(&self) -> BTreeMap<String, BackendView> {
        self.names().into_iter().map(|name| (name.clone(), self.view(&name))).collect()
    }

    pub(super) fn view(&self, name: &str) -> BackendView {
        let steered = self.steered.get(name).unwrap_or_default();
        let view = BackendView {
            name: name.into(),
            entry: steered.entry.as_deref().cloned().unwrap_or_default(),
            health: self.judge.shown(self.health.get(name).as_deref()),
            circuit: self.circuits.look(name, |view| view.cloned().unwrap_or_default()),
            drain: self.drains.get(name).map(Arc::unwrap_or_clone),
            held: steered.hold.clone(),
            awaits_check: steered.awaits_check,
            down_in: if self.judge.fails_open() { Vec::new() } else { steered.down_in.clone() },
            ..BackendView::default()
        };
        let (state, why, since) = self.state(&view, &steered, self.gate.get(name));
        BackendView { state, why, since, ..view }
    }

    fn state(
        &self,
        view: &BackendView,
        steered: &Steered,
        marks: Option<Marks>,
    ) -> (BackendState, String, Option<SystemTime>) {
        let since = marks.map(|marks| marks.since);
        let held = view.held.as_ref().map(|held| held.why.clone());
        if steered.is_disabled {
            return (BackendState::Disabled, view.entry.off().unwrap_or_default().into(), since);
        }
        let is_drained = self.is_drained(&view.name, steered);
        match (&view.drain, &held) {
            (Some(drain), _) if is_drained => {
                let reasons = drain.orders.iter().map(|order| reason(&order.drain.why, &order.drain.who));
                let mut reasons: Vec<_> = reasons.filter(|reason| !reason.is_empty()).collect();
                reasons.dedup();
                let is_complete = drain.state == DrainState::Drained;
                let state = if is_complete { BackendState::Drained } else { BackendState::Draining };
                return (state, reasons.join("; "), drain.orders.iter().map(|order| order.given_at).min());
            }
            // A frozen node keeps a drain that has ended, and a replaced process has no order for a relayed one.
            (None, held) if is_drained && (held.is_some() || !steered.is_drained) => {
                return (BackendState::Draining, held.clone().unwrap_or_default(), since);
            }
            _ => {}
        }
        if steered.is_down && !self.judge.fails_open() {
            let against = view.health.opinions.iter().map(|opinion| &opinion.health);
            let against = against.filter(|health| health.status == HealthStatus::Unhealthy);
            let found = against.map(|health| health.last_check).min();
            let found = found.filter(|found| *found > SystemTime::UNIX_EPOCH); // some do not say when
            let why = match view.health.verdict {
                HealthStatus::Unhealthy => view.health.reason.clone(),
                _ if steered.awaits_check => "it is new, and has not passed a check yet".into(),
                _ => "this node's own check fails".into(),
            };
            return (BackendState::Down, why, found.or(since));
        }
        if !steered.is_broken {
            return (BackendState::Ready, held.unwrap_or_default(), None);
        }
        let who =
            view.circuit.opinions.iter().filter(|opinion| opinion.breaker.state != CircuitState::Closed);
        let who: Vec<_> = who.map(|opinion| opinion.node.as_str()).collect();
        let rate = view.circuit.error_rate * 100.0;
        (BackendState::Broken, format!("{rate:.0} % of requests failed at {}", who.join(", ")), since)
    }
}

fn reason(why: &str, who: &str) -> String {
    match (why, who) {
        (why, "") => why.into(),
        ("", who) => format!("ordered by {who}"),
        (why, who) => format!("{why} ({who})"),
    }
}
