//! Spreads updates through a tree of relays. Each *hand-off* gives a relay a batch and a range of the ring to serve; an
//! unacknowledged range goes to another relay.
//!
//! - This file: batching, hand-offs and retries.
//! - `relays`: splitting the ring and choosing a relay for each range.
//! - `gossip`: digests that repair what the relays lose.
//! - `confirm`: confirmed writes.

pub(super) mod confirm;
pub(super) mod gossip;
mod relays;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Protocol, Time,
        inbox::Part,
        membership::{closed_port::PortCue, members},
        records::signatures::RecordPath,
        store::SendLane,
        timers::Timer,
    },
    wire::{
        codec::{self, Malformed, Packet},
        message::{Span, SpreadHead, Took, kind},
        packed, version_1,
    },
};

/// The shortest wait for an acknowledgement.
const WAIT_MIN: Duration = Duration::from_millis(2);
/// The wait on a path that was not measured yet.
const WAIT_UNKNOWN: Duration = Duration::from_millis(50);
/// The extra wait per amount of payload.
const WAIT_PER: (usize, Duration) = (16 * 1024, Duration::from_millis(1));
/// Attempts per range before it is left to gossip.
const TRIES_MAX: usize = 5;
/// The retry budget earned per hand-off, capped at `REPEATS_SAVED` retries. Higher loss means overload, which retries
/// would worsen; gossip and push-pull deliver the rest.
const REPEATS_PER_MILLE: u32 = 500;
const REPEATS_SAVED: u32 = 200;
/// Timed-out hand-offs remembered, so that a late ack still yields a round-trip sample.
const LATE_MAX: usize = 1_024;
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
/// The most acks in a message; more than any message has parts.
const TOOK_MAX: usize = 1_024;
/// Above this many unacknowledged hand-offs, this node refuses to relay.
const HANDOFFS_MAX: usize = 65_536;
/// How long a batch is remembered to suppress duplicates.
const SEEN_FOR: Duration = Duration::from_secs(5);
const SEEN_MAX: usize = 65_536;
/// The most ranges served per batch.
const SPANS_MAX: usize = 64;

#[derive(Clone, Debug)]
struct Batch {
    origin: NodeId,
    epoch: u64,
    number: u64,
    payload: Bytes,
    urgent: bool,
    has_local_writes: bool,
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
    /// The timeout was already extended once because this node woke up late.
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
    /// The send times of timed-out hand-offs.
    late: BTreeMap<(u64, NodeId), Time>,
    /// Hand-offs in the current message, to acknowledge at its end.
    took: Vec<u64>,
    flushed: Option<Time>,
    flushed_urgent: Option<Time>,
}

impl Spreader {
    pub(super) fn new() -> Self {
        Self { repeats: REPEATS_SAVED * 1_000, ..Self::default() }
    }

    /// Drops the entries of a member that was removed from the table.
    pub(super) fn forget(&mut self, member: &NodeId) {
        self.late.retain(|(_, relay), _| relay != member);
    }

    /// Forgets batches that are too old to arrive again, or too many.
    pub(super) fn sweep(&mut self, now: Time) {
        self.late.retain(|_, sent| now.since(*sent) < LATE_KEPT);
        while let Some((at, old)) = self.seen_order.front()
            && (now.since(*at) > SEEN_FOR || self.seen_order.len() > SEEN_MAX)
        {
            self.seen.remove(old);
            self.seen_order.pop_front();
        }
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

/// The origin's side.
impl Protocol {
    /// Spreads a part to every member.
    pub(super) fn spread_part<T: serde::Serialize>(&mut self, kind: u8, body: &T, urgent: bool, now: Now) {
        let mut packet = Packet::new();
        packet.push(kind, body);
        self.spreader.waiting.push_back(packet.into_parts());
        self.spreader.urgent |= urgent;
        self.flush_soon(now);
    }

    /// Flushes now, or `BATCH_TIME` after the previous flush if that was recent.
    pub(super) fn flush_soon(&mut self, now: Now) {
        match self.spreader.flushed {
            Some(flushed) if now.time.since(flushed) < BATCH_TIME => {
                self.timers.set_by(Timer::Flush, flushed + BATCH_TIME);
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
        let signed = self.counters.records_signed;
        for _ in 0..FLUSH_MAX {
            if self.counters.records_signed - signed > SIGNED_MAX {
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
        self.timers.set_by(Timer::Flush, now.time + BATCH_TIME);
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
            let Some((mut batch, first)) = self.store.take_unspread(limit.saturating_sub(payload.len()), now)
            else {
                break;
            };
            if !self.sign_unspread(&mut batch, first, now) {
                break; // spread once the key has signed it
            }
            urgent |= first;
            has_local_writes = true;
            self.counters.records_spread += batch.records.len() as u64;
            if !(much && self.config.versions.1 >= 2 && packed::push(&mut payload, &batch)) {
                payload.push(kind::RECORDS, &batch);
            }
        }
        if payload.is_empty() {
            return None;
        }
        self.spreader.number += 1;
        self.counters.batches_spread += 1;
        let batch = Arc::new(Batch {
            origin: self.me.clone(),
            epoch: self.members.me().body.epoch,
            number: self.spreader.number,
            payload: payload.into_parts(),
            urgent,
            has_local_writes,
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
            self.counters.handoffs_refused += 1;
            return Ok(()); // without an ack, another relay gets the range
        }
        let key = (head.origin.clone(), head.epoch, head.number, self.members.hash_of(&payload));
        let spans = self.spreader.seen.get(&key);
        let (known, served) =
            (spans.is_some(), spans.is_some_and(|s| s.len() >= SPANS_MAX || s.contains(&head.span)));
        if served || head.origin == self.me {
            self.counters.duplicates += 1;
        } else if !known && !self.may_relay(from, &mut parts, now) {
            // Keep the valid records. Relaying would get this node blamed, and without an ack an honest sender retries.
            self.counters.batches_withheld += 1;
            self.deliver_all(from, parts, now);
            return Ok(());
        } else {
            self.counters.duplicates += u64::from(known);
            self.remember(key, head.span.clone(), now);
            let batch = Arc::new(Batch {
                origin: head.origin,
                epoch: head.epoch,
                number: head.number,
                payload,
                urgent: false,
                has_local_writes: false,
            });
            // Relay first, so that the next hop need not wait for the merge.
            if self.is_synced() || !self.is_left_to_push_pull(&batch, now) {
                self.delegate(&batch, Some(&head.span), Some(from), now);
            }
            if !known {
                self.deliver_all(from, parts, now);
            }
        }
        self.spreader.took.push(head.handoff);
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

    /// Acknowledges the hand-offs of the current message.
    pub(super) fn acknowledge(&mut self, to: &NodeId) {
        if !self.spreader.took.is_empty() {
            let handoffs = std::mem::take(&mut self.spreader.took);
            self.send_part(to, kind::TOOK, &Took { handoffs });
        }
    }

    fn remember(&mut self, key: Seen, span: Span, now: Now) {
        let spreader = &mut self.spreader;
        let spans = spreader.seen.entry(key.clone()).or_default();
        if spans.is_empty() {
            spreader.seen_order.push_back((now.time, key));
        }
        spans.push(span);
        spreader.sweep(now.time);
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
        self.spreader.repeats = (self.spreader.repeats + REPEATS_PER_MILLE).min(REPEATS_SAVED * 1_000);
        let number = self.spreader.last_handoff;
        let wait = self.ack_wait(&to, batch.payload.len());
        self.send_handoff(number, batch, &to, &span);
        let (batch, tried, sent) = (Arc::clone(batch), Vec::new(), now.time);
        let handoff = Handoff { batch, span, to, tried, sent, wait, leaf, may_detour, excused: false };
        self.timers.set(Timer::Handoff(number), now.time + wait);
        self.spreader.handoffs.insert(number, handoff);
    }

    /// `2·srtt + 4·rttvar` of the path, at least 2 ms, at most half a gossip tick; more for bulk.
    fn ack_wait(&self, to: &NodeId, len: usize) -> Duration {
        let path = self.members.get(to).filter(|member| member.linked).and_then(|member| member.rtt);
        let wait = path.map_or(WAIT_UNKNOWN, |rtt| rtt.smooth * 2 + rtt.var * 4).max(WAIT_MIN);
        let bulk = WAIT_PER.1 * u32::try_from(len / WAIT_PER.0).unwrap_or(u32::MAX);
        wait.min(self.config.gossip_interval / 2).max(WAIT_MIN) + bulk + self.overload_delay()
    }

    fn send_handoff(&mut self, number: u64, batch: &Batch, to: &NodeId, span: &Span) {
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
        let mut packet = Packet::new();
        packet.push_raw(kind::SPREAD, &[&codec::prefix(head.len()), &head, payload]);
        self.counters.handoffs += 1;
        if self.members.get(to).is_some_and(|member| !member.linked) {
            self.dial(to);
        }
        self.send(to, packet);
    }

    pub(super) fn on_took(&mut self, from: &NodeId, took: &Took, now: Now) {
        if took.handoffs.len() > TOOK_MAX {
            self.counters.malformed += 1;
            return;
        }
        for number in &took.handoffs {
            self.measure_late(from, *number, now);
            let Some(handoff) = self.spreader.handoffs.get(number) else { continue };
            if handoff.to != *from && !handoff.tried.contains(from) {
                continue; // only a relay that was asked can acknowledge
            }
            if handoff.tried.is_empty() {
                let sample = now.time.since(handoff.sent);
                self.members.note_rtt(from, sample);
            }
            self.timers.clear(&Timer::Handoff(*number));
            self.spreader.handoffs.remove(number);
        }
        self.go_on(now);
    }

    /// Continues a flush or a leave after a hand-off has ended.
    fn go_on(&mut self, now: Now) {
        if self.store.has_unspread() || !self.spreader.waiting.is_empty() {
            self.flush_soon(now);
        }
        self.end_leave_if_spread();
    }

    fn measure_late(&mut self, from: &NodeId, number: u64, now: Now) {
        if let Some(sent) = self.spreader.late.remove(&(number, from.clone())) {
            self.members.note_rtt(from, now.time.since(sent));
        }
    }

    /// Passes a timed-out hand-off to another relay and probes the silent one.
    pub(super) fn redelegate(&mut self, number: u64, now: Now) {
        let Some(mut handoff) = self.spreader.handoffs.remove(&number) else { return };
        let late = now.time.since(handoff.sent + handoff.wait);
        if late > handoff.wait / 2 && !std::mem::replace(&mut handoff.excused, true) {
            // This node is running late, so the ack may be waiting unread.
            self.timers
                .set(Timer::Handoff(number), now.time + late.max(handoff.wait).max(self.overload_delay()));
            self.spreader.handoffs.insert(number, handoff);
            return;
        }
        if self.is_left_to_push_pull(&handoff.batch, now) {
            return self.go_on(now);
        }
        let silent = handoff.to.clone();
        self.counters.handoffs_lost += 1;
        self.check_port(&silent, PortCue::MissedHandoff, now);
        // Free the bulk window, so that a silent relay does not hold up the others.
        self.spreader.bulk.retain(|batch| !std::ptr::eq(batch.as_ptr(), Arc::as_ptr(&handoff.batch)));
        handoff.tried.push(silent.clone());
        self.spreader.late.insert((number, silent.clone()), handoff.sent);
        if self.spreader.late.len() > LATE_MAX {
            self.spreader.late.pop_first(); // the oldest has the lowest number
        }
        if handoff.tried.len() >= TRIES_MAX || !self.spreader.may_repeat() {
            self.counters.handoffs_given_up += 1;
            self.probe_silent(&silent, now);
            self.go_on(now);
            return;
        }
        if !handoff.leaf {
            let ring = self.members.take_ring();
            let span = &handoff.span;
            let inside: Vec<_> = members::within(&ring, span).iter().collect();
            let mut except = handoff.tried.clone();
            except.push(handoff.batch.origin.clone());
            if let Some(other) = self.choose_relay(&inside, &except, now) {
                handoff.to = other;
            } else if let Some(first) = self.tried_longest_ago(&handoff.tried) {
                handoff.to = first;
            }
            self.avoid_dial(&ring, &handoff.span, &except, &mut handoff.to, handoff.may_detour, now);
            // One lost packet is likelier than a death, and a second copy is quicker than a handshake.
            if !self.is_meshed()
                && handoff.tried.len() == 1
                && !self.members.is_linked(&handoff.to)
                && self.members.is_linked(&silent)
            {
                handoff.to = silent.clone();
            }
            self.members.put_ring(ring);
        }
        if !self.members.is_live(&handoff.to) {
            self.go_on(now);
            return; // it died meanwhile, and nobody else is in the range
        }
        // Back off only from the third attempt. One loss does not mean a slow path, and an earlier back-off dominates
        // the tail latency of a lossy cluster.
        let times = handoff.tried.iter().filter(|id| **id == handoff.to).count();
        handoff.wait = if times > 1 {
            handoff.wait * 2
        } else {
            self.ack_wait(&handoff.to, handoff.batch.payload.len())
        };
        if times == 0 || !self.is_still_in_stream(&handoff) {
            self.send_handoff(number, &Arc::clone(&handoff.batch), &handoff.to, &handoff.span);
        }
        handoff.sent = now.time;
        self.timers.set(Timer::Handoff(number), now.time + handoff.wait);
        self.spreader.handoffs.insert(number, handoff);
        self.probe_silent(&silent, now);
    }

    /// Whether a batch only announces joiners in a mass start. Dials and retries for it would delay the start.
    fn is_left_to_push_pull(&self, batch: &Batch, now: Now) -> bool {
        let is_join = |part: &Part| matches!(part, Part::Claim(claim) if Self::read_claim(claim, now).is_some_and(|body| body.node_id != batch.origin && !body.left));
        batch.payload.first() == Some(&kind::CLAIM)
            && self.is_mass_start(now)
            && Self::spread_parts(&batch.payload).is_ok_and(|parts| parts.iter().all(is_join))
    }

    /// Whether a hand-off went on a stream to a relay that has been silent since. QUIC retransmits it, and a copy would
    /// only queue behind it.
    fn is_still_in_stream(&self, handoff: &Handoff) -> bool {
        let relay = self.members.get(&handoff.to).filter(|_| handoff.batch.payload.len() > BULK_FROM);
        relay.is_some_and(|relay| relay.linked && relay.heard.is_none_or(|heard| heard <= handoff.sent))
    }

    /// Cycles through relays already tried: the last may be dead, while the first only lost a packet.
    fn tried_longest_ago(&self, tried: &[NodeId]) -> Option<NodeId> {
        let last = |id: &NodeId| tried.iter().rposition(|other| other == id);
        let alive = tried
            .iter()
            .filter(|id| self.members.get(id).is_some_and(|member| member.status == NodeStatus::Alive));
        alive.min_by_key(|id| last(id)).cloned()
    }

    fn probe_silent(&mut self, id: &NodeId, now: Now) {
        let heard =
            self.members.get(id).is_some_and(|m| m.is_heard_within(self.config.ping_interval, now.time));
        if !heard {
            self.probe_now(id, now);
        }
    }

    /// Restarts the ack timeouts of hand-offs that were queued for a connection that is now established.
    pub(super) fn expect_handoffs_from(&mut self, peer: &NodeId, now: Now) {
        let mut waiting = Vec::new();
        for (number, handoff) in self.spreader.handoffs.iter_mut().filter(|(_, handoff)| handoff.to == *peer)
        {
            handoff.sent = now.time;
            waiting.push((*number, handoff.batch.payload.len()));
        }
        for (number, len) in waiting {
            self.timers.set_by(Timer::Handoff(number), now.time + self.ack_wait(peer, len));
        }
    }

    /// Times out the hand-offs to a disconnected peer at once.
    pub(super) fn hurry_handoffs_to(&mut self, peer: &NodeId, now: Now) {
        for (number, _) in self.spreader.handoffs.iter().filter(|(_, handoff)| handoff.to == *peer) {
            self.timers.set(Timer::Handoff(*number), now.time);
        }
    }
}
