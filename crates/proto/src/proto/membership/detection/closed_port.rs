//! Detects a killed process early. Its host refuses packets to its port, while the host of a paused
//! process stays silent.
//!
//! ICMP is not authenticated, so a refusal only starts a check. The member is declared dead if it
//! then answers neither direct nor indirect pings while a helper does answer, and no process has
//! opened the port again. Each node checks for itself. A check that ends in any other way leaves
//! the member to `suspicion`.

use std::time::Duration;

use super::{lost_zones::LostZones, suspicion};
use crate::proto::membership::Swim;
use crate::proto::membership::table::{members::PortTrust, rate_limit::RateLimit};
use crate::proto::{Context, Io, Member, Members, Now, Output, Protocol, Time, Timer};
use crate::wire::{Packet, Solicit, kind};
use crate::{NodeId, NodeStatus, util::small_map::SmallMap};

/// The time that a restarting process has to open the port again. No kill is detected sooner.
const REOPEN_TIMEOUT: Duration = Duration::from_millis(150);
/// How long the member stays suspect after the pings, in case an ack is late. The delay adds to the
/// time of detection.
const LATE_ACK_DELAY: Duration = Duration::from_millis(25);
/// The delay if fewer than two helpers tried, whose silence is weaker evidence.
const FEW_HELPERS_LATE_ACK_DELAY: Duration = Duration::from_millis(250);
/// The shortest wait for the answer to a port probe, so that scheduling delay does not use up the
/// attempts.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// The wait for the first pings, in multiples of the path's shortest round trip. An indirect ping
/// takes about two.
const PING_ROUND_TRIPS: u32 = 8;
/// The maximum number of attempts at a stage that ends without a result. It bounds the packets of a
/// check.
const ATTEMPTS_MAX: u32 = 3;
/// Linux sends 50 ICMP errors in a burst and then one per millisecond, so further members spread
/// their probes out.
const ICMP_BURST: usize = 32;
const ICMP_INTERVAL: Duration = Duration::from_millis(1);
/// The maximum rate of checks per second for each `PortProbeReason`. It bounds the sockets and
/// pings that a malicious peer or an overload can cause.
const CHECK_RATE: u32 = 2;
/// The burst of checks for each `PortProbeReason`. If more processes are killed together, the rest
/// are left to `suspicion`.
const CHECK_BURST: u32 = 16;

/// The reason for probing a port. Each has its own budget, so that neither overload nor a malicious
/// peer exhausts the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::proto) enum PortProbeReason {
    /// The member missed a direct ping.
    MissedPing,
    /// The member did not acknowledge a hand-off (a broadcast for it to relay). A host sends each
    /// peer a burst of only six ICMP errors, which retries would use up before the next ping.
    MissedHandoff,
    /// A peer reported that the port is closed.
    Report,
}

/// The running checks. Invariant: each has a `Timer::PortCheck`.
#[derive(Clone, Debug)]
pub(in crate::proto) struct PortChecks {
    running: SmallMap<NodeId, PortCheck>,
    /// One budget for each `PortProbeReason`.
    budgets: [RateLimit; 3],
    last_probe_number: u64,
}

#[derive(Clone, Copy, Debug)]
struct PortCheck {
    stage: Stage,
    attempts: u32,
    /// The number that a port probe's answer must carry.
    probe_number: u64,
    refused_at: Option<Time>,
    /// A peer has already reported that the port is closed.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    FirstProbe,
    /// Direct and indirect pings, with this sequence number.
    Pings(u64),
    /// The pings failed, so the member is suspect.
    LateAckWait,
    /// Only an open port counts here: the host's ICMP budget may be spent.
    LastProbe,
}

impl PortChecks {
    pub(in crate::proto) fn new() -> Self {
        let budgets = std::array::from_fn(|_| RateLimit::new(CHECK_RATE, CHECK_BURST));
        Self {
            running: SmallMap::new(),
            budgets,
            last_probe_number: 0,
        }
    }

    pub(super) fn next_probe_number(&mut self) -> u64 {
        self.last_probe_number += 1;
        self.last_probe_number
    }

    pub(super) fn is_waiting_for_pings(&self, id: &NodeId, seq: u64) -> bool {
        let check = self.running.get(id);
        check.is_some_and(|check| check.stage == Stage::Pings(seq))
    }

    /// Whether a member's port has refused this node, and the member has then failed its pings.
    pub(in crate::proto) fn has_proved_closed(&self, id: &NodeId) -> bool {
        let check = self.running.get(id);
        check.is_some_and(|check| matches!(check.stage, Stage::LateAckWait | Stage::LastProbe))
    }

    /// Starts a check, if the budget for its reason allows.
    fn begin(&mut self, cx: &mut Context, id: &NodeId, reason: PortProbeReason) {
        let budget = &mut self.budgets[reason as usize];
        let has_budget = budget.take(&cx.members.me().body.node_id, cx.now.time);
        if !has_budget {
            return;
        }

        let probe_number = self.next_probe_number();
        let is_reported = reason == PortProbeReason::Report;
        let check = PortCheck {
            stage: Stage::FirstProbe,
            attempts: 0,
            probe_number,
            refused_at: None,
            is_reported,
        };

        // A report makes all members probe the port, which can exceed the host's ICMP burst.
        let excess_probers = if is_reported {
            cx.members.live_count().saturating_sub(ICMP_BURST)
        } else {
            0
        };
        let max_delay = ICMP_INTERVAL * u32::try_from(excess_probers).unwrap_or(u32::MAX);
        let delay = cx.io.jitter(max_delay);
        self.continue_at(&mut cx.io, id, check, cx.now.time + delay);
    }

    fn continue_at(&mut self, io: &mut Io, id: &NodeId, check: PortCheck, deadline: Time) {
        self.running.insert(id.clone(), check);
        io.timers.set(Timer::PortCheck(id.clone()), deadline);
    }
}

impl Swim {
    /// Handles a sign of life, which proves an earlier refusal false.
    pub(in crate::proto) fn disprove_refusal(&mut self, cx: &mut Context, id: &NodeId) {
        let check = self.port_checks.running.get(id);
        if check.is_some_and(|check| check.refused_at.is_some()) {
            self.distrust_port(cx, id);
        }
    }

    /// Ignores refusals at a member's address until it restarts or moves.
    pub(in crate::proto) fn distrust_port(&mut self, cx: &mut Context, id: &NodeId) {
        cx.members.update_local(id, |member| {
            member.port_trust = PortTrust::Unreliable;
        });
        self.end_port_check(cx, id);
    }

    /// Ends the check of a member's port, and cancels its pings.
    pub(in crate::proto) fn end_port_check(&mut self, cx: &mut Context, id: &NodeId) {
        cx.io.timers.clear(&Timer::PortCheck(id.clone()));

        let Some(check) = self.port_checks.running.remove(id) else {
            return;
        };
        if let Stage::Pings(seq) = check.stage {
            self.prober.cancel_probe(&mut cx.io, seq);
        }
    }
}

impl Protocol {
    /// Starts to check a member's port, if a refusal would mean anything.
    pub(in crate::proto) fn check_port(&mut self, id: &NodeId, reason: PortProbeReason) {
        let is_reported = reason == PortProbeReason::Report;
        if let Some(check) = self.swim.port_checks.running.get_mut(id) {
            check.is_reported |= is_reported;
            return;
        }

        // For an untested port, this node relies on the reporter's test.
        let member = self.cx.members.get(id);
        let is_tested = member.is_some_and(|member| member.port_trust == PortTrust::Reliable);
        if (is_tested || is_reported) && self.may_check_port(id) {
            self.swim.port_checks.begin(&mut self.cx, id, reason);
        }
    }

    fn may_check_port(&self, id: &NodeId) -> bool {
        !self.swim.leave.has_started() && is_refusal_evidence(&self.cx, &self.swim.lost_zones, id)
    }

    /// Handles a peer's report of a closed port.
    pub(in crate::proto) fn on_port_closed(&mut self, from: &NodeId, report: &Solicit) {
        let member = self.cx.members.get(&report.node_id);
        if member.is_none_or(|member| member.body.epoch != report.epoch) {
            return;
        }

        let is_allowed = self.swim.report_limit.take(from, self.cx.now.time);
        if is_allowed {
            self.check_port(&report.node_id, PortProbeReason::Report);
        }
    }

    /// Handles the answer to an `Output::ProbePort`: from a QUIC endpoint if `is_open`, else the
    /// host's refusal.
    pub fn handle_port(&mut self, id: &NodeId, probe_number: u64, is_open: bool, now: Now) {
        self.enter(now);

        let check = self.swim.port_checks.running.get_mut(id);
        let Some(check) = check.filter(|check| check.probe_number == probe_number) else {
            let was_test = self.swim.port_tests.end(&mut self.cx, probe_number);
            if was_test {
                self.cx.on_port_test_result(id, is_open);
            }
            return;
        };

        if is_open {
            self.swim.end_port_check(&mut self.cx, id);
            return;
        }

        match check.stage {
            Stage::FirstProbe => {
                // `continue_port_check` sends the pings, and replaces this sequence number.
                check.stage = Stage::Pings(0);
                check.attempts = 0;
                check.refused_at = Some(now.time);

                if !check.is_reported
                    && let Some(member) = self.cx.members.get(id)
                {
                    let report = member.solicitation();
                    let is_urgent = true;
                    self.spread(Packet::with_part(kind::PORT_CLOSED, &report), is_urgent);
                }

                self.continue_port_check(id);
            }
            Stage::LastProbe => self.continue_port_check(id),
            Stage::Pings(_) | Stage::LateAckWait => {}
        }
    }

    /// Runs the next step of a check.
    pub(in crate::proto) fn continue_port_check(&mut self, id: &NodeId) {
        let Some(mut check) = self.swim.port_checks.running.get(id).copied() else {
            return;
        };
        if check.attempts >= ATTEMPTS_MAX || !self.may_check_port(id) {
            self.swim.end_port_check(&mut self.cx, id);
            return;
        }
        let Some(member) = self.cx.members.get(id) else {
            return;
        };

        check.attempts += 1;

        let is_measured = !self.cx.needs_handshake(member);
        let min_rtt = if is_measured {
            member.rtt().map(|rtt| rtt.min)
        } else {
            zone_round_trip(&self.cx.members, member)
        };

        // The path to an unconnected member is not measured, so the round trip to its zone limits
        // the wait.
        let mut timeout = self.swim.timeouts.for_ack(&self.cx, id);
        if !is_measured && let Some(zone_rtt) = min_rtt {
            timeout = timeout.min(zone_rtt * PING_ROUND_TRIPS);
        }
        timeout = timeout.max(ANSWER_TIMEOUT_MIN);

        // Each attempt waits longer.
        let mut deadline = self.cx.now.time + timeout * check.attempts;

        match check.stage {
            Stage::FirstProbe => probe_port(&mut self.cx, id, check.probe_number),
            Stage::Pings(_) => {
                let seq = self.send_port_check_pings(id, min_rtt, check.attempts);
                check.stage = Stage::Pings(seq);

                let probe_end = self.cx.io.timers.deadline(&Timer::ProbeEnd(seq));
                deadline = probe_end.unwrap_or(self.cx.now.time);
            }
            Stage::LateAckWait => {
                check.stage = Stage::LastProbe;
                check.probe_number = self.swim.port_checks.next_probe_number();
                probe_port(&mut self.cx, id, check.probe_number);
            }
            Stage::LastProbe => {
                self.declare_killed(id, check);
                return;
            }
        }

        let checks = &mut self.swim.port_checks;
        checks.continue_at(&mut self.cx.io, id, check, deadline);
    }

    /// Sends direct and indirect pings concurrently, and returns the probe's sequence number.
    fn send_port_check_pings(
        &mut self,
        id: &NodeId,
        min_rtt: Option<Duration>,
        attempt: u32,
    ) -> u64 {
        // A brief overload inflates a rarely used path's smoothed round trip for minutes.
        let max_timeout = match min_rtt {
            Some(min_rtt) if attempt < ATTEMPTS_MAX => {
                let timeout = (min_rtt * PING_ROUND_TRIPS).max(REOPEN_TIMEOUT);
                Some(timeout * attempt)
            }
            _ => None,
        };

        // Ping twice, because one lost packet must not decide.
        let seq = self.begin_probe(id);
        self.send_liveness_ping(id);

        // The indirect pings do not wait for the direct ping's timeout.
        self.cx.io.timers.clear(&Timer::ProbeDirect(seq));
        self.request_indirect_pings(seq, max_timeout);

        seq
    }

    /// Handles the failure of a check's pings, given the helpers and whether each sent a nack.
    ///
    /// The check proceeds only after a nack, which may have to come from the member's zone: see
    /// `has_conclusive_nack`. Without one, a firewall may be refusing this node's packets to the
    /// helpers too.
    pub(super) fn on_port_pings_failed(&mut self, id: &NodeId, helpers: &SmallMap<NodeId, bool>) {
        let Some(member) = self.cx.members.get(id) else {
            return;
        };
        let Some(check) = self.swim.port_checks.running.get(id) else {
            return;
        };

        let is_only_peer = self.cx.members.live_count() == 2;
        if !is_only_peer && !has_conclusive_nack(&self.cx.members, member, helpers) {
            return;
        }

        let late_ack_delay = if helpers.len() > 1 {
            LATE_ACK_DELAY
        } else {
            FEW_HELPERS_LATE_ACK_DELAY
        };
        let mut deadline = self.cx.now.time + late_ack_delay;
        if let Some(refused_at) = check.refused_at {
            deadline = deadline.max(refused_at + REOPEN_TIMEOUT);
        }

        let check = PortCheck {
            stage: Stage::LateAckWait,
            attempts: 0,
            ..*check
        };
        let checks = &mut self.swim.port_checks;
        checks.continue_at(&mut self.cx.io, id, check, deadline);

        let is_dead = false;
        if let Some(accusation) = self.cx.members.accusation(id, is_dead) {
            self.suspect(&accusation, "its port is closed");

            // The accusation confirms peers' suspicions, in case the check ends without a death.
            self.swim.piggyback_accusation(&self.cx, &accusation);
        }
    }

    fn declare_killed(&mut self, id: &NodeId, check: PortCheck) {
        if !self.cx.members.has_status(id, NodeStatus::Suspect) {
            self.swim.end_port_check(&mut self.cx, id);
            return;
        }

        // The death comes first, since it records the check's result.
        self.set_dead(id, "its port is closed, and there was no answer to pings");
        self.swim.end_port_check(&mut self.cx, id);

        // Peers without evidence of their own check a reported death for only one ping timeout. An
        // earlier report would let one deceived node make them all mistake a pause for a death.
        let ping_timeout = self.cx.config.ping_timeout;
        let live_count = self.cx.members.live_count();
        let suspicion_timeout = suspicion::min_timeout(&self.cx.config, live_count);
        let mut delay = suspicion_timeout.saturating_sub(ping_timeout);
        if check.is_reported {
            // The first reporter goes first, so that its report can cancel this one.
            let reporter_head_start = ping_timeout / 4;
            delay += reporter_head_start + self.cx.io.jitter(ping_timeout);
        }

        let timer = Timer::ReportDeath(id.clone());
        self.cx.io.timers.set(timer, self.cx.now.time + delay);
    }

    /// Spreads a death that a port check detected, unless the member is back. A peer's report
    /// cancels the timer.
    pub(in crate::proto) fn report_death(&mut self, id: &NodeId) {
        if !self.cx.members.has_status(id, NodeStatus::Dead) {
            return;
        }

        let is_dead = true;
        if let Some(accusation) = self.cx.members.accusation(id, is_dead) {
            let is_urgent = false;
            self.spread(Packet::with_part(kind::ACCUSATION, &accusation), is_urgent);
            self.swim.piggyback_accusation(&self.cx, &accusation);
        }
    }
}

pub(super) fn probe_port(cx: &mut Context, id: &NodeId, probe: u64) {
    if let Some(member) = cx.members.get(id) {
        cx.io.outputs.push_back(Output::ProbePort {
            member: id.clone(),
            address: member.body.address,
            probe,
        });
    }
}

/// Whether a refusal at a member's port would be evidence of its death.
fn is_refusal_evidence(cx: &Context, lost_zones: &LostZones, id: &NodeId) -> bool {
    if !cx.config.port_probes || *id == cx.config.node_id {
        return false;
    }
    let Some(member) = cx.members.get(id) else {
        return false;
    };

    let is_port_trusted = member.port_trust != PortTrust::Unreliable;
    member.is_live() && is_port_trusted && !lost_zones.contains(&member.body.zone)
}

/// Whether a helper has sent a nack. If the member is in a remote zone that has other live members,
/// only a nack from that zone counts.
fn has_conclusive_nack(
    members: &Members,
    member: &Member,
    helpers: &SmallMap<NodeId, bool>,
) -> bool {
    let is_remote = member.body.zone != *members.my_zone();
    let mut live_peers = members.others().filter(|(_, peer)| peer.is_live());
    let needs_nack_from_zone =
        is_remote && live_peers.any(|(id, _)| members.is_zone_peer(id, member));

    helpers
        .iter()
        .filter(|(_, has_nacked)| **has_nacked)
        .any(|(helper, _)| !needs_nack_from_zone || members.is_zone_peer(helper, member))
}

/// The median of the shortest round trips to a member's zone. It is the estimate for a member
/// outside the overlay.
fn zone_round_trip(members: &Members, member: &Member) -> Option<Duration> {
    let mut round_trips: Vec<_> = members
        .others()
        .filter(|(_, other)| other.body.zone == member.body.zone)
        .filter_map(|(_, other)| other.rtt())
        .map(|rtt| rtt.min)
        .collect();

    round_trips.sort_unstable();
    round_trips.get(round_trips.len() / 2).copied()
}
