//! The traffic with one peer: what waits to be sent, what is in flight, and how long answers take.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::message::{BucketName, TokenRequest};
use super::store::WaitingRequest;
use crate::lb::live_nodes::MonoTime;

/// The time for which waiting requests are batched, for each message that is in flight. At a round
/// trip of 130 ms that costs up to 6 ms. It keeps the messages near the 64 that a connection
/// carries concurrently, whatever the load.
const BATCH_DELAY_PER_MESSAGE: Duration = Duration::from_micros(125);
/// The interval between messages for which no request waits, so that batches grow with the load.
const SEND_INTERVAL: Duration = Duration::from_millis(5);
/// The minimum time from a message with token requests to one that has only reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(1);
/// The time beyond two round trips after which a peer is late in confirming snapshots.
const LATE_MARGIN: Duration = SEND_INTERVAL.saturating_mul(4);
/// The interval between attempts to reach a peer that does not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The time beyond three round trips after which a peer counts as down. A busy host answers within
/// it.
const REPLY_TIMEOUT_MARGIN: Duration = Duration::from_millis(400);

/// A token request, and the request that waits for its reply.
pub(super) type OpenTokenRequest = (TokenRequest, Option<WaitingRequest>);

/// The speed with which a peer confirms snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerLag {
    OnTime,
    Late,
    Down,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct KeeperPeer {
    pub(super) requests: VecDeque<OpenTokenRequest>,
    /// The buckets whose snapshots the peer is to get, and whether each was lowered. The store's
    /// size bounds it.
    pub(super) snapshots: BTreeMap<BucketName, bool>,
    /// The slots of which the peer is to get initial snapshots, and whether only of the buckets
    /// that are out of tokens.
    pub(super) initial_slots: BTreeMap<usize, bool>,
    /// Whether a message with snapshots is due even if there are none: to notify the peer that it
    /// has all its initial snapshots, or to measure the round trip.
    pub(super) needs_ping: bool,
    /// Whether this node is leaving, and the peer has yet to confirm all that was queued for it.
    pub(super) needs_flush: bool,
    /// Whether the peer has sent this node all its initial snapshots.
    pub(super) has_sent_initial_snapshots: bool,
    pub(super) is_down: bool,
    pub(super) requests_in_flight: u32,
    /// The time at which the snapshots that are in flight were sent. One message at a time keeps
    /// them in order.
    pub(super) snapshots_sent_at: Option<MonoTime>,
    requests_sent_at: MonoTime,
    next_snapshots_at: MonoTime,
    /// The last two round trips, the latest first.
    round_trips: [Option<Duration>; 2],
}

impl KeeperPeer {
    pub(super) fn new() -> Self {
        Self {
            needs_ping: true,
            ..Self::default()
        }
    }

    /// The lesser of the last two round trips, since one may have included a handshake or a lost
    /// packet.
    pub(super) fn round_trip(&self) -> Duration {
        let round_trips = self.round_trips.into_iter().flatten();
        round_trips.min().unwrap_or_default()
    }

    pub(super) fn timeout(&self) -> Duration {
        3 * self.round_trip() + REPLY_TIMEOUT_MARGIN
    }

    /// Rates the peer by the age of its unconfirmed snapshots.
    pub(super) fn lag(&self, now: MonoTime) -> PeerLag {
        let age = self
            .snapshots_sent_at
            .map_or(Duration::ZERO, |sent_at| now.saturating_sub(sent_at));

        if self.is_down || age > self.timeout() {
            PeerLag::Down
        } else if age > 2 * self.round_trip() + LATE_MARGIN {
            PeerLag::Late
        } else {
            PeerLag::OnTime
        }
    }

    pub(super) fn queue_snapshot(&mut self, name: BucketName, is_lowered: bool) {
        // A snapshot that is queued as lowered stays so.
        *self.snapshots.entry(name).or_default() |= is_lowered;
    }

    pub(super) fn requests_deadline(&self) -> Option<MonoTime> {
        if self.requests.is_empty() {
            return None;
        }

        let is_urgent = self.needs_flush || self.has_waiting_request();
        if is_urgent {
            return Some(self.requests_sent_at + BATCH_DELAY_PER_MESSAGE * self.requests_in_flight);
        }

        // No request waits for these reports, so they wait for the messages in flight.
        if self.requests_in_flight > 0 {
            return None;
        }

        Some(self.requests_sent_at + REPORT_INTERVAL)
    }

    fn has_waiting_request(&self) -> bool {
        self.requests.iter().any(|(_, waiting)| waiting.is_some())
    }

    pub(super) fn snapshots_deadline(&self) -> Option<MonoTime> {
        if self.snapshots_sent_at.is_some() {
            return None;
        }

        let has_queued = !self.snapshots.is_empty() || !self.initial_slots.is_empty();
        let needs_message = self.needs_ping || self.needs_flush || has_queued;
        needs_message.then_some(self.next_snapshots_at)
    }

    pub(super) fn on_requests_sent(&mut self, now: MonoTime) {
        self.requests_in_flight += 1;
        self.requests_sent_at = now;
    }

    pub(super) fn on_snapshots_sent(&mut self, now: MonoTime) {
        self.snapshots_sent_at = Some(now);
        self.next_snapshots_at = now + SEND_INTERVAL;
        self.needs_ping = false;
    }

    /// Handles an answer. A round trip that is the first, or much longer than usual, is measured
    /// again immediately.
    pub(super) fn on_answer(&mut self, round_trip: Duration) {
        let is_first = self.round_trips[0].is_none();
        let is_outlier = round_trip > 2 * self.round_trip() + SEND_INTERVAL;
        if is_first || is_outlier {
            self.needs_ping = true;
        }

        self.round_trips = [Some(round_trip), self.round_trips[0]];
        self.is_down = false;
    }

    pub(super) fn on_failure(&mut self, now: MonoTime) {
        self.is_down = true;
        self.needs_ping = true;
        self.needs_flush = false;
        self.next_snapshots_at = now + RETRY_INTERVAL;
    }
}
