//! Tracks the hand-offs in each relay's message stream. A stream delivers in order, so an ack shows
//! how much of it has arrived.

use std::time::Duration;

use super::Handoff;
use crate::NodeId;
use crate::proto::{Member, Members, Time, membership::table::members::within};
use crate::util::small_map::SmallMap;
use crate::wire::Span;

/// The length from which a batch or a backlog is *long*: it takes half a second at 256 kbit/s.
pub(super) const LONG_LEN: usize = 16 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct RelayStreams(SmallMap<NodeId, RelayStream>);

/// Positions in one stream, in bytes of payload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RelayStream {
    sent_offset: u64,
    /// No hand-off up to this position is pending any more.
    cleared_offset: u64,
    /// The number of hand-offs that refer to this stream. Without any, it has no backlog.
    pending_handoffs: usize,
    /// When the relay last acknowledged a hand-off, or the backlog began.
    pub(super) progressed_at: Time,
    /// When the relay was last pinged because of the backlog.
    pinged_at: Time,
}

impl RelayStream {
    pub(super) fn backlog(&self) -> usize {
        debug_assert!(self.cleared_offset <= self.sent_offset);
        usize::try_from(self.sent_offset - self.cleared_offset).unwrap_or(usize::MAX)
    }
}

impl RelayStreams {
    /// Appends a batch to a relay's stream, and returns the position of its end.
    pub(super) fn push(&mut self, relay: &NodeId, len: usize, now: Time) -> u64 {
        let stream = self.0.entry(relay.clone()).or_default();
        if stream.backlog() == 0 {
            stream.progressed_at = now;
        }

        stream.pending_handoffs += 1;
        stream.sent_offset += len as u64;
        stream.sent_offset
    }

    /// The stream in which a hand-off still waits, as far as this node knows.
    pub(super) fn containing(&mut self, handoff: &Handoff) -> Option<&mut RelayStream> {
        let end = handoff.stream_end?;
        self.0
            .get_mut(&handoff.to)
            .filter(|stream| stream.cleared_offset < end && end <= stream.sent_offset)
    }

    /// Records a ping to a hand-off's relay, unless there was a ping or an ack within `interval`.
    /// Returns whether the ping is to be sent.
    pub(super) fn mark_ping_if_due(
        &mut self,
        handoff: &Handoff,
        interval: Duration,
        now: Time,
    ) -> bool {
        let Some(stream) = self.containing(handoff) else {
            return false;
        };

        let is_due = now.since(stream.pinged_at.max(stream.progressed_at)) >= interval;
        if is_due {
            stream.pinged_at = now;
        }

        is_due
    }

    /// Handles the relay's ack of a hand-off, which shows that all earlier ones have left the
    /// stream too.
    pub(super) fn on_ack(&mut self, handoff: &Handoff, now: Time) {
        if let Some(end) = handoff.stream_end
            && let Some(stream) = self.containing(handoff)
        {
            stream.cleared_offset = end;
            stream.progressed_at = now;
        }
    }

    /// Stops waiting for a hand-off that has ended, or goes to another relay.
    pub(super) fn release(&mut self, handoff: &Handoff) {
        if handoff.stream_end.is_none() {
            return;
        }
        let Some(stream) = self.0.get_mut(&handoff.to) else {
            return;
        };

        // The relay may have been forgotten meanwhile.
        stream.pending_handoffs = stream.pending_handoffs.saturating_sub(1);
        if stream.pending_handoffs == 0 {
            stream.cleared_offset = stream.sent_offset;
        }
    }

    /// Empties the stream of a connection that has ended.
    pub(super) fn clear(&mut self, relay: &NodeId) {
        if let Some(stream) = self.0.get_mut(relay) {
            stream.cleared_offset = stream.sent_offset;
        }
    }

    pub(super) fn forget(&mut self, relay: &NodeId) {
        self.0.remove(relay);
    }

    pub(super) fn backlog(&self, relay: &NodeId) -> usize {
        self.0.get(relay).map_or(0, RelayStream::backlog)
    }

    pub(super) fn is_long(&self, relay: &NodeId) -> bool {
        self.backlog(relay) >= LONG_LEN
    }

    /// The relay of a range with the shortest `delay`.
    pub(super) fn quickest(&self, members: &mut Members, span: &Span) -> Option<NodeId> {
        let ring = members.take_ring();
        let relays = within(&ring, span)
            .iter()
            .map(|node| &node.node_id)
            .filter(|id| members.can_relay(id));
        let quickest = relays.min_by_key(|id| self.delay(members, id)).cloned();
        members.put_ring(ring);

        quickest
    }

    /// Estimates how long a relay would take to acknowledge a batch, by its round trip and its
    /// backlog.
    pub(super) fn delay(&self, members: &Members, relay: &NodeId) -> Duration {
        let rtt = members
            .get(relay)
            .and_then(Member::rtt)
            .map_or(Duration::ZERO, |rtt| rtt.smoothed);

        // The estimate assumes one byte per microsecond, which is 8 Mbit/s.
        let backlog_time = Duration::from_micros(self.backlog(relay) as u64);
        rtt + backlog_time
    }
}
