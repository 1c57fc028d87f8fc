//! Keeps a map or a table up to date with the store and the membership, across restarts of the node.
//!
//! A feed is a thread, so that its follower needs no runtime; it begins with the cluster's first `start`. In tests on
//! paused time it is a task instead, because paused time would advance without waiting for a thread.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::{future::poll_fn, ops::ControlFlow, thread::Thread, time::Duration};

use tokio::{
    runtime::Handle,
    sync::mpsc,
    time::{Instant, timeout},
};

use crate::driver::{Core, Driver, TableInput, Threads, core_clock};
use crate::util::clock;
use crate::{Error, StateChange, StateStream, StateType, util::task::boxed};

/// Capacity of the change queues into a follower and out of a table. A joining node gets records faster than a table
/// applies them, and a death may change all views at once. A queued change costs about 300 bytes.
pub(crate) const ROOM: usize = 65_536;
/// Changes applied under one lock, so that readers never wait for long.
pub(super) const SLICE: usize = 512;

/// Time since the follower was made.
pub(crate) type Moment = Duration;

/// A copy of some types of the store. Its feed makes one call at a time.
pub(crate) trait Follower: Send + Sync + 'static {
    fn link(&self) -> &FeedLink;

    /// Notes that the copy may have records which the store lacks.
    fn reset(&self, driver: &Driver, cause: ResetCause);
    /// Reads the members again; `is_joining` while the node waits for its sync. Returns when to repeat that without news.
    fn update_members(&self, driver: &Driver, is_joining: bool) -> Option<Moment>;
    /// Applies changes, each with the epoch of [`TableInput::Record`].
    fn apply(&self, driver: &Driver, changes: &[(StateChange, u64)]);
    /// Drops the records that the store has not had since the reset.
    fn end_reading(&self);
    /// Does a slice of the follower's own work. Returns whether more is due.
    fn work(&self, driver: &Driver) -> bool;
    fn next_timeout(&self) -> Option<Moment>;

    /// Notes that the copy has the initial sync of this run.
    fn note_synced(&self, _run: u64) {}
    /// Notes that the copy has the saved state on which an unsynced node has fallen back.
    fn note_restored(&self) {}
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResetCause {
    /// The store is new to the follower, and lacks its writes. A full read follows.
    NewStore,
    /// The follower has missed changes. A full read follows.
    Lagged,
    /// The node does not run.
    Stopped,
    /// The settings keep one of the types from being shared.
    SwitchedOff,
}

/// A follower's connection to its node and its feed. It keeps neither alive.
pub(crate) struct FeedLink {
    driver: Weak<Driver>,
    threads: Arc<Threads>,
    begun: Instant,
    /// The runtime whose paused time is the cluster's, in a test.
    paused: Option<Handle>,
    waker: OnceLock<Waker>,
    /// The feed's number, if it had to wait for its thread.
    job: OnceLock<u64>,
    is_closed: AtomicBool,
}

impl FeedLink {
    pub(crate) fn new(driver: &Arc<Driver>) -> Self {
        Self {
            driver: Arc::downgrade(driver),
            threads: Arc::clone(driver.threads()),
            begun: clock::monotonic(),
            paused: core_clock::paused(),
            waker: OnceLock::new(),
            job: OnceLock::new(),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(crate) fn driver(&self) -> Option<Arc<Driver>> {
        self.driver.upgrade()
    }

    pub(crate) fn now(&self) -> Moment {
        // A subscriber's thread has no runtime, and would read a clock that is not paused.
        let _clock = self.paused.as_ref().map(Handle::enter);
        self.moment_of(clock::monotonic())
    }

    pub(crate) fn moment_of(&self, instant: Instant) -> Moment {
        instant.saturating_duration_since(self.begun)
    }

    /// Whether the cluster's first `start` has given the feed its thread.
    pub(crate) fn has_begun(&self) -> bool {
        self.threads.have_begun()
    }

    /// Has the feed ask the follower for its work and its next timeout again.
    pub(crate) fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }

    /// Ends the feed after its current turn.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, SeqCst);
        self.wake();
        self.threads.forget(self.job.get().copied());
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst)
    }
}

pub(crate) struct Feed {
    follower: Weak<dyn Follower>,
    types: Vec<StateType>,
    streams: Vec<StateStream>,
    /// How long the follower keeps its earlier records while the node waits for its sync.
    patience: Duration,
    /// The number of the node's run that was read last.
    run: u64,
    /// When the follower's view of the members changes by itself.
    members_until: Option<Moment>,
    /// The follower has not read everything that the store will hold once the node is synced.
    is_reading: bool,
    /// Streams that have not yet reported the node as synced.
    unsynced: usize,
    /// When the feed stops waiting for the sync.
    synced_by: Moment,
    /// Dropped to wake callers that wait for the follower to catch up.
    marks: Vec<mpsc::Sender<()>>,
}

impl Feed {
    /// Feeds the follower the store's current records, on the caller's thread.
    pub(crate) fn new(
        driver: &Arc<Driver>,
        follower: &Arc<dyn Follower>,
        types: &[StateType],
        patience: Duration,
    ) -> Self {
        let mut feed = Self {
            follower: Arc::downgrade(follower),
            types: types.to_vec(),
            streams: types.iter().map(|state_type| driver.watch_for_table(state_type, ROOM)).collect(),
            patience,
            run: 0,
            members_until: None,
            is_reading: false,
            unsynced: 0,
            synced_by: Moment::ZERO,
            marks: Vec::new(),
        };
        feed.start_reading(driver, &**follower, ResetCause::NewStore);
        let mut idle = Context::from_waker(Waker::noop());
        while feed.turn(&**follower, &mut idle) == Turn::Busy {}
        feed
    }

    /// Continues in the background, until the follower or the cluster is gone. A new thread calls `on_thread` first.
    pub(crate) fn spawn(
        self,
        link: &FeedLink,
        name: &'static str,
        on_thread: impl FnOnce() + Send + 'static,
    ) -> Result<(), Error> {
        if let Some(runtime) = &link.paused {
            drop(runtime.spawn(boxed(self.serve_as_task())));
            return Ok(());
        }
        let spawned = link.threads.run(name, move || {
            on_thread();
            self.serve();
        });
        if let Some(job) = spawned.map_err(|source| Error::NoThread { source })? {
            link.job.get_or_init(|| job);
        }
        Ok(())
    }

    fn serve(mut self) {
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let mut cx = Context::from_waker(&waker);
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

    /// Does all pending work and returns how long to sleep. Breaks once the follower or the cluster is gone.
    fn work(&mut self, cx: &mut Context<'_>) -> ControlFlow<(), Option<Duration>> {
        loop {
            let Some(follower) = self.follower.upgrade() else { return ControlFlow::Break(()) };
            let link = follower.link();
            link.waker.get_or_init(|| cx.waker().clone()); // the same each time
            // Checked after the waker is set, so that a later close wakes this thread.
            if link.is_closed() {
                return ControlFlow::Break(());
            }
            match self.turn(&*follower, cx) {
                Turn::Busy | Turn::Behind => {}
                Turn::Idle => {
                    let next = self.next_timeout(&*follower);
                    return ControlFlow::Continue(next.map(|next| next.saturating_sub(link.now())));
                }
                Turn::Over => return ControlFlow::Break(()),
            }
        }
    }

    fn next_timeout(&self, follower: &dyn Follower) -> Option<Moment> {
        let synced_by = self.is_reading.then_some(self.synced_by);
        follower.next_timeout().into_iter().chain(synced_by).chain(self.members_until).min()
    }

    /// Reads and applies one slice of changes.
    fn turn(&mut self, follower: &dyn Follower, cx: &mut Context<'_>) -> Turn {
        let Some(driver) = follower.link().driver() else { return Turn::Over };
        // Asked first: the restored records are then in the streams already.
        let has_fallen_back = self.is_reading && driver.fallback().is_some();
        let Some(slice) = self.read_slice(cx) else { return Turn::Over };
        let is_full = slice.len() >= SLICE;
        self.apply(&driver, follower, slice);
        let is_catching_up = self.streams.iter().any(StateStream::is_catching_up);
        if self.is_reading && !is_catching_up && self.is_synced(follower.link().now()) {
            self.is_reading = false;
            follower.end_reading();
            self.update_members(&driver, follower);
            follower.note_synced(self.run);
        }
        let has_more_work = follower.work(&driver);
        if has_more_work || is_catching_up {
            return Turn::Busy;
        }
        if !self.is_reading {
            self.marks.clear();
        }
        if is_full {
            return Turn::Behind;
        }
        if self.is_reading && has_fallen_back {
            follower.note_restored();
            self.marks.clear();
        } else if self.is_reading && driver.fallback().is_some() {
            return Turn::Busy; // it has fallen back during this turn
        }
        Turn::Idle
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

    fn apply(&mut self, driver: &Driver, follower: &dyn Follower, slice: Vec<TableInput>) {
        let mut has_member_news = self.members_until.is_some_and(|until| until <= follower.link().now());
        let mut changes = Vec::new();
        let mut has_lagged = false;
        for news in slice {
            match news {
                TableInput::Record(StateChange::Lagged { .. }, _) => has_lagged = true,
                TableInput::Record(change, epoch) => changes.push((change, epoch)),
                TableInput::Members => has_member_news = true,
                TableInput::Synced => self.unsynced = self.unsynced.saturating_sub(1),
                TableInput::Reset => {
                    follower.apply(driver, &std::mem::take(&mut changes)); // from the previous run
                    self.start_reading(driver, follower, ResetCause::NewStore);
                }
                TableInput::Mark(mark) => self.marks.push(mark),
            }
        }
        if has_lagged {
            self.start_reading(driver, follower, ResetCause::Lagged);
        }
        if has_member_news {
            // Membership first, so that a returning node is alive before its records are applied.
            self.update_members(driver, follower);
        }
        follower.apply(driver, &changes);
    }

    /// Starts a full read for this cause, unless there is no store to read.
    fn start_reading(&mut self, driver: &Driver, follower: &dyn Follower, cause: ResetCause) {
        let is_off = self.is_switched_off(driver);
        let run = driver.run_id();
        self.is_reading = !is_off && run.is_some();
        self.run = run.unwrap_or_default();
        self.members_until = None;
        if is_off {
            follower.reset(driver, ResetCause::SwitchedOff);
            follower.note_synced(self.run);
            return;
        }
        if !self.is_reading {
            follower.reset(driver, ResetCause::Stopped);
            return;
        }
        let is_synced = driver.read(Core::is_synced).unwrap_or(false);
        self.unsynced = if is_synced { 0 } else { self.streams.len() };
        for stream in &mut self.streams {
            stream.read_again();
        }
        self.synced_by = follower.link().now() + self.patience;
        follower.reset(driver, cause);
        self.update_members(driver, follower);
    }

    fn is_switched_off(&self, driver: &Driver) -> bool {
        self.types.iter().any(|state_type| driver.switch_off(state_type).is_some())
    }

    /// Whether the node is synced, or has waited long enough for a peer.
    fn is_synced(&self, now: Moment) -> bool {
        self.unsynced == 0 || now >= self.synced_by
    }

    fn update_members(&mut self, driver: &Driver, follower: &dyn Follower) {
        if !self.is_switched_off(driver) {
            let is_joining = self.is_reading && !self.is_synced(follower.link().now());
            self.members_until = follower.update_members(driver, is_joining);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// A full read or the follower's own work is unfinished.
    Busy,
    /// Only further changes wait, which may never end.
    Behind,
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
