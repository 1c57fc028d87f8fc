//! The receiver's side of a hand-off: suppresses duplicates, relays the batch and applies it.

use std::collections::{BTreeMap, VecDeque};
use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{Batch, SPANS_RETRIED, Spreader};
use crate::NodeId;
use crate::proto::inbox::{self, Part};
use crate::proto::{Context, Now, Protocol, Time, records::path::RecordPath};
use crate::wire::{Malformed, Span, SpreadHead, codec};

/// Above this many unacknowledged hand-offs, this node refuses to relay.
const HANDOFFS_MAX: usize = 65_536;
/// How long a batch is remembered to suppress duplicates.
const SEEN_FOR: Duration = Duration::from_secs(5);
/// Bounds the memory for that; the oldest batches are forgotten first.
const SEEN_MAX: usize = 65_536;
/// The most ranges served per batch, which bounds the hand-offs that one batch can cause here.
const SPANS_MAX: usize = 64;

/// A delivered batch: origin, epoch, number, and a payload hash, since a relay could forge the
/// other three.
type Seen = (NodeId, u64, u64, u64);

/// The batches delivered, with the ranges served.
#[derive(Clone, Debug, Default)]
pub(super) struct SeenBatches {
    spans: BTreeMap<Seen, Vec<Span>>,
    order: VecDeque<(Time, Seen)>,
}

impl SeenBatches {
    /// Forgets batches that are too old to arrive again, or too many.
    pub(super) fn sweep(&mut self, now: Time) {
        while let Some((at, old)) = self.order.front()
            && (now.since(*at) > SEEN_FOR || self.order.len() > SEEN_MAX)
        {
            self.spans.remove(old);
            self.order.pop_front();
        }
        if self.order.is_empty() {
            self.order.shrink_to_fit();
        }
    }
}

impl Spreader {
    /// Remembers a batch of this node's own while parts of it may come back. Any other batch in its
    /// name is forged, and relaying that would get it blamed.
    pub(super) fn remember_own(&mut self, cx: &Context, batch: &Batch) {
        if self.help_requests.is_any_recent(cx.now) {
            let key = (
                batch.origin.clone(),
                batch.epoch,
                batch.number,
                cx.members.hash_of(&batch.payload),
            );
            self.remember(
                key,
                Span {
                    zone: None,
                    lo: 1,
                    hi: 0,
                },
                cx.now,
            );
        }
    }

    fn remember(&mut self, key: Seen, span: Span, now: Now) {
        let spans = self.seen.spans.entry(key.clone()).or_default();
        if spans.is_empty() {
            self.seen.order.push_back((now.time, key));
        }
        spans.push(span);
        self.retries.sweep(now.time);
        self.seen.sweep(now.time);
    }
}

/// Whether a range needs no hand-offs, given the ranges of its batch that this node has served.
fn is_served(span: &Span, served: &[Span]) -> bool {
    // A part of an earlier range may return on a detour, so the first few are served again. Later
    // ones come from retries upstream, and would multiply the copies in an overloaded overlay.
    let covers =
        |other: &Span| other.zone == span.zone && other.lo <= span.lo && span.hi <= other.hi;
    is_repeated(span, served) || served.len() >= SPANS_RETRIED && served.iter().any(covers)
}

/// Whether this very range has been served, or too many of its batch.
fn is_repeated(span: &Span, served: &[Span]) -> bool {
    served.len() >= SPANS_MAX || served.contains(span)
}

impl Protocol {
    /// Handles a hand-off: serves the range, applies the batch, and queues the ack.
    pub(in crate::proto) fn on_spread(
        &mut self,
        from: &NodeId,
        body: &Bytes,
    ) -> Result<(), Malformed> {
        let (head, payload) = codec::head_and_rest(body)?;
        let head: SpreadHead = codec::decode(&head)?;
        let mut parts = inbox::spread_parts(&payload)?;
        let is_foreign =
            |part: &Part| matches!(part, Part::Records(batch) if batch.source != *from);
        if head.origin == *from && parts.iter().any(is_foreign) {
            // A node originates only its own records.
            self.cx
                .io
                .on_violation(from, "a record of another node in a batch of its own");
            return Ok(());
        }
        if self.spreader.handoffs.len() > HANDOFFS_MAX {
            self.cx.io.counters.handoffs_refused += 1;
            return Ok(()); // without an ack, another relay gets the range
        }
        let key = (
            head.origin.clone(),
            head.epoch,
            head.number,
            self.cx.members.hash_of(&payload),
        );
        let spans = self
            .spreader
            .seen
            .spans
            .get(&key)
            .map_or(&[][..], Vec::as_slice);
        let known = !spans.is_empty();
        let repetitions = if self.cx.is_meshed() { 0 } else { spans.len() };
        let is_needless = if known
            && self
                .spreader
                .help_requests
                .is_handed_back(&self.cx, from, &head.span)
        {
            is_repeated(&head.span, spans)
        } else {
            is_served(&head.span, spans) || head.origin == self.me
        };
        for notice in parts.extract_if(.., |part| matches!(part, Part::InTransit(_))) {
            // It concerns the origin's link, and not the relay's.
            self.deliver(&head.origin, notice);
        }
        if is_needless {
            self.cx.io.counters.duplicates += 1;
        } else if !known && !self.verify_for_relay(from, &mut parts) {
            // Keep the valid records. Relaying would get this node blamed, and without an ack an
            // honest sender retries.
            self.cx.io.counters.batches_withheld += 1;
            self.deliver_all(from, parts);
            return Ok(());
        } else {
            if known {
                self.cx.io.counters.duplicates += 1;
            }
            self.spreader.remember(key, head.span.clone(), self.cx.now);
            let batch = Arc::new(Batch {
                origin: head.origin,
                epoch: head.epoch,
                number: head.number,
                payload,
                urgent: false,
                has_local_writes: false,
                may_wait: false,
                repetitions,
            });
            // Relay first, so that the next hop need not wait for the merge.
            self.delegate(&batch, Some(&head.span), Some(from));
            if !known {
                self.deliver_all(from, parts);
            }
        }
        self.spreader.taken.push(head.handoff);
        Ok(())
    }

    /// Verifies the records in `parts`, and returns whether all may be relayed. Other parts are
    /// delivered at once, since a claim may carry the certificate that signed the records.
    fn verify_for_relay(&mut self, from: &NodeId, parts: &mut Vec<Part>) -> bool {
        let wanted = |part: &Part| matches!(part, Part::Records(batch) if self.cx.config.signs(&batch.state_type.name));
        if self.cx.config.signs_nothing() || !parts.iter().any(wanted) {
            return true;
        }
        let mut is_all_valid = true;
        for part in std::mem::take(parts) {
            match part {
                Part::Records(mut batch) => {
                    let refused = self.verify_batch(from, &mut batch, RecordPath::Spread);
                    is_all_valid &= refused.is_empty();
                    parts.push(Part::Records(batch));
                }
                part => self.deliver(from, part),
            }
        }
        is_all_valid
    }

    /// Applies parts whose record signatures have been checked.
    fn deliver_all(&mut self, from: &NodeId, parts: Vec<Part>) {
        for part in parts {
            match part {
                Part::Records(batch) => {
                    self.merge_records(from, &batch, RecordPath::Spread);
                }
                part => {
                    if let Part::Claim(signed) = &part {
                        self.swim.announcements.suppress(&self.cx, signed);
                    }
                    self.deliver(from, part);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_served_range_is_served_again_only_among_the_first_ranges() {
        let span = |lo, hi| Span { zone: None, lo, hi };
        let served = [span(0, 9), span(20, 29), span(40, 49)];
        assert!(!is_served(&span(2, 5), &served[..SPANS_RETRIED - 1]));
        assert!(is_served(&span(2, 5), &served));
        assert!(!is_served(&span(5, 10), &served), "it reaches further");
    }
}
