//! Keeps the tables of a `TableHost` up to date with the store and the membership, across restarts
//! of the node.
//!
//! Each table has its own queue of changes. The tables are served round-robin, so that a drain does
//! not wait behind a backlog of checks.
//!
//! A *run* is the time from one start of the node to its stop.
//!
//! A *full read* passes all stored records to a table again. A node that cannot sync may *fall
//! back* on its saved state. A *barrier* is a channel that is closed once the table has applied all
//! earlier changes. The *core* is the node's protocol state machine, which owns the store of
//! records. The *host* holds the lock around the tables.

use std::sync::{Arc, Mutex, Weak, atomic::Ordering::SeqCst};
use std::task::{Context, Poll, Waker};
use std::{ops::ControlFlow, time::Duration};

use phalanx_node::{
    driver::{Driver, Fallback, RecordCheck, StateStream, TableInput},
    internals::StateStreamInternals,
    map::feed::{FeedThread, MonoTime, NextWake},
    util::sync::{AfterUnlock, lock, try_lock, write},
};
use phalanx_proto::{
    Error,
    types::state::{StateChange, StateType},
};
use tokio::sync::mpsc;

use super::{FeedInput, HostedState, TableHost, changes::QUEUE_CAPACITY, writes::FlushOutcome};
use crate::lb::live_nodes::{LiveNodes, SyncPhase, is_not_onlooker};

/// The maximum number of changes that are applied under one lock, so that readers and other tables
/// never wait for long.
const BATCH_LEN_MAX: usize = 128;
/// The delay before a refused write is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The run number that is used while the node is stopped.
const NO_RUN: u64 = 0;

type AnyHost = TableHost<dyn HostedState>;

pub(in crate::lb) struct Feed {
    host: Weak<AnyHost>,
    tables: Vec<TableFeed>,
    /// Set while the core has refused some writes.
    retry: Option<WriteRetry>,
}

#[derive(Clone, Copy)]
struct WriteRetry {
    /// When the refused writes are tried again.
    retry_at: MonoTime,
    /// The number of tables that had pending writes after the refusal.
    table_count: usize,
}

/// A table's registration for its record types. The feed ends when the last attachment is dropped.
pub(in crate::lb) struct Attachment {
    host: Arc<AnyHost>,
    types: &'static [StateType],
    pub(super) feed_lock: Arc<Mutex<()>>,
}

impl Attachment {
    /// Pauses the table's feed, so that no change of the store comes between a direct write and its
    /// application to the logic. Wakes the feed afterwards.
    pub(in crate::lb) fn with_feed_paused<R>(&self, write: impl FnOnce() -> R) -> R {
        let guard = lock(&self.feed_lock);
        let result = write();
        drop(guard);

        self.host.link.wake();
        result
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // With this lock, writes end before another table can attach.
        let mut attached_types = lock(&self.host.attached_types);
        attached_types.retain(|state_type| !self.types.contains(state_type));
        if attached_types.is_empty() {
            self.host.link.close();
        }
        drop(attached_types);

        if let Some(driver) = self.host.link.driver() {
            driver.detach(self.types);
        }
    }
}

/// The state after one pass over a table, which applies one batch of its changes. The feed's
/// progress is the maximum over its tables.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FeedProgress {
    Idle,
    /// More changes are queued. They may keep arriving, so `start` does not wait for them.
    Behind,
    /// A full read or the writes are unfinished.
    Busy,
    /// The cluster is gone.
    Closed,
}

impl Feed {
    pub(in crate::lb) fn new<S: HostedState>(host: &Arc<TableHost<S>>) -> Self {
        Self {
            host: Arc::<TableHost<S>>::downgrade(host),
            tables: Vec::new(),
            retry: None,
        }
    }

    fn host(&self) -> Arc<AnyHost> {
        self.host
            .upgrade()
            .expect("the caller keeps the host alive until the feed starts")
    }

    /// Adds the types of one table, which waits `absence_timeout` for a vanished node and for the
    /// sync. Starts its first full read.
    pub(in crate::lb) fn attach(
        &mut self,
        driver: &Arc<Driver>,
        types: &'static [StateType],
        absence_timeout: Duration,
        check: RecordCheck,
    ) -> Result<Attachment, Error> {
        driver.attach(types, check)?;
        let host = self.host();
        lock(&host.attached_types).extend_from_slice(types);

        let feed_lock = Arc::default();
        let streams = types
            .iter()
            .map(|state_type| driver.watch_for_table(state_type, QUEUE_CAPACITY))
            .collect();
        let mut table = TableFeed {
            types,
            streams,
            absence_timeout,
            feed_lock: Arc::clone(&feed_lock),
            live: Arc::new(LiveNodes::alone(driver.node_id())),
            progress: ReadProgress::default(),
            barriers: Vec::new(),
        };

        let is_new_store = true;
        table.start_full_read(driver, &host, is_new_store);
        self.tables.push(table);

        Ok(Attachment {
            host,
            types,
            feed_lock,
        })
    }

    /// Feeds the store's current records on the caller's thread, and then continues in the
    /// background.
    pub(in crate::lb) fn start(mut self, thread: FeedThread) -> Result<(), Error> {
        let host = self.host();
        let mut cx = Context::from_waker(Waker::noop());
        loop {
            let progress = self.run_pass(&host, &mut cx);
            if progress != FeedProgress::Busy {
                break;
            }
        }

        host.link.spawn(thread, Box::new(move |cx| self.poll(cx)))
    }

    /// Makes one pass, and returns how long to sleep. Breaks once the tables or the cluster are
    /// gone.
    fn poll(&mut self, cx: &mut Context<'_>) -> NextWake {
        let Some(host) = self.host.upgrade() else {
            return ControlFlow::Break(());
        };

        let is_first_poll = host.link.set_waker(cx);
        if is_first_poll {
            host.with_state(HostedState::start_callback_threads);
        }

        // Checked after the waker is set, so that a later close wakes this thread.
        let progress = if host.link.is_closed() {
            FeedProgress::Closed
        } else {
            self.run_pass(&host, cx)
        };

        match progress {
            FeedProgress::Closed => ControlFlow::Break(()),
            FeedProgress::Busy | FeedProgress::Behind => {
                ControlFlow::Continue(Some(Duration::ZERO))
            }
            FeedProgress::Idle => {
                let next_timeout = self.next_timeout(&host);
                let delay = next_timeout.map(|deadline| deadline.saturating_sub(host.link.now()));
                ControlFlow::Continue(delay)
            }
        }
    }

    /// The earliest timer of the tables, the host and the refused writes.
    fn next_timeout(&self, host: &AnyHost) -> Option<MonoTime> {
        let host_timeout = host.with_state(HostedState::next_timeout);
        let retry_timeout = self.retry.map(|retry| retry.retry_at);

        self.tables
            .iter()
            .filter_map(|table| table.progress.next_timeout)
            .chain(host_timeout)
            .chain(retry_timeout)
            .min()
    }

    /// Applies one batch of each table's changes, runs the timers, and performs one batch of
    /// writes. Also notifies the host of a completed sync, and releases the barriers.
    fn run_pass(&mut self, host: &AnyHost, cx: &mut Context<'_>) -> FeedProgress {
        let Some(driver) = host.link.driver() else {
            return FeedProgress::Closed;
        };

        let mut progress = FeedProgress::Idle;
        for table in &mut self.tables {
            let table_progress = table.run_pass(&driver, host, cx);
            progress = progress.max(table_progress);
        }
        host.handle(&FeedInput::Timeout);

        let are_views_current = host.with_state(HostedState::are_views_current);
        if are_views_current {
            self.notify_host_if_synced(host);
        }

        let outcome = self.flush_writes(host);
        if outcome == FlushOutcome::MorePending {
            return progress.max(FeedProgress::Busy);
        }

        if are_views_current {
            // Dropping the barriers wakes the callers that wait for a table to catch up.
            for table in &mut self.tables {
                if table.progress.is_complete() {
                    table.barriers.clear();
                }
            }
        }

        progress
    }

    /// Notifies the host once all tables have read the state of a new run.
    fn notify_host_if_synced(&self, host: &AnyHost) {
        let run = self.tables[0].progress.run;
        let is_new_run = run != NO_RUN && run != host.synced_run.load(SeqCst);
        if !is_new_run {
            return;
        }

        let are_all_complete = self
            .tables
            .iter()
            .all(|table| table.progress.run == run && table.progress.is_complete());
        if !are_all_complete {
            return;
        }

        let is_sync_pending = self
            .tables
            .iter()
            .any(|table| table.progress.read_deadline.is_some());
        if is_sync_pending {
            host.handle(&FeedInput::Restored);
        } else {
            host.handle(&FeedInput::Synced);
            host.synced_run.store(run, SeqCst);
        }
    }

    /// Performs one batch of writes, and schedules a retry if the core refuses some.
    fn flush_writes(&mut self, host: &AnyHost) -> FlushOutcome {
        let now = host.link.now();
        let table_count = host.with_state(HostedState::tables_with_writes);

        // Refused writes wait for their retry, unless the number of tables with writes has changed.
        let is_retry_pending = self
            .retry
            .is_some_and(|retry| now < retry.retry_at && table_count == retry.table_count);
        if is_retry_pending {
            return FlushOutcome::Refused;
        }

        let outcome = if table_count == 0 {
            FlushOutcome::Complete
        } else {
            host.flush_write_batch()
        };

        self.retry = None;
        if outcome == FlushOutcome::Refused {
            self.retry = Some(WriteRetry {
                retry_at: now + RETRY_DELAY,
                table_count: host.with_state(HostedState::tables_with_writes),
            });
        }

        outcome
    }
}

/// The part of the feed that serves one table.
struct TableFeed {
    types: &'static [StateType],
    streams: Vec<StateStream>,
    absence_timeout: Duration,
    feed_lock: Arc<Mutex<()>>,
    /// The members that the table was last given.
    live: Arc<LiveNodes>,
    progress: ReadProgress,
    /// Dropped to wake callers that wait for the table to catch up.
    barriers: Vec<mpsc::Sender<()>>,
}

/// The state of a table's feed since its last reset.
#[derive(Default)]
struct ReadProgress {
    /// The number of the node's run; `NO_RUN` while it is stopped.
    run: u64,
    /// When the table stops waiting for the sync. `None` once it has all the records that the
    /// synced store holds.
    read_deadline: Option<MonoTime>,
    /// The number of streams that have not yet reported the node as synced.
    unsynced_streams: usize,
    /// The table has the saved state on which an unsynced node has fallen back.
    is_restored: bool,
    /// When the table's view of the members changes by itself.
    members_expire_at: Option<MonoTime>,
    next_timeout: Option<MonoTime>,
}

impl ReadProgress {
    /// Whether the table has a full state to work with: the synced one, or the saved one.
    fn is_complete(&self) -> bool {
        self.read_deadline.is_none() || self.is_restored
    }

    fn is_joining(&self, now: MonoTime) -> bool {
        self.unsynced_streams > 0 && self.read_deadline.is_some_and(|deadline| now < deadline)
    }
}

impl TableFeed {
    /// Reads and applies one batch of changes, ends a finished full read, and sets the table's next
    /// timeout. Does nothing while the feed is paused.
    fn run_pass(&mut self, driver: &Driver, host: &AnyHost, cx: &mut Context<'_>) -> FeedProgress {
        self.progress.next_timeout = None;
        let feed_lock = Arc::clone(&self.feed_lock);
        let Some(_guard) = try_lock(&feed_lock) else {
            return FeedProgress::Idle;
        };

        // Checked first: the restored records are then in the streams already.
        let had_fallen_back = self.has_fallen_back(driver);
        let Some(batch) = self.read_batch(cx) else {
            return FeedProgress::Closed;
        };

        let is_full = batch.len() >= BATCH_LEN_MAX;
        self.apply_batch(driver, host, batch);
        if self.streams.iter().any(StateStream::is_catching_up) {
            return FeedProgress::Busy;
        }

        // A full read ends once the node is synced, or has waited long enough for that.
        let is_reading = self.progress.read_deadline.is_some();
        if is_reading && !self.progress.is_joining(host.link.now()) {
            self.progress.read_deadline = None;
            host.handle(&FeedInput::EndReading(&self.types[0]));
            self.update_members(driver, host);
        }

        if is_full {
            return FeedProgress::Behind;
        }

        let has_synced_late =
            self.live.phase == SyncPhase::Unsynced && self.progress.unsynced_streams == 0;
        if has_synced_late {
            self.update_members(driver, host);
        }

        let progress = &mut self.progress;
        let deadlines = [progress.read_deadline, progress.members_expire_at];
        progress.is_restored = had_fallen_back;
        progress.next_timeout = deadlines.into_iter().flatten().min();

        // The records of a fallback that began during this pass are still to be read.
        let has_just_fallen_back = !had_fallen_back && self.has_fallen_back(driver);
        if has_just_fallen_back {
            FeedProgress::Busy
        } else {
            FeedProgress::Idle
        }
    }

    /// Whether the node has fallen back on its saved state while the table waits for the sync.
    fn has_fallen_back(&self, driver: &Driver) -> bool {
        self.progress.read_deadline.is_some() && driver.fallback().is_some()
    }

    /// Reads the next changes; `None` once the cluster is gone. Registers the waker unless the
    /// batch is full.
    fn read_batch(&mut self, cx: &mut Context<'_>) -> Option<Vec<TableInput>> {
        let mut batch = Vec::new();
        for stream in &mut self.streams {
            while batch.len() < BATCH_LEN_MAX
                && let Poll::Ready(input) = stream.poll_input(cx)
            {
                let input = input?;
                batch.push(input);
            }
        }

        Some(batch)
    }

    /// Passes a batch to the host. A reset of the store or a lagging stream starts a full read.
    fn apply_batch(&mut self, driver: &Driver, host: &AnyHost, batch: Vec<TableInput>) {
        let members_expire_at = self.progress.members_expire_at;
        let mut have_members_changed =
            members_expire_at.is_some_and(|expiry| expiry <= host.link.now());
        let mut changes = Vec::new();
        let mut has_lagged = false;

        for input in batch {
            match input {
                TableInput::Record(StateChange::Lagged { .. }, _) => has_lagged = true,
                TableInput::Record(change, epoch) => changes.push((change, epoch)),
                TableInput::Members => have_members_changed = true,
                TableInput::Synced => {
                    let progress = &mut self.progress;
                    progress.unsynced_streams = progress.unsynced_streams.saturating_sub(1);
                    progress.is_restored = false;
                }
                TableInput::Reset => {
                    let previous_run_changes = std::mem::take(&mut changes);
                    deliver_records(driver, host, previous_run_changes);

                    let is_new_store = true;
                    self.start_full_read(driver, host, is_new_store);
                }
                TableInput::Barrier(barrier) => self.barriers.push(barrier),
            }
        }

        if has_lagged {
            let is_new_store = false;
            self.start_full_read(driver, host, is_new_store);
        }

        if have_members_changed && !self.has_disabled_type(driver) {
            // Membership first, so that a returning node is alive before its records are applied.
            self.update_members(driver, host);
        }

        deliver_records(driver, host, changes);
    }

    /// Starts a full read, unless there is no store to read. With `is_new_store`, the store is
    /// missing the table's writes.
    fn start_full_read(&mut self, driver: &Driver, host: &AnyHost, is_new_store: bool) {
        let state_type = &self.types[0];
        self.progress = ReadProgress {
            run: driver.run_id().unwrap_or(NO_RUN),
            ..ReadProgress::default()
        };

        if self.has_disabled_type(driver) {
            // Other nodes' records get no more updates, so drop them.
            host.handle(&FeedInput::BeginReading {
                state_type,
                is_new: false,
            });
            host.handle(&FeedInput::EndReading(state_type));
            self.deliver_members_if_changed(host, LiveNodes::alone(driver.node_id()));
        } else if self.progress.run == NO_RUN {
            // The members that were alive at the stop may still be.
            self.deliver_members_if_changed(host, self.live.stopped());
        } else {
            self.progress.unsynced_streams = if driver.is_synced() {
                0
            } else {
                self.streams.len()
            };
            self.progress.read_deadline = Some(host.link.now() + self.absence_timeout);
            for stream in &mut self.streams {
                stream.read_again();
            }

            host.handle(&FeedInput::BeginReading {
                state_type,
                is_new: is_new_store,
            });
            self.update_members(driver, host);
        }
    }

    fn has_disabled_type(&self, driver: &Driver) -> bool {
        self.types
            .iter()
            .any(|state_type| driver.disabling_key(state_type).is_some())
    }

    /// Passes the current members, except those with the tag `ONLOOKER`, to the table. Sets the
    /// time at which that view expires.
    fn update_members(&mut self, driver: &Driver, host: &AnyHost) {
        self.progress.members_expire_at = None;
        let Some(members) = driver.presences(is_not_onlooker) else {
            return;
        };

        let now = host.link.now();
        let members = members.into_iter().map(|(id, presence, since)| {
            let absence_deadline = host.link.to_mono_time(since + self.absence_timeout);
            (id, presence, absence_deadline)
        });
        let (mut live, expires_at) = LiveNodes::from_members(driver.node_id(), members, now);
        self.progress.members_expire_at = expires_at;

        if self.progress.is_joining(now) {
            // A joining node does not know all members yet, so it keeps those that it knew before.
            live = live.joining(&self.live);
        } else if self.progress.unsynced_streams > 0 && driver.fallback() != Some(Fallback::Latest)
        {
            live.phase = SyncPhase::Unsynced;
        }
        self.deliver_members_if_changed(host, live);
    }

    /// Stores the members, and passes them to the table if they have changed.
    fn deliver_members_if_changed(&mut self, host: &AnyHost, live: LiveNodes) {
        if live != *self.live {
            self.live = Arc::new(live);
            host.handle(&FeedInput::Members(&self.types[0], &self.live));
        }
    }
}

/// Passes changes of records to the host, except this node's own writes that it has since undone.
///
/// A table shows its own reports immediately, so their late echo from the store would bring a
/// withdrawn one back.
fn deliver_records(driver: &Driver, host: &AnyHost, mut changes: Vec<(StateChange, u64)>) {
    if changes.is_empty() {
        return;
    }

    let mut after_unlock = AfterUnlock::default();
    let _writes_guard = lock(&host.attached_types);
    driver.drop_undone_local_changes(&mut changes);

    let mut state = write(&host.state);
    let now = host.link.now();
    for (change, epoch) in &changes {
        state.handle(&FeedInput::Record(change, *epoch), now, &mut after_unlock);
    }
}
