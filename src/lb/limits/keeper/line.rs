//! The traffic with one peer: what waits to be sent, what is on its way, and how long answers take.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{
    ledger::WaitingRequest,
    message::{BucketName, TokenDraft},
};
use crate::lb::live_nodes::Moment;

/// The messages with drafts that may be on their way at once. With one, a request would wait for two round trips.
const DRAFTS_OPEN_MAX: usize = 16;
/// The pause between messages for which no request waits, so that batches grow with the load.
const PAUSE: Duration = Duration::from_millis(5);
/// The pause between attempts to reach a peer that does not answer.
const RETRY: Duration = Duration::from_millis(250);
/// The time beyond three round trips after which a peer counts as down. A busy host answers within it.
const PATIENCE: Duration = Duration::from_millis(400);
/// The time for a message with readings, which may be large, or the first over a new connection.
pub(super) const READINGS_TIMEOUT: Duration = Duration::from_secs(3);

/// A draft, and the request that waits for its receipt.
pub(super) type OpenDraft = (TokenDraft, Option<WaitingRequest>);

/// The promptness with which a peer confirms readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promptness {
    Prompt,
    Late,
    Down,
}

#[derive(Default)]
pub(super) struct PeerLine {
    pub(super) drafts: VecDeque<OpenDraft>,
    /// The buckets whose readings the peer is owed, and whether each was lowered. The ledger's size bounds it.
    pub(super) readings: BTreeMap<BucketName, bool>,
    /// The slots with which the peer is to be seeded, and whether only with their empty buckets.
    pub(super) seeds: BTreeMap<usize, bool>,
    /// Whether a message with readings is due even if there are none: to tell the peer that it is seeded, or to time it.
    pub(super) owes_greeting: bool,
    pub(super) has_seeded_us: bool,
    pub(super) is_down: bool,
    pub(super) drafts_open: usize,
    /// The time at which the readings that are on their way were sent. One message at a time keeps them in order.
    pub(super) readings_sent: Option<Moment>,
    next_drafts: Moment,
    next_readings: Moment,
    /// The last two round trips.
    trips: [Option<Duration>; 2],
}

impl PeerLine {
    pub(super) fn new() -> Self {
        Self { owes_greeting: true, ..Self::default() }
    }

    /// The lesser of the last two round trips, since one may have included a handshake or a lost packet.
    pub(super) fn round_trip(&self) -> Duration {
        self.trips.into_iter().flatten().min().unwrap_or_default()
    }

    pub(super) fn timeout(&self) -> Duration {
        3 * self.round_trip() + PATIENCE
    }

    pub(super) fn promptness(&self, now: Moment) -> Promptness {
        match self.readings_sent.map_or(Duration::ZERO, |sent| now.saturating_sub(sent)) {
            age if self.is_down || age > self.timeout() => Promptness::Down,
            age if age > 2 * self.round_trip() + 4 * PAUSE => Promptness::Late,
            _ => Promptness::Prompt,
        }
    }

    pub(super) fn owe(&mut self, name: BucketName, is_lowered: bool) {
        *self.readings.entry(name).or_default() |= is_lowered;
    }

    pub(super) fn drafts_due(&self) -> Option<Moment> {
        if self.drafts.iter().any(|(_, waiting)| waiting.is_some()) {
            return (self.drafts_open < DRAFTS_OPEN_MAX).then_some(Moment::ZERO);
        }
        (!self.drafts.is_empty() && self.drafts_open == 0).then_some(self.next_drafts)
    }

    pub(super) fn readings_due(&self) -> Option<Moment> {
        let has_any = self.owes_greeting || !self.readings.is_empty() || !self.seeds.is_empty();
        (has_any && self.readings_sent.is_none()).then_some(self.next_readings)
    }

    pub(super) fn note_drafts_sent(&mut self, now: Moment) {
        (self.drafts_open, self.next_drafts) = (self.drafts_open + 1, now + PAUSE / 5);
    }

    pub(super) fn note_readings_sent(&mut self, now: Moment) {
        (self.readings_sent, self.next_readings, self.owes_greeting) = (Some(now), now + PAUSE, false);
    }

    /// Notes an answer. A round trip that is the first, or much longer than usual, is measured again at once.
    pub(super) fn note_answer(&mut self, trip: Duration) {
        self.owes_greeting |= self.trips[0].is_none() || trip > 2 * self.round_trip() + PAUSE;
        (self.trips, self.is_down) = ([Some(trip), self.trips[0]], false);
    }

    pub(super) fn note_failure(&mut self, now: Moment) {
        (self.is_down, self.owes_greeting, self.next_readings) = (true, true, now + RETRY);
    }
}
