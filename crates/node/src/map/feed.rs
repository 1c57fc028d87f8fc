//! Runs a *feed*: the background work that keeps a *follower*, a table or a node's maps, up to date
//! with the store.
//!
//! A feed runs on a thread, so that its follower needs no runtime. The thread begins with the
//! cluster's first `start`. In tests on paused time the feed is a task instead, because paused time
//! would advance without waiting for a thread.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::{future::poll_fn, ops::ControlFlow, time::Duration};

use phalanx_proto::Error;
use tokio::time::{Instant, timeout};

use crate::util::clock;
use crate::{
    driver::{Driver, Threads},
    util::{parking, process::Process},
};

/// Monotonic time since the follower was created.
pub type MonoTime = Duration;
/// The result of a feed's work: either the feed ends, or it sleeps until it is woken or the delay
/// has passed.
pub type NextWake = ControlFlow<(), Option<Duration>>;
type FeedWork = dyn FnMut(&mut Context<'_>) -> NextWake + Send;

#[derive(Clone, Copy)]
pub enum FeedThread {
    /// The node's background thread, which drains depend on.
    Shared,
    /// A thread of this name, for work that runs the application's code or has no bound.
    Dedicated(&'static str),
}

/// A follower's connection to its node and its feed. It keeps neither alive.
pub struct FeedLink {
    driver: Weak<Driver>,
    threads: Arc<Threads>,
    created_at: Instant,
    process: Process,
    waker: OnceLock<Waker>,
    /// The id of the feed's job, if it had to wait for its thread.
    job_id: OnceLock<u64>,
    is_closed: AtomicBool,
}

impl FeedLink {
    pub fn new(driver: &Arc<Driver>) -> Self {
        Self {
            driver: Arc::downgrade(driver),
            threads: Arc::clone(driver.threads()),
            created_at: clock::monotonic(),
            process: driver.process().clone(),
            waker: OnceLock::new(),
            job_id: OnceLock::new(),
            is_closed: AtomicBool::new(false),
        }
    }

    pub fn driver(&self) -> Option<Arc<Driver>> {
        self.driver.upgrade()
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    pub fn now(&self) -> MonoTime {
        let _process = self.process.enter();
        self.to_mono_time(clock::monotonic())
    }

    pub fn to_mono_time(&self, instant: Instant) -> MonoTime {
        instant.saturating_duration_since(self.created_at)
    }

    /// Whether the cluster's first `start` has given the feed its thread.
    pub fn has_started(&self) -> bool {
        self.threads.has_started()
    }

    /// Calls `work` in the background whenever it is due, until it returns `Break`.
    pub fn spawn(&self, thread: FeedThread, work: Box<FeedWork>) -> Result<(), Error> {
        let is_time_paused = self.process.paused_runtime().is_some();
        let result = if let FeedThread::Dedicated(name) = thread
            && !is_time_paused
        {
            self.threads.run(name, || run_on_thread(work))
        } else {
            self.threads.run_task(Box::pin(run_as_task(work)))
        };

        let job_id = result.map_err(|source| Error::NoThread { source })?;
        if let Some(job_id) = job_id {
            self.job_id.get_or_init(|| job_id);
        }

        Ok(())
    }

    /// Stores the feed's waker, which is the same each time, and returns whether it is new. The
    /// feed calls this before it looks for work.
    pub fn set_waker(&self, cx: &Context<'_>) -> bool {
        self.waker.set(cx.waker().clone()).is_ok()
    }

    /// Wakes the feed, so that it checks the follower again for work and for its next timeout.
    pub fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }

    /// Ends the feed once its current work is done.
    pub fn close(&self) {
        self.is_closed.store(true, SeqCst);
        self.wake();
        self.threads.cancel_deferred(self.job_id.get().copied());
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst)
    }
}

fn run_on_thread(mut work: Box<FeedWork>) {
    let waker = parking::waker();
    let mut cx = Context::from_waker(&waker);

    while let ControlFlow::Continue(delay) = work(&mut cx) {
        parking::park(delay);
    }
}

async fn run_as_task(mut work: Box<FeedWork>) {
    loop {
        let next_wake = poll_fn(|cx| Poll::Ready(work(cx))).await;
        let ControlFlow::Continue(delay) = next_wake else {
            return;
        };

        // The future is pending once. The task is polled again only after it was woken.
        let mut first_poll = Some(Poll::Pending);
        let woken = poll_fn(|_| first_poll.take().unwrap_or(Poll::Ready(())));

        match delay {
            Some(Duration::ZERO) => tokio::task::yield_now().await,
            Some(delay) => _ = timeout(delay, woken).await,
            None => woken.await,
        }
    }
}
