//! Keeps gossip and push-pull from fetching records that are still on their way.
//!
//! While a link carries a backlog, the replicas at its two ends differ, and every pair of nodes
//! would send the difference over it again. On a thin link the backlog would then never end. So the
//! sender announces the range that the backlog is for. Until that notice expires, nodes start no
//! routine repair between the range and the sender's zone.

use std::time::Duration;

use super::{Spreader, follow_up};
use crate::proto::{Context, Member, Time, store::SendLane};
use crate::wire::{Packet, Span, kind, limits};
use crate::{NodeId, StateType, util::small_map::SmallMap};

/// The interval between notices for one range.
const EVERY: Duration = Duration::from_secs(1);
/// The time for which a notice holds. It outlasts one that is lost.
const HOLDS: Duration = EVERY.saturating_mul(3);
/// The most ranges with a notice. It also bounds the notices a second in the whole cluster.
const SPANS_MAX: usize = 16;
/// Notices are obeyed for this long, and then ignored for `REST`. So neither a liar nor a lasting
/// overload ends repairs.
const OBEYED: Duration = Duration::from_secs(120);
const REST: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct InTransit {
    /// The time of the latest notice for each range, and for each zone that sends to it.
    spans: SmallMap<(Span, Option<String>), Time>,
    /// The first and the latest notice of a series without a rest.
    series: Option<(Time, Time)>,
}

impl InTransit {
    /// Takes a notice, and returns whether there was room for it.
    pub(in crate::proto) fn note(&mut self, cx: &Context, span: Span, sender: &NodeId) -> bool {
        let now = cx.now.time;
        let Some(sender) = cx.members.get(sender) else {
            return false;
        };
        let is_valid = span
            .zone
            .as_ref()
            .is_none_or(|zone| zone.len() <= limits::ZONE_LEN_MAX);
        let link = (span, sender.body.zone.clone());
        self.spans
            .retain(|other, at| *other != link && now.since(*at) < HOLDS);
        if self.spans.len() >= SPANS_MAX || !is_valid {
            return false;
        }
        self.spans.insert(link, now);
        self.series = match self.series {
            Some((first, last)) if now.since(last) < REST && now.since(first) < OBEYED + REST => {
                Some((first, now))
            }
            _ => Some((now, now)),
        };
        true
    }

    /// Whether a peer and this node may differ in a type only by a backlog. Urgent records never
    /// wait in one.
    pub(super) fn may_bring(&self, cx: &Context, state_type: &StateType, peer: &NodeId) -> bool {
        self.separates(cx, peer) && SendLane::of(state_type, false) != SendLane::Urgent
    }

    /// Whether the notices began so recently that a far peer may have opened its exchange without
    /// knowing of them. Only the sender's side counts, since the other must accept a `follow_up`.
    pub(in crate::proto) fn has_just_separated(&self, cx: &Context, peer: &NodeId) -> bool {
        let is_new = self
            .series
            .is_some_and(|(first, _)| cx.now.time.since(first) < HOLDS);
        is_new
            && cx.members.is_far(peer)
            && cx
                .members
                .get(peer)
                .is_some_and(|peer| self.leads(cx.members.me(), peer, cx.now.time))
    }

    /// Whether records are on their way to only one of this node and a peer.
    pub(in crate::proto) fn separates(&self, cx: &Context, peer: &NodeId) -> bool {
        let me = cx.members.me();
        let now = cx.now.time;
        self.series
            .is_some_and(|(first, _)| now.since(first) < OBEYED)
            && cx
                .members
                .get(peer)
                .is_some_and(|peer| self.leads(me, peer, now) || self.leads(peer, me, now))
    }

    /// Whether a backlog is on its way from the zone of one member to another member.
    fn leads(&self, from: &Member, to: &Member, now: Time) -> bool {
        let mut current = self.spans.iter().filter(|(_, at)| now.since(**at) < HOLDS);
        current.any(|((span, zone), _)| {
            to.is_within(span) && !from.is_within(span) && from.body.zone == *zone
        })
    }
}

impl Spreader {
    /// Spreads a notice for a range, unless a neighbour has just done so, or the backlog may be one
    /// slow relay's.
    pub(super) fn announce_transit(&mut self, cx: &mut Context, span: &Span) {
        let link = (span.clone(), cx.members.my_zone().clone());
        if self
            .in_transit
            .spans
            .get(&link)
            .is_some_and(|at| cx.now.time.since(*at) < EVERY)
        {
            return;
        }
        let is_link_full = follow_up::keeps_pace(&cx.io, span)
            || self
                .streams
                .quickest(&mut cx.members, span)
                .is_some_and(|relay| self.streams.is_long(&relay));
        if is_link_full && self.in_transit.note(cx, span.clone(), cx.members.my_id()) {
            self.queue(Packet::of(kind::IN_TRANSIT, span), false);
        }
    }
}
