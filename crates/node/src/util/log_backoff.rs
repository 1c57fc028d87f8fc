//! Back-off for recurring warnings: a warning is logged immediately, then at growing intervals with
//! a count.

use std::time::Duration;

use phalanx_proto::util::small_map::SmallMap;
use tokio::time::Instant;

/// The intervals after the first, the second and each later log line.
const LOG_INTERVALS: [Duration; 3] = [
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_hours(1),
];
/// The back-off of a warning restarts if the warning has not occurred within this timeout.
const RESET_TIMEOUT: Duration = LOG_INTERVALS[2];
/// The maximum number of warnings that are tracked separately. Peers can cause more, which then
/// share one back-off.
const KEYS_MAX: usize = 64;

/// The back-off of one warning.
#[derive(Debug, Default)]
pub(crate) struct LogBackoff {
    /// The number of lines logged so far.
    lines_logged: usize,
    /// The earliest time for another line.
    next_line_at: Option<Instant>,
    /// The time of the latest occurrence.
    last_seen_at: Option<Instant>,
    /// The occurrences since the latest line.
    unlogged_count: u64,
}

impl LogBackoff {
    const fn new() -> Self {
        Self {
            lines_logged: 0,
            next_line_at: None,
            last_seen_at: None,
            unlogged_count: 0,
        }
    }

    /// Records an occurrence. If it should be logged, returns the number of occurrences since the
    /// previous line.
    pub(crate) fn record(&mut self, now: Instant) -> Option<u64> {
        if self.is_expired(now) {
            *self = Self::default();
        }

        self.last_seen_at = Some(now);
        self.unlogged_count += 1;

        if self.next_line_at.is_some_and(|next| now < next) {
            return None;
        }

        let last_index = LOG_INTERVALS.len() - 1;
        let interval = LOG_INTERVALS[self.lines_logged.min(last_index)];
        self.next_line_at = Some(now + interval);
        self.lines_logged += 1;
        Some(std::mem::take(&mut self.unlogged_count))
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.last_seen_at
            .is_none_or(|last| now.saturating_duration_since(last) >= RESET_TIMEOUT)
    }
}

/// The back-offs of related warnings, by key.
#[derive(Debug)]
pub(crate) struct KeyedLogBackoff<K> {
    by_key: SmallMap<K, LogBackoff>,
    /// The back-off that all further keys share while `by_key` is full.
    overflow: LogBackoff,
}

impl<K> Default for KeyedLogBackoff<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K> KeyedLogBackoff<K> {
    pub(crate) const fn new() -> Self {
        Self {
            by_key: SmallMap::new(),
            overflow: LogBackoff::new(),
        }
    }
}

impl<K: Ord> KeyedLogBackoff<K> {
    /// Records an occurrence of the warning with this key: see [`LogBackoff::record`].
    pub(crate) fn record(&mut self, key: K, now: Instant) -> Option<u64> {
        if !self.has_capacity_for(&key) {
            self.by_key.retain(|_, backoff| !backoff.is_expired(now));
        }

        let backoff = if self.has_capacity_for(&key) {
            self.by_key.entry(key).or_default()
        } else {
            &mut self.overflow
        };
        backoff.record(now)
    }

    fn has_capacity_for(&self, key: &K) -> bool {
        self.by_key.len() < KEYS_MAX || self.by_key.contains_key(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock;

    #[test]
    fn a_recurring_warning_is_logged_immediately_and_then_at_growing_intervals() {
        let started_at = clock::monotonic();
        let mut backoff = LogBackoff::default();
        let day_secs = 24 * 3_600;

        let mut lines = Vec::new();
        for second in 0..day_secs {
            let now = started_at + Duration::from_secs(second);
            if let Some(count) = backoff.record(now) {
                lines.push((second, count));
            }
        }

        assert_eq!(lines[..4], [(0, 1), (60, 60), (660, 600), (4_260, 3_600)]);
        assert_eq!(lines.len(), 26, "{lines:?}");

        // After an hour's absence, the warning is logged immediately.
        let an_hour_later = started_at + Duration::from_secs(day_secs + 3_600);
        assert_eq!(backoff.record(an_hour_later), Some(1));
    }

    #[test]
    fn each_warning_is_logged_once_until_there_are_too_many() {
        let now = clock::monotonic();
        let mut backoffs = KeyedLogBackoff::default();

        assert_eq!(record_thousand_keys(&mut backoffs, now), KEYS_MAX + 1);
        assert_eq!(record_thousand_keys(&mut backoffs, now), 0);

        // Expired warnings free their entries.
        assert_eq!(backoffs.record(1_000, now + RESET_TIMEOUT), Some(1));
        assert_eq!(backoffs.by_key.len(), 1);
    }

    /// Records one occurrence of each key below 1,000, and returns the number of log lines.
    fn record_thousand_keys(backoffs: &mut KeyedLogBackoff<i32>, now: Instant) -> usize {
        let mut lines = 0;
        for key in 0..1_000 {
            if backoffs.record(key, now).is_some() {
                lines += 1;
            }
        }
        lines
    }
}
