//! Announces that this node is synced, and so takes jobs.
//!
//! Nodes that start together are synced together, and each such claim would cost every member two
//! messages. So beyond a full mesh, such a node asks its seed to spread the claim in a batch.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Now, Protocol, Timer};
use crate::wire::{SignedClaim, kind};

/// The wait for the seed's answer, beyond the time that its batch may take. A seed is busy when
/// many nodes start, and each node that gives up adds to the load.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A claim that is on its way through a seed. Meanwhile this node does not count itself as a
/// worker, since the other members still run its jobs.
#[derive(Clone, Debug)]
pub(in crate::proto) struct SyncedClaim {
    seed: NodeId,
    /// The claim's epoch and incarnation.
    version: (u64, u64),
}

impl Protocol {
    /// Tells the members that this node has applied the cluster's state, and takes jobs.
    pub fn announce_synced(&mut self, now: Now) {
        self.enter(now);
        let claim = &self.cx.members.me().body;
        if !claim.declines_jobs || self.swim.leave.has_started() {
            return;
        }

        let incarnation = claim.incarnation.saturating_add(1);
        if !self.cx.is_meshed()
            && self.cx.has_started_in_crowd()
            && let Some(seed) = self.swim.seeds.connected_member(&self.cx.members)
        {
            let version = (claim.epoch, incarnation);
            self.swim.synced_claim = Some(SyncedClaim { seed, version });
        }

        self.update_claim(|body| {
            body.declines_jobs = false;
            body.incarnation = incarnation;
        });
    }

    /// Sends a new claim of this node to the seed, if it is the one that waits for that. Returns
    /// whether it did. A later claim ends the wait, since it is spread at once.
    pub(super) fn hand_claim_to_seed(&mut self, version: (u64, u64), signed: &SignedClaim) -> bool {
        let Some(waiting) = &self.swim.synced_claim else {
            return false;
        };
        let (epoch, incarnation) = waiting.version;
        if version.0 == epoch && version.1 < incarnation {
            return false; // a slow key has signed an earlier claim
        }
        if version != waiting.version {
            self.end_synced_claim();
            return false;
        }

        self.cx.send_part(&waiting.seed, kind::PASS_ON, signed);

        let overload_delay = self.swim.timeouts.before_retry(&self.cx).overload_delay;
        let timeout = self.cx.claim_batch_interval() + overload_delay + ANSWER_TIMEOUT;
        let deadline = self.cx.now.time + timeout;
        self.cx.io.timers.set(Timer::SyncedClaim, deadline);
        true
    }

    /// Ends the wait, because a peer has sent this node's latest claim back.
    pub(in crate::proto) fn on_own_claim_echoed(&mut self) {
        let is_with_seed = self.cx.io.timers.deadline(&Timer::SyncedClaim).is_some();
        if is_with_seed {
            self.end_synced_claim();
        }
    }

    /// Spreads the claim without the seed, which has not answered.
    pub(in crate::proto) fn spread_synced_claim(&mut self) {
        self.end_synced_claim();

        let signed = self.cx.members.me().signed_claim.to_wire(None);
        let is_urgent = false;
        self.spread_signed_claim(&signed, is_urgent);
    }

    fn end_synced_claim(&mut self) {
        self.swim.synced_claim = None;
        self.cx.io.timers.clear(&Timer::SyncedClaim);
        self.cx.members.mark_changed();
    }
}
