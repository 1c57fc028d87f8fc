//! Redials dead and departed members at their last address, since a node that restarts or was
//! isolated may know no peer. A member revives only once a message arrives from it.

use std::{cmp::Reverse, collections::BTreeSet, net::SocketAddr, time::Duration};

use crate::proto::membership::Swim;
use crate::proto::{Context, Member, Members, Output, Protocol, RingPlace, Timer};
use crate::types::node::POD_TAG;
use crate::wire::CloseCode;
use crate::{NodeId, NodeStatus};

/// Roughly the time that a process needs to restart.
const FIRST_DIAL_DELAY: Duration = Duration::from_millis(50);
/// The interval between rounds of dials to a missing member. It bounds how long a restarted member
/// stays alone.
pub(in crate::proto) const REDIAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long all members dial a missing one. After that it is *absent*, and only its ring successors
/// dial it.
pub(crate) const REDIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of members that dial per round, cluster-wide. A thousand dials would keep the member
/// from starting.
const DIALLERS: usize = 4;
/// The number of ring successors that dial an absent member; the second covers an unnoticed crash
/// of the first.
const SUCCESSORS: usize = 2;
/// The number of absent members dialled per `REDIAL_INTERVAL`. Where names change with each start,
/// there are always some that never return.
const ABSENT_PER_ROUND: usize = 4;
/// The maximum number of absent members dialled, so that each is reached before it concludes that
/// it is the first node.
const ABSENT_MAX: usize = 2 * ABSENT_PER_ROUND;
/// The number of attempts to heal a partition in each push-pull interval.
const HEAL_ROUNDS_PER_PUSH_PULL: u32 = 4;

impl Swim {
    /// Starts dialling a member that left, died or does not answer.
    pub(in crate::proto) fn schedule_redial(&self, cx: &mut Context, id: &NodeId) {
        if self.leave.has_started() {
            return;
        }

        let dial_at = cx.now.time + draw_first_delay(cx);
        let timer = Timer::DialMissing(id.clone());
        cx.io.timers.set_at_latest(timer, dial_at);
    }

    /// Dials absent members until they are forgotten. A member that returns while no seed is
    /// running would otherwise start an empty cluster.
    pub(in crate::proto) fn dial_absent(&self, cx: &mut Context) {
        if self.leave.has_started() || cx.members.len() == cx.members.live_count() {
            return;
        }

        let absent_members = latest_absent(cx);
        let interval = REDIAL_INTERVAL.max(cx.config.ping_interval);
        // A round with more members takes longer, which keeps the rate of dials within its bound.
        let round_interval = if absent_members.len() > ABSENT_PER_ROUND {
            interval * 2
        } else {
            interval
        };
        let next_round_at = cx.now.time + round_interval;
        cx.io.timers.set(Timer::DialAbsent, next_round_at);

        // If no messages arrive, this node cannot count on the successors to dial.
        let are_all_silent = cx.now.time.since(self.isolation.last_heard()) > interval;
        for (place, address) in absent_members {
            if are_all_silent || is_successor_of(&cx.members, &place) {
                cx.io.outputs.push_back(Output::DialMissing {
                    to: place.node_id,
                    address,
                });
            }
        }
    }
}

impl Protocol {
    /// Dials a member that has recently gone missing, and schedules the next round.
    pub(in crate::proto) fn dial_missing(&mut self, id: &NodeId) {
        if self.swim.leave.has_started() {
            return;
        }
        let Some(member) = self.cx.members.get(id) else {
            return;
        };

        let status = member.status;
        let is_connected = member.is_connected;
        let address = member.body.address;

        let should_stop = match status {
            // A sole survivor's probes accuse nobody for a long time, so the member may still count
            // as alive.
            NodeStatus::Alive => !member.is_unresponsive(),
            NodeStatus::Left if member.body.left && is_pod(member) => true,
            _ => self.cx.now.time.since(member.since) >= REDIAL_TIMEOUT,
        };
        if should_stop || is_address_reused(&self.cx.members, id, address) {
            if !member.is_live() {
                plan_absent_dials(&mut self.cx);
            }
            return;
        }

        // A member that left is still shutting down while its connection is open.
        let is_leaving = status == NodeStatus::Left && is_connected;
        if !is_leaving {
            self.cx.io.outputs.push_back(Output::DialMissing {
                to: id.clone(),
                address,
            });
        }

        if status == NodeStatus::Suspect {
            self.send_liveness_ping(id);
        } else if status == NodeStatus::Dead && is_connected {
            // If the old process is alive after all, it refutes this.
            self.cx.send_dead(id);
        }

        let next_round_at = self.cx.now.time + shared_interval(&self.cx.members, REDIAL_INTERVAL);
        let timer = Timer::DialMissing(id.clone());
        self.cx.io.timers.set(timer, next_round_at);
    }

    /// Contacts a random dead member, so that a healed partition merges. Includes members that left
    /// without a signed claim, or a false report of a leave could keep the halves apart.
    pub(in crate::proto) fn heal_partition(&mut self) {
        let interval = self.cx.config.push_pull_interval / HEAL_ROUNDS_PER_PUSH_PULL;
        let next_round_at = self.cx.now.time + interval;
        self.cx.io.timers.set(Timer::HealPartition, next_round_at);

        let dead_ids = self.cx.members.ids_where(Member::is_dead_or_closed);
        let lost_member = self.swim.lost_zones.pick_member(&mut self.cx);
        if self.swim.leave.has_started() {
            return;
        }

        if let Some(id) = lost_member {
            self.cx.dial(&id);
        }

        if dead_ids.is_empty() {
            return;
        }

        let index = self.cx.io.rng.usize(..dead_ids.len());
        let id = &dead_ids[index];
        if self.cx.members.is_connected(id) {
            self.cx.send_dead(id);
        } else {
            self.cx.dial(id);
        }
    }
}

/// Whether a member is a pod, whose address goes to another pod. If it returns, it dials its seeds.
fn is_pod(member: &Member) -> bool {
    member.body.tags.contains_key(POD_TAG)
}

/// Whether another live member has the address by now.
fn is_address_reused(members: &Members, id: &NodeId, address: SocketAddr) -> bool {
    members
        .others()
        .filter(|(other_id, _)| *other_id != id)
        .any(|(_, other)| other.is_live() && other.body.address == address)
}

/// Scales an interval so that about `DIALLERS` members act in each `interval`.
pub(super) fn shared_interval(members: &Members, interval: Duration) -> Duration {
    let others = members.live_count().saturating_sub(1);
    let factor = others.div_ceil(DIALLERS).max(1);
    interval * u32::try_from(factor).unwrap_or(u32::MAX)
}

/// Draws the delay before the first dial to a missing member.
fn draw_first_delay(cx: &mut Context) -> Duration {
    let max_jitter = shared_interval(&cx.members, REDIAL_INTERVAL).saturating_sub(REDIAL_INTERVAL);
    FIRST_DIAL_DELAY + cx.io.jitter(max_jitter)
}

/// Stops dialling after a permanent refusal: another node has the address, or this node is not
/// trusted.
pub(super) fn stop_if_refused(cx: &mut Context, id: &NodeId, code: Option<CloseCode>) {
    let temporary_codes = [
        CloseCode::LEFT,
        CloseCode::RESTARTING,
        CloseCode::DUPLICATE_CONNECTION,
        CloseCode::RATE_LIMITED,
        CloseCode::TOO_SLOW,
        CloseCode::TOO_MANY_CONNECTIONS,
    ];

    if code.is_some_and(|code| !temporary_codes.contains(&code)) {
        cx.io.timers.clear(&Timer::DialMissing(id.clone()));
        cx.members.update_local(id, |member| {
            member.refuses_dials = true;
        });
    }
}

/// Starts the rounds of `dial_absent`, unless they are running.
pub(in crate::proto) fn plan_absent_dials(cx: &mut Context) {
    if cx.io.timers.deadline(&Timer::DialAbsent).is_none() {
        let dial_at = cx.now.time + FIRST_DIAL_DELAY;
        cx.io.timers.set(Timer::DialAbsent, dial_at);
    }
}

/// The members that died or left last, except those whose address a later member has reused.
fn latest_absent(cx: &Context) -> Vec<(RingPlace, SocketAddr)> {
    let (live_members, mut departed_members): (Vec<_>, Vec<_>) = cx
        .members
        .iter()
        .map(|(_, member)| member)
        .partition(|member| member.is_live());

    let mut used_addresses: BTreeSet<_> = live_members
        .iter()
        .map(|member| member.body.address)
        .collect();
    departed_members.sort_by_key(|member| Reverse(member.since));

    let mut absent_members = Vec::new();
    for member in departed_members {
        let is_last_at_address = used_addresses.insert(member.body.address);
        let redial_timer = Timer::DialMissing(member.body.node_id.clone());
        let is_being_redialled = cx.io.timers.deadline(&redial_timer).is_some();
        let is_shutting_down = member.status != NodeStatus::Dead && member.is_connected;

        let needs_dial = !member.refuses_dials && !is_being_redialled && !is_shutting_down;
        if is_last_at_address && needs_dial && !is_pod(member) {
            absent_members.push((RingPlace::for_member(member), member.body.address));
        }

        if absent_members.len() == ABSENT_MAX {
            break;
        }
    }

    absent_members
}

/// Whether this node is among the first `SUCCESSORS` alive members after a ring position.
fn is_successor_of(members: &Members, place: &RingPlace) -> bool {
    let distance = |member: &Member| member.ring_position.wrapping_sub(place.hash);
    let my_distance = distance(members.me());

    let nearer_members = members
        .others()
        .filter(|(_, member)| member.status == NodeStatus::Alive && distance(member) < my_distance);
    nearer_members.take(SUCCESSORS).count() < SUCCESSORS
}
