//! Retry delays that double with each failure, up to a limit. Callers add their own jitter, since
//! the jitter of the protocol core must be reproducible from a seed.

use std::time::Duration;

/// Returns twice `delay`, but at most `max_delay`.
#[must_use]
pub fn doubled(delay: Duration, max_delay: Duration) -> Duration {
    after_doublings(1, delay, max_delay)
}

/// Returns `first_delay` doubled `doublings` times, but at most `max_delay`.
#[must_use]
pub fn after_doublings(doublings: u32, first_delay: Duration, max_delay: Duration) -> Duration {
    let factor = 2_u32.saturating_pow(doublings);
    first_delay.saturating_mul(factor).min(max_delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_doubles_up_to_its_limit_and_never_overflows() {
        let seconds = Duration::from_secs;
        let doublings = [0, 1, 2, 5, 6, 32, u32::MAX];

        let delays = doublings.map(|count| after_doublings(count, seconds(1), seconds(60)));

        assert_eq!(delays, [1, 2, 4, 32, 60, 60, 60].map(seconds));
        assert_eq!(doubled(Duration::MAX, Duration::MAX), Duration::MAX);
    }
}
