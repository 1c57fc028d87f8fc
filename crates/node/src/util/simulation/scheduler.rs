//! Lets the seed decide the order in which woken tasks run.
//!
//! tokio runs tasks in the order of their wake-ups, and that order has no seed: a `watch` channel
//! wakes its receivers at random, and a wake-up from another thread takes another queue. So a
//! simulated task's waker only lists the task. The *dispatcher* passes the listed wake-ups on to
//! tokio.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex},
    task::{Context, Poll, Wake, Waker},
};

use fastrand::Rng;
use tokio::task::AbortHandle;

use crate::util::sync::lock;

pub(super) struct Scheduler {
    queue: Arc<Mutex<WakeQueue>>,
    dispatcher: AbortHandle,
}

#[derive(Default)]
struct WakeQueue {
    /// tokio's wakers of the woken tasks, by their numbers.
    woken: BTreeMap<u64, Waker>,
    dispatcher: Option<Waker>,
    /// The number of polls in progress. The dispatcher is woken after the last, so that it is not
    /// woken from a thread that has its turn.
    poll_depth: usize,
    task_count: u64,
}

/// A task's place in the scheduler. It is also the task's waker.
pub(super) struct ScheduledTask {
    number: u64,
    queue: Arc<Mutex<WakeQueue>>,
    runtime_waker: Mutex<Waker>,
}

impl Scheduler {
    /// Spawns the dispatcher on the current runtime.
    pub(super) fn start(rng: Rng) -> Self {
        let queue = Arc::default();
        let dispatcher = tokio::spawn(dispatch(Arc::clone(&queue), rng));
        Self {
            queue,
            dispatcher: dispatcher.abort_handle(),
        }
    }

    pub(super) fn add_task(&self) -> Arc<ScheduledTask> {
        let mut queue = lock(&self.queue);
        queue.task_count += 1;

        Arc::new(ScheduledTask {
            number: queue.task_count,
            queue: Arc::clone(&self.queue),
            runtime_waker: Mutex::new(Waker::noop().clone()),
        })
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        self.dispatcher.abort();
    }
}

async fn dispatch(queue: Arc<Mutex<WakeQueue>>, mut rng: Rng) {
    poll_fn(|cx| {
        let mut queue = lock(&queue);
        queue.dispatcher = Some(cx.waker().clone());
        let mut wakers: Vec<_> = std::mem::take(&mut queue.woken).into_values().collect();
        drop(queue);

        rng.shuffle(&mut wakers);
        for waker in wakers {
            waker.wake();
        }
        Poll::<()>::Pending
    })
    .await;
}

impl ScheduledTask {
    /// Calls `poll` with this task as its waker.
    pub(super) fn poll<T>(
        self: &Arc<Self>,
        cx: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> T,
    ) -> T {
        lock(&self.runtime_waker).clone_from(cx.waker());

        let _in_progress = PollInProgress::begin(&self.queue);
        let waker = Waker::from(Arc::clone(self));
        poll(&mut Context::from_waker(&waker))
    }
}

impl Wake for ScheduledTask {
    fn wake(self: Arc<Self>) {
        let runtime_waker = lock(&self.runtime_waker).clone();
        let replaced = lock(&self.queue).woken.insert(self.number, runtime_waker);
        drop(replaced); // outside the lock

        wake_dispatcher(&self.queue);
    }
}

/// Counts a poll, also through a panic.
struct PollInProgress<'a>(&'a Mutex<WakeQueue>);

impl<'a> PollInProgress<'a> {
    fn begin(queue: &'a Mutex<WakeQueue>) -> Self {
        lock(queue).poll_depth += 1;
        Self(queue)
    }
}

impl Drop for PollInProgress<'_> {
    fn drop(&mut self) {
        lock(self.0).poll_depth -= 1;
        wake_dispatcher(self.0);
    }
}

/// Wakes the dispatcher if it has work, and no poll is in progress.
fn wake_dispatcher(queue: &Mutex<WakeQueue>) {
    let mut queue = lock(queue);
    if queue.poll_depth > 0 || queue.woken.is_empty() {
        return;
    }

    let dispatcher = queue.dispatcher.take();
    drop(queue);
    if let Some(dispatcher) = dispatcher {
        dispatcher.wake();
    }
}
