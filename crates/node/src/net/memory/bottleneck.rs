//! Limits the rate between zones, as a router does: packets wait in one queue, which drops new ones
//! when it is full.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use tokio::time::Instant;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The links between zones. Each pair of zones has one for each direction.
pub(crate) struct Bottleneck {
    /// Addresses that are not listed form one more zone.
    zones: BTreeMap<SocketAddr, usize>,
    bits_per_second: u64,
    queue_max: usize,
    /// The delay that cross traffic, sent with a fixed window, adds to each queue.
    cross_traffic_delay: Duration,
    queues: BTreeMap<[Option<usize>; 2], RouterQueue>,
    /// The bytes that the links have carried into each zone.
    bytes_by_zone: BTreeMap<Option<usize>, usize>,
}

#[derive(Default)]
struct RouterQueue {
    /// When each packet will have left, and the time that the link needs for it.
    packets: VecDeque<(Instant, Duration)>,
    /// The time that the link needs for all of them.
    transmit_time: Duration,
}

impl Bottleneck {
    pub(crate) fn new(
        zones: BTreeMap<SocketAddr, usize>,
        bits_per_second: u64,
        queue_max: usize,
    ) -> Self {
        Self {
            zones,
            bits_per_second,
            queue_max,
            cross_traffic_delay: Duration::ZERO,
            queues: BTreeMap::new(),
            bytes_by_zone: BTreeMap::new(),
        }
    }

    /// Adds cross traffic, which occupies each queue for the given time.
    #[cfg(test)]
    pub(crate) fn with_cross_traffic(self, delay: Duration) -> Self {
        Self {
            cross_traffic_delay: delay,
            ..self
        }
    }

    /// Queues a packet. Returns when its last bit leaves, or `None` if it is dropped.
    pub(super) fn enqueue(
        &mut self,
        from: SocketAddr,
        to: SocketAddr,
        len: usize,
        now: Instant,
    ) -> Option<Instant> {
        let from_zone = self.zones.get(&from).copied();
        let to_zone = self.zones.get(&to).copied();
        if from_zone == to_zone {
            return Some(now);
        }

        let queue = self.queues.entry([from_zone, to_zone]).or_default();
        while let Some(&(left_at, transmit_time)) = queue.packets.front()
            && left_at <= now
        {
            queue.packets.pop_front();
            queue.transmit_time -= transmit_time;
        }

        if queue.packets.len() >= self.queue_max {
            return None;
        }

        let bits = len as u64 * u64::from(u8::BITS);
        // A link with a rate of 0 drops every packet.
        let nanos = (bits * NANOS_PER_SECOND).checked_div(self.bits_per_second)?;
        let transmit_time = Duration::from_nanos(nanos);

        let mut starts_at = match queue.packets.back() {
            Some((previous_leaves_at, _)) => *previous_leaves_at,
            None => now,
        };
        if !self.cross_traffic_delay.is_zero() {
            // The packet waits for the cross traffic, and for the packets that are queued already.
            let backlog_cleared_at = now + self.cross_traffic_delay + queue.transmit_time;
            starts_at = starts_at.max(backlog_cleared_at);
        }
        let leaves_at = starts_at + transmit_time;

        queue.packets.push_back((leaves_at, transmit_time));
        queue.transmit_time += transmit_time;
        *self.bytes_by_zone.entry(to_zone).or_default() += len;
        Some(leaves_at)
    }

    #[cfg(test)]
    pub(super) fn bytes_into(&self, zone: usize) -> usize {
        self.bytes_by_zone.get(&Some(zone)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock;

    #[test]
    fn a_zone_shares_one_queue_that_drops_what_does_not_fit() {
        let [a, b, far] = [1, 2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 1)));
        let far_zone = 0;
        let bits_per_second = 8_000;
        let queue_max = 2;
        let packet_len = 100; // takes 100 ms at this rate
        let mut links = Bottleneck::new(
            BTreeMap::from([(far, far_zone)]),
            bits_per_second,
            queue_max,
        );
        let now = clock::monotonic();

        let routes = [(a, far), (b, far), (a, far), (far, a), (a, b)];
        let waits = routes.map(|(from, to)| {
            let leaves_at = links.enqueue(from, to, packet_len, now)?;
            Some((leaves_at - now).as_millis())
        });

        assert_eq!(waits, [Some(100), Some(200), None, Some(100), Some(0)]);
        assert_eq!(links.bytes_into(far_zone), 200);
    }
}
