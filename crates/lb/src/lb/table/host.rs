//! The lock and the clock around the state of one table, or of a fleet.
//!
//! Lock order: an attachment's `feed_lock`, the host's `attached_types`, and then either `state` or
//! the lock of the protocol core.
//!
//! The *feed* is the task that passes the cluster's records and members to the state. A *run* of
//! the node lasts from a start to the next stop.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, RwLock};

use phalanx_node::{
    driver::Driver,
    map::feed::FeedLink,
    util::sync::{AfterUnlock, read, write},
};
use phalanx_proto::types::state::StateType;

use super::{Changes, FeedInput, TableLogic, TableSubscribers, writes::FlushOutcome};
use crate::lb::{live_nodes::MonoTime, registers::TableWrite};

/// A state machine with its subscribers. It publishes its changes under the host's lock, which
/// keeps them in order.
pub(in crate::lb) trait HostedState: Send + Sync + 'static {
    fn handle(
        &mut self,
        input: &FeedInput<'_>,
        now: MonoTime,
        after_unlock: &mut AfterUnlock<'static>,
    );
    fn next_timeout(&self) -> Option<MonoTime>;
    /// Whether the views reflect all inputs. If not, the state wakes the feed once they do.
    fn are_views_current(&self) -> bool {
        true
    }
    /// Starts the threads of callbacks that subscribed before the node's first start.
    fn start_callback_threads(&self);

    /// The number of tables that have pending writes.
    fn tables_with_writes(&self) -> usize;
    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite>;
    fn requeue_write(&mut self, write: &TableWrite);
}

/// Access to one table of a state.
pub(in crate::lb) trait HasTable<L: TableLogic>: HostedState {
    fn table(&self) -> &L;
    fn subscribers(&self) -> &TableSubscribers<L::View>;
    /// Calls `change` once, as one step of the state.
    fn update_table(
        &mut self,
        now: MonoTime,
        after_unlock: &mut AfterUnlock<'static>,
        change: &mut dyn FnMut(&mut L, &mut Changes<L::View>),
    );
}

pub(in crate::lb) struct TableHost<S: ?Sized> {
    /// The clock, the node's driver, and the means to wake the feed.
    pub(in crate::lb) link: FeedLink,
    /// The types that may be written. Locked while writing, so that writes reach the store in the
    /// order of the reports.
    pub(super) attached_types: Mutex<Vec<StateType>>,
    /// The number of the node's last run whose initial sync the state has fully applied; 0 if there
    /// is none yet.
    pub(super) synced_run: AtomicU64,
    pub(super) state: RwLock<S>,
}

impl<S: HostedState> TableHost<S> {
    pub(in crate::lb) fn new(driver: &Arc<Driver>, state: S) -> Self {
        Self {
            link: FeedLink::new(driver),
            attached_types: Mutex::default(),
            synced_run: AtomicU64::new(0),
            state: RwLock::new(state),
        }
    }
}

impl<S: HostedState + ?Sized> TableHost<S> {
    pub(in crate::lb) fn with_state<R>(&self, reader: impl FnOnce(&S) -> R) -> R {
        reader(&read(&self.state))
    }

    /// Changes the state, performs the resulting writes, and then emits the log lines. Wakes the
    /// feed if writes remain or a timer is due sooner.
    pub(in crate::lb) fn update<R>(
        &self,
        change: impl FnOnce(&mut S, MonoTime, &mut AfterUnlock<'static>) -> R,
    ) -> R {
        let _process = self.link.process().enter();
        let mut after_unlock = AfterUnlock::default();
        let mut state = write(&self.state);
        let old_timeout = state.next_timeout();
        let old_tables_with_writes = state.tables_with_writes();

        let result = change(&mut state, self.link.now(), &mut after_unlock);

        let new_timeout = state.next_timeout();
        let is_due_sooner = match (new_timeout, old_timeout) {
            (Some(new), Some(old)) => new < old,
            (Some(_), None) => true,
            (None, _) => false,
        };
        // If a table's writes were already pending, their flush includes the new ones.
        let must_flush = state.tables_with_writes() > old_tables_with_writes;
        drop(state);

        let outcome = if must_flush {
            self.flush_write_batch()
        } else {
            FlushOutcome::Complete
        };

        // The feed performs the remaining writes, and must wait for the earlier timeout.
        let has_pending_writes = outcome != FlushOutcome::Complete;
        if has_pending_writes || is_due_sooner {
            self.link.wake();
        }

        result
    }

    /// Passes an input, and leaves its writes and timers to the feed.
    pub(in crate::lb) fn handle(&self, input: &FeedInput<'_>) {
        let mut after_unlock = AfterUnlock::default();
        write(&self.state).handle(input, self.link.now(), &mut after_unlock);
    }

    /// Runs due timers while the feed has no thread yet, so that a reader sees no expired data.
    #[inline]
    pub(in crate::lb) fn run_timers_if_unstarted(&self) {
        if self.link.has_started() {
            return;
        }

        let next_timeout = self.with_state(S::next_timeout);
        if next_timeout.is_some_and(|deadline| deadline <= self.link.now()) {
            self.handle(&FeedInput::Timeout);
        }
    }

    /// Whether the state has applied the node's initial sync.
    pub(in crate::lb) fn has_applied_sync(&self) -> bool {
        let current_run = self.link.driver().and_then(|driver| driver.run_id());
        current_run == Some(self.synced_run.load(SeqCst))
    }
}

/// A table outside of a fleet.
pub(super) struct StandaloneTable<L: TableLogic> {
    pub(super) logic: L,
    pub(super) subscribers: TableSubscribers<L::View>,
}

impl<L: TableLogic> HasTable<L> for StandaloneTable<L> {
    fn table(&self) -> &L {
        &self.logic
    }

    fn subscribers(&self) -> &TableSubscribers<L::View> {
        &self.subscribers
    }

    fn update_table(
        &mut self,
        _: MonoTime,
        after_unlock: &mut AfterUnlock<'static>,
        change: &mut dyn FnMut(&mut L, &mut Changes<L::View>),
    ) {
        let is_collecting = self.subscribers.has_record_readers();
        let mut changes = Changes::new(is_collecting);
        change(&mut self.logic, &mut changes);
        changes.publish(&self.subscribers, after_unlock);
    }
}

impl<L: TableLogic> HostedState for StandaloneTable<L> {
    fn handle(
        &mut self,
        input: &FeedInput<'_>,
        now: MonoTime,
        after_unlock: &mut AfterUnlock<'static>,
    ) {
        self.update_table(now, after_unlock, &mut |logic, changes| {
            logic.handle(input, now, changes);
        });
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        self.logic.next_timeout()
    }

    fn start_callback_threads(&self) {
        self.subscribers.start_threads();
    }

    fn tables_with_writes(&self) -> usize {
        // This state has a single table.
        usize::from(self.logic.has_writes())
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        self.logic.take_writes(now)
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        self.logic.requeue_write(write);
    }
}
