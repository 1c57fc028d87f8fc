//! Decides from which peer to request a delta, and which exchange must yield to another.
//!
//! A node requests from one peer at a time, so that missing records arrive only once. That peer is
//! the *source*. If the records arrive slowly, the bottleneck is either the source or this node's
//! own link. Only a *trial*, in which two exchanges race, shows which: a second peer, the
//! *candidate*, gets a request too. If the candidate is much faster, it takes over. Otherwise it
//! only competes for the bandwidth, so it is stopped, and the next trial waits longer.

use std::time::Duration;

use super::{Exchange, PushPull};
use crate::proto::{Context, Io, Protocol, Time, Timer};
use crate::wire::StreamId;

/// Bytes per second that a peer must deliver, from `FIRST_BYTES_TIMEOUT` to `DELIVERY_TIMEOUT`, or
/// another peer gets a request too.
const DELIVERY_RATE_MIN: u64 = 256 * 1024;
/// The time that a peer gets for its first bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum wait for one peer's delta. It is also the longest delay between trials.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval for checking the delivery rate.
const RATE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The length of a trial: ten round trips of 300 ms, so that slow start has ended.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The back-off after a lost trial, as a multiple of the transfer's age. Trials thus take a falling
/// share of the link.
const TRIAL_BACKOFF_FACTOR: u32 = 4;
/// The factor by which a candidate must exceed the source's rate to win a trial.
const WINNING_SPEEDUP: u64 = 2;
/// A transfer that moves no byte within this timeout counts as stopped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum number of bytes that counts as a transfer. Fewer may be just an opening and wants.
const TRANSFER_LEN_MIN: usize = 4 * 1024;
/// An inbound exchange of this age is aborted for a new one, so that two peers cannot monopolise a
/// node.
const INBOUND_YIELD_TIMEOUT: Duration = Duration::from_secs(30);
/// A slow transfer of this age loses its precedence, or a peer could occupy a node by sending
/// useless bytes.
const PRECEDENCE_TIMEOUT: Duration = Duration::from_secs(120);
const MILLIS_PER_SECOND: u128 = 1_000;

/// The progress of an exchange's data transfer.
#[derive(Clone, Debug, Default)]
pub(super) struct Transfer {
    /// Bytes received in complete frames since this node sent its wants.
    complete_bytes: usize,
    /// Bytes received of an incomplete frame, which an abort would waste.
    partial_bytes: usize,
    received_at: Option<Time>,
    /// When the transport last reported that the peer is reading a long delta.
    sending_at: Option<Time>,
    /// The end of the back-off after a trial that another peer has lost.
    next_trial_at: Option<Time>,
}

impl Transfer {
    pub(super) fn on_request_sent(&mut self) {
        self.complete_bytes = 0;
    }

    pub(super) fn on_frame_received(&mut self, len: usize, now: Time) {
        self.complete_bytes += len;
        self.partial_bytes = 0;
        self.received_at = Some(now);
    }

    pub(super) fn on_partial_frame(&mut self, len: usize, now: Time) {
        self.partial_bytes = len;
        self.received_at = Some(now);
    }

    pub(super) fn on_sending(&mut self, now: Time) {
        self.sending_at = Some(now);
    }

    fn bytes_received(&self) -> usize {
        self.complete_bytes + self.partial_bytes
    }
}

/// An exchange that waits to send its wants. The derived order is the order of sending.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PendingWants {
    /// The exchange is with the peer of the slow source, so all other peers go first.
    is_to_source_peer: bool,
    not_before: Time,
    stream: StreamId,
}

impl Protocol {
    /// Sends the wants of the exchanges that no longer have to wait.
    pub(in crate::proto) fn request_next_delta(&mut self) {
        self.sync.end_trial(&mut self.cx.io);
        while let Some(stream) = self.sync.poll_next_request(&mut self.cx.io) {
            self.send_wants(stream);
        }
    }
}

impl PushPull {
    /// Returns the exchange that may send its wants now. If all must wait, it sets the timer for
    /// the next check.
    fn poll_next_request(&self, io: &mut Io) -> Option<StreamId> {
        let now = io.last_input;
        let source = self.slow_source(now);

        // A second stream from the same peer would be no faster, and a slow seed would win every
        // trial against itself.
        let next = self
            .exchanges
            .values()
            .filter(|exchange| exchange.is_request_pending())
            .map(|exchange| PendingWants {
                is_to_source_peer: source.is_some_and(|source| source.peer == exchange.peer),
                not_before: exchange.request_not_before.max(now),
                stream: exchange.stream,
            })
            .min()?;

        if next.not_before > now {
            let timers = &mut io.timers;
            timers.set_at_latest(Timer::RequestNextDelta, next.not_before);
            return None;
        }

        if next.is_to_source_peer || self.is_fetch_in_progress(source, now) {
            // A silent peer causes no event that would run this again.
            let check_at = now + RATE_CHECK_INTERVAL;
            io.timers.set_at_latest(Timer::RequestNextDelta, check_at);
            return None;
        }

        Some(next.stream)
    }

    /// Whether a trial is running, or a peer delivers well enough that no other should be tried.
    fn is_fetch_in_progress(&self, slow_source: Option<&Exchange>, now: Time) -> bool {
        let has_trial = slow_source.is_some_and(|source| self.trial_candidate(source).is_some());
        if has_trial {
            return true;
        }

        let mut exchanges = self.exchanges.values();
        exchanges.any(|exchange| exchange.is_worth_waiting_for(now))
    }

    /// The exchange with the earliest request among those that deliver, if it is slow.
    fn slow_source(&self, now: Time) -> Option<&Exchange> {
        let earliest = self
            .exchanges
            .values()
            .filter(|exchange| exchange.is_delivering(now))
            .min_by_key(|exchange| exchange.requested_at)?;

        let is_slow = earliest.rate(now) < DELIVERY_RATE_MIN;
        is_slow.then_some(earliest)
    }

    /// The exchange that is being tried as an alternative to a slow one.
    fn trial_candidate(&self, source: &Exchange) -> Option<&Exchange> {
        // `None` is less than any time, so an exchange that has sent no request is no candidate.
        self.exchanges
            .values()
            .filter(|other| other.stream != source.stream)
            .find(|other| other.requested_at >= source.requested_at && !other.is_peer_done)
    }

    /// Aborts one of two exchanges that fetch the same records, once the trial is over.
    fn end_trial(&mut self, io: &mut Io) {
        let now = io.last_input;
        let has_two_exchanges = self.exchanges.len() >= 2;
        if !has_two_exchanges {
            return;
        }

        let Some(source) = self.slow_source(now) else {
            return;
        };
        let Some(candidate) = self.trial_candidate(source) else {
            return;
        };
        if candidate.time_since_request(now) < TRIAL_TIMEOUT {
            return;
        }

        // A candidate that exceeds the required rate wins even without the speed-up.
        let winning_rate = DELIVERY_RATE_MIN.min(WINNING_SPEEDUP * source.rate(now));
        let is_faster = candidate.rate(now) > winning_rate;
        let source_stream = source.stream;
        let candidate_stream = candidate.stream;
        let source_age = source.time_since_request(now);

        let has_source_lost_precedence = source_age >= PRECEDENCE_TIMEOUT;
        let is_candidate_preferred = is_faster || has_source_lost_precedence;
        if candidate.is_delivering(now) && is_candidate_preferred {
            // An abort discards the source's partial frame, so the candidate must have received
            // more than that.
            if candidate.transfer.bytes_received() > source.transfer.partial_bytes {
                self.refuse(io, source_stream);
            }
            return;
        }

        // The candidate has lost, even if it has delivered nothing: a full queue may have dropped
        // its first packets.
        if let Some(source) = self.exchanges.get_mut(&source_stream) {
            let backoff = DELIVERY_TIMEOUT.min(source_age * TRIAL_BACKOFF_FACTOR);
            source.transfer.next_trial_at = Some(now + backoff);
        }
        self.refuse(io, candidate_stream);
    }

    /// Marks a peer's delta as complete. Aborts the slow exchanges that would delay the initial
    /// sync with the records that this delta has already delivered.
    pub(super) fn on_delta_complete(
        &mut self,
        cx: &mut Context,
        stream: StreamId,
        is_synced: bool,
    ) {
        let Some(exchange) = self.exchanges.get_mut(&stream) else {
            return;
        };
        exchange.is_peer_done = true;

        let delta_len = exchange.transfer.bytes_received();
        if delta_len < TRANSFER_LEN_MIN || is_synced {
            return;
        }

        let slow_streams = self.streams_where(|other| {
            let is_slow = other.awaits_delta() && other.rate(cx.now.time) < DELIVERY_RATE_MIN;
            // An abort discards the partial frame, which must not be worth more than the delta.
            is_slow && other.transfer.partial_bytes < delta_len
        });
        for slow_stream in slow_streams {
            self.refuse(&mut cx.io, slow_stream);
        }
    }

    /// Aborts the oldest inbound exchange that must yield, and returns whether there was one. One
    /// transfer is exempt, since a frame may take minutes on a low-bandwidth link; the other slot
    /// still goes to a new peer.
    pub(super) fn abort_oldest_inbound(&mut self, cx: &mut Context) -> bool {
        let now = cx.now.time;
        let inbound = self.exchanges.values().filter(|exchange| exchange.inbound);

        let exempt_stream = inbound
            .clone()
            .filter(|exchange| exchange.is_transferring(now))
            .min_by_key(|exchange| exchange.started_at)
            .map(|exchange| exchange.stream);
        let oldest = inbound
            .filter(|exchange| Some(exchange.stream) != exempt_stream)
            .filter(|exchange| now.since(exchange.started_at) >= INBOUND_YIELD_TIMEOUT)
            .min_by_key(|exchange| exchange.started_at);
        let Some(oldest) = oldest else {
            return false;
        };

        self.refuse(&mut cx.io, oldest.stream);
        true
    }
}

impl Exchange {
    /// Whether the exchange is open but this side's wants are unsent.
    fn is_request_pending(&self) -> bool {
        self.peer_opening.is_some() && self.requested_at.is_none()
    }

    /// Whether the peer delivers at the required rate, or has recently proved to be the best
    /// source.
    fn is_worth_waiting_for(&self, now: Time) -> bool {
        if !self.awaits_delta() {
            return false;
        }

        let elapsed = self.time_since_request(now);
        let expected_ms = elapsed.saturating_sub(FIRST_BYTES_TIMEOUT).as_millis();
        let expected_bytes = u128::from(DELIVERY_RATE_MIN) * expected_ms / MILLIS_PER_SECOND;
        let is_on_schedule =
            elapsed < DELIVERY_TIMEOUT && self.transfer.bytes_received() as u128 >= expected_bytes;
        is_on_schedule || self.has_won_trial(now)
    }

    /// Whether this exchange has beaten a candidate, still delivers, and is not due for another
    /// trial.
    fn has_won_trial(&self, now: Time) -> bool {
        let next_trial_at = self.transfer.next_trial_at;
        let is_in_backoff = next_trial_at.is_some_and(|next_trial_at| now < next_trial_at);
        is_in_backoff && self.is_delivering(now)
    }

    /// Whether a long delta is arriving. No minimum rate is required, since the exchange may be
    /// sharing its link with another.
    fn is_delivering(&self, now: Time) -> bool {
        let is_long =
            self.transfer.partial_bytes > 0 || self.transfer.complete_bytes >= TRANSFER_LEN_MIN;
        is_long && self.awaits_delta() && is_recent(self.transfer.received_at, now)
    }

    /// Whether a long delta is moving in either direction.
    fn is_transferring(&self, now: Time) -> bool {
        self.is_delivering(now) || is_recent(self.transfer.sending_at, now)
    }

    fn time_since_request(&self, now: Time) -> Duration {
        match self.requested_at {
            Some(requested_at) => now.since(requested_at),
            None => Duration::ZERO,
        }
    }

    /// The bytes per second received since the wants were sent; 0 before.
    fn rate(&self, now: Time) -> u64 {
        let received = self.transfer.bytes_received() as u128;
        let elapsed_ms = self.time_since_request(now).as_millis();
        if elapsed_ms == 0 {
            return 0;
        }

        let rate = received * MILLIS_PER_SECOND / elapsed_ms;
        u64::try_from(rate).unwrap_or(u64::MAX)
    }
}

/// Whether bytes last moved so recently that the transfer does not count as stopped.
fn is_recent(moved_at: Option<Time>, now: Time) -> bool {
    moved_at.is_some_and(|moved_at| now.since(moved_at) < IDLE_TIMEOUT)
}
