//! The logic of drains: the orders in force, each node's progress, and the resulting view.
//!
//! Orders are an add-wins set: each has a unique name under its target, and a cancel removes only
//! the orders that its node has seen. An order therefore survives a concurrent cancel, whatever the
//! order of arrival.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::evidence::are_apart;
use super::log::DrainWaits;
use super::open_counts::Locals;
use super::{Drain, DrainRules, DrainState, DrainView, NodeProgress, Order, ProgramLoad};
use crate::lb::live_nodes::{Live, LiveNode, Liveness, Moment, Sight};
use crate::lb::registers::{NodeReports, Registers, TableWrite, Unreadable, decode, shared_key};
use crate::lb::table::{Changes, FeedInput, TableLogic};
use crate::lb::views::Views;
use crate::types::drain_key::{key_of, parts_of};
use crate::{
    NodeId, StateChange, StateType, SyncableState, util::cold::ColdSort as _, util::debug_log,
};

/// The key of a node's report on itself, which is there before any order: `outlasts` if it has
/// balancers or requests that would go on without it, and otherwise `apart`. Earlier releases take
/// it for a target that nobody drains.
const OF_NODE: &str = "#balancers";

/// A node's progress report for a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the fields of a record that all releases read"
)]
pub(crate) struct Progress {
    /// The order reported on; `None` if the report only sets `apart`.
    pub(super) order: Option<String>,
    pub(super) open: u64,
    pub(super) done: bool,
    /// The node does not use the target, so drains need not wait for it.
    pub(super) apart: bool,
    /// The load may outlast the node's leave, as that of an agent's balancer does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) outlasts: bool,
    /// The reason why the node does not obey the order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) held: Option<String>,
    /// A balancer whose answer is unknown, with the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) unknown: Option<String>,
    /// An old worker that `done` disregards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) old_worker: Option<String>,
    /// The reason why `done` proves less than usual.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) caveat: Option<String>,
    /// The node's program counts requests to the target, and not connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) counts_requests: bool,
    /// In a node's report on itself, the only pools that its balancers can serve.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pools: Option<BTreeSet<String>>,
}

/// The open requests of the processes that had this node before, by target. A missing target is
/// unknown.
pub(in crate::lb) type EarlierLoad = BTreeMap<String, u64>;

#[derive(Clone, Debug)]
struct Stored {
    order: Order,
    version: u64,
    reading: u64,
    /// The latest expiry. The store normally expires the order first, but not while the node is
    /// stopped.
    ends: Option<Moment>,
}

/// Whether this node's program uses a draining target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// Until this time, a query may come from a person looking at the new drain.
    New(Moment),
    /// A query before this time shows that the program has the target.
    Watched(Moment),
    Has,
    /// Assumed not to have the target, and reported as such.
    HasNot,
}

impl Use {
    /// The end of the current period, unless the use is decided.
    const fn due(self) -> Option<Moment> {
        match self {
            Self::New(at) | Self::Watched(at) => Some(at),
            Self::Has | Self::HasNot => None,
        }
    }
}

pub(crate) struct DrainLogic {
    live: Arc<Live>,
    rules: DrainRules,
    /// Orders in force, by target and by name.
    orders: BTreeMap<Arc<str>, BTreeMap<String, Stored>>,
    uses: BTreeMap<Arc<str>, Use>,
    /// Targets declared with `set_serving`, draining or not.
    serves: BTreeSet<Arc<str>>,
    /// Whether the program has asked for a target since it is drained.
    asked: Arc<Views<AtomicBool>>,
    pub(crate) locals: Locals,
    /// The drains that this node does not obey, each with the reason.
    holds: BTreeMap<Arc<str>, String>,
    /// The draining targets whose local load may have changed, and whether all may have.
    uncounted: BTreeSet<Arc<str>>,
    are_all_uncounted: bool,
    /// No order ends, and no period of `uses`, before this time.
    due: Option<Moment>,
    /// When changed connection counts are reported next.
    counted_at: Option<Moment>,
    /// When the program's unused counters are forgotten next.
    swept_at: Option<Moment>,
    /// `None` unless an earlier process of this node still lives.
    earlier: Option<EarlierLoad>,
    /// This process's own progress with the targets whose reports include the load of earlier ones.
    own_parts: BTreeMap<Arc<str>, Progress>,
    /// Orders removed locally, until the store confirms it.
    removed: BTreeSet<String>,
    reading: u64,
    unreadable: Unreadable,
    progress: Registers<Progress>,
    views: Arc<Views<DrainView>>,
    /// The last logged explanation of each drain in force.
    logged: BTreeMap<Arc<str>, DrainWaits>,
}

/// Interval of reports on remaining connections. Completion is reported at once.
const COUNT: Duration = Duration::from_secs(1);
/// A backend that is not listed is forgotten after one or two of these periods without a request.
const SWEEP: Duration = Duration::from_secs(15 * 60);

impl DrainLogic {
    pub(crate) fn new(me: NodeId, rules: DrainRules) -> Self {
        Self {
            live: Arc::new(Live::alone(me.clone())),
            rules,
            orders: BTreeMap::new(),
            uses: BTreeMap::new(),
            serves: BTreeSet::new(),
            asked: Arc::default(),
            locals: Locals::default(),
            holds: BTreeMap::new(),
            uncounted: BTreeSet::new(),
            are_all_uncounted: false,
            due: None,
            counted_at: None,
            swept_at: None,
            earlier: None,
            own_parts: BTreeMap::new(),
            removed: BTreeSet::new(),
            reading: 0,
            unreadable: Unreadable::default(),
            progress: Registers::new(StateType::DRAIN_PROGRESS, me),
            views: Arc::default(),
            logged: BTreeMap::new(),
        }
    }

    pub(crate) fn asked(&self) -> Arc<Views<AtomicBool>> {
        Arc::clone(&self.asked)
    }

    /// The keys of the orders in force for a target.
    pub(crate) fn keys(&self, target: &str) -> Vec<String> {
        let names = self.orders.get(target).into_iter().flat_map(BTreeMap::keys);
        let key = |name: &String| match name.as_str() {
            "" => target.to_owned(),
            name => key_of(target, name),
        };
        names.map(key).collect()
    }

    /// Applies the removal of an order through this node.
    pub(crate) fn take_back(&mut self, key: &str, changes: &mut Changes<DrainView>) {
        // Pending store changes for this key are older.
        self.removed.insert(key.into());
        self.remove_order(key, changes);
    }

    /// Reports this node's progress; `false` if no order is in force.
    pub(crate) fn advance(
        &mut self,
        target: &str,
        open: u64,
        done: bool,
        changes: &mut Changes<DrainView>,
    ) -> bool {
        let Some(order) = self.newest(target) else {
            return false;
        };
        self.note_use(target, changes);
        let apart = self.reported(target).apart;
        let held = self.holds.get(target).cloned();
        let progress = Progress {
            order: Some(order),
            open,
            done: done && held.is_none(),
            apart,
            held,
            ..Progress::default()
        };
        let target = shared_key(&self.orders, target);
        self.report(&target, &progress);
        self.update_view(&target, changes);
        true
    }

    /// Notes a change of the local load on one target, or on all.
    pub(crate) fn note_locals(&mut self, target: Option<&str>) {
        match target {
            Some(target) => {
                self.uncounted.extend(
                    self.orders
                        .get_key_value(target)
                        .map(|(key, _)| Arc::clone(key)),
                );
            }
            None => self.are_all_uncounted = true,
        }
    }

    pub(crate) fn set_hold(&mut self, target: &Arc<str>, why: Option<&str>) {
        let before = match why {
            Some(why) => self.holds.insert(Arc::clone(target), why.into()),
            None => self.holds.remove(target),
        };
        if before.as_deref() != why {
            self.note_locals(Some(target));
        }
    }

    /// Reports progress where the load or the orders have changed. A fleet calls this last in each
    /// step.
    pub(crate) fn report_loads(
        &mut self,
        program: &ProgramLoad,
        now: Moment,
        changes: &mut Changes<DrainView>,
    ) {
        if self.swept_at.take_if(|at| *at <= now).is_some() {
            program.sweep();
        }
        if program.is_counting() {
            self.swept_at.get_or_insert(now + SWEEP);
        }
        let is_due = self.counted_at.take_if(|at| *at <= now).is_some();
        if is_due || self.are_all_uncounted {
            self.are_all_uncounted = false;
            self.uncounted.extend(self.orders.keys().cloned());
            let of_node = self.locals.of_node(program);
            if self.locals.is_announced && self.reported(OF_NODE) != of_node {
                self.progress.report(OF_NODE, &of_node, None);
            }
        }
        while let Some(target) = self.uncounted.pop_first() {
            if self.report_load(&target, program, is_due, now) {
                self.update_view(&target, changes);
            } else {
                // A balancer's reason can change while the node's report stays the same.
                self.log_waits(&target, changes);
            }
        }
    }

    #[cfg(unix)]
    pub(in crate::lb) fn note_earlier(
        &mut self,
        load: Option<EarlierLoad>,
        changes: &mut Changes<DrainView>,
    ) {
        if load == self.earlier {
            return;
        }
        self.earlier = load;
        for target in self.targets() {
            let own = self.reported(&target);
            if own.order.is_some() && self.with_earlier(&target, &own) != self.written(&target) {
                self.report(&target, &own);
                self.update_view(&target, changes);
            }
        }
    }

    /// Adds the load of earlier processes to this one's progress with an order.
    fn with_earlier(&self, target: &str, own: &Progress) -> Progress {
        if own.order.is_none() {
            return own.clone();
        }
        let Some(earlier) = &self.earlier else {
            return own.clone();
        };
        let pending = Progress {
            done: false,
            apart: false,
            outlasts: true,
            ..own.clone()
        };
        match earlier.get(target) {
            Some(0) => own.clone(),
            Some(open) => Progress {
                open: own.open.saturating_add(*open),
                ..pending
            },
            None => {
                let unknown = Some(
                    "the process that had the node before has not counted its requests".into(),
                );
                Progress { unknown, ..pending }
            }
        }
    }

    /// Reports progress from the local load, and returns whether that has changed. A mere change of
    /// count waits until it `is_due`.
    fn report_load(
        &mut self,
        target: &Arc<str>,
        program: &ProgramLoad,
        is_due: bool,
        now: Moment,
    ) -> bool {
        let Some(order) = self.newest(target) else {
            return false;
        };
        let load = self
            .locals
            .progress(target, &self.orders[target][&order].order, program);
        let order = Some(order);
        let held = self.holds.get(target).cloned();
        let reported = self.reported(target);
        let (progress, used) = match load {
            None if reported.apart || (held.is_none() && reported.held.is_none()) => return false,
            // The hold has ended. The program now reports for itself, or shows that it lacks the
            // target.
            None if held.is_none() => (Progress::default(), self.first_use(target, now)),
            None => (
                Progress {
                    order,
                    held,
                    open: reported.open,
                    ..Progress::default()
                },
                Use::Has,
            ),
            Some(load) if load.apart => (Progress { order, ..load }, Use::HasNot),
            Some(load) => {
                let done = load.done && held.is_none();
                let counts_requests = done && load.counts_requests;
                (
                    Progress {
                        order,
                        held,
                        done,
                        outlasts: !done,
                        counts_requests,
                        ..load
                    },
                    Use::Has,
                )
            }
        };
        self.set_use(target, used);
        let is_other_count = reported != progress
            && reported
                == Progress {
                    open: reported.open,
                    ..progress.clone()
                };
        // Requests to a held target go on, and their count is not announced.
        if progress.open > 0 || is_other_count || progress.held.is_some() {
            self.counted_at.get_or_insert(now + COUNT);
        }
        if reported == progress || (is_other_count && !is_due) {
            return false;
        }
        self.report(target, &progress);
        true
    }

    pub(crate) fn set_apart(
        &mut self,
        target: &str,
        apart: bool,
        changes: &mut Changes<DrainView>,
    ) {
        self.note_use(target, changes);
        let own = self.reported(target);
        let target: Arc<str> = target.into();
        if apart {
            self.serves.remove(&target);
        } else {
            self.serves.insert(Arc::clone(&target));
        }
        self.report(&target, &Progress { apart, ..own });
        self.update_view(&target, changes);
    }

    /// Notes that the program has a drained target, since it has reported on it.
    fn note_use(&mut self, target: &str, changes: &mut Changes<DrainView>) {
        let Some(used) = self.uses.get_mut(target) else {
            return;
        };
        let was_apart = *used == Use::HasNot;
        *used = Use::Has;
        if was_apart {
            let own = self.reported(target);
            let target: Arc<str> = target.into();
            self.report(
                &target,
                &Progress {
                    apart: false,
                    ..own
                },
            );
            self.update_view(&target, changes);
        }
    }

    /// This process's part of the node's progress report.
    fn reported(&self, target: &str) -> Progress {
        self.own_parts
            .get(target)
            .cloned()
            .unwrap_or_else(|| self.written(target))
    }

    /// This node's progress report in its current epoch.
    fn written(&self, target: &str) -> Progress {
        let me = self.live.get(&self.live.me);
        let own = self
            .progress
            .own(target)
            .filter(|own| me.is_none_or(|me| own.is_of(me)));
        own.map(|own| own.value.clone()).unwrap_or_default()
    }

    fn report(&mut self, target: &Arc<str>, own: &Progress) {
        let progress = self.with_earlier(target, own);
        if progress == *own {
            self.own_parts.remove(target);
        } else {
            self.own_parts.insert(Arc::clone(target), own.clone());
        }
        if progress == Progress::default() {
            self.progress.withdraw(target);
        } else {
            self.progress.report(target, &progress, None);
        }
    }

    fn newest(&self, target: &str) -> Option<String> {
        let orders = self.orders.get(target)?.iter();
        orders
            .max_by_key(|(name, stored)| (stored.version, *name))
            .map(|(name, _)| name.clone())
    }

    /// Applies an order from the store, or one that was written here.
    pub(crate) fn put_order(
        &mut self,
        record: &SyncableState,
        now: Moment,
        changes: &mut Changes<DrainView>,
    ) {
        if self.removed.contains(&record.key) {
            return;
        }
        let drain = match decode::<Drain>(&record.value) {
            Ok(drain) => drain,
            Err(error) => {
                self.unreadable.note(record, error, &mut changes.lines);
                self.remove_order(&record.key, changes);
                return;
            }
        };
        let (target, name) = parts_of(&record.key);
        let order = Order {
            id: if name.is_empty() {
                record.version.to_string()
            } else {
                name.into()
            },
            given_through: record.source_node.clone(),
            given_at: drain.first_given().unwrap_or(record.timestamp),
            drain,
        };
        let target = shared_key(&self.orders, target);
        let orders = self.orders.entry(Arc::clone(&target)).or_default();
        let known_end = orders.get(name).and_then(|known| known.ends);
        // An order without a name is a plain record, whose deadline is only displayed.
        let deadline = if name.is_empty() {
            None
        } else {
            order.drain.deadline
        };
        let ends = known_end.or(deadline.map(|deadline| now + deadline));
        orders.insert(
            name.into(),
            Stored {
                order,
                version: record.version,
                reading: self.reading,
                ends,
            },
        );
        self.due = self.due.into_iter().chain(ends).min();
        if !self.uses.contains_key(&target) {
            self.asked.set(&target, Some(&Arc::default()));
            self.set_use(&target, self.first_use(&target, now));
        }
        self.update_view(&target, changes);
        self.uncounted.insert(target);
    }

    fn set_use(&mut self, target: &Arc<str>, used: Use) {
        self.due = self.due.into_iter().chain(used.due()).min();
        self.uses.insert(Arc::clone(target), used);
    }

    fn first_use(&self, target: &str, now: Moment) -> Use {
        if self.serves.contains(target) {
            Use::Has
        } else {
            Use::New(now + self.rules.absence / 2)
        }
    }

    fn remove_order(&mut self, key: &str, changes: &mut Changes<DrainView>) {
        let (target, name) = parts_of(key);
        let Some(orders) = self.orders.get_mut(target) else {
            return;
        };
        if orders.remove(name).is_some() {
            let target: Arc<str> = target.into();
            self.follow(&target);
            self.update_view(&target, changes);
        }
    }

    /// After an order ended, moves this node's progress to a remaining order or withdraws it.
    fn follow(&mut self, target: &Arc<str>) {
        let mut used = None;
        if self.orders.get(target).is_some_and(BTreeMap::is_empty) {
            self.orders.remove(target);
            self.uncounted.remove(target);
            self.asked.set(target, None);
            used = self.uses.remove(target);
        }
        let own = self.reported(target);
        let stands = |name: &String| {
            self.orders
                .get(target)
                .is_some_and(|orders| orders.contains_key(name))
        };
        if own.order.as_ref().is_none_or(stands) {
            return;
        }
        let next = match self.newest(target) {
            Some(order) => Progress {
                order: Some(order),
                ..own
            },
            None => Progress {
                apart: own.apart && used != Some(Use::HasNot),
                ..Progress::default()
            },
        };
        self.report(target, &next);
    }

    /// Determines which draining targets the program does not have, and reports them as `apart`.
    fn note_uses(&mut self, now: Moment, changes: &mut Changes<DrainView>) {
        let due = self
            .uses
            .iter()
            .filter(|(_, used)| used.due().is_some_and(|at| at <= now));
        let due: Vec<_> = due
            .map(|(target, used)| (Arc::clone(target), *used))
            .collect();
        for (target, used) in due {
            let was_asked = self.take_asked(&target);
            let used = match used {
                Use::New(_) => Use::Watched(now + self.rules.absence / 2),
                _ if was_asked || self.reported(&target) != Progress::default() => Use::Has,
                _ => Use::HasNot,
            };
            self.uses.insert(Arc::clone(&target), used);
            if used == Use::HasNot {
                let order = self.newest(&target);
                self.report(
                    &target,
                    &Progress {
                        order,
                        apart: true,
                        ..Progress::default()
                    },
                );
                self.update_view(&target, changes);
            }
        }
    }

    /// Returns whether the program has asked for a target since the last call.
    fn take_asked(&self, target: &str) -> bool {
        let Some(asked) = self.asked.get(target) else {
            return false;
        };
        asked.swap(false, SeqCst)
    }

    /// Drops the orders that are over. Then updates the progress and the views of their targets,
    /// and of the `touched` ones.
    fn end_orders(
        &mut self,
        is_over: impl Fn(&Stored) -> bool,
        mut touched: BTreeSet<Arc<str>>,
        changes: &mut Changes<DrainView>,
    ) {
        for (target, orders) in &mut self.orders {
            let before = orders.len();
            orders.retain(|_, stored| !is_over(stored));
            if orders.len() != before {
                touched.insert(Arc::clone(target));
            }
        }
        for target in touched {
            self.follow(&target);
            self.update_view(&target, changes);
        }
    }

    /// Recomputes a target's view.
    fn update_view(&mut self, target: &Arc<str>, changes: &mut Changes<DrainView>) {
        let new = self
            .orders
            .get(target)
            .map(|orders| self.view_of(target, orders));
        changes.set_view(&self.views, target, new);
        self.log_waits(target, changes);
    }

    /// Logs the waits that began while debug lines were off.
    #[cfg(feature = "agent")]
    pub(super) fn log_all_waits(&mut self, changes: &mut Changes<DrainView>) {
        for target in self.targets() {
            self.log_waits(&target, changes);
        }
    }

    /// Logs the changes in a target's drain since the last call.
    fn log_waits(&mut self, target: &Arc<str>, changes: &mut Changes<DrainView>) {
        let old = self.logged.remove(target).unwrap_or_default();
        if !debug_log::is_on() {
            return;
        }
        let view = self.views.get(target).unwrap_or_default();
        let new = DrainWaits::of(&self.live.me, target, &view, &self.locals);
        if view.state != DrainState::Active {
            self.logged.insert(Arc::clone(target), new.clone());
        }
        if new != old {
            let me = self.live.me.clone();
            let target = Arc::clone(target);
            changes
                .lines
                .push(move || new.log_changes(&old, &me, &target, view.open));
        }
    }

    fn targets(&self) -> Vec<Arc<str>> {
        self.orders.keys().cloned().collect()
    }

    fn update_all_views(&mut self, changes: &mut Changes<DrainView>) {
        for target in self.targets() {
            self.update_view(&target, changes);
        }
    }

    /// The view of a drain: its orders, and the progress of each node that may have connections.
    fn view_of(&self, target: &str, orders: &BTreeMap<String, Stored>) -> DrainView {
        let mut view = DrainView {
            state: DrainState::Drained,
            ..DrainView::default()
        };
        if self.live.sight == Sight::Joining {
            view.state = DrainState::Draining; // the members are not known yet
        }
        let reports = self.progress.get(target);
        let of_nodes = self.progress.get(OF_NODE);
        for (node, peer) in &self.live.nodes {
            let progress = current_report(reports, node, peer)
                .cloned()
                .unwrap_or_default();
            let of_node = current_report(of_nodes, node, peer);
            let of_order = progress
                .order
                .as_ref()
                .is_some_and(|order| orders.contains_key(order));
            let outlasts = (of_order && progress.outlasts)
                || of_node.map_or(self.rules.doubts_leavers, |own| own.outlasts);
            if peer.liveness == Liveness::Left && !outlasts {
                continue;
            }
            let pools = of_node.and_then(|own| own.pools.as_ref());
            let is_unconcerned = || {
                orders
                    .values()
                    .all(|stored| are_apart(&stored.order.drain.pools, pools))
            };
            if !peer.is_here() && !of_order && is_unconcerned() {
                continue;
            }
            let done = of_order && progress.done;
            let is_pending = !done && !progress.apart;
            if !peer.is_here() && !peer.is_recent {
                if is_pending {
                    view.unconfirmed.insert(node.clone());
                }
                continue;
            }
            if is_pending {
                view.state = DrainState::Draining;
                view.waiting_for.insert(node.clone());
            }
            let mut shown = NodeProgress {
                zone: peer.zone.clone(),
                open: None,
                done,
                serves: !progress.apart,
                is_missing: !peer.is_here(),
                held: None,
                unknown: None,
                old_worker: None,
                caveat: None,
                counts_requests: done && progress.counts_requests,
            };
            if of_order {
                view.open = view.open.saturating_add(progress.open);
                shown.open = Some(progress.open);
                shown.held = progress.held;
                shown.unknown = progress.unknown;
            }
            if done {
                shown.old_worker = progress.old_worker;
                shown.caveat = progress.caveat;
            }
            view.nodes.insert(node.clone(), shown);
        }
        let mut stored: Vec<_> = orders.iter().collect();
        stored.cold_sort_by_key(|(name, stored)| (stored.version, *name));
        view.orders = stored
            .into_iter()
            .map(|(_, stored)| stored.order.clone())
            .collect();
        view
    }

    fn apply_record(
        &mut self,
        change: &StateChange,
        epoch: u64,
        now: Moment,
        changes: &mut Changes<DrainView>,
    ) {
        let Some(record) = change.record() else {
            return;
        };
        if record.state_type == StateType::DRAIN_PROGRESS {
            match self.progress.on_change(change, epoch, &mut changes.lines) {
                Some(key) if *key == *OF_NODE => self.update_all_views(changes),
                Some(target) => self.update_view(&target, changes),
                None => {}
            }
        } else if matches!(change, StateChange::Put { .. }) {
            self.put_order(record, now, changes);
        } else {
            self.removed.remove(&record.key);
            self.remove_order(&record.key, changes);
        }
    }

    fn run_timers(&mut self, now: Moment, changes: &mut Changes<DrainView>) {
        if self.due.is_none_or(|due| now < due) {
            return;
        }
        self.note_uses(now, changes);
        self.end_orders(
            |stored| stored.ends.is_some_and(|ends| ends <= now),
            BTreeSet::new(),
            changes,
        );
        let watched = self.uses.values().copied().filter_map(Use::due);
        let ends = self
            .orders
            .values()
            .flat_map(BTreeMap::values)
            .filter_map(|stored| stored.ends);
        self.due = watched.chain(ends).min();
    }
}

/// A node's report, unless it is from an earlier epoch.
fn current_report<'a>(
    reports: Option<&'a NodeReports<Progress>>,
    node: &NodeId,
    peer: &LiveNode,
) -> Option<&'a Progress> {
    let register = reports?.get(node)?;
    register.is_of(peer).then_some(&register.value)
}

impl TableLogic for DrainLogic {
    type View = DrainView;

    const TYPES: &[StateType] = &[StateType::DRAIN, StateType::DRAIN_PROGRESS];

    fn views(&self) -> Arc<Views<DrainView>> {
        Arc::clone(&self.views)
    }

    fn absence(&self) -> Duration {
        self.rules.absence
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: Moment, changes: &mut Changes<DrainView>) {
        match *input {
            FeedInput::Record(change, epoch) => self.apply_record(change, epoch, now, changes),
            FeedInput::Members(_, live) => {
                self.live = Arc::clone(live);
                self.update_all_views(changes);
            }
            FeedInput::BeginReading { is_new, .. } => {
                self.reading += 1;
                self.removed.clear();
                self.progress.begin_reading(is_new);
            }
            FeedInput::EndReading(_) => {
                let mut touched: BTreeSet<_> = self.progress.end_reading().into_iter().collect();
                if touched.contains(OF_NODE) {
                    touched.extend(self.targets());
                }
                let reading = self.reading;
                self.end_orders(|stored| stored.reading != reading, touched, changes);
            }
            FeedInput::Timeout => self.run_timers(now, changes),
            FeedInput::Synced | FeedInput::Restored => {}
        }
    }

    fn next_timeout(&self) -> Option<Moment> {
        [self.due, self.counted_at, self.swept_at]
            .into_iter()
            .flatten()
            .min()
    }

    fn has_writes(&self) -> bool {
        self.progress.has_writes()
    }

    fn take_writes(&mut self, now: Moment) -> Vec<TableWrite> {
        self.progress.take_writes(true, now)
    }

    fn retry(&mut self, write: &TableWrite) {
        self.progress.retry(write);
    }

    fn unreadable(&self) -> u64 {
        self.unreadable.count + self.progress.unreadable.count
    }
}
