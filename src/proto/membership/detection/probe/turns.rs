//! Times each period's probe by the wall clock, so that a node knows when to expect its prober's ping.
//!
//! A node probes in one half of a period and is probed in the other. If the ping is missing, it probes the prober. So
//! every member is watched twice a period for the packets of one probe. A prober whose clock, view or version differs
//! costs one more probe, and is accused only if that fails.

use std::time::Duration;

use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Protocol, Rule, Time,
        membership::{detection::schedule, table::members::RingPlace},
        timers::Timer,
    },
};

#[derive(Clone, Debug, Default)]
pub(super) struct Turns {
    /// The clocks when the last period began.
    begun: Option<Now>,
    /// The wall clock has kept pace since the period before. It jumps when set, and stands still on paused time.
    is_in_step: bool,
    /// The period, prober and time of the next ping. Invariant: `Timer::ExpectedPing` is set exactly while it is `Some`.
    expected: Option<(u64, NodeId, Time)>,
}

/// A node's place in one period of the schedule.
struct Turn {
    target: NodeId,
    /// When this node probes, from the start of the period.
    probes_at: Duration,
    prober: NodeId,
    probed_at: Duration,
}

impl Protocol {
    /// Sets the timer of the next period, which local health may postpone by whole periods.
    pub(super) fn plan_next_period(&mut self, now: Now) {
        let (interval, factor) = (self.config.ping_interval, self.swim.awareness.period_factor());
        let turns = &mut self.swim.prober.turns;
        turns.is_in_step = turns.begun.replace(now).is_some_and(|before| {
            let by_wall_clock = Duration::from_millis(now.wall_ms.saturating_sub(before.wall_ms));
            let passed = now.time.since(before.time);
            by_wall_clock.abs_diff(passed) <= passed / 8
        });
        let period = self.period(now) + u64::from(factor);
        let next = match self.timed_turn(period) {
            Some(turn) => self.start_of(period, now) + turn.probes_at,
            None => now.time + interval * factor,
        };
        self.io.timers.set(Timer::Period, next);
        if self.swim.prober.turns.expected.is_none() {
            self.expect_ping(self.period(now) + 1, now);
        }
    }

    /// Probes the scheduled prober if its ping has not come, and goes on to the next period.
    pub(in crate::proto) fn check_expected_ping(&mut self, now: Now) {
        let Some((period, prober, due)) = self.swim.prober.turns.expected.take() else { return };
        let since = due - self.config.ping_interval / 4; // its clock may be ahead
        let is_missing = self.members.get(&prober).is_some_and(|member| {
            member.status == NodeStatus::Alive
                && member.linked
                && member.body.zone == *self.my_zone() // another zone has its own schedule
                && member.heard < Some(since)
        });
        if is_missing && self.swim.awareness.period_factor() == 1 {
            self.io.counters.pings_missed += 1;
            self.probe_now(&prober, now);
        }
        let current = self.period(now);
        self.expect_ping((period + 1).clamp(current, current + 1), now);
    }

    fn expect_ping(&mut self, period: u64, now: Now) {
        let Some(turn) = self.timed_turn(period) else { return };
        let due = self.start_of(period, now) + turn.probed_at;
        // One timeout is for the path, and one for the difference between the clocks.
        let overdue = due + self.direct_timeout(&turn.prober) * 2;
        if overdue > now.time {
            self.io.timers.set(Timer::ExpectedPing, overdue);
            self.swim.prober.turns.expected = Some((period, turn.prober, due));
        }
    }

    /// The number of the current period, which is equal on all nodes.
    pub(super) fn period(&self, now: Now) -> u64 {
        if self.config.has(Rule::SharedSchedule) {
            now.wall_ms / self.period_ms()
        } else {
            self.io.counters.probes
        }
    }

    fn period_ms(&self) -> u64 {
        u64::try_from(self.config.ping_interval.as_millis()).unwrap_or(1).max(1)
    }

    fn start_of(&self, period: u64, now: Now) -> Time {
        let start_ms = period.saturating_mul(self.period_ms());
        now.time + Duration::from_millis(start_ms.saturating_sub(now.wall_ms))
            - Duration::from_millis(now.wall_ms.saturating_sub(start_ms))
    }

    /// Picks the target from the zone's shared schedule. With more nodes than connections it picks a connected ring
    /// neighbour, since a probe that needs a handshake costs more and takes longer to fail.
    pub(in crate::proto) fn next_target(&mut self, now: Now) -> Option<NodeId> {
        Some(self.turn(self.period(now))?.target)
    }

    /// This node's turn, if the wall clock can time it.
    fn timed_turn(&mut self, period: u64) -> Option<Turn> {
        let is_timed = self.config.has(Rule::SharedSchedule) && self.swim.prober.turns.is_in_step;
        is_timed.then(|| self.turn(period))?
    }

    fn turn(&mut self, period: u64) -> Option<Turn> {
        let me = RingPlace::of(self.members.me());
        let (reach, home) = (self.reach(), self.local_part());
        let others = &self.members.ring()[home];
        let (rank, nodes) = (others.partition_point(|other| *other < me), others.len() + 1);
        let step = self.swim.prober.schedule.step(period, nodes, reach)?;
        let (after, before) = ((rank + step) % nodes, (rank + nodes - step) % nodes);
        let [target, prober] = [after, before].map(|at| &others[at - usize::from(at > rank)]);
        let time = |rank, place| schedule::offset(self.config.ping_interval, (rank, place), step, nodes);
        Some(Turn {
            target: target.node_id.clone(),
            probes_at: time(rank, me.hash),
            prober: prober.node_id.clone(),
            probed_at: time(before, prober.hash),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::proto::{Now, testing::support::*};

    #[test]
    fn a_wall_clock_that_stands_still_leaves_the_period_as_it_is() {
        let (mut a, mut b) = (core("a"), core("b"));
        connect(&mut a, &mut b, at(0));
        for ms in (0..20_000).step_by(10) {
            let now = Now { wall_ms: WALL_MS + 990, ..at(ms) };
            a.handle_timeout(now);
            while let messages @ [_, ..] = &sent(&drain(&mut a))[..] {
                for (_, bytes) in messages {
                    b.handle_message(&id("a"), bytes, now);
                }
                for (_, bytes) in sent(&drain(&mut b)) {
                    a.handle_message(&id("b"), &bytes, now);
                }
            }
        }
        assert_eq!((a.io.counters.probes, a.io.counters.pings_missed), (20, 0));
    }
}
