//! Attaches a table's logic to a cluster. A feeder passes it record and membership changes, performs its writes and
//! notifies subscribers.
//!
//! The feeder is a thread, so that tables need no runtime; it begins with the cluster's first `start`. In tests on
//! paused time it is a task instead, because paused time would advance without waiting for a thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::{fmt, future::poll_fn, ops::ControlFlow, pin::Pin, thread::Thread, time::Duration};

use futures_core::Stream;
use tokio::{
    runtime::Handle,
    sync::mpsc,
    time::{Instant, timeout},
};

use super::live_nodes::{ABSENCE, Live, Moment, has_tables};
use super::{registers::TableWrite, views::Views};
use crate::driver::{Core, Driver, Listening, Publishable, Subscribers, TableInput, Threads, core_clock};
use crate::types::error::OneLine;
use crate::util::clock;
use crate::util::sync::{DeferredLogs, lock, read, write};
use crate::{Cluster, Error, NodeId, StateChange, StateStream, StateType, Subscription};

/// Capacity of the change queues into and out of a table. A joining node sends records faster than a table applies
/// them, and a death may change all views at once. A queued change costs about 200 bytes.
pub(super) const ROOM: usize = 65_536;
/// Changes applied under one lock, so that readers never wait for long.
const SLICE: usize = 512;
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
    /// The feeder's number while it waits for its thread.
    feeder: Option<u64>,
    views: Arc<Views<H::View>>,
    node: NodeId,
}

struct Shared<H: TableLogic> {
    driver: Weak<Driver>,
    threads: Arc<Threads>,
    begun: Instant,
    logic: RwLock<H>,
    /// Locked while store changes are applied, so that none comes between a direct write and the logic noting it.
    feeding: Mutex<()>,
    /// Locked while writing, so that writes reach the store in the order of the reports.
    turn: Mutex<()>,
    subscribers: Arc<Subscribers<Change<H::View>>>,
    waker: OnceLock<Waker>,
    /// The runtime whose paused time is the cluster's, in a test.
    paused: Option<Handle>,
    closed: AtomicBool,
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
            driver: Arc::downgrade(driver),
            threads: Arc::clone(driver.threads()),
            begun: clock::monotonic(),
            logic: RwLock::new(logic),
            feeding: Mutex::new(()),
            turn: Mutex::new(()),
            subscribers: Arc::new(Subscribers::new(Arc::clone(driver.threads())).with_room(ROOM)),
            waker: OnceLock::new(),
            paused: core_clock::paused(),
            closed: AtomicBool::new(false),
            synced_run: AtomicU64::new(0),
            on_synced: OnceLock::new(),
            is_restored: AtomicBool::new(false),
            on_restored: OnceLock::new(),
            has_warned: AtomicBool::new(false),
        });
        let mut table = Self { shared, types, feeder: None, views, node }; // detaches on an early return
        let mut feeder = Feeder::new(driver, &table);
        let mut idle = Context::from_waker(Waker::noop());
        while matches!(feeder.turn(&table.shared, &mut idle), Turn::Busy) {}
        if let Some(runtime) = &table.shared.paused {
            drop(runtime.spawn(feeder.serve_as_task())); // it ends with the table
            return Ok(table);
        }
        let feeder = driver.threads().run("phalanx-table", move || feeder.serve());
        table.feeder = feeder.map_err(|source| Error::NoThread { source })?;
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

    /// Runs due timers while the feeder has no thread yet.
    pub(super) fn catch_up(&self) {
        if !self.shared.threads.have_begun() {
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
        self.shared.now()
    }

    /// Has the feeder ask the logic for its next timeout again.
    pub(super) fn wake(&self) {
        self.shared.wake();
    }

    /// Performs the pending writes, as far as the core takes them.
    pub(super) fn flush(&self) {
        while self.shared.flush() == Flush::More {}
    }

    /// Blocks the feeder until the guard is dropped. Readers are not blocked.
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
        self.shared.driver.upgrade()
    }
}

impl<H: TableLogic> Drop for AttachedTable<H> {
    fn drop(&mut self) {
        self.shared.closed.store(true, SeqCst);
        drop(lock(&self.shared.turn)); // finish writes before another table can attach
        self.shared.wake();
        self.shared.subscribers.close();
        self.shared.threads.forget(self.feeder);
        if let Some(driver) = self.shared.driver.upgrade() {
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
            self.wake();
        }
        result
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

    fn now(&self) -> Moment {
        // A subscriber's thread has no runtime, and would read a clock that is not paused.
        let _clock = self.paused.as_ref().map(Handle::enter);
        clock::monotonic().saturating_duration_since(self.begun)
    }

    /// Changes the logic, notifies subscribers in order, then writes the log.
    fn with<R>(&self, change: impl FnOnce(&mut H, Moment, &mut Changes<H::View>) -> R) -> R {
        let mut logic = write(&self.logic);
        let mut changes = Changes::new(self.subscribers.has_readers());
        let result = change(&mut logic, self.now(), &mut changes);
        // Publishing under the lock keeps changes in order. No callback runs here.
        for change in changes.all {
            self.subscribers.publish(change);
        }
        drop(logic);
        drop(changes.lines);
        result
    }

    fn run_due_timers(&self) {
        let is_due = read(&self.logic).next_timeout().is_some_and(|next| next <= self.now());
        if is_due {
            self.with(H::handle_timeout);
        }
    }

    /// Performs the next batch of pending writes.
    fn flush(&self) -> Flush {
        let _turn = lock(&self.turn);
        if self.closed.load(SeqCst) {
            return Flush::Whole; // another table may be there by now
        }
        let writes = write(&self.logic).take_writes(self.now());
        let mut refused = Vec::new();
        let mut fault = None;
        if let Some(driver) = self.driver.upgrade() {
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
                error = %OneLine(error),
                advice = "if all 256 types are taken, use fewer, and restart all nodes together",
                "a table's records cannot be shared"
            );
        }
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }
}

/// Keeps a table up to date with the store and the membership.
struct Feeder<H: TableLogic> {
    shared: Weak<Shared<H>>,
    driver: Weak<Driver>,
    types: Vec<StateType>,
    streams: Vec<StateStream>,
    absence: Duration,
    live: Arc<Live>,
    /// The number of the node's run that was read last.
    run: u64,
    /// When the view of the members changes by itself.
    live_until: Option<Moment>,
    /// The table has not read everything that the store will hold once the node is synced.
    is_reading: bool,
    /// Streams that have not yet reported the node as synced.
    unsynced: usize,
    /// When the table stops waiting for the sync.
    synced_by: Moment,
    /// Dropped to wake callers that wait for the table to catch up.
    marks: Vec<mpsc::Sender<()>>,
    retry_at: Option<Moment>,
}

impl<H: TableLogic> Feeder<H> {
    fn new(driver: &Arc<Driver>, table: &AttachedTable<H>) -> Self {
        let mut feeder = Self {
            shared: Arc::downgrade(&table.shared),
            driver: Arc::downgrade(driver),
            types: table.types.clone(),
            streams: table.types.iter().map(|state_type| driver.watch_for_table(state_type, ROOM)).collect(),
            absence: read(&table.shared.logic).absence(),
            live: Arc::new(Live::alone(driver.node_id())),
            run: 0,
            live_until: None,
            is_reading: false,
            unsynced: 0,
            synced_by: Moment::ZERO,
            marks: Vec::new(),
            retry_at: None,
        };
        feeder.start_reading(driver, &table.shared, true);
        feeder
    }

    fn serve(mut self) {
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let mut cx = Context::from_waker(&waker);
        if let Some(shared) = self.shared.upgrade() {
            shared.subscribers.begin(); // deliver earlier changes
        }
        while let ControlFlow::Continue(rest) = self.work(&mut cx) {
            match rest {
                Some(rest) => std::thread::park_timeout(rest),
                None => std::thread::park(),
            }
        }
    }

    async fn serve_as_task(mut self) {
        while let ControlFlow::Continue(rest) = poll_fn(|cx| Poll::Ready(self.work(cx))).await {
            // The future is pending once. The task is polled again only after it was woken.
            let mut sleeps = Some(Poll::Pending);
            let woken = poll_fn(|_| sleeps.take().unwrap_or(Poll::Ready(())));
            match rest {
                Some(rest) => _ = timeout(rest, woken).await,
                None => woken.await,
            }
        }
    }

    /// Does all pending work and returns how long to sleep. Breaks once the table or the cluster is gone.
    fn work(&mut self, cx: &mut Context<'_>) -> ControlFlow<(), Option<Duration>> {
        loop {
            let Some(shared) = self.shared.upgrade() else { return ControlFlow::Break(()) };
            shared.waker.get_or_init(|| cx.waker().clone()); // the same each time
            // Checked after the waker is set, so that a later close wakes this thread.
            if shared.closed.load(SeqCst) {
                return ControlFlow::Break(());
            }
            match self.turn(&shared, cx) {
                Turn::Busy => {}
                Turn::Idle => {
                    let next = self.next_timeout(&shared);
                    return ControlFlow::Continue(next.map(|next| next.saturating_sub(shared.now())));
                }
                Turn::Over => return ControlFlow::Break(()),
            }
        }
    }

    fn next_timeout(&self, shared: &Shared<H>) -> Option<Moment> {
        let logic = read(&shared.logic);
        let retry_at = if logic.has_writes() { self.retry_at } else { None };
        let synced_by = self.is_reading.then_some(self.synced_by);
        logic.next_timeout().into_iter().chain(retry_at).chain(synced_by).chain(self.live_until).min()
    }

    /// Reads and applies one slice of changes.
    fn turn(&mut self, shared: &Shared<H>, cx: &mut Context<'_>) -> Turn {
        let Some(driver) = self.driver.upgrade() else { return Turn::Over };
        // Asked first: the restored records are then in the streams already.
        let has_fallen_back = self.is_reading && driver.fallback().is_some();
        let Some(slice) = self.read_slice(cx) else { return Turn::Over };
        let is_full = slice.len() >= SLICE;
        let mut has_member_news = self.live_until.is_some_and(|until| until <= shared.now());
        let mut records = Vec::new();
        let mut lagged = false;
        for news in slice {
            match news {
                TableInput::Record(StateChange::Lagged { .. }, _) => lagged = true,
                TableInput::Record(change, epoch) => records.push((change, epoch)),
                TableInput::Members => has_member_news = true,
                TableInput::Synced => self.unsynced = self.unsynced.saturating_sub(1),
                TableInput::Reset => {
                    Self::on_change(shared, &std::mem::take(&mut records)); // from the previous run
                    self.start_reading(&driver, shared, true);
                }
                TableInput::Mark(mark) => self.marks.push(mark),
            }
        }
        if lagged {
            self.start_reading(&driver, shared, false);
        }
        if has_member_news {
            // Membership first, so that a returning node is alive before its records are applied.
            self.update_members(&driver, shared);
        }
        let has_writes = Self::on_change(shared, &records);
        let is_catching_up = self.streams.iter().any(StateStream::is_catching_up);
        if self.is_reading && !is_catching_up && self.is_synced(shared.now()) {
            self.is_reading = false;
            shared.with(H::end_reading);
            self.update_members(&driver, shared);
            shared.note_synced(self.run);
        }
        let now = shared.now();
        let mut more = is_full || is_catching_up;
        if has_writes && self.retry_at.is_none_or(|at| at <= now) {
            let flush = shared.flush();
            self.retry_at = (flush == Flush::Refused).then(|| now + RETRY);
            more |= flush == Flush::More;
        }
        if more {
            return Turn::Busy;
        }
        if !self.is_reading {
            self.marks.clear();
        } else if has_fallen_back {
            shared.note_restored();
        } else if driver.fallback().is_some() {
            return Turn::Busy; // it has fallen back during this turn
        }
        Turn::Idle
    }

    /// Applies record changes and runs due timers. Returns whether writes are pending.
    fn on_change(shared: &Shared<H>, records: &[(StateChange, u64)]) -> bool {
        let _feeding = lock(&shared.feeding);
        shared.with(|logic, now, changes| {
            for (change, epoch) in records {
                logic.on_change(change, *epoch, now, changes);
            }
            logic.handle_timeout(now, changes);
            logic.has_writes()
        })
    }

    /// Reads the next changes; `None` once the cluster is gone. Registers the waker unless the slice is full.
    fn read_slice(&mut self, cx: &mut Context<'_>) -> Option<Vec<TableInput>> {
        let mut slice = Vec::new();
        for stream in &mut self.streams {
            while slice.len() < SLICE {
                match stream.poll_news(cx) {
                    Poll::Ready(Some(news)) => slice.push(news),
                    Poll::Ready(None) => return None,
                    Poll::Pending => break,
                }
            }
        }
        Some(slice)
    }

    /// Starts a full read: the node started or stopped, a type was switched, or changes were missed.
    fn start_reading(&mut self, driver: &Arc<Driver>, shared: &Shared<H>, is_new: bool) {
        let is_off = self.is_switched_off(driver);
        let run = driver.run_id();
        self.is_reading = !is_off && run.is_some();
        self.run = run.unwrap_or_default();
        if is_off {
            // Other nodes' records get no more updates, so drop them.
            shared.with(|logic, now, changes| {
                logic.begin_reading(false, now);
                logic.end_reading(now, changes);
            });
            shared.note_synced(self.run);
            self.set_live(Live::alone(driver.node_id()), None, shared);
            return;
        }
        if !self.is_reading {
            self.set_live(self.live.stopped(), None, shared);
            return;
        }
        let is_synced = driver.read(Core::is_synced).unwrap_or(false);
        self.unsynced = if is_synced { 0 } else { self.streams.len() };
        for stream in &mut self.streams {
            stream.read_again();
        }
        self.synced_by = shared.now() + self.absence;
        shared.with(|logic, now, _| logic.begin_reading(is_new, now));
        self.update_members(driver, shared);
    }

    /// Whether the settings keep one of the table's types from being shared.
    fn is_switched_off(&self, driver: &Driver) -> bool {
        self.types.iter().any(|state_type| driver.switch_off(state_type).is_some())
    }

    /// Whether the node is synced, or has waited long enough for a peer.
    fn is_synced(&self, now: Moment) -> bool {
        self.unsynced == 0 || now >= self.synced_by
    }

    fn update_members(&mut self, driver: &Driver, shared: &Shared<H>) {
        if self.is_switched_off(driver) {
            return;
        }
        let Some(members) = driver.presences(has_tables) else { return };
        let ends = |since: Instant| (since + self.absence).saturating_duration_since(shared.begun);
        let members = members.into_iter().map(|(id, presence, since)| (id, presence, ends(since)));
        let now = shared.now();
        let (mut live, until) = Live::of(driver.node_id(), members, now);
        if self.is_reading && !self.is_synced(now) {
            live = live.joining(&self.live);
        }
        self.set_live(live, until, shared);
    }

    fn set_live(&mut self, live: Live, until: Option<Moment>, shared: &Shared<H>) {
        self.live_until = until;
        if live != *self.live {
            self.live = Arc::new(live);
            shared.with(|logic, now, changes| logic.set_live(Arc::clone(&self.live), now, changes));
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

enum Turn {
    Busy,
    Idle,
    /// The cluster is gone.
    Over,
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[cfg(test)]
mod tests;
