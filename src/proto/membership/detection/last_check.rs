//! The last check before a suspect is declared dead: this node pings it, and some alive members as a control group.
//! Reports from peers alone never cause a death.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{probe::PingPurpose, suspicion};
use crate::{
    NodeId, NodeStatus,
    proto::{Now, Protocol, Rule, Time, membership::table::members::Member, timers::Timer},
};

/// The shortest timeout of a check.
const CHECK_MIN: Duration = Duration::from_millis(50);
/// Pings to a suspect that is checked before its minimum suspicion timeout.
const EARLY_PINGS: usize = 3;
/// The longest wait for a handshake with such a suspect.
const DIAL_PATIENCE: Duration = Duration::from_millis(2_500);
/// The size of the control group.
const CHECK_OTHERS: usize = 3;
/// Pings to each member from a node that has been missing messages. Its checks are void again and again, and with
/// single pings one in 200 would pass by chance if it lost 80 % in each direction.
const LOSSY_PINGS: usize = 3;

/// The running checks, by suspect. Invariant: each has a `Timer::CheckEnd`.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct LastChecks(BTreeMap<NodeId, Check>);

#[derive(Clone, Debug)]
struct Check {
    begun: Time,
    /// The size of the control group, the pings to each of its members, and their acks.
    asked: usize,
    pings: usize,
    answered: usize,
    /// The number of members pinged in the suspect's zone, if that is remote.
    neighbours: usize,
}

/// The meaning of a suspect's silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Silence {
    Death,
    /// The whole zone is silent.
    OfZone,
    /// Other members of the zone answer, and none accuses the suspect.
    Unconfirmed,
}

impl LastChecks {
    pub(in crate::proto) fn is_running(&self, suspect: &NodeId) -> bool {
        self.0.contains_key(suspect)
    }

    /// Counts an ack from the control group.
    pub(super) fn note_answer(&mut self, suspect: &NodeId) {
        if let Some(check) = self.0.get_mut(suspect) {
            check.answered += 1;
        }
    }
}

impl Protocol {
    /// Starts the last check, when a suspicion times out or a peer reports the suspect dead.
    pub(in crate::proto) fn begin_check(&mut self, suspect: &NodeId, now: Now) {
        if self.swim.checks.is_running(suspect)
            || self.members.get(suspect).is_none_or(|member| member.status != NodeStatus::Suspect)
        {
            return;
        }
        if !self.config.has(Rule::VerifyFirst) {
            return self.declare_dead(suspect, now);
        }
        if let Some(until) = self.excused_until(suspect).filter(|until| now.time < *until) {
            return self.io.timers.set(Timer::Suspicion(suspect.clone()), until);
        }
        self.io.counters.self_checks += 1;
        let Some(member) = self.members.get(suspect) else { return };
        // An early check is more patient: a false report plus a short pause or a lost packet must not cause a death.
        let is_early = member.suspicion.as_ref().is_some_and(|suspicion| suspicion.is_early(now.time));
        // A lost handshake is repeated only after a while, so a check that must dial outlasts a few repetitions.
        let left = member.suspicion.as_ref().filter(|_| !member.linked && !self.is_meshed());
        let to_dial =
            left.map_or(Duration::ZERO, |suspicion| suspicion.ends().since(now.time).min(DIAL_PATIENCE));
        let mut wait =
            if member.linked && !is_early { self.direct_timeout(suspect) } else { self.config.ping_timeout };
        let pings = if self.swim.awareness.misses_messages() { LOSSY_PINGS } else { 1 };
        for _ in 0..if is_early { EARLY_PINGS } else { pings } {
            self.ping(suspect, PingPurpose::Check, None, now);
        }
        self.ask_for_refutation(suspect);
        if self.members.get(suspect).is_some_and(|member| member.indirect) {
            wait = self.config.ping_timeout;
        }
        let others = self.some_to_check_with(suspect);
        let neighbours = self.neighbours_of(suspect, CHECK_OTHERS);
        for other in others.iter().cycle().take(others.len() * pings) {
            wait = wait.max(self.direct_timeout(other));
            self.ping(other, PingPurpose::CheckOther(suspect.clone()), None, now);
        }
        // These pings judge a whole zone, so one lost or late packet must not decide.
        for neighbour in neighbours.iter().cycle().take(CHECK_OTHERS) {
            wait = self.config.ping_timeout;
            self.ping(neighbour, PingPurpose::CheckNeighbour(suspect.clone()), None, now);
        }
        let (asked, neighbours) = (others.len(), neighbours.len());
        let check = Check { begun: now.time, asked, pings, answered: 0, neighbours };
        self.swim.checks.0.insert(suspect.clone(), check);
        let wait = wait.max(CHECK_MIN).min(self.config.ping_timeout.max(CHECK_MIN)).max(to_dial);
        self.io.timers.set(Timer::CheckEnd(suspect.clone()), now.time + wait);
    }

    /// Picks the control group, from the local zone if that yields at least two.
    fn some_to_check_with(&mut self, suspect: &NodeId) -> Vec<NodeId> {
        let (home, except) = (self.local_part(), BTreeSet::from([suspect.clone()]));
        let near = self.some_alive_within(home.clone(), CHECK_OTHERS, &except);
        let is_all = home.len() == self.members.ring().len();
        if near.len() > 1 || is_all { near } else { self.some_alive(CHECK_OTHERS, &except) }
    }

    /// Ends a check that the suspect did not answer.
    pub(in crate::proto) fn end_check(&mut self, suspect: &NodeId, now: Now) {
        let Some(check) = self.drop_check(suspect) else { return };
        let Some(suspicion) = self.members.get(suspect).and_then(|member| member.suspicion.as_ref()) else {
            return;
        };
        let sure = if check.asked == 0 {
            // No control group: blame the suspect among two or three nodes, else wait for the maximum timeout.
            self.members.live() <= 3 || suspicion.ends_at_most() <= now.time
        } else {
            // Two members must answer, and may miss one of their repeated pings.
            check.answered + usize::from(check.pings > 1) >= check.asked.min(2) * check.pings
        };
        let silence = self.silence_of(suspect, &check);
        if silence == Silence::OfZone && (check.asked == 0 || check.answered > 0) {
            self.lose_zone_of(suspect, now);
        } else if sure && silence == Silence::Unconfirmed {
            // A death in a remote zone needs a confirmation from that zone, so ask again.
            let wait = suspicion::shortest(&self.config, self.members.live());
            self.io.timers.set(Timer::Suspicion(suspect.clone()), now.time + wait);
            self.solicit(suspect);
        } else if sure {
            self.declare_dead(suspect, now);
        } else {
            self.io.counters.self_checks_void += 1;
            self.swim.awareness.degrade(1);
            self.io.timers.set(Timer::Suspicion(suspect.clone()), now.time + self.config.ping_interval);
        }
    }

    fn drop_check(&mut self, suspect: &NodeId) -> Option<Check> {
        let check = self.swim.checks.0.remove(suspect)?;
        self.io.timers.clear(&Timer::CheckEnd(suspect.clone()));
        self.swim.prober.cancel_check_pings(suspect);
        Some(check)
    }

    /// Clears a member's suspicion timers and its last check.
    pub(in crate::proto) fn clear_suspicion(&mut self, id: &NodeId) {
        for timer in
            [Timer::Suspicion(id.clone()), Timer::EarlyCheck(id.clone()), Timer::CheckEnd(id.clone())]
        {
            self.io.timers.clear(&timer);
        }
        self.drop_check(id);
    }

    fn silence_of(&self, suspect: &NodeId, check: &Check) -> Silence {
        let Some(member) = self.members.get(suspect).filter(|_| check.neighbours > 0) else {
            return Silence::Death; // in the local zone, or alone in its zone
        };
        if self.is_zone_lost(&member.body.zone) {
            return Silence::Death; // the zone has been lost for `dead_node_reclaim`
        }
        if let Some(suspicion) = member.suspicion.as_ref().filter(|_| self.zone_helper(suspect).is_some()) {
            // The zone cannot answer this node, so a helper's verdict stands in for a neighbour's.
            let is_confirmed = suspicion.by_neighbour || suspicion.reported_dead;
            return if is_confirmed { Silence::Death } else { Silence::Unconfirmed };
        }
        let is_of_it = |other: &Member| other.body.zone == member.body.zone;
        let is_heard = |other: &Member| other.heard.is_some_and(|heard| heard > check.begun);
        if !self.members.others().any(|(_, other)| is_of_it(other) && is_heard(other)) {
            return Silence::OfZone;
        }
        let missed = member.suspicion.as_ref().is_some_and(|suspicion| suspicion.by_neighbour);
        if missed { Silence::Death } else { Silence::Unconfirmed }
    }

    /// Abandons the running checks and retries each after a protocol period.
    pub(super) fn postpone_checks(&mut self, now: Now) {
        for suspect in self.running_checks().cloned().collect::<Vec<_>>() {
            self.drop_check(&suspect);
            self.io.timers.set(Timer::Suspicion(suspect), now.time + self.config.ping_interval);
        }
    }

    pub(in crate::proto) fn running_checks(&self) -> impl ExactSizeIterator<Item = &NodeId> {
        self.swim.checks.0.keys()
    }
}
