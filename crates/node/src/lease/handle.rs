//! `Lease`, the holder's handle.

use std::{
    fmt,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::Poll,
};

use phalanx_proto::lease::ROUND;
use tokio::time::sleep;

use super::tenure::Tenure;

/// A lease that this node has [acquired](super::Voters::acquire). It is renewed in the background.
///
/// It ends when it is released or dropped, when the node stops or is handed over, and 4 s after the
/// last renewal that a majority has granted. It never becomes valid again.
#[must_use = "dropping a lease releases it"]
pub struct Lease(Arc<Tenure>);

impl Lease {
    /// Returns the fencing number, which is above that of every earlier holder of this name.
    ///
    /// Send it with each write. The guarded resource must refuse a term below the highest that it
    /// has seen, since a write can be delayed until after its lease has ended.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.0.term()
    }

    /// Returns whether the lease is held at this moment. This reads the clock, and asks no voter.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        !self.0.time_left().is_zero()
    }

    /// Runs `work` until it completes. If the lease ends first, this drops `work` and returns
    /// `None`.
    ///
    /// It checks the lease each time before `work` resumes. A `select!` on a signal could resume it
    /// first when a paused process wakes. Tasks that `work` has spawned are not stopped.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn while_held<F: Future>(&self, work: F) -> Option<F::Output> {
        let mut work = pin!(work);
        let guarded = poll_fn(|cx| {
            let _step = WorkStep::begin(&self.0.working_count);
            if !self.is_valid() {
                return Poll::Ready(None);
            }
            work.as_mut().poll(cx).map(Some)
        });

        // A timer does not count a suspend of the host, so none runs for long.
        let expired = async {
            while self.is_valid() {
                sleep(self.0.time_left().min(ROUND)).await;
            }
        };

        tokio::select! {
            biased;
            output = guarded => output,
            () = expired => None,
            () = self.0.ended() => None,
        }
    }

    /// Ends the lease, and waits up to a second until the voters know. The next candidate then gets
    /// it without a pause. Dropping the lease does the same in the background.
    pub async fn release(self) {
        self.0.end();
        self.0.released().await;
    }

    pub(super) const fn new(tenure: Arc<Tenure>) -> Self {
        Self(tenure)
    }

    pub(super) const fn tenure(&self) -> &Arc<Tenure> {
        &self.0
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("name", &self.0.name)
            .field("term", &self.term())
            .field("is_valid", &self.is_valid())
            .finish()
    }
}

/// Keeps a stop from returning the votes while another thread is in a step of the work.
struct WorkStep<'a>(&'a AtomicUsize);

impl<'a> WorkStep<'a> {
    fn begin(working_count: &'a AtomicUsize) -> Self {
        working_count.fetch_add(1, SeqCst);
        Self(working_count)
    }
}

impl Drop for WorkStep<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}
