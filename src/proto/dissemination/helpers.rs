//! Hands ranges that this node cannot reach to the helpers that can, and serves such ranges for peers.
//!
//! Between zones, that is one more hand-off. Sites that share a zone are mixed on the ring, so a relay among them hands
//! parts of its range back. It says so with `kind::NEEDS_HELP`, and its helpers then stop using it as a relay.

use std::time::Duration;

use super::{Batch, Handoff};
use crate::{
    NodeId,
    proto::{
        Now, Protocol,
        membership::table::members::{self, Member, RingPlace},
    },
    wire::message::Span,
};

/// How long a peer counts as needing help. It says so again whenever it probes a path, at least every 40 s.
const NEEDS_HELP_FOR: Duration = Duration::from_secs(60);

fn is_within(member: &Member, span: &Span) -> bool {
    span.zone == member.body.zone && (span.lo..=span.hi).contains(&member.place)
}

/// The side that needs help.
impl Protocol {
    /// Replaces each relay that is out of reach with a helper, or with two if the batch is urgent.
    pub(super) fn route_through_helpers(
        &mut self,
        ring: &[RingPlace],
        batch: &Batch,
        handed: &mut Vec<(NodeId, Span, bool)>,
    ) {
        for (to, span, leaf) in std::mem::take(handed) {
            let is_direct = self.members.is_direct(&to);
            let mut helpers =
                if is_direct { Vec::new() } else { self.helpers_into(members::within(ring, &span)) };
            if helpers.is_empty() {
                handed.push((to, span, leaf));
                continue;
            }
            helpers.sort_by_key(|helper| *helper == batch.origin); // an older origin takes nothing back
            for helper in helpers.into_iter().take(1 + usize::from(batch.urgent)) {
                let routed = (helper, span.clone(), false);
                if !handed.contains(&routed) {
                    self.io.counters.detours += 1;
                    handed.push(routed);
                }
            }
        }
    }

    /// The helper for a retry that has no untried direct relay: an untried one, or the one tried longest ago.
    pub(super) fn next_helper(&self, ring: &[RingPlace], handoff: &Handoff) -> Option<NodeId> {
        let Handoff { to, tried, span, .. } = handoff;
        if !self.has_indirect_paths() || self.members.is_direct(to) && !tried.contains(to) {
            return None;
        }
        let helpers = self.helpers_into(members::within(ring, span));
        helpers.into_iter().min_by_key(|helper| tried.iter().rposition(|other| other == helper))
    }

    /// Whether a hand-off gives a part of this node's own zone to a helper.
    pub(super) fn is_handing_back(&self, to: &NodeId, span: &Span) -> bool {
        self.has_indirect_paths()
            && span.zone == *self.my_zone()
            && self.members.get(to).is_some_and(|member| !is_within(member, span))
            && self.has_paths_into_own_zone()
    }
}

/// The helper's side.
impl Protocol {
    pub(in crate::proto) fn on_needs_help(&mut self, from: &NodeId, now: Now) {
        let until = now.time + NEEDS_HELP_FOR;
        self.spreader.helps_until = until;
        self.members.note(from, |member| member.notes_mut().needs_help_until = until);
    }

    /// Whether a peer has recently said that it cannot reach some members of its own zone.
    pub(super) fn needs_help(&self, id: &NodeId, now: Now) -> bool {
        now.time < self.spreader.helps_until
            && self.members.get(id).is_some_and(|member| now.time < member.notes().needs_help_until)
    }

    /// Whether a range comes from a relay that cannot reach it, so that an earlier hand-off of it was in vain.
    pub(super) fn is_handed_back(&self, from: &NodeId, span: &Span, now: Now) -> bool {
        self.needs_help(from, now) && !is_within(self.members.me(), span)
    }

    /// Remembers a batch of this node's own while parts of it may come back. Any other batch in its name is forged, and
    /// relaying that would get it blamed.
    pub(super) fn remember_own(&mut self, batch: &Batch, now: Now) {
        if now.time < self.spreader.helps_until {
            let key = (batch.origin.clone(), batch.epoch, batch.number, self.members.hash_of(&batch.payload));
            self.remember(key, Span { zone: None, lo: 1, hi: 0 }, now);
        }
    }
}
