//! The logic of drains: the active orders, each node's progress, and the resulting view.
//!
//! Orders are an add-wins set: each has a unique name under its target, and a cancel removes only
//! the orders that its node has seen. An order therefore survives a concurrent cancel, whatever the
//! order of arrival.
//!
//! This file keeps the orders. `own_progress` writes this node's reports, and `views` combines the
//! orders with the reports of all nodes. `known_nodes` tracks which nodes have balancers.
//!
//! A *target* is a backend, by the name that a drain uses for it. Its *usage* records whether the
//! application uses it. A *plain record* is an order that was written directly to the store, and so
//! has no name. A *full read* passes all stored records to the table again, after a start or after
//! missed changes.

mod known_nodes;
#[cfg(all(feature = "control", unix))]
pub(super) mod missing_nodes;
mod own_progress;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use phalanx_proto::{
    NodeId,
    types::{
        drain_key::{order_key, split_key},
        known_node::KnownNode,
        state::{StateChange, StateType, SyncableState},
    },
};
use serde::{Deserialize, Serialize};

use self::known_nodes::KnownNodes;
use super::log::DrainWaits;
use super::open_counts::LocalDrainInputs;
use super::{Drain, DrainRules, DrainView, Order};
use crate::lb::live_nodes::{LiveNodes, MonoTime};
use crate::lb::registers::{Registers, TableWrite, UnreadableValues, decode, interned_key};
use crate::lb::table::{Changes, FeedInput, TableLogic};
use crate::lb::views::Views;

/// The key of a node's report on itself, which exists before any order. The report sets
/// `load_outlives_node` if the node has balancers or requests that would continue without it, and
/// otherwise `is_unused`.
const NODE_REPORT_KEY: &str = "#balancers";

/// A node's progress report for a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the fields of a stored record"
)]
pub(crate) struct Progress {
    /// The order reported on; `None` if the report only sets `is_unused`.
    pub(super) order: Option<String>,
    pub(super) open: u64,
    pub(super) done: bool,
    /// The node does not use the target, so drains need not wait for it.
    #[serde(rename = "apart")]
    pub(super) is_unused: bool,
    /// The load may continue after the node has left, as that of an agent's balancer does.
    #[serde(rename = "outlasts", skip_serializing_if = "std::ops::Not::not")]
    pub(super) load_outlives_node: bool,
    /// The reason why the node does not apply the order.
    #[serde(rename = "held", skip_serializing_if = "Option::is_none")]
    pub(super) hold_reason: Option<String>,
    /// A balancer whose answer is unknown, with the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) unknown: Option<String>,
    /// An old worker that `done` disregards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) old_worker: Option<String>,
    /// The reason why `done` proves less than usual.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) caveat: Option<String>,
    /// The node's application counts requests to the target, and not connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) counts_requests: bool,
    /// In a node's report on itself, the only pools that its balancers can serve.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pools: Option<BTreeSet<String>>,
}

/// The open requests of this process's *predecessors*, by target. These are the earlier processes
/// of this node, which an upgrade has replaced. The load on a missing target is unknown.
pub(in crate::lb) type PredecessorLoad = BTreeMap<String, u64>;

#[derive(Clone, Debug)]
struct StoredOrder {
    order: Order,
    version: u64,
    /// The value of `DrainLogic::read_generation` when the order was last seen.
    read_generation: u64,
    /// The latest expiry. The store normally expires the order first, but not while the node is
    /// stopped.
    expires_at: Option<MonoTime>,
}

/// Whether this node's application uses a draining target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetUsage {
    /// The first period. Until this time, a query of the target's state proves nothing, since it
    /// may come from a person looking at the new drain.
    New(MonoTime),
    /// The second period. A query before this time shows that the application uses the target.
    Watched(MonoTime),
    Used,
    /// The application is assumed not to use the target, and the node has reported that.
    Unused,
}

impl TargetUsage {
    /// The end of the current period, unless the usage is decided.
    const fn deadline(self) -> Option<MonoTime> {
        match self {
            Self::New(deadline) | Self::Watched(deadline) => Some(deadline),
            Self::Used | Self::Unused => None,
        }
    }
}

pub struct DrainLogic {
    live: Arc<LiveNodes>,
    rules: DrainRules,
    /// The active orders, by target and by name.
    orders: BTreeMap<Arc<str>, BTreeMap<String, StoredOrder>>,
    usages: BTreeMap<Arc<str>, TargetUsage>,
    /// Targets declared with `set_serving`, draining or not.
    served_targets: BTreeSet<Arc<str>>,
    /// A flag for each draining target, which is set when the application queries that target.
    query_flags: Arc<Views<AtomicBool>>,
    pub local_inputs: LocalDrainInputs,
    /// The drains that this node holds back, that is, does not apply, each with the reason.
    hold_reasons: BTreeMap<Arc<str>, String>,
    /// The draining targets whose local load may have changed.
    dirty_targets: BTreeSet<Arc<str>>,
    /// The local load may have changed on any target.
    are_all_targets_dirty: bool,
    /// No order expires, and no period of `usages` ends, before this time.
    next_deadline: Option<MonoTime>,
    /// When changed connection counts are reported next.
    next_count_report_at: Option<MonoTime>,
    /// When the application's unused counters are removed next.
    next_counter_cleanup_at: Option<MonoTime>,
    /// `None` unless a predecessor is still running.
    predecessor_load: Option<PredecessorLoad>,
    /// This process's own progress with the targets whose reports include the load of its
    /// predecessors.
    process_progress: BTreeMap<Arc<str>, Progress>,
    /// The keys of the orders that were removed locally, until the store confirms the removal.
    removed_keys: BTreeSet<String>,
    /// The number of full reads of the store that have begun.
    read_generation: u64,
    unreadable: UnreadableValues,
    progress: Registers<Progress>,
    known: KnownNodes,
    views: Arc<Views<DrainView>>,
    /// The last logged explanation of each active drain.
    logged_waits: BTreeMap<Arc<str>, DrainWaits>,
}

impl DrainLogic {
    pub fn new(local_node: NodeId, rules: DrainRules) -> Self {
        Self {
            live: Arc::new(LiveNodes::alone(local_node.clone())),
            rules,
            orders: BTreeMap::new(),
            usages: BTreeMap::new(),
            served_targets: BTreeSet::new(),
            query_flags: Arc::default(),
            local_inputs: LocalDrainInputs::default(),
            hold_reasons: BTreeMap::new(),
            dirty_targets: BTreeSet::new(),
            are_all_targets_dirty: false,
            next_deadline: None,
            next_count_report_at: None,
            next_counter_cleanup_at: None,
            predecessor_load: None,
            process_progress: BTreeMap::new(),
            removed_keys: BTreeSet::new(),
            read_generation: 0,
            unreadable: UnreadableValues::default(),
            progress: Registers::new(StateType::DRAIN_PROGRESS, local_node),
            known: KnownNodes::default(),
            views: Arc::default(),
            logged_waits: BTreeMap::new(),
        }
    }

    /// Sets how long the cluster remembers a dead member.
    pub(super) const fn set_member_ttl(&mut self, ttl: Duration) {
        self.known.member_ttl = ttl;
    }

    pub fn query_flags(&self) -> Arc<Views<AtomicBool>> {
        Arc::clone(&self.query_flags)
    }

    /// The keys of a target's active orders.
    pub fn order_keys(&self, target: &str) -> Vec<String> {
        let Some(orders) = self.orders.get(target) else {
            return Vec::new();
        };

        orders
            .keys()
            .map(|name| match name.as_str() {
                // A plain record has no order name, so its key is the target alone.
                "" => target.to_owned(),
                name => order_key(target, name),
            })
            .collect()
    }

    /// Applies an order from the store, or one that was written here. An unreadable order is
    /// counted, and removes the one with its key. A target's first order starts the detection of
    /// its `TargetUsage`.
    pub fn put_order(
        &mut self,
        record: &SyncableState,
        now: MonoTime,
        changes: &mut Changes<DrainView>,
    ) {
        if self.removed_keys.contains(&record.key) {
            return;
        }

        let drain = match decode::<Drain>(&record.value) {
            Ok(drain) => drain,
            Err(error) => {
                self.unreadable
                    .track(record, error, &mut changes.after_unlock);
                self.remove_order(&record.key, changes);
                return;
            }
        };

        // An order without a name is a plain record, whose deadline is only displayed.
        let (target, name) = split_key(&record.key);
        let is_plain_record = name.is_empty();
        let ttl = if is_plain_record {
            None
        } else {
            drain.deadline
        };

        let id = if is_plain_record {
            record.version.to_string()
        } else {
            name.into()
        };
        let order = Order {
            id,
            given_through: record.source_node.clone(),
            given_at: drain.first_order_time().unwrap_or(record.timestamp),
            drain,
        };

        // An order that is read again keeps its expiry.
        let target = interned_key(&self.orders, target);
        let orders = self.orders.entry(Arc::clone(&target)).or_default();
        let previous_expiry = orders.get(name).and_then(|stored| stored.expires_at);
        let new_expiry = ttl.map(|ttl| now + ttl);
        let expires_at = previous_expiry.or(new_expiry);

        let stored = StoredOrder {
            order,
            version: record.version,
            read_generation: self.read_generation,
            expires_at,
        };
        orders.insert(name.into(), stored);
        self.schedule_timer(expires_at);

        if !self.usages.contains_key(&target) {
            let unset_flag = Arc::default();
            self.query_flags.set(&target, Some(&unset_flag));

            let usage = self.initial_usage(&target, now);
            self.set_usage(&target, usage);
        }

        self.update_view(&target, changes);
        self.dirty_targets.insert(target);
    }

    /// Applies the removal of an order through this node.
    pub fn on_order_cancelled(&mut self, key: &str, changes: &mut Changes<DrainView>) {
        // Pending store changes for this key are older.
        self.removed_keys.insert(key.into());
        self.remove_order(key, changes);
    }

    /// Applies a change of an order, of a node's progress report or of its known balancers.
    fn apply_record(
        &mut self,
        change: &StateChange,
        epoch: u64,
        now: MonoTime,
        changes: &mut Changes<DrainView>,
    ) {
        let Some(record) = change.record() else {
            return;
        };

        if record.state_type == StateType::DRAIN_PROGRESS {
            let changed_key = self
                .progress
                .on_change(change, epoch, &mut changes.after_unlock);
            match changed_key {
                Some(key) if *key == *NODE_REPORT_KEY => self.update_all_views(changes),
                Some(target) => self.update_view(&target, changes),
                None => {}
            }
        } else if record.state_type == KnownNode::TYPE {
            self.apply_known_node(change, record, now, changes);
        } else if matches!(change, StateChange::Put { .. }) {
            self.put_order(record, now, changes);
        } else {
            self.removed_keys.remove(&record.key);
            self.remove_order(&record.key, changes);
        }
    }

    /// Removes an order, and updates its target's progress report and view.
    fn remove_order(&mut self, key: &str, changes: &mut Changes<DrainView>) {
        let (target, name) = split_key(key);
        let Some(orders) = self.orders.get_mut(target) else {
            return;
        };

        let removed = orders.remove(name);
        if removed.is_some() {
            self.on_order_ended(&target.into(), changes);
        }
    }

    /// Drops the orders and the reports that a full read of the store did not include.
    fn finish_full_read(&mut self, changes: &mut Changes<DrainView>) {
        let dropped_report_keys = self.progress.end_reading();
        let mut changed_targets = BTreeSet::from_iter(dropped_report_keys);
        let generation = self.read_generation;
        let has_dropped_node = self.known.finish_full_read(generation);
        if has_dropped_node || changed_targets.contains(NODE_REPORT_KEY) {
            changed_targets.extend(self.targets());
        }

        let was_not_read = |stored: &StoredOrder| stored.read_generation != generation;
        self.end_orders(was_not_read, changed_targets, changes);
    }

    /// Advances the usages and expires the orders that are due, and computes the next deadline.
    fn run_timers(&mut self, now: MonoTime, changes: &mut Changes<DrainView>) {
        if self.known.next_timeout().is_some_and(|due| due <= now) {
            self.publish_own_record(now);
        }

        let is_due = self.next_deadline.is_some_and(|deadline| deadline <= now);
        if !is_due {
            return;
        }

        self.advance_usages(now, changes);

        let has_expired = |stored: &StoredOrder| stored.expires_at.is_some_and(|end| end <= now);
        let no_changed_targets = BTreeSet::new();
        self.end_orders(has_expired, no_changed_targets, changes);

        let usage_deadlines = self.usages.values().filter_map(|usage| usage.deadline());
        let all_orders = self.orders.values().flat_map(BTreeMap::values);
        let expiries = all_orders.filter_map(|stored| stored.expires_at);
        self.next_deadline = usage_deadlines.chain(expiries).min();
    }

    /// Drops the orders that have ended. Then updates the progress and the views of their targets,
    /// and of `changed_targets`.
    fn end_orders(
        &mut self,
        has_ended: impl Fn(&StoredOrder) -> bool,
        mut changed_targets: BTreeSet<Arc<str>>,
        changes: &mut Changes<DrainView>,
    ) {
        for (target, orders) in &mut self.orders {
            let count_before = orders.len();
            orders.retain(|_, stored| !has_ended(stored));
            if orders.len() != count_before {
                changed_targets.insert(Arc::clone(target));
            }
        }

        for target in changed_targets {
            self.on_order_ended(&target, changes);
        }
    }

    /// Forgets a target that has no order left, and updates its progress report and its view.
    fn on_order_ended(&mut self, target: &Arc<str>, changes: &mut Changes<DrainView>) {
        let mut last_usage = None;
        if self.orders.get(target).is_some_and(BTreeMap::is_empty) {
            self.orders.remove(target);
            self.dirty_targets.remove(target);
            self.query_flags.set(target, None);
            last_usage = self.usages.remove(target);
        }

        self.move_or_withdraw_report(target, last_usage);
        self.update_view(target, changes);
    }

    /// Makes the timers run no later than `deadline`.
    fn schedule_timer(&mut self, deadline: Option<MonoTime>) {
        let deadlines = [self.next_deadline, deadline];
        self.next_deadline = deadlines.into_iter().flatten().min();
    }

    fn has_order(&self, target: &str, name: &str) -> bool {
        self.orders
            .get(target)
            .is_some_and(|orders| orders.contains_key(name))
    }

    /// The name of a target's order with the highest version. The greater name breaks a tie.
    fn newest_order_name(&self, target: &str) -> Option<String> {
        let orders = self.orders.get(target)?;
        orders
            .iter()
            .max_by_key(|(name, stored)| (stored.version, *name))
            .map(|(name, _)| name.clone())
    }

    fn targets(&self) -> Vec<Arc<str>> {
        self.orders.keys().cloned().collect()
    }
}

impl TableLogic for DrainLogic {
    type View = DrainView;

    const TYPES: &[StateType] = &[StateType::DRAIN, StateType::DRAIN_PROGRESS, KnownNode::TYPE];

    fn views(&self) -> Arc<Views<DrainView>> {
        Arc::clone(&self.views)
    }

    fn absence_timeout(&self) -> Duration {
        self.rules.absence
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: MonoTime, changes: &mut Changes<DrainView>) {
        match *input {
            FeedInput::Record(change, epoch) => self.apply_record(change, epoch, now, changes),
            FeedInput::Members(_, live) => {
                self.live = Arc::clone(live);
                self.publish_own_record(now);
                self.empty_records_of_gone_members();
                self.update_all_views(changes);
            }
            FeedInput::BeginReading {
                is_new: is_new_store,
                ..
            } => {
                self.read_generation += 1;
                self.removed_keys.clear();
                self.progress.begin_reading(is_new_store);
                if is_new_store {
                    self.known.on_new_store();
                }
            }
            FeedInput::EndReading(_) => self.finish_full_read(changes),
            FeedInput::Timeout => self.run_timers(now, changes),
            FeedInput::Synced | FeedInput::Restored => {}
        }
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        let deadlines = [
            self.next_deadline,
            self.next_count_report_at,
            self.next_counter_cleanup_at,
            self.known.next_timeout(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn has_writes(&self) -> bool {
        self.progress.has_writes() || self.known.has_writes()
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        let urgent = true;
        let mut writes = self.progress.take_writes(urgent, now);
        writes.extend(self.known.take_writes());
        writes
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        if write.state_type == KnownNode::TYPE {
            self.known.requeue_write(write);
        } else {
            self.progress.requeue_write(write);
        }
    }

    fn unreadable(&self) -> u64 {
        self.unreadable.count + self.progress.unreadable.count
    }
}
