//! Starts a push-pull with another zone after bulk batches were sent to it, since a slow relay
//! withholds its share of them from the whole zone.
//!
//! The push-pull would carry again whatever is still in flight. So it waits while the zone *keeps
//! pace*: its relays acknowledge at the rate of an ordinary link. The zone's timer is the only
//! state.

use std::time::Duration;

use super::{Disseminator, Handoff};
use crate::NodeId;
use crate::proto::{Context, Io, Timer};
use crate::wire::Span;

/// The bytes per millisecond, 2 Mbit/s, below which another path may well be faster.
const ORDINARY_BYTES_PER_MS: usize = 250;
/// The longest gap between acks that earlier acks can make up for. It is the transfer time of the
/// largest value at `ORDINARY_BYTES_PER_MS`.
const ACK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The round trips in which QUIC's slow start sends the largest value.
const SLOW_START_ROUND_TRIPS: u32 = 5;

/// Schedules a zone's follow-up, leaving it time to acknowledge its first long batch. The delay
/// depends on the shortest round trip, since that of a slow relay includes its queue.
pub(super) fn plan(cx: &mut Context, span: &Span) {
    let rtt = cx
        .members
        .others()
        .filter(|(_, member)| member.can_relay() && member.is_within(span))
        .filter_map(|(_, member)| Some(member.rtt()?.smoothed))
        .min()
        .unwrap_or_default();

    // One more round trip brings the ack.
    let slow_start = rtt.min(ACK_INTERVAL_MAX) * (SLOW_START_ROUND_TRIPS + 1);
    let delay = ACK_INTERVAL_MAX.max(slow_start);

    let timer = Timer::FollowUp(span.zone.clone());
    cx.io.timers.set(timer, cx.now.time + delay);
}

/// Postpones a zone's follow-up by the transfer time of an acknowledged batch at
/// `ORDINARY_BYTES_PER_MS`.
pub(super) fn on_ack(io: &mut Io, handoff: &Handoff) {
    let timer = Timer::FollowUp(handoff.span.zone.clone());
    let Some(deadline) = io.timers.deadline(&timer) else {
        return;
    };

    let transfer_millis = handoff.batch.payload.len() / ORDINARY_BYTES_PER_MS;
    let postponed = deadline + Duration::from_millis(transfer_millis as u64);

    // An ack never brings the follow-up forward, nor postpones it beyond `ACK_INTERVAL_MAX` from
    // now.
    let deadline_max = deadline.max(io.last_input + ACK_INTERVAL_MAX);
    io.timers.set(timer, postponed.min(deadline_max));
}

/// Whether the range's zone keeps pace, so that its follow-up is still pending.
pub(super) fn keeps_pace(io: &Io, span: &Span) -> bool {
    io.timers
        .deadline(&Timer::FollowUp(span.zone.clone()))
        .is_some()
}

impl Disseminator {
    /// Returns the peer for a follow-up that is due: a relay without a long backlog. If the
    /// quickest relay has one, the timer is set again.
    pub(in crate::proto) fn follow_up(
        &self,
        cx: &mut Context,
        zone: Option<String>,
    ) -> Option<NodeId> {
        let span = Span {
            zone,
            lo: 0,
            hi: u64::MAX,
        };
        let relay = self.streams.quickest(&mut cx.members, &span)?;

        if self.streams.is_long(&relay) {
            let timer = Timer::FollowUp(span.zone);
            cx.io.timers.set(timer, cx.now.time + ACK_INTERVAL_MAX);
            return None;
        }

        Some(relay)
    }
}
