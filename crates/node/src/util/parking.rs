//! Blocks a thread of the library until it is woken. A simulation sees these waits, unlike those on
//! a `Condvar` or a channel, and so knows when the thread is idle.

use std::{
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::Duration,
};

use super::clock;

thread_local! {
    static UNPARK: Waker = Arc::new(Unpark(thread::current())).into();
}

/// Calls `poll` after each wake-up, until it is ready.
pub(crate) fn wait<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    let waker = waker();
    let mut cx = Context::from_waker(&waker);

    loop {
        if let Poll::Ready(output) = poll(&mut cx) {
            return output;
        }
        park(None);
    }
}

/// Like `wait`, but returns `None` after `timeout`.
pub(crate) fn wait_timeout<T>(
    timeout: Duration,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let deadline = clock::monotonic() + timeout;
    let waker = waker();
    let mut cx = Context::from_waker(&waker);

    loop {
        if let Poll::Ready(output) = poll(&mut cx) {
            return Some(output);
        }

        let remaining = deadline.saturating_duration_since(clock::monotonic());
        if remaining.is_zero() {
            return None;
        }
        park(Some(remaining));
    }
}

/// The waker that ends this thread's `park`.
pub(crate) fn waker() -> Waker {
    #[cfg(any(test, feature = "testing"))]
    if let Some(waker) = super::simulation::turns::waker() {
        return waker;
    }

    UNPARK.with(Waker::clone)
}

/// Blocks until a wake-up or the timeout. It may return sooner.
pub(crate) fn park(timeout: Option<Duration>) {
    #[cfg(any(test, feature = "testing"))]
    if super::simulation::turns::wait_for_next(timeout).is_ok() {
        return;
    }

    match timeout {
        Some(timeout) => thread::park_timeout(timeout),
        None => thread::park(),
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
