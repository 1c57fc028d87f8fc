//! Spreads claims learnt in a push-pull after a random delay, unless another node does so first (as in Trickle, RFC
//! 6206 §4.2). Without that suppression, nodes that start together would flood the cluster.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    NodeId,
    proto::{Now, Protocol, Time, membership::table::members::rank, timers::Timer},
    wire::{
        codec::Packet,
        message::{SignedClaim, kind},
    },
};

/// The minimum delay; `SPREAD` is the jitter added to it.
const WAIT: Duration = Duration::from_millis(50);
const SPREAD: Duration = Duration::from_secs(2);

/// When each member's claim is due to be spread.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Announcements(BTreeMap<NodeId, Time>);

impl Protocol {
    pub(in crate::proto) fn announce_later(&mut self, id: &NodeId, now: Now) {
        let at = now.time + WAIT + self.io.jitter(SPREAD);
        self.swim.announcements.0.entry(id.clone()).or_insert(at);
        self.io.timers.set_by(Timer::Announce, at);
    }

    /// Cancels an announcement because another node has spread the claim.
    pub(in crate::proto) fn note_announced(&mut self, signed: &SignedClaim, now: Now) {
        if self.swim.announcements.0.is_empty() {
            return;
        }
        let Some(claim) = Self::read_claim(signed, now) else { return };
        // An older claim is no substitute.
        if self.members.get(&claim.node_id).is_some_and(|member| rank(&claim) >= rank(&member.body)) {
            self.swim.announcements.0.remove(&claim.node_id);
        }
    }

    pub(in crate::proto) fn announce(&mut self, now: Now) {
        let due = self.swim.announcements.0.iter().filter(|(_, at)| **at <= now.time);
        for id in due.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.swim.announcements.0.remove(&id);
            // A claim without its status would revive a dead member.
            if !self.members.is_live(&id) {
                continue;
            }
            if self.is_meshed() && self.members.is_linked(&id) {
                continue;
            }
            if let Some(claim) = self.claim_with_chain(&id) {
                self.spread(Packet::of(kind::CLAIM, &claim), false, now);
            }
        }
        if let Some(next) = self.swim.announcements.0.values().min() {
            self.io.timers.set(Timer::Announce, *next);
        }
    }
}
