//! Hands ranges that this node cannot reach to the helpers that can, and serves such ranges for
//! peers.
//!
//! Between zones, that is one more hand-off. Sites that share a zone are mixed on the ring, so a
//! relay among them *hands back* parts of its range: it gives them to a helper outside the range.
//! It reports that with `kind::NEEDS_HELP`, and its helpers then stop using it as a relay.

use std::time::Duration;

use super::{Batch, Handoff, Route};
use crate::NodeId;
use crate::proto::{Context, Members, Now, Time};
use crate::wire::Span;

/// The time for which a peer counts as needing help. The peer repeats its request whenever it
/// probes a path, at least every 40 s.
const HELP_REQUEST_TTL: Duration = Duration::from_secs(60);
/// The number of helpers that each get a copy of an urgent batch.
const URGENT_COPIES: usize = 2;

/// The peers' reports that they cannot reach some members of their own zone. Each is stored with
/// its member.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::proto) struct HelpRequests {
    /// The latest `needs_help_until` of any member, which saves a look-up while nobody needs help.
    expires_at: Time,
}

impl HelpRequests {
    pub(in crate::proto) fn on_request(&mut self, cx: &mut Context, from: &NodeId) {
        self.expires_at = cx.now.time + HELP_REQUEST_TTL;
        cx.members.update_local(from, |member| {
            member.details_mut().needs_help_until = self.expires_at;
        });
    }

    pub(super) fn has_recent_request(self, now: Now) -> bool {
        now.time < self.expires_at
    }

    pub(super) fn needs_help(self, cx: &Context, id: &NodeId) -> bool {
        if !self.has_recent_request(cx.now) {
            return false;
        }

        cx.members
            .get(id)
            .is_some_and(|member| cx.now.time < member.details().needs_help_until)
    }

    /// Whether a range comes from a relay that cannot reach it, so that an earlier hand-off of it
    /// was unsuccessful.
    pub(super) fn is_handed_back(self, cx: &Context, from: &NodeId, span: &Span) -> bool {
        self.needs_help(cx, from) && !cx.members.me().is_within(span)
    }
}

/// Replaces each relay that is out of reach with a helper, or with two if the batch is urgent.
/// Returns the number of routes through helpers.
pub(super) fn route_through_helpers(
    members: &Members,
    batch: &Batch,
    routes: &mut Vec<Route>,
    helpers_into: impl Fn(&Span) -> Vec<NodeId>,
) -> u64 {
    let mut detours = 0;
    for route in std::mem::take(routes) {
        let helpers = if members.is_direct(&route.to) {
            Vec::new()
        } else {
            helpers_into(&route.span)
        };
        if helpers.is_empty() {
            routes.push(route);
            continue;
        }

        let copies = if batch.urgent { URGENT_COPIES } else { 1 };
        for helper in helpers.into_iter().take(copies) {
            let detour = Route {
                to: helper,
                span: route.span.clone(),
                is_leaf: false,
            };
            if !routes.contains(&detour) {
                detours += 1;
                routes.push(detour);
            }
        }
    }

    detours
}

impl Handoff {
    /// The helper for a retry that has no untried direct relay: an untried one, or the one tried
    /// longest ago.
    pub(super) fn next_helper(
        &self,
        members: &Members,
        relay: &NodeId,
        helpers_into: impl Fn(&Span) -> Vec<NodeId>,
    ) -> Option<NodeId> {
        if members.is_direct(relay) && !self.tried_relays.contains(relay) {
            return None;
        }

        helpers_into(&self.span)
            .into_iter()
            .min_by_key(|helper| self.last_attempt_index(helper))
    }
}

/// Whether a hand-off gives a part of this node's own zone to a member outside that part.
pub(super) fn is_handing_back(members: &Members, to: &NodeId, span: &Span) -> bool {
    if span.zone != members.me().body.zone {
        return false;
    }

    members
        .get(to)
        .is_some_and(|member| !member.is_within(span))
}
