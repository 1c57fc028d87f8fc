//! The receiver's side of a hand-off: suppresses duplicates, relays the batch and applies it.

use std::collections::{BTreeMap, VecDeque};
use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{Batch, Disseminator, RETRIED_SPANS_MAX};
use crate::NodeId;
use crate::proto::inbox::{self, Part};
use crate::proto::{Context, Now, Protocol, Time, records::path::RecordPath};
use crate::wire::{Malformed, Span, SpreadHead, codec};

/// The limit of unacknowledged hand-offs, above which this node refuses to relay.
const HANDOFFS_MAX: usize = 65_536;
/// How long a batch is remembered to suppress duplicates.
const SEEN_TTL: Duration = Duration::from_secs(5);
/// The maximum number of remembered batches. The oldest are forgotten first.
const SEEN_MAX: usize = 65_536;
/// The maximum number of ranges served per batch, which bounds the hand-offs that one batch can
/// cause here.
const SPANS_MAX: usize = 64;

/// A delivered batch: origin, epoch, number, and a payload hash, since a relay could forge the
/// other three.
type BatchKey = (NodeId, u64, u64, u64);

/// The batches delivered, with the ranges served.
#[derive(Clone, Debug, Default)]
pub(super) struct SeenBatches {
    spans: BTreeMap<BatchKey, Vec<Span>>,
    order: VecDeque<(Time, BatchKey)>,
}

impl SeenBatches {
    /// Forgets batches that are too old to arrive again, or too many.
    pub(super) fn sweep(&mut self, now: Time) {
        while let Some((seen_at, key)) = self.order.front() {
            let is_expired = now.since(*seen_at) > SEEN_TTL;
            if !is_expired && self.order.len() <= SEEN_MAX {
                break;
            }

            self.spans.remove(key);
            self.order.pop_front();
        }

        if self.order.is_empty() {
            self.order.shrink_to_fit();
        }
    }

    /// The ranges of a batch that this node has served.
    fn served_spans(&self, key: &BatchKey) -> &[Span] {
        self.spans.get(key).map_or(&[], Vec::as_slice)
    }
}

impl Disseminator {
    /// Remembers a batch that this node originated, while parts of its range may be handed back.
    /// Any other batch in this node's name is forged, and this node would be blamed for relaying
    /// it.
    pub(super) fn remember_local_batch(&mut self, cx: &Context, batch: &Batch) {
        if !self.help_requests.has_recent_request(cx.now) {
            return;
        }

        let hash = cx.members.hash_of(&batch.payload);
        let key = (batch.origin.clone(), batch.epoch, batch.number, hash);
        // The range is empty, since `lo` exceeds `hi`: the batch counts as seen, but no range as
        // served.
        let empty_span = Span {
            zone: None,
            lo: 1,
            hi: 0,
        };
        self.remember(key, empty_span, cx.now);
    }

    fn remember(&mut self, key: BatchKey, span: Span, now: Now) {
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
    if is_repeated(span, served) {
        return true;
    }

    // A part of an earlier range may return on a detour, so the first few are served again. Later
    // ones come from retries upstream, and would multiply the copies in an overloaded overlay.
    served.len() >= RETRIED_SPANS_MAX && served.iter().any(|other| covers(other, span))
}

fn covers(outer: &Span, inner: &Span) -> bool {
    outer.zone == inner.zone && outer.lo <= inner.lo && inner.hi <= outer.hi
}

/// Whether exactly this range has been served, or the batch has reached `SPANS_MAX`.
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

        // A node originates only its own records.
        if head.origin == *from && has_foreign_records(&parts, from) {
            let reason = "a record of another node in a batch of its own";
            self.cx.io.on_violation(from, reason);
            return Ok(());
        }

        if self.disseminator.handoffs.len() > HANDOFFS_MAX {
            self.cx.io.counters.handoffs_refused += 1;
            return Ok(()); // without an ack, another relay gets the range
        }

        let hash = self.cx.members.hash_of(&payload);
        let key = (head.origin.clone(), head.epoch, head.number, hash);

        let served = self.disseminator.seen.served_spans(&key);
        let is_duplicate = !served.is_empty();
        let spans_served = if self.cx.is_meshed() { 0 } else { served.len() };
        let is_redundant = self.is_redundant_handoff(from, &head, served);

        for notice in parts.extract_if(.., |part| matches!(part, Part::InTransit(_))) {
            // The notice concerns the origin's link, and not the relay's.
            self.deliver(&head.origin, notice);
        }

        if is_redundant {
            self.cx.io.counters.duplicates += 1;
            self.disseminator.pending_acks.push(head.handoff);
            return Ok(());
        }

        if is_duplicate {
            self.cx.io.counters.duplicates += 1;
        } else {
            let may_relay = self.verify_for_relay(from, &mut parts);
            if !may_relay {
                // Keep the valid records. Relaying would get this node blamed, and without an ack
                // an honest sender retries.
                self.cx.io.counters.batches_withheld += 1;
                self.deliver_all(from, parts);
                return Ok(());
            }
        }

        self.disseminator
            .remember(key, head.span.clone(), self.cx.now);
        let batch = Arc::new(Batch {
            origin: head.origin,
            epoch: head.epoch,
            number: head.number,
            payload,
            urgent: false,
            has_local_writes: false,
            may_wait: false,
            spans_served,
        });

        // A batch's newcomers need one another's claims, so they must be on the ring for its relay.
        if !is_duplicate && has_several_claims(&parts) {
            let claims = parts.extract_if(.., |part| matches!(part, Part::Claim(_)));
            self.deliver_all(from, claims.collect());
        }

        // Relay first, so that the next hop need not wait for the merge.
        self.delegate(&batch, Some(&head.span), Some(from));
        if !is_duplicate {
            self.deliver_all(from, parts);
        }

        self.disseminator.pending_acks.push(head.handoff);
        Ok(())
    }

    /// Whether a hand-off needs only an ack, given the ranges of its batch that were `served`.
    fn is_redundant_handoff(&self, from: &NodeId, head: &SpreadHead, served: &[Span]) -> bool {
        let help_requests = self.disseminator.help_requests;
        // A range that its relay could not reach is served again, even if this node is the origin.
        if !served.is_empty() && help_requests.is_handed_back(&self.cx, from, &head.span) {
            return is_repeated(&head.span, served);
        }

        is_served(&head.span, served) || head.origin == self.me
    }

    /// Verifies the records in `parts`, and returns whether all may be relayed. Other parts are
    /// delivered immediately, since a claim may carry the certificate that signed the records.
    fn verify_for_relay(&mut self, from: &NodeId, parts: &mut Vec<Part>) -> bool {
        if self.cx.config.signs_nothing() || !parts.iter().any(|part| self.has_signed_type(part)) {
            return true;
        }

        let mut is_all_valid = true;
        for part in std::mem::take(parts) {
            match part {
                Part::Records(mut batch) => {
                    let refused = self.verify_batch(from, &mut batch, RecordPath::Spread);
                    if !refused.is_empty() {
                        is_all_valid = false;
                    }
                    parts.push(Part::Records(batch));
                }
                part => self.deliver(from, part),
            }
        }

        is_all_valid
    }

    fn has_signed_type(&self, part: &Part) -> bool {
        matches!(part, Part::Records(batch) if self.cx.config.signs(&batch.state_type.name))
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

fn has_several_claims(parts: &[Part]) -> bool {
    let claims = parts.iter().filter(|part| matches!(part, Part::Claim(_)));
    claims.count() > 1
}

/// Whether the parts include records that `origin` did not write.
fn has_foreign_records(parts: &[Part], origin: &NodeId) -> bool {
    parts
        .iter()
        .any(|part| matches!(part, Part::Records(batch) if batch.source != *origin))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_served_range_is_served_again_only_among_the_first_ranges() {
        let span = |lo, hi| Span { zone: None, lo, hi };
        let served = [span(0, 9), span(20, 29), span(40, 49)];

        assert!(!is_served(&span(2, 5), &served[..RETRIED_SPANS_MAX - 1]));
        assert!(is_served(&span(2, 5), &served));
        assert!(
            !is_served(&span(5, 10), &served),
            "the range extends beyond the served one"
        );
    }
}
