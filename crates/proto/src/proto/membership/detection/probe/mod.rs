//! The probe cycle (SWIM §3.1, Lifeguard): a direct ping, then indirect pings, then an accusation.
//!
//! `timing` times the probes. `ping` and `indirect_ping` handle their messages, which carry
//! `digests`.

mod digests;
mod indirect_ping;
mod ping;
pub(in crate::proto::membership) mod timing;

use std::time::Duration;

use super::{grace::LatePing, zones::RemoteProbeSlot};
use crate::proto::{Context, Io, Output, PathReports, Protocol, Time, Timer};
use crate::wire::{Ping, kind};
use crate::{NodeId, types::node::ProbeOutcome, util::small_map::SmallMap};

/// The time after which an unanswered ping is forgotten, which bounds their number. Pings that
/// decide anything end sooner.
const PING_TTL: Duration = Duration::from_secs(60);

/// Pings and probes in flight, by sequence number. Invariant: each probe has a `Timer::ProbeEnd`.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Prober {
    last_seq: u64,
    pings: SmallMap<u64, PendingPing>,
    probes: SmallMap<u64, Probe>,
}

#[derive(Clone, Debug)]
struct Probe {
    seq: u64,
    target: NodeId,
    started_at: Time,
    /// The helpers of the indirect ping, and whether each has sent a nack.
    helpers: SmallMap<NodeId, bool>,
    /// Further members that got the request, in search of one that reaches the target.
    extra_helpers: Vec<NodeId>,
    /// The transport has shown that the direct path works, although the ack is late.
    is_merely_slow: bool,
}

#[derive(Clone, Debug)]
struct PendingPing {
    to: NodeId,
    sent_at: Time,
    /// The ack's delay is a round trip: the ping needed no handshake, and was not repeated (Karn's
    /// rule).
    is_timed: bool,
    purpose: PingPurpose,
}

#[derive(Clone, Debug)]
pub(in crate::proto) enum PingPurpose {
    Probe,
    /// An indirect ping, with the requester's sequence number.
    Indirect {
        requester: NodeId,
        seq: u64,
    },
    /// A peer requested confirmation of a suspicion.
    Solicited,
    /// A ping that elicits a sign of life. A missing ack has no consequence.
    Liveness,
    /// A ping to the suspect of a last check.
    CheckSuspect,
    /// A ping to the control group of this suspect's last check.
    CheckControl(NodeId),
    /// A ping to another member of this suspect's remote zone.
    CheckZonePeer(NodeId),
}

impl Prober {
    pub(in crate::proto) fn is_probing(&self, id: &NodeId) -> bool {
        self.probes.values().any(|probe| probe.target == *id)
    }

    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        let is_recent = |ping: &PendingPing| now.since(ping.sent_at) < PING_TTL;
        self.pings.retain(|_, ping| is_recent(ping));
    }

    pub(super) fn cancel_check_pings(&mut self, suspect: &NodeId) {
        self.pings.retain(|_, ping| match &ping.purpose {
            PingPurpose::CheckSuspect => ping.to != *suspect,
            PingPurpose::CheckControl(id) | PingPurpose::CheckZonePeer(id) => id != suspect,
            _ => true,
        });
    }

    /// Cancels probes and solicited pings whose result would be stale, as after the target's new
    /// claim or death.
    pub(in crate::proto) fn cancel_probes_of(&mut self, io: &mut Io, id: &NodeId) {
        self.cancel_probes(io, |target| target == id);
    }

    pub(super) fn cancel_probe(&mut self, io: &mut Io, seq: u64) {
        self.take(io, seq);
    }

    fn cancel_probes(&mut self, io: &mut Io, is_affected: impl Fn(&NodeId) -> bool) {
        let probe_seqs = self
            .probes
            .values()
            .filter(|probe| is_affected(&probe.target))
            .map(|probe| probe.seq);
        let solicited_seqs = self
            .pings
            .iter()
            .filter(|(_, ping)| ping.is_solicited() && is_affected(&ping.to))
            .map(|(seq, _)| *seq);
        let seqs: Vec<_> = probe_seqs.chain(solicited_seqs).collect();

        for seq in seqs {
            io.timers.clear(&Timer::SolicitEnd(seq));
            self.take(io, seq);
        }
    }

    fn take(&mut self, io: &mut Io, seq: u64) -> Option<Probe> {
        io.timers.clear(&Timer::ProbeDirect(seq));
        io.timers.clear(&Timer::ProbeEnd(seq));

        self.pings.remove(&seq);
        self.probes.remove(&seq)
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(in crate::proto) fn running_probes(&self) -> impl ExactSizeIterator<Item = &u64> {
        self.probes.keys()
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(in crate::proto) fn pending_pings(
        &self,
    ) -> impl ExactSizeIterator<Item = &u64> + DoubleEndedIterator {
        self.pings.keys()
    }
}

impl PingPurpose {
    fn is_indirect(&self) -> bool {
        matches!(self, Self::Indirect { .. })
    }
}

impl PendingPing {
    fn is_solicited(&self) -> bool {
        matches!(self.purpose, PingPurpose::Solicited)
    }
}

impl Probe {
    fn has_helper(&self, id: &NodeId) -> bool {
        self.helpers.contains_key(id) || self.extra_helpers.contains(id)
    }

    fn missed_nacks(&self) -> usize {
        let nacks = self.helpers.values();
        nacks.filter(|has_nacked| !**has_nacked).count()
    }

    /// Counts the outcome, and reports it to the member table and the host.
    fn report(&self, cx: &mut Context, outcome: ProbeOutcome) {
        match outcome {
            ProbeOutcome::Answered => {}
            ProbeOutcome::Reached => cx.io.counters.probes_saved += 1,
            ProbeOutcome::Void => cx.io.counters.probes_void += 1,
            ProbeOutcome::Failed => cx.io.counters.probes_failed += 1,
        }

        cx.members.update_local(&self.target, |member| {
            member.details_mut().last_probe = Some((outcome, cx.now.wall_ms));
        });

        let peer = self.target.clone();
        let elapsed = cx.now.time.since(self.started_at);
        cx.io.outputs.push_back(Output::Probed {
            peer,
            probe: self.seq,
            elapsed,
            outcome,
        });
    }
}

impl Protocol {
    pub(in crate::proto) fn begin_period(&mut self) {
        let slots = &mut self.swim.probe_slots;
        slots.schedule_next_period(&mut self.cx, &self.swim.timeouts);

        self.correct_epoch_if_alone();
        self.raise_deferred_epoch();

        let local_target = self.swim.probe_slots.target(&mut self.cx);
        let remote_target = remote_target(&mut self.cx);
        // A probe of an unreachable zone detects nothing, so another member is probed too.
        let substitute = match &local_target {
            Some(target) => self.swim.lost_zones.pick_substitute(&mut self.cx, target),
            None => None,
        };

        let targets = [local_target, substitute, remote_target];
        for target in targets.into_iter().flatten() {
            let swim = &self.swim;
            if !swim.should_wait_for_dial(&self.cx, &self.sync_state, &target) {
                self.begin_probe(&target);
            }
        }
    }

    /// Probes a member immediately, unless it is being probed.
    pub(in crate::proto) fn probe_now(&mut self, id: &NodeId) {
        if self.swim.prober.is_probing(id) || self.swim.leave.has_started() {
            return;
        }

        if *id != self.me && self.cx.members.is_live(id) {
            self.begin_probe(id);
        }
    }

    pub(super) fn begin_probe(&mut self, target: &NodeId) -> u64 {
        let now = self.cx.now;
        self.cx.io.counters.probes += 1;
        let (direct_timeout, total_timeout) = self.swim.timeouts.for_probe(&self.cx, target);

        let seq = self.ping(target, PingPurpose::Probe, None);
        let probe = Probe {
            seq,
            target: target.clone(),
            started_at: now.time,
            helpers: SmallMap::new(),
            extra_helpers: Vec::new(),
            is_merely_slow: false,
        };
        self.swim.prober.probes.insert(seq, probe);

        let timers = &mut self.cx.io.timers;
        timers.set(Timer::ProbeDirect(seq), now.time + direct_timeout);
        timers.set(Timer::ProbeEnd(seq), now.time + total_timeout);
        seq
    }

    /// Ends a probe that got no ack, directly or indirectly.
    pub(in crate::proto) fn end_probe(&mut self, seq: u64, paths: PathReports<'_>) {
        let was_extended = self.extend_probe(seq, paths);
        if was_extended {
            return;
        }

        let Some(probe) = self.swim.prober.take(&mut self.cx.io, seq) else {
            return;
        };
        let target = &probe.target;

        if self.swim.port_checks.is_waiting_for_pings(target, seq) {
            // All members run this probe concurrently, so an accusation from each would flood the
            // cluster.
            probe.report(&mut self.cx, ProbeOutcome::Failed);
            self.on_port_pings_failed(target, &probe.helpers);
            return;
        }

        // If a message from the target arrived during the probe, only the ack was lost.
        let member = self.cx.members.get(target);
        if member.is_none_or(|member| member.last_heard <= Some(probe.started_at)) {
            self.cx.redial(target);
            self.swim.schedule_redial(&mut self.cx, target);
        }

        let has_received_nothing = self.swim.isolation.last_heard() <= probe.started_at;
        if !probe.helpers.is_empty() && has_received_nothing {
            let Some(disconnection) = self.swim.isolation.disconnection_by_silence(&self.cx) else {
                // The problem is probably local.
                probe.report(&mut self.cx, ProbeOutcome::Void);
                self.swim.timeouts.awareness.degrade(1);
                return;
            };

            if !self.is_isolated() {
                self.set_isolated(Some(disconnection));
            }
        }

        probe.report(&mut self.cx, ProbeOutcome::Failed);
        self.swim.indirect_paths.end(&mut self.cx.members, target);

        let excused_until = self.swim.lost_zones.excused_until(&self.cx, target);
        if excused_until.is_some_and(|deadline| self.cx.now.time < deadline) {
            self.suspect_for_zone(target);
            return;
        }

        // Lifeguard counts each missing nack as a sign of a local problem. Without helpers, the
        // failed probe counts as one.
        let penalty = if probe.helpers.is_empty() {
            1
        } else {
            u32::try_from(probe.missed_nacks()).unwrap_or(1)
        };
        self.swim.timeouts.awareness.degrade(penalty);

        let cause = format!(
            "no answer to a ping and {} indirect pings",
            probe.helpers.len()
        );
        self.accuse(target, &cause);
    }

    /// Repeats the ping of a probe that is too recent for an accusation, or whose target has a
    /// grace period. Returns whether it did.
    fn extend_probe(&mut self, seq: u64, paths: PathReports<'_>) -> bool {
        let Some(probe) = self.swim.prober.probes.get(&seq) else {
            return false;
        };

        // The short timeouts apply only while the paths are as quick as when they were measured. If
        // most nacks are missing, they and the ack may be waiting in a queue.
        let may_be_queued = 2 * probe.missed_nacks() > probe.helpers.len();
        let timeouts = &self.swim.timeouts;
        let timeout = timeouts.before_accusation(&self.cx, may_be_queued);

        let late_ping = LatePing::new(probe.started_at, &self.cx);
        let grace_end = late_ping.grant_grace(&mut self.cx, &probe.target, paths(&probe.target));
        let deadline = grace_end.unwrap_or(probe.started_at + timeout);
        if deadline <= self.cx.now.time {
            return false;
        }

        let port_checks = &self.swim.port_checks;
        if port_checks.is_waiting_for_pings(&probe.target, seq) {
            return false;
        }

        if let Some(ping) = self.swim.prober.pings.get_mut(&seq) {
            ping.is_timed = false;
        }
        let digests = self.digests(&probe.target);
        let ping = Ping { seq, digests };
        self.cx.send_part(&probe.target, kind::PING, &ping);

        let check_again_at = deadline.min(self.cx.now.time + self.cx.config.ping_timeout);
        self.cx.io.timers.set(Timer::ProbeEnd(seq), check_again_at);
        true
    }

    /// Discards the probes and checks that ran while this process was paused, and extends
    /// suspicions by the pause.
    pub(in crate::proto) fn on_late_wakeup(&mut self, lateness: Duration) {
        let now = self.cx.now;
        let swim = &mut self.swim;
        let io = &mut self.cx.io;

        io.counters.late_wakeups += 1;
        swim.timeouts.awareness.on_late_wakeup();

        // The silence during the pause is no sign of isolation.
        let last_heard = swim.isolation.last_heard().max(now.time);
        swim.isolation.set_last_heard(last_heard);

        let restart_at = now.time + self.cx.config.ping_interval;
        swim.prober.cancel_probes(io, |_| true);
        swim.last_checks.postpone(io, &mut swim.prober, restart_at);

        io.timers.postpone(lateness, |timer| {
            matches!(timer, Timer::Suspicion(_) | Timer::EarlyCheck(_))
        });
    }
}

/// The member of another zone to probe in the current period, if any.
fn remote_target(cx: &mut Context) -> Option<NodeId> {
    let period = timing::period(cx);
    let slot = RemoteProbeSlot::for_period(&mut cx.members, period)?;

    if cx.is_meshed() {
        slot.target_in_mesh(&mut cx.members)
    } else {
        slot.target_among(cx.remote_partners())
    }
}
