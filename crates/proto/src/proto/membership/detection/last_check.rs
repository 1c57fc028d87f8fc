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
use crate::proto::membership::Swim;
use crate::proto::{Context, Io, Member, Members, PathReports, Protocol, Time, Timer};
use crate::util::small_map::SmallMap;

/// The shortest timeout of a check, so that scheduling delay does not cause a death.
const CHECK_TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// The number of pings to a suspect that is checked before its minimum suspicion timeout. With a
/// single short one, a false report and a pause of 200 ms were enough for a death.
const EARLY_PINGS: usize = 3;
/// The longest wait for a handshake with a suspect. It outlasts the retransmission of a lost
/// packet, which takes a second.
const DIAL_TIMEOUT_MAX: Duration = Duration::from_millis(2_500);
/// The size of the control group. Two must answer, so one may have failed too.
const CONTROL_GROUP_SIZE: usize = 3;
/// The number of members of the control group that must answer.
const CONTROL_ANSWERS_MIN: usize = 2;
/// The largest cluster in which a check without a control group is valid immediately.
const SMALL_CLUSTER_MAX: usize = 3;
/// The number of pings to each member from a node that has been missing messages. Such a node
/// repeats its checks, since the control group does not answer. With single pings, one check in 200
/// would pass by chance if the node lost 80 % in each direction.
const LOSSY_PINGS: usize = 3;

/// The running checks, by suspect. Invariant: each has a `Timer::CheckEnd`.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct LastChecks(SmallMap<NodeId, LastCheck>);

#[derive(Clone, Debug)]
struct LastCheck {
    started_at: Time,
    /// The size of the control group.
    group_size: usize,
    pings_per_member: usize,
    /// The number of acks from the control group.
    acks: usize,
    /// The number of members pinged in the suspect's zone, if that is remote.
    zone_peer_count: usize,
    /// The control group and the members pinged in the suspect's zone.
    pinged_members: Vec<NodeId>,
}

/// The explanation for a suspect's silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SilenceCause {
    Death,
    /// The whole zone is silent.
    ZoneUnreachable,
    /// Other members of the zone answer, and none accuses the suspect.
    Unconfirmed,
}

impl LastChecks {
    pub(in crate::proto) fn is_running(&self, suspect: &NodeId) -> bool {
        self.0.contains_key(suspect)
    }

    /// Counts an ack from the control group.
    pub(super) fn on_control_ack(&mut self, suspect: &NodeId) {
        if let Some(check) = self.0.get_mut(suspect) {
            check.acks += 1;
        }
    }

    /// Abandons the running checks, to begin them again at `restart_at`.
    pub(super) fn postpone(&mut self, io: &mut Io, prober: &mut Prober, restart_at: Time) {
        let suspects: Vec<_> = self.suspects().cloned().collect();
        for suspect in suspects {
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
            sent_at: self.0.get(suspect)?.started_at,
            counts_from: cx.members.get(suspect)?.since,
            excuse_ttl: suspicion::min_timeout(&cx.config, cx.members.live_count()),
        };
        late_ping.grant_grace(cx, suspect, paths(suspect))
    }

    fn take(&mut self, io: &mut Io, prober: &mut Prober, suspect: &NodeId) -> Option<LastCheck> {
        let check = self.0.remove(suspect)?;

        io.timers.clear(&Timer::CheckEnd(suspect.clone()));
        prober.cancel_check_pings(suspect);
        Some(check)
    }
}

impl Swim {
    /// Clears a member's suspicion timers and its last check.
    pub(in crate::proto) fn clear_suspicion(&mut self, cx: &mut Context, id: &NodeId) {
        for timer in [Timer::Suspicion, Timer::EarlyCheck, Timer::CheckEnd] {
            cx.io.timers.clear(&timer(id.clone()));
        }
        self.remove_last_check(cx, id);
    }

    fn remove_last_check(&mut self, cx: &mut Context, suspect: &NodeId) {
        self.last_checks.take(&mut cx.io, &mut self.prober, suspect);
    }
}

impl LastCheck {
    /// Whether the control group shows that the problem is not this node's.
    fn is_valid(&self, suspicion: &Suspicion, live_count: usize, now: Time) -> bool {
        if self.group_size == 0 {
            // No control group: blame the suspect among two or three nodes, else wait for the
            // maximum timeout.
            return live_count <= SMALL_CLUSTER_MAX || suspicion.latest_deadline() <= now;
        }

        let required_acks = self.group_size.min(CONTROL_ANSWERS_MIN) * self.pings_per_member;
        if self.pings_per_member == 1 {
            return self.acks >= required_acks;
        }

        // One of the repeated pings may be lost.
        let tolerated_losses = 1;
        self.acks + tolerated_losses >= required_acks
    }

    /// The time by which all pinged members should have answered. A queue on the path can outlast
    /// the ping timeout.
    fn ack_deadline(&self, paths: PathReports<'_>) -> Time {
        let timeouts = self
            .pinged_members
            .iter()
            .filter_map(paths)
            .map(|path| path.answer_timeout);
        self.started_at + timeouts.max().unwrap_or_default()
    }

    /// Interprets a suspect's silence. `has_helper` is set if this node reaches the suspect's zone
    /// only through a helper.
    fn interpret_silence(
        &self,
        members: &Members,
        lost_zones: &LostZones,
        suspect: &Member,
        has_helper: bool,
    ) -> SilenceCause {
        if self.zone_peer_count == 0 {
            return SilenceCause::Death; // in the local zone, or alone in its zone
        }

        if lost_zones.contains(&suspect.body.zone) {
            return SilenceCause::Death; // the zone has been lost for `dead_node_reclaim`
        }

        if !has_helper && !self.has_heard_from_zone(members, suspect) {
            return SilenceCause::ZoneUnreachable;
        }

        let Some(suspicion) = &suspect.suspicion else {
            return SilenceCause::Unconfirmed;
        };

        // A zone behind a helper cannot answer this node, so the helper's report replaces an
        // accusation from that zone.
        let is_confirmed_by_helper = has_helper && suspicion.is_reported_dead;
        if suspicion.is_accused_by_zone_peer || is_confirmed_by_helper {
            SilenceCause::Death
        } else {
            SilenceCause::Unconfirmed
        }
    }

    /// Whether a message from the suspect's zone has arrived during the check.
    fn has_heard_from_zone(&self, members: &Members, suspect: &Member) -> bool {
        members
            .others()
            .filter(|(_, other)| other.body.zone == suspect.body.zone)
            .any(|(_, other)| other.last_heard > Some(self.started_at))
    }
}

impl Protocol {
    /// Starts the last check, when a suspicion times out or a peer reports the suspect dead.
    pub(in crate::proto) fn begin_check(&mut self, suspect: &NodeId) {
        let now = self.cx.now;
        if self.swim.last_checks.is_running(suspect) {
            return;
        }
        let Some(member) = self.cx.members.get(suspect) else {
            return;
        };
        let Some(suspicion) = &member.suspicion else {
            return;
        };

        let excused_until = self.swim.lost_zones.excused_until(&self.cx, suspect);
        if let Some(deadline) = excused_until
            && now.time < deadline
        {
            self.cx.set_suspicion_timer(suspect, deadline);
            return;
        }

        self.cx.io.counters.self_checks += 1;

        // An early check is more thorough: a false report plus a short pause or a lost packet must
        // not cause a death.
        let is_early = suspicion.is_early(now.time);
        let is_direct = member.is_direct();

        // A lost handshake is retransmitted only after a delay, so a check that must dial outlasts
        // a few retransmissions.
        let dial_timeout = if self.cx.needs_handshake(member) {
            suspicion.deadline().since(now.time).min(DIAL_TIMEOUT_MAX)
        } else {
            Duration::ZERO
        };

        let is_lossy = self.swim.timeouts.awareness.misses_messages();
        let pings = if is_lossy { LOSSY_PINGS } else { 1 };
        let pings_to_suspect = if is_early { EARLY_PINGS } else { pings };
        for _ in 0..pings_to_suspect {
            self.ping(suspect, PingPurpose::CheckSuspect, None);
        }

        let indirect_paths = &self.swim.indirect_paths;
        indirect_paths.request_refutation(&mut self.cx, suspect);

        let control_group = pick_control_group(&mut self.cx, suspect);
        let zone_peers = self.cx.pick_zone_peers(suspect, CONTROL_GROUP_SIZE);
        for _ in 0..pings {
            for peer in &control_group {
                self.ping(peer, PingPurpose::CheckControl(suspect.clone()), None);
            }
        }

        // These pings evaluate a whole zone, so one lost or late packet must not decide.
        for zone_peer in zone_peers.iter().cycle().take(CONTROL_GROUP_SIZE) {
            let purpose = PingPurpose::CheckZonePeer(suspect.clone());
            self.ping(zone_peer, purpose, None);
        }

        // Measured paths need less than the ping timeout, which would add half a second to each
        // detection.
        let mut timeout = self.cx.config.ping_timeout;
        if is_direct && !is_early && zone_peers.is_empty() {
            timeout = timeout.min(self.longest_ack_timeout(suspect, &control_group));
        }

        let check = LastCheck {
            started_at: now.time,
            group_size: control_group.len(),
            pings_per_member: pings,
            acks: 0,
            zone_peer_count: zone_peers.len(),
            pinged_members: [control_group, zone_peers].concat(),
        };
        self.swim.last_checks.0.insert(suspect.clone(), check);

        let deadline = now.time + timeout.max(CHECK_TIMEOUT_MIN).max(dial_timeout);
        set_check_timer(&mut self.cx, suspect, deadline);
    }

    fn longest_ack_timeout(&self, suspect: &NodeId, control_group: &[NodeId]) -> Duration {
        let ack_timeout = |id| self.swim.timeouts.for_ack(&self.cx, id);
        let group_timeouts = control_group.iter().map(ack_timeout);
        group_timeouts.fold(ack_timeout(suspect), Duration::max)
    }

    /// Ends a check that the suspect did not answer.
    pub(in crate::proto) fn end_check(&mut self, suspect: &NodeId, paths: PathReports<'_>) {
        let checks = &self.swim.last_checks;
        let grace_end = checks.grant_grace(&mut self.cx, suspect, paths);
        if let Some(deadline) = grace_end {
            self.ping(suspect, PingPurpose::CheckSuspect, None);
            set_check_timer(&mut self.cx, suspect, deadline);
            return;
        }

        let now = self.cx.now;
        let members = &self.cx.members;
        let Some(check) = self.swim.last_checks.0.get(suspect) else {
            return;
        };

        let member = members.get(suspect);
        let suspicion = member.and_then(|member| member.suspicion.as_ref());
        let (Some(member), Some(suspicion)) = (member, suspicion) else {
            self.swim.remove_last_check(&mut self.cx, suspect);
            return;
        };

        let is_valid = check.is_valid(suspicion, members.live_count(), now.time);
        let has_helper = self.zone_helper(suspect).is_some();
        let cause = check.interpret_silence(members, &self.swim.lost_zones, member, has_helper);
        // An ack from the control group, if there is one, shows that the local network works.
        let has_network = check.group_size == 0 || check.acks > 0;

        // Acks that are still queued could change either of these results.
        let may_change = !is_valid || cause == SilenceCause::ZoneUnreachable;
        let ack_deadline = check.ack_deadline(paths);
        if may_change && now.time < ack_deadline {
            set_check_timer(&mut self.cx, suspect, ack_deadline);
            return;
        }

        self.swim.remove_last_check(&mut self.cx, suspect);

        if cause == SilenceCause::ZoneUnreachable && has_network {
            self.mark_zone_lost(suspect);
        } else if is_valid && cause == SilenceCause::Unconfirmed {
            // A death in a remote zone needs a confirmation from that zone, so request one again.
            let timeout = suspicion::min_timeout(&self.cx.config, self.cx.members.live_count());
            self.cx.set_suspicion_timer(suspect, now.time + timeout);
            self.solicit(suspect);
        } else if is_valid {
            self.declare_dead(suspect);
        } else {
            // Too few of the control group answered, so the problem may be local.
            self.cx.io.counters.self_checks_void += 1;
            self.swim.timeouts.awareness.degrade(1);

            let retry_at = now.time + self.cx.config.ping_interval;
            self.cx.set_suspicion_timer(suspect, retry_at);
        }
    }
}

impl Context {
    /// Sets the time at which a suspect's last check begins.
    pub(in crate::proto::membership) fn set_suspicion_timer(
        &mut self,
        suspect: &NodeId,
        deadline: Time,
    ) {
        let timer = Timer::Suspicion(suspect.clone());
        self.io.timers.set(timer, deadline);
    }
}

fn set_check_timer(cx: &mut Context, suspect: &NodeId, deadline: Time) {
    cx.io.timers.set(Timer::CheckEnd(suspect.clone()), deadline);
}

/// Picks the control group, from the local zone if that yields at least two.
fn pick_control_group(cx: &mut Context, suspect: &NodeId) -> Vec<NodeId> {
    let members = &mut cx.members;
    let rng = &mut cx.io.rng;
    let except = BTreeSet::from([suspect.clone()]);

    let local_range = members.local_range();
    let local_group =
        members.pick_alive_within(rng, local_range.clone(), CONTROL_GROUP_SIZE, &except);

    let covers_ring = local_range.len() == members.ring().len();
    if local_group.len() >= CONTROL_ANSWERS_MIN || covers_ring {
        return local_group;
    }

    members.pick_alive(rng, CONTROL_GROUP_SIZE, &except)
}
