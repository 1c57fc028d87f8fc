//! Detects a killed process early. Its host refuses packets to its port, while that of a paused
//! process stays silent.
//!
//! ICMP is not authenticated, so a refusal only starts a check. The member is declared dead if it
//! then answers neither direct nor indirect pings while a helper does answer, and no process has
//! opened the port again. Each node checks for itself. A check that ends in any other way leaves
//! the member to `suspicion`.

use std::time::Duration;

use super::{lost_zones::LostZones, probe::Prober, suspicion};
use crate::proto::membership::Swim;
use crate::proto::membership::table::{members::PortTrust, rate_limit::RateLimit};
use crate::proto::{Context, Io, Member, Members, Now, Output, Protocol, Time, Timer};
use crate::wire::{Packet, Solicit, kind};
use crate::{NodeId, NodeStatus, util::small_map::SmallMap};

/// The time that a restarting process has to open the port again. No kill is detected sooner.
const REOPEN: Duration = Duration::from_millis(150);
/// How long the member is suspect after the pings, in case an ack is late. It adds to the time of
/// detection.
const GRACE: Duration = Duration::from_millis(25);
/// The grace if under two helpers tried, whose silence is weaker evidence.
const GRACE_FEW_HELPERS: Duration = Duration::from_millis(250);
/// The shortest wait for the answer to a port probe, so that scheduling delay does not use up the
/// attempts.
const ANSWER_MIN: Duration = Duration::from_millis(50);
/// The wait for the first pings, in multiples of the path's shortest round trip. An indirect ping
/// takes about two.
const ROUND_TRIPS: u32 = 8;
/// Attempts at each stage that ends without a result. It bounds the packets of a check.
const TRIES: u32 = 3;
/// Linux sends 50 ICMP errors at once and then one per millisecond, so further members spread their
/// probes out.
const ICMP_BURST: usize = 32;
const ICMP_EVERY: Duration = Duration::from_millis(1);
/// Checks per second for each `PortCue`. It bounds the sockets and pings that a liar or an overload
/// can cause.
const CHECK_RATE: u32 = 2;
/// Checks at once for each `PortCue`. If more processes are killed together, the rest are left to
/// `suspicion`.
const CHECK_BURST: u32 = 16;

/// The reason for probing a port. Each has its own budget, so that neither overload nor a liar
/// exhausts the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::proto) enum PortCue {
    MissedPing,
    /// A host sends each peer only six ICMP errors at once, which retries would use up before the
    /// next ping.
    MissedHandoff,
    Report,
}

/// The running checks. Invariant: each has a `Timer::PortCheck`.
#[derive(Clone, Debug)]
pub(in crate::proto) struct PortChecks {
    running: SmallMap<NodeId, PortCheck>,
    budgets: [RateLimit; 3],
    last_probe: u64,
}

#[derive(Clone, Copy, Debug)]
struct PortCheck {
    stage: Stage,
    tries: u32,
    /// The number that a port probe's answer must carry.
    probe: u64,
    refused: Option<Time>,
    /// A peer has already spread that the port is closed.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    FirstProbe,
    /// Direct and indirect pings, with this sequence number.
    Pings(u64),
    /// The pings failed, so the member is suspect.
    Grace,
    /// Only an open port counts here: the host's ICMP budget may be spent.
    LastProbe,
}

impl PortChecks {
    pub(in crate::proto) fn new() -> Self {
        let budgets = std::array::from_fn(|_| RateLimit::new(CHECK_RATE, CHECK_BURST));
        Self {
            running: SmallMap::new(),
            budgets,
            last_probe: 0,
        }
    }

    pub(super) fn next_probe(&mut self) -> u64 {
        self.last_probe += 1;
        self.last_probe
    }

    pub(super) fn awaits_pings(&self, id: &NodeId, seq: u64) -> bool {
        self.running
            .get(id)
            .is_some_and(|check| check.stage == Stage::Pings(seq))
    }

    pub(in crate::proto) fn end(&mut self, io: &mut Io, prober: &mut Prober, id: &NodeId) {
        io.timers.clear(&Timer::PortCheck(id.clone()));
        if let Some(PortCheck {
            stage: Stage::Pings(seq),
            ..
        }) = self.running.remove(id)
        {
            prober.cancel_probe(io, seq);
        }
    }

    /// Starts a check, if the budget of its cue allows.
    fn begin(&mut self, cx: &mut Context, id: &NodeId, reason: PortCue) {
        if !self.budgets[reason as usize].take(&cx.members.me().body.node_id, cx.now.time) {
            return;
        }
        let probe = self.next_probe();
        let is_reported = reason == PortCue::Report;
        let check = PortCheck {
            stage: Stage::FirstProbe,
            tries: 0,
            probe,
            refused: None,
            is_reported,
        };
        let crowd = if is_reported {
            cx.members.live().saturating_sub(ICMP_BURST)
        } else {
            0
        };
        let wait = cx
            .io
            .jitter(ICMP_EVERY * u32::try_from(crowd).unwrap_or(u32::MAX));
        self.continue_at(&mut cx.io, id, check, cx.now.time + wait);
    }

    fn continue_at(&mut self, io: &mut Io, id: &NodeId, check: PortCheck, at: Time) {
        self.running.insert(id.clone(), check);
        io.timers.set(Timer::PortCheck(id.clone()), at);
    }
}

impl Swim {
    /// Notes a sign of life, which shows a refusal before it to be false.
    pub(in crate::proto) fn disprove_refusal(&mut self, cx: &mut Context, id: &NodeId) {
        if self
            .ports
            .running
            .get(id)
            .is_some_and(|check| check.refused.is_some())
        {
            self.distrust_port(cx, id);
        }
    }

    /// Ignores refusals at a member's address until it restarts or moves.
    pub(in crate::proto) fn distrust_port(&mut self, cx: &mut Context, id: &NodeId) {
        cx.members
            .note(id, |member| member.port = PortTrust::Misleads);
        self.ports.end(&mut cx.io, &mut self.prober, id);
    }
}

impl Protocol {
    /// Starts to check a member's port, if a refusal would mean anything.
    pub(in crate::proto) fn check_port(&mut self, id: &NodeId, reason: PortCue) {
        let is_reported = reason == PortCue::Report;
        if let Some(check) = self.swim.ports.running.get_mut(id) {
            check.is_reported |= is_reported;
            return;
        }
        // For an untested port, the reporter's test stands in.
        let is_tested = self
            .cx
            .members
            .get(id)
            .is_some_and(|member| member.port == PortTrust::Answers);
        if (is_tested || is_reported)
            && !self.swim.leave.has_begun()
            && may_check(&self.cx, &self.swim.lost, id)
        {
            self.swim.ports.begin(&mut self.cx, id, reason);
        }
    }

    /// Handles a peer's report of a closed port.
    pub(in crate::proto) fn on_port_closed(&mut self, from: &NodeId, report: &Solicit) {
        let epoch = self
            .cx
            .members
            .get(&report.node_id)
            .map(|member| member.body.epoch);
        if epoch == Some(report.epoch) && self.swim.report_limit.take(from, self.cx.now.time) {
            self.check_port(&report.node_id, PortCue::Report);
        }
    }

    /// Takes the answer to an `Output::ProbePort`: from a QUIC endpoint if `is_open`, else the
    /// host's refusal.
    pub(crate) fn handle_port(&mut self, id: &NodeId, probe: u64, is_open: bool, now: Now) {
        self.enter(now);
        let Some(check) = self
            .swim
            .ports
            .running
            .get_mut(id)
            .filter(|check| check.probe == probe)
        else {
            if self.swim.port_tests.end(&mut self.cx, probe) {
                self.cx.note_port_test(id, is_open);
            }
            return;
        };
        match check.stage {
            _ if is_open => self
                .swim
                .ports
                .end(&mut self.cx.io, &mut self.swim.prober, id),
            Stage::FirstProbe => {
                check.stage = Stage::Pings(0);
                check.tries = 0;
                check.refused = Some(now.time);
                if !check.is_reported
                    && let Some(member) = self.cx.members.get(id)
                {
                    let report = member.solicitation();
                    self.spread(Packet::of(kind::PORT_CLOSED, &report), true);
                }
                self.continue_port_check(id);
            }
            Stage::LastProbe => self.continue_port_check(id),
            Stage::Pings(_) | Stage::Grace => {}
        }
    }

    /// Takes the next step of a check.
    pub(in crate::proto) fn continue_port_check(&mut self, id: &NodeId) {
        let Some(mut check) = self.swim.ports.running.get(id).copied() else {
            return;
        };
        let goes_on = check.tries < TRIES
            && !self.swim.leave.has_begun()
            && may_check(&self.cx, &self.swim.lost, id);
        if !goes_on {
            self.swim
                .ports
                .end(&mut self.cx.io, &mut self.swim.prober, id);
            return;
        }
        let Some(member) = self.cx.members.get(id) else {
            return;
        };
        check.tries += 1;
        let is_measured = member.linked || self.cx.is_meshed();
        let least = if is_measured {
            member.rtt().map(|rtt| rtt.least)
        } else {
            zone_round_trip(&self.cx.members, member)
        };
        let estimate = match least {
            Some(least) if !is_measured => least * ROUND_TRIPS,
            _ => Duration::MAX,
        };
        let wait = self
            .swim
            .timeouts
            .for_ack(&self.cx, id)
            .min(estimate)
            .max(ANSWER_MIN);
        let mut until = self.cx.now.time + wait * check.tries;
        match check.stage {
            Stage::FirstProbe => probe_port(&mut self.cx, id, check.probe),
            Stage::Pings(_) => {
                // One busy moment inflates a rarely used path's smoothed round trip for minutes.
                let limit = match least {
                    Some(least) if check.tries < TRIES => {
                        Some((least * ROUND_TRIPS).max(REOPEN) * check.tries)
                    }
                    _ => None,
                };
                let seq = self.begin_probe(id);
                self.ask_sign_of_life(id); // one lost packet must not decide
                self.cx.io.timers.clear(&Timer::ProbeDirect(seq)); // the helpers are asked at once
                self.ask_helpers(seq, limit);
                check.stage = Stage::Pings(seq);
                until = self
                    .cx
                    .io
                    .timers
                    .at(&Timer::ProbeEnd(seq))
                    .unwrap_or(self.cx.now.time);
            }
            Stage::Grace => {
                check.stage = Stage::LastProbe;
                check.probe = self.swim.ports.next_probe();
                probe_port(&mut self.cx, id, check.probe);
            }
            Stage::LastProbe => {
                self.declare_killed(id, check);
                return;
            }
        }
        self.swim
            .ports
            .continue_at(&mut self.cx.io, id, check, until);
    }

    /// Handles the failure of a check's pings, given the helpers and whether each sent a nack.
    /// Without a nack, from the member's zone if that was asked, a firewall may be refusing this
    /// node's packets to all of them.
    pub(super) fn on_port_pings_failed(&mut self, id: &NodeId, helpers: &SmallMap<NodeId, bool>) {
        let Some((member, check)) = self.cx.members.get(id).zip(self.swim.ports.running.get(id))
        else {
            return;
        };
        let members = &self.cx.members;
        let is_remote = member.body.zone != *members.my_zone();
        let needs_neighbour = is_remote
            && members
                .others()
                .any(|(other, row)| row.is_live() && members.is_neighbour(other, member));
        let counts = |helper| !needs_neighbour || members.is_neighbour(helper, member);
        if members.live() == 2
            || helpers
                .iter()
                .any(|(helper, nacked)| *nacked && counts(helper))
        {
            let late = self.cx.now.time
                + if helpers.len() > 1 {
                    GRACE
                } else {
                    GRACE_FEW_HELPERS
                };
            let until = check
                .refused
                .map_or(late, |refused| late.max(refused + REOPEN));
            let check = PortCheck {
                stage: Stage::Grace,
                tries: 0,
                ..*check
            };
            self.swim
                .ports
                .continue_at(&mut self.cx.io, id, check, until);
            if let Some(accusation) = self.cx.members.accusation(id, false) {
                self.suspect(&accusation, "its port is closed");
                // Confirms peers' suspicions, should the check end without a death.
                self.swim
                    .piggyback
                    .queue(&self.cx.members, id, kind::ACCUSATION, &accusation);
            }
        }
    }

    fn declare_killed(&mut self, id: &NodeId, check: PortCheck) {
        self.swim
            .ports
            .end(&mut self.cx.io, &mut self.swim.prober, id);
        if self
            .cx
            .members
            .get(id)
            .is_none_or(|member| member.status != NodeStatus::Suspect)
        {
            return;
        }
        self.set_dead(id, "its port is closed, and there was no answer to pings");
        // Peers without evidence of their own check a reported death for only one ping timeout. An
        // earlier report would let one deceived node make them all take a pause for a death.
        let mut wait = suspicion::shortest(&self.cx.config, self.cx.members.live())
            .saturating_sub(self.cx.config.ping_timeout);
        if check.is_reported {
            wait +=
                self.cx.config.ping_timeout / 4 + self.cx.io.jitter(self.cx.config.ping_timeout);
        }
        self.cx
            .io
            .timers
            .set(Timer::ReportDeath(id.clone()), self.cx.now.time + wait);
    }

    /// Spreads an early death, unless the member is back. A peer's report cancels the timer.
    pub(in crate::proto) fn report_death(&mut self, id: &NodeId) {
        let is_dead = self
            .cx
            .members
            .get(id)
            .is_some_and(|member| member.status == NodeStatus::Dead);
        if is_dead && let Some(accusation) = self.cx.members.accusation(id, true) {
            self.spread(Packet::of(kind::ACCUSATION, &accusation), false);
            self.swim
                .piggyback
                .queue(&self.cx.members, id, kind::ACCUSATION, &accusation);
        }
    }
}

pub(super) fn probe_port(cx: &mut Context, id: &NodeId, probe: u64) {
    if let Some(member) = cx.members.get(id) {
        cx.io.outputs.push_back(Output::ProbePort {
            of: id.clone(),
            address: member.body.address,
            probe,
        });
    }
}

/// Whether a refusal at a member's port would be evidence of its death.
fn may_check(cx: &Context, lost: &LostZones, id: &NodeId) -> bool {
    cx.config.port_probes
        && *id != cx.config.node_id
        && cx.members.get(id).is_some_and(|member| {
            member.is_live()
                && member.port != PortTrust::Misleads
                && !lost.contains(&member.body.zone)
        })
}

/// The median of the shortest round trips to a member's zone. It stands in for a member outside the
/// overlay.
fn zone_round_trip(members: &Members, member: &Member) -> Option<Duration> {
    let zone = members
        .others()
        .filter(|(_, other)| other.body.zone == member.body.zone);
    let mut paths: Vec<_> = zone
        .filter_map(|(_, other)| Some(other.rtt()?.least))
        .collect();
    paths.sort_unstable();
    paths.get(paths.len() / 2).copied()
}
