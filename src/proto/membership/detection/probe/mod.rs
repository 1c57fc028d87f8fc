//! The probe cycle (SWIM §3.1, Lifeguard): a direct ping, then indirect pings, then an accusation.

mod digests;
mod indirect_ping;
mod turns;

use std::{collections::BTreeMap, time::Duration};

use self::turns::Turns;
use super::schedule::Schedule;
use crate::{
    NodeId, NodeStatus, ProbeOutcome,
    proto::{Now, Output, Protocol, Rule, Time, membership::table::members::Member, timers::Timer},
    wire::{
        codec::Packet,
        message::{Accusation, Ack, Ping, Reached, Solicit, kind},
    },
};

/// The shortest direct timeout, so that scheduling delay does not look like a failure.
const DIRECT_MIN: Duration = Duration::from_millis(25);
/// Unanswered pings are forgotten after this long.
const PING_AGE_MAX: Duration = Duration::from_secs(60);

/// Pings and probes in flight, by sequence number. Invariant: each probe has a `Timer::ProbeEnd`.
#[derive(Clone, Debug)]
pub(in crate::proto) struct Prober {
    schedule: Schedule,
    turns: Turns,
    last_ping: u64,
    pings: BTreeMap<u64, Pinged>,
    probes: BTreeMap<u64, Probe>,
}

#[derive(Clone, Debug)]
struct Probe {
    target: NodeId,
    since: Time,
    /// The helpers asked for an indirect ping, and whether each has sent a nack.
    helpers: BTreeMap<NodeId, bool>,
    /// Further members that were asked, in search of one that reaches the target.
    further: Vec<NodeId>,
}

#[derive(Clone, Debug)]
struct Pinged {
    to: NodeId,
    sent: Time,
    /// The ack's delay is a round trip: the ping needed no handshake, and was not repeated (Karn's rule).
    is_timed: bool,
    why: PingPurpose,
}

#[derive(Clone, Debug)]
pub(in crate::proto) enum PingPurpose {
    Probe,
    /// An indirect ping, with the requester's sequence number.
    Help {
        asker: NodeId,
        seq: u64,
    },
    /// A peer asked for confirmation of a suspicion.
    Solicited,
    /// Elicits a sign of life; a missing ack has no consequence.
    Sign,
    /// To the suspect of a last check.
    Check,
    /// To the control group of this suspect's last check.
    CheckOther(NodeId),
    /// To another member of this suspect's remote zone.
    CheckNeighbour(NodeId),
}

impl Prober {
    pub(in crate::proto) fn new(key: (u64, u64)) -> Self {
        Self {
            schedule: Schedule::new(key),
            turns: Turns::default(),
            last_ping: 0,
            pings: BTreeMap::new(),
            probes: BTreeMap::new(),
        }
    }

    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        self.pings.retain(|_, ping| now.since(ping.sent) < PING_AGE_MAX);
    }

    pub(super) fn cancel_check_pings(&mut self, suspect: &NodeId) {
        self.pings.retain(|_, ping| match &ping.why {
            PingPurpose::Check => ping.to != *suspect,
            PingPurpose::CheckOther(of) | PingPurpose::CheckNeighbour(of) => of != suspect,
            _ => true,
        });
    }
}

/// The probe cycle.
impl Protocol {
    pub(in crate::proto) fn begin_period(&mut self, now: Now) {
        self.plan_next_period(now);
        self.correct_epoch_if_alone(now);
        self.raise_deferred_epoch(now);
        let targets = [self.next_target(now), self.next_remote_target(self.period(now))];
        for target in targets.into_iter().flatten() {
            if !self.is_awaited(&target, now) {
                self.begin_probe(&target, now);
            }
        }
    }

    /// Probes a member at once, unless it is being probed.
    pub(in crate::proto) fn probe_now(&mut self, id: &NodeId, now: Now) {
        if !self.is_probing(id) && !self.is_leaving() && *id != self.me && self.members.is_live(id) {
            self.begin_probe(id, now);
        }
    }

    pub(in crate::proto) fn is_probing(&self, id: &NodeId) -> bool {
        self.swim.prober.probes.values().any(|probe| probe.target == *id)
    }

    /// Pings a member directly and indirectly at once, giving helpers up to `limit`. Returns the probe's number and end.
    pub(super) fn probe_on_all_paths(&mut self, target: &NodeId, limit: Duration, now: Now) -> (u64, Time) {
        let seq = self.begin_probe(target, now);
        self.ask_sign_of_life(target, now); // one lost packet must not decide
        self.io.timers.clear(&Timer::ProbeDirect(seq));
        self.ask_helpers(seq, limit, now);
        (seq, self.io.timers.at(&Timer::ProbeEnd(seq)).unwrap_or(now.time))
    }

    fn begin_probe(&mut self, target: &NodeId, now: Now) -> u64 {
        self.io.counters.probes += 1;
        let linked = self.members.is_linked(target);
        let factor = self.swim.awareness.factor();
        let direct = if linked {
            self.direct_timeout(target)
        } else {
            self.config.ping_timeout * factor // leaves time for the handshake
        };
        let end = (direct + self.config.ping_timeout * factor).min(self.config.ping_interval * factor);
        let seq = self.ping(target, PingPurpose::Probe, None, now);
        let probe =
            Probe { target: target.clone(), since: now.time, helpers: BTreeMap::new(), further: Vec::new() };
        self.swim.prober.probes.insert(seq, probe);
        self.io.timers.set(Timer::ProbeDirect(seq), now.time + direct);
        self.io.timers.set(Timer::ProbeEnd(seq), now.time + end);
        seq
    }

    /// `srtt + 4·rttvar` of this path, within 25 ms and the ping time-out, stretched by local health.
    pub(super) fn direct_timeout(&self, id: &NodeId) -> Duration {
        if !self.config.has(Rule::VoidProbes) {
            return self.config.ping_timeout * self.swim.awareness.factor();
        }
        (self.path_wait(id) * self.swim.awareness.factor()).min(self.config.ping_timeout)
    }

    /// The expected upper bound of a round trip; the ping timeout if there is no sample.
    fn path_wait(&self, id: &NodeId) -> Duration {
        let path = self.members.get(id).and_then(Member::rtt);
        path.map_or(self.config.ping_timeout, |rtt| rtt.bound().max(DIRECT_MIN))
    }

    /// Ends a probe that got no ack, directly or indirectly.
    pub(in crate::proto) fn end_probe(&mut self, seq: u64, now: Now) {
        if self.extend_probe(seq, now) {
            return;
        }
        let Some(probe) = self.take_probe(seq) else { return };
        if self.swim.ports.awaits_pings(&probe.target, seq) {
            // All members run this probe at once, so an accusation from each would flood the cluster.
            self.io.counters.probes_failed += 1;
            self.report_probe(seq, &probe, ProbeOutcome::Failed, now);
            return self.on_port_pings_failed(&probe.target, &probe.helpers, now);
        }
        let heard = self.members.get(&probe.target).and_then(|member| member.heard);
        if heard.is_none_or(|heard| heard <= probe.since) {
            self.redial(&probe.target); // if it was heard, only the ack was lost
            self.await_return(&probe.target, now);
        }
        let void = !probe.helpers.is_empty()
            && self.swim.isolation.heard() <= probe.since
            && self.config.has(Rule::VoidProbes);
        if void && !self.is_cut_off(now) {
            // Nothing arrived from any member, so the fault is probably local.
            self.io.counters.probes_void += 1;
            self.report_probe(seq, &probe, ProbeOutcome::Void, now);
            self.swim.awareness.degrade(1);
            return;
        }
        self.io.counters.probes_failed += 1;
        self.report_probe(seq, &probe, ProbeOutcome::Failed, now);
        self.end_path(&probe.target);
        if self.excused_until(&probe.target).is_some_and(|until| now.time < until) {
            return self.suspect_for_zone(&probe.target, now);
        }
        let missed = probe.helpers.values().filter(|nacked| !**nacked).count();
        self.swim.awareness.degrade(if probe.helpers.is_empty() {
            1
        } else {
            u32::try_from(missed).unwrap_or(1)
        });
        let cause = format!("no answer to a ping and {} indirect pings", probe.helpers.len());
        self.accuse(&probe.target, &cause, now);
    }

    /// Repeats the ping of a probe that is too young to accuse. Returns whether it did.
    fn extend_probe(&mut self, seq: u64, now: Now) -> bool {
        let Some(probe) = self.swim.prober.probes.get(&seq) else { return false };
        // Nacks are the control group: the short timeouts hold only while paths are as quick as they were measured.
        let nacks = probe.helpers.values().filter(|nacked| **nacked).count();
        let is_queued = 2 * nacks < probe.helpers.len() || self.sync_state.has_slow_transfer(self.io.entered);
        let is_late = is_queued && self.config.has(Rule::VoidProbes);
        let least = if is_late { self.config.ping_interval + self.queueing_delay() } else { Duration::ZERO };
        let (target, until) = (probe.target.clone(), probe.since + least.max(self.patience()));
        if until <= now.time || self.swim.ports.awaits_pings(&target, seq) {
            return false;
        }
        if let Some(ping) = self.swim.prober.pings.get_mut(&seq) {
            ping.is_timed = false;
        }
        let digests = self.digests(&target, now);
        self.io.send_part(&self.members, &target, kind::PING, &Ping { seq, digests });
        self.io.timers.set(Timer::ProbeEnd(seq), until.min(now.time + self.config.ping_timeout));
        true
    }

    fn report_probe(&mut self, seq: u64, probe: &Probe, outcome: ProbeOutcome, now: Now) {
        self.members.note(&probe.target, |member| member.notes_mut().probed = Some((outcome, now.wall_ms)));
        let (peer, took) = (probe.target.clone(), now.time.since(probe.since));
        self.io.outputs.push_back(Output::Probed { peer, probe: seq, took, outcome });
    }

    pub(super) fn cancel_probe(&mut self, seq: u64) {
        self.take_probe(seq);
    }

    fn take_probe(&mut self, seq: u64) -> Option<Probe> {
        self.io.timers.clear(&Timer::ProbeDirect(seq));
        self.io.timers.clear(&Timer::ProbeEnd(seq));
        self.swim.prober.pings.remove(&seq);
        self.swim.prober.probes.remove(&seq)
    }

    /// Cancels probes and solicited pings whose result would be stale, as after the target's new claim or death.
    pub(in crate::proto) fn forget_probes_of(&mut self, id: &NodeId) {
        self.cancel_probes(|target| target == id);
    }

    fn cancel_probes(&mut self, matches: impl Fn(&NodeId) -> bool) {
        let Prober { pings, probes, .. } = &self.swim.prober;
        let probes = probes.iter().filter(|(_, probe)| matches(&probe.target)).map(|(seq, _)| *seq);
        let solicited =
            pings.iter().filter(|(_, ping)| matches!(ping.why, PingPurpose::Solicited) && matches(&ping.to));
        for seq in probes.chain(solicited.map(|(seq, _)| *seq)).collect::<Vec<_>>() {
            self.io.timers.clear(&Timer::SolicitEnd(seq));
            self.take_probe(seq);
        }
    }

    /// Discards the probes and checks that ran while this process was paused, and extends suspicions by the pause.
    pub(in crate::proto) fn on_late_wakeup(&mut self, late: Duration, now: Now) {
        if !self.config.has(Rule::VoidProbes) {
            return;
        }
        self.io.counters.late_wakeups += 1;
        self.swim.overload.note_late_wakeup(late, now.time);
        self.swim.awareness.note_late_wakeup();
        self.swim.isolation.note_heard(self.swim.isolation.heard().max(now.time));
        self.cancel_probes(|_| true);
        self.postpone_checks(now);
        self.io.timers.put_off(late, |timer| matches!(timer, Timer::Suspicion(_) | Timer::EarlyCheck(_)));
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(in crate::proto) fn running_probes(&self) -> impl ExactSizeIterator<Item = &u64> {
        self.swim.prober.probes.keys()
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(in crate::proto) fn pending_pings(
        &self,
    ) -> impl ExactSizeIterator<Item = &u64> + DoubleEndedIterator {
        self.swim.prober.pings.keys()
    }
}

/// Pings and acks.
impl Protocol {
    pub(in crate::proto) fn ping(
        &mut self,
        to: &NodeId,
        why: PingPurpose,
        buddy: Option<&Accusation>,
        now: Now,
    ) -> u64 {
        self.swim.prober.last_ping += 1;
        let seq = self.swim.prober.last_ping;
        let Some(member) = self.members.get(to) else { return seq };
        let linked = member.linked;
        // A mere sign of life must not cause a refutation, or a liar could flood the cluster with them.
        let may_refute = !matches!(why, PingPurpose::Sign);
        let is_buddy = member.status == NodeStatus::Suspect && self.config.has(Rule::Buddy) && may_refute;
        let own = is_buddy.then(|| self.accusation(to, false)).flatten();
        let mut packet = Packet::new();
        packet.push(kind::PING, &Ping { seq, digests: self.digests(to, now) });
        // The suspicion goes before other updates (Lifeguard's buddy system).
        if let Some(accusation) = buddy.or(own.as_ref()) {
            packet.push(kind::ACCUSATION, accusation);
        }
        self.add_piggybacked(&mut packet, to);
        if !linked {
            self.dial(to);
        }
        self.swim.prober.pings.insert(seq, Pinged { to: to.clone(), sent: now.time, is_timed: linked, why });
        self.io.send(&self.members, to, packet);
        seq
    }

    /// Pings a member without accusing it if the ack is missing.
    pub(in crate::proto) fn ask_sign_of_life(&mut self, id: &NodeId, now: Now) {
        self.ping(id, PingPurpose::Sign, None, now);
    }

    pub(in crate::proto) fn on_ping(&mut self, from: &NodeId, ping: &Ping, now: Now) {
        let mut packet = Packet::new();
        packet.push(kind::ACK, &Ack { seq: ping.seq, digests: self.digests(from, now) });
        self.add_piggybacked(&mut packet, from);
        self.io.send(&self.members, from, packet);
        self.on_digests(from, &ping.digests, now);
    }

    pub(in crate::proto) fn on_ack(&mut self, from: &NodeId, ack: &Ack, now: Now) {
        self.on_digests(from, &ack.digests, now);
        if self.swim.prober.pings.get(&ack.seq).is_none_or(|ping| ping.to != *from) {
            self.io.counters.answers_ignored += 1; // late, duplicate or forged
            return;
        }
        let Some(ping) = self.swim.prober.pings.remove(&ack.seq) else { return };
        if ping.is_timed {
            self.note_ack_time(from, now.time.since(ping.sent));
            #[cfg(feature = "metrics")]
            self.measured(crate::proto::Sample::RoundTrip(now.time.since(ping.sent)));
        }
        match ping.why {
            PingPurpose::Probe => {
                if let Some(probe) = self.take_probe(ack.seq) {
                    self.report_probe(ack.seq, &probe, ProbeOutcome::Answered, now);
                }
                self.swim.awareness.improve();
            }
            PingPurpose::Help { asker, seq } => {
                self.io.timers.clear(&Timer::HelpNack(ack.seq));
                self.io.timers.clear(&Timer::HelpEnd(ack.seq));
                self.io.send_part(&self.members, &asker, kind::REACHED, &Reached { seq });
            }
            PingPurpose::Solicited => self.io.timers.clear(&Timer::SolicitEnd(ack.seq)),
            // `hear` has already ended the suspicion or noted that the zone is reachable.
            PingPurpose::Sign | PingPurpose::Check | PingPurpose::CheckNeighbour(_) => {}
            PingPurpose::CheckOther(suspect) => self.swim.checks.note_answer(&suspect),
        }
    }

    /// Handles a request to confirm a suspicion.
    pub(in crate::proto) fn on_solicit(&mut self, from: &NodeId, solicit: &Solicit, now: Now) {
        if !self.take_token(from, now) {
            self.io.counters.helps_refused += 1;
            return;
        }
        if let Some(accusation) = self.confirm_for_remote(from, solicit) {
            return self.io.send_part(&self.members, from, kind::ACCUSATION, &accusation);
        }
        let accusation = Accusation {
            node_id: solicit.node_id.clone(),
            epoch: solicit.epoch,
            incarnation: solicit.incarnation,
            dead: false,
            accuser: from.clone(),
        };
        self.ping_accused(&accusation, now);
    }

    /// Pings a member with the accusation attached. Without an ack, this node accuses it too.
    pub(in crate::proto) fn ping_accused(&mut self, accusation: &Accusation, now: Now) {
        let id = &accusation.node_id;
        let Some(member) = self.members.get(id).filter(|member| member.is_live()) else { return };
        let same = (member.body.epoch, member.body.incarnation) == (accusation.epoch, accusation.incarnation);
        let looking = |ping: &Pinged| ping.to == *id && matches!(ping.why, PingPurpose::Solicited);
        if *id == self.me || !same || self.swim.prober.pings.values().any(looking) {
            return;
        }
        let seq = self.ping(id, PingPurpose::Solicited, Some(accusation), now);
        self.io
            .timers
            .set(Timer::SolicitEnd(seq), now.time + self.config.ping_timeout * self.swim.awareness.factor());
    }

    pub(in crate::proto) fn end_solicited(&mut self, seq: u64, now: Now) {
        let Some(ping) = self.swim.prober.pings.get(&seq) else { return };
        // The ping may need a handshake, and so several round trips.
        let until = ping.sent + self.patience().max(self.config.ping_timeout + self.queueing_delay() * 2);
        if now.time < until {
            return self.io.timers.set(Timer::SolicitEnd(seq), until);
        }
        let Some(ping) = self.swim.prober.pings.remove(&seq) else { return };
        if self.swim.isolation.heard() > ping.sent {
            self.accuse(&ping.to, "no answer to a ping that a peer asked for", now);
        }
    }
}
