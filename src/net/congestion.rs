//! Congestion control: Cubic, with a limit on the queue that it builds.
//!
//! Cubic sends faster until a packet is lost. A router that holds 1,000 packets at 256 kbit/s loses none before its queue
//! is 45 s long, and every ping and order waits in that queue. So once a round trip shows `QUEUE_NOTICED`, the window follows
//! the rate at which acks arrive. On a path with a shorter queue, Cubic alone decides.

use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use crate::{net::path::AckHistory, util::clock};

/// The queue that a transfer may build. A shorter one would yield to other programs' TCP on ordinary routers.
const QUEUE_MAX: Duration = Duration::from_millis(200);
/// The added delay at which the limit begins. A change of route between continents adds less, and must not shrink the window.
const QUEUE_NOTICED: Duration = Duration::from_millis(320);
/// The smallest window, in packets. quinn leaves one unused, and a peer delays its ack until it has two.
const PACKETS_MIN: u64 = 3;
/// A delay that the smallest window has not removed in this time is due to a longer route, or to other traffic.
const FOREIGN_AFTER: Duration = Duration::from_secs(10);
/// The shortest pause after which one packet may exceed the window.
const PAUSE_MIN: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct ShortQueueFactory(Arc<CubicConfig>);

impl ControllerFactory for ShortQueueFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(ShortQueue {
            cubic: Cubic::new(Arc::clone(&self.0), now, mtu),
            limit: WindowLimit::default(),
            history: AckHistory::new(now),
            mtu: mtu.into(),
            acked: 0,
            in_flight: 0,
            last_sent: now,
            recent_rtts: [Duration::ZERO; 2],
        })
    }
}

#[derive(Clone)]
pub(super) struct ShortQueue {
    cubic: Cubic,
    limit: WindowLimit,
    pub(super) history: AckHistory,
    mtu: u64,
    /// The bytes that the ack being handled has confirmed so far.
    acked: u64,
    /// At least the bytes in flight: it includes the bare acks that were sent since the peer's last one.
    in_flight: u64,
    last_sent: Instant,
    /// The round trips of the last two acks.
    recent_rtts: [Duration; 2],
}

impl ShortQueue {
    /// Whether the window has room for one more packet.
    pub(super) fn has_room(&self) -> bool {
        self.in_flight + self.mtu < self.usual_window()
    }

    fn usual_window(&self) -> u64 {
        self.cubic.window().min(self.limit.bytes.unwrap_or(u64::MAX))
    }
}

impl Controller for ShortQueue {
    fn on_sent(&mut self, now: Instant, bytes: u64, _last_packet: u64) {
        self.in_flight += bytes;
        self.last_sent = now;
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // Cubic must not widen a window that is not in use.
        self.cubic.on_ack(now, sent, bytes, app_limited || self.limit.bytes.is_some(), rtt);
        self.history.note_ack(now, sent, bytes);
        self.acked += bytes;
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, _largest: Option<u64>) {
        self.in_flight = in_flight;
        let acked = std::mem::take(&mut self.acked);
        if acked > 0 {
            let sample = WindowSample { now, acked, rtt: self.history.latest_rtt(), app_limited };
            self.recent_rtts = [sample.rtt, self.recent_rtts[0]];
            self.limit.adjust(sample, PACKETS_MIN * self.mtu, self.cubic.window());
        }
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        self.history.note_loss(now);
        self.in_flight = self.in_flight.saturating_sub(lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
        self.mtu = mtu.into();
    }

    /// A full window admits one more packet after a pause. quinn would send neither pings nor acks until its next probe,
    /// whose back-off doubles: after an outage of ten seconds, a connection could stay silent for ten more.
    fn window(&self) -> u64 {
        // The first ack after an outage may be for a packet from before it, and then measures the outage.
        let [latest, previous] = self.recent_rtts;
        let pause = PAUSE_MIN.max(latest.min(previous) * 2);
        if self.has_room() || clock::monotonic().into_std() < self.last_sent + pause {
            return self.usual_window();
        }
        self.in_flight + self.mtu + 1
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// One ack: the bytes that it confirms, and the round trip of its newest packet.
#[derive(Clone, Copy)]
struct WindowSample {
    now: Instant,
    acked: u64,
    rtt: Duration,
    app_limited: bool,
}

/// The window that keeps the queue at `QUEUE_MAX`.
#[derive(Clone, Default)]
struct WindowLimit {
    /// `None` while Cubic's window is small enough.
    bytes: Option<u64>,
    /// The round trip without this connection's queue.
    base: Option<Duration>,
    /// Since when the window has been at its smallest, and the shortest round trip in that time.
    at_minimum: Option<(Instant, Duration)>,
}

impl WindowLimit {
    /// Replaces the confirmed bytes by as many as pass in the target round trip. After one round trip, the window is thus
    /// the measured rate times that target.
    fn adjust(&mut self, sample: WindowSample, smallest: u64, of_cubic: u64) {
        let WindowSample { now, acked, rtt, app_limited } = sample;
        let base = self.base.map_or(rtt, |base| base.min(rtt));
        self.base = Some(base);
        // A sender that leaves its window unused has not built the queue.
        if self.bytes.is_none() && (app_limited || rtt <= base + QUEUE_NOTICED) {
            return;
        }
        let target = base + QUEUE_MAX;
        if rtt <= target {
            self.at_minimum = None;
            if app_limited {
                return;
            }
        }
        let scaled = u128::from(acked) * target.as_micros() / rtt.as_micros().max(1);
        // The window grows no faster than in slow start.
        let replacement = u64::try_from(scaled).unwrap_or(u64::MAX).min(2 * acked);
        let window = (self.bytes.unwrap_or(of_cubic) + replacement).saturating_sub(acked).max(smallest);
        self.bytes = (window < of_cubic).then_some(window);
        if window == smallest {
            self.note_minimum(now, rtt);
        }
    }

    fn note_minimum(&mut self, now: Instant, rtt: Duration) {
        let (since, least) = self.at_minimum.get_or_insert((now, rtt));
        *least = rtt.min(*least);
        if now.saturating_duration_since(*since) >= FOREIGN_AFTER {
            self.base = Some(*least);
            self.at_minimum = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_CUBIC: u64 = 400_000;

    /// Sends for 60 round trips on a path with an endless queue. Returns the last round trip in ms, and the window.
    fn settle(limit: &mut WindowLimit, path_ms: u64, bytes_per_ms: u64) -> (u64, u64) {
        let mut now = clock::monotonic().into_std();
        let mut last = (0, 0);
        for _ in 0..60 {
            let window = limit.bytes.unwrap_or(OF_CUBIC);
            last = (path_ms.max(window / bytes_per_ms), window);
            let rtt = Duration::from_millis(last.0);
            now += rtt;
            limit.adjust(WindowSample { now, acked: window, rtt, app_limited: false }, 3_600, OF_CUBIC);
        }
        last
    }

    #[test]
    fn the_window_follows_the_rate_of_a_thin_link_and_leaves_a_fast_one_to_cubic() {
        let mut limit = WindowLimit::default();
        assert_eq!(settle(&mut limit, 300, 10_000), (300, OF_CUBIC));
        assert_eq!(settle(&mut limit, 300, 32), (500, 16_000));
        assert_eq!(settle(&mut limit, 300, 10_000), (300, OF_CUBIC));
    }

    #[test]
    fn a_route_over_another_continent_leaves_the_window_to_cubic() {
        let mut limit = WindowLimit::default();
        settle(&mut limit, 1, 1_000_000);
        let rtt = Duration::from_millis(300);
        let sample =
            WindowSample { now: clock::monotonic().into_std(), acked: OF_CUBIC, rtt, app_limited: false };
        limit.adjust(sample, 3_600, OF_CUBIC);
        assert_eq!(limit.bytes, None);
    }

    #[test]
    fn a_longer_route_is_not_taken_for_a_queue_for_ever() {
        let mut limit = WindowLimit::default();
        settle(&mut limit, 20, 100_000);
        assert_eq!(settle(&mut limit, 600, 100_000), (600, OF_CUBIC));
    }
}
