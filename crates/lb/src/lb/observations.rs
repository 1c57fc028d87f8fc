//! Generic logic for tables in which every node reports on a key, such as a backend's health. Each
//! key has one register per node, which holds that node's latest report (its observation). A rule
//! combines the reports into the view that readers see.

use std::collections::BTreeSet;
use std::{sync::Arc, time::Duration};

use phalanx_node::util::sync::AfterUnlock;
use phalanx_proto::{
    NodeId,
    types::state::{StateChange, StateType},
};
use serde::{Serialize, de::DeserializeOwned};

use super::live_nodes::{LiveNodes, MonoTime, SyncPhase};
use super::registers::{NodeReports, Register, Registers, TableWrite};
use super::table::{Changes, FeedInput, TableLogic};
use crate::lb::views::Views;

/// The maximum number of views recomputed in one call, which bounds how long a report waits for the
/// lock.
const VIEWS_PER_PAGE: usize = 128;

/// Combines the nodes' reports under a key into one view.
pub trait ViewRule: Send + Sync + 'static {
    type Value: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync;
    type View: Clone + PartialEq + Send + Sync + 'static;

    const TYPE: StateType;
    /// Whether reports are sent ahead of other records.
    const URGENT: bool;

    /// The view of a key that has reports; `None` if none counts. Must be pure, so that nodes
    /// with equal records agree.
    fn view(
        &self,
        key: &str,
        reports: &NodeReports<Self::Value>,
        live: &LiveNodes,
        after_unlock: &mut AfterUnlock<'_>,
    ) -> Option<Self::View>;

    /// Whether another node's report made this node's obsolete, so that it can be withdrawn.
    fn is_obsolete(
        _own: &Register<Self::Value>,
        _reports: &NodeReports<Self::Value>,
        _live: &LiveNodes,
    ) -> bool {
        false
    }

    /// The maximum time to live of a report, if it expires by itself.
    fn ttl_max(_value: &Self::Value) -> Option<Duration> {
        None
    }

    /// Called whenever a view was computed, which may equal the old one.
    fn track_view(&self, _old: Option<&Self::View>, _new: Option<&Self::View>) {}
}

pub struct Observations<R: ViewRule> {
    pub(super) rules: Arc<R>,
    pub(super) live: Arc<LiveNodes>,
    pub(super) registers: Registers<R::Value>,
    views: Arc<Views<R::View>>,
    /// Expiry times of other nodes' reports while this node is stopped and has no store to expire
    /// them.
    peer_expiries: BTreeSet<PeerExpiry>,
    /// The keys whose views are older than the current view of the members.
    outdated: BTreeSet<Arc<str>>,
    outdated_since: MonoTime,
    /// The keys that wait for their views, if the caller computes the views. `None` if they are
    /// computed immediately.
    deferred: Option<BTreeSet<Arc<str>>>,
    /// The caller is computing the deferred views.
    is_computing: bool,
}

/// The expiry of another node's report. The order is by time first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PeerExpiry {
    expires_at: MonoTime,
    key: Arc<str>,
    node: NodeId,
}

type KeyViews<V> = Vec<(Arc<str>, Option<V>)>;

impl<R: ViewRule> Observations<R> {
    pub fn new(rules: R, local_node: NodeId) -> Self {
        Self {
            rules: Arc::new(rules),
            live: Arc::new(LiveNodes::alone(local_node.clone())),
            registers: Registers::new(R::TYPE, local_node),
            views: Arc::default(),
            peer_expiries: BTreeSet::new(),
            outdated: BTreeSet::new(),
            outdated_since: MonoTime::ZERO,
            deferred: None,
            is_computing: false,
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn view(&self, key: &str) -> Option<Arc<R::View>> {
        self.views.get(key)
    }

    pub(crate) fn own(&self, key: &str) -> Option<&R::Value> {
        let register = self.registers.own(key)?;
        Some(&register.value)
    }

    /// Sets this node's report under a key, until `expires_at`.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "callers have no more use for it"
    )]
    pub fn report(
        &mut self,
        key: &str,
        value: R::Value,
        expires_at: Option<MonoTime>,
        changes: &mut Changes<R::View>,
    ) {
        if let Some(key) = self.registers.report(key, &value, expires_at) {
            self.update_view(&key, changes);
        }
    }

    /// Withdraws this node's report; `false` if there was none.
    pub fn withdraw(&mut self, key: &str, changes: &mut Changes<R::View>) -> bool {
        let Some(key) = self.registers.withdraw(key) else {
            return false;
        };

        self.update_view(&key, changes);
        true
    }

    /// Withdraws this node's reports from earlier epochs that it has not repeated.
    pub(super) fn withdraw_earlier_epochs(&mut self, changes: &mut Changes<R::View>) {
        for key in self.registers.keys_from_earlier_epochs(&self.live) {
            self.withdraw(&key, changes);
        }
    }

    /// Recomputes a key's view.
    fn update_view(&mut self, key: &Arc<str>, changes: &mut Changes<R::View>) {
        let reports = self.registers.get(key);
        // A key without reports needs no computation, so its view is removed immediately, unless a
        // computation in progress could publish an older view afterwards.
        let can_remove_now = reports.is_none() && !self.is_computing;
        if !can_remove_now && let Some(deferred) = &mut self.deferred {
            deferred.insert(Arc::clone(key));
            return;
        }

        let after_unlock = &mut changes.after_unlock;
        let view =
            reports.and_then(|reports| self.rules.view(key, reports, &self.live, after_unlock));
        self.set_view(key, view, changes);
    }

    pub(super) fn defer_views(&mut self) {
        self.deferred = Some(BTreeSet::new());
    }

    pub(super) fn has_pending_views(&self) -> bool {
        self.is_computing || self.deferred.as_ref().is_some_and(|keys| !keys.is_empty())
    }

    /// Returns the computation of the deferred views, whose result must go to `publish_deferred`.
    pub(super) fn take_deferred(
        &mut self,
    ) -> impl FnOnce(&mut AfterUnlock<'_>) -> KeyViews<R::View> + use<R> {
        self.is_computing = true;
        let pending_keys = self.deferred.get_or_insert_default();
        let deferred_keys = std::mem::take(pending_keys);

        let inputs: Vec<_> = deferred_keys
            .into_iter()
            .map(|key| (self.registers.get(&key).cloned(), key))
            .collect();

        let rules = Arc::clone(&self.rules);
        let live = Arc::clone(&self.live);

        move |after_unlock| {
            let mut views = Vec::new();
            for (reports, key) in inputs {
                let view =
                    reports.and_then(|reports| rules.view(&key, &reports, &live, after_unlock));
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
        self.rules.track_view(old.as_deref(), new.as_ref());
        drop(old);

        changes.set_view(&self.views, key, new);
    }

    /// The latest possible expiry times of other nodes' reports.
    fn latest_peer_expiries(&self, now: MonoTime) -> BTreeSet<PeerExpiry> {
        let mut expiries = BTreeSet::new();
        for (key, node, value) in self.registers.all() {
            if *node != self.live.local_node
                && let Some(ttl) = R::ttl_max(value)
            {
                expiries.insert(PeerExpiry {
                    expires_at: now + ttl,
                    key: Arc::clone(key),
                    node: node.clone(),
                });
            }
        }
        expiries
    }

    fn recompute_page(&mut self, changes: &mut Changes<R::View>) {
        for _ in 0..VIEWS_PER_PAGE {
            let Some(key) = self.outdated.pop_first() else {
                return;
            };
            self.update_view(&key, changes);
        }
    }

    fn apply_record(&mut self, change: &StateChange, epoch: u64, changes: &mut Changes<R::View>) {
        let after_unlock = &mut changes.after_unlock;
        let Some(key) = self.registers.on_change(change, epoch, after_unlock) else {
            return;
        };

        if self.is_own_report_obsolete(&key) {
            self.registers.withdraw(&key);
        }

        self.update_view(&key, changes);
    }

    fn is_own_report_obsolete(&self, key: &str) -> bool {
        let Some(reports) = self.registers.get(key) else {
            return false;
        };

        let own = reports.get(&self.live.local_node);
        own.is_some_and(|own| R::is_obsolete(own, reports, &self.live))
    }

    pub(super) fn apply_members(
        &mut self,
        live: Arc<LiveNodes>,
        now: MonoTime,
        changes: &mut Changes<R::View>,
    ) {
        let returned_nodes = returned_nodes(&self.live, &live);
        self.registers.mark_outdated(&returned_nodes);

        self.live = live;
        self.peer_expiries = if self.live.phase == SyncPhase::Stopped {
            self.latest_peer_expiries(now)
        } else {
            BTreeSet::new()
        };

        self.outdated = self.registers.keys().cloned().collect();
        self.outdated_since = now;
        self.recompute_page(changes); // a small table is finished immediately
    }

    fn run_timers(&mut self, now: MonoTime, changes: &mut Changes<R::View>) {
        self.recompute_page(changes);

        for key in self.registers.expire_own(now) {
            self.update_view(&key, changes);
        }

        while let Some(expiry) = self.pop_due_peer_expiry(now) {
            self.registers.remove(&expiry.key, &expiry.node);
            self.update_view(&expiry.key, changes);
        }
    }

    fn pop_due_peer_expiry(&mut self, now: MonoTime) -> Option<PeerExpiry> {
        let earliest = self.peer_expiries.first()?;
        if earliest.expires_at > now {
            return None;
        }
        self.peer_expiries.pop_first()
    }
}

/// The peers that were declared dead and have come back in the same epoch.
fn returned_nodes(old: &LiveNodes, new: &LiveNodes) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for (node, peer) in &new.nodes {
        let Some(before) = old.get(node) else {
            continue;
        };

        let has_returned = before.epoch == peer.epoch && before.return_count != peer.return_count;
        if *node != new.local_node && has_returned {
            nodes.push(node.clone());
        }
    }
    nodes
}

impl<R: ViewRule> TableLogic for Observations<R> {
    type View = R::View;

    const TYPES: &[StateType] = &[R::TYPE];

    fn views(&self) -> Arc<Views<R::View>> {
        Arc::clone(&self.views)
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: MonoTime, changes: &mut Changes<R::View>) {
        match *input {
            FeedInput::Record(change, epoch) => self.apply_record(change, epoch, changes),
            FeedInput::Members(_, live) => self.apply_members(Arc::clone(live), now, changes),
            FeedInput::BeginReading {
                is_new: is_new_store,
                ..
            } => self.registers.begin_reading(is_new_store),
            FeedInput::EndReading(_) => {
                for key in self.registers.end_reading() {
                    self.update_view(&key, changes);
                }
            }
            FeedInput::Timeout => self.run_timers(now, changes),
            FeedInput::Synced | FeedInput::Restored => {}
        }
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        let recompute_at = if self.outdated.is_empty() {
            None
        } else {
            Some(self.outdated_since)
        };
        let peer_expiry = self.peer_expiries.first().map(|expiry| expiry.expires_at);
        let own_expiry = self.registers.next_expiry();

        [recompute_at, peer_expiry, own_expiry]
            .into_iter()
            .flatten()
            .min()
    }

    fn has_writes(&self) -> bool {
        self.registers.has_writes()
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        self.registers.take_writes(R::URGENT, now)
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        self.registers.requeue_write(write);
    }

    fn unreadable(&self) -> u64 {
        self.registers.unreadable.count
    }
}
