//! Estimates a node's demand for a key. The estimate that is announced to the peers follows a real
//! change immediately, and ignores random variation.

use std::time::Duration;

use super::params::BucketParams;
use crate::lb::live_nodes::MonoTime;

/// The shortest time constant of the moving count, in seconds.
const WINDOW_SECONDS_MIN: f64 = 0.02;
/// The minimum number of requests, at the limit's rate, that the time constant must span.
const WINDOW_REQUESTS: f64 = 16.0;
/// The minimum fraction of the bucket whose refill the time constant must span.
const WINDOW_BUCKET_FRACTION: f64 = 0.25;
/// A change is significant above about four standard deviations. The variance of the count is half
/// its mean (in requests), so this is 4² / 2.
const SIGNIFICANCE_FACTOR: f64 = 8.0;
/// The number of time constants over which a steady demand is averaged.
const STEADY_WINDOWS: f64 = 16.0;
/// The shortest and the longest time after its last request for which a node expects another.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Demand {
    /// The highest recent cost of a request; 0 while none is expected.
    cost: f64,
    /// The time of the last request that had this cost.
    cost_at: MonoTime,
    idle_timeout: Duration,
    /// The time constant, in seconds.
    window_seconds: f64,
    /// The requested tokens, decaying exponentially.
    count: f64,
    counted_at: MonoTime,
    /// The value of `count` that the peers plan with.
    announced: f64,
    announced_at: MonoTime,
    tokens_since_announced: f64,
}

impl Demand {
    /// Starts with the tokens that the key used while it was cold.
    pub(super) fn new(params: &BucketParams, used: f64, now: MonoTime) -> Self {
        let idle_timeout = params.fill_time().clamp(IDLE_TIMEOUT_MIN, IDLE_TIMEOUT_MAX);
        Self {
            count: used,
            counted_at: now,
            idle_timeout,
            ..Self::default()
        }
    }

    pub(super) const fn cost(&self) -> f64 {
        self.cost
    }

    /// The demand in tokens a second.
    pub(super) fn rate(&self) -> f64 {
        if self.cost > 0.0 {
            self.announced / self.window_seconds
        } else {
            0.0
        }
    }

    /// Counts a request. Returns whether the demand changed by more than chance.
    pub(super) fn track_request(
        &mut self,
        params: &BucketParams,
        cost: f64,
        now: MonoTime,
    ) -> bool {
        let has_changed = self.update(now);
        let is_cost_higher = cost > self.cost;
        self.count += cost;
        self.tokens_since_announced += cost;

        if is_cost_higher {
            self.cost = cost;
            let bucket_tokens = params.size * WINDOW_BUCKET_FRACTION;
            let tokens = bucket_tokens.max(WINDOW_REQUESTS * cost);
            self.window_seconds = (tokens / params.rate).max(WINDOW_SECONDS_MIN);

            self.announce(self.count, now);
        }
        if cost >= self.cost {
            self.cost_at = now;
        }

        has_changed || is_cost_higher
    }

    /// Advances the estimate to `now`. Returns whether the demand changed by more than chance.
    pub(super) fn update(&mut self, now: MonoTime) -> bool {
        // No request has been counted yet.
        if self.window_seconds <= 0.0 {
            return false;
        }

        let elapsed_windows =
            now.saturating_sub(self.counted_at).as_secs_f64() / self.window_seconds;
        self.count /= approximate_exp(elapsed_windows);
        self.counted_at = now;

        if now >= self.cost_at + self.idle_timeout {
            let was_expected = self.cost > 0.0;
            self.cost = 0.0;
            return was_expected;
        }

        let change = (self.count - self.announced).abs();
        let greater = self.count.max(self.announced);
        let is_significant = change * change > SIGNIFICANCE_FACTOR * self.cost * greater;
        let exceeds_a_third = change > greater / 3.0;
        if is_significant && exceeds_a_third {
            self.announce(self.count, now);
            return true;
        }

        // A steady demand is replaced by its long-term mean, which does not count as a change.
        let elapsed = now.saturating_sub(self.announced_at).as_secs_f64();
        if elapsed >= STEADY_WINDOWS * self.window_seconds {
            let mean_count = self.tokens_since_announced * self.window_seconds / elapsed;
            self.announce(mean_count, now);
        }
        false
    }

    const fn announce(&mut self, count: f64, now: MonoTime) {
        self.announced = count;
        self.announced_at = now;
        self.tokens_since_announced = 0.0;
    }
}

/// The first four terms of the series of e^x, since `exp` differs between machines.
fn approximate_exp(x: f64) -> f64 {
    1.0 + x * (1.0 + x * (0.5 + x / 6.0))
}
