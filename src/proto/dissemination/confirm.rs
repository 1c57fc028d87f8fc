//! Confirmed writes: polls every member until all have the record or the time is up. A node that
//! does not know the members yet confirms nothing, since it may be killed before it meets them. Nor
//! does one that suspects that it is isolated: the members that it has lost may be alive, and count
//! as silent.
//!
//! A member that this node cannot reach is polled through a helper, and its answer is marked as
//! second-hand.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::forwarded_polls::neighbour_to_ask;
use crate::proto::{Context, Member, Members, Now, Output, Protocol, RingPlace, Time, Timer};
use crate::util::backoff;
use crate::wire::{AskHeld, AskHeldOf, Held, HeldBy, kind};
use crate::{Holders, NodeId, NodeStatus, StateType, util::small_map::SmallMap};

/// The first poll goes with the write. Half of the wait for the second, which repairs losses and
/// serves older members.
const FIRST_WAIT: Duration = Duration::from_millis(2);
/// The longest interval between polls, which bounds how late a delivery is noticed.
const ASK_MAX: Duration = Duration::from_millis(500);
/// From this poll on, which comes after a second, a silent member may be out of reach.
const LATE_POLL: u32 = 9;
/// The most concurrent confirmations; a further one ends at once.
const CONFIRMS_MAX: usize = 1_024;

/// The running confirmations, by ticket. Invariant: each has a `Timer::Confirm`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confirms(SmallMap<u64, Confirm>);

#[derive(Clone, Debug)]
struct Confirm {
    ask: AskHeld,
    of: StateType,
    reached: BTreeSet<NodeId>,
    /// The members polled through a helper, with that helper. No other second-hand answer counts.
    forwarded: BTreeSet<(NodeId, NodeId)>,
    /// The members of `reached` whose answer a helper passed on, with that helper.
    second_hand: BTreeMap<NodeId, NodeId>,
    /// Members that reported the record missing, with the number of the poll.
    lacking: SmallMap<NodeId, u32>,
    asked: u32,
    ends: Time,
    wait: Duration,
}

impl Confirm {
    /// Whether a node recently reported the record missing. An older report may be stale.
    fn is_lacking(&self, node: &NodeId) -> bool {
        self.lacking
            .get(node)
            .is_some_and(|poll| poll + 1 >= self.asked)
    }

    /// The members that may be alive, replicate the type and have not confirmed.
    fn unconfirmed<'a>(
        &self,
        members: &'a Members,
        is_doubted: impl Fn(&Member) -> bool,
    ) -> impl Iterator<Item = &'a NodeId> {
        let others = members.others().filter(move |(id, member)| {
            (member.is_live() || is_doubted(member))
                && !member.notes().disabled.contains(&self.of)
                && !self.reached.contains(*id)
        });
        others.map(|(id, _)| id)
    }

    fn plan_poll(&self, cx: &mut Context) {
        cx.io.timers.set(
            Timer::Confirm(self.ask.ticket),
            (cx.now.time + self.wait).min(self.ends),
        );
    }
}

impl Confirms {
    fn ask_through(&mut self, cx: &mut Context, helper: NodeId, target: NodeId, ask: &AskHeld) {
        let request = AskHeldOf {
            target,
            ask: ask.clone(),
        };
        cx.send_part(&helper, kind::ASK_HELD_OF, &request);
        if let Some(confirm) = self.0.get_mut(&ask.ticket) {
            confirm.forwarded.insert((request.target, helper));
        }
    }
}

impl Protocol {
    /// Finds out which live nodes have the current record or tombstone under a key. Ends in
    /// `Output::Confirmed`.
    pub(crate) fn confirm(
        &mut self,
        state_type: &StateType,
        key: &str,
        limit: Duration,
        ticket: u64,
        now: Now,
    ) {
        self.enter(now);
        let Some((source, epoch, seq)) = self.store.last_dot(state_type, key) else {
            let holders = Holders {
                lacking: self.alive(),
                ..Holders::default()
            };
            self.cx
                .io
                .outputs
                .push_back(Output::Confirmed { ticket, holders });
            return;
        };
        let ask = AskHeld {
            ticket,
            state_type: state_type.into(),
            source: source.clone(),
            epoch,
            seq,
        };
        let confirm = Confirm {
            ask,
            of: state_type.clone(),
            reached: BTreeSet::from([self.me.clone()]),
            forwarded: BTreeSet::new(),
            second_hand: BTreeMap::new(),
            lacking: SmallMap::new(),
            asked: 0,
            ends: now.time + limit,
            wait: FIRST_WAIT,
        };
        self.confirms.0.insert(ticket, confirm);
        self.swim.overlay.hold_connections(now);
        if self.confirms.0.len() > CONFIRMS_MAX {
            self.end_confirm(ticket);
            return;
        }
        if !self.store.is_next_bulk() {
            self.flush(); // the write may be waiting for others to join its batch
        }
        self.ask_again(ticket);
    }

    /// Polls the unconfirmed members, or ends the confirmation at its deadline.
    pub(in crate::proto) fn ask_again(&mut self, ticket: u64) {
        let Some(confirm) = self.confirms.0.get_mut(&ticket) else {
            return;
        };
        if self.cx.now.time >= confirm.ends {
            self.end_confirm(ticket);
            return;
        }
        confirm.asked += 1;
        confirm.wait = backoff::doubled(confirm.wait, ASK_MAX);
        confirm.plan_poll(&mut self.cx);
        let ask = confirm.ask.clone();
        let poll = confirm.asked;
        let unconfirmed = self.confirms.0[&ticket].unconfirmed(&self.cx.members, |member| {
            self.swim.isolation.is_doubted(member)
        });
        for node in unconfirmed.cloned().collect::<Vec<_>>() {
            if !self.cx.is_meshed()
                && self
                    .cx
                    .members
                    .get(&node)
                    .is_some_and(|m| !m.linked && m.status == NodeStatus::Alive)
            {
                self.cx.dial(&node);
            }
            self.cx.send_part(&node, kind::ASK_HELD, &ask);
            if let Some(helper) = self.helper_to_ask(&node, poll) {
                self.confirms.ask_through(&mut self.cx, helper, node, &ask);
            } else if poll == LATE_POLL && self.swim.overlay.keeps(&self.cx, &node) {
                self.probe_silent(&node); // finds a helper if one is needed
            }
        }
        self.end_confirm_if_all(ticket);
    }

    /// The helper for a member that is out of reach. Helpers take turns, so a lost one costs one
    /// poll.
    fn helper_to_ask(&mut self, id: &NodeId, poll: u32) -> Option<NodeId> {
        let member = self
            .cx
            .members
            .get(id)
            .filter(|member| member.is_live() && !member.is_direct())?;
        let place = RingPlace::of(member);
        let mut helpers = self
            .swim
            .indirect
            .helpers_into(&self.cx, std::slice::from_ref(&place));
        if helpers.is_empty() && self.zone_helper(id).is_some() {
            // In the overlay, only some members of a zone have paths.
            let part = self.cx.members.part_of(&place.zone);
            let ring = self.cx.members.take_ring();
            helpers = self.swim.indirect.helpers_into(&self.cx, &ring[part]);
            self.cx.members.put_ring(ring);
        }
        match helpers.len() {
            0 if poll >= LATE_POLL => neighbour_to_ask(&mut self.cx, id),
            0 => None,
            count => Some(helpers.swap_remove((poll as usize - 1) % count)),
        }
    }

    fn end_confirm_if_all(&mut self, ticket: u64) {
        let Some(confirm) = self.confirms.0.get(&ticket) else {
            return;
        };
        let has_all = confirm
            .unconfirmed(&self.cx.members, |m| self.swim.isolation.is_doubted(m))
            .next()
            .is_none();
        if has_all && self.sync_state.knows_members() {
            self.end_confirm(ticket);
        }
    }

    fn end_confirm(&mut self, ticket: u64) {
        self.cx.io.timers.clear(&Timer::Confirm(ticket));
        let Some(mut confirm) = self.confirms.0.remove(&ticket) else {
            return;
        };
        let missing = confirm
            .unconfirmed(&self.cx.members, |member| {
                self.swim.isolation.is_doubted(member)
            })
            .cloned();
        let (lacking, mut silent): (BTreeSet<_>, BTreeSet<_>) =
            missing.partition(|node| confirm.is_lacking(node));
        if !self.sync_state.knows_members() {
            silent.extend(confirm.reached.take(&self.me)); // its own copy may be the only one
        }
        let holders = Holders {
            confirmed: confirm.reached,
            lacking,
            silent,
            second_hand: confirm.second_hand,
        };
        self.cx
            .io
            .outputs
            .push_back(Output::Confirmed { ticket, holders });
    }

    /// Takes a member's own answer to a poll.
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
            self.spreader.polls.pass_back(&mut self.cx, from, answer);
            return;
        };
        if holds {
            confirm.reached.insert(from.clone());
            confirm.second_hand.remove(from);
            self.end_confirm_if_all(ticket);
        } else {
            confirm.lacking.insert(from.clone(), confirm.asked);
        }
    }

    /// Takes an answer that a helper has passed on.
    pub(in crate::proto) fn on_held_by(&mut self, from: &NodeId, answer: HeldBy) {
        let Some(confirm) = self.confirms.0.get_mut(&answer.ticket) else {
            self.spreader.polls.pass_back(&mut self.cx, from, answer);
            return;
        };
        let HeldBy {
            ticket,
            node_id,
            holds,
        } = answer;
        if !confirm.forwarded.contains(&(node_id.clone(), from.clone())) {
            self.cx.io.counters.answers_ignored += 1;
        } else if !holds {
            confirm.lacking.insert(node_id, confirm.asked);
        } else if confirm.reached.insert(node_id.clone()) {
            confirm.second_hand.insert(node_id, from.clone());
            self.end_confirm_if_all(ticket);
        }
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(in crate::proto) fn running_confirms(&self) -> impl DoubleEndedIterator<Item = &u64> {
        self.confirms.0.keys()
    }
}
