//! Keeps a host up to date with the store and the membership, across restarts of the node.
//!
//! Each table has a *lane* in the feed. The lanes take turns, so that a drain does not wait behind
//! a backlog of checks.

use std::sync::{Arc, Mutex, Weak, atomic::Ordering::SeqCst};
use std::task::{Context, Poll, Waker};
use std::{ops::ControlFlow, time::Duration};

use tokio::sync::mpsc;

use super::{FeedInput, HostedState, TableHost, changes::ROOM, writes::Flush};
use crate::driver::{Driver, RecordCheck, TableInput};
use crate::lb::live_nodes::{Live, has_tables};
use crate::map::link::{FeedThread, Moment, NextTurn};
use crate::util::sync::{DeferredLogs, lock, try_lock, write};
use crate::{Error, StateChange, StateStream, StateType};

/// Changes applied under one lock, so that readers and other lanes never wait for long.
const SLICE: usize = 128;
/// How long a write that was refused waits.
const RETRY: Duration = Duration::from_millis(50);

type AnyHost = TableHost<dyn HostedState>;

pub(in crate::lb) struct Feed {
    host: Weak<AnyHost>,
    lanes: Vec<Lane>,
    /// When refused writes are tried again, and the number of tables that have some.
    retry: Option<(Moment, usize)>,
}

/// A table's claim to its types. The feed ends when the last claim is dropped.
pub(in crate::lb) struct Attachment {
    host: Arc<AnyHost>,
    types: &'static [StateType],
    pub(super) feeding: Arc<Mutex<()>>,
}

impl Attachment {
    /// Holds the table's lane, so that no change of the store comes between a direct write and the
    /// logic noting it.
    pub(in crate::lb) fn without_feed<R>(&self, write: impl FnOnce() -> R) -> R {
        let guard = lock(&self.feeding);
        let result = write();
        drop(guard);
        self.host.link.wake();
        result
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        let mut attached = lock(&self.host.attached); // writes end before another table can attach
        attached.retain(|state_type| !self.types.contains(state_type));
        if attached.is_empty() {
            self.host.link.close();
        }
        drop(attached);
        if let Some(driver) = self.host.link.driver() {
            driver.detach(self.types);
        }
    }
}

/// The result of a turn. That of the feed is the greatest of its lanes'.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    Idle,
    /// Only further changes wait, which may never end.
    Behind,
    /// A full read or the writes are unfinished.
    Busy,
    /// The cluster is gone.
    Over,
}

impl Feed {
    pub(in crate::lb) fn new<S: HostedState>(host: &Arc<TableHost<S>>) -> Self {
        Self {
            host: Arc::<TableHost<S>>::downgrade(host),
            lanes: Vec::new(),
            retry: None,
        }
    }

    fn host(&self) -> Arc<AnyHost> {
        self.host
            .upgrade()
            .expect("the caller has the host until the feed starts")
    }

    /// Adds a lane for the types of one table, which waits `absence` for a vanished node and for
    /// the sync.
    pub(in crate::lb) fn attach(
        &mut self,
        driver: &Arc<Driver>,
        types: &'static [StateType],
        absence: Duration,
        check: RecordCheck,
    ) -> Result<Attachment, Error> {
        driver.attach(types, check)?;
        let host = self.host();
        lock(&host.attached).extend_from_slice(types);
        let lane_lock = Arc::default();
        let mut lane = Lane {
            types,
            streams: types
                .iter()
                .map(|state_type| driver.watch_for_table(state_type, ROOM))
                .collect(),
            absence,
            feeding: Arc::clone(&lane_lock),
            live: Arc::new(Live::alone(driver.node_id())),
            progress: LaneProgress::default(),
            marks: Vec::new(),
        };
        lane.start_reading(driver, &host, true);
        self.lanes.push(lane);
        Ok(Attachment {
            host,
            types,
            feeding: lane_lock,
        })
    }

    /// Feeds the store's current records on the caller's thread, and then goes on in the
    /// background.
    pub(in crate::lb) fn start(mut self, thread: FeedThread) -> Result<(), Error> {
        let host = self.host();
        while self.turn(&host, &mut Context::from_waker(Waker::noop())) == Turn::Busy {}
        host.link.spawn(thread, Box::new(move |cx| self.work(cx)))
    }

    /// Takes a turn, and returns how long to sleep. Breaks once the tables or the cluster are gone.
    fn work(&mut self, cx: &mut Context<'_>) -> NextTurn {
        let Some(host) = self.host.upgrade() else {
            return ControlFlow::Break(());
        };
        if host.link.set_waker(cx) {
            host.look(HostedState::begin_callbacks);
        }
        // Checked after the waker is set, so that a later close wakes this thread.
        let progress = if host.link.is_closed() {
            Turn::Over
        } else {
            self.turn(&host, cx)
        };
        match progress {
            Turn::Over => ControlFlow::Break(()),
            Turn::Busy | Turn::Behind => ControlFlow::Continue(Some(Duration::ZERO)),
            Turn::Idle => {
                let of_lanes = self
                    .lanes
                    .iter()
                    .filter_map(|lane| lane.progress.next_timeout);
                let all = of_lanes
                    .chain(host.look(HostedState::next_timeout))
                    .chain(self.retry.map(|(at, _)| at));
                ControlFlow::Continue(all.min().map(|next| next.saturating_sub(host.link.now())))
            }
        }
    }

    fn turn(&mut self, host: &AnyHost, cx: &mut Context<'_>) -> Turn {
        let Some(driver) = host.link.driver() else {
            return Turn::Over;
        };
        let mut progress = Turn::Idle;
        for lane in &mut self.lanes {
            progress = progress.max(lane.turn(&driver, host, cx));
        }
        host.handle(&FeedInput::Timeout);
        let are_views_current = host.look(HostedState::is_settled);
        if are_views_current {
            self.announce_sync(host);
        }
        if self.write(host) == Flush::More {
            return progress.max(Turn::Busy);
        }
        for lane in &mut self.lanes {
            if are_views_current && lane.progress.is_whole() {
                lane.marks.clear();
            }
        }
        progress
    }

    fn announce_sync(&self, host: &AnyHost) {
        let run = self.lanes[0].progress.run;
        let mut all = self.lanes.iter().map(|lane| &lane.progress);
        let is_news = run != 0 && run != host.synced_run.load(SeqCst);
        if !is_news || !all.clone().all(|lane| lane.run == run && lane.is_whole()) {
            return;
        }
        if all.any(|lane| lane.reading_until.is_some()) {
            host.handle(&FeedInput::Restored);
        } else {
            host.handle(&FeedInput::Synced);
            host.synced_run.store(run, SeqCst);
        }
    }

    fn write(&mut self, host: &AnyHost) -> Flush {
        let now = host.link.now();
        let writing = host.look(HostedState::tables_with_writes);
        if self
            .retry
            .is_some_and(|(at, refused)| now < at && writing == refused)
        {
            return Flush::Refused;
        }
        let flush = if writing == 0 {
            Flush::Whole
        } else {
            host.flush()
        };
        self.retry = (flush == Flush::Refused)
            .then(|| (now + RETRY, host.look(HostedState::tables_with_writes)));
        flush
    }
}

struct Lane {
    types: &'static [StateType],
    streams: Vec<StateStream>,
    absence: Duration,
    feeding: Arc<Mutex<()>>,
    /// The members that the table was last given.
    live: Arc<Live>,
    progress: LaneProgress,
    /// Dropped to wake callers that wait for the table to catch up.
    marks: Vec<mpsc::Sender<()>>,
}

/// The state of a lane since its last reset.
#[derive(Default)]
struct LaneProgress {
    /// The number of the node's run; 0 while it is stopped.
    run: u64,
    /// Until the table has all that the store will hold once the node is synced: when it stops
    /// waiting for that.
    reading_until: Option<Moment>,
    /// Streams that have not yet reported the node as synced.
    unsynced: usize,
    /// The table has the saved state on which an unsynced node has fallen back.
    is_restored: bool,
    /// When the table's view of the members changes by itself.
    members_until: Option<Moment>,
    next_timeout: Option<Moment>,
}

impl LaneProgress {
    fn is_whole(&self) -> bool {
        self.reading_until.is_none() || self.is_restored
    }

    fn is_joining(&self, now: Moment) -> bool {
        self.unsynced > 0 && self.reading_until.is_some_and(|deadline| now < deadline)
    }
}

impl Lane {
    /// Reads and applies one slice of changes.
    fn turn(&mut self, driver: &Driver, host: &AnyHost, cx: &mut Context<'_>) -> Turn {
        self.progress.next_timeout = None;
        let lane_lock = Arc::clone(&self.feeding);
        let Some(_guard) = try_lock(&lane_lock) else {
            return Turn::Idle;
        };
        // Asked first: the restored records are then in the streams already.
        let had_fallen_back = self.has_fallen_back(driver);
        let Some(slice) = self.read_slice(cx) else {
            return Turn::Over;
        };
        let is_full = slice.len() >= SLICE;
        self.apply(driver, host, slice);
        if self.streams.iter().any(StateStream::is_catching_up) {
            return Turn::Busy;
        }
        if self.progress.reading_until.is_some() && !self.progress.is_joining(host.link.now()) {
            self.progress.reading_until = None;
            host.handle(&FeedInput::EndReading(&self.types[0]));
            self.update_members(driver, host);
        }
        if is_full {
            return Turn::Behind;
        }
        let progress = &mut self.progress;
        progress.is_restored = had_fallen_back;
        progress.next_timeout = progress
            .reading_until
            .into_iter()
            .chain(progress.members_until)
            .min();
        if !had_fallen_back && self.has_fallen_back(driver) {
            Turn::Busy
        } else {
            Turn::Idle
        }
    }

    fn has_fallen_back(&self, driver: &Driver) -> bool {
        self.progress.reading_until.is_some() && driver.fallback().is_some()
    }

    /// Reads the next changes; `None` once the cluster is gone. Registers the waker unless the
    /// slice is full.
    fn read_slice(&mut self, cx: &mut Context<'_>) -> Option<Vec<TableInput>> {
        let mut slice = Vec::new();
        for stream in &mut self.streams {
            while slice.len() < SLICE
                && let Poll::Ready(input) = stream.poll_news(cx)
            {
                slice.push(input?);
            }
        }
        Some(slice)
    }

    fn apply(&mut self, driver: &Driver, host: &AnyHost, slice: Vec<TableInput>) {
        let mut has_member_news = self
            .progress
            .members_until
            .is_some_and(|until| until <= host.link.now());
        let mut changes = Vec::new();
        let mut has_lagged = false;
        for input in slice {
            match input {
                TableInput::Record(StateChange::Lagged { .. }, _) => has_lagged = true,
                TableInput::Record(change, epoch) => changes.push((change, epoch)),
                TableInput::Members => has_member_news = true,
                TableInput::Synced => {
                    self.progress.unsynced = self.progress.unsynced.saturating_sub(1);
                    self.progress.is_restored = false;
                }
                TableInput::Reset => {
                    // From the previous run.
                    pass_records(driver, host, std::mem::take(&mut changes));
                    self.start_reading(driver, host, true);
                }
                TableInput::Mark(barrier) => self.marks.push(barrier),
            }
        }
        if has_lagged {
            self.start_reading(driver, host, false);
        }
        if has_member_news && !self.is_switched_off(driver) {
            // Membership first, so that a returning node is alive before its records are applied.
            self.update_members(driver, host);
        }
        pass_records(driver, host, changes);
    }

    /// Starts a full read, unless there is no store to read. A store that `is_new` lacks the
    /// table's writes.
    fn start_reading(&mut self, driver: &Driver, host: &AnyHost, is_new: bool) {
        let state_type = &self.types[0];
        self.progress = LaneProgress {
            run: driver.run_id().unwrap_or(0),
            ..LaneProgress::default()
        };
        if self.is_switched_off(driver) {
            // Other nodes' records get no more updates, so drop them.
            host.handle(&FeedInput::BeginReading {
                of: state_type,
                is_new: false,
            });
            host.handle(&FeedInput::EndReading(state_type));
            self.set_live(host, Live::alone(driver.node_id()));
        } else if self.progress.run == 0 {
            self.set_live(host, self.live.stopped());
        } else {
            self.progress.unsynced = if driver.is_synced() {
                0
            } else {
                self.streams.len()
            };
            self.progress.reading_until = Some(host.link.now() + self.absence);
            for stream in &mut self.streams {
                stream.read_again();
            }
            host.handle(&FeedInput::BeginReading {
                of: state_type,
                is_new,
            });
            self.update_members(driver, host);
        }
    }

    fn is_switched_off(&self, driver: &Driver) -> bool {
        self.types
            .iter()
            .any(|state_type| driver.switch_off(state_type).is_some())
    }

    fn update_members(&mut self, driver: &Driver, host: &AnyHost) {
        self.progress.members_until = None;
        let Some(members) = driver.presences(has_tables) else {
            return;
        };
        let now = host.link.now();
        let members = members
            .into_iter()
            .map(|(id, it, since)| (id, it, host.link.moment_of(since + self.absence)));
        let (live, until) = Live::of(driver.node_id(), members, now);
        self.progress.members_until = until;
        self.set_live(
            host,
            if self.progress.is_joining(now) {
                live.joining(&self.live)
            } else {
                live
            },
        );
    }

    fn set_live(&mut self, host: &AnyHost, live: Live) {
        if live != *self.live {
            self.live = Arc::new(live);
            host.handle(&FeedInput::Members(&self.types[0], &self.live));
        }
    }
}

/// Passes changes of records, without those of this node's registers that it has undone since.
///
/// A table shows its own reports at once, so a late echo would bring a withdrawn one back.
fn pass_records(driver: &Driver, host: &AnyHost, mut changes: Vec<(StateChange, u64)>) {
    if changes.is_empty() {
        return;
    }
    let mut after_unlock = DeferredLogs::default();
    let _no_writes = lock(&host.attached);
    driver.drop_undone_echoes(&mut changes);
    let mut state = write(&host.state);
    let now = host.link.now();
    for (change, epoch) in &changes {
        state.handle(&FeedInput::Record(change, *epoch), now, &mut after_unlock);
    }
}
