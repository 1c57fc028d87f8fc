//! The origin's side: collects membership updates and this node's writes into batches, and paces
//! them.

use std::sync::{Arc, Weak};
use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;

use super::{BATCH_LEN, BULK_LEN, Batch, Disseminator};
use crate::proto::records::signing::{SIGNED_PER_INPUT_MAX, sign_ahead};
use crate::proto::{Protocol, Store, Time, Timer, store::SendLane};
use crate::wire::{Packet, kind, packed};

/// The interval in which consecutive updates are batched, and thus the maximum latency that
/// batching adds to a write.
pub(super) const BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// The maximum number of bulk bytes in flight. Further writes wait in the outbox, where newer
/// values replace them.
const BULK_WINDOW_LEN: usize = 6 * BULK_LEN;
/// The maximum number of batches per flush, which bounds how long it blocks the core. The rest
/// follows after `BATCH_INTERVAL`.
const FLUSH_BATCHES_MAX: usize = 32;
/// The number of records after which a flush ends early. A bulk batch has hundreds.
const FLUSH_RECORDS_MAX: u64 = 1_024;
/// The maximum number of flushes for which a bulk batch waits to be signed. That is enough for the
/// smallest records. Without a limit, keys that change faster than they are signed would never be
/// sent.
const SIGNING_STEPS_MAX: usize = 9;
/// The limit of unacknowledged hand-offs. Above it, new writes wait in the outbox, which keeps only
/// a key's latest value.
const PENDING_MAX: usize = 4_096;
/// The higher limit of unacknowledged hand-offs for membership updates and urgent records.
const URGENT_PENDING_MAX: usize = PENDING_MAX * 2;

#[derive(Clone, Debug, Default)]
pub(super) struct Batcher {
    /// Encoded membership updates for the next batch.
    updates: VecDeque<Bytes>,
    urgent: bool,
    last_number: u64,
    /// Local bulk batches, in flight until all their hand-offs end or one is reviewed.
    bulk_in_flight: Vec<Weak<Batch>>,
    /// The number of flushes that have signed records of the next bulk batch.
    signing_steps: usize,
    last_flush: Option<Time>,
    last_urgent_flush: Option<Time>,
}

impl Batcher {
    pub(super) fn has_updates(&self) -> bool {
        !self.updates.is_empty()
    }

    /// Removes a batch from the bulk window, so that a far or silent relay does not hold up the
    /// others.
    pub(super) fn release(&mut self, batch: &Arc<Batch>) {
        self.bulk_in_flight
            .retain(|other| !std::ptr::eq(other.as_ptr(), Arc::as_ptr(batch)));
    }

    /// Whether there is something to send, and capacity for it beside `pending` unacknowledged
    /// hand-offs.
    fn may_flush(&self, store: &Store, pending: usize) -> bool {
        // Membership and urgent updates do not wait for acks of ordinary ones.
        if self.has_updates() || store.next_lane() == Some(SendLane::Urgent) {
            return pending <= URGENT_PENDING_MAX;
        }

        if !store.has_unsent() || pending > PENDING_MAX {
            return false;
        }

        let must_await_bulk_acks = store.is_next_bulk() && self.is_bulk_window_full();
        !must_await_bulk_acks
    }

    /// Whether urgent records may go ahead of the flush, which they do at most once per
    /// `BATCH_INTERVAL`. An opened circuit would otherwise wait behind a flood of tracked flows.
    fn may_flush_urgent(&self, store: &Store, pending: usize, now: Time) -> bool {
        if store.next_lane() != Some(SendLane::Urgent) {
            return false;
        }

        let has_interval_passed = self
            .last_urgent_flush
            .is_none_or(|flushed_at| now.since(flushed_at) >= BATCH_INTERVAL);
        has_interval_passed && pending <= URGENT_PENDING_MAX
    }

    /// Whether the next batch is bulk, and may wait for another flush.
    fn may_await_signatures(&self, store: &Store) -> bool {
        store.is_next_bulk() && !self.has_updates() && self.signing_steps < SIGNING_STEPS_MAX
    }

    /// Whether another bulk batch could exceed the window.
    fn is_bulk_window_full(&self) -> bool {
        let in_flight: usize = self
            .bulk_in_flight
            .iter()
            .filter_map(Weak::upgrade)
            .map(|batch| batch.payload.len())
            .sum();

        in_flight > BULK_WINDOW_LEN - BULK_LEN
    }

    /// Moves the membership updates that fit in one batch to `payload`, and returns whether they
    /// are urgent.
    fn take_updates(&mut self, payload: &mut Packet) -> bool {
        while let Some(part) = self.updates.front() {
            if !payload.is_empty() && payload.len() + part.len() > BATCH_LEN {
                return self.urgent;
            }

            payload.push_parts(part);
            self.updates.pop_front();
        }

        std::mem::take(&mut self.urgent)
    }
}

impl Disseminator {
    /// Queues parts for one batch, whatever their size.
    pub(in crate::proto) fn queue(&mut self, packet: Packet, urgent: bool) {
        self.batcher.updates.push_back(packet.into_parts());
        self.batcher.urgent |= urgent;
    }
}

impl Protocol {
    /// Flushes now, or `BATCH_INTERVAL` after the previous flush if that was recent.
    pub(in crate::proto) fn plan_flush(&mut self) {
        let now = self.cx.now.time;
        let batcher = &self.disseminator.batcher;

        let recent_flush = batcher
            .last_flush
            .filter(|flushed_at| now.since(*flushed_at) < BATCH_INTERVAL);
        let Some(flushed_at) = recent_flush else {
            self.flush();
            return;
        };

        let next_flush = flushed_at + BATCH_INTERVAL;
        self.cx.io.timers.set_at_latest(Timer::Flush, next_flush);

        if !batcher.may_flush_urgent(&self.store, self.disseminator.blocking_handoffs(), now) {
            return;
        }

        if let Some(batch) = self.next_batch() {
            self.disseminator.batcher.last_urgent_flush = Some(now);
            self.delegate(&batch, None, None);
        }
    }

    pub(in crate::proto) fn flush(&mut self) {
        let second_copies = std::mem::take(&mut self.disseminator.second_copies.waiting);
        let may_detour = true;
        for (batch, route) in second_copies {
            self.hand_off(&batch, route, may_detour);
        }

        let signed_before = self.cx.io.counters.records_signed;
        let spread_before = self.cx.io.counters.records_spread;
        for _ in 0..FLUSH_BATCHES_MAX {
            let counters = &self.cx.io.counters;
            let signed_count = counters.records_signed - signed_before;
            let signed_count = usize::try_from(signed_count).unwrap_or(usize::MAX);
            let spread_count = counters.records_spread - spread_before;
            if signed_count >= SIGNED_PER_INPUT_MAX || spread_count >= FLUSH_RECORDS_MAX {
                break;
            }

            let pending = self.disseminator.blocking_handoffs();
            if !self.disseminator.batcher.may_flush(&self.store, pending) {
                return; // the next ack flushes again
            }

            // Sending shorter batches would be simpler than signing in steps, but only long batches
            // may run ahead of a far relay's acks.
            if self.disseminator.batcher.may_await_signatures(&self.store) {
                let signing_budget = SIGNED_PER_INPUT_MAX - signed_count;
                let needs_another_step = sign_ahead(self, BULK_LEN, signing_budget);
                if needs_another_step {
                    self.disseminator.batcher.signing_steps += 1;
                    self.disseminator.batcher.last_flush = Some(self.cx.now.time);
                    break;
                }
            }

            // Peers' records may have superseded all queued writes.
            let Some(batch) = self.next_batch() else {
                continue;
            };
            self.disseminator.batcher.last_flush = Some(self.cx.now.time);
            self.delegate(&batch, None, None);
        }

        let next_flush = self.cx.now.time + BATCH_INTERVAL;
        self.cx.io.timers.set_at_latest(Timer::Flush, next_flush);
    }

    /// Builds the next batch: membership updates first, then as many records as fit.
    fn next_batch(&mut self) -> Option<Arc<Batch>> {
        let mut payload = Packet::new();
        let mut urgent = self.disseminator.batcher.take_updates(&mut payload);

        let has_urgent_records = self.store.next_lane() == Some(SendLane::Urgent);
        let may_wait = !has_urgent_records && payload.is_empty();
        let is_bulk = self.store.is_next_bulk();
        let limit = if !is_bulk {
            BATCH_LEN
        } else if payload.is_empty() {
            BULK_LEN
        } else {
            0 // add no bulk records, so that the membership updates stay in a datagram
        };
        // A batch that is two thirds full takes no more records.
        let full_enough_len = limit * 2 / 3;

        let mut has_local_writes = false;
        while payload.len() < full_enough_len || payload.is_empty() {
            // Do not pad an urgent batch with ordinary records.
            if has_urgent_records && self.store.next_lane() != Some(SendLane::Urgent) {
                break;
            }

            // A record of a backlog could push a small batch from its datagram onto the stream.
            if !is_bulk && self.store.is_next_bulk() {
                break;
            }

            let capacity = limit.saturating_sub(payload.len());
            let unsent = if is_bulk {
                self.store.take_backlog(capacity, self.cx.now)
            } else {
                self.store.take_unsent(capacity, self.cx.now)
            };
            let Some((mut batch, is_urgent)) = unsent else {
                break;
            };

            let is_signed = self.sign_unsent(&mut batch, is_urgent);
            if !is_signed {
                break; // sent once the key has signed it
            }

            urgent |= is_urgent;
            has_local_writes = true;
            self.cx.io.counters.records_spread += batch.records.len() as u64;

            let was_packed = is_bulk && packed::push(&mut payload, &batch);
            if !was_packed {
                payload.push(kind::RECORDS, &batch);
            }
        }

        if payload.is_empty() {
            return None;
        }

        let batcher = &mut self.disseminator.batcher;
        if may_wait && is_bulk {
            batcher.signing_steps = 0;
        }

        batcher.last_number += 1;
        self.cx.io.counters.batches_spread += 1;
        let batch = Arc::new(Batch {
            origin: self.me.clone(),
            epoch: self.cx.members.me().body.epoch,
            number: batcher.last_number,
            payload: payload.into_parts(),
            urgent,
            has_local_writes,
            may_wait,
            spans_served: 0,
        });

        batcher
            .bulk_in_flight
            .retain(|batch| batch.strong_count() > 0);
        if is_bulk {
            batcher.bulk_in_flight.push(Arc::downgrade(&batch));
        }

        Some(batch)
    }
}
