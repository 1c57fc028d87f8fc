//! Refutation (SWIM §4.2): a node that is reported suspect or dead raises its incarnation and
//! spreads a new claim.

use crate::NodeId;
use crate::proto::{Protocol, ProtocolConfig, Time, Timer, membership::detection::suspicion};
use crate::wire::Accusation;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Refutation {
    /// The incarnation to refute when `Timer::Refute` fires.
    pending_incarnation: Option<u64>,
    last_refuted_at: Option<Time>,
    /// The sender of the latest accusation.
    sender: Option<NodeId>,
    /// A new sender has accused this node since the last refutation.
    is_new_sender: bool,
}

impl Refutation {
    fn on_accusation(&mut self, incarnation: u64, sender: &NodeId) {
        self.pending_incarnation = Some(incarnation);

        // An accusation suggests a local problem (Lifeguard); repeats from one sender do not.
        if self.sender.as_ref() != Some(sender) {
            self.sender = Some(sender.clone());
            self.is_new_sender = true;
        }
    }

    /// The earliest time for the next refutation: one per gossip tick, or accusers could make this
    /// node sign and spread at any rate.
    fn earliest_time(&self, config: &ProtocolConfig) -> Time {
        match self.last_refuted_at {
            Some(refuted_at) => refuted_at + config.gossip_interval,
            None => Time::ZERO,
        }
    }
}

impl Protocol {
    /// Handles an accusation against this node.
    pub(in crate::proto) fn on_accused(&mut self, from: &NodeId, accusation: &Accusation) {
        let own_claim = &self.cx.members.me().body;
        if accusation.epoch > own_claim.epoch {
            return;
        }

        let is_outdated =
            accusation.epoch < own_claim.epoch || accusation.incarnation < own_claim.incarnation;
        if is_outdated {
            self.cx.send_claim(from, &self.me);
            return;
        }

        // If the accuser has just returned, the accuser was isolated, and not this node.
        let was_absent = accusation.dead && !self.has_just_returned(&accusation.accuser);
        if was_absent {
            self.cx.members.count_revival(&self.me);
        }

        self.refute(accusation.incarnation, from);
    }

    /// Whether a member has come back from being declared dead, and its status is younger than the
    /// maximum suspicion timeout.
    fn has_just_returned(&self, id: &NodeId) -> bool {
        let Some(member) = self.cx.members.get(id) else {
            return false;
        };

        let max_timeout = suspicion::max_timeout(&self.cx.config, self.cx.members.live_count());
        member.revivals > 0 && self.cx.now.time.since(member.since) < max_timeout
    }

    /// Refutes an accusation of this node's current or a later incarnation.
    pub(in crate::proto) fn refute(&mut self, accused_incarnation: u64, sender: &NodeId) {
        let own_claim = &self.cx.members.me().body;
        if own_claim.left || accused_incarnation < own_claim.incarnation {
            return;
        }

        // The refutation ignores `accused_incarnation`: a later incarnation than this node's is
        // forged, and must not drive this node's to its upper bound.
        let refutation = &mut self.swim.refutation;
        refutation.on_accusation(own_claim.incarnation, sender);

        let earliest = refutation.earliest_time(&self.cx.config);
        if earliest <= self.cx.now.time {
            self.refute_now();
        } else {
            self.cx.io.timers.set_at_latest(Timer::Refute, earliest);
        }
    }

    pub(in crate::proto) fn refute_now(&mut self) {
        let Some(accused_incarnation) = self.swim.refutation.pending_incarnation.take() else {
            return;
        };
        if self.cx.members.me().body.incarnation > accused_incarnation {
            return; // another change has raised it meanwhile
        }

        self.swim.refutation.last_refuted_at = Some(self.cx.now.time);
        self.cx.io.counters.refutations += 1;

        if self.swim.refutation.is_new_sender {
            self.swim.refutation.is_new_sender = false;
            self.swim.timeouts.awareness.degrade(1);
        }

        self.update_claim(|body| body.incarnation = body.incarnation.saturating_add(1));
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(in crate::proto) fn pending_refutation(&self) -> Option<u64> {
        self.swim.refutation.pending_incarnation
    }

    #[cfg(test)]
    pub(in crate::proto) fn skip_refutation_wait(&mut self) {
        self.swim.refutation.last_refuted_at = None;
    }
}
