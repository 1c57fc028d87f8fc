//! Generic logic for tables of per-node observations: each key has one register per node, and a
//! rule computes the view.

use std::collections::BTreeSet;
use std::{sync::Arc, time::Duration};

use serde::{Serialize, de::DeserializeOwned};

use super::live_nodes::{Live, Moment, Sight};
use super::registers::{NodeReports, Register, Registers, TableWrite};
use super::table::{Changes, FeedInput, TableLogic};
use crate::lb::views::Views;
use crate::{NodeId, StateChange, StateType, util::sync::DeferredLogs};

/// The maximum number of views recomputed in one call, which bounds how long a report waits for the
/// lock.
const PAGE: usize = 128;

/// Combines the nodes' reports under a key into one view.
pub(crate) trait ViewRule: Send + Sync + 'static {
    type Value: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync;
    type View: Clone + PartialEq + Send + Sync + 'static;

    const TYPE: StateType;
    /// Whether reports are sent ahead of other records.
    const URGENT: bool;

    /// The view of a key that has reports; `None` if none counts. Must be pure, so that nodes with
    /// equal records agree.
    fn view(
        &self,
        key: &str,
        reports: &NodeReports<Self::Value>,
        live: &Live,
        logs: &mut DeferredLogs<'_>,
    ) -> Option<Self::View>;

    /// Whether another node's report made this node's obsolete, so that it can be withdrawn.
    fn is_void(
        _own: &Register<Self::Value>,
        _reports: &NodeReports<Self::Value>,
        _live: &Live,
    ) -> bool {
        false
    }

    /// The maximum time to live of a report, if it expires by itself.
    fn lasts(_value: &Self::Value) -> Option<Duration> {
        None
    }

    /// Called whenever a view was computed, which may equal the old one.
    fn count(&self, _old: Option<&Self::View>, _new: Option<&Self::View>) {}
}

pub(crate) struct Observations<R: ViewRule> {
    pub(super) rules: Arc<R>,
    pub(super) live: Arc<Live>,
    pub(super) registers: Registers<R::Value>,
    views: Arc<Views<R::View>>,
    /// Expiry times of other nodes' reports while this node is stopped and has no store to expire
    /// them.
    ends: BTreeSet<(Moment, Arc<str>, NodeId)>,
    /// The keys whose views are older than the current view of the members.
    outdated: BTreeSet<Arc<str>>,
    outdated_since: Moment,
    /// The keys that wait for their views, if the caller computes the views.
    deferred: Option<BTreeSet<Arc<str>>>,
    /// The caller is computing the deferred views.
    is_computing: bool,
}

type KeyViews<V> = Vec<(Arc<str>, Option<V>)>;

impl<R: ViewRule> Observations<R> {
    pub(crate) fn new(rules: R, local_node: NodeId) -> Self {
        Self {
            rules: Arc::new(rules),
            live: Arc::new(Live::alone(local_node.clone())),
            registers: Registers::new(R::TYPE, local_node),
            views: Arc::default(),
            ends: BTreeSet::new(),
            outdated: BTreeSet::new(),
            outdated_since: Moment::ZERO,
            deferred: None,
            is_computing: false,
        }
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn view(&self, key: &str) -> Option<Arc<R::View>> {
        self.views.get(key)
    }

    pub(crate) fn own(&self, key: &str) -> Option<&R::Value> {
        Some(&self.registers.own(key)?.value)
    }

    /// Sets this node's report under a key, until `expires_at`.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "callers have no more use for it"
    )]
    pub(crate) fn report(
        &mut self,
        key: &str,
        value: R::Value,
        expires_at: Option<Moment>,
        changes: &mut Changes<R::View>,
    ) {
        if let Some(key) = self.registers.report(key, &value, expires_at) {
            self.update_view(&key, changes);
        }
    }

    /// Withdraws this node's report; `false` if there was none.
    pub(crate) fn withdraw(&mut self, key: &str, changes: &mut Changes<R::View>) -> bool {
        let Some(key) = self.registers.withdraw(key) else {
            return false;
        };

        self.update_view(&key, changes);
        true
    }

    /// Withdraws this node's reports from earlier epochs that it has not repeated.
    pub(super) fn withdraw_earlier_epochs(&mut self, changes: &mut Changes<R::View>) {
        for key in self.registers.earlier(&self.live) {
            self.withdraw(&key, changes);
        }
    }

    /// Recomputes a key's view.
    fn update_view(&mut self, key: &Arc<str>, changes: &mut Changes<R::View>) {
        let reports = self.registers.get(key);
        if let Some(deferred) = &mut self.deferred
            && (reports.is_some() || self.is_computing)
        {
            deferred.insert(Arc::clone(key));
            return;
        }

        let view = match reports {
            Some(reports) => self
                .rules
                .view(key, reports, &self.live, &mut changes.lines),
            None => None,
        };
        self.set_view(key, view, changes);
    }

    pub(super) fn defer_views(&mut self) {
        self.deferred = Some(BTreeSet::new());
    }

    pub(super) fn awaits_views(&self) -> bool {
        self.is_computing || self.deferred.as_ref().is_some_and(|keys| !keys.is_empty())
    }

    /// Returns the computation of the deferred views, whose result must go to `publish_deferred`.
    pub(super) fn take_deferred(
        &mut self,
    ) -> impl FnOnce(&mut DeferredLogs<'_>) -> KeyViews<R::View> + use<R> {
        self.is_computing = true;
        let keys = self.deferred.replace(BTreeSet::new()).into_iter().flatten();
        let inputs: Vec<_> = keys
            .map(|key| (self.registers.get(&key).cloned(), key))
            .collect();

        let rules = Arc::clone(&self.rules);
        let live = Arc::clone(&self.live);

        move |logs| {
            let mut views = Vec::new();
            for (reports, key) in inputs {
                let view = reports.and_then(|reports| rules.view(&key, &reports, &live, logs));
                views.push((key, view));
            }
            views
        }
    }

    pub(super) fn publish_deferred(
        &mut self,
        views: KeyViews<R::View>,
        changes: &mut Changes<R::View>,
    ) {
        self.is_computing = false;
        for (key, view) in views {
            self.set_view(&key, view, changes);
        }
    }

    fn set_view(&self, key: &Arc<str>, new: Option<R::View>, changes: &mut Changes<R::View>) {
        let old = self.views.get(key);
        self.rules.count(old.as_deref(), new.as_ref());
        drop(old);

        changes.set_view(&self.views, key, new);
    }

    /// The latest possible expiry times of other nodes' reports.
    fn lasting(&self, now: Moment) -> BTreeSet<(Moment, Arc<str>, NodeId)> {
        let mut expiries = BTreeSet::new();
        for (key, node, value) in self.registers.all() {
            if *node != self.live.me
                && let Some(ttl) = R::lasts(value)
            {
                expiries.insert((now + ttl, Arc::clone(key), node.clone()));
            }
        }
        expiries
    }

    fn process_page(&mut self, changes: &mut Changes<R::View>) {
        for _ in 0..PAGE {
            let Some(key) = self.outdated.pop_first() else {
                return;
            };
            self.update_view(&key, changes);
        }
    }

    fn apply_record(&mut self, change: &StateChange, epoch: u64, changes: &mut Changes<R::View>) {
        let Some(key) = self.registers.on_change(change, epoch, &mut changes.lines) else {
            return;
        };

        if let Some(reports) = self.registers.get(&key)
            && let Some(own) = reports.get(&self.live.me)
            && R::is_void(own, reports, &self.live)
        {
            self.registers.withdraw(&key);
        }

        self.update_view(&key, changes);
    }

    pub(super) fn apply_members(
        &mut self,
        live: Arc<Live>,
        now: Moment,
        changes: &mut Changes<R::View>,
    ) {
        let mut returned_nodes = Vec::new();
        for (node, peer) in &live.nodes {
            let Some(before) = self.live.get(node) else {
                continue;
            };
            let has_returned = before.epoch == peer.epoch && before.returns != peer.returns;
            if *node != live.me && has_returned {
                returned_nodes.push(node.clone());
            }
        }
        self.registers.outdate(&returned_nodes);

        self.live = live;
        self.ends = if self.live.sight == Sight::None {
            self.lasting(now)
        } else {
            BTreeSet::new()
        };

        self.outdated = self.registers.keys().cloned().collect();
        self.outdated_since = now;
        self.process_page(changes); // a small table is finished immediately
    }

    fn run_timers(&mut self, now: Moment, changes: &mut Changes<R::View>) {
        self.process_page(changes);

        for key in self.registers.end_own(now) {
            self.update_view(&key, changes);
        }

        while let Some((expires_at, key, node)) = self.ends.first()
            && *expires_at <= now
        {
            let key = Arc::clone(key);
            let node = node.clone();
            self.ends.pop_first();

            self.registers.remove(&key, &node);
            self.update_view(&key, changes);
        }
    }
}

impl<R: ViewRule> TableLogic for Observations<R> {
    type View = R::View;

    const TYPES: &[StateType] = &[R::TYPE];

    fn views(&self) -> Arc<Views<R::View>> {
        Arc::clone(&self.views)
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: Moment, changes: &mut Changes<R::View>) {
        match *input {
            FeedInput::Record(change, epoch) => self.apply_record(change, epoch, changes),
            FeedInput::Members(_, live) => self.apply_members(Arc::clone(live), now, changes),
            FeedInput::BeginReading { is_new, .. } => self.registers.begin_reading(is_new),
            FeedInput::EndReading(_) => {
                for key in self.registers.end_reading() {
                    self.update_view(&key, changes);
                }
            }
            FeedInput::Timeout => self.run_timers(now, changes),
            FeedInput::Synced | FeedInput::Restored => {}
        }
    }

    fn next_timeout(&self) -> Option<Moment> {
        let recompute_at = (!self.outdated.is_empty()).then_some(self.outdated_since);
        let peer_expiry = self.ends.first().map(|(expires_at, ..)| *expires_at);
        let own_expiry = self.registers.next_end();

        [recompute_at, peer_expiry, own_expiry]
            .into_iter()
            .flatten()
            .min()
    }

    fn has_writes(&self) -> bool {
        self.registers.has_writes()
    }

    fn take_writes(&mut self, now: Moment) -> Vec<TableWrite> {
        self.registers.take_writes(R::URGENT, now)
    }

    fn retry(&mut self, write: &TableWrite) {
        self.registers.retry(write);
    }

    fn unreadable(&self) -> u64 {
        self.registers.unreadable.count
    }
}
