//! Attaches a table's logic to a cluster: passes it the changes of a feed, performs its writes and notifies subscribers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};
use std::task::{Context, Poll};
use std::{fmt, pin::Pin, time::Duration};

use futures_core::Stream;

use super::live_nodes::{ABSENCE, Live, Moment, has_tables};
use super::registers::TableWrite;
use crate::driver::{Driver, Listening, Publishable, Subscribers};
use crate::map::feed::{Feed, FeedLink, Follower, ROOM, ResetCause};
use crate::map::views::Views;
use crate::types::error::OneLine;
use crate::util::sync::{DeferredLogs, lock, read, write};
use crate::{Cluster, Error, NodeId, StateChange, StateType, Subscription};

/// How long a write that was refused waits.
const RETRY: Duration = Duration::from_millis(50);

/// The rules of a table: a state machine without clock, thread or cluster.
pub(crate) trait TableLogic: Send + Sync + 'static {
    /// The value that readers see under a key.
    type View: Clone + Send + Sync + 'static;

    fn types(&self) -> Vec<StateType>;
    /// The views by key that readers see, if the table has any.
    fn views(&self) -> Arc<Views<Self::View>> {
        Arc::default()
    }
    /// How long the table waits for a node that has vanished.
    fn absence(&self) -> Duration {
        ABSENCE
    }

    /// Applies a change of a record that its source wrote in `epoch`.
    fn on_change(&mut self, change: &StateChange, epoch: u64, now: Moment, changes: &mut Changes<Self::View>);
    fn set_live(&mut self, live: Arc<Live>, now: Moment, changes: &mut Changes<Self::View>);
    /// Starts a full read of the store. A store that `is_new` has lost this table's writes.
    fn begin_reading(&mut self, is_new: bool, now: Moment);
    /// Ends a full read, and drops the records that it did not include.
    fn end_reading(&mut self, now: Moment, changes: &mut Changes<Self::View>);

    fn handle_timeout(&mut self, now: Moment, changes: &mut Changes<Self::View>);
    fn next_timeout(&self) -> Option<Moment>;

    fn has_writes(&self) -> bool;
    /// Takes the next pending writes, in order: as many as may be written under one lock of the core.
    fn take_writes(&mut self, now: Moment) -> Vec<TableWrite>;
    /// Queues a write again that the core refused.
    fn retry(&mut self, write: &TableWrite);

    fn unreadable(&self) -> u64;
}

/// A change in a table, as delivered by [`changes`](super::HealthTable::changes).
///
/// # Examples
/// ```
/// use phalanx::lb::{Change, Health, HealthTable};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let table = HealthTable::attach(cluster)?;
/// table.on_change(|change| match change {
///     Change::Changed { key, new: Some(view), .. } => println!("{key} is {:?}: {}", view.status, view.reason),
///     Change::Changed { key, new: None, .. } => println!("nobody says anything of {key} any more"),
///     Change::Lagged { missed } => println!("{missed} changes were missed; look at the whole table"),
///     _ => {}
/// });
/// table.report("web-1", Health::healthy())?; // "web-1 is Healthy: 0 of 1 say it is unhealthy"
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change<V> {
    /// The view under a key changed.
    Changed {
        /// The key: a target's name, or a counter's.
        key: String,
        /// The previous view; `None` if the key is new.
        old: Option<Arc<V>>,
        /// The current view; `None` if the key was removed.
        new: Option<Arc<V>>,
    },
    /// The reader was too slow, and changes were dropped. The table itself is up to date.
    Lagged {
        /// The number of dropped changes.
        missed: u64,
    },
}

impl<V: Clone + Send + Sync + 'static> Publishable for Change<V> {
    fn lagged(missed: u64) -> Self {
        Self::Lagged { missed }
    }
}

/// A stream of a table's changes. Ends when the table's last handle is dropped.
#[must_use = "a stream that is not polled does nothing"]
pub struct ChangeStream<V: Clone + Send + Sync + 'static>(pub(super) Listening<Change<V>>);

impl<V: Clone + Send + Sync + 'static> Stream for ChangeStream<V> {
    type Item = Change<V>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Change<V>>> {
        Pin::new(&mut self.0).poll_next(cx)
    }
}

impl<V: Clone + Send + Sync + 'static> fmt::Debug for ChangeStream<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeStream").finish_non_exhaustive()
    }
}

/// The changes made during one call; only collected if there are subscribers.
pub(crate) struct Changes<V> {
    wanted: bool,
    all: Vec<Change<V>>,
    pub(super) lines: DeferredLogs<'static>,
}

impl<V> Changes<V> {
    pub(crate) fn new(wanted: bool) -> Self {
        Self { wanted, all: Vec::new(), lines: DeferredLogs::default() }
    }

    pub(super) fn wanted(&self) -> bool {
        self.wanted
    }

    pub(super) fn push(&mut self, key: &str, old: Option<Arc<V>>, new: Option<Arc<V>>) {
        if self.wanted {
            self.all.push(Change::Changed { key: key.into(), old, new });
        }
    }

    /// Replaces a key's view and records that, unless the view is unchanged.
    pub(super) fn show(&mut self, views: &Views<V>, key: &Arc<str>, new: Option<V>)
    where
        V: PartialEq,
    {
        let old = views.get(key);
        if old.as_deref() != new.as_ref() {
            let new = new.map(Arc::new);
            views.set(key, new.as_ref());
            self.push(key, old, new);
        }
    }
}

/// A table attached to a cluster. Dropping it detaches it, but does not withdraw its records.
pub(crate) struct AttachedTable<H: TableLogic> {
    shared: Arc<Shared<H>>,
    types: Vec<StateType>,
    views: Arc<Views<H::View>>,
    node: NodeId,
}

struct Shared<H: TableLogic> {
    link: FeedLink,
    logic: RwLock<H>,
    /// Locked while store changes are applied, so that none comes between a direct write and the logic noting it.
    feeding: Mutex<()>,
    /// Locked while writing, so that writes reach the store in the order of the reports.
    turn: Mutex<()>,
    subscribers: Arc<Subscribers<Change<H::View>>>,
    absence: Duration,
    /// The members that the logic was last given.
    live: Mutex<Arc<Live>>,
    /// When the writes that the core has refused are tried again.
    retry_at: Mutex<Option<Moment>>,
    /// The number of the node's last run whose initial sync the table has fully applied.
    synced_run: AtomicU64,
    on_synced: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The table has applied the saved state that an unsynced node has fallen back on.
    is_restored: AtomicBool,
    on_restored: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// `TooManyTypes` was already logged.
    has_warned: AtomicBool,
}

impl<H: TableLogic> AttachedTable<H> {
    /// Attaches the logic and feeds it the cluster's current records.
    pub(super) fn attach(cluster: &Cluster, logic: H) -> Result<Self, Error> {
        let driver = cluster.driver();
        let types = logic.types();
        let views = logic.views();
        let node = driver.node_id();
        driver.attach(&types)?;
        let shared = Arc::new(Shared {
            link: FeedLink::new(driver),
            absence: logic.absence(),
            logic: RwLock::new(logic),
            feeding: Mutex::new(()),
            turn: Mutex::new(()),
            subscribers: Arc::new(Subscribers::new(Arc::clone(driver.threads())).with_room(ROOM)),
            live: Mutex::new(Arc::new(Live::alone(node.clone()))),
            retry_at: Mutex::default(),
            synced_run: AtomicU64::new(0),
            on_synced: OnceLock::new(),
            is_restored: AtomicBool::new(false),
            on_restored: OnceLock::new(),
            has_warned: AtomicBool::new(false),
        });
        let table = Self { shared, types, views, node }; // detaches on an early return
        let follower: Arc<dyn Follower> = table.shared.clone();
        let feed = Feed::new(driver, &follower, &table.types, table.shared.absence);
        let subscribers = Arc::clone(&table.shared.subscribers);
        feed.spawn(&table.shared.link, "phalanx-table", move || subscribers.begin())?; // delivers earlier changes
        Ok(table)
    }

    pub(super) fn look<R>(&self, look: impl FnOnce(&H) -> R) -> R {
        self.catch_up();
        look(&read(&self.shared.logic))
    }

    /// The views by key, for the path of requests: a reader does not wait for the table's lock.
    pub(super) fn views(&self) -> &Views<H::View> {
        self.catch_up();
        &self.views
    }

    /// Runs due timers while the feed has no thread yet.
    pub(super) fn catch_up(&self) {
        if !self.shared.link.has_begun() {
            self.shared.run_due_timers();
        }
    }

    /// The views without catching up, for callers that run under the logic's lock.
    pub(super) const fn shown(&self) -> &Arc<Views<H::View>> {
        &self.views
    }

    /// Whether the table has applied the node's initial sync.
    pub(super) fn is_current(&self) -> bool {
        let run = self.driver().and_then(|driver| driver.run_id());
        run == Some(self.shared.synced_run.load(SeqCst))
    }

    pub(super) const fn node(&self) -> &NodeId {
        &self.node
    }

    /// Changes the logic, notifies subscribers and performs the resulting writes.
    pub(super) fn act<R>(&self, act: impl FnOnce(&mut H, Moment, &mut Changes<H::View>) -> R) -> R {
        self.shared.act(act)
    }

    /// A handle for hooks, which may run under another table's lock and so must never detach this one.
    pub(super) fn handle(&self) -> TableHandle<H> {
        TableHandle(Arc::clone(&self.shared))
    }

    /// Registers a hook that runs whenever the table has applied an initial sync, and at once if it has. Only the first
    /// hook is kept.
    pub(super) fn on_synced(&self, hook: impl Fn() + Send + Sync + 'static) {
        let hook = self.shared.on_synced.get_or_init(|| Box::new(hook));
        if self.is_current() {
            hook();
        }
    }

    /// Like `on_synced`, for the saved state that an unsynced node has fallen back on.
    pub(super) fn on_restored(&self, hook: impl Fn() + Send + Sync + 'static) {
        let hook = self.shared.on_restored.get_or_init(|| Box::new(hook));
        if self.shared.is_restored.load(SeqCst) {
            hook();
        }
    }

    /// The time as the logic gets it.
    pub(super) fn now(&self) -> Moment {
        self.shared.link.now()
    }

    /// Has the feed ask the logic for its next timeout again.
    pub(super) fn wake(&self) {
        self.shared.link.wake();
    }

    /// Performs the pending writes, as far as the core takes them.
    pub(super) fn flush(&self) {
        while self.shared.flush() == Flush::More {}
    }

    /// Blocks the feed until the guard is dropped. Readers are not blocked.
    pub(super) fn pause_feeder(&self) -> MutexGuard<'_, ()> {
        lock(&self.shared.feeding)
    }

    pub(super) fn subscribe(
        &self,
        callback: impl Fn(&Change<H::View>) + Send + Sync + 'static,
    ) -> Subscription {
        self.shared.subscribers.subscribe(Box::new(callback))
    }

    pub(super) fn changes(&self) -> ChangeStream<H::View> {
        ChangeStream(self.shared.subscribers.stream(|_| true))
    }

    pub(super) fn driver(&self) -> Option<Arc<Driver>> {
        self.shared.link.driver()
    }
}

impl<H: TableLogic> Drop for AttachedTable<H> {
    fn drop(&mut self) {
        self.shared.link.close();
        drop(lock(&self.shared.turn)); // finish writes before another table can attach
        self.shared.subscribers.close();
        if let Some(driver) = self.shared.link.driver() {
            driver.detach(&self.types);
        }
    }
}

/// Access to a table's logic that does not keep the table attached.
pub(super) struct TableHandle<H: TableLogic>(Arc<Shared<H>>);

impl<H: TableLogic> TableHandle<H> {
    pub(super) fn act<R>(&self, act: impl FnOnce(&mut H, Moment, &mut Changes<H::View>) -> R) -> R {
        self.0.act(act)
    }

    pub(super) fn look<R>(&self, look: impl FnOnce(&H) -> R) -> R {
        look(&read(&self.0.logic))
    }
}

impl<H: TableLogic> Shared<H> {
    fn act<R>(&self, act: impl FnOnce(&mut H, Moment, &mut Changes<H::View>) -> R) -> R {
        let (result, is_due_sooner, must_flush) = self.with(|logic, now, changes| {
            let before = logic.next_timeout();
            let had_writes = logic.has_writes();
            let result = act(logic, now, changes);
            let next = logic.next_timeout();
            let is_due_sooner = next.is_some_and(|next| before.is_none_or(|before| next < before));
            // If writes were already pending, their flush takes these along.
            (result, is_due_sooner, logic.has_writes() && !had_writes)
        });
        let flush = if must_flush { self.flush() } else { Flush::Whole };
        if flush != Flush::Whole || is_due_sooner {
            self.link.wake();
        }
        result
    }

    /// Changes the logic, notifies subscribers in order, then writes the log.
    fn with<R>(&self, change: impl FnOnce(&mut H, Moment, &mut Changes<H::View>) -> R) -> R {
        let mut logic = write(&self.logic);
        let mut changes = Changes::new(self.subscribers.has_readers());
        let result = change(&mut logic, self.link.now(), &mut changes);
        // Publishing under the lock keeps changes in order. No callback runs here.
        for change in changes.all {
            self.subscribers.publish(change);
        }
        drop(logic);
        drop(changes.lines);
        result
    }

    fn run_due_timers(&self) {
        let is_due = read(&self.logic).next_timeout().is_some_and(|next| next <= self.link.now());
        if is_due {
            self.with(H::handle_timeout);
        }
    }

    /// Performs the next batch of pending writes.
    fn flush(&self) -> Flush {
        let _turn = lock(&self.turn);
        if self.link.is_closed() {
            return Flush::Whole; // another table may be there by now
        }
        let writes = write(&self.logic).take_writes(self.link.now());
        let mut refused = Vec::new();
        let mut fault = None;
        if let Some(driver) = self.link.driver() {
            driver.command(|protocol, now| {
                for write in writes.iter().filter(|write| driver.switch_off(&write.state_type).is_none()) {
                    let of = &write.state_type;
                    let key = write.key.as_str();
                    let written = match (write.value.clone(), write.version) {
                        (Some(value), None) => {
                            protocol.broadcast(of, key, value, write.options, now).map(Some)
                        }
                        (Some(value), Some(at)) => {
                            protocol.write_at((of, key), (at, value), write.options, now)
                        }
                        (None, _) => Ok(protocol.remove(of, key, now)),
                    };
                    match written {
                        Err(Error::Overloaded { .. }) => refused.push(write),
                        Err(error @ Error::TooManyTypes { .. }) => {
                            refused.push(write);
                            fault = Some(error);
                        }
                        // An operator's node repairs the entry.
                        Ok(_) | Err(Error::Forbidden { .. }) => {}
                        Err(error) => debug_assert!(false, "{of}/{key:?} was checked: {error}"),
                    }
                }
            });
        }
        if refused.is_empty() {
            return if read(&self.logic).has_writes() { Flush::More } else { Flush::Whole };
        }
        let mut logic = write(&self.logic);
        for write in refused {
            logic.retry(write);
        }
        drop(logic);
        if let Some(error) = fault {
            self.warn_once(&error);
        }
        Flush::Refused
    }

    fn warn_once(&self, error: &Error) {
        let had_warned = self.has_warned.swap(true, SeqCst);
        if !had_warned {
            tracing::warn!(
                target: "phalanx::lb::table",
                error = %OneLine(error),
                advice = "if all 256 types are taken, use fewer, and restart all nodes together",
                "a table's records cannot be shared"
            );
        }
    }

    fn live(&self) -> Arc<Live> {
        Arc::clone(&lock(&self.live))
    }

    fn set_live(&self, live: Live) {
        if live != *self.live() {
            let live = Arc::new(live);
            *lock(&self.live) = Arc::clone(&live);
            self.with(|logic, now, changes| logic.set_live(live, now, changes));
        }
    }
}

impl<H: TableLogic> Follower for Shared<H> {
    fn link(&self) -> &FeedLink {
        &self.link
    }

    fn reset(&self, driver: &Driver, cause: ResetCause) {
        match cause {
            ResetCause::NewStore => self.with(|logic, now, _| logic.begin_reading(true, now)),
            ResetCause::Lagged => self.with(|logic, now, _| logic.begin_reading(false, now)),
            ResetCause::Stopped => self.set_live(self.live().stopped()),
            ResetCause::SwitchedOff => {
                // Other nodes' records get no more updates, so drop them.
                self.with(|logic, now, changes| {
                    logic.begin_reading(false, now);
                    logic.end_reading(now, changes);
                });
                self.set_live(Live::alone(driver.node_id()));
            }
        }
    }

    fn update_members(&self, driver: &Driver, is_joining: bool) -> Option<Moment> {
        let members = driver.presences(has_tables)?.into_iter();
        let members =
            members.map(|(id, presence, since)| (id, presence, self.link.moment_of(since + self.absence)));
        let (mut live, until) = Live::of(driver.node_id(), members, self.link.now());
        if is_joining {
            live = live.joining(&self.live());
        }
        self.set_live(live);
        until
    }

    /// Also runs the timers that are due.
    fn apply(&self, _: &Driver, records: &[(StateChange, u64)]) {
        let _feeding = lock(&self.feeding);
        self.with(|logic, now, changes| {
            for (change, epoch) in records {
                logic.on_change(change, *epoch, now, changes);
            }
            logic.handle_timeout(now, changes);
        });
    }

    fn end_reading(&self) {
        self.with(H::end_reading);
    }

    fn work(&self, _: &Driver) -> bool {
        let now = self.link.now();
        let must_wait = lock(&self.retry_at).is_some_and(|at| now < at);
        if must_wait || !read(&self.logic).has_writes() {
            return false;
        }
        let flush = self.flush();
        *lock(&self.retry_at) = (flush == Flush::Refused).then(|| now + RETRY);
        flush == Flush::More
    }

    fn next_timeout(&self) -> Option<Moment> {
        let logic = read(&self.logic);
        let retry_at = if logic.has_writes() { *lock(&self.retry_at) } else { None };
        logic.next_timeout().into_iter().chain(retry_at).min()
    }

    fn note_synced(&self, run: u64) {
        // Stored first, so that a hook that is being registered runs at least once.
        self.synced_run.store(run, SeqCst);
        if run != 0
            && let Some(hook) = self.on_synced.get()
        {
            hook();
        }
    }

    fn note_restored(&self) {
        let was_restored = self.is_restored.swap(true, SeqCst);
        if !was_restored && let Some(hook) = self.on_restored.get() {
            hook();
        }
    }
}

/// The result of one batch of writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flush {
    /// No write is pending any more.
    Whole,
    /// Further writes are pending.
    More,
    /// The core has refused some writes, which are pending again.
    Refused,
}

#[cfg(test)]
mod tests;
