//! Lets a service finish while the node still runs, before a hand-over or a stop.
//!
//! A service holds its gate while it works. A request tells it to finish, and waits until all holds
//! are dropped.

use tokio::sync::watch;

use crate::driver::Driver;

#[derive(Default)]
struct GateCounts {
    holds: usize,
    requests: usize,
    /// The requests that have been dropped are counted too.
    requests_so_far: u64,
}

#[derive(Default)]
pub(crate) struct ExitGate(watch::Sender<GateCounts>);

/// A hold or a request, which counts until it is dropped.
pub(crate) struct GateEntry {
    counts: watch::Sender<GateCounts>,
    own_count: fn(&mut GateCounts) -> &mut usize,
}

impl Driver {
    /// The gate of the jobs, which only a hand-over requests.
    pub(crate) const fn jobs_gate(&self) -> &ExitGate {
        &self.jobs_gate
    }

    /// Whether another process has taken the node over since its last start.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.lifecycle.is_handed_over()
    }
}

impl ExitGate {
    pub(crate) fn hold(&self) -> GateEntry {
        self.enter(|counts| &mut counts.holds)
    }

    /// Waits until the node is about to stop, or to be handed over.
    pub(crate) async fn requested(&self) {
        self.wait_for(|counts| counts.requests > 0).await;
    }

    pub(crate) fn requests_so_far(&self) -> u64 {
        self.0.borrow().requests_so_far
    }

    /// Like `requested`, but also ends for a request that has come and gone since this count.
    pub(crate) async fn requested_since(&self, count: u64) {
        self.wait_for(|counts| counts.requests > 0 || counts.requests_so_far != count)
            .await;
    }

    /// Waits until the node has stopped, is handed over, or has resumed after a failed attempt.
    pub(crate) async fn decided(&self) {
        self.wait_for(|counts| counts.requests == 0).await;
    }

    pub(super) fn request(&self) -> GateEntry {
        let request = self.enter(|counts| &mut counts.requests);
        self.0.send_modify(|counts| counts.requests_so_far += 1);
        request
    }

    pub(super) fn is_held(&self) -> bool {
        self.0.borrow().holds > 0
    }

    pub(super) async fn released(&self) {
        self.wait_for(|counts| counts.holds == 0).await;
    }

    fn enter(&self, own_count: fn(&mut GateCounts) -> &mut usize) -> GateEntry {
        self.0.send_modify(|counts| *own_count(counts) += 1);

        GateEntry {
            counts: self.0.clone(),
            own_count,
        }
    }

    async fn wait_for(&self, condition: impl Fn(&GateCounts) -> bool) {
        let _ = self.0.subscribe().wait_for(condition).await; // `self` owns the sender
    }
}

impl Drop for GateEntry {
    fn drop(&mut self) {
        let own_count = self.own_count;
        self.counts.send_modify(|counts| *own_count(counts) -= 1);
    }
}
