//! Decides when a backend whose last error was in a response body works again. A good response head
//! does not show that: a response must outlive the age at which the others broke.
//!
//! A restart breaks responses of all ages, and slow readers report that late. So the age to outlive
//! is the lowest age of a broken response. An open response loses its value as evidence only if a
//! younger one breaks. Those late reports count as no further errors, whereas a backend that breaks
//! each response at the same age is ejected as soon as enough have broken.

use std::time::Duration;

use phalanx_node::util::{clock, sync::lock};
use tokio::time::Instant;

use super::ConsecutiveErrors;

/// The minimum age at which an open response counts as a success. A stream may never end.
const SUCCESS_AGE_MIN: Duration = Duration::from_secs(15);
/// The longest wait for a response to outlive the broken ones.
const SUCCESS_AGE_MAX: Duration = Duration::from_secs(120);
/// The minimum age at which a response that its client drops counts as a success.
const DROPPED_SUCCESS_AGE_MIN: Duration = Duration::from_secs(1);
/// The multiple of the broken responses' age that a dropped response must outlive.
const DROPPED_AGE_FACTOR: u32 = 2;
/// Open responses that break within this time have the same cause.
const SAME_CAUSE_INTERVAL: Duration = Duration::from_millis(100);
/// Responses whose ages differ by less than this have broken at the same age.
const SAME_AGE_TOLERANCE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct BodyErrors {
    /// Present if the backend's last error was in a body, and no success has followed.
    current: Option<BrokenBodies>,
    /// The time of the last break before a success. Responses that began earlier do not count as
    /// further errors.
    recovered_break_at: Option<Instant>,
}

struct BrokenBodies {
    /// The lowest age at which one of these responses broke.
    min_age: Duration,
    max_age: Duration,
    first_break_at: Instant,
    /// The time of the last break that was counted.
    counted_at: Instant,
    /// The start of a later response that is still open.
    open_since: Option<Instant>,
}

impl BodyErrors {
    pub(super) fn on_success(&mut self) {
        if let Some(bodies) = self.current.take() {
            self.recovered_break_at = Some(bodies.counted_at);
        }
    }
}

impl BrokenBodies {
    /// The age at which an open response counts as a success.
    fn success_age(&self) -> Duration {
        let margin = self.min_age / 2;
        let age_with_margin = self.min_age + margin;
        if age_with_margin > SUCCESS_AGE_MAX {
            return SUCCESS_AGE_MIN; // an age that high is not worth the wait
        }
        age_with_margin.max(SUCCESS_AGE_MIN)
    }

    /// Whether a response that began at `started_at` may have broken together with the first.
    fn may_be_late_report(&self, started_at: Instant) -> bool {
        let have_same_age = self.max_age < self.min_age + SAME_AGE_TOLERANCE;
        started_at < self.first_break_at && !have_same_age
    }

    fn has_long_lived_response(&self) -> bool {
        self.open_since
            .is_some_and(|since| since.elapsed() >= self.success_age())
    }
}

impl ConsecutiveErrors {
    /// Handles the good head of a request that began at `started_at`. Returns whether it is a
    /// success.
    pub(in crate::lb) fn on_good_head(&self, started_at: Instant) -> bool {
        if !self.has_errors() {
            return true;
        }

        let mut errors = lock(&self.details.body_errors);
        let Some(bodies) = &mut errors.current else {
            return true;
        };
        bodies.open_since.get_or_insert(started_at);

        // A failing backend gets only trial requests. If nobody reads their bodies, they
        // neither break nor succeed, so the wait has a limit.
        let is_wait_over = self.is_failing() && bodies.counted_at.elapsed() >= SUCCESS_AGE_MAX;
        is_wait_over || bodies.has_long_lived_response()
    }

    /// Handles an error before a body, after which a good head is a success again.
    pub(in crate::lb) fn on_failed_head(&self) {
        lock(&self.details.body_errors).current = None;
    }

    /// Whether the last error was in a body, so that a complete response is the next success.
    pub(in crate::lb) fn has_broken_body(&self) -> bool {
        self.has_errors() && lock(&self.details.body_errors).current.is_some()
    }

    /// Whether the last error was in a body, and the first of those came before `time`.
    pub(in crate::lb) fn has_broken_body_before(&self, time: Instant) -> bool {
        let errors = lock(&self.details.body_errors);
        let bodies = errors.current.as_ref();
        bodies.is_some_and(|bodies| bodies.first_break_at <= time)
    }

    /// Handles a response that its client drops before the end. Returns whether it is a success.
    pub(in crate::lb) fn on_dropped_body(&self, started_at: Instant) -> bool {
        if !self.has_errors() {
            return false;
        }

        let mut errors = lock(&self.details.body_errors);
        let Some(bodies) = &mut errors.current else {
            return false;
        };

        // If this is the open response that is being watched, it can no longer become a success.
        if bodies.open_since == Some(started_at) {
            bodies.open_since = None;
        }

        let age_with_margin = bodies.min_age * DROPPED_AGE_FACTOR + DROPPED_SUCCESS_AGE_MIN;
        let required_age = age_with_margin.min(bodies.success_age());

        // A response that began before the break may be dead, without its reader having noticed.
        let began_after_break = started_at >= bodies.counted_at;
        began_after_break && started_at.elapsed() >= required_age
    }

    /// Handles an error in a body. `errors_before` is the backend's error count when the head
    /// arrived. Returns whether this is a further error, which the caller must count.
    pub(in crate::lb) fn on_broken_body(&self, started_at: Instant, errors_before: u32) -> bool {
        let now = clock::monotonic();
        let age = now.saturating_duration_since(started_at);
        let has_errors_since_head = self.errors() > errors_before;

        let mut errors = lock(&self.details.body_errors);
        let recovered_break_at = errors.recovered_break_at;
        let began_before_recovered_break = recovered_break_at.is_some_and(|time| started_at < time);
        if began_before_recovered_break {
            return false;
        }

        let Some(bodies) = &mut errors.current else {
            // If errors in heads have followed, the backend is down, and those errors decide.
            if has_errors_since_head {
                return false;
            }

            errors.current = Some(BrokenBodies {
                min_age: age,
                max_age: age,
                first_break_at: now,
                counted_at: now,
                open_since: None,
            });
            return true;
        };

        bodies.min_age = bodies.min_age.min(age);
        bodies.max_age = bodies.max_age.max(age);

        // An open response is no evidence any more if it is this one, or an older one.
        if bodies.open_since.is_some_and(|since| since <= started_at) {
            bodies.open_since = None;
        }

        let has_same_cause = has_errors_since_head && now < bodies.counted_at + SAME_CAUSE_INTERVAL;
        if has_same_cause || bodies.may_be_late_report(started_at) {
            return false;
        }

        bodies.counted_at = now;
        true
    }

    /// Whether an open response has reached the age at which it counts as a success.
    pub(super) fn has_long_lived_response(&self) -> bool {
        // A pick calls this, and must not wait.
        let Ok(errors) = self.details.body_errors.try_lock() else {
            return false;
        };

        let current = errors.current.as_ref();
        current.is_some_and(BrokenBodies::has_long_lived_response)
    }
}
