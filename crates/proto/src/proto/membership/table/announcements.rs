//! Spreads claims learnt in a push-pull after a random delay, unless another node does so first (as
//! in Trickle, RFC 6206 §4.2). Without that suppression, nodes that start together would flood the
//! cluster.
//!
//! Two halves of 100 simulated nodes agree 3.2 s after their partition has healed, and after 5.2 s
//! without announcements.

use std::time::Duration;

use super::members::rank;
use crate::NodeId;
use crate::proto::{Context, Protocol, Time, Timer};
use crate::util::small_map::SmallMap;
use crate::wire::SignedClaim;

/// The minimum delay, in which a claim that is already being relayed can arrive.
const ANNOUNCE_DELAY_MIN: Duration = Duration::from_millis(50);
/// The jitter added to it. With more, fewer nodes spread the same claim, but the first does so
/// later.
const ANNOUNCE_JITTER: Duration = Duration::from_secs(2);

/// When each member's claim is due to be spread.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Announcements(SmallMap<NodeId, Time>);

impl Announcements {
    pub(in crate::proto) fn schedule(&mut self, cx: &mut Context, id: &NodeId) {
        let announce_at = cx.now.time + ANNOUNCE_DELAY_MIN + cx.io.jitter(ANNOUNCE_JITTER);
        self.0.entry(id.clone()).or_insert(announce_at);
        cx.io.timers.set_at_latest(Timer::Announce, announce_at);
    }

    /// Cancels an announcement because another node has spread the claim.
    pub(in crate::proto) fn suppress(&mut self, cx: &Context, signed: &SignedClaim) {
        if self.0.is_empty() {
            return;
        }
        let Some(claim) = signed.checked_body(cx.now) else {
            return;
        };

        // An older claim is no substitute.
        let member = cx.members.get(&claim.node_id);
        if member.is_some_and(|member| rank(&claim) >= rank(&member.body)) {
            self.0.remove(&claim.node_id);
        }
    }

    fn take_due(&mut self, now: Time) -> Vec<NodeId> {
        let due_ids = self
            .0
            .iter()
            .filter(|(_, announce_at)| **announce_at <= now)
            .map(|(id, _)| id.clone())
            .collect();

        self.0.retain(|_, announce_at| *announce_at > now);
        due_ids
    }
}

impl Protocol {
    pub(in crate::proto) fn announce(&mut self) {
        let mut due_ids = self.swim.announcements.take_due(self.cx.now.time);
        if self.cx.is_meshed() {
            // A reachable member introduces itself to every other.
            due_ids.retain(|id| !self.cx.members.is_connected(id));
        }
        self.pass_on_claims(due_ids);

        if let Some(next_at) = self.swim.announcements.0.values().min() {
            self.cx.io.timers.set(Timer::Announce, *next_at);
        }
    }
}
