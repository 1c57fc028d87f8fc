//! Keeps a table up to date with the store and the membership, across restarts of the node.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::{ops::ControlFlow, time::Duration};

use tokio::sync::mpsc;

use crate::driver::{Driver, TableInput};
use crate::map::link::{FeedLink, Moment, NextTurn};
use crate::{StateChange, StateStream, StateType};

/// Capacity of the change queues into a follower and out of a table. A joining node gets records faster than a table
/// applies them, and a death may change all views at once. A queued change costs about 300 bytes.
pub(crate) const ROOM: usize = 65_536;
/// Changes applied under one lock, so that readers never wait for long.
const SLICE: usize = 512;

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
    fn note_synced(&self, run: u64);
    /// Notes that the copy has the saved state on which an unsynced node has fallen back.
    fn note_restored(&self);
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

    /// Does all pending work and returns how long to sleep. Breaks once the follower or the cluster is gone.
    pub(crate) fn work(&mut self, cx: &mut Context<'_>) -> NextTurn {
        loop {
            let Some(follower) = self.follower.upgrade() else { return ControlFlow::Break(()) };
            let link = follower.link();
            link.set_waker(cx);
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
        let is_synced = driver.is_synced();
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
