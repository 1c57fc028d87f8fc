//! Makes a node's long jobs yield to the application's tasks, with which they share the runtime's
//! workers.
//!
//! Work is counted rather than timed, so that the readers of changes get to run on paused time too.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};

use tokio::task::yield_now;

/// The work between two yields, in changes. A larger budget fills the queues of readers, and delays
/// other tasks.
const WORK_BUDGET: usize = 256;
const VERIFICATIONS_PER_BUDGET: usize = 8;
/// The work of verifying a signature.
const VERIFICATION_COST: usize = WORK_BUDGET / VERIFICATIONS_PER_BUDGET;

/// The work that a node's tasks have done since one of them yielded.
#[derive(Default)]
pub(super) struct WorkBudget {
    spent: AtomicUsize,
}

impl WorkBudget {
    pub(super) fn charge_changes(&self, count: usize) {
        self.spent.fetch_add(count, Relaxed);
    }

    pub(super) fn charge_verification(&self) {
        self.spent.fetch_add(VERIFICATION_COST, Relaxed);
    }

    pub(super) async fn yield_if_exhausted(&self) {
        if self.spent.load(Relaxed) >= WORK_BUDGET {
            self.spent.store(0, Relaxed);
            yield_now().await;
        }
    }
}

/// The number of items that a stream has produced since its reader's task last yielded.
#[derive(Default)]
pub(crate) struct StreamBudget {
    spent: usize,
}

impl StreamBudget {
    /// Counts an item, or makes the reader's task yield first.
    pub(crate) fn poll_proceed(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.spent += 1;

        // A waker without data belongs to no task. `now_or_never` has such a waker, and would
        // mistake `Pending` for the end of the ready items.
        let is_outside_task = cx.waker().data().is_null();
        if self.spent <= WORK_BUDGET || is_outside_task {
            return Poll::Ready(());
        }

        self.spent = 0;
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}
