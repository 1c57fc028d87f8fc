//! Decides whether an unacknowledged hand-off is lost, or still in flight.
//!
//! A datagram is lost once its ack is overdue. QUIC delivers a stream by itself, so a batch in one
//! waits for as long as the stream moves and the relay's core answers.

use std::time::Duration;

use super::{BULK_LEN, Disseminator, Handoff, gossip::GOSSIP_DELAY};
use crate::proto::membership::{detection::closed_port::PortProbeReason, table::members};
use crate::proto::{Context, PathReports, Protocol, Time};
use crate::wire::limits::{BACKLOG_MAX, VALUE_LEN_MAX};
use crate::wire::path::PathReport;

/// A longer payload contains a large value, since a bulk batch is full at half of this length.
pub(super) const LARGE_PAYLOAD_LEN: usize = 2 * BULK_LEN;
/// The bytes per millisecond that are assumed for a link without measurements: 256 kbit/s.
const ASSUMED_BYTES_PER_MS: usize = 32;
/// The bytes per millisecond below which a stream does not count as moving.
const BYTES_PER_MS_MIN: usize = 1;
/// The longest stall of a stream, and the longest silence of its relay, beyond the path's
/// round trip.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

impl Protocol {
    /// Handles the timer of a hand-off: it waits longer, or goes to another relay.
    pub(in crate::proto) fn review_handoff(&mut self, number: u64, paths: PathReports<'_>) {
        let now = self.cx.now.time;
        let Some(mut handoff) = self.disseminator.take_handoff(number) else {
            return;
        };

        // On a busy host the ack may be waiting unread, and a retry would add to the load.
        let timer_lag = now.since(handoff.review_at);
        let busy_time = self.swim.timeouts.before_retry(&self.cx).overload_delay;
        let is_timer_late = timer_lag > handoff.timeout / 2;
        let is_overloaded = is_timer_late || busy_time > handoff.timeout;
        if is_overloaded && !handoff.was_extended {
            handoff.was_extended = true;
            handoff.review_at = now + timer_lag.max(handoff.timeout).max(busy_time);
            self.disseminator
                .await_ack(&mut self.cx.io, number, handoff);
            return;
        }

        self.disseminator.batcher.release(&handoff.batch);

        let path = paths(&handoff.to);
        let next_review = self.extend_wait(number, &mut handoff, path);
        match next_review {
            Some(review_at) => {
                handoff.review_at = review_at;
                self.disseminator
                    .await_ack(&mut self.cx.io, number, handoff);
            }
            None => self.redelegate(number, handoff),
        }

        // The bulk window has capacity again, and there may be no ack to trigger a flush.
        self.resume_spreading();
    }

    /// Returns the time of the next review, or `None` if the hand-off has timed out.
    fn extend_wait(
        &mut self,
        number: u64,
        handoff: &mut Handoff,
        path: Option<PathReport>,
    ) -> Option<Time> {
        let now = self.cx.now.time;
        if !self.cx.members.is_connected(&handoff.to) {
            return None;
        }

        let len = handoff.batch.payload.len();
        let timeouts = self.swim.timeouts.before_retry(&self.cx);
        let timeout = match path {
            Some(path) => timeouts.with_allowances(path.answer_timeout, len),
            None => timeouts.for_peer(&self.cx.members, &handoff.to, len),
        };
        let age = now.since(handoff.sent_at);

        // Relays within a site announce no backlog, since under overload they all would.
        let is_announcer = handoff.batch.has_local_writes || self.cx.members.is_far(&handoff.to);
        let may_announce = is_announcer && self.disseminator.streams.is_long(&handoff.to);

        // A large value takes so long to become overdue that gossip would fetch it again first.
        if may_announce && len > LARGE_PAYLOAD_LEN {
            self.disseminator
                .announce_transit(&mut self.cx, &handoff.span);
        }

        let overdue_at = handoff.sent_at + timeout;
        if now < overdue_at {
            if !self.cx.members.is_far(&handoff.to) {
                // A brief slowdown lengthens the timeout, which must not delay the detection of a
                // killed process.
                self.check_port(&handoff.to, PortProbeReason::MissedHandoff);
            }
            return Some(overdue_at);
        }

        let deadline =
            stream_deadline(&mut self.disseminator, &mut self.cx, handoff, timeout, path)?;
        if now >= deadline {
            return None;
        }

        handoff.is_backlog = true;
        self.disseminator.retries.track_timeout(number, handoff);

        let ping_interval = age.min(self.cx.config.ping_timeout);
        let streams = &mut self.disseminator.streams;
        let is_ping_due = streams.mark_ping_if_due(handoff, ping_interval, now);
        if is_ping_due {
            // The ping bypasses the backlog. Its ack shows that the relay's core runs, and shows
            // QUIC what was lost.
            self.send_liveness_ping(&handoff.to);
            self.probe_if_silent(&handoff.to);
            let is_path_silent = path.is_none_or(|path| path.since_ack >= ping_interval);
            if is_path_silent {
                self.check_port(&handoff.to, PortProbeReason::MissedHandoff);
            }
        }

        if may_announce && age >= GOSSIP_DELAY {
            self.disseminator
                .announce_transit(&mut self.cx, &handoff.span);
        }

        Some(deadline.min(now + ping_interval))
    }
}

fn transfer_time(bytes: usize, bytes_per_ms: usize) -> Duration {
    Duration::from_millis((bytes / bytes_per_ms) as u64)
}

/// The time until which a hand-off may wait in its stream without further progress; `None` if it is
/// in no stream.
fn stream_deadline(
    disseminator: &mut Disseminator,
    cx: &mut Context,
    handoff: &Handoff,
    timeout: Duration,
    path: Option<PathReport>,
) -> Option<Time> {
    let stream = *disseminator.streams.containing(handoff)?;
    if disseminator.backlog_count >= BACKLOG_MAX {
        return None;
    }

    let relay = cx.members.get(&handoff.to)?;
    let last_heard = relay.last_heard.unwrap_or(stream.progressed_at);
    let silent_since = last_heard.max(stream.progressed_at);

    // The earliest of three deadlines applies, one for each kind of failure.
    // The connection delivers nothing.
    let delivered_at = match path {
        Some(path) => cx.now.time - path.since_delivery,
        None => stream.progressed_at,
    };
    let mut stall_deadline = delivered_at.max(stream.progressed_at) + timeout;
    if !is_cheap_to_replace(cx, handoff) {
        stall_deadline += transfer_time(stream.backlog(), ASSUMED_BYTES_PER_MS).min(STALL_TIMEOUT);
    }

    // The relay's core does not answer.
    let silence_deadline = silent_since + timeout + STALL_TIMEOUT;

    // The stream barely moves. The delivered packets may be another stream's.
    let slowest_transfer = transfer_time(stream.backlog().min(VALUE_LEN_MAX), BYTES_PER_MS_MIN);
    let progress_deadline = stream.progressed_at + timeout + STALL_TIMEOUT + slowest_transfer;

    Some(stall_deadline.min(silence_deadline).min(progress_deadline))
}

/// Whether other members wait for the relay, and a needless copy would cost them less than a longer
/// wait.
fn is_cheap_to_replace(cx: &mut Context, handoff: &Handoff) -> bool {
    if handoff.batch.payload.len() > LARGE_PAYLOAD_LEN || cx.members.is_far(&handoff.to) {
        return false;
    }

    members::within(cx.members.ring(), &handoff.span)
        .iter()
        .any(|node| node.node_id != handoff.to)
}
