//! The last check before a suspect is declared dead: this node pings it, and some alive members as
//! a control group. Reports from peers alone never cause a death.
//!
//! This check protects healthy members; the length of a suspicion does not. Among 32 simulated
//! nodes of which one loses 80 % of its packets, a suspicion of 3 s with three accusers causes 61
//! false deaths a minute without the check. With it there are none, even at 250 ms with one
//! accuser.

use std::collections::BTreeSet;
use std::time::Duration;

use super::grace::LatePing;
use super::lost_zones::LostZones;
use super::probe::{PingPurpose, Prober};
use super::suspicion::{self, Suspicion};
use crate::NodeId;
use crate::proto::{Context, Io, Member, Members, PathReports, Protocol, Time, Timer};
use crate::util::small_map::SmallMap;

/// The shortest timeout of a check, so that scheduling delay does not cause a death.
const CHECK_MIN: Duration = Duration::from_millis(50);
/// Pings to a suspect that is checked before its minimum suspicion timeout. With a single short
/// one, a false report and a pause of 200 ms were enough for a death.
const EARLY_PINGS: usize = 3;
/// The longest wait for a handshake with a suspect. It outlasts the repetition of a lost packet,
/// which takes a second.
const DIAL_WAIT_MAX: Duration = Duration::from_millis(2_500);
/// The size of the control group. Two must answer, so one may have failed too.
const CHECK_OTHERS: usize = 3;
/// Pings to each member from a node that has been missing messages. Its checks are void again and
/// again, and with single pings one in 200 would pass by chance if it lost 80 % in each direction.
const LOSSY_PINGS: usize = 3;

/// The running checks, by suspect. Invariant: each has a `Timer::CheckEnd`.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct LastChecks(SmallMap<NodeId, Check>);

#[derive(Clone, Debug)]
struct Check {
    begun: Time,
    /// The size of the control group, the pings to each of its members, and their acks.
    asked: usize,
    pings: usize,
    answered: usize,
    /// The number of members pinged in the suspect's zone, if that is remote.
    neighbours: usize,
    /// The control group and those members.
    witnesses: Vec<NodeId>,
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

    /// Clears a member's suspicion timers and its last check.
    pub(in crate::proto) fn clear_suspicion(
        &mut self,
        io: &mut Io,
        prober: &mut Prober,
        id: &NodeId,
    ) {
        for timer in [Timer::Suspicion, Timer::EarlyCheck, Timer::CheckEnd] {
            io.timers.clear(&timer(id.clone()));
        }
        self.take(io, prober, id);
    }

    /// Abandons the running checks, to begin them again at `until`.
    pub(super) fn postpone(&mut self, io: &mut Io, prober: &mut Prober, restart_at: Time) {
        for suspect in self.suspects().cloned().collect::<Vec<_>>() {
            self.take(io, prober, &suspect);
            io.timers.set(Timer::Suspicion(suspect), restart_at);
        }
    }

    pub(in crate::proto) fn suspects(&self) -> impl ExactSizeIterator<Item = &NodeId> {
        self.0.keys()
    }

    /// Returns the new end of a check, if packets that arrived during the suspicion excuse the
    /// suspect.
    fn grant_grace(
        &self,
        cx: &mut Context,
        suspect: &NodeId,
        paths: PathReports<'_>,
    ) -> Option<Time> {
        let late_ping = LatePing {
            sent: self.0.get(suspect)?.begun,
            counts_from: cx.members.get(suspect)?.since,
            excuses_for: suspicion::shortest(&cx.config, cx.members.live()),
        };
        late_ping.grant_grace(cx, suspect, paths(suspect))
    }

    fn take(&mut self, io: &mut Io, prober: &mut Prober, suspect: &NodeId) -> Option<Check> {
        let check = self.0.remove(suspect)?;
        io.timers.clear(&Timer::CheckEnd(suspect.clone()));
        prober.cancel_check_pings(suspect);
        Some(check)
    }
}

impl Check {
    /// Whether the control group shows that the fault is not this node's.
    fn is_valid(&self, suspicion: &Suspicion, live: usize, now: Time) -> bool {
        if self.asked == 0 {
            // No control group: blame the suspect among two or three nodes, else wait for the
            // maximum timeout.
            live <= 3 || suspicion.ends_at_most() <= now
        } else {
            // Two members must answer, and may miss one of their repeated pings.
            self.answered + usize::from(self.pings > 1) >= self.asked.min(2) * self.pings
        }
    }

    /// The time by which all witnesses should have answered. A queue on the way can outlast the
    /// ping timeout.
    fn answers_due(&self, paths: PathReports<'_>) -> Time {
        let timeouts = self
            .witnesses
            .iter()
            .filter_map(paths)
            .map(|path| path.answer_within);
        self.begun + timeouts.max().unwrap_or_default()
    }

    /// Interprets a suspect's silence. `has_helper` if this node reaches its zone only through a
    /// helper.
    fn silence(
        &self,
        members: &Members,
        lost_zones: &LostZones,
        suspect: &Member,
        has_helper: bool,
    ) -> Silence {
        if self.neighbours == 0 {
            return Silence::Death; // in the local zone, or alone in its zone
        }
        if lost_zones.contains(&suspect.body.zone) {
            return Silence::Death; // the zone has been lost for `dead_node_reclaim`
        }
        let is_heard =
            |other: &Member| other.body.zone == suspect.body.zone && other.heard > Some(self.begun);
        if !has_helper && !members.others().any(|(_, other)| is_heard(other)) {
            return Silence::OfZone;
        }
        // A zone behind a helper cannot answer this node, so the helper's verdict stands in for a
        // neighbour's.
        let is_confirmed =
            |suspicion: &Suspicion| suspicion.by_neighbour || has_helper && suspicion.reported_dead;
        if suspect.suspicion.as_deref().is_some_and(is_confirmed) {
            Silence::Death
        } else {
            Silence::Unconfirmed
        }
    }
}

impl Protocol {
    /// Starts the last check, when a suspicion times out or a peer reports the suspect dead.
    pub(in crate::proto) fn begin_check(&mut self, suspect: &NodeId) {
        let now = self.cx.now;
        if self.swim.checks.is_running(suspect) {
            return;
        }
        let Some(member) = self.cx.members.get(suspect) else {
            return;
        };
        let Some(suspicion) = &member.suspicion else {
            return;
        };
        let excused = self.swim.lost.excused_until(&self.cx, suspect);
        if let Some(until) = excused.filter(|until| now.time < *until) {
            self.cx
                .io
                .timers
                .set(Timer::Suspicion(suspect.clone()), until);
            return;
        }
        self.cx.io.counters.self_checks += 1;
        // An early check is more patient: a false report plus a short pause or a lost packet must
        // not cause a death.
        let is_early = suspicion.is_early(now.time);
        let is_direct = member.is_direct();
        // A lost handshake is repeated only after a while, so a check that must dial outlasts a few
        // repetitions.
        let dials = !member.linked && !self.cx.is_meshed();
        let to_dial = if dials {
            suspicion.ends().since(now.time).min(DIAL_WAIT_MAX)
        } else {
            Duration::ZERO
        };
        let pings = if self.swim.timeouts.awareness.misses_messages() {
            LOSSY_PINGS
        } else {
            1
        };
        let pings_to_suspect = if is_early { EARLY_PINGS } else { pings };
        for _ in 0..pings_to_suspect {
            self.ping(suspect, PingPurpose::Check, None);
        }
        self.swim.indirect.ask_for_refutation(&mut self.cx, suspect);
        let others = pick_control_group(&mut self.cx, suspect);
        let neighbours = self.cx.pick_neighbours(suspect, CHECK_OTHERS);
        for other in others.iter().cycle().take(others.len() * pings) {
            self.ping(other, PingPurpose::CheckOther(suspect.clone()), None);
        }
        // These pings judge a whole zone, so one lost or late packet must not decide.
        for neighbour in neighbours.iter().cycle().take(CHECK_OTHERS) {
            self.ping(
                neighbour,
                PingPurpose::CheckNeighbour(suspect.clone()),
                None,
            );
        }
        let mut wait = self.cx.config.ping_timeout;
        // Measured paths need less than the ping timeout, which would add half a second to each
        // detection.
        if is_direct && !is_early && neighbours.is_empty() {
            let for_ack = |id| self.swim.timeouts.for_ack(&self.cx, id);
            wait = wait.min(
                others
                    .iter()
                    .map(for_ack)
                    .fold(for_ack(suspect), Duration::max),
            );
        }
        let check = Check {
            begun: now.time,
            asked: others.len(),
            pings,
            answered: 0,
            neighbours: neighbours.len(),
            witnesses: [others, neighbours].concat(),
        };
        self.swim.checks.0.insert(suspect.clone(), check);
        self.cx.io.timers.set(
            Timer::CheckEnd(suspect.clone()),
            now.time + wait.max(CHECK_MIN).max(to_dial),
        );
    }

    /// Ends a check that the suspect did not answer.
    pub(in crate::proto) fn end_check(&mut self, suspect: &NodeId, paths: PathReports<'_>) {
        if let Some(until) = self.swim.checks.grant_grace(&mut self.cx, suspect, paths) {
            self.ping(suspect, PingPurpose::Check, None);
            self.cx
                .io
                .timers
                .set(Timer::CheckEnd(suspect.clone()), until);
            return;
        }
        let now = self.cx.now;
        let Some(check) = self.swim.checks.0.get(suspect) else {
            return;
        };
        let member = self.cx.members.get(suspect);
        let Some((member, suspicion)) =
            member.and_then(|member| Some((member, member.suspicion.as_ref()?)))
        else {
            self.swim
                .checks
                .take(&mut self.cx.io, &mut self.swim.prober, suspect);
            return;
        };
        let is_valid = check.is_valid(suspicion, self.cx.members.live(), now.time);
        let silence = check.silence(
            &self.cx.members,
            &self.swim.lost,
            member,
            self.zone_helper(suspect).is_some(),
        );
        let is_connected = check.asked == 0 || check.answered > 0;
        let answers_due = check.answers_due(paths);
        if (!is_valid || silence == Silence::OfZone) && now.time < answers_due {
            self.cx
                .io
                .timers
                .set(Timer::CheckEnd(suspect.clone()), answers_due);
            return;
        }
        self.swim
            .checks
            .take(&mut self.cx.io, &mut self.swim.prober, suspect);
        if silence == Silence::OfZone && is_connected {
            self.lose_zone_of(suspect);
        } else if is_valid && silence == Silence::Unconfirmed {
            // A death in a remote zone needs a confirmation from that zone, so ask again.
            let wait = suspicion::shortest(&self.cx.config, self.cx.members.live());
            self.cx
                .io
                .timers
                .set(Timer::Suspicion(suspect.clone()), now.time + wait);
            self.solicit(suspect);
        } else if is_valid {
            self.declare_dead(suspect);
        } else {
            self.cx.io.counters.self_checks_void += 1;
            self.swim.timeouts.awareness.degrade(1);
            self.cx.io.timers.set(
                Timer::Suspicion(suspect.clone()),
                now.time + self.cx.config.ping_interval,
            );
        }
    }
}

/// Picks the control group, from the local zone if that yields at least two.
fn pick_control_group(cx: &mut Context, suspect: &NodeId) -> Vec<NodeId> {
    let home = cx.members.local_part();
    let except = BTreeSet::from([suspect.clone()]);
    let near = cx
        .members
        .some_alive_within(&mut cx.io.rng, home.clone(), CHECK_OTHERS, &except);
    let is_all = home.len() == cx.members.ring().len();
    if near.len() > 1 || is_all {
        near
    } else {
        cx.members.some_alive(&mut cx.io.rng, CHECK_OTHERS, &except)
    }
}
