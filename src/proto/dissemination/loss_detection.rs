//! Decides whether an unacknowledged hand-off is lost, or still in flight.
//!
//! A datagram is lost once its ack is overdue. QUIC delivers a stream by itself, so a batch in one
//! waits for as long as the stream moves and the relay's core answers.

use std::time::Duration;

use super::{BULK_LEN, Handoff, Spreader, gossip::NEWS_AGE};
use crate::proto::membership::{detection::closed_port::PortCue, table::members};
use crate::proto::{Context, PathReports, Protocol, Time};
use crate::wire::limits::{BACKLOG_MAX, VALUE_LEN_MAX};
use crate::wire::path::PathReport;

/// A longer payload has a large value, since a bulk batch is full at half of this.
pub(super) const LARGE: usize = 2 * BULK_LEN;
/// The bytes per millisecond that are assumed for a link without measurements: 256 kbit/s.
const THIN_RATE: usize = 32;
/// The bytes per millisecond below which a stream does not count as moving.
const LEAST_RATE: usize = 1;
/// The longest stall of a stream, and the longest silence of its relay, beyond the path's
/// round trip.
const STANDSTILL_MAX: Duration = Duration::from_secs(2);

impl Protocol {
    /// Handles the timer of a hand-off: it waits longer, or goes to another relay.
    pub(in crate::proto) fn review_handoff(&mut self, number: u64, paths: PathReports<'_>) {
        let now = self.cx.now.time;
        let Some(mut handoff) = self.spreader.take_handoff(number) else {
            return;
        };

        // On a busy host the ack may be waiting unread, and a retry would add to the load.
        let timer_lag = now.since(handoff.due);
        let busy_time = self.swim.timeouts.before_retry(&self.cx).busy;
        let is_overloaded = timer_lag > handoff.wait / 2 || busy_time > handoff.wait;
        if is_overloaded && !handoff.excused {
            handoff.excused = true;
            handoff.due = now + timer_lag.max(handoff.wait).max(busy_time);
            self.spreader.await_ack(&mut self.cx.io, number, handoff);
            return;
        }

        self.spreader.batcher.release(&handoff.batch);

        let path = paths(&handoff.to);
        match self.extend_wait(number, &mut handoff, path) {
            Some(review_at) => {
                handoff.due = review_at;
                self.spreader.await_ack(&mut self.cx.io, number, handoff);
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
        if !self.cx.members.is_linked(&handoff.to) {
            return None;
        }

        let len = handoff.batch.payload.len();
        let timeouts = self.swim.timeouts.before_retry(&self.cx);
        let timeout = match path {
            Some(path) => timeouts.after(path.answer_within, len),
            None => timeouts.of(&self.cx.members, &handoff.to, len),
        };
        let age = now.since(handoff.sent);

        // Relays within a site announce no backlog, since under overload they all would.
        let is_announcer = handoff.batch.has_local_writes || self.cx.members.is_far(&handoff.to);
        let may_announce = is_announcer && self.spreader.streams.is_long(&handoff.to);

        // A large value is overdue so late that gossip would have fetched it again.
        if may_announce && len > LARGE {
            self.spreader.announce_transit(&mut self.cx, &handoff.span);
        }

        let overdue_at = handoff.sent + timeout;
        if now < overdue_at {
            if !self.cx.members.is_far(&handoff.to) {
                // One slow moment lengthens the wait, and must not delay the detection of a kill.
                self.check_port(&handoff.to, PortCue::MissedHandoff);
            }
            return Some(overdue_at);
        }

        let deadline = stream_deadline(&mut self.spreader, &mut self.cx, handoff, timeout, path)?;
        if now >= deadline {
            return None;
        }

        handoff.is_backlog = true;
        self.spreader.retries.note_timeout(number, handoff);

        let ping_interval = age.min(self.cx.config.ping_timeout);
        let is_ping_due = self.spreader.streams.take_ping(handoff, ping_interval, now);
        if is_ping_due {
            // The ping passes the backlog. Its ack shows that the relay's core runs, and shows QUIC
            // what was lost.
            self.ask_sign_of_life(&handoff.to);
            self.probe_silent(&handoff.to);
            if path.is_none_or(|path| path.since_ack >= ping_interval) {
                self.check_port(&handoff.to, PortCue::MissedHandoff);
            }
        }

        if may_announce && age >= NEWS_AGE {
            self.spreader.announce_transit(&mut self.cx, &handoff.span);
        }

        Some(deadline.min(now + ping_interval))
    }
}

fn time_of(bytes: usize, bytes_per_ms: usize) -> Duration {
    Duration::from_millis((bytes / bytes_per_ms) as u64)
}

/// The time until which a hand-off may wait in its stream without further progress; `None` if it is
/// in no stream.
fn stream_deadline(
    disseminator: &mut Spreader,
    cx: &mut Context,
    handoff: &Handoff,
    timeout: Duration,
    path: Option<PathReport>,
) -> Option<Time> {
    let stream = *disseminator.streams.holding(handoff)?;
    if disseminator.backlogged >= BACKLOG_MAX {
        return None;
    }

    let relay = cx.members.get(&handoff.to)?;
    let last_heard = relay.heard.unwrap_or(stream.moved).max(stream.moved);

    // The connection delivers nothing.
    let delivered_at = path.map_or(stream.moved, |path| cx.now.time - path.since_delivery);
    let mut stall_deadline = delivered_at.max(stream.moved) + timeout;
    if !is_cheap_to_replace(cx, handoff) {
        stall_deadline += time_of(stream.backlog(), THIN_RATE).min(STANDSTILL_MAX);
    }

    // The relay's core does not answer.
    let silence_deadline = last_heard + timeout + STANDSTILL_MAX;

    // The stream barely moves. The delivered packets may be another stream's.
    let slowest_transfer = time_of(stream.backlog().min(VALUE_LEN_MAX), LEAST_RATE);
    let progress_deadline = stream.moved + timeout + STANDSTILL_MAX + slowest_transfer;

    Some(stall_deadline.min(silence_deadline).min(progress_deadline))
}

/// Whether other members wait for the relay, and a needless copy would cost them less than a longer
/// wait.
fn is_cheap_to_replace(cx: &mut Context, handoff: &Handoff) -> bool {
    if handoff.batch.payload.len() > LARGE || cx.members.is_far(&handoff.to) {
        return false;
    }

    members::within(cx.members.ring(), &handoff.span)
        .iter()
        .any(|place| place.node_id != handoff.to)
}
