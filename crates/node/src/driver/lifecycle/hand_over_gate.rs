//! Lets services finish their writes before another process takes the node over.
//!
//! A service holds the gate while it works. A request for the node tells it to finish, and waits
//! until all holds are dropped.

use tokio::sync::watch;

use crate::driver::Driver;

#[derive(Default)]
struct GateCounts {
    holds: usize,
    requests: usize,
}

#[derive(Default)]
pub(crate) struct HandOverGate(watch::Sender<GateCounts>);

/// A hold or a request, which counts until it is dropped.
pub(crate) struct GateEntry {
    counts: watch::Sender<GateCounts>,
    own_count: fn(&mut GateCounts) -> &mut usize,
}

impl Driver {
    pub(crate) const fn hand_over_gate(&self) -> &HandOverGate {
        &self.hand_over_gate
    }

    /// Whether another process has taken the node over since its last start.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.lifecycle.is_handed_over()
    }
}

impl HandOverGate {
    pub(crate) fn hold(&self) -> GateEntry {
        self.enter(|counts| &mut counts.holds)
    }

    /// Waits until another process wants the node.
    pub(crate) async fn requested(&self) {
        self.wait_for(|counts| counts.requests > 0).await;
    }

    /// Waits until the node is handed over, or has resumed or stopped after a failed attempt.
    pub(crate) async fn decided(&self) {
        self.wait_for(|counts| counts.requests == 0).await;
    }

    #[cfg(unix)]
    pub(super) fn request(&self) -> GateEntry {
        self.enter(|counts| &mut counts.requests)
    }

    #[cfg(unix)]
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

    async fn wait_for(&self, condition: fn(&GateCounts) -> bool) {
        let _ = self.0.subscribe().wait_for(condition).await; // `self` owns the sender
    }
}

impl Drop for GateEntry {
    fn drop(&mut self) {
        let own_count = self.own_count;
        self.counts.send_modify(|counts| *own_count(counts) -= 1);
    }
}
