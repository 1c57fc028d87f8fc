//! Delivers events and record changes to callbacks and streams. Each reader has a bounded queue, and each callback its
//! own thread, so a slow or panicking reader affects no other.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt, io,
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
    ClusterEvent, EventData, EventKind, StateChange, StateType,
    driver::{
        Driver,
        bounded_queue::{BoundedQueue, FEED_LEN_MAX, Item, Rank},
        threads::Threads,
    },
    types::error::OneLine,
    util::{
        clock,
        sync::{guarded, read, write},
    },
};

/// An item that can be published to subscribers.
pub(crate) trait Publishable: Clone + Send + Sync + 'static {
    /// The item that stands for `missed` dropped ones.
    fn lagged(missed: u64) -> Self;

    fn rank(&self) -> Rank {
        Rank::Usual
    }
}

type Callback<T> = dyn Fn(&T) + Send + Sync;

pub(crate) struct Subscribers<T> {
    readers: RwLock<BTreeMap<u64, Reader<T>>>,
    last_id: AtomicU64,
    panics: Arc<AtomicU64>,
    closed: AtomicBool,
    threads: Arc<Threads>,
    capacity: usize,
}

impl<T> Subscribers<T> {
    pub(crate) fn new(threads: Arc<Threads>) -> Self {
        Self {
            threads,
            readers: RwLock::default(),
            last_id: AtomicU64::new(0),
            panics: Arc::default(),
            closed: AtomicBool::new(false),
            capacity: FEED_LEN_MAX,
        }
    }
}

enum Reader<T> {
    Callback(Arc<Subscriber<T>>),
    Stream { queue: Arc<BoundedQueue<Arc<T>>>, wants: fn(&T) -> bool },
}

impl<T> Reader<T> {
    fn queue(&self) -> &BoundedQueue<Arc<T>> {
        match self {
            Self::Callback(subscriber) => &subscriber.queue,
            Self::Stream { queue, .. } => queue,
        }
    }
}

struct Subscriber<T> {
    queue: BoundedQueue<Arc<T>>,
    callback: Box<Callback<T>>,
    has_thread: AtomicBool,
}

impl<T: Publishable> Subscribers<T> {
    pub(crate) fn with_room(self, capacity: usize) -> Self {
        Self { capacity, ..self }
    }

    pub(crate) fn publish(&self, event: T) {
        let readers = read(&self.readers);
        if readers.is_empty() {
            return;
        }
        let rank = event.rank();
        let event = Arc::new(event);
        for reader in readers.values() {
            match reader {
                Reader::Callback(subscriber) => {
                    subscriber.queue.push_as(rank, Arc::clone(&event));
                    let _ = self.start_thread(subscriber); // `subscribe` has logged a failure
                }
                Reader::Stream { queue, wants } if wants(&event) => queue.push_as(rank, Arc::clone(&event)),
                Reader::Stream { .. } => {}
            }
        }
    }

    /// Starts the threads of callbacks that subscribed before the first start.
    pub(crate) fn begin(&self) {
        for reader in read(&self.readers).values() {
            if let Reader::Callback(subscriber) = reader {
                let _ = self.start_thread(subscriber); // the next event tries again
            }
        }
    }

    pub(crate) fn has_readers(&self) -> bool {
        !read(&self.readers).is_empty()
    }

    pub(crate) fn subscribe(self: &Arc<Self>, callback: Box<Callback<T>>) -> Subscription {
        let subscriber = Arc::new(Subscriber {
            queue: BoundedQueue::with_capacity(self.capacity),
            callback,
            has_thread: AtomicBool::new(false),
        });
        if let Err(error) = self.start_thread(&subscriber) {
            tracing::warn!(
                error = %OneLine(&error),
                advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
                "no thread for an event subscriber; its queue may overflow"
            );
        }
        let id = self.add(Reader::Callback(subscriber));
        let subscribers = Arc::clone(self);
        Subscription::new(id, move || subscribers.unsubscribe(id))
    }

    fn unsubscribe(&self, id: u64) {
        if let Some(Reader::Callback(subscriber)) = self.remove(id) {
            subscriber.queue.abandon();
        }
    }

    pub(crate) fn stream(self: &Arc<Self>, wants: fn(&T) -> bool) -> Listening<T> {
        let queue = Arc::new(BoundedQueue::with_capacity(self.capacity));
        let id = self.add(Reader::Stream { queue: Arc::clone(&queue), wants });
        Listening { subscribers: Arc::clone(self), queue, id }
    }

    /// Ends each reader once it has drained its queue.
    pub(crate) fn close(&self) {
        self.closed.store(true, SeqCst);
        let readers = std::mem::take(&mut *write(&self.readers));
        for reader in readers.values() {
            reader.queue().close();
        }
    }

    /// Each reader's queue length, and its peak since the last call.
    #[cfg(feature = "metrics")]
    pub(crate) fn waiting(&self) -> Vec<(usize, usize)> {
        read(&self.readers).values().map(|reader| reader.queue().waiting()).collect()
    }

    pub(crate) fn panics(&self) -> u64 {
        self.panics.load(SeqCst)
    }

    fn add(&self, reader: Reader<T>) -> u64 {
        let id = self.last_id.fetch_add(1, SeqCst) + 1;
        write(&self.readers).insert(id, reader);
        if self.closed.load(SeqCst) {
            self.close(); // added after the close
        }
        id
    }

    fn remove(&self, id: u64) -> Option<Reader<T>> {
        // Returned, so that the callback is dropped outside the lock.
        write(&self.readers).remove(&id)
    }

    /// Starts the callback's thread if it has none. Logs nothing, because events are published under locks.
    fn start_thread(&self, subscriber: &Arc<Subscriber<T>>) -> io::Result<()> {
        self.threads.ensure("phalanx-events", &subscriber.has_thread, || {
            let subscriber = Arc::clone(subscriber);
            let panics = Arc::clone(&self.panics);
            Box::new(move || subscriber.serve(&panics))
        })
    }
}

impl<T: Publishable> Subscriber<T> {
    fn serve(&self, panics: &AtomicU64) {
        while let Some(item) = self.queue.next_blocking() {
            let event = match item {
                Item::Next(event) => event,
                Item::Lagged(missed) => Arc::new(T::lagged(missed)),
            };
            if guarded("a subscriber of events", || (self.callback)(&event)).is_none() {
                panics.fetch_add(1, SeqCst);
            }
        }
    }
}

impl Publishable for ClusterEvent {
    fn lagged(missed: u64) -> Self {
        Self::new(EventKind::Lagged, None, clock::wall_now(), EventData::Lagged { missed })
    }

    fn rank(&self) -> Rank {
        match self.kind {
            EventKind::StateChanged | EventKind::RecordQuarantined => Rank::Bulk,
            EventKind::ClusterHandedOver => Rank::Vital,
            _ => Rank::Usual,
        }
    }
}

/// The registration of a callback or message handler. Dropping it leaves the callback registered for as long as the
/// cluster or table exists.
pub struct Subscription {
    id: u64,
    end: Box<dyn FnOnce() + Send + Sync>,
}

impl Subscription {
    pub(super) fn new(id: u64, end: impl FnOnce() + Send + Sync + 'static) -> Self {
        Self { id, end: Box::new(end) }
    }

    /// Ends the subscription: the callback is not called again, though a call under way on another thread may
    /// still be ending. May be called from within the callback.
    pub fn unsubscribe(self) {
        (self.end)();
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A stream of published items, which unsubscribes on drop.
pub(crate) struct Listening<T: Publishable> {
    subscribers: Arc<Subscribers<T>>,
    queue: Arc<BoundedQueue<Arc<T>>>,
    id: u64,
}

impl<T: Publishable> Stream for Listening<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        Poll::Ready(match ready!(self.queue.poll_next(cx)) {
            Some(Item::Next(event)) => Some(Arc::unwrap_or_clone(event)),
            Some(Item::Lagged(missed)) => Some(T::lagged(missed)),
            None => None,
        })
    }
}

impl<T: Publishable> Drop for Listening<T> {
    fn drop(&mut self) {
        self.subscribers.remove(self.id);
        self.queue.abandon();
    }
}

/// A stream of cluster events: see [`Cluster::events`](crate::Cluster::events). Ends when the last handle is dropped.
#[must_use = "streams do nothing unless polled"]
pub struct EventStream(pub(super) Listening<ClusterEvent>);

impl Stream for EventStream {
    type Item = ClusterEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        Pin::new(&mut self.0).poll_next(cx)
    }
}

impl fmt::Debug for EventStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventStream").field("id", &self.0.id).finish_non_exhaustive()
    }
}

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
mod tests;
