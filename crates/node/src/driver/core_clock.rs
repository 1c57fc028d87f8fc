//! Converts between tokio's clock and the core's `Time`.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use phalanx_proto::proto::{self, Now, Time, store::lamport::Lamport};
use tokio::time::Instant;

use crate::util::{
    clock::{monotonic, time_asleep, wall_now},
    process::Process,
};

/// The clock of one run. The core's `Time` is zero at its creation.
///
/// It counts a suspend of the host. Otherwise the records that have expired meanwhile would live on
/// here, and return to all peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CoreClock {
    // tokio's clock, not std's: tests pause it.
    start: Instant,
    asleep_at_start: Duration,
    started_wall_ms: u64,
}

impl CoreClock {
    pub(crate) fn new() -> Self {
        Self {
            start: monotonic(),
            asleep_at_start: time_asleep(),
            started_wall_ms: proto::time::wall_ms(wall_now()),
        }
    }

    pub(crate) const fn started_wall_ms(self) -> u64 {
        self.started_wall_ms
    }

    pub(crate) fn now(self) -> Now {
        let elapsed = self.start.elapsed() + self.time_asleep();
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        Now {
            time: Time::from_micros(micros),
            wall_ms: proto::time::wall_ms(wall_now()),
        }
    }

    /// Converts the core's time to an `Instant`; `None` on overflow.
    pub(crate) fn instant(self, time: Time) -> Option<Instant> {
        // `since` saturates, so at least one of these is zero.
        let after_start = time.since(Time::ZERO);
        let before_start = Time::ZERO.since(time);

        self.start
            .checked_add(after_start)?
            .checked_sub(before_start + self.time_asleep())
    }

    /// The time for which the host has been suspended during this run.
    fn time_asleep(self) -> Duration {
        time_asleep().saturating_sub(self.asleep_at_start)
    }
}

/// The test runtime with paused time, if the caller runs in a simulation.
pub fn paused_runtime() -> Option<tokio::runtime::Handle> {
    Process::current().paused_runtime().cloned()
}

/// In a `TestCluster`, advances a node's version clock and the shared one to the later of them.
/// Otherwise chance would order the writes of one millisecond, in which a test does a lot.
#[inline]
pub(super) fn share_versions(process: &Process, clock: &Lamport) {
    if let Some(shared) = process.shared_version() {
        clock.observe(shared.load(SeqCst), proto::time::wall_ms(wall_now()));
        shared.fetch_max(clock.last(), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_cores_time_follows_a_paused_clock() {
        let clock = CoreClock::new();
        assert_eq!(clock.now().time, Time::ZERO);

        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(clock.now().time, Time::ZERO + Duration::from_secs(3));

        let later = Time::ZERO + Duration::from_secs(5);
        assert_eq!(
            clock.instant(later).unwrap() - monotonic(),
            Duration::from_secs(2)
        );
    }
}
