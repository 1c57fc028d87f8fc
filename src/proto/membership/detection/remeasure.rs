//! Corrects round trips that were measured while a connection or a member was new.
//!
//! The first sample comes from the handshake, and includes its computation and that of others on the same hosts: up to
//! 140 ms on loopback. Probes reach few members of a large cluster, so a new connection is measured again by pings.
//! For the same reasons, the slow acks of a member that joins or restarts are forgotten once it has settled.

use std::time::Duration;

use super::round_trip::{Rtt, SHORT};
use crate::{
    NodeId,
    proto::{
        Now, Protocol, ProtocolConfig, Rule,
        io::Io,
        membership::table::members::{Member, Members},
        timers::Timer,
    },
};

/// The wait before the first ping, in which other handshakes may end. It doubles for each further ping.
const FIRST_WAIT: Duration = Duration::from_millis(500);
/// The most pings per connection, which a path that really is long always costs.
const PINGS_MAX: u32 = 4;

impl Members {
    /// Plans the next ping that measures a connection, of which `pings` were sent.
    pub(in crate::proto) fn plan_measurement(&self, io: &mut Io, id: &NodeId, pings: u32, now: Now) {
        if pings < PINGS_MAX && self.seems_far(id) {
            let wait = FIRST_WAIT * (1 << pings);
            let jitter = io.jitter(wait);
            io.timers.set(Timer::Measure(id.clone(), pings), now.time + wait + jitter);
        }
    }

    /// Starts the estimate again from the shortest round trip, if that lowers it.
    pub(in crate::proto) fn forget_slow_start(&mut self, config: &ProtocolConfig, id: &NodeId) {
        let Some(rtt) = self.get(id).and_then(Member::rtt) else { return };
        let fresh = Rtt::sampled(None, rtt.least);
        if config.has(Rule::ForgetSlowStart) && fresh.bound() < rtt.bound() {
            self.note(id, |member| member.notes_mut().rtt = Some(fresh));
        }
    }

    fn seems_far(&self, id: &NodeId) -> bool {
        let member = self.get(id).filter(|member| member.linked && member.is_live());
        member.and_then(Member::rtt).is_some_and(|rtt| rtt.least > SHORT)
    }
}

impl Protocol {
    pub(in crate::proto) fn measure_path(&mut self, id: &NodeId, pings: u32, now: Now) {
        if self.config.has(Rule::Remeasure) && self.members.seems_far(id) && !self.swim.leave.has_begun() {
            self.ask_sign_of_life(id, now);
            self.members.plan_measurement(&mut self.io, id, pings + 1, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::support::*;

    #[test]
    fn a_slow_handshake_is_not_taken_for_the_round_trip_of_the_path() {
        let rare = |config: &mut ProtocolConfig| config.ping_interval = Duration::from_secs(3_600);
        let (mut a, mut b) = (core_with("a", rare), core_with("b", rare));
        let (from_a, from_b) = (a.introduction(Some(b.id())), b.introduction(Some(a.id())));
        a.handle_connected(&id("b"), &from_b, None, Duration::from_millis(80), at(0));
        b.handle_connected(&id("a"), &from_a, None, Duration::from_millis(80), at(0));
        for core in [&mut a, &mut b] {
            drain(core);
        }
        wire(&mut a, &mut b, &[crate::wire::message::kind::SPREAD]).run(0, 1_100);
        assert_eq!(a.swim.timeouts.for_ack(&a.members, &a.config, &id("b")), Duration::from_millis(25));
    }
}
