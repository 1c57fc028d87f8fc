//! Shared counters: each node writes its own part, and readers see the sum and the maximum.
//!
//! A part is either a *level*, which the application sets, or the sum of a sliding *window*. A node
//! *shares* its part by writing it as a record. New windows are shared together, as a *batch*.

mod windows;

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, sync::Arc, time::Duration};

use phalanx_node::{Cluster, Subscription, util::sync::AfterUnlock};
use phalanx_proto::{
    Error, NodeId,
    types::state::{StateType, Value},
};
use serde::{Deserialize, Serialize};

use self::windows::Windows;
use super::live_nodes::{LiveNodes, MonoTime};
use super::observations::{Observations, ViewRule};
use super::registers::{NodeReports, Register, TableWrite};
use super::table::{AttachedTable, Changes, FeedInput, TableLogic};
use super::{Change, ChangeStream, record_check, validate};
use crate::lb::views::Views;

/// One node's part of a counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CounterPart {
    /// The node's value.
    pub value: u64,
    /// The length of the sliding window; `None` for a level, such as a number of open connections.
    #[serde(default, rename = "window_ms", with = "super::ms_option")]
    pub window: Option<Duration>,
}

/// A counter, combined from the live nodes' parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CounterView {
    /// The sum of all parts, saturating at `u64::MAX`.
    pub sum: u64,
    /// The greatest part.
    pub max: u64,
    /// The part of each live node that has one.
    pub parts: BTreeMap<NodeId, CounterPart>,
}

impl CounterView {
    fn from_parts(parts: BTreeMap<NodeId, CounterPart>) -> Self {
        let values = || parts.values().map(|part| part.value);
        Self {
            sum: values().fold(0, u64::saturating_add),
            max: values().fold(0, u64::max),
            parts,
        }
    }

    /// Sets a node's part, and recomputes the sum and the maximum.
    fn insert(&mut self, node: &NodeId, part: CounterPart) {
        self.parts.insert(node.clone(), part);

        let parts = std::mem::take(&mut self.parts);
        *self = Self::from_parts(parts);
    }
}

/// Combines the live nodes' parts into a counter's view.
pub(crate) struct SumRule;

impl ViewRule for SumRule {
    type Value = CounterPart;
    type View = CounterView;

    const TYPE: StateType = StateType::COUNTER;
    const URGENT: bool = false;

    fn view(
        &self,
        _: &str,
        reports: &NodeReports<CounterPart>,
        live: &LiveNodes,
        _: &mut AfterUnlock<'_>,
    ) -> Option<CounterView> {
        let parts: BTreeMap<_, _> = reports
            .iter()
            .filter(|(node, register)| is_from_live_node(node, register, live))
            .map(|(node, register)| (node.clone(), register.value))
            .collect();

        if parts.is_empty() {
            return None;
        }

        Some(CounterView::from_parts(parts))
    }

    fn ttl_max(part: &CounterPart) -> Option<Duration> {
        part.window
    }
}

/// Whether a part's node may be alive, and wrote the part in its current epoch.
fn is_from_live_node(node: &NodeId, register: &Register<CounterPart>, live: &LiveNodes) -> bool {
    live.get(node)
        .is_some_and(|peer| peer.may_be_alive() && register.is_from_current_epoch(peer))
}

/// Sums of parts, and the schedule on which this node's windows are shared.
pub struct CounterLogic {
    observations: Observations<SumRule>,
    windows: Arc<Windows>,
    /// The next update of each window, in order of time.
    schedule: BTreeSet<(MonoTime, Arc<str>)>,
}

impl CounterLogic {
    pub fn new(local_node: NodeId) -> Self {
        Self {
            observations: Observations::new(SumRule, local_node),
            windows: Arc::default(),
            schedule: BTreeSet::new(),
        }
    }

    /// Shares a level. It replaces any window of that key.
    pub fn set(&mut self, key: &str, value: u64, changes: &mut Changes<CounterView>) {
        let part = CounterPart {
            value,
            window: None,
        };
        if self.observations.own(key) != Some(&part) {
            let expires_at = None;
            self.observations.report(key, part, expires_at, changes);
        }

        self.forget_window(key);
    }

    /// Adds to a window, and shares a new window immediately.
    #[cfg(test)]
    pub(crate) fn add(
        &mut self,
        key: &str,
        amount: u64,
        span: Duration,
        now: MonoTime,
        changes: &mut Changes<CounterView>,
    ) {
        self.windows.add(key, amount, span, now);
        self.share_new_windows(now, changes);
    }

    /// Withdraws this node's part and drops its window. Returns whether there was either.
    pub(crate) fn withdraw(&mut self, key: &str, changes: &mut Changes<CounterView>) -> bool {
        let had_part = self.observations.withdraw(key, changes);
        let had_window = self.forget_window(key);
        had_part || had_window
    }

    fn share_new_windows(&mut self, now: MonoTime, changes: &mut Changes<CounterView>) {
        let new_keys = self.windows.take_batch();
        for key in new_keys {
            self.share_or_withdraw_window(key, now, changes);
        }
    }

    /// Shares a window's sum and schedules its next update, or withdraws a window that has emptied.
    fn share_or_withdraw_window(
        &mut self,
        key: Arc<str>,
        now: MonoTime,
        changes: &mut Changes<CounterView>,
    ) {
        let shared_part = self.observations.own(&key);
        let update = self.windows.slide_and_reschedule(&key, shared_part, now);
        let Some(update) = update else {
            return;
        };

        let old_timer = (update.previous_deadline, Arc::clone(&key));
        self.schedule.remove(&old_timer);

        if let Some(part) = update.part_to_share {
            let expires_at = part.window.map(|span| now + span);
            self.observations.report(&key, part, expires_at, changes);
        }

        if let Some(next_update_at) = update.next_deadline {
            self.schedule.insert((next_update_at, key));
        } else {
            self.observations.withdraw(&key, changes);
        }
    }

    /// Drops a window and cancels its next update. Returns whether there was one.
    fn forget_window(&mut self, key: &str) -> bool {
        let Some(timer) = self.windows.remove(key) else {
            return false;
        };

        self.schedule.remove(&timer);
        true
    }

    fn share_due_windows(&mut self, now: MonoTime, changes: &mut Changes<CounterView>) {
        while let Some((deadline, key)) = self.schedule.first()
            && *deadline <= now
        {
            let key = Arc::clone(key);
            self.schedule.pop_first();
            self.share_or_withdraw_window(key, now, changes);
        }

        let batch_deadline = self.windows.batch_deadline();
        if batch_deadline.is_some_and(|deadline| deadline <= now) {
            self.share_new_windows(now, changes);
        }
    }
}

impl TableLogic for CounterLogic {
    type View = CounterView;

    const TYPES: &[StateType] = &[StateType::COUNTER];

    fn views(&self) -> Arc<Views<CounterView>> {
        self.observations.views()
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: MonoTime, changes: &mut Changes<CounterView>) {
        if matches!(input, FeedInput::Timeout) {
            self.share_due_windows(now, changes);
        }
        self.observations.handle(input, now, changes);
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        let deadlines = [
            self.schedule.first().map(|(deadline, _)| *deadline),
            self.windows.batch_deadline(),
            self.observations.next_timeout(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn has_writes(&self) -> bool {
        self.observations.has_writes()
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        self.observations.take_writes(now)
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        self.observations.requeue_write(write);
    }

    fn unreadable(&self) -> u64 {
        self.observations.unreadable()
    }
}

/// Approximate shared counters for fleet-wide limits, such as a backend's `maxconn` or a client's
/// rate. Each node writes its own part, and all nodes see the sum and the maximum.
///
/// [`set`](Self::set) stores a level, such as open connections; [`add`](Self::add) counts over a
/// sliding window. A part stops counting when its node dies or leaves, or when its window passes
/// without a write. `add` counts in memory, where this node reads it immediately. Subscribers and
/// other nodes lag by up to a tenth of the window, or 6 s if that is less, plus the network delay.
/// So a limit that must hold needs [`Limits`](super::limits::Limits).
///
/// Clones are cheap. The table is detached when the last clone is dropped.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::lb::Counters;
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let counters = Counters::attach(cluster)?;
/// counters.set("backend-7/connections", 40)?;
/// counters.add("client/198.51.100.9", 1, Duration::from_secs(10))?;
/// assert_eq!(counters.sum("backend-7/connections"), 40);
/// assert_eq!(counters.max("backend-7/connections"), 40);
/// assert_eq!(counters.sum("client/198.51.100.9"), 1);
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct Counters(Arc<Inner>);

struct Inner {
    table: AttachedTable<CounterLogic>,
    windows: Arc<Windows>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.table.update(CounterLogic::share_new_windows);
        self.table.host.flush_all_writes();
    }
}

impl fmt::Debug for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = &self.0.table;
        let part_count = table.with_state(|logic| logic.observations.registers.len());

        f.debug_struct("Counters")
            .field("parts", &part_count)
            .finish()
    }
}

impl Counters {
    /// Attaches a table of counters.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if such a table is attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        let logic = CounterLogic::new(cluster.node_id());
        let windows = Arc::clone(&logic.windows);
        let table = AttachedTable::attach(cluster, logic, check_record)?;

        Ok(Self(Arc::new(Inner { table, windows })))
    }

    /// Sets this node's part of a level.
    ///
    /// # Errors
    /// [`Error::InvalidKey`] unless the name has 1 to 512 bytes.
    pub fn set(&self, name: impl AsRef<str>, value: u64) -> Result<(), Error> {
        validate::key(name.as_ref())?;

        let table = &self.0.table;
        table.update(|logic, _, changes| logic.set(name.as_ref(), value, changes));
        Ok(())
    }

    /// Adds `amount` to this node's count over a sliding `window`. Changing the window resets the
    /// count.
    ///
    /// # Errors
    /// [`Error::InvalidKey`] unless the name has 1 to 512 bytes; [`Error::InvalidReport`] unless
    /// the window has 1 ms to 366 days.
    pub fn add(&self, name: impl AsRef<str>, amount: u64, window: Duration) -> Result<(), Error> {
        validate::key(name.as_ref())?;
        validate::period("the window", window)?;

        let link = &self.0.table.host.link;
        let windows = &self.0.windows;
        let has_started_batch = windows.add(name.as_ref(), amount, window, link.now());
        if has_started_batch {
            link.wake(); // so that the table's thread sets a timer for the batch
        }

        Ok(())
    }

    /// Withdraws this node's part of a counter. Returns whether there was one.
    pub fn withdraw(&self, name: impl AsRef<str>) -> bool {
        let table = &self.0.table;
        table.update(|logic, _, changes| logic.withdraw(name.as_ref(), changes))
    }

    /// The sum of the live nodes' parts.
    #[must_use]
    pub fn sum(&self, name: impl AsRef<str>) -> u64 {
        self.combine_parts(name.as_ref(), u64::saturating_add)
    }

    /// The greatest of the live nodes' parts.
    #[must_use]
    pub fn max(&self, name: impl AsRef<str>) -> u64 {
        self.combine_parts(name.as_ref(), u64::max)
    }

    /// Returns a counter with each node's part.
    #[must_use]
    pub fn view(&self, name: impl AsRef<str>) -> CounterView {
        let views = self.0.table.views();
        let mut view = views.with_view(name.as_ref(), |view| view.cloned().unwrap_or_default());

        if let Some(local_part) = self.0.windows.part(name.as_ref()) {
            view.insert(self.0.table.node(), local_part);
        }

        view
    }

    /// Every counter of which a live node has a part.
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, CounterView> {
        let mut views = self.0.table.views().all_cloned();
        for (name, local_part) in self.0.windows.parts() {
            let view = views.entry(name).or_default();
            view.insert(self.0.table.node(), local_part);
        }

        views
    }

    /// Calls `callback` with every change of a counter, in order, on a dedicated thread.
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<CounterView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.table.subscribe(callback)
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<CounterView> {
        self.0.table.changes()
    }

    /// The number of other nodes' values that were skipped as unreadable.
    #[must_use]
    pub fn unreadable(&self) -> u64 {
        self.0.table.with_state(TableLogic::unreadable)
    }

    /// Combines a counter's parts, with this node's window in place of the part that it shared
    /// last.
    fn combine_parts(&self, name: &str, combine: fn(u64, u64) -> u64) -> u64 {
        let views = self.0.table.views();
        let local_node = self.0.table.node();
        let local_value = self.0.windows.part(name).map(|part| part.value);

        views.with_view(name, |view| {
            let mut combined = local_value.unwrap_or(0);
            let Some(view) = view else {
                return combined;
            };

            for (node, part) in &view.parts {
                let is_replaced_by_window = local_value.is_some() && node == local_node;
                if !is_replaced_by_window {
                    combined = combine(combined, part.value);
                }
            }

            combined
        })
    }
}

/// Refuses a local write that the table could not read.
fn check_record(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let expected = r#"{"value":12}, as phalanx::lb::CounterPart has it"#;
    record_check::check_decodable::<CounterPart>(value)
        .map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected))
}

#[cfg(test)]
mod tests {
    use phalanx_node::testing::TestCluster;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_count_is_visible_locally_first_and_shared_in_a_batch_or_when_the_table_is_dropped() {
        let fleet = TestCluster::start(2).await.unwrap();
        let [local, remote] = [0, 1].map(|node| Counters::attach(&fleet[node]).unwrap());
        let window = Duration::from_secs(10);

        for _ in 0..100 {
            local.add("a", 1, window).unwrap();
        }
        let local_readings = [
            local.sum("a"),
            local.max("a"),
            local.view("a").sum,
            local.all()["a"].max,
        ];
        assert_eq!(local_readings, [100; 4]);
        assert!(
            fleet[0].states(&StateType::COUNTER).is_empty(),
            "a request writes no record"
        );

        remote.add("a", 5, window).unwrap();
        let has_converged = || local.sum("a") == 105 && remote.sum("a") == 105;
        let lag = fleet.until("both have the sum", |_| has_converged()).await;
        let sharing_interval = window / 10;
        assert!(lag < sharing_interval);

        local.add("b", 1, window).unwrap();
        assert!(local.withdraw("b"));
        assert_eq!(local.sum("b"), 0);

        local.add("c", 7, window).unwrap();
        drop(local);
        fleet
            .until("the last count arrives", |_| remote.sum("c") == 7)
            .await;
        assert_eq!(remote.sum("b"), 0);
    }
}
