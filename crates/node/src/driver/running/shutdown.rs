//! Closes a run's transport and tasks: after a leave, as in a crash, or for a new process.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use phalanx_proto::{proto::Protocol, wire::CloseCode};
use tokio::time::{sleep, timeout};

use super::Running;
use crate::util::{clock, sync::lock};

/// Time limit for the leave to be acknowledged. The core gives up earlier by itself.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Time limit for the answers to the accepted requests, counted from the announcement of the leave.
const ANSWERS_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a stop looks for requests that are still open.
const ANSWERS_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Running {
    /// Whether the peers know of the leave, so that no further message is accepted.
    pub(in crate::driver) fn is_leave_disseminated(&self) -> bool {
        *self.leave_disseminated.borrow()
    }

    /// Has the last writes confirmed, disseminates the leave, answers the open requests, and then
    /// closes every connection.
    pub(in crate::driver) async fn leave(&self) {
        // The nodes that inherit this one's jobs must have its writes before they learn of that.
        self.confirm_before_leave().await;

        let answers_due_at = clock::monotonic() + ANSWERS_TIMEOUT;
        let mut is_disseminated = self.leave_disseminated.subscribe();
        let has_left = self.step(Protocol::leave).is_some();
        if !has_left {
            return;
        }

        let acknowledgement = is_disseminated.wait_for(|is_set| *is_set);
        let has_timed_out = timeout(LEAVE_TIMEOUT, acknowledgement).await.is_err();
        if has_timed_out {
            tracing::warn!(
                target: "phalanx::driver::running::shutdown",
                advice = "check the network if this happens at every stop",
                "no peer acknowledged the leave; peers will detect it as a failure"
            );
        }

        let oldest_unsigned = self.read_core(Protocol::oldest_unsigned_number).flatten();
        if oldest_unsigned.is_some() {
            tracing::warn!(
                target: "phalanx::driver::running::shutdown",
                advice = "peers lack them; write with `broadcast_many_flushed`, or set state-dir",
                "stopping with records that the key has not signed"
            );
        }

        if let Some(transport) = self.transport() {
            while transport.is_answering() && clock::monotonic() < answers_due_at {
                sleep(ANSWERS_POLL_INTERVAL).await;
            }
            transport.shutdown(CloseCode::LEFT, "left").await;
        }
    }

    /// Closes the socket, aborts the tasks and wakes all waiters. Without a prior `leave`, peers
    /// see a crash.
    pub(in crate::driver) fn kill(&self) {
        // First, so that `RuntimeGuard` does not mistake this for a runtime shutdown.
        let tasks = lock(&self.tasks).take();
        self.saving.abort();
        let core = self.core.lock().take();

        for task in tasks.into_iter().flatten() {
            task.abort();
        }

        if let Some(core) = core {
            core.transport.halt(); // a task may still hold it
            if let Some(driver) = self.driver() {
                driver.remember_records(&core.protocol);
            }
            drop(core); // outside the lock: freeing a large store is slow
        }
    }

    /// Releases the node to another process. State stays readable, but nothing is sent or received.
    /// If the socket stays open, it answers echoes (a peer's check whether the old process still
    /// runs) as an unrelated node, so that peers admit the successor.
    #[cfg(unix)]
    pub(in crate::driver) fn retire(&self, frees_port: bool) {
        self.has_retired.store(true, Relaxed);
        self.saving.abort();

        let mut tasks = lock(&self.tasks);
        let aborted = tasks.take().unwrap_or_default();
        for task in aborted {
            task.abort();
        }
        drop(tasks);

        if let Some(transport) = self.transport()
            && frees_port
        {
            transport.halt();
        }
    }

    pub(in crate::driver) fn has_retired(&self) -> bool {
        self.has_retired.load(Relaxed)
    }
}
