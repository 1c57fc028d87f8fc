//! Congestion control: quinn's Cubic, which starts afresh after an idle time, and resumes soon
//! after an outage.

use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use crate::{net::path::AckHistory, util::clock};

/// The number of probe delays (see `Congestion::probe_delay`) after which a connection is idle, if
/// it has neither filled its window nor lost a packet.
const PROBE_DELAYS_UNTIL_IDLE: u32 = 2;
/// A packet with a longer round trip does not widen the window. The queue of a low-bandwidth link
/// can hold most of a minute without any loss, and pings would wait in it until nodes are
/// suspected.
const GROWTH_RTT_MAX: Duration = Duration::from_millis(1_500);
/// The shortest delay after which one packet may exceed the window.
const PROBE_DELAY_MIN: Duration = Duration::from_millis(200);
/// The probe delay in round trips.
const PROBE_DELAY_ROUND_TRIPS: u32 = 2;

#[derive(Default)]
pub(super) struct CongestionFactory(Arc<CubicConfig>);

impl ControllerFactory for CongestionFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Congestion {
            cubic: Cubic::new(Arc::clone(&self.0), now, mtu),
            config: Arc::clone(&self.0),
            ack_history: AckHistory::new(now),
            mtu,
            last_busy: now,
            in_flight: 0,
            last_sent: now,
            recent_rtts: [Duration::ZERO; 2],
        })
    }
}

#[derive(Clone)]
pub(super) struct Congestion {
    cubic: Cubic,
    config: Arc<CubicConfig>,
    pub(super) ack_history: AckHistory,
    mtu: u16,
    /// When the window was last full, or a packet lost.
    last_busy: Instant,
    /// At least the bytes in flight: it includes the ack-only packets that were sent since the
    /// peer's last one.
    in_flight: u64,
    last_sent: Instant,
    /// The round trips of the last two acks.
    recent_rtts: [Duration; 2],
}

impl Congestion {
    /// Whether the window has capacity for one more packet.
    fn has_capacity(&self) -> bool {
        self.in_flight + u64::from(self.mtu) < self.cubic.window()
    }

    /// Whether the window has not been full, and no packet has been lost, for a while.
    fn is_idle(&self, now: Instant) -> bool {
        self.has_capacity() && now >= self.last_busy + self.probe_delay() * PROBE_DELAYS_UNTIL_IDLE
    }

    /// Whether the probe delay has passed since the last packet was sent.
    fn is_probe_due(&self) -> bool {
        clock::monotonic().into_std() >= self.last_sent + self.probe_delay()
    }

    /// The delay after which one packet may exceed the window: two round trips. The first ack after
    /// an outage may measure the outage, so the lesser of two samples counts.
    fn probe_delay(&self) -> Duration {
        let [latest, previous] = self.recent_rtts;
        let rtt = latest.min(previous);
        PROBE_DELAY_MIN.max(rtt * PROBE_DELAY_ROUND_TRIPS)
    }
}

impl Controller for Congestion {
    fn on_sent(&mut self, now: Instant, bytes: u64, _last_packet: u64) {
        // Each lost ping shrinks the window, and an unused window never grows.
        let is_idle = self.is_idle(now);
        if is_idle && self.cubic.window() < self.cubic.initial_window() {
            self.cubic = Cubic::new(Arc::clone(&self.config), now, self.mtu);
        }

        self.in_flight += bytes;
        self.last_sent = now;
        if !self.has_capacity() {
            self.last_busy = now;
        }
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        // Cubic does not widen the window for a packet that counts as application-limited.
        let must_not_grow = app_limited || now > sent + GROWTH_RTT_MAX;
        self.cubic.on_ack(now, sent, bytes, must_not_grow, rtt);
        self.ack_history.on_ack(now, sent, bytes);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        _app_limited: bool,
        _largest: Option<u64>,
    ) {
        // An ack that confirms nothing in flight brings no round trip.
        let has_new_rtt = self.ack_history.acked_at() == now;
        if has_new_rtt {
            let [previous_rtt, _] = self.recent_rtts;
            self.recent_rtts = [self.ack_history.latest_rtt(), previous_rtt];
        }

        self.in_flight = in_flight;
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        self.cubic
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
        self.last_busy = now;
        self.in_flight = self.in_flight.saturating_sub(lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
        self.mtu = mtu;
    }

    /// A full window admits one more packet after the probe delay. quinn would send neither pings
    /// nor acks until its next probe, whose back-off doubles: after an outage of ten seconds, a
    /// connection could stay silent for ten more.
    fn window(&self) -> u64 {
        if self.has_capacity() || !self.is_probe_due() {
            return self.cubic.window();
        }

        // quinn sends a packet only if that leaves the bytes in flight below the window.
        self.in_flight + u64::from(self.mtu) + 1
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_shrink_the_window_until_the_connection_has_been_idle() {
        let mut now = clock::monotonic().into_std();
        let mtu = 1_200;
        let mut controller = Arc::new(CongestionFactory::default()).build(now, mtu);
        let packet_len = 100;
        let packet_number = 0;
        let is_persistent = false;

        for _ in 0..20 {
            now += PROBE_DELAY_MIN;
            controller.on_sent(now, packet_len, packet_number);
            controller.on_congestion_event(now, now, is_persistent, packet_len);
        }

        assert_eq!(controller.window(), 2 * u64::from(mtu));

        let idle_at = now + PROBE_DELAY_MIN * PROBE_DELAYS_UNTIL_IDLE;
        controller.on_sent(idle_at, packet_len, packet_number);
        assert_eq!(controller.window(), controller.initial_window());
    }
}
