//! Subscribers, streams and watchers: order, bounds, and readers that misbehave.

use std::{
    sync::{Barrier, Mutex, mpsc},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt};
use phalanx_proto::internals::ClusterEventInternals;

use super::*;
use crate::{driver::delivery::bounded_queue::DEFAULT_QUEUE_CAPACITY, util::sync::lock};

fn event(kind: EventKind) -> ClusterEvent {
    ClusterEvent::new(kind, None, clock::wall_now(), EventData::None)
}

fn numbered_event(number: usize) -> ClusterEvent {
    let data = EventData::Reason(number.to_string());
    ClusterEvent::new(EventKind::NodeConflict, None, clock::wall_now(), data)
}

const RECV_TIMEOUT: Duration = Duration::from_secs(20);

/// The threads of a started cluster.
fn threads() -> Arc<Threads> {
    let threads = Arc::<Threads>::default();
    threads.start().unwrap();
    threads
}

fn subscribers() -> Arc<Subscribers<ClusterEvent>> {
    Arc::new(Subscribers::new(threads()))
}

#[test]
fn events_before_the_first_start_are_delivered_at_the_start() {
    let threads = Arc::<Threads>::default();
    let subscribers = Arc::new(Subscribers::new(Arc::clone(&threads)));
    let (sender, received) = mpsc::channel();
    let _subscription = subscribers.subscribe(Box::new(move |event: &ClusterEvent| {
        sender.send(event.kind).unwrap();
    }));

    subscribers.publish(event(EventKind::SyncSwitched));
    assert!(received.try_recv().is_err());

    threads.start().unwrap();
    subscribers.start_threads();
    assert_eq!(
        received.recv_timeout(RECV_TIMEOUT).unwrap(),
        EventKind::SyncSwitched
    );
}

#[test]
fn a_callback_gets_events_in_order_on_a_thread_of_its_own() {
    let subscribers = subscribers();
    let (sender, received) = mpsc::channel();
    let _subscription = subscribers.subscribe(Box::new(move |event| {
        let thread = std::thread::current().id();
        sender.send((thread, event.clone())).unwrap();
    }));

    for number in 0..100 {
        subscribers.publish(numbered_event(number));
    }

    for number in 0..100 {
        let (thread, event) = received.recv_timeout(RECV_TIMEOUT).unwrap();
        assert_ne!(thread, std::thread::current().id());
        assert_eq!(event.data, numbered_event(number).data);
    }
}

#[tokio::test(start_paused = true)]
async fn spawning_is_retried_once_a_second_for_all_subscribers_together() {
    static SPAWN_ATTEMPTS: AtomicU64 = AtomicU64::new(0);
    const FAILED_SPAWNS: u64 = 3;
    const SUBSCRIBER_COUNT: usize = 10;
    /// At ten events a second, these last one second for each failed spawn.
    const EARLY_EVENTS: usize = 30;

    let threads = Threads::new(|_, job| {
        let earlier_attempts = SPAWN_ATTEMPTS.fetch_add(1, SeqCst);
        if earlier_attempts < FAILED_SPAWNS {
            return Err(io::Error::other("none left"));
        }
        std::thread::Builder::new().spawn(job).map(drop)
    });
    threads.start().unwrap();
    let subscribers = Subscribers::<ClusterEvent>::new(Arc::new(threads));

    let (sender, received) = mpsc::channel();
    for _ in 0..SUBSCRIBER_COUNT {
        let sender = sender.clone();
        let subscriber = Subscriber {
            queue: BoundedQueue::with_capacity(DEFAULT_QUEUE_CAPACITY),
            callback: Box::new(move |_: &ClusterEvent| sender.send(()).unwrap()),
            has_thread: AtomicBool::new(false),
        };
        subscribers.add(Reader::Callback(Arc::new(subscriber)));
    }

    for number in 0..EARLY_EVENTS {
        subscribers.publish(numbered_event(number));
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    assert_eq!(SPAWN_ATTEMPTS.load(SeqCst), FAILED_SPAWNS);

    subscribers.publish(numbered_event(EARLY_EVENTS));
    let event_count = EARLY_EVENTS + 1;
    for _ in 0..SUBSCRIBER_COUNT * event_count {
        received.recv_timeout(RECV_TIMEOUT).unwrap();
    }
}

#[test]
fn a_callback_that_panics_is_called_for_the_next_event() {
    struct PanicsOnDrop;
    impl Drop for PanicsOnDrop {
        fn drop(&mut self) {
            panic!("in the drop of a payload");
        }
    }

    let subscribers = subscribers();
    let (sender, received) = mpsc::channel();
    let _subscription = subscribers.subscribe(Box::new(move |event| match event.kind {
        EventKind::NodeDead => std::panic::panic_any(PanicsOnDrop),
        kind => sender.send(kind).unwrap(),
    }));

    for kind in [
        EventKind::NodeDead,
        EventKind::NodeDead,
        EventKind::NodeJoin,
    ] {
        subscribers.publish(event(kind));
    }

    assert_eq!(
        received.recv_timeout(RECV_TIMEOUT).unwrap(),
        EventKind::NodeJoin
    );
    assert_eq!(subscribers.panics(), 2);
}

#[test]
fn a_blocked_callback_gets_the_number_of_missed_events_and_delays_no_other_reader() {
    const MISSED_EVENTS: usize = 7;

    let subscribers = subscribers();
    let entered = Arc::new(Barrier::new(2));
    let gate = Arc::new(Barrier::new(2));

    let (sender, received) = mpsc::channel();
    let barriers = [Arc::clone(&entered), Arc::clone(&gate)];
    let is_first_call = AtomicBool::new(true);
    let _slow_subscription = subscribers.subscribe(Box::new(move |event| {
        if is_first_call.swap(false, SeqCst) {
            for barrier in &barriers {
                barrier.wait();
            }
        }
        sender.send(event.data.clone()).unwrap();
    }));
    let mut fast_stream = subscribers.stream(|_| true);

    subscribers.publish(numbered_event(0));
    entered.wait();
    for number in 1..=DEFAULT_QUEUE_CAPACITY + MISSED_EVENTS {
        subscribers.publish(numbered_event(number));
        while fast_stream.next().now_or_never().is_some() {}
    }

    gate.wait();
    // The callback gets the event that blocked it, a full queue, and the number of missed events.
    let event_data: Vec<_> = (0..=DEFAULT_QUEUE_CAPACITY + 1)
        .map(|_| received.recv_timeout(RECV_TIMEOUT).unwrap())
        .collect();
    assert_eq!(
        event_data[DEFAULT_QUEUE_CAPACITY],
        numbered_event(DEFAULT_QUEUE_CAPACITY).data
    );
    assert_eq!(
        event_data[DEFAULT_QUEUE_CAPACITY + 1],
        EventData::Lagged {
            missed: MISSED_EVENTS as u64
        }
    );
}

#[test]
fn unsubscribing_from_within_the_callback_ends_the_calls() {
    let subscribers = subscribers();
    let slot: Arc<Mutex<Option<Subscription>>> = Arc::default();
    let (sender, received) = mpsc::channel();
    let callback_slot = Arc::clone(&slot);
    let subscription = subscribers.subscribe(Box::new(move |_| {
        if let Some(subscription) = lock(&callback_slot).take() {
            subscription.unsubscribe();
        }
        sender.send(()).unwrap();
    }));
    *lock(&slot) = Some(subscription);

    for _ in 0..10 {
        subscribers.publish(event(EventKind::NodeJoin));
    }

    received.recv_timeout(RECV_TIMEOUT).unwrap();
    // The callback and its sender are dropped with the thread.
    assert_eq!(
        received.recv_timeout(RECV_TIMEOUT),
        Err(mpsc::RecvTimeoutError::Disconnected)
    );
}

#[test]
fn a_stream_is_drained_before_it_ends_with_the_cluster() {
    let subscribers = subscribers();
    let mut stream = subscribers.stream(|_| true);
    assert!(stream.next().now_or_never().is_none());

    subscribers.publish(event(EventKind::NodeJoin));
    subscribers.close();

    let drained = stream.next().now_or_never().unwrap().unwrap();
    assert_eq!(drained.kind, EventKind::NodeJoin);
    assert_eq!(stream.next().now_or_never().unwrap(), None);

    let mut late_stream = subscribers.stream(|_| true);
    assert_eq!(late_stream.next().now_or_never().unwrap(), None);
}

#[test]
fn dropping_a_stream_unsubscribes_it() {
    let subscribers = subscribers();
    drop(subscribers.stream(|_| true));
    assert!(read(&subscribers.readers).is_empty());
}

#[cfg(all(feature = "control", unix))]
#[test]
fn a_subscriber_that_skips_records_is_not_called_for_record_changes() {
    let subscribers = Arc::new(Subscribers::<ClusterEvent>::new(threads()));
    let (sender, kinds) = mpsc::channel();
    subscribers
        .stream_without_records()
        .spawn_callback(Box::new(move |event: &ClusterEvent| {
            sender.send(event.kind).unwrap();
        }));
    assert!(!subscribers.has_record_readers());

    subscribers.publish(event(EventKind::StateChanged));
    subscribers.publish(event(EventKind::RecordQuarantined));
    assert_eq!(
        kinds.recv_timeout(RECV_TIMEOUT),
        Ok(EventKind::RecordQuarantined)
    );

    subscribers.close();
}
