//! Forwards the polls of a peer's confirmed write to members that the peer cannot reach, and their answers back.
//!
//! The member gets an ordinary `AskHeld` under a ticket of this node, so it may be of any version.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    NodeId,
    proto::{Now, Protocol, Time},
    wire::message::{AskHeld, AskHeldOf, HeldBy, kind},
};

/// The first ticket of a forwarded poll. The host numbers this node's own confirmations from zero.
const FIRST_TICKET: u64 = 1 << 63;
/// The most unanswered polls; the oldest is dropped, and its sender polls again.
const POLLS_MAX: usize = 4_096;
const POLL_AGE_MAX: Duration = Duration::from_secs(5);

/// The unanswered polls, by this node's ticket.
#[derive(Clone, Debug, Default)]
pub(super) struct ForwardedPolls {
    count: u64,
    open: BTreeMap<u64, ForwardedPoll>,
}

#[derive(Clone, Debug)]
struct ForwardedPoll {
    asker: NodeId,
    /// The asker's ticket.
    ticket: u64,
    target: NodeId,
    /// The only peer that may answer: the target, or a member of its zone.
    next_hop: NodeId,
    sent: Time,
}

impl ForwardedPolls {
    pub(super) fn sweep(&mut self, now: Time) {
        self.open.retain(|_, poll| now.since(poll.sent) < POLL_AGE_MAX);
    }
}

impl Protocol {
    pub(in crate::proto) fn on_ask_held_of(&mut self, from: &NodeId, request: AskHeldOf, now: Now) {
        let AskHeldOf { target, ask } = request;
        if !self.may_forward_for(from, now) || target == self.me || !self.members.is_live(&target) {
            self.io.counters.helps_refused += 1;
            return;
        }
        let next_hop = self.neighbour_to_ask(&target).unwrap_or_else(|| target.clone());
        let polls = &mut self.spreader.polls;
        polls.count += 1;
        let (asker, ticket) = (from.clone(), FIRST_TICKET + polls.count);
        let poll = ForwardedPoll {
            asker,
            ticket: ask.ticket,
            target: target.clone(),
            next_hop: next_hop.clone(),
            sent: now.time,
        };
        polls.open.insert(ticket, poll);
        if polls.open.len() > POLLS_MAX {
            polls.open.pop_first();
            self.io.counters.helps_refused += 1;
        }
        let ask = AskHeld { ticket, ..ask };
        if next_hop != target {
            return self.io.send_part(
                &self.members,
                &next_hop,
                kind::ASK_HELD_OF,
                &AskHeldOf { target, ask },
            );
        }
        if !self.members.is_linked(&target) {
            self.dial(&target);
        }
        self.io.send_part(&self.members, &target, kind::ASK_HELD, &ask);
    }

    /// A connected member of the remote zone of an unconnected member, which may be behind NAT. That neighbour forwards
    /// only to the member itself, so a poll cannot loop.
    pub(super) fn neighbour_to_ask(&mut self, id: &NodeId) -> Option<NodeId> {
        let member = self.members.get(id).filter(|m| !m.is_direct() && m.body.zone != *self.my_zone())?;
        let neighbours =
            self.members.ids_where(|other| other.body.zone == member.body.zone && other.can_relay());
        self.io.rng.choice(neighbours)
    }

    /// Passes `target`'s answer back if it belongs to a forwarded poll.
    pub(super) fn answer_forwarded(&mut self, from: &NodeId, target: &NodeId, ticket: u64, holds: bool) {
        let open = &mut self.spreader.polls.open;
        if open.get(&ticket).is_none_or(|poll| poll.next_hop != *from || poll.target != *target) {
            return;
        }
        if let Some(ForwardedPoll { asker, ticket, target, .. }) = open.remove(&ticket) {
            self.io.send_part(
                &self.members,
                &asker,
                kind::HELD_BY,
                &HeldBy { ticket, node_id: target, holds },
            );
        }
    }
}
