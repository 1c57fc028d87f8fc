//! Delivers events to callbacks and streams. Each reader has a bounded queue, and each callback of
//! the application its own thread, so a slow or panicking reader affects no other.

use std::{
    fmt, io,
    pin::Pin,
    sync::{
        Arc, RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll, ready},
};

use futures_core::Stream;
use phalanx_proto::{
    ClusterEvent, EventData, EventKind, internals::ClusterEventInternals, types::error::OneLine,
    util::small_map::SmallMap,
};

use super::{
    bounded_queue::{BoundedQueue, DEFAULT_QUEUE_CAPACITY, Item, QueuePriority},
    threads::Threads,
};
use crate::util::{
    clock,
    sync::{call_user_code, read, write},
    task::ThreadJob,
};

/// An item that can be published to subscribers.
#[doc(hidden)] // rustdoc would list it on the pages of public types
pub trait Publishable: Clone + Send + Sync + 'static {
    /// The item that represents `missed` dropped items.
    fn lagged(missed: u64) -> Self;

    fn priority(&self) -> QueuePriority {
        QueuePriority::Normal
    }

    fn is_record_change(&self) -> bool {
        false
    }
}

type Callback<T> = dyn Fn(&T) + Send + Sync;

pub struct Subscribers<T> {
    readers: RwLock<SmallMap<u64, Reader<T>>>,
    last_id: AtomicU64,
    panics: Arc<AtomicU64>,
    is_closed: AtomicBool,
    threads: Arc<Threads>,
    capacity: usize,
}

impl<T> Subscribers<T> {
    pub fn new(threads: Arc<Threads>) -> Self {
        Self {
            threads,
            readers: RwLock::default(),
            last_id: AtomicU64::new(0),
            panics: Arc::default(),
            is_closed: AtomicBool::new(false),
            capacity: DEFAULT_QUEUE_CAPACITY,
        }
    }
}

enum Reader<T> {
    Callback(Arc<Subscriber<T>>),
    Stream {
        queue: Arc<BoundedQueue<Arc<T>>>,
        filter: fn(&T) -> bool,
        skips_records: bool,
    },
}

impl<T> Reader<T> {
    fn skips_records(&self) -> bool {
        match self {
            Self::Callback(_) => false,
            Self::Stream { skips_records, .. } => *skips_records,
        }
    }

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
    #[must_use]
    pub fn with_queue_capacity(self, capacity: usize) -> Self {
        Self { capacity, ..self }
    }

    pub fn publish(&self, event: T) {
        let readers = read(&self.readers);
        if readers.is_empty() {
            return;
        }

        let priority = event.priority();
        let event = Arc::new(event);
        for reader in readers.values() {
            if reader.skips_records() && event.is_record_change() {
                continue;
            }

            match reader {
                Reader::Callback(subscriber) => {
                    let event = Arc::clone(&event);
                    subscriber.queue.push_with_priority(priority, event);
                    let _ = self.start_thread(subscriber); // `subscribe` has logged a failure
                }
                Reader::Stream { queue, filter, .. } => {
                    if filter(&event) {
                        queue.push_with_priority(priority, Arc::clone(&event));
                    }
                }
            }
        }
    }

    /// Starts the threads of callbacks that subscribed before the first start.
    pub fn start_threads(&self) {
        for reader in read(&self.readers).values() {
            if let Reader::Callback(subscriber) = reader {
                let _ = self.start_thread(subscriber); // the next event tries again
            }
        }
    }

    /// Whether any reader wants the changes of records.
    pub fn has_record_readers(&self) -> bool {
        !read(&self.readers).values().all(Reader::skips_records)
    }

    pub fn subscribe(self: &Arc<Self>, callback: Box<Callback<T>>) -> Subscription {
        let subscriber = Arc::new(Subscriber {
            queue: BoundedQueue::with_capacity(self.capacity),
            callback,
            has_thread: AtomicBool::new(false),
        });
        if let Err(error) = self.start_thread(&subscriber) {
            warn_of_missing_thread(&error);
        }

        let id = self.add(Reader::Callback(subscriber));
        let subscribers = Arc::clone(self);
        Subscription::new(id, move || subscribers.unsubscribe(id))
    }

    fn unsubscribe(&self, id: u64) {
        if let Some(reader) = self.remove(id) {
            reader.queue().close_and_discard();
        }
    }

    pub fn stream(self: &Arc<Self>, filter: fn(&T) -> bool) -> SubscriberStream<T> {
        let skips_records = false;
        self.add_stream(filter, skips_records)
    }

    /// A stream of all items except record changes, which then need not be built.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn stream_without_records(self: &Arc<Self>) -> SubscriberStream<T> {
        let skips_records = true;
        self.add_stream(|_| true, skips_records)
    }

    fn add_stream(
        self: &Arc<Self>,
        filter: fn(&T) -> bool,
        skips_records: bool,
    ) -> SubscriberStream<T> {
        let queue = Arc::new(BoundedQueue::with_capacity(self.capacity));
        let id = self.add(Reader::Stream {
            queue: Arc::clone(&queue),
            filter,
            skips_records,
        });

        SubscriberStream {
            subscribers: Arc::clone(self),
            queue,
            id,
        }
    }

    /// Ends each reader once it has drained its queue.
    pub fn close(&self) {
        self.is_closed.store(true, SeqCst);
        let readers = std::mem::take(&mut *write(&self.readers));
        for reader in readers.values() {
            reader.queue().close();
        }
    }

    /// Each reader's queue length, and its peak since the last call.
    #[cfg(feature = "metrics")]
    pub(crate) fn take_lengths(&self) -> Vec<(usize, usize)> {
        read(&self.readers)
            .values()
            .map(|reader| reader.queue().take_lengths())
            .collect()
    }

    pub(crate) fn panics(&self) -> u64 {
        self.panics.load(SeqCst)
    }

    fn add(&self, reader: Reader<T>) -> u64 {
        let id = self.last_id.fetch_add(1, SeqCst) + 1;
        write(&self.readers).insert(id, reader);
        if self.is_closed.load(SeqCst) {
            self.close(); // the reader was added after the close
        }
        id
    }

    fn remove(&self, id: u64) -> Option<Reader<T>> {
        // Returned, so that the callback is dropped outside the lock.
        write(&self.readers).remove(&id)
    }

    /// Starts the callback's thread if it has none. Logs nothing, because events are published
    /// under locks.
    fn start_thread(&self, subscriber: &Arc<Subscriber<T>>) -> io::Result<()> {
        let make_job = || self.thread_job(subscriber);
        self.threads
            .ensure_thread("phalanx-events", &subscriber.has_thread, make_job)
    }

    fn thread_job(&self, subscriber: &Arc<Subscriber<T>>) -> ThreadJob {
        let subscriber = Arc::clone(subscriber);
        let panics = Arc::clone(&self.panics);
        Box::new(move || subscriber.serve(&panics))
    }
}

fn warn_of_missing_thread(error: &io::Error) {
    tracing::warn!(
        target: "phalanx::driver::delivery::events",
        error = %OneLine(error),
        advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
        "no thread for an event subscriber; its queue may overflow"
    );
}

impl<T: Publishable> Subscriber<T> {
    fn serve(&self, panics: &AtomicU64) {
        while let Some(item) = self.queue.next_blocking() {
            let event = match item {
                Item::Next(event) => event,
                Item::Lagged(missed) => Arc::new(T::lagged(missed)),
            };

            let result = call_user_code("a subscriber of events", || (self.callback)(&event));
            let has_panicked = result.is_none();
            if has_panicked {
                panics.fetch_add(1, SeqCst);
            }
        }
    }
}

impl Publishable for ClusterEvent {
    fn lagged(missed: u64) -> Self {
        let data = EventData::Lagged { missed };
        Self::new(EventKind::Lagged, None, clock::wall_now(), data)
    }

    fn priority(&self) -> QueuePriority {
        let bytes = match &self.data {
            EventData::State { record, .. } => record.value.as_bytes().len(),
            _ => 0,
        };

        match self.kind {
            EventKind::StateChanged | EventKind::RecordQuarantined => QueuePriority::Bulk(bytes),
            EventKind::ClusterHandedOver => QueuePriority::Critical,
            _ => QueuePriority::Normal,
        }
    }

    fn is_record_change(&self) -> bool {
        self.kind == EventKind::StateChanged
    }
}

/// The registration of a callback or message handler.
///
/// Dropping it leaves the callback registered for as long as the cluster or table exists.
pub struct Subscription {
    id: u64,
    on_unsubscribe: Box<dyn FnOnce() + Send + Sync>,
}

impl Subscription {
    pub(in crate::driver) fn new(
        id: u64,
        on_unsubscribe: impl FnOnce() + Send + Sync + 'static,
    ) -> Self {
        Self {
            id,
            on_unsubscribe: Box::new(on_unsubscribe),
        }
    }

    /// Ends the subscription: the callback is not called again, though a call in progress on
    /// another thread may still be ending. May be called from within the callback.
    pub fn unsubscribe(self) {
        (self.on_unsubscribe)();
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// A stream of published items, which unsubscribes on drop.
pub struct SubscriberStream<T: Publishable> {
    subscribers: Arc<Subscribers<T>>,
    queue: Arc<BoundedQueue<Arc<T>>>,
    id: u64,
}

impl<T: Publishable> SubscriberStream<T> {
    pub async fn recv(&mut self) -> Option<T> {
        tokio::task::consume_budget().await;
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Calls a non-blocking internal callback with each item, on the background thread.
    #[cfg(all(feature = "control", unix))]
    pub fn spawn_callback(mut self, callback: impl Fn(&T) + Send + 'static) -> Subscription {
        let subscribers = Arc::clone(&self.subscribers);
        let id = self.id;

        let task = Box::pin(async move {
            while let Some(item) = self.recv().await {
                call_user_code("a subscriber of events", || callback(&item));
            }
        });
        let deferred_id = match subscribers.threads.run_task(task) {
            Ok(deferred_id) => deferred_id,
            Err(error) => {
                warn_of_missing_thread(&error);
                None
            }
        };

        Subscription::new(id, move || {
            subscribers.unsubscribe(id);
            subscribers.threads.cancel_deferred(deferred_id);
        })
    }
}

impl<T: Publishable> Stream for SubscriberStream<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let event = match ready!(self.queue.poll_next(cx)) {
            Some(Item::Next(event)) => Some(Arc::unwrap_or_clone(event)),
            Some(Item::Lagged(missed)) => Some(T::lagged(missed)),
            None => None,
        };
        Poll::Ready(event)
    }
}

impl<T: Publishable> Drop for SubscriberStream<T> {
    fn drop(&mut self) {
        self.subscribers.remove(self.id);
        self.queue.close_and_discard();
    }
}

/// A stream of cluster events. See [`Cluster::events`](crate::Cluster::events).
///
/// The stream ends when the last handle is dropped.
#[must_use = "streams do nothing unless polled"]
pub struct EventStream(pub(in crate::driver) SubscriberStream<ClusterEvent>);

impl Stream for EventStream {
    type Item = ClusterEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ClusterEvent>> {
        Pin::new(&mut self.0).poll_next(cx)
    }
}

impl fmt::Debug for EventStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventStream")
            .field("id", &self.0.id)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
