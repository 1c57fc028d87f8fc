//! Sends pings and takes their acks. Some pings serve to confirm a peer's suspicion.

use super::{PingPurpose, Pinged};
use crate::proto::{
    PathReports, Protocol, Timer,
    membership::detection::{grace::LatePing, zones},
};
use crate::wire::{Accusation, Ack, Packet, Ping, Reached, Solicit, kind};
use crate::{NodeId, NodeStatus, ProbeOutcome};

impl Protocol {
    pub(in crate::proto) fn ping(
        &mut self,
        to: &NodeId,
        purpose: PingPurpose,
        accusation: Option<&Accusation>,
    ) -> u64 {
        self.swim.prober.last_ping += 1;
        let seq = self.swim.prober.last_ping;
        let Some(member) = self.cx.members.get(to) else {
            return seq;
        };
        let is_connected = member.linked;
        // A mere sign of life must not cause a refutation, or a liar could flood the cluster with
        // them.
        let may_refute = !matches!(purpose, PingPurpose::Sign);
        let is_buddy = member.status == NodeStatus::Suspect && may_refute;
        let own = if is_buddy {
            self.cx.members.accusation(to, false)
        } else {
            None
        };
        let mut packet = Packet::new();
        packet.push(
            kind::PING,
            &Ping {
                seq,
                digests: self.digests(to),
            },
        );
        // The suspicion goes before other updates (Lifeguard's buddy system).
        if let Some(accusation) = accusation.or(own.as_ref()) {
            packet.push(kind::ACCUSATION, accusation);
        }
        self.swim.piggyback.add_to(&mut packet, to);
        if !is_connected {
            self.cx.dial(to);
        }
        let pending_ping = Pinged {
            to: to.clone(),
            sent: self.cx.now.time,
            is_timed: is_connected,
            why: purpose,
        };
        self.swim.prober.pings.insert(seq, pending_ping);
        self.cx.send(to, packet);
        seq
    }

    /// Pings a member without accusing it if the ack is missing.
    pub(in crate::proto) fn ask_sign_of_life(&mut self, id: &NodeId) {
        self.ping(id, PingPurpose::Sign, None);
    }

    pub(in crate::proto) fn on_ping(&mut self, from: &NodeId, ping: &Ping) {
        let mut packet = Packet::new();
        packet.push(
            kind::ACK,
            &Ack {
                seq: ping.seq,
                digests: self.digests(from),
            },
        );
        self.swim.piggyback.add_to(&mut packet, from);
        self.cx.send(from, packet);
        self.on_digests(from, &ping.digests);
    }

    pub(in crate::proto) fn on_ack(&mut self, from: &NodeId, ack: &Ack) {
        self.on_digests(from, &ack.digests);
        if self
            .swim
            .prober
            .pings
            .get(&ack.seq)
            .is_none_or(|ping| ping.to != *from)
        {
            self.cx.io.counters.answers_ignored += 1; // late, duplicate or forged
            return;
        }
        let Some(ping) = self.swim.prober.pings.remove(&ack.seq) else {
            return;
        };
        self.cx.members.note(from, |member| member.missed = false);
        self.swim.indirect.end(&mut self.cx.members, from);
        if ping.is_timed {
            let elapsed = self.cx.now.time.since(ping.sent);
            self.swim.timeouts.note_ack(&mut self.cx, from, elapsed);
            #[cfg(feature = "metrics")]
            crate::proto::Sample::RoundTrip(elapsed).keep_in(&mut self.samples);
        }
        match ping.why {
            PingPurpose::Probe => {
                if let Some(probe) = self.swim.prober.take(&mut self.cx.io, ack.seq) {
                    probe.report(&mut self.cx, ProbeOutcome::Answered);
                }
                self.swim.timeouts.awareness.improve();
            }
            PingPurpose::Help {
                asker: requester,
                seq,
            } => {
                self.cx.io.timers.clear(&Timer::HelpNack(ack.seq));
                self.cx.io.timers.clear(&Timer::HelpEnd(ack.seq));
                self.cx
                    .send_part(&requester, kind::REACHED, &Reached { seq });
            }
            PingPurpose::Solicited => self.cx.io.timers.clear(&Timer::SolicitEnd(ack.seq)),
            // `hear` has already ended the suspicion or noted that the zone is reachable.
            PingPurpose::Sign | PingPurpose::Check | PingPurpose::CheckNeighbour(_) => {}
            PingPurpose::CheckOther(suspect) => self.swim.checks.note_answer(&suspect),
        }
    }

    /// Handles a request to confirm a suspicion.
    pub(in crate::proto) fn on_solicit(&mut self, from: &NodeId, solicit: &Solicit) {
        if !self.swim.report_limit.take(from, self.cx.now.time) {
            self.cx.io.counters.helps_refused += 1;
            return;
        }
        if let Some(accusation) = zones::confirm_for_remote(&self.cx.members, from, solicit) {
            self.cx.send_part(from, kind::ACCUSATION, &accusation);
            return;
        }
        let accusation = Accusation {
            node_id: solicit.node_id.clone(),
            epoch: solicit.epoch,
            incarnation: solicit.incarnation,
            dead: false,
            accuser: from.clone(),
        };
        self.ping_accused(&accusation);
    }

    /// Pings a member with the accusation attached. Without an ack, this node accuses it too.
    pub(in crate::proto) fn ping_accused(&mut self, accusation: &Accusation) {
        let id = &accusation.node_id;
        let Some(member) = self.cx.members.get(id).filter(|member| member.is_live()) else {
            return;
        };
        let same = (member.body.epoch, member.body.incarnation)
            == (accusation.epoch, accusation.incarnation);
        let is_solicited =
            |ping: &Pinged| ping.to == *id && matches!(ping.why, PingPurpose::Solicited);
        if *id == self.me || !same || self.swim.prober.pings.values().any(is_solicited) {
            return;
        }
        let seq = self.ping(id, PingPurpose::Solicited, Some(accusation));
        let wait = self.swim.timeouts.for_any_ack(&self.cx.config);
        self.cx
            .io
            .timers
            .set(Timer::SolicitEnd(seq), self.cx.now.time + wait);
    }

    pub(in crate::proto) fn end_solicited(&mut self, seq: u64, paths: PathReports<'_>) {
        let Some(ping) = self.swim.prober.pings.get(&seq) else {
            return;
        };
        let grace = LatePing::sent_at(ping.sent, &self.cx).grant_grace(
            &mut self.cx,
            &ping.to,
            paths(&ping.to),
        );
        let until = grace.unwrap_or(ping.sent + self.swim.timeouts.before_confirmation(&self.cx));
        if self.cx.now.time < until {
            self.cx.io.timers.set(Timer::SolicitEnd(seq), until);
            return;
        }
        let Some(ping) = self.swim.prober.pings.remove(&seq) else {
            return;
        };
        if self.swim.isolation.heard() > ping.sent {
            self.accuse(&ping.to, "no answer to a ping that a peer asked for");
        }
    }
}
