//! Attaches a table's logic to a cluster: passes it the changes of a feed, performs its writes and notifies subscribers.

pub(crate) mod changes;
pub(super) mod feed;
mod follower;
mod logic;
mod writes;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};
use std::time::Duration;

pub use self::changes::{Change, ChangeStream};
use self::feed::{Feed, Follower, ROOM};
use self::writes::Flush;
pub(crate) use self::{changes::Changes, logic::TableLogic};
use super::live_nodes::{Live, Moment};
use crate::driver::{Driver, RecordCheck, Subscribers};
use crate::lb::views::Views;
use crate::map::link::FeedLink;
use crate::util::debug_log::LogPause;
use crate::util::sync::{lock, read, write};
use crate::{Cluster, Error, NodeId, StateType, Subscription};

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
    pub(super) fn attach(cluster: &Cluster, logic: H, check: RecordCheck) -> Result<Self, Error> {
        let driver = cluster.driver();
        let types = logic.types();
        let views = logic.views();
        let node = driver.node_id();
        driver.attach(&types, check)?;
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
        let mut feed = Feed::new(driver, &follower, &table.types, table.shared.absence);
        let subscribers = Arc::clone(&table.shared.subscribers);
        let deliver_earlier_changes = move || subscribers.begin();
        table.shared.link.spawn(
            "phalanx-table",
            deliver_earlier_changes,
            Box::new(move |cx| feed.work(cx)),
        )?;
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
        let _pause = LogPause::begin();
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
}

#[cfg(test)]
mod tests;
