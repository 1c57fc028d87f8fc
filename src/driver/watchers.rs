//! Delivers a type's records and then its changes, to the program's streams and to the feeds of maps and tables.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    pin::Pin,
    sync::{
        Arc, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll, ready},
};

use futures_core::Stream;
use tokio::sync::mpsc;

use crate::{
    StateChange, StateType,
    driver::{
        Driver,
        bounded_queue::{BoundedQueue, Item, Rank},
    },
    util::sync::{read, write},
};

/// An input to a table. Inputs arrive in the order in which they happened.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all are records, and a box for each would be an allocation"
)]
pub(crate) enum TableInput {
    /// A record change and, for types that are hidden when their source dies, the epoch of the write.
    Record(StateChange, u64),
    /// The members have changed, or the node has begun to serve from saved state.
    Members,
    /// The first sync with the peers is complete.
    Synced,
    /// The node has started or stopped, or a type was switched off or on.
    Reset,
    /// A barrier: the table drops it once it has applied all earlier inputs.
    Mark(mpsc::Sender<()>),
}

struct Watcher {
    queue: Arc<BoundedQueue<TableInput>>,
    /// Tables also receive the records of dead nodes, and inputs other than records.
    by_table: bool,
}

/// The queues of all `StateStream`s, by type.
#[derive(Default)]
pub(crate) struct Watchers {
    queues: RwLock<BTreeMap<(StateType, u64), Watcher>>,
    last_id: AtomicU64,
    closed: AtomicBool,
}

impl Watchers {
    /// Publishes a change of the visible records.
    pub(crate) fn publish(&self, change: &StateChange) {
        let hears = |of: &StateType, watcher: &Watcher| !watcher.by_table || !of.stops_counting_at_death();
        self.publish_to(change, 0, hears);
    }

    /// Publishes a change of the store to tables, whether or not the record is visible.
    pub(crate) fn publish_stored(&self, change: &StateChange, epoch: u64) {
        self.publish_to(change, epoch, |_, watcher| watcher.by_table);
    }

    /// Publishes a change to the program's streams alone.
    pub(super) fn publish_to_streams(&self, change: &StateChange) {
        self.publish_to(change, 0, |_, watcher| !watcher.by_table);
    }

    /// The types that the program's streams follow.
    pub(super) fn streamed_types(&self) -> BTreeSet<StateType> {
        let queues = read(&self.queues);
        queues.iter().filter(|(_, watcher)| !watcher.by_table).map(|((of, _), _)| of.clone()).collect()
    }

    fn publish_to(&self, change: &StateChange, epoch: u64, hears: impl Fn(&StateType, &Watcher) -> bool) {
        let queues = read(&self.queues);
        if queues.is_empty() {
            return;
        }
        let Some(state_type) = change.record().map(|record| &record.state_type) else { return };
        let all = (state_type.clone(), 0)..=(state_type.clone(), u64::MAX);
        for (_, watcher) in queues.range(all).filter(|(_, watcher)| hears(state_type, watcher)) {
            watcher.queue.push(TableInput::Record(change.clone(), epoch));
        }
    }

    pub(crate) fn notify_tables(&self, news: &TableInput) {
        self.notify_tables_of(news, |_| true);
    }

    pub(crate) fn notify_tables_of(&self, news: &TableInput, is_meant: impl Fn(&StateType) -> bool) {
        let queues = read(&self.queues);
        for (_, watcher) in queues.iter().filter(|((of, _), watcher)| watcher.by_table && is_meant(of)) {
            watcher.queue.push_as(Rank::Vital, news.clone());
        }
    }

    pub(crate) fn watch(&self, state_type: &StateType) -> bool {
        let all = (state_type.clone(), 0)..=(state_type.clone(), u64::MAX);
        read(&self.queues).range(all).next().is_some()
    }

    /// Each watcher's queue length, and its peak since the last call.
    #[cfg(feature = "metrics")]
    pub(crate) fn waiting(&self) -> Vec<(usize, usize)> {
        read(&self.queues).values().map(|watcher| watcher.queue.waiting()).collect()
    }

    fn add(
        &self,
        state_type: &StateType,
        capacity: usize,
        by_table: bool,
    ) -> (u64, Arc<BoundedQueue<TableInput>>) {
        let id = self.last_id.fetch_add(1, SeqCst) + 1;
        let queue = Arc::new(BoundedQueue::with_capacity(capacity));
        let watcher = Watcher { queue: Arc::clone(&queue), by_table };
        write(&self.queues).insert((state_type.clone(), id), watcher);
        if self.closed.load(SeqCst) {
            self.close();
        }
        (id, queue)
    }

    pub(crate) fn close(&self) {
        self.closed.store(true, SeqCst);
        let queues = std::mem::take(&mut *write(&self.queues));
        for watcher in queues.values() {
            watcher.queue.close();
        }
    }
}

/// The records of a type, then every change: see [`Cluster::watch`](crate::Cluster::watch). Ends when the
/// last handle of the cluster is gone.
#[must_use = "streams do nothing unless polled"]
pub struct StateStream {
    driver: Weak<Driver>,
    watchers: Arc<Watchers>,
    key: (StateType, u64),
    queue: Arc<BoundedQueue<TableInput>>,
    by_table: bool,
    /// The start of the next page of existing records; `None` after the last.
    next_page: Option<u32>,
    /// Items to yield before those in the queue.
    ready: VecDeque<TableInput>,
}

impl StateStream {
    pub(super) fn new(driver: &Arc<Driver>, state_type: &StateType, capacity: usize, by_table: bool) -> Self {
        let watchers = Arc::clone(&driver.watchers);
        let (id, queue) = watchers.add(state_type, capacity, by_table);
        let mut stream = Self {
            driver: Arc::downgrade(driver),
            watchers,
            key: (state_type.clone(), id),
            queue,
            by_table,
            next_page: Some(0),
            ready: VecDeque::new(),
        };
        stream.read_page(); // now, however late the first poll comes
        stream
    }

    /// Replays all existing records.
    pub(crate) fn read_again(&mut self) {
        self.next_page = Some(0);
    }

    /// Whether existing records remain to be yielded.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.next_page.is_some() || !self.ready.is_empty()
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.ready.len()
    }

    /// Reads a page of existing records, and the changes since the previous page.
    ///
    /// A put that a later page covers is skipped: that page has the current value. Removals are always kept, since the
    /// record may have been yielded earlier from another position.
    fn read_page(&mut self) {
        let Some(first) = self.next_page.take() else { return };
        let Some(driver) = self.driver.upgrade() else { return };
        let queue = &self.queue;
        let ready = &mut self.ready;
        let state_type = &self.key.0;
        let next = driver.read(|protocol| {
            // Under the core's lock, so that no change falls between the queue and the page.
            ready.extend(queue.drain().into_iter().map(into_news).filter(|news| match news {
                TableInput::Record(StateChange::Put { new, .. }, _) => {
                    protocol.place_of(new).is_none_or(|place| place < first)
                }
                _ => true,
            }));
            let (page, next) = if self.by_table {
                protocol.stored_from(state_type, first)
            } else {
                let (page, next) = protocol.states_from(state_type, first);
                (page.into_iter().map(|record| (record, 0)).collect(), next)
            };
            let put = |(new, epoch)| TableInput::Record(StateChange::Put { new, old: None }, epoch);
            ready.extend(page.into_iter().map(put));
            next
        });
        self.next_page = next.flatten();
    }

    pub(crate) fn poll_news(&mut self, cx: &mut Context<'_>) -> Poll<Option<TableInput>> {
        while self.ready.is_empty() && self.next_page.is_some() {
            self.read_page();
        }
        match self.ready.pop_front() {
            Some(news) => Poll::Ready(Some(news)),
            None => self.queue.poll_next(cx).map(|item| item.map(into_news)),
        }
    }
}

fn into_news(item: Item<TableInput>) -> TableInput {
    match item {
        Item::Next(news) => news,
        Item::Lagged(missed) => TableInput::Record(StateChange::Lagged { missed }, 0),
    }
}

impl Stream for StateStream {
    type Item = StateChange;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StateChange>> {
        loop {
            match ready!(self.poll_news(cx)) {
                Some(TableInput::Record(change, _)) => return Poll::Ready(Some(change)),
                Some(_) => {} // for tables
                None => return Poll::Ready(None),
            }
        }
    }
}

impl Drop for StateStream {
    fn drop(&mut self) {
        write(&self.watchers.queues).remove(&self.key);
        self.queue.abandon();
    }
}

impl fmt::Debug for StateStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateStream").field("state_type", &self.key.0).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};

    use super::*;
    use crate::driver::FEED_LEN_MAX;

    #[test]
    fn a_dropped_stream_is_forgotten() {
        let driver = Driver::new(crate::Config::default()).unwrap();
        drop(driver.watch(&StateType::HEALTH, FEED_LEN_MAX));
        assert!(read(&driver.watchers.queues).is_empty());
    }

    #[test]
    fn a_watcher_hears_of_its_own_type_only() {
        let driver = Driver::new(crate::Config::default()).unwrap();
        let put = |state_type: &str| {
            let value = crate::Value::encode(&1).unwrap();
            let new = crate::SyncableState::new(state_type, "k", value, 1, crate::NodeId::new("a").unwrap());
            StateChange::Put { new, old: None }
        };
        let mut stream = driver.watch(&StateType::from("b"), FEED_LEN_MAX);
        for state_type in ["a", "b", "c"] {
            driver.watchers.publish(&put(state_type));
        }
        let Some(StateChange::Put { new, .. }) = stream.next().now_or_never().unwrap() else { panic!() };
        assert_eq!(new.state_type.as_str(), "b");
        assert!(stream.next().now_or_never().is_none());
    }
}
