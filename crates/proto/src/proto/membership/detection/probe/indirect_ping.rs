//! Indirect pings (SWIM §3.1) with Lifeguard's nacks, for both the prober and its helpers.

use std::time::Duration;

use super::{PingPurpose, Prober};
use crate::proto::membership::{
    detection::{closed_port::PortProbeReason, grace},
    timeouts,
};
use crate::proto::{Context, Io, Member, PathReports, Protocol, Timer};
use crate::wire::{Nack, Packet, PingReq, Reached, kind};
use crate::{NodeId, types::node::ProbeOutcome};

/// The maximum number of indirect pings in flight on behalf of peers. It bounds the memory that
/// they can use.
const INDIRECT_PINGS_MAX: usize = 1_024;

impl Prober {
    /// Records whether the path of a probe works, now that its direct ack is late.
    pub(in crate::proto) fn evaluate_path(
        &mut self,
        cx: &Context,
        seq: u64,
        paths: PathReports<'_>,
    ) {
        if let Some(probe) = self.probes.get_mut(&seq)
            && let Some(path) = paths(&probe.target)
        {
            let elapsed = cx.now.time.since(probe.started_at);
            probe.is_merely_slow = grace::is_merely_slow(path, elapsed);
        }
    }

    pub(in crate::proto) fn on_nack(&mut self, io: &mut Io, from: &NodeId, nack: Nack) {
        let Some(probe) = self.probes.get_mut(&nack.seq) else {
            io.counters.answers_ignored += 1;
            return;
        };

        if let Some(has_nacked) = probe.helpers.get_mut(from) {
            *has_nacked = true;
        } else if !probe.extra_helpers.contains(from) {
            io.counters.answers_ignored += 1;
        }
    }

    pub(in crate::proto) fn send_nack(&self, cx: &mut Context, ping_seq: u64) {
        if let Some(ping) = self.pings.get(&ping_seq)
            && let PingPurpose::Indirect { requester, seq } = &ping.purpose
        {
            cx.send_part(requester, kind::NACK, &Nack { seq: *seq });
        }
    }

    pub(in crate::proto) fn end_indirect_ping(&mut self, ping_seq: u64) {
        self.pings.remove(&ping_seq);
    }

    /// Whether this node has capacity for another indirect ping.
    fn can_help(&self) -> bool {
        let purposes = self.pings.values().map(|ping| &ping.purpose);
        let indirect_pings = purposes.filter(|purpose| purpose.is_indirect());
        indirect_pings.count() < INDIRECT_PINGS_MAX
    }
}

impl Protocol {
    /// Requests that helpers ping a probe's target, and gives them at most `max_timeout`.
    pub(in crate::proto) fn request_indirect_pings(
        &mut self,
        seq: u64,
        max_timeout: Option<Duration>,
    ) {
        let Some(probe) = self.swim.prober.probes.get(&seq) else {
            return;
        };
        let target = probe.target.clone();

        self.check_port(&target, PortProbeReason::MissedPing);

        let (helpers, extra_helpers) = self.swim.choose_helpers(&mut self.cx, &target);
        if helpers.is_empty() {
            return; // no helpers: the direct ping gets the full timeout
        }

        let timeouts = &self.swim.timeouts;
        let mut timeout = timeouts.for_indirect_ack(&self.cx, &helpers, &target);
        if let Some(max_timeout) = max_timeout {
            timeout = timeout.min(max_timeout);
        }

        let deadline = self.cx.now.time + timeout;
        let timers = &mut self.cx.io.timers;
        timers.set_at_latest(Timer::ProbeEnd(seq), deadline);

        // `NEEDS_HELP` informs the helpers that this node cannot reach a member of its own zone
        // directly.
        let members = &self.cx.members;
        let needs_forwarding = members
            .get(&target)
            .is_some_and(|member| member.is_indirect && member.body.zone == *members.my_zone());

        for helper in helpers.iter().chain(&extra_helpers) {
            self.cx.io.counters.indirect_probes += 1;

            let request = PingReq {
                seq,
                target: target.clone(),
                nack_ms: nack_delay_ms(&self.cx, helper, timeout),
            };
            let mut packet = Packet::new();
            packet.push(kind::PING_REQ, &request);
            if needs_forwarding {
                packet.push_raw(kind::NEEDS_HELP, &[]);
            }
            self.cx.send(helper, packet);
        }

        if let Some(probe) = self.swim.prober.probes.get_mut(&seq) {
            probe.helpers = helpers.into_iter().map(|helper| (helper, false)).collect();
            probe.extra_helpers = extra_helpers;
        }
    }

    /// Handles a forwarded ack: the target is alive, but the direct path failed.
    pub(in crate::proto) fn on_reached(&mut self, from: &NodeId, reached: Reached) {
        // Sequence numbers can be guessed, so only a chosen helper counts.
        let probe = self.swim.prober.probes.get(&reached.seq);
        if !probe.is_some_and(|probe| probe.has_helper(from)) {
            let was_pending = self.swim.indirect_paths.add_helper(from, reached.seq);
            if !was_pending {
                self.cx.io.counters.answers_ignored += 1;
            }
            return;
        }

        let Some(probe) = self.swim.prober.take(&mut self.cx.io, reached.seq) else {
            return;
        };

        self.swim.disprove_refusal(&mut self.cx, &probe.target);
        probe.report(&mut self.cx, ProbeOutcome::Reached);
        self.swim.timeouts.awareness.improve();
        self.swim.plan_dial(&mut self.cx, &probe.target);
        if probe.is_merely_slow {
            return;
        }

        let member = self.cx.members.get(&probe.target);
        if member.is_some_and(needs_indirect_path) {
            let all_helpers = probe.helpers.into_keys().chain(probe.extra_helpers);
            let pending_helpers = all_helpers.filter(|helper| helper != from).collect();
            self.record_path(&probe.target, from, reached.seq, pending_helpers);
        }

        self.check_connection(&probe.target);
    }

    /// Pings a target on behalf of a peer.
    pub(in crate::proto) fn on_ping_req(&mut self, from: &NodeId, request: &PingReq) {
        let now = self.cx.now;
        let is_allowed = self.swim.report_limit.take(from, now.time);
        if !is_allowed {
            // A peer over its rate limit does not even get a nack.
            self.cx.io.counters.helps_refused += 1;
            return;
        }

        let is_live_peer = request.target != self.me && self.cx.members.is_live(&request.target);
        if !is_live_peer || !self.swim.prober.can_help() {
            self.cx.io.counters.helps_refused += 1;
            let nack = Nack { seq: request.seq };
            self.cx.send_part(from, kind::NACK, &nack);
            return;
        }

        let purpose = PingPurpose::Indirect {
            requester: from.clone(),
            seq: request.seq,
        };
        let seq = self.ping(&request.target, purpose, None);

        let timeout = self.cx.config.ping_timeout * 2;
        let nack_delay = Duration::from_millis(request.nack_ms.into()).min(timeout);
        let timers = &mut self.cx.io.timers;
        timers.set(Timer::HelpNack(seq), now.time + nack_delay);
        timers.set(Timer::HelpEnd(seq), now.time + timeout);
    }
}

/// Whether a member that only a helper has reached should be reached through helpers from now on.
fn needs_indirect_path(member: &Member) -> bool {
    // On a connection, one missed ping is more likely a lost packet.
    member.is_live() && (!member.is_connected || member.missed_direct_ping)
}

/// The delay after which a helper sends its nack: late enough for the helper to try, and early
/// enough for the nack to arrive within `timeout` (Lifeguard: 80 %).
fn nack_delay_ms(cx: &Context, helper: &NodeId, timeout: Duration) -> u32 {
    let round_trip = timeouts::path_bound(cx, helper);
    let time_at_helper = timeout.saturating_sub(round_trip).max(timeout / 2);
    let delay = time_at_helper * 4 / 5; // 80 %
    u32::try_from(delay.as_millis()).unwrap_or(u32::MAX)
}
