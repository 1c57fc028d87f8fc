//! Emulates delay, loss, reordering and bandwidth between sites. Each site has a number.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use tokio::sync::mpsc::{Receiver, Sender, channel};

/// An upper bound on the size of a UDP packet.
pub(crate) const PACKET_MAX: usize = 65_536;
/// Maximum packets in flight in one direction.
const IN_FLIGHT_MAX: usize = 4_096;
/// Extra delay of a reordered packet.
const REORDER_DELAY: Duration = Duration::from_millis(5);
const MICROS_PER_MILLI: u32 = 1_000;

/// Packets that would queue for longer are dropped, as in a router.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(200);

/// The properties of all links between sites. Within a site there is no loss or delay.
pub(crate) struct Links {
    /// One-way delay.
    pub(crate) delay: Duration,
    /// Lost packets per thousand.
    pub(crate) loss_per_mille: u32,
    /// Reordered packets per thousand.
    pub(crate) reorder_per_mille: u32,
    /// Bandwidth in bytes per millisecond; 0 is unlimited.
    pub(crate) bytes_per_milli: u32,
    /// The time until which each link is busy, by its source and destination site.
    pub(crate) busy_until: Mutex<BTreeMap<(u8, u8), Instant>>,
    /// A site whose packets to and from other sites are all dropped.
    pub(crate) isolated_site: Mutex<Option<u8>>,
    pub(crate) rng: Mutex<fastrand::Rng>,
}

struct ScheduledPacket {
    arrival: Instant,
    is_reordered: bool,
    bytes: Vec<u8>,
}

/// The packets in flight in one direction.
pub(crate) struct PacketPath {
    in_flight: Sender<ScheduledPacket>,
}

impl Links {
    pub(crate) fn new(one_way_delay: Duration) -> Self {
        Self {
            delay: one_way_delay,
            loss_per_mille: 0,
            reorder_per_mille: 0,
            bytes_per_milli: 0,
            busy_until: Mutex::default(),
            isolated_site: Mutex::default(),
            rng: Mutex::new(fastrand::Rng::with_seed(1)),
        }
    }

    /// Reserves the link for a packet. Returns its queueing and transmission delay, or `None` if
    /// the queue is full.
    fn reserve_link(&self, sites: (u8, u8), bytes: usize) -> Option<Duration> {
        let is_unlimited = self.bytes_per_milli == 0;
        if is_unlimited {
            return Some(Duration::ZERO);
        }

        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let transmission_micros = bytes.saturating_mul(MICROS_PER_MILLI) / self.bytes_per_milli;

        let now = Instant::now();
        let mut busy_until = self
            .busy_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let idle_at = busy_until.entry(sites).or_insert(now);
        let starts_at = (*idle_at).max(now);
        if starts_at - now > QUEUE_DELAY_MAX {
            return None;
        }

        *idle_at = starts_at + Duration::from_micros(transmission_micros.into());
        Some(*idle_at - now)
    }

    /// Sends a packet from one site to another, unless it is lost.
    pub(crate) fn transmit(&self, (from, to): (u8, u8), packet: &[u8], path: &PacketPath) {
        let isolated_site = *self
            .isolated_site
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut delay = Duration::ZERO;
        let mut is_reordered = false;

        if from != to {
            if isolated_site.is_some_and(|site| site == from || site == to) {
                return;
            }

            let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
            let is_lost = rng.u32(..1_000) < self.loss_per_mille;
            if is_lost {
                return;
            }

            let Some(send_delay) = self.reserve_link((from, to), packet.len()) else {
                return;
            };
            delay = send_delay + self.delay;
            is_reordered = rng.u32(..1_000) < self.reorder_per_mille;
        }

        let scheduled = ScheduledPacket {
            arrival: Instant::now() + delay,
            is_reordered,
            bytes: packet.to_vec(),
        };
        let _ = path.in_flight.try_send(scheduled); // a full path drops the packet
    }
}

impl PacketPath {
    /// Creates a path that delivers through `send`. Send errors count as packet loss.
    pub(crate) fn new(send: impl Fn(&[u8]) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let (in_flight, packets) = channel(IN_FLIGHT_MAX);
        tokio::spawn(deliver(packets, Arc::new(send)));
        Self { in_flight }
    }
}

/// Delivers each packet at its arrival time.
async fn deliver(
    mut packets: Receiver<ScheduledPacket>,
    send: Arc<impl Fn(&[u8]) -> io::Result<()> + Send + Sync + 'static>,
) {
    while let Some(packet) = packets.recv().await {
        if packet.is_reordered {
            let send = Arc::clone(&send);
            tokio::spawn(async move {
                tokio::time::sleep_until((packet.arrival + REORDER_DELAY).into()).await;
                let _ = send(&packet.bytes);
            });
            continue;
        }

        tokio::time::sleep_until(packet.arrival.into()).await;
        let _ = send(&packet.bytes);
    }
}
