//! Derives a `PathReport` from a connection's acks and frames. Only authenticated packets count:
//! quinn's number of UDP datagrams includes forged ones.

use std::time::{Duration, Instant};

use phalanx_proto::wire::path::PathReport;
use quinn::FrameStats;

/// The length from which a packet counts as full. Pings and acks are much shorter.
const FULL_PACKET_LEN: u64 = 1_000;
/// A round trip this much above the shortest shows a queue. It is twice the time by which a peer
/// may delay an ack.
const QUEUEING_DELAY_MIN: Duration = Duration::from_millis(50);
/// An older round trip says nothing about the queue.
const RTT_SAMPLE_TTL: Duration = Duration::from_secs(5);
/// The maximum time that a peer gains by feigning long round trips.
const ANSWER_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// A round trip divided by this number is the allowance for jitter.
const JITTER_DIVISOR: u32 = 8;

/// The acks of one connection. quinn shows them only to the congestion controller, which therefore
/// keeps this.
#[derive(Clone)]
pub(super) struct AckHistory {
    last_ack_at: Instant,
    /// When a full packet was last acknowledged.
    last_delivery_at: Instant,
    /// The time at which the newest acknowledged packet was sent.
    newest_sent_at: Instant,
    latest_rtt: Duration,
    min_rtt: Duration,
}

impl AckHistory {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_ack_at: now,
            last_delivery_at: now,
            newest_sent_at: now,
            latest_rtt: Duration::ZERO,
            min_rtt: Duration::MAX,
        }
    }

    pub(super) fn on_ack(&mut self, now: Instant, sent_at: Instant, bytes: u64) {
        self.last_ack_at = now;
        if bytes >= FULL_PACKET_LEN {
            self.last_delivery_at = now;
        }

        if sent_at >= self.newest_sent_at {
            self.newest_sent_at = sent_at;
            self.latest_rtt = now.saturating_duration_since(sent_at);
            self.min_rtt = self.min_rtt.min(self.latest_rtt);
        }
    }

    pub(super) fn acked_at(&self) -> Instant {
        self.last_ack_at
    }

    pub(super) fn latest_rtt(&self) -> Duration {
        self.latest_rtt
    }

    /// Reports the path, given the latest arrival of a frame and the smoothed round trip.
    pub(super) fn report(
        &self,
        arrived_at: Instant,
        smoothed_rtt: Duration,
        now: Instant,
    ) -> PathReport {
        let last_arrival_at = arrived_at.max(self.last_ack_at); // an ack is an arrival too
        let answer_timeout = self.answer_timeout(smoothed_rtt, now);

        PathReport {
            since_arrival: now.saturating_duration_since(last_arrival_at),
            since_ack: now.saturating_duration_since(self.last_ack_at),
            since_delivery: now.saturating_duration_since(self.last_delivery_at),
            answer_timeout: answer_timeout.min(ANSWER_TIMEOUT_MAX),
            is_queued: self.is_queued(now),
        }
    }

    /// Whether a recent round trip shows that packets wait in a queue on the path.
    fn is_queued(&self, now: Instant) -> bool {
        let queueing_delay = self.latest_rtt.saturating_sub(self.min_rtt);
        let is_sample_recent = now < self.last_ack_at + RTT_SAMPLE_TTL;
        queueing_delay > QUEUEING_DELAY_MIN && is_sample_recent
    }

    fn answer_timeout(&self, smoothed_rtt: Duration, now: Instant) -> Duration {
        if self.is_queued(now) {
            return self.latest_rtt * 2; // slow start doubles a queue in each round trip
        }

        // The latest round trip includes the delay of its ack, and the smoothed one remembers old
        // queues.
        let rtt = smoothed_rtt.min(self.latest_rtt);
        let margin = QUEUEING_DELAY_MIN + rtt / JITTER_DIVISOR;
        rtt + margin.min(rtt)
    }
}

/// Estimates when frames arrive. quinn only counts them, so a higher count means that one arrived
/// after the previous sample.
pub(super) struct FrameArrivals {
    count: u64,
    sampled_at: Instant,
    arrived_after: Instant,
}

impl FrameArrivals {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            count: 0,
            sampled_at: now,
            arrived_after: now,
        }
    }

    /// Returns the latest time after which a frame has certainly arrived.
    pub(super) fn sample(&mut self, frames: &FrameStats, now: Instant) -> Instant {
        let count = frames.acks + frames.datagram + frames.ping + frames.stream;
        if count > self.count {
            self.arrived_after = self.sampled_at;
        }

        self.count = count;
        self.sampled_at = now;
        self.arrived_after
    }
}
