//! The library's only source of time and entropy, so that everything else can be replayed.

#![expect(
    clippy::disallowed_methods,
    reason = "only this module may read clocks and entropy"
)]

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, Sleep};

#[cfg(test)]
thread_local! {
    /// The readings of both clocks when this thread's wall clock started to follow tokio's.
    static WALL_ORIGIN: std::cell::Cell<Option<(SystemTime, Instant)>> = const { std::cell::Cell::new(None) };
    /// The generator that replaces this thread's entropy during a replay.
    static SEEDED_RNG: std::cell::RefCell<Option<fastrand::Rng>> = const { std::cell::RefCell::new(None) };
}

pub fn wall_now() -> SystemTime {
    #[cfg(test)]
    if let Some((wall, origin)) = WALL_ORIGIN.get() {
        return wall + origin.elapsed();
    }

    SystemTime::now()
}

/// Makes this thread's wall clock advance with paused time. Otherwise its nodes look freshly
/// started for the whole test.
#[cfg(all(test, feature = "testing"))]
pub(crate) fn tie_wall_clock_to_tokio() {
    WALL_ORIGIN.set(Some((SystemTime::now(), monotonic())));
}

/// Derives this thread's entropy and wall clock from a seed, so that a run of its nodes is
/// reproducible.
#[cfg(test)]
pub(crate) fn replay(seed: u64) {
    #[expect(clippy::duration_suboptimal_units, reason = "a Unix time")]
    const YEAR_2026: Duration = Duration::from_secs(1_767_225_600);
    const DAY_MS: u64 = 86_400_000;

    // The wall clock decides the order of probes, so each seed starts at another time.
    let mut rng = fastrand::Rng::with_seed(seed);
    let time_of_day = Duration::from_millis(rng.u64(..DAY_MS));
    let wall = SystemTime::UNIX_EPOCH + YEAR_2026 + time_of_day;

    WALL_ORIGIN.set(Some((wall, monotonic())));
    SEEDED_RNG.set(Some(rng));
}

/// Whether this thread has called [`replay`].
#[cfg(test)]
pub(crate) fn is_replaying() -> bool {
    SEEDED_RNG.with_borrow(Option::is_some)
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
    #[cfg(test)]
    if let Some(number) = seeded_entropy() {
        return number;
    }

    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    // A version 4 UUID has six fixed bits. The rotation pairs each of them with a random bit of the
    // other half.
    high ^ low.rotate_left(u64::BITS / 2)
}

/// The next number of this thread's seeded generator; `None` outside a replay.
#[cfg(test)]
fn seeded_entropy() -> Option<u64> {
    SEEDED_RNG.with_borrow_mut(|seeded_rng| {
        let rng = seeded_rng.as_mut()?;
        Some(rng.u64(..))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_seeds_are_the_same() {
        assert_ne!(entropy(), entropy());
    }
}
