//! Times each period's probe by the wall clock, so that a node knows when to expect its prober's
//! ping.
//!
//! A node probes in one half of a period and is probed in the other. If the ping is missing, it
//! probes the prober. So every member is checked twice a period for the packets of one probe. A
//! prober whose clock, view or version differs costs one more probe, and is accused only if that
//! fails.
//!
//! Among 16 simulated nodes, all know of a kill after 0.46 s, and after 0.64 s without this rule.

use std::time::Duration;

use crate::proto::membership::detection::schedule::{self, Schedule};
use crate::proto::membership::timeouts::Timeouts;
use crate::proto::{Context, Now, Protocol, ProtocolConfig, RingPlace, Time, Timer};
use crate::{NodeId, NodeStatus};

/// The clocks agree if they differ by at most the elapsed time divided by this number.
const DRIFT_DIVISOR: u32 = 8;

/// This node's slots in the schedule.
#[derive(Clone, Debug)]
pub(in crate::proto) struct ProbeSlots {
    schedule: Schedule,
    /// The clocks when the last period began.
    period_started_at: Option<Now>,
    /// The wall clock has advanced with the monotonic clock since the previous period. It jumps
    /// when it is set, and stands still on paused time.
    is_clock_steady: bool,
    /// Invariant: `Timer::ExpectedPing` is set exactly while this is `Some`.
    expected_ping: Option<ExpectedPing>,
}

/// The next ping that the schedule has another node send to this one.
#[derive(Clone, Debug)]
struct ExpectedPing {
    period: u64,
    prober: NodeId,
    expected_at: Time,
}

/// A node's target and prober in one period of the schedule.
struct ProbeSlot {
    target: NodeId,
    /// When this node probes, from the start of the period.
    probe_offset: Duration,
    prober: NodeId,
    /// When the prober probes this node, from the start of the period.
    prober_offset: Duration,
}

impl ProbeSlots {
    pub(in crate::proto) fn new(key: (u64, u64)) -> Self {
        Self {
            schedule: Schedule::new(key),
            period_started_at: None,
            is_clock_steady: false,
            expected_ping: None,
        }
    }

    /// Sets the timer of the next period, which local health may postpone by whole periods.
    pub(super) fn schedule_next_period(&mut self, cx: &mut Context, timeouts: &Timeouts) {
        let now = schedule_clocks(cx);
        let previous_start = self.period_started_at;
        self.is_clock_steady = previous_start.is_some_and(|start| clocks_agree(start, now));
        self.period_started_at = Some(now);

        let periods = timeouts.awareness.period_factor();
        let period = period(cx) + u64::from(periods);
        let next_start = match self.timed_slot(cx, period) {
            Some(slot) => start_of(cx, period) + slot.probe_offset,
            None => cx.now.time + cx.config.ping_interval * periods,
        };
        cx.io.timers.set(Timer::Period, next_start);

        let is_timer_set = || cx.io.timers.deadline(&Timer::ExpectedPing).is_some();
        debug_assert!(self.expected_ping.is_some() || !is_timer_set());
        if self.expected_ping.is_none() {
            self.expect_next_ping(cx, timeouts);
        }
    }

    /// Picks the target from the zone's shared schedule. With more nodes than connections it picks
    /// a connected ring neighbour, since a probe that needs a handshake costs more and takes longer
    /// to fail.
    pub(in crate::proto) fn target(&mut self, cx: &mut Context) -> Option<NodeId> {
        let slot = self.slot(cx, period(cx))?;
        Some(slot.target)
    }

    /// The scheduled prober, if its ping has not arrived.
    fn missing_prober(&self, cx: &Context) -> Option<NodeId> {
        let ping = self.expected_ping.as_ref()?;
        let member = cx.members.get(&ping.prober)?;
        if member.status != NodeStatus::Alive || !member.is_connected {
            return None;
        }

        // Another zone has its own schedule.
        if member.body.zone != *cx.members.my_zone() {
            return None;
        }

        // The ping may have come early, if the prober's clock is ahead.
        let tolerated_skew = cx.config.ping_interval / 4;
        let earliest_arrival = ping.expected_at - tolerated_skew;
        if member.last_heard >= Some(earliest_arrival) {
            return None;
        }

        Some(ping.prober.clone())
    }

    /// Replaces the expected ping with the one that follows it.
    fn expect_next_ping(&mut self, cx: &mut Context, timeouts: &Timeouts) {
        let current_period = period(cx);
        let last_period = match self.expected_ping.take() {
            Some(ping) => ping.period,
            None => current_period,
        };

        let period = (last_period + 1).clamp(current_period, current_period + 1);
        let Some(slot) = self.timed_slot(cx, period) else {
            return;
        };

        let expected_at = start_of(cx, period) + slot.prober_offset;
        // One timeout is for the path, and one for the difference between the clocks.
        let deadline = expected_at + timeouts.for_ack(cx, &slot.prober) * 2;
        if deadline > cx.now.time {
            cx.io.timers.set(Timer::ExpectedPing, deadline);
            self.expected_ping = Some(ExpectedPing {
                period,
                prober: slot.prober,
                expected_at,
            });
        }
    }

    /// This node's slot, if the wall clock can time it.
    fn timed_slot(&mut self, cx: &mut Context, period: u64) -> Option<ProbeSlot> {
        if self.is_clock_steady {
            self.slot(cx, period)
        } else {
            None
        }
    }

    fn slot(&mut self, cx: &mut Context, period: u64) -> Option<ProbeSlot> {
        let my_place = RingPlace::for_member(cx.members.me());
        let local_range = cx.members.local_range();
        let reach = cx.reach();

        let others = &cx.members.ring()[local_range];
        let rank = others.partition_point(|other| *other < my_place);
        let node_count = others.len() + 1;

        let step = self.schedule.step(period, node_count, reach)?;
        let target_rank = (rank + step) % node_count;
        let prober_rank = (rank + node_count - step) % node_count;

        let target = place_at(others, target_rank, rank);
        let prober = place_at(others, prober_rank, rank);

        let interval = cx.config.ping_interval;
        Some(ProbeSlot {
            target: target.node_id.clone(),
            probe_offset: schedule::offset(interval, (rank, my_place.hash), step, node_count),
            prober: prober.node_id.clone(),
            prober_offset: schedule::offset(interval, (prober_rank, prober.hash), step, node_count),
        })
    }
}

impl Protocol {
    /// Counts probe periods from this reading of the wall clock, instead of from 1970. In a
    /// simulation, the date must not decide the order of probes.
    pub fn schedule_probes_from(&mut self, origin_ms: u64) {
        self.cx.schedule_origin_ms = origin_ms;
    }

    /// Probes the scheduled prober if its ping has not arrived, and continues with the next period.
    pub(in crate::proto) fn check_expected_ping(&mut self) {
        if let Some(prober) = self.swim.probe_slots.missing_prober(&self.cx)
            && !self.swim.timeouts.awareness.misses_messages()
        {
            self.cx.io.counters.pings_missed += 1;
            self.probe_now(&prober);
        }

        let slots = &mut self.swim.probe_slots;
        slots.expect_next_ping(&mut self.cx, &self.swim.timeouts);
    }
}

/// The ring place with this rank. Ranks count this node, which `others` does not contain.
fn place_at(others: &[RingPlace], rank: usize, my_rank: usize) -> &RingPlace {
    let index = if rank > my_rank { rank - 1 } else { rank };
    &others[index]
}

/// The schedule repeats after this time: 8,900 years.
const SCHEDULE_SPAN_MS: u64 = 1 << 48;

/// The clocks by which probes are scheduled.
fn schedule_clocks(cx: &Context) -> Now {
    // A clock that is set before the origin must still count periods.
    let wall_ms = cx.now.wall_ms.wrapping_sub(cx.schedule_origin_ms) % SCHEDULE_SPAN_MS;
    Now { wall_ms, ..cx.now }
}

/// The number of the current period, which is equal on all nodes.
pub(super) fn period(cx: &Context) -> u64 {
    schedule_clocks(cx).wall_ms / period_ms(&cx.config)
}

/// Whether the wall clock has advanced as much as the monotonic one, give or take an eighth.
fn clocks_agree(before: Now, after: Now) -> bool {
    let wall_elapsed = Duration::from_millis(after.wall_ms.saturating_sub(before.wall_ms));
    let elapsed = after.time.since(before.time);
    wall_elapsed.abs_diff(elapsed) <= elapsed / DRIFT_DIVISOR
}

fn period_ms(config: &ProtocolConfig) -> u64 {
    let interval_ms = config.ping_interval.as_millis();
    u64::try_from(interval_ms).unwrap_or(1).max(1)
}

fn start_of(cx: &Context, period: u64) -> Time {
    let start_ms = period.saturating_mul(period_ms(&cx.config));
    let now = schedule_clocks(cx);

    // The start may be in the future or in the past, so one of these is zero.
    let until_start = Duration::from_millis(start_ms.saturating_sub(now.wall_ms));
    let since_start = Duration::from_millis(now.wall_ms.saturating_sub(start_ms));
    now.time + until_start - since_start
}

#[cfg(test)]
mod tests {
    use crate::proto::{Now, testing::support::*};

    #[test]
    fn a_stopped_wall_clock_does_not_change_the_probe_interval() {
        let mut a = core("a");
        let mut b = core("b");
        connect(&mut a, &mut b, at(0));

        for ms in (0..20_000).step_by(10) {
            let now = Now {
                wall_ms: WALL_MS + 990,
                ..at(ms)
            };
            a.handle_timeout(now);

            // Exchange messages until `a` has nothing more to send.
            loop {
                let messages = sent(&drain(&mut a));
                if messages.is_empty() {
                    break;
                }

                for (_, bytes) in messages {
                    b.handle_message(&id("a"), &bytes, now);
                }
                for (_, bytes) in sent(&drain(&mut b)) {
                    a.handle_message(&id("b"), &bytes, now);
                }
            }
        }

        assert_eq!(a.cx.io.counters.probes, 20);
        assert_eq!(a.cx.io.counters.pings_missed, 0);
    }
}
