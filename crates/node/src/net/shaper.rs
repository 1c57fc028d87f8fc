//! Spaces out the packets to a peer behind a policer, which drops what exceeds its rate and queues
//! nothing.
//!
//! QUIC's congestion window never falls below two packets a round trip. On a short path that is
//! several times a slow policer's rate: two thirds of all packets are lost, among them pings,
//! handshakes and the retransmissions that a reader waits for. So while a long frame is sent,
//! lasting heavy loss limits the socket to the rate that arrives.

use std::{
    cell::Cell,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use phalanx_proto::{util::small_map::SmallMap, wire::limits::FRAME_TIMEOUT};
use quinn::Connection;
use tokio::time::{Instant, timeout};

use crate::util::{clock, sync::lock};

/// The shortest time that a sample spans.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(400);
/// The minimum number of packets in a sample.
const SAMPLE_PACKETS_MIN: u64 = 6;
/// The percentage of bytes lost in two samples in a row that starts shaping. Random loss seldom
/// reaches it.
const POLICED_LOSS_PERCENT: u64 = 40;
/// A round trip this much above twice the shortest shows a queue. QUIC adapts to one by itself.
const QUEUEING_DELAY_MIN: Duration = Duration::from_millis(30);
/// The percentage of lost bytes from which the rate falls to what arrives.
const HEAVY_LOSS_PERCENT: u64 = 15;
/// The range of shaped rates, in bytes per second. Below it, a packet would delay pings for too
/// long; above it, QUIC's own congestion control works.
const RATES: std::ops::Range<u64> = 4_000..256_000;
/// Shorter packets, such as acks and pings, count against the rate but do not wait.
const LONG_PACKET_LEN: usize = 300;
/// The rate never falls below the first arrival rate divided by this number.
const MIN_RATE_DIVISOR: u64 = 4;
/// The growth of the rate, in percent per second, after a sample with no loss and with little loss.
const LOSSLESS_GROWTH_PERCENT: u64 = 25;
const LOSSY_GROWTH_PERCENT: u64 = 5;
/// A longer sample raises the rate no more than one of this length.
const GROWTH_MILLIS_MAX: u64 = 2_000;

const MILLIS_PER_SECOND: u64 = 1_000;
const MICROS_PER_SECOND: u64 = 1_000_000;

thread_local! {
    /// The time until which the packet that this thread has just tried to send must wait. quinn
    /// does not pass the peer to a poller, but polls it next, on the same thread.
    static DELAYED_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The rates of the peers that are being shaped.
#[derive(Default)]
pub(super) struct Shapers {
    /// Whether `peers` has any entry, so that a node without shaped peers takes no lock for each
    /// packet.
    is_active: AtomicBool,
    peers: Mutex<SmallMap<SocketAddr, ShapedPeer>>,
}

struct ShapedPeer {
    /// Bytes per second.
    rate: u64,
    /// The time at which the packets sent so far will have passed at that rate.
    free_at: Instant,
}

impl Shapers {
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    /// Charges a packet to its peer's rate. Returns `false` if it must wait, and
    /// `take_delayed_until` then returns the end of the wait.
    pub(super) fn try_pass(&self, to: SocketAddr, len: usize) -> bool {
        if !self.is_active() {
            return true;
        }

        let mut peers = lock(&self.peers);
        let now = clock::monotonic();
        let Some(ShapedPeer { rate, free_at }) = peers.get_mut(&to) else {
            return true;
        };

        if now < *free_at && len >= LONG_PACKET_LEN {
            DELAYED_UNTIL.set(Some(*free_at));
            return false;
        }

        // Short packets must not run up a debt that stops the long ones.
        let transmit_time = Duration::from_micros(len as u64 * MICROS_PER_SECOND / *rate);
        let passed_at = now.max(*free_at) + transmit_time;
        *free_at = passed_at.min(now + SAMPLE_INTERVAL);
        true
    }

    /// Sets a peer's rate in bytes per second. `None` ends its shaping.
    fn set_rate(&self, peer: SocketAddr, rate: Option<u64>) {
        let mut peers = lock(&self.peers);
        if let Some(rate) = rate {
            let free_at = clock::monotonic();
            let shaped = peers.entry(peer).or_insert(ShapedPeer { rate, free_at });
            shaped.rate = rate;
        } else {
            peers.remove(&peer);
        }

        self.is_active.store(!peers.is_empty(), Relaxed);
    }
}

/// The time until which the packet that `Shapers::try_pass` has just refused on this thread must
/// wait.
pub(super) fn take_delayed_until() -> Option<Instant> {
    DELAYED_UNTIL.take()
}

/// Derives a connection's rate from its losses.
#[derive(Default)]
struct RateEstimator {
    /// Whether the previous sample lost at least `POLICED_LOSS_PERCENT`.
    was_policed: bool,
    /// `None` while the connection is not shaped.
    shaped: Option<ShapedRate>,
}

/// The current rate of a shaped connection and its minimum, in bytes per second.
#[derive(Clone, Copy)]
struct ShapedRate {
    rate: u64,
    min_rate: u64,
}

impl RateEstimator {
    /// Handles the bytes sent and lost in a sample, and returns the rate to shape to, if any.
    fn sample(&mut self, sent: u64, lost: u64, elapsed: Duration, has_queue: bool) -> Option<u64> {
        let loss_percent = lost * 100 / sent.max(1);
        let elapsed_millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        let millis = elapsed_millis.max(1); // it is a divisor
        let arrival_rate = sent.saturating_sub(lost) * MILLIS_PER_SECOND / millis;

        // The first sample includes the policer's burst.
        let is_loss_policer_like = loss_percent >= POLICED_LOSS_PERCENT;
        let is_policed = self.was_policed && is_loss_policer_like;
        self.was_policed = is_loss_policer_like;

        self.shaped = match self.shaped {
            None if is_policed && !has_queue => Some(ShapedRate::starting_at(arrival_rate)),
            None => None,
            Some(shaped) if loss_percent >= HEAVY_LOSS_PERCENT => shaped.reduced(arrival_rate),
            Some(shaped) => Some(shaped.increased(lost, millis)),
        };

        // Above the range of `RATES`, shaping stops.
        self.shaped = self.shaped.filter(|shaped| shaped.rate < RATES.end);
        self.shaped.map(|shaped| shaped.rate)
    }
}

impl ShapedRate {
    fn starting_at(arrival_rate: u64) -> Self {
        Self {
            rate: RATES.start.max(arrival_rate),
            min_rate: RATES.start.max(arrival_rate / MIN_RATE_DIVISOR),
        }
    }

    /// The rate after a sample with heavy loss, or `None` if shaping should stop.
    fn reduced(self, arrival_rate: u64) -> Option<Self> {
        // Loss that does not fall with the rate is not a policer's. That shows only at a minimum
        // which `RATES` has not raised.
        if self.rate == self.min_rate && self.min_rate > RATES.start {
            return None;
        }

        // One sample halves the rate at most.
        let lower_bound = self.min_rate.max(self.rate / 2);
        let rate = arrival_rate.min(self.rate).max(lower_bound);
        Some(Self { rate, ..self })
    }

    /// The rate after a sample of `millis` milliseconds without heavy loss.
    fn increased(self, lost_bytes: u64, millis: u64) -> Self {
        let percent_per_second = if lost_bytes == 0 {
            LOSSLESS_GROWTH_PERCENT
        } else {
            LOSSY_GROWTH_PERCENT
        };
        let growth_millis = millis.min(GROWTH_MILLIS_MAX);
        let increase = self.rate * percent_per_second * growth_millis / (100 * MILLIS_PER_SECOND);

        Self {
            rate: self.rate + increase,
            ..self
        }
    }
}

/// Shapes a connection as needed, until it has sent no long packets for a while. Then clears
/// `is_watched`.
pub(super) async fn watch(
    shapers: Arc<Shapers>,
    connection: Connection,
    is_watched: Arc<AtomicBool>,
) {
    let mut estimator = RateEstimator::default();
    let mut shaped_peer = None;
    let mut sampled_at = clock::monotonic();
    let mut previous = connection.stats();
    let mut long_packets_at = sampled_at;

    loop {
        let is_closed = timeout(SAMPLE_INTERVAL, connection.closed()).await.is_ok();
        let is_idle = !is_closed && clock::monotonic() >= long_packets_at + FRAME_TIMEOUT;
        if is_closed || is_idle {
            break;
        }

        let now = clock::monotonic();
        let stats = connection.stats();
        let sent = stats.udp_tx.bytes - previous.udp_tx.bytes;
        let packets = stats.udp_tx.datagrams - previous.udp_tx.datagrams;
        if packets < SAMPLE_PACKETS_MIN {
            continue;
        }

        let mean_packet_len = sent / packets;
        if mean_packet_len >= LONG_PACKET_LEN as u64 {
            let lost = stats
                .path
                .lost_bytes
                .saturating_sub(previous.path.lost_bytes);
            let queue_free_rtt_max = stats.path.min_rtt * 2 + QUEUEING_DELAY_MIN;
            let has_queue = stats.path.rtt > queue_free_rtt_max;
            let elapsed = now.saturating_duration_since(sampled_at);
            let rate = estimator.sample(sent, lost, elapsed, has_queue);

            let peer = *shaped_peer.get_or_insert_with(|| connection.remote_address());
            shapers.set_rate(peer, rate);
            long_packets_at = now;
        }

        sampled_at = now;
        previous = stats;
    }

    if let Some(peer) = shaped_peer {
        shapers.set_rate(peer, None);
    }
    is_watched.store(false, Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sender's rate without shaping, in bytes per second.
    const FULL_RATE: u64 = 100_000;

    /// The successive rates of a sender on a path that delivers `delivered(rate)` of what it sends.
    fn simulate_rates(delivered: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut estimator = RateEstimator::default();
        let mut rate = FULL_RATE;
        let has_queue = false;

        let mut rates = Vec::new();
        for _ in 0..100 {
            let lost = rate - delivered(rate);
            let shaped = estimator.sample(rate, lost, Duration::from_secs(1), has_queue);
            rate = shaped.unwrap_or(FULL_RATE).min(FULL_RATE);
            rates.push(rate);
        }
        rates
    }

    #[test]
    fn a_sender_stays_near_the_rate_of_a_policer() {
        let policer_rate = 16_000;
        let rates = simulate_rates(|sent| sent.min(policer_rate));

        // Shaping starts after two lossy samples.
        for rate in &rates[2..] {
            assert!((15_000..=20_000).contains(rate), "{rates:?}");
        }
    }

    #[test]
    fn random_loss_does_not_throttle_a_sender_permanently() {
        let delivered_percent = 70;
        let with_moderate_loss = simulate_rates(|sent| sent * delivered_percent / 100);
        assert!(with_moderate_loss.iter().all(|rate| *rate == FULL_RATE));

        let rates = simulate_rates(|sent| sent / 2);
        let min_rate = 12_500; // a quarter of the half that arrives at first
        assert!(rates.iter().all(|rate| *rate >= min_rate), "{rates:?}");
        assert!(rates[90..].contains(&FULL_RATE), "{rates:?}");
    }

    #[test]
    fn an_overflowing_queue_is_not_mistaken_for_a_policer() {
        let mut estimator = RateEstimator::default();
        let sent = 20_000;
        let lost = 15_000;
        let has_queue = true;

        for _ in 0..5 {
            let rate = estimator.sample(sent, lost, SAMPLE_INTERVAL, has_queue);
            assert!(rate.is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_packets_to_a_shaped_peer_wait() {
        let shapers = Shapers::default();
        let [peer, other] = [1, 2].map(|port| ([127, 0, 0, 1], port).into());
        let bytes_per_second = 10_000;
        let long_len = 1_000; // takes 100 ms at this rate
        let short_len = 100; // takes 10 ms
        shapers.set_rate(peer, Some(bytes_per_second));

        assert!(shapers.try_pass(peer, long_len));
        assert!(shapers.try_pass(peer, short_len));
        assert!(shapers.try_pass(other, long_len));

        assert!(!shapers.try_pass(peer, long_len));
        let free_at = clock::monotonic() + Duration::from_millis(110);
        assert_eq!(take_delayed_until(), Some(free_at));

        shapers.set_rate(peer, None);
        assert!(shapers.try_pass(peer, long_len));
        assert!(take_delayed_until().is_none());
    }
}
