//! Refutation (SWIM §4.2): a node that is reported suspect or dead raises its incarnation and
//! spreads a new claim.

use crate::NodeId;
use crate::proto::{
    Member, Protocol, ProtocolConfig, Time, Timer, membership::detection::suspicion,
};
use crate::wire::Accusation;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Refutation {
    /// The incarnation to refute when `Timer::Refute` fires.
    pending: Option<u64>,
    last: Option<Time>,
    /// The sender of the latest accusation.
    sender: Option<NodeId>,
    is_new_sender: bool,
}

impl Refutation {
    fn note_accusation(&mut self, incarnation: u64, sender: &NodeId) {
        self.pending = Some(incarnation);
        // An accusation suggests a local fault (Lifeguard); repeats from one sender do not.
        if self.sender.as_ref() != Some(sender) {
            self.sender = Some(sender.clone());
            self.is_new_sender = true;
        }
    }

    /// The earliest time for the next refutation: one per gossip tick, or accusers could make this
    /// node sign and spread at any rate.
    fn earliest(&self, config: &ProtocolConfig) -> Time {
        self.last
            .map_or(Time::ZERO, |last| last + config.gossip_interval)
    }
}

impl Protocol {
    /// Handles an accusation against this node.
    pub(in crate::proto) fn on_accused(&mut self, from: &NodeId, accusation: &Accusation) {
        let Accusation {
            epoch,
            incarnation,
            dead,
            ..
        } = *accusation;
        // If the accuser has just returned, it was the absent one.
        let longest = suspicion::longest(&self.cx.config, self.cx.members.live());
        let is_back =
            |member: &Member| member.returns > 0 && self.cx.now.time.since(member.since) < longest;
        let was_away = dead
            && !self
                .cx
                .members
                .get(&accusation.accuser)
                .is_some_and(is_back);
        let mine = &self.cx.members.me().body;
        if epoch == mine.epoch && incarnation >= mine.incarnation {
            if was_away {
                self.cx.members.note_return(&self.me.clone());
            }
            self.refute(incarnation, from);
        } else if epoch <= mine.epoch {
            self.cx.send_claim(from, &self.me.clone());
        }
    }

    /// Refutes an accusation of this node's current or a later incarnation.
    pub(in crate::proto) fn refute(&mut self, accused_incarnation: u64, sender: &NodeId) {
        let mine = self.cx.members.me();
        if mine.body.left || accused_incarnation < mine.body.incarnation {
            return;
        }
        // Ignore `accused`: a later incarnation is a lie, and must not drive this node's to its
        // bound.
        self.swim
            .refutation
            .note_accusation(mine.body.incarnation, sender);
        let earliest = self.swim.refutation.earliest(&self.cx.config);
        if earliest <= self.cx.now.time {
            self.refute_now();
        } else {
            self.cx.io.timers.set_by(Timer::Refute, earliest);
        }
    }

    pub(in crate::proto) fn refute_now(&mut self) {
        let Some(accused_incarnation) = self.swim.refutation.pending.take() else {
            return;
        };
        if self.cx.members.me().body.incarnation > accused_incarnation {
            return; // another change has raised it meanwhile
        }
        self.swim.refutation.last = Some(self.cx.now.time);
        self.cx.io.counters.refutations += 1;
        if self.swim.refutation.is_new_sender {
            self.swim.refutation.is_new_sender = false;
            self.swim.timeouts.awareness.degrade(1);
        }
        self.update_claim(|body| body.incarnation = body.incarnation.saturating_add(1));
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(in crate::proto) fn pending_refutation(&self) -> Option<u64> {
        self.swim.refutation.pending
    }

    #[cfg(test)]
    pub(in crate::proto) fn skip_refutation_wait(&mut self) {
        self.swim.refutation.last = None;
    }
}
