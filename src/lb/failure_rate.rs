//! Tracks the failure rate of this node's requests to a backend, to decide when its circuit opens.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Rates are in thousandths.
const ALL: u32 = 1_000;
/// The latest request has one fifth of the weight. Four failures in a row then reach the limit, and
/// so does a run in which every second request fails.
const LAST: u32 = 5;
/// The failure rate at which the circuit opens.
const TOO_MUCH: u32 = ALL / 2;

/// A moving average of a backend's failure rate.
#[derive(Debug, Default)]
pub(super) struct Failures(AtomicU32);

impl Failures {
    pub(super) fn note_success(&self) {
        // The rate is usually zero, and then nothing is written.
        let _ = self.0.fetch_update(Relaxed, Relaxed, |share| {
            (share > 0).then(|| share - share.div_ceil(LAST))
        });
    }

    /// Returns the rate if it reaches the limit. It then stays just below, so that one more failure
    /// reopens the circuit.
    pub(super) fn note_failure(&self) -> Option<f64> {
        let add = |share: u32| share + (ALL - share).div_ceil(LAST);
        let before = self
            .0
            .fetch_update(Relaxed, Relaxed, |share| Some(add(share).min(TOO_MUCH - 1)));
        let share = add(before.unwrap_or_else(|share| share));
        (share >= TOO_MUCH).then(|| f64::from(share) / f64::from(ALL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_failures_in_a_row_are_too_much_and_one_in_four_is_not() {
        let failures = Failures::default();
        for _ in 0..1_000 {
            assert_eq!(failures.note_failure(), None);
            (0..3).for_each(|_| failures.note_success());
        }
        let failures = Failures::default();
        assert!((0..3).all(|_| failures.note_failure().is_none()));
        assert!(
            failures
                .note_failure()
                .is_some_and(|share| (0.5..0.6).contains(&share))
        );
    }

    #[test]
    fn after_too_many_failures_the_next_one_is_enough_until_requests_succeed() {
        let failures = Failures::default();
        (0..4).for_each(|_| _ = failures.note_failure());
        assert!(failures.note_failure().is_some());
        (0..30).for_each(|_| failures.note_success());
        assert_eq!(failures.0.load(Relaxed), 0);
        assert!((0..3).all(|_| failures.note_failure().is_none()));
    }
}
