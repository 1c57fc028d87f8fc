//! Detects a killed process early. Its host refuses packets to its port, while that of a paused process stays silent.
//!
//! ICMP is not authenticated, so a refusal only starts a check. The member is declared dead if it then answers neither
//! direct nor indirect pings while a helper does answer, and no process has opened the port again. Each node checks for
//! itself. A check that ends in any other way leaves the member to `suspicion`.

use std::{collections::BTreeMap, time::Duration};

use super::suspicion;
use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Output, Protocol, Time,
        membership::table::{members::PortTrust, rate_limit::RateLimit},
        timers::Timer,
    },
    wire::{
        codec::Packet,
        message::{Solicit, kind},
    },
};

/// The time that a restarting process has to open the port again.
const REOPEN: Duration = Duration::from_millis(150);
/// How long the member is suspect after the pings, in case an ack is late; longer if under two helpers tried.
const SUSPECT_FOR: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(250));
/// The shortest wait for the answer to a port probe.
const ANSWER_MIN: Duration = Duration::from_millis(50);
/// The wait for the first pings, in multiples of the path's shortest round trip.
const ROUND_TRIPS: u32 = 8;
/// Attempts at each stage that ends without a result.
const TRIES: u32 = 3;
/// Linux sends 50 ICMP errors at once and then one per millisecond, so further members spread their probes out.
const ICMP_BURST: usize = 32;
const ICMP_EVERY: Duration = Duration::from_millis(1);
/// Checks per second and their burst, for each `PortCue`.
const CHECKS: (u32, u32) = (2, 16);

/// The reason for probing a port. Each has its own budget, so that neither overload nor a liar exhausts the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::proto) enum PortCue {
    MissedPing,
    /// A host sends each peer only six ICMP errors at once, which retries would use up before the next ping.
    MissedHandoff,
    Report,
}

/// The running checks. Invariant: each has a `Timer::PortCheck`.
#[derive(Clone, Debug)]
pub(in crate::proto) struct PortChecks {
    running: BTreeMap<NodeId, PortCheck>,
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
        Self { running: BTreeMap::new(), budgets: [CHECKS; 3].map(RateLimit::new), last_probe: 0 }
    }

    pub(super) fn next_probe(&mut self) -> u64 {
        self.last_probe += 1;
        self.last_probe
    }

    pub(super) fn awaits_pings(&self, id: &NodeId, seq: u64) -> bool {
        self.running.get(id).is_some_and(|check| check.stage == Stage::Pings(seq))
    }
}

impl Protocol {
    /// Starts to check a member's port, if a refusal would mean anything.
    pub(in crate::proto) fn check_port(&mut self, id: &NodeId, cue: PortCue, now: Now) {
        let is_reported = cue == PortCue::Report;
        if let Some(check) = self.swim.ports.running.get_mut(id) {
            check.is_reported |= is_reported;
            return;
        }
        // For an untested port, the reporter's test stands in.
        let is_tested = self.members.get(id).is_some_and(|member| member.port == PortTrust::Answers);
        if !(is_tested || is_reported)
            || !self.may_check_port(id)
            || !self.swim.ports.budgets[cue as usize].take(&self.me, now.time)
        {
            return;
        }
        let probe = self.swim.ports.next_probe();
        let check = PortCheck { stage: Stage::FirstProbe, tries: 0, probe, refused: None, is_reported };
        let crowd = if is_reported { self.members.live().saturating_sub(ICMP_BURST) } else { 0 };
        let wait = self.io.jitter(ICMP_EVERY * u32::try_from(crowd).unwrap_or(u32::MAX));
        self.await_port_check(id, check, now.time + wait);
    }

    fn may_check_port(&self, id: &NodeId) -> bool {
        self.config.port_probes
            && *id != self.me
            && !self.is_leaving()
            && !self.is_lost(id)
            && self
                .members
                .get(id)
                .is_some_and(|member| member.is_live() && member.port != PortTrust::Misleads)
    }

    /// Handles a peer's report of a closed port.
    pub(in crate::proto) fn on_port_closed(&mut self, from: &NodeId, report: &Solicit, now: Now) {
        let epoch = self.members.get(&report.node_id).map(|member| member.body.epoch);
        if epoch == Some(report.epoch) && self.take_token(from, now) {
            self.check_port(&report.node_id, PortCue::Report, now);
        }
    }

    /// Takes the answer to an `Output::ProbePort`: from a QUIC endpoint if `is_open`, else the host's refusal.
    pub(crate) fn handle_port(&mut self, id: &NodeId, probe: u64, is_open: bool, now: Now) {
        self.enter(now);
        let Some(check) = self.swim.ports.running.get_mut(id).filter(|check| check.probe == probe) else {
            return self.on_port_tested(id, probe, is_open, now);
        };
        match check.stage {
            _ if is_open => self.end_port_check(id),
            Stage::FirstProbe => {
                (check.stage, check.tries, check.refused) = (Stage::Pings(0), 0, Some(now.time));
                if let Some(member) = self.members.get(id).filter(|_| !check.is_reported) {
                    let (epoch, incarnation) = (member.body.epoch, member.body.incarnation);
                    let report = Solicit { node_id: id.clone(), epoch, incarnation };
                    self.spread(Packet::of(kind::PORT_CLOSED, &report), true, now);
                }
                self.continue_port_check(id, now);
            }
            Stage::LastProbe => self.continue_port_check(id, now),
            Stage::Pings(_) | Stage::Grace => {}
        }
    }

    /// Takes the next step of a check.
    pub(in crate::proto) fn continue_port_check(&mut self, id: &NodeId, now: Now) {
        let Some(mut check) = self.swim.ports.running.get(id).copied() else { return };
        if check.tries == TRIES || !self.may_check_port(id) {
            return self.end_port_check(id);
        }
        check.tries += 1;
        let is_unmeasured = !self.is_meshed() && !self.members.is_linked(id);
        let estimate = self
            .shortest_round_trip(id)
            .filter(|_| is_unmeasured)
            .map_or(Duration::MAX, |least| least * ROUND_TRIPS);
        let mut until = now.time + self.direct_timeout(id).min(estimate).max(ANSWER_MIN) * check.tries;
        match check.stage {
            Stage::FirstProbe => self.probe_port(id, check.probe),
            Stage::Pings(_) => {
                // One busy moment inflates a rarely used path's smoothed round trip for minutes.
                let path = self.shortest_round_trip(id).filter(|_| check.tries < TRIES);
                let limit =
                    path.map_or(Duration::MAX, |least| (least * ROUND_TRIPS).max(REOPEN) * check.tries);
                let (seq, ends) = self.probe_on_all_paths(id, limit, now);
                (check.stage, until) = (Stage::Pings(seq), ends);
            }
            Stage::Grace => {
                (check.stage, check.probe) = (Stage::LastProbe, self.swim.ports.next_probe());
                self.probe_port(id, check.probe);
            }
            Stage::LastProbe => return self.declare_killed(id, check, now),
        }
        self.await_port_check(id, check, until);
    }

    /// The path's shortest round trip. For a member outside the overlay, the median of its zone stands in.
    fn shortest_round_trip(&self, id: &NodeId) -> Option<Duration> {
        let member = self.members.get(id)?;
        if member.linked || self.is_meshed() {
            return member.rtt().map(|rtt| rtt.least);
        }
        let zone = self.members.others().filter(|(_, other)| other.body.zone == member.body.zone);
        let mut paths: Vec<_> = zone.filter_map(|(_, other)| Some(other.rtt()?.least)).collect();
        paths.sort_unstable();
        paths.get(paths.len() / 2).copied()
    }

    /// Handles the failure of a check's pings, given the helpers and whether each sent a nack. Without a nack, from the
    /// member's zone if that was asked, a firewall may be refusing this node's packets to all of them.
    pub(super) fn on_port_pings_failed(&mut self, id: &NodeId, helpers: &BTreeMap<NodeId, bool>, now: Now) {
        let Some((member, check)) = self.members.get(id).zip(self.swim.ports.running.get(id)) else { return };
        let is_remote = member.body.zone != *self.my_zone();
        let needs_neighbour = is_remote
            && self.members.others().any(|(other, row)| row.is_live() && self.is_neighbour(other, member));
        let counts = |helper| !needs_neighbour || self.is_neighbour(helper, member);
        if self.members.live() == 2 || helpers.iter().any(|(helper, nacked)| *nacked && counts(helper)) {
            let late = now.time + if helpers.len() > 1 { SUSPECT_FOR.0 } else { SUSPECT_FOR.1 };
            let until = check.refused.map_or(late, |refused| late.max(refused + REOPEN));
            self.await_port_check(id, PortCheck { stage: Stage::Grace, tries: 0, ..*check }, until);
            if let Some(accusation) = self.accusation(id, false) {
                self.suspect(&accusation, "its port is closed", now);
                // Confirms peers' suspicions, should the check end without a death.
                self.piggyback(id, kind::ACCUSATION, &accusation);
            }
        }
    }

    /// Notes a sign of life, which shows a refusal before it to be false.
    pub(in crate::proto) fn disprove_refusal(&mut self, id: &NodeId) {
        if self.swim.ports.running.get(id).is_some_and(|check| check.refused.is_some()) {
            self.distrust_port(id);
        }
    }

    fn declare_killed(&mut self, id: &NodeId, check: PortCheck, now: Now) {
        self.end_port_check(id);
        if self.members.get(id).is_none_or(|member| member.status != NodeStatus::Suspect) {
            return;
        }
        self.set_dead(id, "its port is closed, and there was no answer to pings", now);
        // Peers without evidence of their own check a reported death for only one ping timeout. An earlier report
        // would let one deceived node make them all take a pause for a death.
        let mut wait =
            suspicion::shortest(&self.config, self.members.live()).saturating_sub(self.config.ping_timeout);
        if check.is_reported {
            wait += self.config.ping_timeout / 4 + self.io.jitter(self.config.ping_timeout);
        }
        self.io.timers.set(Timer::ReportDeath(id.clone()), now.time + wait);
    }

    /// Spreads an early death, unless the member is back. A peer's report cancels the timer.
    pub(in crate::proto) fn report_death(&mut self, id: &NodeId, now: Now) {
        let is_dead = self.members.get(id).is_some_and(|member| member.status == NodeStatus::Dead);
        if let Some(accusation) = self.accusation(id, true).filter(|_| is_dead) {
            self.spread(Packet::of(kind::ACCUSATION, &accusation), false, now);
            self.piggyback(id, kind::ACCUSATION, &accusation);
        }
    }

    pub(super) fn probe_port(&mut self, id: &NodeId, probe: u64) {
        if let Some(member) = self.members.get(id) {
            self.io.outputs.push_back(Output::ProbePort {
                of: id.clone(),
                address: member.body.address,
                probe,
            });
        }
    }

    fn await_port_check(&mut self, id: &NodeId, check: PortCheck, until: Time) {
        self.swim.ports.running.insert(id.clone(), check);
        self.io.timers.set(Timer::PortCheck(id.clone()), until);
    }

    pub(in crate::proto) fn end_port_check(&mut self, id: &NodeId) {
        self.io.timers.clear(&Timer::PortCheck(id.clone()));
        if let Some(PortCheck { stage: Stage::Pings(seq), .. }) = self.swim.ports.running.remove(id) {
            self.cancel_probe(seq);
        }
    }
}
