//! Confirmed writes: polls every member until all have the record or the timeout expires.
//!
//! A node that does not know the members yet confirms nothing, since it may be killed before it
//! meets them. A node that suspects that it is isolated also confirms nothing: the members that it
//! has lost may be alive, and count as silent. Of two equal halves, only the one with the lowest
//! node id confirms. A node that restarts judges by the deaths in its peers' tables.
//!
//! A member that this node cannot reach is polled through a helper, and its answer is marked as
//! second-hand.
//!
//! In a burst, the writes share batches and their polls share datagrams. A packet for each would
//! overrun the relays and the congestion window, and the burst would then wait for repairs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::forwarded_polls::forwarder_in_zone_of;
use crate::proto::{Context, Member, Members, Now, Output, Protocol, RingPlace, Time, Timer};
use crate::util::backoff;
use crate::wire::{AskHeld, AskHeldOf, Held, HeldBy, kind};
use crate::{
    NodeId, NodeStatus,
    types::state::{Holders, StateType},
    util::small_map::SmallMap,
};

/// The delay of the first poll in a burst. Outside a burst, the first poll goes with the write. The
/// second poll follows after twice this delay; it repairs losses.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(2);
/// The longest interval between polls, which bounds how late a delivery is noticed.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// From this poll on, which comes after a second, a silent member may be out of reach.
const LATE_POLL: u32 = 9;
/// The maximum number of running confirmations at which a write and its poll do not wait for the
/// next batch.
const UNBATCHED_MAX: usize = 8;
/// The maximum number of running confirmations at which a poll is repeated even while it is in
/// flight, so that a lost poll causes no delay. Their polls fill about two datagrams, and more
/// would hold up the records.
const REDUNDANT_MAX: usize = 64;

/// The running confirmations, by ticket. The host limits their number.
///
/// Invariant: each has a `Timer::Confirm`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confirms(BTreeMap<u64, PendingConfirm>);

#[derive(Clone, Debug)]
struct PendingConfirm {
    request: AskHeld,
    state_type: StateType,
    confirmed: BTreeSet<NodeId>,
    /// The members polled through a helper, with that helper. No other second-hand answer counts.
    forwarded_polls: BTreeSet<(NodeId, NodeId)>,
    /// The members of `confirmed` whose answer a helper passed on, with that helper.
    second_hand: BTreeMap<NodeId, NodeId>,
    /// Members that reported the record missing, with the number of the poll.
    reported_missing: SmallMap<NodeId, u32>,
    polls_sent: u32,
    deadline: Time,
    poll_interval: Duration,
}

impl PendingConfirm {
    /// Whether a node reported the record missing in the current or the previous poll. An older
    /// report may be stale.
    fn has_reported_missing(&self, node: &NodeId) -> bool {
        self.reported_missing
            .get(node)
            .is_some_and(|poll| poll + 1 >= self.polls_sent)
    }

    /// The members that may be alive, replicate the type and have not confirmed.
    fn unconfirmed<'a>(
        &self,
        members: &'a Members,
        is_unverified: impl Fn(&Member) -> bool,
    ) -> impl Iterator<Item = &'a NodeId> {
        replicas(members, &self.state_type, is_unverified)
            .filter(|id| !self.confirmed.contains(*id))
    }

    /// Whether the first poll of a member may still be in flight. The intervals double, so
    /// `poll_interval` is about the time since that poll.
    fn is_in_flight(&self, member: &Member) -> bool {
        let is_repeated = self.polls_sent > 1;
        let round_trip = member.rtt().map_or(Duration::ZERO, |rtt| rtt.min);
        is_repeated && self.poll_interval < round_trip.min(POLL_INTERVAL_MAX)
    }

    fn plan_poll(&self, cx: &mut Context) {
        let poll_at = (cx.now.time + self.poll_interval).min(self.deadline);
        cx.io
            .timers
            .set(Timer::Confirm(self.request.ticket), poll_at);
    }
}

/// The other members that may be alive and replicate a type.
fn replicas<'a>(
    members: &'a Members,
    state_type: &StateType,
    is_unverified: impl Fn(&Member) -> bool,
) -> impl Iterator<Item = &'a NodeId> {
    let others = members.others().filter(move |(_, member)| {
        let may_be_alive = member.is_live() || is_unverified(member);
        may_be_alive && !member.details().disabled_types.contains(state_type)
    });
    others.map(|(id, _)| id)
}

impl Confirms {
    fn poll_through(
        &mut self,
        cx: &mut Context,
        helper: NodeId,
        target: NodeId,
        request: &AskHeld,
    ) {
        let poll = AskHeldOf {
            target,
            ask: request.clone(),
        };
        cx.send_bundled(&helper, kind::ASK_HELD_OF, &poll);

        if let Some(confirm) = self.0.get_mut(&request.ticket) {
            confirm.forwarded_polls.insert((poll.target, helper));
        }
    }
}

impl Protocol {
    /// Finds out which live nodes have the current record or tombstone under a key. Ends in
    /// `Output::Confirmed`.
    pub fn confirm(
        &mut self,
        state_type: &StateType,
        key: &str,
        timeout: Duration,
        ticket: u64,
        now: Now,
    ) {
        self.enter(now);

        let Some((source, epoch, seq)) = self.store.last_dot(state_type, key) else {
            // A poll needs a dot, and there is none. Any member may still have the key.
            let is_unverified = |member: &Member| self.swim.isolation.may_confirm_elsewhere(member);
            let others = replicas(&self.cx.members, state_type, is_unverified);
            let holders = Holders {
                lacking: BTreeSet::from([self.me.clone()]),
                silent: others.cloned().collect(),
                ..Holders::default()
            };

            let output = Output::Confirmed { ticket, holders };
            self.cx.io.outputs.push_back(output);
            return;
        };

        let request = AskHeld {
            ticket,
            state_type: state_type.into(),
            source: source.clone(),
            epoch,
            seq,
        };
        let confirm = PendingConfirm {
            request,
            state_type: state_type.clone(),
            confirmed: BTreeSet::from([self.me.clone()]),
            forwarded_polls: BTreeSet::new(),
            second_hand: BTreeMap::new(),
            reported_missing: SmallMap::new(),
            polls_sent: 0,
            deadline: now.time + timeout,
            poll_interval: FIRST_POLL_DELAY,
        };
        self.confirms.0.insert(ticket, confirm);
        self.swim.overlay.retain_connections(now);

        if self.confirms.0.len() > UNBATCHED_MAX {
            self.confirms.0[&ticket].plan_poll(&mut self.cx);
            self.end_confirm_if_complete(ticket);
            return;
        }

        if !self.store.is_next_bulk() {
            self.flush(); // the write may be waiting for others to join its batch
        }
        self.poll_members(ticket);
    }

    /// Polls the unconfirmed members, or ends the confirmation at its deadline.
    pub(in crate::proto) fn poll_members(&mut self, ticket: u64) {
        let Some(confirm) = self.confirms.0.get_mut(&ticket) else {
            return;
        };
        if self.cx.now.time >= confirm.deadline {
            self.end_confirm(ticket);
            return;
        }

        confirm.polls_sent += 1;
        confirm.poll_interval = backoff::doubled(confirm.poll_interval, POLL_INTERVAL_MAX);
        confirm.plan_poll(&mut self.cx);

        let request = confirm.request.clone();
        let poll_number = confirm.polls_sent;
        for node in self.members_to_poll(ticket) {
            if !self.cx.is_meshed() && is_alive_but_unconnected(&self.cx.members, &node) {
                self.cx.dial(&node);
            }
            self.cx.send_bundled(&node, kind::ASK_HELD, &request);

            if let Some(helper) = self.helper_for_poll(&node, poll_number) {
                self.confirms
                    .poll_through(&mut self.cx, helper, node, &request);
            } else if poll_number == LATE_POLL && self.swim.overlay.includes(&self.cx, &node) {
                self.probe_if_silent(&node); // finds a helper if one is needed
            }
        }

        self.end_confirm_if_complete(ticket);
    }

    fn members_to_poll(&self, ticket: u64) -> Vec<NodeId> {
        let members = &self.cx.members;
        let confirm = &self.confirms.0[&ticket];
        let is_burst = self.confirms.0.len() > REDUNDANT_MAX;
        let is_unverified = |member: &Member| self.swim.isolation.may_confirm_elsewhere(member);
        let is_in_flight = |id| members.get(id).is_some_and(|to| confirm.is_in_flight(to));

        confirm
            .unconfirmed(members, is_unverified)
            .filter(|id| !is_burst || !is_in_flight(*id))
            .cloned()
            .collect()
    }

    /// The helper for a member that is out of reach. The polls rotate among the helpers, so a
    /// failed helper costs only one poll.
    fn helper_for_poll(&mut self, id: &NodeId, poll_number: u32) -> Option<NodeId> {
        let member = self.cx.members.get(id)?;
        if !member.is_live() || member.is_direct() {
            return None;
        }

        let ring_place = RingPlace::for_member(member);
        let targets = std::slice::from_ref(&ring_place);
        let mut helpers = self.swim.indirect_paths.helpers_into(&self.cx, targets);
        if helpers.is_empty() && self.zone_helper(id).is_some() {
            // In the overlay, only some members of a zone have paths.
            let zone = self.cx.members.zone_range(&ring_place.zone);
            let ring = self.cx.members.take_ring();
            helpers = self.swim.indirect_paths.helpers_into(&self.cx, &ring[zone]);
            self.cx.members.put_ring(ring);
        }

        if helpers.is_empty() {
            if poll_number < LATE_POLL {
                return None;
            }
            return forwarder_in_zone_of(&mut self.cx, id);
        }

        let earlier_polls = poll_number as usize - 1;
        let helper_index = earlier_polls % helpers.len();
        Some(helpers.swap_remove(helper_index))
    }

    fn end_confirm_if_complete(&mut self, ticket: u64) {
        let Some(confirm) = self.confirms.0.get(&ticket) else {
            return;
        };

        let is_unverified = |member: &Member| self.swim.isolation.may_confirm_elsewhere(member);
        let is_confirmed_by_all = confirm
            .unconfirmed(&self.cx.members, is_unverified)
            .next()
            .is_none();
        if is_confirmed_by_all && self.sync_state.knows_members() {
            self.end_confirm(ticket);
        }
    }

    fn end_confirm(&mut self, ticket: u64) {
        self.cx.io.timers.clear(&Timer::Confirm(ticket));
        let Some(mut confirm) = self.confirms.0.remove(&ticket) else {
            return;
        };

        let is_unverified = |member: &Member| self.swim.isolation.may_confirm_elsewhere(member);
        let (missing, mut silent): (BTreeSet<_>, BTreeSet<_>) = confirm
            .unconfirmed(&self.cx.members, is_unverified)
            .cloned()
            .partition(|node| confirm.has_reported_missing(node));

        if !self.sync_state.knows_members() {
            // This node's copy may be the only one.
            let me = confirm.confirmed.take(&self.me);
            silent.extend(me);
        }

        let holders = Holders {
            confirmed: confirm.confirmed,
            lacking: missing,
            silent,
            second_hand: confirm.second_hand,
        };
        let output = Output::Confirmed { ticket, holders };
        self.cx.io.outputs.push_back(output);
    }

    /// Handles a member's own answer to a poll.
    pub(in crate::proto) fn on_poll_answer(
        &mut self,
        from: &NodeId,
        Held { ticket }: Held,
        holds: bool,
    ) {
        let Some(confirm) = self.confirms.0.get_mut(&ticket) else {
            let answer = HeldBy {
                ticket,
                node_id: from.clone(),
                holds,
            };
            self.disseminator
                .polls
                .pass_back(&mut self.cx, from, answer);
            return;
        };

        if holds {
            confirm.confirmed.insert(from.clone());
            confirm.second_hand.remove(from);
            self.end_confirm_if_complete(ticket);
        } else {
            confirm
                .reported_missing
                .insert(from.clone(), confirm.polls_sent);
        }
    }

    /// Handles an answer that a helper has passed on.
    pub(in crate::proto) fn on_forwarded_answer(&mut self, from: &NodeId, answer: HeldBy) {
        let Some(confirm) = self.confirms.0.get_mut(&answer.ticket) else {
            self.disseminator
                .polls
                .pass_back(&mut self.cx, from, answer);
            return;
        };

        let HeldBy {
            ticket,
            node_id,
            holds,
        } = answer;
        let target_and_helper = (node_id.clone(), from.clone());
        if !confirm.forwarded_polls.contains(&target_and_helper) {
            self.cx.io.counters.answers_ignored += 1;
            return;
        }

        if !holds {
            confirm.reported_missing.insert(node_id, confirm.polls_sent);
            return;
        }

        let is_new = confirm.confirmed.insert(node_id.clone());
        if is_new {
            confirm.second_hand.insert(node_id, from.clone());
            self.end_confirm_if_complete(ticket);
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(in crate::proto) fn running_confirms(&self) -> impl DoubleEndedIterator<Item = &u64> {
        self.confirms.0.keys()
    }
}

fn is_alive_but_unconnected(members: &Members, id: &NodeId) -> bool {
    members
        .get(id)
        .is_some_and(|member| !member.is_connected && member.status == NodeStatus::Alive)
}
