//! Keeps gossip and push-pull from fetching records that are still on their way.
//!
//! While a thin link carries a backlog, the replicas at its two ends differ, and every pair of nodes would send the
//! difference over it again. So the sender announces the range that the backlog is for. Until that notice expires, nodes
//! start no routine repair across the range's border.

use std::time::Duration;

use super::Spreader;
use crate::proto::{Context, Time, store::SendLane};
use crate::wire::{Packet, Span, kind, limits};
use crate::{NodeId, StateType, util::small_map::SmallMap};

/// The interval between notices for one range.
const EVERY: Duration = Duration::from_secs(1);
/// The time for which a notice holds. It outlasts one that is lost.
const HOLDS: Duration = Duration::from_secs(3);
/// The most ranges with a notice. It also bounds the notices a second in the whole cluster.
const SPANS_MAX: usize = 16;
/// Notices are obeyed for this long, and then ignored for `REST`. So neither a liar nor a lasting overload ends repairs.
const OBEYED: Duration = Duration::from_secs(120);
const REST: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct InTransit {
    /// The time of each range's latest notice.
    spans: SmallMap<Span, Time>,
    /// The first and the latest notice of a series without a rest.
    series: Option<(Time, Time)>,
}

impl InTransit {
    /// Takes a notice, and returns whether there was room for it.
    pub(in crate::proto) fn note(&mut self, span: Span, now: Time) -> bool {
        self.spans.retain(|other, at| *other != span && now.since(*at) < HOLDS);
        if self.spans.len() >= SPANS_MAX || span.zone.as_ref().is_some_and(|z| z.len() > limits::ZONE_LEN_MAX)
        {
            return false;
        }
        self.spans.insert(span, now);
        self.series = match self.series {
            Some((first, last)) if now.since(last) < REST && now.since(first) < OBEYED + REST => {
                Some((first, now))
            }
            _ => Some((now, now)),
        };
        true
    }

    /// Whether a peer and this node may differ in a type only by a backlog. Urgent records never wait in one.
    pub(super) fn may_bring(&self, cx: &Context, of: &StateType, peer: &NodeId) -> bool {
        self.separates(cx, peer) && SendLane::of(of, false) != SendLane::Urgent
    }

    /// Whether the notices began so recently that a far peer may have opened its exchange without knowing of them.
    pub(in crate::proto) fn has_just_separated(&self, cx: &Context, peer: &NodeId) -> bool {
        let is_new = self.series.is_some_and(|(first, _)| cx.now.time.since(first) < HOLDS);
        is_new && cx.members.is_far(peer) && self.separates(cx, peer)
    }

    /// Whether records are on their way to only one of this node and a peer.
    pub(in crate::proto) fn separates(&self, cx: &Context, peer: &NodeId) -> bool {
        let now = cx.now.time;
        if self.series.is_none_or(|(first, _)| now.since(first) >= OBEYED) {
            return false;
        }
        let Some(peer) = cx.members.get(peer) else { return false };
        let mut current = self.spans.iter().filter(|(_, at)| now.since(**at) < HOLDS);
        current.any(|(span, _)| peer.is_within(span) != cx.members.me().is_within(span))
    }
}

impl Spreader {
    /// Spreads a notice for a range, unless any node has just done so.
    pub(super) fn announce_transit(&mut self, span: &Span, now: Time) {
        let in_transit = &mut self.in_transit;
        if in_transit.spans.get(span).is_some_and(|at| now.since(*at) < EVERY) {
            return;
        }
        let has_room = in_transit.note(span.clone(), now);
        if has_room {
            self.queue(Packet::of(kind::IN_TRANSIT, span), false);
        }
    }
}
