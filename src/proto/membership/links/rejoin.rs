//! Redials dead and departed members at their last address, since a node that restarts or was cut off may know no peer.
//! A member revives only once it is heard.

use std::{cmp::Reverse, collections::BTreeSet, net::SocketAddr, time::Duration};

use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Output, Protocol,
        membership::table::members::{Member, RingPlace},
        timers::Timer,
    },
    wire::{CloseCode, message::kind},
};

/// Roughly the time that a process needs to restart.
const FIRST: Duration = Duration::from_millis(50);
/// The interval between rounds of calls to a missing member.
const EVERY: Duration = Duration::from_secs(1);
/// How long all members call a missing one. After that it is *absent*, and only its ring successors call it.
pub(crate) const CALLED_FOR: Duration = Duration::from_secs(60);
/// Callers per round, cluster-wide: a thousand would keep the member from starting.
const CALLERS: usize = 4;
/// The ring successors that call an absent member; the second covers an unnoticed crash of the first.
const SUCCESSORS: usize = 2;
/// Absent members called per `EVERY`. Where names change with each start, there are always some that never return.
const ABSENT_PER_ROUND: usize = 4;
/// The most absent members called, so that each is reached before it concludes that it is the first node.
const ABSENT_MAX: usize = 2 * ABSENT_PER_ROUND;

impl Protocol {
    /// Scales an interval so that about `CALLERS` members act in each `every`.
    pub(super) fn shared_out(&self, every: Duration) -> Duration {
        let others = self.members.live().saturating_sub(1);
        every * u32::try_from(others.div_ceil(CALLERS).max(1)).unwrap_or(u32::MAX)
    }

    /// The delay before the first call to a missing member.
    pub(super) fn first_return(&mut self) -> Duration {
        let spread = self.shared_out(EVERY).saturating_sub(EVERY);
        FIRST + self.io.jitter(spread)
    }

    /// Starts calling a member that left, died or does not answer.
    pub(in crate::proto) fn await_return(&mut self, id: &NodeId, now: Now) {
        if !self.is_leaving() {
            let wait = self.first_return();
            self.io.timers.set_by(Timer::DialMissing(id.clone()), now.time + wait);
            self.ask_seeds_of(id, now);
        }
    }

    /// Stops calling after a permanent refusal: another node has the address, or this node is not trusted.
    pub(super) fn note_refused_call(&mut self, id: &NodeId, code: Option<CloseCode>) {
        let passing = [
            CloseCode::LEFT,
            CloseCode::RESTARTING,
            CloseCode::DUPLICATE_CONNECTION,
            CloseCode::RATE_LIMITED,
            CloseCode::TOO_SLOW,
            CloseCode::TOO_MANY_CONNECTIONS,
        ];
        if code.is_some_and(|code| !passing.contains(&code)) {
            self.io.timers.clear(&Timer::DialMissing(id.clone()));
            self.members.note(id, |member| member.refuses = true);
        }
    }

    pub(in crate::proto) fn dial_missing(&mut self, id: &NodeId, now: Now) {
        let Some(member) = self.members.get(id).filter(|_| !self.is_leaving()) else { return };
        let (status, linked, address) = (member.status, member.linked, member.body.address);
        let is_over = match status {
            // A sole survivor's probes are void, so it suspects nobody for a long time.
            NodeStatus::Alive => !member.is_unanswering(),
            _ => now.time.since(member.since) >= CALLED_FOR,
        };
        // Another member may have the address by now.
        let is_taken = || {
            self.members.others().any(|(other, m)| other != id && m.is_live() && m.body.address == address)
        };
        if is_over || is_taken() {
            if !member.is_live() {
                self.plan_absent_dials(now);
            }
            return;
        }
        // A member that left is still shutting down while its connection is open.
        if status != NodeStatus::Left || !linked {
            self.io.outputs.push_back(Output::DialMissing { to: id.clone(), address });
        }
        match status {
            NodeStatus::Suspect => self.ask_sign_of_life(id, now),
            // If the old process is alive after all, it refutes this.
            NodeStatus::Dead if linked => self.send_dead(id),
            _ => {}
        }
        let next = self.shared_out(EVERY);
        self.io.timers.set(Timer::DialMissing(id.clone()), now.time + next);
    }

    pub(in crate::proto) fn plan_absent_dials(&mut self, now: Now) {
        if self.io.timers.at(&Timer::DialAbsent).is_none() {
            self.io.timers.set(Timer::DialAbsent, now.time + FIRST);
        }
    }

    /// Calls absent members until they are forgotten. One that returns with no seed up would found an empty cluster.
    pub(in crate::proto) fn dial_absent(&mut self, now: Now) {
        if self.is_leaving() || self.members.len() == self.members.live() {
            return;
        }
        let absent = self.latest_absent();
        let every = EVERY.max(self.config.ping_interval);
        let rounds = if absent.len() > ABSENT_PER_ROUND { 2 } else { 1 };
        self.io.timers.set(Timer::DialAbsent, now.time + every * rounds);
        let hears_nobody = now.time.since(self.swim.isolation.heard()) > every;
        for (place, address) in absent {
            if hears_nobody || self.is_successor_of(&place) {
                self.io.outputs.push_back(Output::DialMissing { to: place.node_id, address });
            }
        }
    }

    /// The members that went last, except those whose address a later member took.
    fn latest_absent(&self) -> Vec<(RingPlace, SocketAddr)> {
        let (live, mut gone): (Vec<_>, Vec<_>) =
            self.members.iter().map(|(_, member)| member).partition(|member| member.is_live());
        let mut taken: BTreeSet<_> = live.iter().map(|member| member.body.address).collect();
        gone.sort_by_key(|member| Reverse(member.since));
        gone.into_iter()
            .filter(|member| taken.insert(member.body.address) && !member.refuses)
            .filter(|member| self.io.timers.at(&Timer::DialMissing(member.body.node_id.clone())).is_none())
            .filter(|member| member.status == NodeStatus::Dead || !member.linked)
            .take(ABSENT_MAX)
            .map(|member| (RingPlace::of(member), member.body.address))
            .collect()
    }

    /// Whether this node is among the first `SUCCESSORS` alive members after a ring position.
    fn is_successor_of(&self, place: &RingPlace) -> bool {
        let distance = |member: &Member| member.place.wrapping_sub(place.hash);
        let mine = distance(self.members.me());
        let is_nearer = |member: &Member| member.status == NodeStatus::Alive && distance(member) < mine;
        self.members.others().filter(|(_, member)| is_nearer(member)).take(SUCCESSORS).count() < SUCCESSORS
    }

    /// Contacts a random dead member, so that a healed partition merges. Includes members that left without a signed
    /// claim, or a false report of a leave could keep the halves apart.
    pub(in crate::proto) fn heal_partition(&mut self, now: Now) {
        self.io.timers.set(Timer::HealPartition, now.time + self.config.push_pull_interval / 4);
        let dead = self.members.ids_where(Member::is_gone_unsigned);
        if let Some(id) = self.random_lost_member().filter(|_| !self.is_leaving()) {
            self.dial(&id);
        }
        if dead.is_empty() || self.is_leaving() {
            return;
        }
        let id = &dead[self.io.rng.usize(..dead.len())];
        if self.members.is_linked(id) { self.send_dead(id) } else { self.dial(id) }
    }

    /// Informs a member that this node considers it dead, so that it can refute.
    pub(in crate::proto) fn send_dead(&mut self, id: &NodeId) {
        if let Some(accusation) = self.accusation(id, true) {
            self.io.send_part(&self.members, id, kind::ACCUSATION, &accusation);
        }
    }
}
