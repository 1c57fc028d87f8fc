//! The clock of limits. A check reads the CPU's counter, which takes a third of the time of the
//! system's clock.
//!
//! The counter drifts, and may jump or restart after a suspend or a migration. It therefore
//! measures only the time since the *anchor*, its thread's last reading of the system's clock, and
//! only for [`ANCHOR_TTL_NANOS`].

use std::{cell::Cell, sync::OnceLock};

use phalanx_node::util::clock::monotonic;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    time::Instant,
};

use crate::lb::live_nodes::MonoTime;

/// The time for which a reading of the system's clock is used. A counter that is 500 ppm off errs
/// by 5 µs within it.
const ANCHOR_TTL_NANOS: u32 = 10_000_000;
const SECONDS_PER_NANO: f64 = 1e-9;

thread_local! {
    /// Each thread has its own anchor, so that checks share no cache line for it.
    static ANCHOR: Cell<Option<Anchor>> = const { Cell::new(None) };
}

pub(super) struct LimitClock {
    started_at: Instant,
    source: TimeSource,
}

enum TimeSource {
    /// The runtime whose paused time is the cluster's, in a test.
    Paused(Handle),
    /// The CPU's counter, and the seconds from the anchors' common zero to `started_at`.
    Counter(quanta::Clock, f64),
}

/// The system's clock and the counter at one instant. All clocks of a process count `seconds` from
/// the same zero.
#[derive(Clone, Copy)]
struct Anchor {
    ticks: u64,
    seconds: f64,
}

impl LimitClock {
    /// Starts a clock at zero. The first clock on real time calibrates the counter: for 0.6 ms, or
    /// up to 200 ms on a busy host.
    pub(super) fn new(paused: Option<Handle>) -> Self {
        match paused {
            Some(runtime) => Self {
                started_at: monotonic(),
                source: TimeSource::Paused(runtime),
            },
            None => Self::with_counter(quanta::Clock::new()),
        }
    }

    fn with_counter(counter: quanta::Clock) -> Self {
        static ZERO: OnceLock<Instant> = OnceLock::new();

        let started_at = monotonic();
        let zero = *ZERO.get_or_init(|| started_at);

        // A test's runtime may have set the zero in the future. Both differences saturate at 0.
        let after_zero = (started_at - zero).as_secs_f64();
        let before_zero = (zero - started_at).as_secs_f64();
        let offset = after_zero - before_zero;

        Self {
            started_at,
            source: TimeSource::Counter(counter, offset),
        }
    }

    pub(super) fn now(&self) -> MonoTime {
        // While this guard lives, `monotonic` reads the runtime's paused time.
        let _runtime = match &self.source {
            TimeSource::Paused(runtime) => Some(runtime.enter()),
            TimeSource::Counter(..) => None,
        };
        monotonic().saturating_duration_since(self.started_at)
    }

    /// Returns [`now`](Self::now) in seconds, to within microseconds. Two readings may be that much
    /// out of order.
    #[inline]
    pub(super) fn seconds(&self) -> f64 {
        if let TimeSource::Counter(counter, offset) = &self.source
            && let Some(anchor) = ANCHOR.get()
        {
            // A counter that has gone back gives 0. That needs a new anchor, as an expired one
            // does.
            let elapsed = counter.delta_as_nanos(anchor.ticks, counter.raw());
            if let Ok(nanos) = u32::try_from(elapsed)
                && (1..ANCHOR_TTL_NANOS).contains(&nanos)
            {
                let anchored_at = anchor.seconds - offset;
                return anchored_at + f64::from(nanos) * SECONDS_PER_NANO;
            }
        }

        self.read_and_anchor()
    }

    pub(super) fn instant(&self, time: MonoTime) -> Instant {
        self.started_at + time
    }

    /// Reads the system's clock, and stores the reading as this thread's anchor.
    #[cold]
    fn read_and_anchor(&self) -> f64 {
        let seconds = self.now().as_secs_f64();
        let TimeSource::Counter(counter, offset) = &self.source else {
            return seconds;
        };

        // A test may pause or advance the time of a current-thread runtime at any point, and
        // the counter would not follow.
        let may_pause = Handle::try_current()
            .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::CurrentThread);
        if may_pause {
            ANCHOR.set(None);
        } else {
            ANCHOR.set(Some(Anchor {
                ticks: counter.raw(),
                seconds: seconds + offset,
            }));
        }

        seconds
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TOLERANCE_SECONDS: f64 = 1e-9;

    /// Whether `seconds` lies between two readings of the system's clock.
    fn matches_system_clock(clock: &LimitClock) -> bool {
        let before = clock.now();
        let seconds = clock.seconds();
        let after = clock.now();

        let earliest = before.as_secs_f64() - TOLERANCE_SECONDS;
        let latest = after.as_secs_f64() + TOLERANCE_SECONDS;
        (earliest..=latest).contains(&seconds)
    }

    #[test]
    fn the_counter_measures_short_times_and_the_system_corrects_its_jumps() {
        let (counter, ticks) = quanta::Clock::mock();
        let clock = LimitClock::with_counter(counter);
        let day = Duration::from_hours(24);

        let anchored_at = clock.seconds();
        ticks.increment(Duration::from_millis(9));
        let measured_seconds = clock.seconds() - anchored_at;
        assert!((measured_seconds - 0.009).abs() < TOLERANCE_SECONDS);

        let to_anchor_expiry = Duration::from_millis(1);
        // Truncated to 32 bits, this would look like 9 ms.
        let beyond_u32_nanos = Duration::from_nanos((1 << 32) + 9_000_000);
        let jumps = [to_anchor_expiry, beyond_u32_nanos, day];
        for jump in jumps {
            ticks.increment(jump);
            assert!(matches_system_clock(&clock), "{jump:?}");
        }

        ticks.decrement(day);
        assert!(matches_system_clock(&clock));
    }

    #[tokio::test]
    async fn time_that_a_test_pauses_and_advances_is_followed_immediately() {
        let clock = LimitClock::new(None);
        let before = clock.seconds();

        tokio::time::pause();
        tokio::time::advance(Duration::from_hours(1)).await;

        assert!(clock.seconds() >= before + 3_600.0);
    }
}
