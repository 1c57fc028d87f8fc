//! Spreads updates through a tree of relays. Each *hand-off* gives a relay a batch and a range of
//! the ring to serve; an unacknowledged range goes to another relay. A relay is *far* if its round
//! trip shows that it is in another site.
//!
//! - This file: sending a hand-off.
//! - `batching`: the origin's side. `relaying`: the receiver's side.
//! - `loss_detection`: whether a hand-off is lost or still in flight.
//! - `streams`: the backlog of each relay.
//! - `second_copies`: small updates for other zones. `follow_up`: a push-pull for bulk batches
//!   that a slow relay withholds from its zone.
//! - `in_transit`: notices that keep repairs from repeating a backlog.
//! - `retries`: handling a hand-off's ack, or its timeout.
//! - `relay_selection`: splitting the ring and choosing a relay for each range.
//! - `helpers`: ranges that only another member can reach.
//! - `gossip`: digests that repair what the relays lose.
//! - `confirm`: confirmed writes. `forwarded_polls`: their polls of members that the writer cannot
//!   reach.

mod batching;
pub(super) mod confirm;
mod follow_up;
mod forwarded_polls;
pub(super) mod gossip;
mod helpers;
mod in_transit;
mod loss_detection;
mod pending_polls;
mod relay_selection;
mod relaying;
mod retries;
mod second_copies;
mod streams;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;

use self::helpers::{HelpRequests, is_handing_back};
use self::{
    batching::Batcher, forwarded_polls::ForwardedPolls, relaying::SeenBatches, retries::Retries,
};
use self::{
    in_transit::InTransit,
    second_copies::SecondCopies,
    streams::{LONG_LEN, RelayStreams},
};
use crate::NodeId;
use crate::proto::{Context, Io, Members, Protocol, Time, Timer, membership::Swim};
use crate::wire::{Packet, Span, SpreadHead, Took, codec, kind, limits};

/// Payload bytes that fit in a datagram with the headers.
const BATCH_LEN: usize = 900;
/// The size of a bulk batch, which travels on a stream. A larger one saves acks, and delays what is
/// queued behind it.
const BULK_LEN: usize = 32 * 1024;
/// A longer payload fits no datagram, even at the usual MTU of 1,500 bytes.
const DATAGRAM_PAYLOAD_MAX: usize = 1_350;
/// The number of bytes that a writer sends ahead of a far relay's acks: the window of a QUIC
/// stream.
const FAR_WINDOW_LEN: usize = 1 << 20;
/// The maximum number of hand-offs that `datagram_bytes` scans. Even the shortest ones then add up
/// to a long backlog in each of three zones.
const SCANNED_HANDOFFS_MAX: usize = 512;
/// Once a batch has arrived with this number of ranges, upstream relays are timing out on acks that
/// are merely late. Each of their retries starts another tree, so retrying those in turn would grow
/// exponentially with the depth.
const RETRIED_SPANS_MAX: usize = 3;

#[derive(Clone, Debug)]
struct Batch {
    origin: NodeId,
    epoch: u64,
    number: u64,
    payload: Bytes,
    urgent: bool,
    has_local_writes: bool,
    /// The batch has only ordinary writes of this node, which urgent records and pings may
    /// overtake.
    may_wait: bool,
    /// The number of ranges of this batch that this node has served. Counted only in the overlay,
    /// whose trees are deep.
    spans_served: usize,
}

impl Batch {
    /// Whether the batch is one datagram of ordinary records. An urgent batch needs ranges that
    /// have two relays.
    fn is_small_ordinary_batch(&self) -> bool {
        !self.urgent
            && self.payload.len() <= BATCH_LEN
            && self.payload.first() == Some(&kind::RECORDS)
    }

    fn needs_stream(&self) -> bool {
        self.payload.len() > DATAGRAM_PAYLOAD_MAX
    }
}

/// A range of the ring, and the member that is to serve it.
#[derive(Clone, Debug, PartialEq)]
struct Route {
    to: NodeId,
    span: Span,
    /// A copy for a single member, which no other relay can take over.
    is_leaf: bool,
}

/// An unacknowledged request to serve a range.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Handoff {
    batch: Arc<Batch>,
    span: Span,
    to: NodeId,
    /// The relays whose attempts have timed out, oldest first.
    tried_relays: Vec<NodeId>,
    sent_at: Time,
    timeout: Duration,
    /// The time of the next check whether the hand-off is lost.
    review_at: Time,
    /// The position of the batch's end in the relay's stream, or `None` if it was not sent there.
    stream_end: Option<u64>,
    /// The batch has waited in a stream for longer than a round trip.
    is_backlog: bool,
    /// A copy for a single member, which no other relay can take over.
    is_leaf: bool,
    /// A relay outside the range may serve it.
    may_detour: bool,
    /// The timeout was already extended once because of an overload.
    was_extended: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Disseminator {
    batcher: Batcher,
    last_handoff: u64,
    handoffs: BTreeMap<u64, Handoff>,
    /// The number of `handoffs` with `is_backlog`.
    backlog_count: usize,
    streams: RelayStreams,
    pub(super) in_transit: InTransit,
    second_copies: SecondCopies,
    retries: Retries,
    seen: SeenBatches,
    /// The hand-offs of the message that is being handled, which one ack answers.
    pending_acks: Vec<u64>,
    pub(super) help_requests: HelpRequests,
    polls: ForwardedPolls,
    pub(super) pending_polls: pending_polls::PendingPolls,
}

impl Disseminator {
    /// Acknowledges the hand-offs of the message that has just been handled.
    pub(super) fn acknowledge(&mut self, cx: &mut Context, to: &NodeId) {
        if self.pending_acks.is_empty() {
            return;
        }

        let ack = Took {
            handoffs: std::mem::take(&mut self.pending_acks),
        };
        cx.send_part(to, kind::TOOK, &ack);
    }

    pub(super) fn sweep(&mut self, now: Time) {
        debug_assert_eq!(self.backlog_count, self.count_backlog());

        self.polls.sweep(now);
        self.retries.sweep(now);
        self.seen.sweep(now);
    }

    /// Counts the hand-offs with `is_backlog`, to check the cached number.
    fn count_backlog(&self) -> usize {
        self.handoffs
            .values()
            .filter(|handoff| handoff.is_backlog)
            .count()
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(super) fn handoff_count(&self) -> usize {
        self.handoffs.len()
    }

    /// The unacknowledged hand-offs, and whether updates wait for a batch.
    #[cfg(any(test, feature = "test-hooks"))]
    pub(super) fn pending_work(&self) -> (impl DoubleEndedIterator<Item = u64>, bool) {
        (self.handoffs.keys().copied(), self.batcher.has_updates())
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.batcher.has_updates() && self.handoffs.is_empty()
    }

    /// The number of hand-offs that hold up new batches. The backlog of a low-bandwidth link must
    /// not delay the writes for other nodes.
    fn blocking_handoffs(&self) -> usize {
        self.handoffs.len() - self.backlog_count
    }

    fn await_ack(&mut self, io: &mut Io, number: u64, handoff: Handoff) {
        io.timers.set(Timer::Handoff(number), handoff.review_at);
        if handoff.is_backlog {
            self.backlog_count += 1;
        }
        self.handoffs.insert(number, handoff);
    }

    fn take_handoff(&mut self, number: u64) -> Option<Handoff> {
        let handoff = self.handoffs.remove(&number)?;
        if handoff.is_backlog {
            self.backlog_count -= 1;
        }
        Some(handoff)
    }

    /// Schedules a follow-up after a long batch has gone to a far relay, and announces a large
    /// backlog.
    fn on_far_bulk_sent(&mut self, cx: &mut Context, relay: &NodeId, span: &Span) {
        // New batches must not postpone the follow-up of overdue ones.
        let has_pending_follow_up = self.backlog_count > 0 && follow_up::keeps_pace(&cx.io, span);
        if span.zone != *cx.members.my_zone() && !has_pending_follow_up {
            follow_up::plan(cx, span);
        }

        if self.streams.backlog(relay) > loss_detection::LARGE_PAYLOAD_LEN {
            self.announce_transit(cx, span); // a push-pull may be about to send it all again
        }
    }

    /// The total payload length of the matching hand-offs that were sent as datagrams.
    fn datagram_bytes(&self, matches: impl Fn(&Handoff) -> bool) -> usize {
        self.handoffs
            .values()
            .rev()
            .take(SCANNED_HANDOFFS_MAX)
            .filter(|handoff| handoff.stream_end.is_none() && matches(handoff))
            .map(|handoff| handoff.batch.payload.len())
            .sum()
    }

    /// Whether so many datagrams are in flight to a range that further ones would delay pings and
    /// urgent records.
    fn is_congested(&self, span: &Span) -> bool {
        self.datagram_bytes(|handoff| handoff.span == *span) >= LONG_LEN
    }
}

impl Protocol {
    fn hand_off(&mut self, batch: &Arc<Batch>, route: Route, may_detour: bool) {
        let Route { to, span, is_leaf } = route;

        self.disseminator.last_handoff += 1;
        let number = self.disseminator.last_handoff;
        self.disseminator.retries.earn();

        let timeouts = self.swim.timeouts.before_retry(&self.cx);
        let timeout = timeouts.until_review(&self.cx.members, &to, batch.payload.len());
        let stream_end = send_handoff(
            &mut self.disseminator,
            &self.swim,
            &mut self.cx,
            number,
            batch,
            &to,
            &span,
        );

        let sent_at = self.cx.now.time;
        let mut review_at = sent_at + timeout;
        if batch.payload.len() >= LONG_LEN && self.cx.members.is_far(&to) {
            self.disseminator.on_far_bulk_sent(&mut self.cx, &to, &span);
            if self.disseminator.streams.backlog(&to) < FAR_WINDOW_LEN {
                // A review frees the bulk window for the next batch.
                review_at = sent_at + batching::BATCH_INTERVAL;
            }
        }

        let handoff = Handoff {
            batch: Arc::clone(batch),
            span,
            to,
            tried_relays: Vec::new(),
            sent_at,
            timeout,
            review_at,
            stream_end,
            is_backlog: false,
            is_leaf,
            may_detour,
            was_extended: false,
        };
        self.disseminator
            .await_ack(&mut self.cx.io, number, handoff);
    }
}

/// Sends a hand-off. If the batch goes on the relay's stream, returns the position of its end.
fn send_handoff(
    disseminator: &mut Disseminator,
    swim: &Swim,
    cx: &mut Context,
    number: u64,
    batch: &Batch,
    to: &NodeId,
    span: &Span,
) -> Option<u64> {
    let packet = handoff_packet(swim, &cx.members, number, batch, to, span);
    cx.io.counters.handoffs += 1;

    let relay = cx.members.get(to);
    if relay.is_some_and(|member| !member.is_connected) {
        cx.dial(to);
    }

    // On a stream, ordinary writes do not delay the datagrams of pings and urgent records.
    let may_use_stream = batch.may_wait && span.zone != *cx.members.my_zone();
    let prefers_stream = may_use_stream && disseminator.is_congested(span);
    if !batch.needs_stream() && !prefers_stream {
        cx.send(to, packet);
        return None;
    }

    if disseminator.streams.backlog(to) >= limits::BACKLOG_LEN_MAX {
        return None; // the hand-off times out like a lost datagram
    }

    if cx.members.can_relay(to) {
        cx.send_on_stream(to, packet);
    } else {
        cx.send(to, packet); // a suspect is not worth the memory of a backlog
    }

    let len = batch.payload.len();
    Some(disseminator.streams.push(to, len, cx.now.time))
}

fn handoff_packet(
    swim: &Swim,
    members: &Members,
    number: u64,
    batch: &Batch,
    to: &NodeId,
    span: &Span,
) -> Packet {
    let head = codec::encode(&SpreadHead {
        handoff: number,
        origin: batch.origin.clone(),
        epoch: batch.epoch,
        number: batch.number,
        span: span.clone(),
    });

    let needs_help = swim.indirect_paths.has_paths()
        && is_handing_back(members, to, span)
        && swim.indirect_paths.has_paths_into_own_zone(members);

    let mut packet = Packet::new();
    if needs_help {
        packet.push_raw(kind::NEEDS_HELP, &[]);
    }
    packet.push_raw(
        kind::SPREAD,
        &[&codec::prefix(head.len()), &head, &batch.payload],
    );
    packet
}
