//! The traffic with one peer: what waits to be sent, what is on its way, and how long answers take.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::message::{BucketName, TokenRequest};
use super::store::WaitingRequest;
use crate::lb::live_nodes::Moment;

/// The messages with token requests that may be on their way at once. With one, a request would wait for two round trips.
const REQUESTS_OPEN_MAX: usize = 16;
/// The pause between messages for which no request waits, so that batches grow with the load.
const PAUSE: Duration = Duration::from_millis(5);
/// The pause between attempts to reach a peer that does not answer.
const RETRY: Duration = Duration::from_millis(250);
/// The time beyond three round trips after which a peer counts as down. A busy host answers within it.
const PATIENCE: Duration = Duration::from_millis(400);
/// The time for a message with snapshots, which may be large, or the first over a new connection.
pub(super) const SNAPSHOTS_TIMEOUT: Duration = Duration::from_secs(3);

/// A token request, and the request that waits for its reply.
pub(super) type OpenTokenRequest = (TokenRequest, Option<WaitingRequest>);

/// The speed with which a peer confirms snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerLag {
    Prompt,
    Late,
    Down,
}

#[derive(Default)]
pub(super) struct KeeperPeer {
    pub(super) requests: VecDeque<OpenTokenRequest>,
    /// The buckets whose snapshots the peer is to get, and whether each was lowered. The store's size bounds it.
    pub(super) snapshots: BTreeMap<BucketName, bool>,
    /// The slots with which the peer is to be seeded, and whether only with their empty buckets.
    pub(super) seeds: BTreeMap<usize, bool>,
    /// Whether a message with snapshots is due even if there are none: to tell the peer that it is seeded, or to time it.
    pub(super) needs_ping: bool,
    pub(super) has_seeded_us: bool,
    pub(super) is_down: bool,
    pub(super) requests_open: usize,
    /// The time at which the snapshots that are on their way were sent. One message at a time keeps them in order.
    pub(super) snapshots_sent: Option<Moment>,
    next_requests: Moment,
    next_snapshots: Moment,
    /// The last two round trips.
    trips: [Option<Duration>; 2],
}

impl KeeperPeer {
    pub(super) fn new() -> Self {
        Self { needs_ping: true, ..Self::default() }
    }

    /// The lesser of the last two round trips, since one may have included a handshake or a lost packet.
    pub(super) fn round_trip(&self) -> Duration {
        self.trips.into_iter().flatten().min().unwrap_or_default()
    }

    pub(super) fn timeout(&self) -> Duration {
        3 * self.round_trip() + PATIENCE
    }

    pub(super) fn lag(&self, now: Moment) -> PeerLag {
        match self.snapshots_sent.map_or(Duration::ZERO, |sent| now.saturating_sub(sent)) {
            age if self.is_down || age > self.timeout() => PeerLag::Down,
            age if age > 2 * self.round_trip() + 4 * PAUSE => PeerLag::Late,
            _ => PeerLag::Prompt,
        }
    }

    pub(super) fn queue_snapshot(&mut self, name: BucketName, is_lowered: bool) {
        *self.snapshots.entry(name).or_default() |= is_lowered;
    }

    pub(super) fn requests_due(&self) -> Option<Moment> {
        if self.requests.iter().any(|(_, waiting)| waiting.is_some()) {
            return (self.requests_open < REQUESTS_OPEN_MAX).then_some(Moment::ZERO);
        }
        (!self.requests.is_empty() && self.requests_open == 0).then_some(self.next_requests)
    }

    pub(super) fn snapshots_due(&self) -> Option<Moment> {
        let has_any = self.needs_ping || !self.snapshots.is_empty() || !self.seeds.is_empty();
        (has_any && self.snapshots_sent.is_none()).then_some(self.next_snapshots)
    }

    pub(super) fn note_requests_sent(&mut self, now: Moment) {
        (self.requests_open, self.next_requests) = (self.requests_open + 1, now + PAUSE / 5);
    }

    pub(super) fn note_snapshots_sent(&mut self, now: Moment) {
        (self.snapshots_sent, self.next_snapshots, self.needs_ping) = (Some(now), now + PAUSE, false);
    }

    /// Notes an answer. A round trip that is the first, or much longer than usual, is measured again at once.
    pub(super) fn note_answer(&mut self, trip: Duration) {
        self.needs_ping |= self.trips[0].is_none() || trip > 2 * self.round_trip() + PAUSE;
        (self.trips, self.is_down) = ([Some(trip), self.trips[0]], false);
    }

    pub(super) fn note_failure(&mut self, now: Moment) {
        (self.is_down, self.needs_ping, self.next_snapshots) = (true, true, now + RETRY);
    }
}
