//! Forwards the polls of a peer's confirmed write to members that the peer cannot reach, and their
//! answers back.
//!
//! The member gets an ordinary `AskHeld` under a ticket of this node, so it may be of any version.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Context, Io, Protocol, Time};
use crate::util::small_map::SmallMap;
use crate::wire::{AskHeld, AskHeldOf, HeldBy, kind};

/// The first ticket of a forwarded poll. The host numbers this node's own confirmations from zero.
const FIRST_TICKET: u64 = 1 << 63;
/// The maximum number of unanswered polls. The oldest is dropped, and its sender polls again.
const POLLS_MAX: usize = 4_096;
/// Ten times the requester's longest interval between polls, so it has polled again by then.
const POLL_TTL: Duration = Duration::from_secs(5);

/// The unanswered polls, by this node's ticket.
#[derive(Clone, Debug, Default)]
pub(super) struct ForwardedPolls {
    count: u64,
    pending: SmallMap<u64, ForwardedPoll>,
}

#[derive(Clone, Debug)]
struct ForwardedPoll {
    requester: NodeId,
    /// The requester's ticket.
    ticket: u64,
    target: NodeId,
    /// The only peer that may answer: the target, or a member of its zone.
    next_hop: NodeId,
    sent_at: Time,
}

impl ForwardedPolls {
    pub(super) fn sweep(&mut self, now: Time) {
        self.pending
            .retain(|_, poll| now.since(poll.sent_at) < POLL_TTL);
    }

    /// Remembers a poll, and returns this node's ticket for it.
    fn insert(&mut self, io: &mut Io, poll: ForwardedPoll) -> u64 {
        self.count += 1;
        let ticket = FIRST_TICKET + self.count;
        self.pending.insert(ticket, poll);

        if self.pending.len() > POLLS_MAX {
            self.pending.pop_first();
            io.counters.helps_refused += 1;
        }

        ticket
    }

    /// Passes an answer back if it belongs to a forwarded poll.
    pub(super) fn pass_back(&mut self, cx: &mut Context, from: &NodeId, answer: HeldBy) {
        let Some(poll) = self.pending.get(&answer.ticket) else {
            return;
        };
        if poll.next_hop != *from || poll.target != answer.node_id {
            return;
        }

        let second_hand_answer = HeldBy {
            ticket: poll.ticket,
            ..answer
        };
        cx.send_bundled(&poll.requester, kind::HELD_BY, &second_hand_answer);

        // A member that is missing the record answers again when that arrives.
        if answer.holds {
            self.pending.remove(&answer.ticket);
        }
    }
}

/// Picks a connected member of the target's zone, if the target is in another zone and not directly
/// reachable, perhaps because of NAT. That member forwards only to the target itself, so a poll
/// cannot loop.
pub(super) fn forwarder_in_zone_of(cx: &mut Context, id: &NodeId) -> Option<NodeId> {
    let member = cx.members.get(id)?;
    if member.is_direct() || member.body.zone == cx.members.me().body.zone {
        return None;
    }

    let zone_members = cx
        .members
        .ids_where(|other| other.body.zone == member.body.zone && other.can_relay());
    cx.io.rng.choice(zone_members)
}

impl Protocol {
    pub(in crate::proto) fn on_forward_request(&mut self, from: &NodeId, request: AskHeldOf) {
        let AskHeldOf { target, ask: query } = request;

        let indirect_paths = &mut self.swim.indirect_paths;
        let is_allowed = indirect_paths.take_forward_token(from, self.cx.now);
        if !is_allowed || target == self.me || !self.cx.members.is_live(&target) {
            self.cx.io.counters.helps_refused += 1;
            return;
        }

        let next_hop =
            forwarder_in_zone_of(&mut self.cx, &target).unwrap_or_else(|| target.clone());
        let poll = ForwardedPoll {
            requester: from.clone(),
            ticket: query.ticket,
            target: target.clone(),
            next_hop: next_hop.clone(),
            sent_at: self.cx.now.time,
        };
        let ticket = self.disseminator.polls.insert(&mut self.cx.io, poll);
        let query = AskHeld { ticket, ..query };

        if next_hop != target {
            let request = AskHeldOf { target, ask: query };
            self.cx.send_bundled(&next_hop, kind::ASK_HELD_OF, &request);
            return;
        }

        if !self.cx.members.is_connected(&target) {
            self.cx.dial(&target);
        }
        self.cx.send_bundled(&target, kind::ASK_HELD, &query);
    }
}
