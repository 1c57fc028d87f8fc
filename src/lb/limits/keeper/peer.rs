//! The traffic with one peer: what waits to be sent, what is on its way, and how long answers take.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::message::{BucketName, TokenRequest};
use super::store::WaitingRequest;
use crate::lb::live_nodes::Moment;

/// Requests that wait gather for this long for each message that is on its way. At a round trip of
/// 130 ms that costs up to 6 ms. It keeps the messages near the 64 that a connection carries at
/// once, whatever the load.
const GATHERING: Duration = Duration::from_micros(125);
/// The pause between messages for which no request waits, so that batches grow with the load.
const PAUSE: Duration = Duration::from_millis(5);
/// The pause between attempts to reach a peer that does not answer.
const RETRY: Duration = Duration::from_millis(250);
/// The time beyond three round trips after which a peer counts as down. A busy host answers within
/// it.
const PATIENCE: Duration = Duration::from_millis(400);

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
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct KeeperPeer {
    pub(super) requests: VecDeque<OpenTokenRequest>,
    /// The buckets whose snapshots the peer is to get, and whether each was lowered. The store's
    /// size bounds it.
    pub(super) snapshots: BTreeMap<BucketName, bool>,
    /// The slots with which the peer is to be seeded, and whether only with their empty buckets.
    pub(super) seeds: BTreeMap<usize, bool>,
    /// Whether a message with snapshots is due even if there are none: to tell the peer that it is
    /// seeded, or to time it.
    pub(super) needs_ping: bool,
    /// This node leaves, and the peer has yet to confirm all that was queued for it.
    pub(super) needs_flush: bool,
    pub(super) has_seeded_us: bool,
    pub(super) knows_halves: bool,
    pub(super) is_down: bool,
    pub(super) requests_open: u32,
    /// The time at which the snapshots that are on their way were sent. One message at a time keeps
    /// them in order.
    pub(super) snapshots_sent: Option<Moment>,
    requests_sent: Moment,
    next_snapshots: Moment,
    /// The last two round trips.
    trips: [Option<Duration>; 2],
}

impl KeeperPeer {
    pub(super) fn new(knows_halves: bool) -> Self {
        Self {
            needs_ping: true,
            knows_halves,
            ..Self::default()
        }
    }

    /// The lesser of the last two round trips, since one may have included a handshake or a lost
    /// packet.
    pub(super) fn round_trip(&self) -> Duration {
        self.trips.into_iter().flatten().min().unwrap_or_default()
    }

    pub(super) fn timeout(&self) -> Duration {
        3 * self.round_trip() + PATIENCE
    }

    pub(super) fn lag(&self, now: Moment) -> PeerLag {
        match self
            .snapshots_sent
            .map_or(Duration::ZERO, |sent| now.saturating_sub(sent))
        {
            age if self.is_down || age > self.timeout() => PeerLag::Down,
            age if age > 2 * self.round_trip() + 4 * PAUSE => PeerLag::Late,
            _ => PeerLag::Prompt,
        }
    }

    pub(super) fn queue_snapshot(&mut self, name: BucketName, is_lowered: bool) {
        if name.half == 0 || self.knows_halves {
            *self.snapshots.entry(name).or_default() |= is_lowered;
        }
    }

    pub(super) fn requests_due(&self) -> Option<Moment> {
        if self
            .requests
            .iter()
            .any(|(_, waiting)| waiting.is_some() || self.needs_flush)
        {
            return Some(self.requests_sent + GATHERING * self.requests_open);
        }
        (!self.requests.is_empty() && self.requests_open == 0)
            .then_some(self.requests_sent + PAUSE / 5)
    }

    pub(super) fn snapshots_due(&self) -> Option<Moment> {
        let has_any = self.needs_ping
            || self.needs_flush
            || !self.snapshots.is_empty()
            || !self.seeds.is_empty();
        (has_any && self.snapshots_sent.is_none()).then_some(self.next_snapshots)
    }

    pub(super) fn note_requests_sent(&mut self, now: Moment) {
        self.requests_open += 1;
        self.requests_sent = now;
    }

    pub(super) fn note_snapshots_sent(&mut self, now: Moment) {
        self.snapshots_sent = Some(now);
        self.next_snapshots = now + PAUSE;
        self.needs_ping = false;
    }

    /// Notes an answer. A round trip that is the first, or much longer than usual, is measured
    /// again at once.
    pub(super) fn note_answer(&mut self, round_trip: Duration) {
        self.needs_ping |= self.trips[0].is_none() || round_trip > 2 * self.round_trip() + PAUSE;
        self.trips = [Some(round_trip), self.trips[0]];
        self.is_down = false;
    }

    pub(super) fn note_failure(&mut self, now: Moment) {
        self.is_down = true;
        self.needs_ping = true;
        self.needs_flush = false;
        self.next_snapshots = now + RETRY;
    }
}
