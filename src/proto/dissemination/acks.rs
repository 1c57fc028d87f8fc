//! Acknowledges hand-offs. A relay does so at once. A leaf of the tree, and most nodes are leaves, may wait a moment:
//! its sender then forwards before it reads acks, and one ack covers several batches.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    NodeId,
    proto::{
        Now,
        io::Io,
        membership::table::members::{self, Members},
        timers::Timer,
    },
    wire::{
        codec::Packet,
        message::{Span, Took, kind},
    },
};

/// The longest delay of an ack. A lost hand-off to a leaf is repeated that much later, so urgent batches allow none.
const ACK_DELAY: Duration = Duration::from_millis(2);
/// The delay that a sender allows for, since the leaf's timer may be a millisecond late.
pub(super) const ACK_DELAY_MAX: Duration = Duration::from_millis(3);
/// The most delayed acks per peer; they fit in a datagram.
const DELAYED_MAX: usize = 64;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct HandoffAcks {
    /// The hand-offs of the current message.
    current: Vec<u64>,
    /// The current message allows a delay.
    may_wait: bool,
    /// The current message made this node relay, or was a repetition.
    is_pressing: bool,
    /// Invariant: `Timer::Acks` is set while there are any.
    delayed: BTreeMap<NodeId, Vec<u64>>,
}

impl HandoffAcks {
    pub(super) fn may_wait(&self) -> bool {
        self.may_wait
    }

    pub(super) fn add(&mut self, handoff: u64, is_pressing: bool) {
        self.current.push(handoff);
        self.is_pressing |= is_pressing;
    }

    pub(in crate::proto) fn allow_delay(&mut self) {
        self.may_wait = true;
    }

    /// Acknowledges the hand-offs of the message that has just been handled, now or within `ACK_DELAY`.
    pub(in crate::proto) fn acknowledge(&mut self, io: &mut Io, members: &Members, to: &NodeId, now: Now) {
        let (may_wait, is_pressing) =
            (std::mem::take(&mut self.may_wait), std::mem::take(&mut self.is_pressing));
        if self.current.is_empty() {
            return;
        }
        let mut handoffs = self.delayed.remove(to).unwrap_or_default();
        handoffs.append(&mut self.current);
        if may_wait && !is_pressing && handoffs.len() < DELAYED_MAX {
            self.delayed.insert(to.clone(), handoffs);
            io.timers.set_by(Timer::Acks, now.time + ACK_DELAY);
        } else {
            io.send_part(members, to, kind::TOOK, &Took { handoffs });
        }
    }

    pub(in crate::proto) fn send_delayed(&mut self, io: &mut Io, members: &Members) {
        while let Some((to, handoffs)) = self.delayed.pop_first() {
            io.send_part(members, &to, kind::TOOK, &Took { handoffs });
        }
    }
}

/// Allows a hand-off's receiver, or the leaves below it, to delay the ack. Returns whether the receiver will.
pub(super) fn offer_late_ack(members: &mut Members, packet: &mut Packet, to: &NodeId, span: &Span) -> bool {
    if !members.get(to).is_some_and(|member| member.linked && member.speaks_v2()) {
        return false;
    }
    packet.push_raw(kind::ACK_LATER, &[]);
    members::only_within(members.ring(), span) == Some(to)
}
