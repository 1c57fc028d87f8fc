//! Runs the core's timers, and notices a runtime that stalls or shuts down.

use std::{
    future::poll_fn,
    sync::Weak,
    task::{Context, Poll, ready},
    time::Duration,
};

use phalanx_proto::{
    NodeId, Status,
    proto::{Now, Protocol},
};

use super::{Core, Running};
use crate::util::sync::lock;

/// A node whose timer is this late counts as stalled. By default its peers declare it dead after
/// that time.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Ends the run when the runtime drops the timer task, even unpolled. A stop or kill ends the run
/// itself.
pub(super) struct RuntimeGuard {
    pub(super) run: Weak<Running>,
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        let Some(run) = self.run.upgrade() else {
            return;
        };
        let was_killed = lock(&run.tasks).is_none();
        if was_killed {
            return;
        }

        let Some(driver) = run.driver() else { return };
        // A stop in progress ends the run from its own thread.
        if driver.status() != Status::Stopping {
            run.remember_peers();
            driver.end(run.run_id);
        }
    }
}

/// The timer task.
pub(super) async fn run_timer(guard: RuntimeGuard) {
    while let Some(run) = guard.run.upgrade() {
        let has_fired = poll_fn(|cx| run.poll_timer(cx)).await;
        if !has_fired {
            return;
        }

        // `step` would pass only the protocol, and the timers need the whole core.
        let always = |_: &Core| true;
        run.step_if(always, Core::run_timers);
    }
}

impl Running {
    /// Whether the runtime has stopped running the node's tasks.
    pub(in crate::driver) fn is_stalled(&self) -> bool {
        let deadline = self.read_core(Protocol::poll_timeout).flatten();
        let Some(deadline) = deadline else {
            return false;
        };

        let lateness = self.clock.now().time.since(deadline);
        lateness > STALL_TIMEOUT
    }

    /// Polls the timer. Yields `true` when it fires, and `false` once the run has ended.
    fn poll_timer(&self, cx: &mut Context<'_>) -> Poll<bool> {
        let mut slot = self.core.lock();
        let Some(core) = slot.as_mut() else {
            return Poll::Ready(false);
        };

        ready!(core.timer.as_mut().poll(cx));
        core.timer_deadline = None;
        Poll::Ready(true)
    }
}

impl Core {
    fn run_timers(&mut self, now: Now) {
        let path_to = |peer: &NodeId| self.transport.path(peer);
        self.protocol.handle_timeout_on(&path_to, now);
    }
}
