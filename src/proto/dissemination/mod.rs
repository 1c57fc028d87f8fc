//! Spreads updates through a tree of relays. Each *hand-off* gives a relay a batch and a range of the ring to serve; an
//! unacknowledged range goes to another relay.
//!
//! - This file: sending a hand-off.
//! - `batching`: the origin's side. `relaying`: the receiver's side.
//! - `retries`: what a hand-off's sender does with the ack, or without it.
//! - `relays`: splitting the ring and choosing a relay for each range.
//! - `helpers`: ranges that only another member can reach.
//! - `gossip`: digests that repair what the relays lose.
//! - `confirm`: confirmed writes. `forwarded_polls`: their polls of members that the writer cannot reach.

mod batching;
pub(super) mod confirm;
mod forwarded_polls;
pub(super) mod gossip;
mod helpers;
mod relaying;
mod relays;
mod retries;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;

use self::helpers::{HelpRequests, is_handing_back};
use self::{batching::Batcher, forwarded_polls::ForwardedPolls, relaying::SeenBatches, retries::Retries};
use crate::NodeId;
use crate::proto::{Context, Protocol, Time, Timer};
use crate::wire::{Packet, Span, SpreadHead, Took, codec, kind, version_1};

/// Payload bytes that fit in a datagram with the headers.
const BATCH_LEN: usize = 900;
/// The size of a bulk batch, which travels on a stream. A larger one saves acks, and delays what is queued behind it.
const BULK_LEN: usize = 32 * 1024;
/// A larger backlog goes as bulk: a stream costs less than datagrams that are each handled and acknowledged.
const BULK_FROM: usize = 2 * BATCH_LEN;
/// From this many ranges of one batch on, upstream relays are timing out on acks that are merely late. Each of their
/// retries starts another tree, so retrying those in turn would grow exponentially with the depth.
const SPANS_RETRIED: usize = 3;

#[derive(Clone, Debug)]
struct Batch {
    origin: NodeId,
    epoch: u64,
    number: u64,
    payload: Bytes,
    urgent: bool,
    has_local_writes: bool,
    /// The number of its ranges that this node has served. Counted only in the overlay, whose trees are deep.
    repetitions: usize,
}

impl Batch {
    /// Whether to send copies rather than make a new member dial. It cannot relay claims to members that it lacks.
    fn is_worth_copying(&self) -> bool {
        self.payload.len() <= BATCH_LEN || self.payload.first() == Some(&kind::CLAIM)
    }

    fn needs_stream(&self) -> bool {
        self.payload.len() > BULK_FROM
    }
}

/// A range of the ring, and the member that is to serve it.
#[derive(PartialEq)]
struct Route {
    to: NodeId,
    span: Span,
    /// A copy for a single suspect, which no other relay can take over.
    leaf: bool,
}

/// An unacknowledged request to serve a range.
#[derive(Clone, Debug)]
struct Handoff {
    batch: Arc<Batch>,
    span: Span,
    to: NodeId,
    tried: Vec<NodeId>,
    sent: Time,
    wait: Duration,
    /// A copy for a single suspect, which no other relay can take over.
    leaf: bool,
    /// A relay outside the range may serve it.
    may_detour: bool,
    /// The timeout was already extended once because of an overload.
    excused: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Spreader {
    batcher: Batcher,
    last_handoff: u64,
    handoffs: BTreeMap<u64, Handoff>,
    retries: Retries,
    seen: SeenBatches,
    /// The hand-offs of the message that is being handled, which one ack answers.
    taken: Vec<u64>,
    pub(super) help_requests: HelpRequests,
    polls: ForwardedPolls,
}

impl Spreader {
    /// Acknowledges the hand-offs of the message that has just been handled.
    pub(super) fn acknowledge(&mut self, cx: &mut Context, to: &NodeId) {
        if !self.taken.is_empty() {
            cx.send_part(to, kind::TOOK, &Took { handoffs: std::mem::take(&mut self.taken) });
        }
    }

    pub(super) fn sweep(&mut self, now: Time) {
        self.polls.sweep(now);
        self.retries.sweep(now);
        self.seen.sweep(now);
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(super) fn waiting_for(&self) -> usize {
        self.handoffs.len()
    }

    /// The unacknowledged hand-offs, and whether updates wait for a batch.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn waits(&self) -> (impl DoubleEndedIterator<Item = u64>, bool) {
        (self.handoffs.keys().copied(), self.batcher.has_updates())
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.batcher.has_updates() && self.handoffs.is_empty()
    }
}

impl Protocol {
    fn hand_off(&mut self, batch: &Arc<Batch>, Route { to, span, leaf }: Route, may_detour: bool) {
        self.spreader.last_handoff += 1;
        self.spreader.retries.earn(batch);
        let number = self.spreader.last_handoff;
        let wait = self.retry_wait().of(&self.cx.members, &to, batch.payload.len());
        self.send_handoff(number, batch, &to, &span);
        let batch = Arc::clone(batch);
        let tried = Vec::new();
        let sent = self.cx.now.time;
        let handoff = Handoff { batch, span, to, tried, sent, wait, leaf, may_detour, excused: false };
        self.cx.io.timers.set(Timer::Handoff(number), self.cx.now.time + wait);
        self.spreader.handoffs.insert(number, handoff);
    }

    fn send_handoff(&mut self, number: u64, batch: &Batch, to: &NodeId, span: &Span) {
        let mut packet = Packet::new();
        let head = codec::encode(&SpreadHead {
            handoff: number,
            origin: batch.origin.clone(),
            epoch: batch.epoch,
            number: batch.number,
            span: span.clone(),
        });
        let is_old = self.cx.members.get(to).is_some_and(|member| !member.speaks_v2());
        let payload =
            if is_old { &version_1::without_unknown_fields(&batch.payload) } else { &batch.payload };
        if self.swim.indirect.has_paths()
            && is_handing_back(&self.cx.members, to, span)
            && self.swim.indirect.has_paths_into_own_zone(&self.cx.members)
        {
            packet.push_raw(kind::NEEDS_HELP, &[]);
        }
        packet.push_raw(kind::SPREAD, &[&codec::prefix(head.len()), &head, payload]);
        self.cx.io.counters.handoffs += 1;
        if self.cx.members.get(to).is_some_and(|member| !member.linked) {
            self.cx.dial(to);
        }
        self.cx.send(to, packet);
    }
}
