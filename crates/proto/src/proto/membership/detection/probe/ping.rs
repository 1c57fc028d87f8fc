//! Sends pings and handles their acks. Some pings serve to confirm a peer's suspicion.

use super::{PendingPing, PingPurpose};
use crate::proto::{
    PathReports, Protocol, Timer,
    membership::detection::{grace::LatePing, zones},
};
use crate::wire::{Accusation, Ack, Packet, Ping, Reached, Solicit, kind};
use crate::{NodeId, NodeStatus, types::node::ProbeOutcome};

impl Protocol {
    pub(in crate::proto) fn ping(
        &mut self,
        to: &NodeId,
        purpose: PingPurpose,
        accusation: Option<&Accusation>,
    ) -> u64 {
        self.swim.prober.last_seq += 1;
        let seq = self.swim.prober.last_seq;
        let Some(member) = self.cx.members.get(to) else {
            return seq;
        };
        let is_connected = member.is_connected;

        // A mere liveness ping must not cause a refutation, or a malicious peer could flood the
        // cluster with them.
        let may_cause_refutation = !matches!(purpose, PingPurpose::Liveness);
        let own_accusation = if member.status == NodeStatus::Suspect && may_cause_refutation {
            let is_dead = false;
            self.cx.members.accusation(to, is_dead)
        } else {
            None
        };

        let digests = self.digests(to);
        let mut packet = Packet::new();
        packet.push(kind::PING, &Ping { seq, digests });

        // The suspicion goes before other updates (Lifeguard's buddy system).
        if let Some(accusation) = accusation.or(own_accusation.as_ref()) {
            packet.push(kind::ACCUSATION, accusation);
        }
        self.swim.piggyback.add_to(&mut packet, to);

        if !is_connected {
            self.cx.dial(to);
        }

        let pending_ping = PendingPing {
            to: to.clone(),
            sent_at: self.cx.now.time,
            is_timed: is_connected,
            purpose,
        };
        self.swim.prober.pings.insert(seq, pending_ping);
        self.cx.send(to, packet);
        seq
    }

    /// Pings a member without accusing it if the ack is missing.
    pub(in crate::proto) fn send_liveness_ping(&mut self, id: &NodeId) {
        self.ping(id, PingPurpose::Liveness, None);
    }

    pub(in crate::proto) fn on_ping(&mut self, from: &NodeId, ping: &Ping) {
        let ack = Ack {
            seq: ping.seq,
            digests: self.digests(from),
        };
        let mut packet = Packet::new();
        packet.push(kind::ACK, &ack);
        self.swim.piggyback.add_to(&mut packet, from);
        self.cx.send(from, packet);

        self.on_digests(from, &ping.digests);
    }

    pub(in crate::proto) fn on_ack(&mut self, from: &NodeId, ack: &Ack) {
        self.on_digests(from, &ack.digests);

        let pending_ping = self.swim.prober.pings.get(&ack.seq);
        if pending_ping.is_none_or(|ping| ping.to != *from) {
            self.cx.io.counters.answers_ignored += 1; // late, duplicate or forged
            return;
        }
        let Some(ping) = self.swim.prober.pings.remove(&ack.seq) else {
            return;
        };

        self.cx.members.update_local(from, |member| {
            member.missed_direct_ping = false;
        });
        self.swim.indirect_paths.end(&mut self.cx.members, from);

        if ping.is_timed {
            let elapsed = self.cx.now.time.since(ping.sent_at);
            self.swim.timeouts.on_ack(&mut self.cx, from, elapsed);
            #[cfg(feature = "metrics")]
            crate::proto::Sample::RoundTrip(elapsed).push_to(&mut self.samples);
        }

        match ping.purpose {
            PingPurpose::Probe => {
                if let Some(probe) = self.swim.prober.take(&mut self.cx.io, ack.seq) {
                    probe.report(&mut self.cx, ProbeOutcome::Answered);
                }
                self.swim.timeouts.awareness.improve();
            }
            PingPurpose::Indirect { requester, seq } => {
                self.cx.io.timers.clear(&Timer::HelpNack(ack.seq));
                self.cx.io.timers.clear(&Timer::HelpEnd(ack.seq));

                let reached = Reached { seq };
                self.cx.send_part(&requester, kind::REACHED, &reached);
            }
            PingPurpose::Solicited => self.cx.io.timers.clear(&Timer::SolicitEnd(ack.seq)),
            // `on_direct_message` has already ended the suspicion or marked the zone as reachable.
            PingPurpose::Liveness | PingPurpose::CheckSuspect | PingPurpose::CheckZonePeer(_) => {}
            PingPurpose::CheckControl(suspect) => self.swim.last_checks.on_control_ack(&suspect),
        }
    }

    /// Handles a request to confirm a suspicion.
    pub(in crate::proto) fn on_solicit(&mut self, from: &NodeId, solicit: &Solicit) {
        let is_allowed = self.swim.report_limit.take(from, self.cx.now.time);
        if !is_allowed {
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

        let is_current = member.claim_version() == (accusation.epoch, accusation.incarnation);
        if *id == self.me || !is_current {
            return;
        }

        let mut pings = self.swim.prober.pings.values();
        if pings.any(|ping| ping.to == *id && ping.is_solicited()) {
            return;
        }

        let seq = self.ping(id, PingPurpose::Solicited, Some(accusation));
        let deadline = self.cx.now.time + self.swim.timeouts.for_any_ack(&self.cx.config);
        self.cx.io.timers.set(Timer::SolicitEnd(seq), deadline);
    }

    /// Handles the timeout of a ping that a peer requested, and accuses its target unless that has
    /// more time.
    pub(in crate::proto) fn end_solicited_ping(&mut self, seq: u64, paths: PathReports<'_>) {
        let Some(ping) = self.swim.prober.pings.get(&seq) else {
            return;
        };

        let late_ping = LatePing::new(ping.sent_at, &self.cx);
        let grace_end = late_ping.grant_grace(&mut self.cx, &ping.to, paths(&ping.to));
        let timeout = self.swim.timeouts.before_confirmation(&self.cx);
        let deadline = grace_end.unwrap_or(ping.sent_at + timeout);
        if self.cx.now.time < deadline {
            self.cx.io.timers.set(Timer::SolicitEnd(seq), deadline);
            return;
        }

        let Some(ping) = self.swim.prober.pings.remove(&seq) else {
            return;
        };

        // If no message at all has arrived since the ping, the problem may be local.
        if self.swim.isolation.last_heard() > ping.sent_at {
            self.accuse(&ping.to, "no answer to a ping that a peer asked for");
        }
    }
}
