//! Decides from which peer to request a delta, and which exchange must yield to another.
//!
//! A node requests from one peer at a time, so that missing records arrive only once. If they
//! arrive slowly, either the peer or this node's own link is slow, and only a *trial* shows which:
//! a second peer gets a request too. If that *rival* is much faster, it takes over. Otherwise it
//! only divides the link, so it is stopped, and the next trial waits longer.

use std::time::Duration;

use super::{Exchange, PushPull};
use crate::NodeId;
use crate::proto::{Context, Io, Protocol, Time, Timer};
use crate::wire::StreamId;

/// Bytes per second that a peer must deliver, from `WAIT_FOR_FIRST` to `WAIT_MAX`, or another peer
/// gets a request too.
const WAIT_FOR_RATE: u64 = 256 * 1024;
/// The time that a peer gets for its first bytes.
const WAIT_FOR_FIRST: Duration = Duration::from_secs(1);
/// Bounds how long one peer is waited for. Also the longest delay between trials.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The interval for checking that rate.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// The length of a trial: ten round trips of 300 ms, so that slow start has ended.
const TRIAL: Duration = Duration::from_secs(3);
/// The back-off after a lost trial, as a multiple of the transfer's age. Trials thus take a falling
/// share of the link.
const PAUSE_FACTOR: u32 = 4;
/// A transfer that moves no byte within this timeout counts as stopped.
const QUIET: Duration = Duration::from_secs(5);
/// Fewer bytes may be a mere opening with its wants, and are not a transfer.
const TRANSFER_MIN: usize = 4 * 1024;
/// An inbound exchange this old yields to a new one, so that two peers cannot monopolise a node.
const YIELDS: Duration = Duration::from_secs(30);
/// A slow transfer this old has no more precedence, or a peer could occupy a node by sending
/// useless bytes.
const TURN: Duration = Duration::from_secs(120);

/// The movement of an exchange's bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct Transfer {
    /// Bytes received in complete frames since this node sent its wants.
    whole: usize,
    /// Bytes received of an incomplete frame, which an abort would waste.
    partial: usize,
    received_at: Option<Time>,
    /// When the transport last reported that the peer is reading a long delta.
    sending_at: Option<Time>,
    /// The end of the back-off after a trial that another peer has lost.
    next_trial: Option<Time>,
}

impl Transfer {
    pub(super) fn note_asked(&mut self) {
        self.whole = 0;
    }

    pub(super) fn note_frame(&mut self, len: usize, now: Time) {
        self.whole += len;
        self.note_part(0, now);
    }

    pub(super) fn note_part(&mut self, len: usize, now: Time) {
        self.partial = len;
        self.received_at = Some(now);
    }

    pub(super) fn note_sending(&mut self, now: Time) {
        self.sending_at = Some(now);
    }

    fn received(&self) -> usize {
        self.whole + self.partial
    }
}

impl Protocol {
    /// Sends the wants of the exchanges that no longer have to wait.
    pub(in crate::proto) fn ask_next(&mut self) {
        self.sync.end_trial(&mut self.cx.io);
        while let Some(stream) = self.sync.take_turn(&mut self.cx.io) {
            self.send_wants(stream);
        }
    }
}

impl PushPull {
    /// Returns the exchange that may send its wants now. If all must wait, it sets the timer for
    /// the next check.
    fn take_turn(&self, io: &mut Io) -> Option<StreamId> {
        let now = io.entered;
        let source = self.slow_source(now);

        // A second stream from the same peer would be no faster, and a slow seed would win every
        // trial against itself.
        let is_source_peer = |peer: &NodeId| source.is_some_and(|source| source.peer == *peer);
        let waiting = self.exchanges.values().filter(|exchange| exchange.waits());
        let (is_same_peer, not_before, stream) = waiting
            .map(|exchange| {
                let not_before = exchange.asks_from.max(now);
                (is_source_peer(&exchange.peer), not_before, exchange.stream)
            })
            .min()?;
        if not_before > now {
            io.timers.set_by(Timer::AskNext, not_before);
            return None;
        }

        if is_same_peer || self.is_fetch_in_progress(source, now) {
            // A silent peer causes no event that would run this again.
            io.timers.set_by(Timer::AskNext, now + ASK_AGAIN);
            return None;
        }

        Some(stream)
    }

    /// Whether a trial is running, or a peer delivers well enough that no other should be tried.
    fn is_fetch_in_progress(&self, slow_source: Option<&Exchange>, now: Time) -> bool {
        let has_trial = slow_source.is_some_and(|source| self.rival_of(source).is_some());
        if has_trial {
            return true;
        }

        let mut exchanges = self.exchanges.values();
        exchanges.any(|exchange| exchange.is_worth_waiting_for(now))
    }

    /// The exchange with the earliest request among those that deliver, if it is slow.
    fn slow_source(&self, now: Time) -> Option<&Exchange> {
        self.exchanges
            .values()
            .filter(|exchange| exchange.delivers(now))
            .min_by_key(|exchange| exchange.asked)
            .filter(|earliest| earliest.rate(now) < WAIT_FOR_RATE)
    }

    /// An exchange that is on trial against a slow one.
    fn rival_of(&self, source: &Exchange) -> Option<&Exchange> {
        self.exchanges
            .values()
            .filter(|other| other.stream != source.stream)
            .find(|other| other.asked >= source.asked && !other.heard_all)
    }

    /// Aborts one of two exchanges that fetch the same records, once the trial is over.
    fn end_trial(&mut self, io: &mut Io) {
        let now = io.entered;
        if self.exchanges.len() < 2 {
            return;
        }

        let Some(source) = self.slow_source(now) else {
            return;
        };
        let Some(rival) = self.rival_of(source) else {
            return;
        };
        if rival.fetched_for(now) < TRIAL {
            return;
        }

        let is_faster = rival.rate(now) > WAIT_FOR_RATE.min(2 * source.rate(now));
        let source_stream = source.stream;
        let rival_stream = rival.stream;
        let age = source.fetched_for(now);

        if rival.delivers(now) && (is_faster || age >= TURN) {
            // An abort must not waste more of a frame than the rival has made up for.
            if rival.progress.received() > source.progress.partial {
                self.refuse(io, source_stream);
            }
            return;
        }

        // The rival has lost, even if it has delivered nothing: a full queue may have dropped its
        // first packets.
        if let Some(source) = self.exchanges.get_mut(&source_stream) {
            source.progress.next_trial = Some(now + WAIT_MAX.min(age * PAUSE_FACTOR));
        }
        self.refuse(io, rival_stream);
    }

    /// Marks a peer's delta as complete. Aborts the slow exchanges that would delay the initial
    /// sync with the records that this delta has already delivered.
    pub(super) fn on_delta_complete(
        &mut self,
        cx: &mut Context,
        stream: StreamId,
        is_synced: bool,
    ) {
        let Some(complete) = self.exchanges.get_mut(&stream) else {
            return;
        };
        complete.heard_all = true;

        let delta_len = complete.progress.received();
        if delta_len < TRANSFER_MIN || is_synced {
            return;
        }

        let slow_streams = self.streams_where(|other| {
            let is_slow = other.awaits_delta() && other.rate(cx.now.time) < WAIT_FOR_RATE;
            is_slow && other.progress.partial < delta_len
        });
        for slow_stream in slow_streams {
            self.refuse(&mut cx.io, slow_stream);
        }
    }

    /// Aborts the oldest inbound exchange that must yield, and returns whether there was one. One
    /// transfer is exempt, since a frame may take minutes on a slow link; the other slot still goes
    /// to a new peer.
    pub(super) fn end_longest(&mut self, cx: &mut Context) -> bool {
        let now = cx.now.time;
        let inbound = self
            .exchanges
            .iter()
            .filter(|(_, exchange)| exchange.inbound);

        let exempt_stream = inbound
            .clone()
            .filter(|(_, exchange)| exchange.transfers(now))
            .min_by_key(|(_, exchange)| exchange.begun)
            .map(|(stream, _)| stream);
        let oldest = inbound
            .filter(|(stream, _)| Some(*stream) != exempt_stream)
            .filter(|(_, exchange)| now.since(exchange.begun) >= YIELDS)
            .min_by_key(|(_, exchange)| exchange.begun);
        let Some((&stream, _)) = oldest else {
            return false;
        };

        self.refuse(&mut cx.io, stream);
        true
    }
}

impl Exchange {
    /// Whether the exchange is open but this side's wants are unsent.
    fn waits(&self) -> bool {
        self.opened.is_some() && self.asked.is_none()
    }

    fn is_worth_waiting_for(&self, now: Time) -> bool {
        if !self.awaits_delta() {
            return false;
        }

        let elapsed = self.fetched_for(now);
        let expected_ms = elapsed.saturating_sub(WAIT_FOR_FIRST).as_millis();
        let expected_bytes = u128::from(WAIT_FOR_RATE) * expected_ms / 1_000;
        let is_on_schedule =
            elapsed < WAIT_MAX && self.progress.received() as u128 >= expected_bytes;
        is_on_schedule || self.has_won_trial(now)
    }

    fn has_won_trial(&self, now: Time) -> bool {
        self.progress.next_trial.is_some_and(|next| now < next) && self.delivers(now)
    }

    /// Whether a long delta is arriving. No rate is required, since a divided link is to be
    /// recognised too.
    fn delivers(&self, now: Time) -> bool {
        let is_long = self.progress.partial > 0 || self.progress.whole >= TRANSFER_MIN;
        is_long && self.awaits_delta() && is_recent(self.progress.received_at, now)
    }

    /// Whether a long delta is moving in either direction.
    fn transfers(&self, now: Time) -> bool {
        self.delivers(now) || is_recent(self.progress.sending_at, now)
    }

    fn fetched_for(&self, now: Time) -> Duration {
        match self.asked {
            Some(requested_at) => now.since(requested_at),
            None => Duration::ZERO,
        }
    }

    /// The bytes per second received since the wants were sent; 0 before.
    fn rate(&self, now: Time) -> u64 {
        let received = self.progress.received() as u128;
        let elapsed_ms = self.fetched_for(now).as_millis();
        let rate = (received * 1_000).checked_div(elapsed_ms).unwrap_or(0);
        u64::try_from(rate).unwrap_or(u64::MAX)
    }
}

/// Whether bytes last moved so recently that the transfer does not count as stopped.
fn is_recent(moved_at: Option<Time>, now: Time) -> bool {
    moved_at.is_some_and(|moved_at| now.since(moved_at) < QUIET)
}
