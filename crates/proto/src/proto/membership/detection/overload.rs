//! Detects that this node or its surroundings are overloaded. Accusations and retries then wait, or
//! they would feed the overload until it sustains itself.
//!
//! When every link of 40 simulated nodes suddenly takes 150 ms, an update costs 2.2 copies for each
//! node, and 5.0 without this rule. Its constants were tuned on starts of 128 nodes on two cores.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Member, Members, Time};

/// The shortest time for which a sign of overload counts.
const OVERLOAD_TTL_MIN: Duration = Duration::from_millis(750);
/// An ack has waited in a queue if it takes this delay on top of two of the path's shortest round
/// trips.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(50);
/// The maximum delay that slow acks can cause. Gossip repairs losses meanwhile.
const OVERLOAD_DELAY_MAX: Duration = Duration::from_secs(4);
/// The delay, as a multiple of the time that acks have waited in queues.
const DELAY_PER_QUEUE_TIME: u32 = 4;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Overload {
    /// The latest delay and the time until which it applies.
    delay: Option<(Duration, Time)>,
    /// The latest slow ack: its sender, its time in queues, and its arrival.
    slow_ack: Option<(NodeId, Duration, Time)>,
}

impl Overload {
    /// Handles the round trip of an ack, before the path's estimate includes it.
    pub(in crate::proto::membership) fn on_ack(
        &mut self,
        members: &Members,
        from: &NodeId,
        elapsed: Duration,
        now: Time,
    ) {
        if elapsed < QUEUE_DELAY_MIN {
            return;
        }
        let Some(rtt) = members.get(from).and_then(Member::rtt) else {
            return;
        };

        let slow_threshold = rtt.min * 2 + QUEUE_DELAY_MIN;
        if elapsed >= slow_threshold {
            self.on_slow_ack(from, elapsed.saturating_sub(rtt.min), now);
        }
    }

    /// Handles a slow ack. An overload requires two slow peers, since one may have been paused, or
    /// may stall on purpose.
    fn on_slow_ack(&mut self, from: &NodeId, queue_time: Duration, now: Time) {
        let previous_ack = self.slow_ack.replace((from.clone(), queue_time, now));
        let Some((previous_sender, previous_queue_time, arrived_at)) = previous_ack else {
            return;
        };

        let is_previous_recent = now.since(arrived_at) < OVERLOAD_DELAY_MAX;
        if previous_sender != *from && is_previous_recent {
            let delay = queue_time.min(previous_queue_time) * DELAY_PER_QUEUE_TIME;
            self.raise(delay.min(OVERLOAD_DELAY_MAX), now);
        }
    }

    fn raise(&mut self, delay: Duration, now: Time) {
        if delay >= self.delay(now) {
            self.delay = Some((delay, now + delay.max(OVERLOAD_TTL_MIN)));
        }
    }

    /// The extra time to allow for a round trip.
    pub(in crate::proto::membership) fn delay(&self, now: Time) -> Duration {
        match self.delay {
            Some((delay, expires_at)) if now < expires_at => delay,
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overload_requires_two_slow_peers_and_expires() {
        let ms = Duration::from_millis;
        let mut overload = Overload::default();

        for (peer, queue_ms, delay_ms) in [("a", 900, 0), ("a", 900, 0), ("b", 100, 400)] {
            let peer = NodeId::new(peer).unwrap();
            overload.on_slow_ack(&peer, ms(queue_ms), Time::ZERO);
            assert_eq!(overload.delay(Time::ZERO), ms(delay_ms));
        }

        assert_eq!(overload.delay(Time::ZERO + OVERLOAD_TTL_MIN), ms(0));
    }
}
