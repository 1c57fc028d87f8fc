//! Spreads updates through a tree of relays. Each *hand-off* gives a relay a batch and a range of the ring to serve; an
//! unacknowledged range goes to another relay.
//!
//! - This file: batching and hand-offs.
//! - `acks`: when a hand-off is acknowledged. `retries`: what its sender does with the ack, or without it.
//! - `relays`: splitting the ring and choosing a relay for each range.
//! - `helpers`: ranges that only another member can reach.
//! - `gossip`: digests that repair what the relays lose.
//! - `confirm`: confirmed writes. `forwarded_polls`: their polls of members that the writer cannot reach.

mod acks;
pub(super) mod confirm;
mod forwarded_polls;
pub(super) mod gossip;
mod helpers;
mod relays;
mod retries;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;

use self::{
    acks::{ACK_DELAY_MAX, HandoffAcks},
    forwarded_polls::ForwardedPolls,
};
use crate::{
    NodeId,
    proto::{
        Now, Protocol, Time,
        inbox::Part,
        records::signatures::RecordPath,
        store::{SendLane, Store},
        timers::Timer,
    },
    wire::{
        codec::{self, Malformed, Packet},
        message::{Span, SpreadHead, kind},
        packed, version_1,
    },
};

/// The retry budget earned per hand-off, capped at `REPEATS_SAVED` retries. Higher loss means overload, which retries
/// would worsen; gossip and push-pull deliver the rest.
const REPEATS_PER_MILLE: u32 = 500;
const REPEATS_SAVED: u32 = 200;
/// An ack that takes longer says nothing about the path.
const LATE_KEPT: Duration = Duration::from_secs(30);
/// Consecutive updates are batched for this long.
const BATCH_TIME: Duration = Duration::from_millis(1);
/// Payload bytes that fit in a datagram with the headers.
const BATCH_LEN: usize = 900;
/// The size of a bulk batch, which travels on a stream.
const BULK_LEN: usize = 32 * 1024;
/// A larger backlog goes as bulk: a stream costs less than datagrams that are each handled and acknowledged.
const BULK_FROM: usize = 2 * BATCH_LEN;
/// The most bulk bytes in flight; slightly less than a connection buffers, so that it drops nothing.
const BULK_AHEAD: usize = 6 * BULK_LEN;
/// The most batches per flush; the rest follows after `BATCH_TIME`.
const FLUSH_MAX: usize = 32;
/// Roughly the most records signed per flush, which blocks the core for about 7 ms.
const SIGNED_MAX: u64 = 256;
/// Above this many unacknowledged hand-offs, new writes wait in the outbox, which keeps only a key's latest value.
const PENDING_MAX: usize = 4_096;
/// Above this many unacknowledged hand-offs, this node refuses to relay.
const HANDOFFS_MAX: usize = 65_536;
/// How long a batch is remembered to suppress duplicates.
const SEEN_FOR: Duration = Duration::from_secs(5);
const SEEN_MAX: usize = 65_536;
/// The most ranges served per batch.
const SPANS_MAX: usize = 64;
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
    /// Its leaves may delay their acks.
    allows_late_acks: bool,
    /// The number of its ranges that this node has served. Counted only in the overlay, whose trees are deep.
    repetitions: usize,
}

impl Batch {
    fn begins_with_claim(&self) -> bool {
        self.payload.first() == Some(&kind::CLAIM)
    }

    /// Whether to send copies rather than make a new member dial. It cannot relay claims to members that it lacks.
    fn is_worth_copying(&self, len_max: usize) -> bool {
        self.payload.len() <= len_max || self.begins_with_claim()
    }

    fn needs_stream(&self) -> bool {
        self.payload.len() > BULK_FROM
    }
}

/// An unacknowledged request to serve a range.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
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
    /// The receiver has nobody to relay to and may delay its ack.
    acks_late: bool,
    /// The timeout was already extended once because of an overload.
    excused: bool,
}

/// A delivered batch: origin, epoch, number, and a payload hash, since a relay could forge the other three.
type Seen = (NodeId, u64, u64, u64);

#[derive(Clone, Debug, Default)]
pub(super) struct Spreader {
    /// Encoded membership updates for the next batch.
    waiting: VecDeque<Bytes>,
    urgent: bool,
    number: u64,
    last_handoff: u64,
    handoffs: BTreeMap<u64, Handoff>,
    /// Local bulk batches, in flight until all their hand-offs end or one times out.
    bulk: Vec<Weak<Batch>>,
    /// Batches delivered, with the ranges served.
    seen: BTreeMap<Seen, Vec<Span>>,
    seen_order: VecDeque<(Time, Seen)>,
    /// The retry budget, in thousandths.
    repeats: u32,
    /// The send times of timed-out hand-offs, and whether each went on a stream.
    late: BTreeMap<(u64, NodeId), (Time, bool)>,
    acks: HandoffAcks,
    polls: ForwardedPolls,
    /// The latest `needs_help_until` of any member.
    helps_until: Time,
    flushed: Option<Time>,
    flushed_urgent: Option<Time>,
}

impl Spreader {
    /// Queues parts for one batch, whatever their size.
    pub(super) fn queue(&mut self, packet: Packet, urgent: bool) {
        self.waiting.push_back(packet.into_parts());
        self.urgent |= urgent;
    }

    pub(super) fn new() -> Self {
        Self { repeats: REPEATS_SAVED * 1_000, ..Self::default() }
    }

    /// Drops the entries of a member that was removed from the table.
    pub(super) fn forget(&mut self, member: &NodeId) {
        self.late.retain(|(_, relay), _| relay != member);
    }

    pub(super) fn sweep(&mut self, now: Time) {
        self.polls.sweep(now);
        self.forget_batches(now);
    }

    /// Forgets batches that are too old to arrive again, or too many.
    fn forget_batches(&mut self, now: Time) {
        self.late.retain(|_, (sent, _)| now.since(*sent) < LATE_KEPT);
        while let Some((at, old)) = self.seen_order.front()
            && (now.since(*at) > SEEN_FOR || self.seen_order.len() > SEEN_MAX)
        {
            self.seen.remove(old);
            self.seen_order.pop_front();
        }
        if self.seen_order.is_empty() {
            self.seen_order.shrink_to_fit();
        }
    }

    /// Since when timed-out batches may have been waiting in the stream to a peer, as in an outage.
    pub(super) fn backlog_since(&self, peer: &NodeId) -> Option<Time> {
        let streamed =
            self.late.iter().filter(|((_, relay), (_, is_streamed))| *is_streamed && relay == peer);
        streamed.map(|(_, (sent, _))| *sent).min()
    }

    /// Takes a retry from the budget if there is one.
    fn may_repeat(&mut self) -> bool {
        let left = self.repeats.checked_sub(1_000);
        self.repeats = left.unwrap_or(self.repeats);
        left.is_some()
    }

    /// Whether the bulk window is full.
    fn is_full(&mut self) -> bool {
        self.bulk.retain(|batch| batch.strong_count() > 0);
        let ahead = self.bulk.iter().filter_map(Weak::upgrade).map(|batch| batch.payload.len());
        ahead.sum::<usize>() > BULK_AHEAD - BULK_LEN
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(super) fn waiting_for(&self) -> usize {
        self.handoffs.len()
    }

    /// The unacknowledged hand-offs, and whether updates wait for a batch.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn waits(&self) -> (impl DoubleEndedIterator<Item = u64>, bool) {
        (self.handoffs.keys().copied(), !self.waiting.is_empty())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.handoffs.is_empty()
    }
}

/// Whether a range needs no hand-offs, given the ranges of its batch that this node has served.
fn is_served(span: &Span, before: &[Span]) -> bool {
    // A part of an earlier range may return on a detour, so the first few are served again.
    let covers = |other: &Span| other.zone == span.zone && other.lo <= span.lo && span.hi <= other.hi;
    is_repeated(span, before) || before.len() >= SPANS_RETRIED && before.iter().any(covers)
}

/// Whether this very range has been served, or too many of its batch.
fn is_repeated(span: &Span, before: &[Span]) -> bool {
    before.len() >= SPANS_MAX || before.contains(span)
}

/// The origin's side.
impl Protocol {
    /// Flushes now, or `BATCH_TIME` after the previous flush if that was recent.
    pub(super) fn plan_flush(&mut self, now: Now) {
        match self.spreader.flushed {
            Some(flushed) if now.time.since(flushed) < BATCH_TIME => {
                self.io.timers.set_by(Timer::Flush, flushed + BATCH_TIME);
                self.flush_urgent(now);
            }
            _ => self.flush(now),
        }
    }

    /// Sends urgent records ahead of the flush, at most once per `BATCH_TIME`.
    fn flush_urgent(&mut self, now: Now) {
        let is_recent = |flushed: Time| now.time.since(flushed) < BATCH_TIME;
        if self.store.next_lane() != Some(SendLane::Urgent)
            || self.spreader.flushed_urgent.is_some_and(is_recent)
            || self.spreader.handoffs.len() > PENDING_MAX * 2
        {
            return;
        }
        if let Some(batch) = self.next_batch(now) {
            self.spreader.flushed_urgent = Some(now.time);
            self.delegate(&batch, None, None, now);
        }
    }

    pub(super) fn flush(&mut self, now: Now) {
        let signed = self.io.counters.records_signed;
        for _ in 0..FLUSH_MAX {
            if self.io.counters.records_signed - signed > SIGNED_MAX {
                break;
            }
            let nothing = self.spreader.waiting.is_empty() && !self.store.has_unspread();
            // Membership and urgent updates do not wait for acks of ordinary ones.
            let hurries =
                !self.spreader.waiting.is_empty() || self.store.next_lane() == Some(SendLane::Urgent);
            let most = if hurries { PENDING_MAX * 2 } else { PENDING_MAX };
            if nothing || self.spreader.handoffs.len() > most || !hurries && self.spreader.is_full() {
                return; // the next ack flushes again
            }
            // Peers' records may have superseded all that waited.
            let Some(batch) = self.next_batch(now) else { continue };
            self.spreader.flushed = Some(now.time);
            self.delegate(&batch, None, None, now);
        }
        self.io.timers.set_by(Timer::Flush, now.time + BATCH_TIME);
    }

    /// Builds the next batch: membership updates first, then as many records as fit.
    fn next_batch(&mut self, now: Now) -> Option<Arc<Batch>> {
        let mut payload = Packet::new();
        let mut urgent = std::mem::take(&mut self.spreader.urgent);
        while let Some(part) = self.spreader.waiting.front() {
            if !payload.is_empty() && payload.len() + part.len() > BATCH_LEN {
                self.spreader.urgent = urgent;
                break;
            }
            payload.push_parts(part);
            self.spreader.waiting.pop_front();
        }
        let hurries = self.store.next_lane() == Some(SendLane::Urgent);
        let much = !hurries && self.store.unspread_bytes() > BULK_FROM;
        let limit = match (much, payload.is_empty()) {
            (true, true) => BULK_LEN,
            (true, false) => 0, // keep membership updates in a datagram
            (false, _) => BATCH_LEN,
        };
        let mut has_local_writes = false;
        while payload.len() < limit * 2 / 3 || payload.is_empty() {
            // Do not pad an urgent batch with ordinary records.
            if hurries && self.store.next_lane() != Some(SendLane::Urgent) {
                break;
            }
            let take = if much { Store::take_backlog } else { Store::take_unspread };
            let Some((mut batch, first)) = take(&mut self.store, limit.saturating_sub(payload.len()), now)
            else {
                break;
            };
            if !self.sign_unspread(&mut batch, first, now) {
                break; // spread once the key has signed it
            }
            urgent |= first;
            has_local_writes = true;
            self.io.counters.records_spread += batch.records.len() as u64;
            if !(much && self.config.versions.1 >= 2 && packed::push(&mut payload, &batch)) {
                payload.push(kind::RECORDS, &batch);
            }
        }
        if payload.is_empty() {
            return None;
        }
        self.spreader.number += 1;
        self.io.counters.batches_spread += 1;
        let batch = Arc::new(Batch {
            origin: self.me.clone(),
            epoch: self.members.me().body.epoch,
            number: self.spreader.number,
            payload: payload.into_parts(),
            urgent,
            has_local_writes,
            allows_late_acks: has_local_writes && !urgent && !much,
            repetitions: 0,
        });
        if much {
            self.spreader.bulk.push(Arc::downgrade(&batch));
        }
        Some(batch)
    }
}

/// The relay's side.
impl Protocol {
    /// Handles a hand-off: serves the range, applies the batch, and queues the ack.
    pub(super) fn on_spread(&mut self, from: &NodeId, body: &Bytes, now: Now) -> Result<(), Malformed> {
        let (head, payload) = codec::head_and_rest(body)?;
        let head: SpreadHead = codec::decode(&head)?;
        let mut parts = Self::spread_parts(&payload)?;
        let is_foreign = |part: &Part| matches!(part, Part::Records(batch) if batch.source != *from);
        if head.origin == *from && parts.iter().any(is_foreign) {
            // A node originates only its own records.
            self.on_violation(from, "a record of another node in a batch of its own");
            return Ok(());
        }
        if self.spreader.handoffs.len() > HANDOFFS_MAX {
            self.io.counters.handoffs_refused += 1;
            return Ok(()); // without an ack, another relay gets the range
        }
        let last_handoff = self.spreader.last_handoff;
        let key = (head.origin.clone(), head.epoch, head.number, self.members.hash_of(&payload));
        let spans = self.spreader.seen.get(&key).map_or(&[][..], Vec::as_slice);
        let (known, repetitions) = (!spans.is_empty(), if self.is_meshed() { 0 } else { spans.len() });
        let is_needless = if known && self.is_handed_back(from, &head.span, now) {
            is_repeated(&head.span, spans)
        } else {
            is_served(&head.span, spans) || head.origin == self.me
        };
        if is_needless {
            self.io.counters.duplicates += 1;
        } else if !known && !self.may_relay(from, &mut parts, now) {
            // Keep the valid records. Relaying would get this node blamed, and without an ack an honest sender retries.
            self.io.counters.batches_withheld += 1;
            self.deliver_all(from, parts, now);
            return Ok(());
        } else {
            self.io.counters.duplicates += u64::from(known);
            self.remember(key, head.span.clone(), now);
            let batch = Arc::new(Batch {
                origin: head.origin,
                epoch: head.epoch,
                number: head.number,
                payload,
                urgent: false,
                has_local_writes: false,
                allows_late_acks: self.spreader.acks.may_wait(),
                repetitions,
            });
            // Relay first, so that the next hop need not wait for the merge.
            if self.sync_state.is_synced() || !self.is_left_to_push_pull(&batch, now) {
                self.delegate(&batch, Some(&head.span), Some(from), now);
            }
            if !known {
                self.deliver_all(from, parts, now);
            }
        }
        self.spreader.acks.add(head.handoff, known || self.spreader.last_handoff != last_handoff);
        Ok(())
    }

    /// Whether all records in `parts` may be relayed. Other parts are delivered at once, since a claim may carry the
    /// certificate that signed the records.
    fn may_relay(&mut self, from: &NodeId, parts: &mut Vec<Part>, now: Now) -> bool {
        let wanted = |part: &Part| matches!(part, Part::Records(batch) if self.config.signed.covers(&batch.state_type.name));
        if self.config.signed.is_none() || !parts.iter().any(wanted) {
            return true;
        }
        let mut good = true;
        for part in std::mem::take(parts) {
            match part {
                Part::Records(mut batch) => {
                    good &= self.verify_batch(from, &mut batch, RecordPath::Spread, now).is_empty();
                    parts.push(Part::Records(batch));
                }
                part => self.deliver(from, part, now),
            }
        }
        good
    }

    /// Applies parts whose record signatures have been checked.
    fn deliver_all(&mut self, from: &NodeId, parts: Vec<Part>, now: Now) {
        for part in parts {
            match part {
                Part::Records(batch) => drop(self.merge_records(from, &batch, now)),
                part => {
                    if let Part::Claim(signed) = &part {
                        self.note_announced(signed, now);
                    }
                    self.deliver(from, part, now);
                }
            }
        }
    }

    fn remember(&mut self, key: Seen, span: Span, now: Now) {
        let spreader = &mut self.spreader;
        let spans = spreader.seen.entry(key.clone()).or_default();
        if spans.is_empty() {
            spreader.seen_order.push_back((now.time, key));
        }
        spans.push(span);
        spreader.forget_batches(now.time);
    }

    fn hand_off(
        &mut self,
        batch: &Arc<Batch>,
        to: NodeId,
        span: Span,
        leaf: bool,
        may_detour: bool,
        now: Now,
    ) {
        self.spreader.last_handoff += 1;
        // Otherwise one node's retries would pay for those of the next.
        if batch.repetitions == 0 {
            self.spreader.repeats = (self.spreader.repeats + REPEATS_PER_MILLE).min(REPEATS_SAVED * 1_000);
        }
        let number = self.spreader.last_handoff;
        let mut packet = Packet::new();
        let acks_late = batch.allows_late_acks && self.offer_late_ack(&mut packet, &to, &span);
        let delay = if acks_late { ACK_DELAY_MAX } else { Duration::ZERO };
        let wait = self.ack_wait(&to, batch.payload.len()) + delay;
        self.send_handoff(packet, number, batch, &to, &span);
        let (batch, tried, sent) = (Arc::clone(batch), Vec::new(), now.time);
        let handoff =
            Handoff { batch, span, to, tried, sent, wait, leaf, may_detour, acks_late, excused: false };
        self.io.timers.set(Timer::Handoff(number), now.time + wait);
        self.spreader.handoffs.insert(number, handoff);
    }

    fn send_handoff(&mut self, mut packet: Packet, number: u64, batch: &Batch, to: &NodeId, span: &Span) {
        let head = codec::encode(&SpreadHead {
            handoff: number,
            origin: batch.origin.clone(),
            epoch: batch.epoch,
            number: batch.number,
            span: span.clone(),
        });
        let is_old = self.members.get(to).is_some_and(|member| !member.speaks_v2());
        let payload =
            if is_old { &version_1::without_unknown_fields(&batch.payload) } else { &batch.payload };
        if self.is_handing_back(to, span) {
            packet.push_raw(kind::NEEDS_HELP, &[]);
        }
        packet.push_raw(kind::SPREAD, &[&codec::prefix(head.len()), &head, payload]);
        self.io.counters.handoffs += 1;
        if self.members.get(to).is_some_and(|member| !member.linked) {
            self.dial(to);
        }
        self.io.send(&self.members, to, packet);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_served_range_is_served_again_only_among_the_first_ranges() {
        let span = |lo, hi| Span { zone: None, lo, hi };
        let before = [span(0, 9), span(20, 29), span(40, 49)];
        assert!(!is_served(&span(2, 5), &before[..SPANS_RETRIED - 1]));
        assert!(is_served(&span(2, 5), &before));
        assert!(!is_served(&span(5, 10), &before), "it reaches further");
    }
}
