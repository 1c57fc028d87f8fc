//! The library's only source of time and entropy, so that everything else can be replayed.

#![expect(
    clippy::disallowed_methods,
    reason = "this is the one place where time and chance enter"
)]

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, Sleep};

#[cfg(test)]
thread_local! {
    /// Both clocks at the moment from which this thread's wall clock follows tokio's.
    static WALL_ORIGIN: std::cell::Cell<Option<(SystemTime, Instant)>> = const { std::cell::Cell::new(None) };
}

pub(crate) fn wall_now() -> SystemTime {
    #[cfg(test)]
    if let Some((wall, since)) = WALL_ORIGIN.get() {
        return wall + since.elapsed();
    }
    SystemTime::now()
}

/// Makes this thread's wall clock advance with paused time. Otherwise its nodes look freshly
/// started for the whole test.
#[cfg(test)]
pub(crate) fn let_wall_follow_tokio() {
    WALL_ORIGIN.set(Some((SystemTime::now(), monotonic())));
}

/// The monotonic clock, which follows tokio's paused time in tests.
pub(crate) fn monotonic() -> Instant {
    Instant::now()
}

/// Moves a timer. A plain `reset` to a later time leaves it in its place, where it wakes the thread
/// for nothing.
pub(crate) fn move_timer(mut timer: Pin<&mut Sleep>, to: Instant) {
    // tokio moves only a timer that is brought forward, by at least a tick.
    if to > timer.deadline()
        && let Some(beyond) = to.checked_add(Duration::from_millis(2))
    {
        timer.as_mut().reset(beyond);
    }
    timer.reset(to);
}

/// An unpredictable number, for seeding random generators.
pub(crate) fn entropy() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    // A version 4 UUID has six fixed bits, at different places of its halves.
    high ^ low.rotate_left(32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_seeds_are_the_same() {
        assert_ne!(entropy(), entropy());
    }
}
