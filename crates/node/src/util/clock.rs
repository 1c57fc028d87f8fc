//! The library's only source of time and entropy, so that everything else can be replayed.

#![expect(
    clippy::disallowed_methods,
    reason = "only this module may read clocks and entropy"
)]

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, Sleep};

#[cfg(any(test, feature = "testing"))]
use super::process::Process;

pub fn wall_now() -> SystemTime {
    #[cfg(any(test, feature = "testing"))]
    if let Some(date) = Process::current().wall_now() {
        return date;
    }

    SystemTime::now()
}

/// The time since a reading of the wall clock; zero if that is in the future.
pub fn age_of(time: SystemTime) -> Duration {
    wall_now().duration_since(time).unwrap_or_default()
}

/// The monotonic clock, which follows tokio's paused time in tests.
pub fn monotonic() -> Instant {
    Instant::now()
}

/// The time for which the host has been suspended since the first call. [`monotonic`] omits it.
#[cfg(unix)]
pub(crate) fn time_asleep() -> Duration {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use std::time::Instant;

    /// A smaller growth is the jitter between the readings of the two clocks.
    const STEP_MIN_MS: u64 = 100;
    static ASLEEP_MS: AtomicU64 = AtomicU64::new(0);
    // The order of the readings, here and below, lets a pause between them only shorten the result.
    static ORIGIN: LazyLock<(Instant, Duration)> = LazyLock::new(|| (Instant::now(), since_boot()));

    let (awake_origin, boot_origin) = *ORIGIN;
    let elapsed = since_boot().saturating_sub(boot_origin);
    let asleep = elapsed.saturating_sub(awake_origin.elapsed());

    let asleep_ms = u64::try_from(asleep.as_millis()).unwrap_or(0);
    if asleep_ms > ASLEEP_MS.load(Relaxed) + STEP_MIN_MS {
        ASLEEP_MS.fetch_max(asleep_ms, Relaxed);
    }
    Duration::from_millis(ASLEEP_MS.load(Relaxed))
}

/// The monotonic clock of Windows counts a suspend.
#[cfg(not(unix))]
pub(crate) const fn time_asleep() -> Duration {
    Duration::ZERO
}

/// Reads a clock that nobody can set, and that runs on during a suspend.
#[cfg(unix)]
fn since_boot() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    // On macOS this one counts a suspend, and std reads another.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;

    Duration::try_from(clock_gettime(CLOCK)).unwrap_or_default()
}

/// Moves a timer to `deadline`. A plain `reset` to a later time leaves the timer in its old slot,
/// where it wakes the thread needlessly.
pub(crate) fn move_timer(mut timer: Pin<&mut Sleep>, deadline: Instant) {
    // tokio moves a timer to another slot only if the timer is brought forward by at least a tick.
    // So the timer is first set beyond the deadline.
    const TWO_TICKS: Duration = Duration::from_millis(2);
    if deadline > timer.deadline()
        && let Some(later) = deadline.checked_add(TWO_TICKS)
    {
        timer.as_mut().reset(later);
    }

    timer.reset(deadline);
}

/// An unpredictable number, for seeding random generators.
pub fn entropy() -> u64 {
    #[cfg(any(test, feature = "testing"))]
    if let Some(number) = Process::current().draw() {
        return number;
    }

    machine_entropy()
}

pub(super) fn machine_entropy() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    // A version 4 UUID has six fixed bits. The rotation pairs each of them with a random bit of the
    // other half.
    high ^ low.rotate_left(u64::BITS / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_seeds_are_the_same() {
        assert_ne!(entropy(), entropy());
    }
}
