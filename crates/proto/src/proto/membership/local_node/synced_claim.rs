//! Announces that this node is synced, and so takes jobs.
//!
//! Nodes that start together are synced together, and each such claim would cost every member two
//! messages. So beyond a full mesh, such a node asks its seed to spread the claim in a batch.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Now, Protocol, Time, Timer};
use crate::wire::{Packet, SignedClaim, kind};

/// The interval at which a node that waits looks whether its seed is still there.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time without any member's new claim after which the seed sends no further batch.
const QUIET_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait, for each live member. A seed is busy when many nodes start, and each node that
/// gives up adds to the load.
const TIMEOUT_PER_MEMBER: Duration = Duration::from_millis(100);

/// A claim that is on its way through a seed. Meanwhile this node does not count itself as a
/// worker, since the other members still run its jobs.
#[derive(Clone, Debug)]
pub(in crate::proto) struct SyncedClaim {
    seed: NodeId,
    /// The claim's epoch and incarnation.
    version: (u64, u64),
    /// `None` until the claim is signed.
    sent_at: Option<Time>,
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
            && let Some(seed) = self.seed_that_passes_on()
        {
            self.swim.synced_claim = Some(SyncedClaim {
                seed,
                version: (claim.epoch, incarnation),
                sent_at: None,
            });
        }

        self.update_claim(|body| {
            body.declines_jobs = false;
            body.incarnation = incarnation;
        });
    }

    fn seed_that_passes_on(&self) -> Option<NodeId> {
        let mut seeds = self.swim.first_contacts.members(&self.cx.members);
        let seed = seeds.find(|seed| seed.can_relay() && seed.passes_on_claims)?;
        Some(seed.body.node_id.clone())
    }

    /// Sends a new claim of this node to the seed, if it is the one that waits for that. Returns
    /// whether it did. A later claim ends the wait, since it is spread at once.
    pub(super) fn hand_claim_to_seed(&mut self, version: (u64, u64), signed: &SignedClaim) -> bool {
        let Some(waiting) = &mut self.swim.synced_claim else {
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

        let now = self.cx.now.time;
        waiting.sent_at = Some(now);
        self.cx
            .io
            .timers
            .set(Timer::SyncedClaim, now + CHECK_INTERVAL);

        let request = Packet::with_part(kind::PASS_ON, signed);
        self.cx.send_on_stream(&waiting.seed, request);
        true
    }

    /// Ends the wait, because a peer has sent this node's latest claim back.
    pub(in crate::proto) fn on_own_claim_echoed(&mut self) {
        let is_with_seed = self.cx.io.timers.deadline(&Timer::SyncedClaim).is_some();
        if is_with_seed {
            self.end_synced_claim();
        }
    }

    /// Spreads the claim without the seed, unless that may still answer.
    pub(in crate::proto) fn check_synced_claim(&mut self) {
        let waiting = self.swim.synced_claim.as_ref();
        if waiting.is_some_and(|waiting| self.may_be_answered(waiting)) {
            let check_at = self.cx.now.time + CHECK_INTERVAL;
            self.cx.io.timers.set(Timer::SyncedClaim, check_at);
            return;
        }

        self.end_synced_claim();

        let signed = self.cx.members.me().signed_claim.to_wire(None);
        let is_urgent = false;
        self.spread_signed_claim(&signed, is_urgent);
    }

    fn may_be_answered(&self, waiting: &SyncedClaim) -> bool {
        let now = self.cx.now.time;
        let members = &self.cx.members;

        let member_count = u32::try_from(members.live_count()).unwrap_or(u32::MAX);
        let timeout = TIMEOUT_PER_MEMBER * member_count;
        let is_overdue = waiting
            .sent_at
            .is_none_or(|time| now.since(time) >= timeout);

        let overload_delay = self.swim.timeouts.before_retry(&self.cx).overload_delay;
        let is_quiet = now.since(members.changed_at) >= QUIET_TIMEOUT + overload_delay;

        !is_overdue && !is_quiet && members.can_relay(&waiting.seed)
    }

    fn end_synced_claim(&mut self) {
        self.swim.synced_claim = None;
        self.cx.io.timers.clear(&Timer::SyncedClaim);
        self.cx.members.mark_changed();
    }
}
