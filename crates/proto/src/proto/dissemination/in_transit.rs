//! Keeps gossip and push-pull from fetching records that are still in flight.
//!
//! While a link carries a backlog, the replicas at its two ends differ, and every pair of nodes
//! would send the difference over it again. On a low-bandwidth link the backlog would then never
//! end. So the sender announces the range that the backlog is for. Until that notice expires, nodes
//! start no routine repair between the range and the sender's zone.

use std::time::Duration;

use super::{Disseminator, follow_up};
use crate::proto::{Context, Member, Time, store::SendLane};
use crate::wire::{Packet, Span, kind, limits};
use crate::{NodeId, types::state::StateType, util::small_map::SmallMap};

/// The interval between notices for one range.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a notice is valid. It is long enough to bridge a lost notice.
const NOTICE_TTL: Duration = NOTICE_INTERVAL.saturating_mul(3);
/// The maximum number of ranges with a notice. It also bounds the notices per second in the whole
/// cluster.
const SPANS_MAX: usize = 16;
/// The time for which a series of notices is honoured. They are then ignored for
/// `COOLDOWN_INTERVAL`, so neither a malicious peer nor a lasting overload ends repairs.
const SERIES_TTL: Duration = Duration::from_secs(120);
const COOLDOWN_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct InTransit {
    /// The time of the latest notice for each range, and for each zone that sends to it.
    notices: SmallMap<(Span, Option<String>), Time>,
    series: Option<NoticeSeries>,
}

/// A run of notices without a gap of `COOLDOWN_INTERVAL`.
#[derive(Clone, Copy, Debug)]
struct NoticeSeries {
    first_at: Time,
    last_at: Time,
}

impl InTransit {
    /// Stores a notice, and returns whether it was accepted.
    pub(in crate::proto) fn add_notice(
        &mut self,
        cx: &Context,
        span: Span,
        sender: &NodeId,
    ) -> bool {
        let now = cx.now.time;
        let Some(sender) = cx.members.get(sender) else {
            return false;
        };

        let link = (span, sender.body.zone.clone());
        // Drop the notice that this one replaces, and expired ones.
        self.notices
            .retain(|other, received_at| *other != link && now.since(*received_at) < NOTICE_TTL);

        let (span, _) = &link;
        let zone = span.zone.as_ref();
        let is_valid = zone.is_none_or(|zone| zone.len() <= limits::ZONE_LEN_MAX);
        if self.notices.len() >= SPANS_MAX || !is_valid {
            return false;
        }

        self.notices.insert(link, now);
        self.extend_series(now);
        true
    }

    /// Adds a notice to the current series, or starts another if that one is over.
    fn extend_series(&mut self, now: Time) {
        if let Some(series) = &mut self.series {
            let is_continuous = now.since(series.last_at) < COOLDOWN_INTERVAL;
            let is_cooldown_over = now.since(series.first_at) >= SERIES_TTL + COOLDOWN_INTERVAL;
            if is_continuous && !is_cooldown_over {
                series.last_at = now;
                return;
            }
        }

        self.series = Some(NoticeSeries {
            first_at: now,
            last_at: now,
        });
    }

    /// Whether a peer and this node may differ in a type only by a backlog. Urgent records never
    /// wait in one.
    pub(super) fn may_explain_difference(
        &self,
        cx: &Context,
        state_type: &StateType,
        peer: &NodeId,
    ) -> bool {
        if !self.has_backlog_with(cx, peer) {
            return false;
        }

        let is_marked_urgent = false;
        SendLane::for_write(state_type, is_marked_urgent) != SendLane::Urgent
    }

    /// Whether the notices of a backlog to a far peer began so recently that it may have opened its
    /// exchange without knowing of them. Only the sender's side counts, since the receiving side
    /// must accept a `follow_up`.
    pub(in crate::proto) fn has_new_backlog_to(&self, cx: &Context, peer: &NodeId) -> bool {
        let now = cx.now.time;
        let is_new = self
            .series
            .is_some_and(|series| now.since(series.first_at) < NOTICE_TTL);
        if !is_new || !cx.members.is_far(peer) {
            return false;
        }

        let me = cx.members.me();
        cx.members
            .get(peer)
            .is_some_and(|peer| self.has_backlog_between(me, peer, now))
    }

    /// Whether records are in flight to only one of this node and a peer.
    pub(in crate::proto) fn has_backlog_with(&self, cx: &Context, peer: &NodeId) -> bool {
        let me = cx.members.me();
        let now = cx.now.time;

        let is_honoured = self
            .series
            .is_some_and(|series| now.since(series.first_at) < SERIES_TTL);
        if !is_honoured {
            return false;
        }

        cx.members.get(peer).is_some_and(|peer| {
            self.has_backlog_between(me, peer, now) || self.has_backlog_between(peer, me, now)
        })
    }

    /// Whether a backlog is in flight from the zone of one member to another member.
    fn has_backlog_between(&self, from: &Member, to: &Member, now: Time) -> bool {
        self.notices
            .iter()
            .any(|((span, sender_zone), received_at)| {
                let is_current = now.since(*received_at) < NOTICE_TTL;
                is_current
                    && to.is_within(span)
                    && !from.is_within(span)
                    && from.body.zone == *sender_zone
            })
    }
}

impl Disseminator {
    /// Spreads a notice for a range, unless a member of this zone has just done so, or the backlog
    /// may be due to one slow relay.
    pub(super) fn announce_transit(&mut self, cx: &mut Context, span: &Span) {
        let link = (span.clone(), cx.members.my_zone().clone());
        let last_notice = self.in_transit.notices.get(&link);
        if last_notice.is_some_and(|received_at| cx.now.time.since(*received_at) < NOTICE_INTERVAL)
        {
            return;
        }

        if !self.is_link_full(cx, span) {
            return;
        }

        let sender = cx.members.my_id();
        let was_accepted = self.in_transit.add_notice(cx, span.clone(), sender);
        if was_accepted {
            let urgent = false;
            self.queue(Packet::with_part(kind::IN_TRANSIT, span), urgent);
        }
    }

    /// Whether the backlog for a range is due to the link, and not to one slow relay.
    fn is_link_full(&self, cx: &mut Context, span: &Span) -> bool {
        if follow_up::keeps_pace(&cx.io, span) {
            return true;
        }

        let quickest = self.streams.quickest(&mut cx.members, span);
        quickest.is_some_and(|relay| self.streams.is_long(&relay))
    }
}
