//! A limit in tokens and seconds, and the thresholds that follow from it.
//!
//! In the escrow, `home` is the *home share*: the fraction of a limit that a node owns before
//! loans.

#![expect(
    clippy::cast_precision_loss,
    reason = "counts above 2^53 need not be exact"
)]

use std::time::Duration;

use super::rate::{Allowance, Decision, LimitMode, PERIOD_MAX};

/// The TTL of the loans of a bucket that fills within two seconds, and of concurrency limits.
pub(super) const LOAN_TTL_MIN: Duration = Duration::from_secs(1);
const LOAN_TTL_MAX: Duration = Duration::from_secs(10);
/// The tokens that rounding may lose. Three thirds of a token must pay for a request.
pub(super) const ROUNDING_TOLERANCE: f64 = 1e-6;
/// The highest request rate, per second, at which a round of messages after each request is
/// affordable.
const EQUALISED_RATE_MAX: f64 = 25.0;
/// The home share, in requests, below which the nodes equalise their buckets' levels. Smaller
/// shares would leave much of the bucket unusable, as fractions of tokens.
const EQUALISED_SHARE_MAX: f64 = 4.0;
/// The fraction of its capacity below which a node's bucket is low.
const LOW_FRACTION: f64 = 0.25;
/// The shortest `retry_after` of a denial.
const RETRY_SECONDS_MIN: f64 = 1e-3;
const MILLIS_PER_SECOND: f64 = 1e3;
const NANOS_PER_SECOND: f64 = 1e9;
/// Added before a cast truncates, so that it rounds up.
const ROUND_UP: f64 = 0.999;

#[derive(Clone, Copy, Debug)]
pub(super) struct BucketParams {
    pub(super) limit: Allowance,
    /// Tokens a second; 0 for a concurrency limit.
    pub(super) rate: f64,
    /// The bucket's capacity in tokens.
    pub(super) size: f64,
}

impl BucketParams {
    pub(super) fn new(limit: Allowance) -> Self {
        let rate = if limit.is_rate() {
            limit.count as f64 * MILLIS_PER_SECOND / limit.period_ms as f64
        } else {
            0.0
        };
        // A count of 0 denies everything, whatever the burst.
        let size = if limit.count == 0 {
            0.0
        } else {
            limit.burst as f64
        };

        Self { limit, rate, size }
    }

    pub(super) const fn is_rate(&self) -> bool {
        self.limit.is_rate()
    }

    /// The time in which an empty bucket fills; zero for a concurrency limit.
    pub(super) fn fill_time(&self) -> Duration {
        if self.is_rate() {
            duration_from_secs(self.size / self.rate)
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn time_to_gain(&self, tokens: f64) -> Duration {
        duration_from_secs(tokens / self.rate)
    }

    /// The time for which a loan, and a peer's report of its level and demand, is valid: half the
    /// fill time, within bounds.
    pub(super) fn loan_ttl(&self) -> Duration {
        (self.fill_time() / 2).clamp(LOAN_TTL_MIN, LOAN_TTL_MAX)
    }

    /// Whether a node may go into debt for a request, because its share `home` of the bucket could
    /// never hold the request's cost.
    pub(super) fn may_overdraw(&self, home: f64, cost: f64) -> bool {
        self.limit.mode == LimitMode::Fair && !covers(home * self.size, cost)
    }

    /// Whether the nodes keep their buckets equally full instead of lending. Each bucket then shows
    /// the fleet's level, so any node can allow the next request of a limit as small as 5 a minute.
    pub(super) fn equalises_levels(&self, home: f64, cost: f64) -> bool {
        let is_slow = self.is_rate() && self.rate <= EQUALISED_RATE_MAX * cost;
        // The fair limit is slow, and a home share holds only a few requests.
        is_slow && self.may_overdraw(home, EQUALISED_SHARE_MAX * cost)
    }
}

/// Whether `level` tokens pay for `cost`, apart from rounding errors.
pub(super) fn covers(level: f64, cost: f64) -> bool {
    level + ROUNDING_TOLERANCE >= cost
}

/// Whether a node should request more now, so that the answer comes before it has to deny.
pub(super) fn is_low(level: f64, capacity: f64, cost: f64) -> bool {
    !covers(level, cost.max(capacity * LOW_FRACTION))
}

/// The whole tokens in `tokens`, apart from rounding errors; 0 if it is negative.
#[inline]
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
pub(super) fn floor_tokens(tokens: f64) -> u64 {
    (tokens + ROUNDING_TOLERANCE) as u64
}

#[inline]
pub(super) fn allowed(remaining: f64) -> Decision {
    Decision::Allowed {
        remaining: floor_tokens(remaining),
    }
}

/// A denial that lasts until `missing` tokens have been refilled at `rate`.
#[inline]
pub(super) fn denied(missing: f64, rate: f64) -> Decision {
    let retry_after = if rate > 0.0 {
        duration_from_secs((missing / rate).max(RETRY_SECONDS_MIN))
    } else {
        LOAN_TTL_MIN
    };
    Decision::Denied { retry_after }
}

#[inline]
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
fn duration_from_secs(seconds: f64) -> Duration {
    // A signed conversion takes fewer instructions, and every denial makes one.
    let nanos = (seconds * NANOS_PER_SECOND + ROUND_UP) as i64;
    let nanos = nanos.clamp(0, PERIOD_MAX.as_nanos() as i64);
    Duration::from_nanos(nanos as u64)
}
