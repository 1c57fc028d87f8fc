//! Detects that this node or its surroundings are overloaded. Accusations and retries then wait, or
//! they would feed the overload until it sustains itself.
//!
//! When every link of 40 simulated nodes suddenly takes 150 ms, an update costs 2.2 copies for each
//! node, and 5.0 without this rule. Its constants were tuned on starts of 128 nodes on two cores.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Member, Members, Time};

/// The shortest time for which a sign of overload counts.
const LASTS_MIN: Duration = Duration::from_millis(750);
/// An ack that takes this much longer than two of the path's shortest round trips has waited in a
/// queue.
const QUEUED: Duration = Duration::from_millis(50);
/// The most that slow acks delay anything. Gossip repairs losses meanwhile.
const ACKS_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Overload {
    /// The latest delay and the time until which it applies.
    delay: Option<(Duration, Time)>,
    /// The latest slow ack: its sender, its time in queues, and its arrival.
    slow_ack: Option<(NodeId, Duration, Time)>,
}

impl Overload {
    /// Takes the time that an ack took, before the path's estimate includes it.
    pub(in crate::proto::membership) fn note_ack(
        &mut self,
        members: &Members,
        from: &NodeId,
        elapsed: Duration,
        now: Time,
    ) {
        if elapsed >= QUEUED
            && let Some(path) = members.get(from).and_then(Member::rtt)
            && elapsed >= path.least * 2 + QUEUED
        {
            self.note_slow_ack(from, elapsed.saturating_sub(path.least), now);
        }
    }

    /// An overload takes two slow peers, since one may have been paused, or may stall on purpose.
    fn note_slow_ack(&mut self, from: &NodeId, queue_time: Duration, now: Time) {
        let previous = self.slow_ack.replace((from.clone(), queue_time, now));
        if let Some((other, before, at)) = previous
            && other != *from
            && now.since(at) < ACKS_MAX
        {
            self.raise((queue_time.min(before) * 4).min(ACKS_MAX), now);
        }
    }

    fn raise(&mut self, delay: Duration, now: Time) {
        if delay >= self.delay(now) {
            self.delay = Some((delay, now + delay.max(LASTS_MIN)));
        }
    }

    /// The extra time to allow for a round trip.
    pub(in crate::proto::membership) fn delay(&self, now: Time) -> Duration {
        self.delay
            .filter(|(_, until)| now < *until)
            .map_or(Duration::ZERO, |(delay, _)| delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_takes_two_slow_peers_and_then_passes() {
        let (mut overload, ms) = (Overload::default(), Duration::from_millis);
        for (peer, queued, delay) in [("a", 900, 0), ("a", 900, 0), ("b", 100, 400)] {
            overload.note_slow_ack(&NodeId::new(peer).unwrap(), ms(queued), Time::ZERO);
            assert_eq!(overload.delay(Time::ZERO), ms(delay));
        }
        assert_eq!(overload.delay(Time::ZERO + LASTS_MIN), ms(0));
    }
}
