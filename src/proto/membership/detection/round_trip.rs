//! Estimates the round trip to each member, from which the timeouts of pings and hand-offs follow.
//!
//! The first sample comes from the handshake, and includes its computation and that of others on the same hosts: up to
//! 140 ms on loopback. Probes reach few members of a large cluster, so a new connection is measured again by pings.
//! For the same reasons, the slow acks of a member that joins or restarts are forgotten once it has settled.

use std::time::Duration;

use crate::{
    NodeId,
    proto::{Now, Protocol, timers::Timer},
};

/// A round trip up to this long needs no second look: it leaves the timeouts of pings at their minimum.
const SHORT: Duration = Duration::from_millis(2);
/// The wait before the first ping, which doubles for each further one, and the number of pings.
const REMEASURE: (Duration, u32) = (Duration::from_millis(500), 4);

/// A path's round trip, smoothed (RFC 6298).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rtt {
    pub(crate) smooth: Duration,
    pub(crate) var: Duration,
    pub(crate) least: Duration,
}

impl Rtt {
    pub(crate) fn sampled(before: Option<Self>, sample: Duration) -> Self {
        // A sample far below all earlier ones shows that those measured a queue, or another path.
        match before.filter(|before| before.least <= SHORT.max(sample * 2)) {
            None => Self { smooth: sample, var: sample / 2, least: sample },
            Some(Self { smooth, var, least }) => Self {
                var: (var * 3 + smooth.abs_diff(sample)) / 4,
                smooth: (smooth * 7 + sample) / 8,
                least: least.min(sample),
            },
        }
    }

    /// The expected upper bound of a round trip.
    pub(in crate::proto) fn bound(self) -> Duration {
        self.smooth + self.var * 4
    }
}

impl Protocol {
    /// Plans the next ping that measures a connection, of which `pings` were sent.
    pub(in crate::proto) fn plan_measurement(&mut self, id: &NodeId, pings: u32, now: Now) {
        if pings < REMEASURE.1 && self.seems_far(id) {
            let wait = REMEASURE.0 * (1 << pings);
            let jitter = self.io.jitter(wait);
            self.io.timers.set(Timer::Measure(id.clone(), pings), now.time + wait + jitter);
        }
    }

    pub(in crate::proto) fn measure_path(&mut self, id: &NodeId, pings: u32, now: Now) {
        if self.seems_far(id) && !self.is_leaving() {
            self.ask_sign_of_life(id, now);
            self.plan_measurement(id, pings + 1, now);
        }
    }

    /// Starts the estimate again from the shortest round trip, if that lowers it.
    pub(in crate::proto) fn forget_slow_start(&mut self, id: &NodeId) {
        let Some(member) = self.members.get(id) else { return };
        let Some(rtt) = member.rtt() else { return };
        let fresh = Rtt::sampled(None, rtt.least);
        if fresh.bound() < rtt.bound() {
            self.members.note(id, |member| member.notes_mut().rtt = Some(fresh));
        }
    }

    fn seems_far(&self, id: &NodeId) -> bool {
        let member = self.members.get(id).filter(|member| member.linked && member.is_live());
        member.is_some_and(|member| member.rtt().is_some_and(|rtt| rtt.least > SHORT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::support::*;

    #[test]
    fn a_slow_handshake_is_not_taken_for_the_round_trip_of_the_path() {
        let rare =
            |config: &mut crate::proto::ProtocolConfig| config.ping_interval = Duration::from_secs(3_600);
        let (mut a, mut b) = (core_with("a", rare), core_with("b", rare));
        let (from_a, from_b) = (a.introduction(Some(b.id())), b.introduction(Some(a.id())));
        a.handle_connected(&id("b"), &from_b, None, Duration::from_millis(80), at(0));
        b.handle_connected(&id("a"), &from_a, None, Duration::from_millis(80), at(0));
        for core in [&mut a, &mut b] {
            drain(core);
        }
        wire(&mut a, &mut b, &[crate::wire::message::kind::SPREAD]).run(0, 1_100);
        assert_eq!(a.direct_timeout(&id("b")), Duration::from_millis(25));
    }
}
