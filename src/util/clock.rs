//! The library's only source of time and entropy, so that everything else can be replayed.

#![expect(clippy::disallowed_methods, reason = "this is the one place where time and chance enter")]

use std::time::SystemTime;

use tokio::time::Instant;

pub(crate) fn wall_now() -> SystemTime {
    SystemTime::now()
}

/// The monotonic clock, which follows tokio's paused time in tests.
pub(crate) fn monotonic() -> Instant {
    Instant::now()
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
