//! Indirect pings (SWIM §3.1) with Lifeguard's nacks, for both the prober and its helpers.

use std::time::Duration;

use super::{PingPurpose, Pinged, Probe, Prober};
use crate::proto::membership::{
    detection::{closed_port::PortCue, grace},
    timeouts,
};
use crate::proto::{Context, Io, PathReports, Protocol, Timer};
use crate::wire::{Nack, Packet, PingReq, Reached, kind};
use crate::{NodeId, ProbeOutcome};

/// The most indirect pings in flight on behalf of peers. It bounds the memory that they can take.
const HELPS_MAX: usize = 1_024;

impl Prober {
    /// Notes whether the path of a probe works, now that its direct ack is late.
    pub(in crate::proto) fn judge_path(&mut self, cx: &Context, seq: u64, paths: PathReports<'_>) {
        if let Some(probe) = self.probes.get_mut(&seq)
            && let Some(path) = paths(&probe.target)
        {
            probe.is_merely_slow = grace::is_merely_slow(path, cx.now.time.since(probe.since));
        }
    }

    pub(in crate::proto) fn on_nack(&mut self, io: &mut Io, from: &NodeId, nack: Nack) {
        let probe = self.probes.get_mut(&nack.seq);
        let is_further = probe
            .as_ref()
            .is_some_and(|probe| probe.further.contains(from));
        if let Some(nacked) = probe.and_then(|probe| probe.helpers.get_mut(from)) {
            *nacked = true;
        } else if !is_further {
            io.counters.answers_ignored += 1;
        }
    }

    pub(in crate::proto) fn send_nack(&self, cx: &mut Context, ping: u64) {
        if let Some(Pinged {
            why: PingPurpose::Help { asker, seq },
            ..
        }) = self.pings.get(&ping)
        {
            cx.send_part(asker, kind::NACK, &Nack { seq: *seq });
        }
    }

    pub(in crate::proto) fn end_help(&mut self, ping: u64) {
        self.pings.remove(&ping);
    }

    fn can_help(&self) -> bool {
        self.pings
            .values()
            .filter(|ping| matches!(ping.why, PingPurpose::Help { .. }))
            .count()
            < HELPS_MAX
    }
}

impl Protocol {
    /// Asks helpers to ping a probe's target, and gives them at most `limit`.
    pub(in crate::proto) fn ask_helpers(&mut self, seq: u64, limit: Option<Duration>) {
        let Some(target) = self
            .swim
            .prober
            .probes
            .get(&seq)
            .map(|probe| probe.target.clone())
        else {
            return;
        };
        self.check_port(&target, PortCue::MissedPing);
        let (helpers, further) = self.swim.choose_helpers(&mut self.cx, &target);
        if helpers.is_empty() {
            return; // no helpers: the direct ping gets the whole timeout
        }
        let wait = self
            .swim
            .timeouts
            .for_indirect_ack(&self.cx, &helpers, &target);
        let wait = limit.map_or(wait, |limit| wait.min(limit));
        self.cx
            .io
            .timers
            .set_by(Timer::ProbeEnd(seq), self.cx.now.time + wait);
        let members = &self.cx.members;
        let needs_help = members
            .get(&target)
            .is_some_and(|m| m.indirect && m.body.zone == *members.my_zone());
        for helper in helpers.iter().chain(&further) {
            self.cx.io.counters.indirect_probes += 1;
            // Late enough for the helper to try, early enough for its nack to arrive (Lifeguard:
            // 80 %).
            let path = timeouts::path_bound(&self.cx, helper);
            let nack = wait.saturating_sub(path).max(wait / 2) * 4 / 5;
            let nack_ms = u32::try_from(nack.as_millis()).unwrap_or(u32::MAX);
            let mut packet = Packet::new();
            packet.push(
                kind::PING_REQ,
                &PingReq {
                    seq,
                    target: target.clone(),
                    nack_ms,
                },
            );
            if needs_help {
                packet.push_raw(kind::NEEDS_HELP, &[]);
            }
            self.cx.send(helper, packet);
        }
        if let Some(probe) = self.swim.prober.probes.get_mut(&seq) {
            probe.helpers = helpers.into_iter().map(|helper| (helper, false)).collect();
            probe.further = further;
        }
    }

    /// Handles a forwarded ack: the target is alive, but the direct path failed.
    pub(in crate::proto) fn on_reached(&mut self, from: &NodeId, reached: Reached) {
        // Sequence numbers can be guessed, so only a chosen helper counts.
        let was_asked =
            |probe: &Probe| probe.helpers.contains_key(from) || probe.further.contains(from);
        if !self
            .swim
            .prober
            .probes
            .get(&reached.seq)
            .is_some_and(was_asked)
        {
            let was_awaited = self.swim.indirect.add_helper(from, reached.seq);
            if !was_awaited {
                self.cx.io.counters.answers_ignored += 1;
            }
            return;
        }
        if let Some(probe) = self.swim.prober.take(&mut self.cx.io, reached.seq) {
            self.swim.disprove_refusal(&mut self.cx, &probe.target);
            probe.report(&mut self.cx, ProbeOutcome::Reached);
            self.swim.timeouts.awareness.improve();
            self.swim.plan_dial(&mut self.cx, &probe.target);
            if probe.is_merely_slow {
                return;
            }
            // On a connection, one missed ping is more likely a lost packet.
            let member = self.cx.members.get(&probe.target);
            if member.is_some_and(|member| member.is_live() && (!member.linked || member.missed)) {
                let others = probe
                    .helpers
                    .into_keys()
                    .chain(probe.further)
                    .filter(|other| other != from);
                self.note_path(&probe.target, from, reached.seq, others.collect());
            }
            self.check_connection(&probe.target);
        }
    }

    /// Pings a target on behalf of a peer.
    pub(in crate::proto) fn on_ping_req(&mut self, from: &NodeId, request: &PingReq) {
        let now = self.cx.now;
        if !self.swim.report_limit.take(from, now.time) {
            // A peer over its rate limit does not even get a nack.
            self.cx.io.counters.helps_refused += 1;
            return;
        }
        if request.target == self.me
            || !self.cx.members.is_live(&request.target)
            || !self.swim.prober.can_help()
        {
            self.cx.io.counters.helps_refused += 1;
            self.cx
                .send_part(from, kind::NACK, &Nack { seq: request.seq });
            return;
        }
        let why = PingPurpose::Help {
            asker: from.clone(),
            seq: request.seq,
        };
        let seq = self.ping(&request.target, why, None);
        let nack =
            Duration::from_millis(request.nack_ms.into()).min(self.cx.config.ping_timeout * 2);
        self.cx.io.timers.set(Timer::HelpNack(seq), now.time + nack);
        self.cx.io.timers.set(
            Timer::HelpEnd(seq),
            now.time + self.cx.config.ping_timeout * 2,
        );
    }
}
