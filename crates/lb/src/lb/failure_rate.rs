//! Tracks the failure rate of this node's requests to a backend, to decide when its circuit opens.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Rates are in thousandths.
const RATE_SCALE: u32 = 1_000;
/// The latest request has one fifth of the weight. Four failures in a row then reach the threshold,
/// and so does a run in which every second request fails.
const SMOOTHING_DIVISOR: u32 = 5;
/// The failure rate at which the circuit opens.
const OPEN_THRESHOLD: u32 = RATE_SCALE / 2;

/// A moving average of a backend's failure rate.
#[derive(Debug, Default)]
pub(super) struct FailureRate(AtomicU32);

impl FailureRate {
    pub(super) fn track_success(&self) {
        // The rate is usually zero, and then nothing is written.
        let _ = self.0.try_update(Relaxed, Relaxed, |rate| match rate {
            0 => None,
            _ => Some(rate - rate.div_ceil(SMOOTHING_DIVISOR)),
        });
    }

    /// Returns the rate if it reaches the threshold. The stored rate then stays just below, so that
    /// one more failure reopens the circuit.
    pub(super) fn track_failure(&self) -> Option<f64> {
        let stored_rate_max = OPEN_THRESHOLD - 1;
        let update = self.0.try_update(Relaxed, Relaxed, |rate| {
            Some(after_failure(rate).min(stored_rate_max))
        });
        // The closure never refuses, and both variants hold the previous rate.
        let (Ok(previous) | Err(previous)) = update;

        let rate = after_failure(previous);
        if rate < OPEN_THRESHOLD {
            return None;
        }
        Some(f64::from(rate) / f64::from(RATE_SCALE))
    }
}

const fn after_failure(rate: u32) -> u32 {
    rate + (RATE_SCALE - rate).div_ceil(SMOOTHING_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_failures_in_a_row_reach_the_threshold_and_one_in_four_does_not() {
        let failures = FailureRate::default();
        for _ in 0..1_000 {
            assert_eq!(failures.track_failure(), None);
            for _ in 0..3 {
                failures.track_success();
            }
        }

        let failures = FailureRate::default();
        for _ in 0..3 {
            assert_eq!(failures.track_failure(), None);
        }
        let rate = failures.track_failure().unwrap();
        assert!((0.5..0.6).contains(&rate));
    }

    #[test]
    fn after_too_many_failures_the_next_one_is_enough_until_requests_succeed() {
        let failures = FailureRate::default();
        for _ in 0..4 {
            _ = failures.track_failure();
        }
        assert!(failures.track_failure().is_some());

        for _ in 0..30 {
            failures.track_success();
        }
        assert_eq!(failures.0.load(Relaxed), 0);
        for _ in 0..3 {
            assert_eq!(failures.track_failure(), None);
        }
    }
}
