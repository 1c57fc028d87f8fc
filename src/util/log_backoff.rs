//! Back-off for recurring warnings: a warning is logged immediately, then at growing intervals with
//! a count.

use std::time::Duration;

use tokio::time::Instant;

use crate::util::small_map::SmallMap;

/// The intervals after the first, the second and each later log line.
const PAUSES: [Duration; 3] = [
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3_600),
];
/// The back-off of a warning restarts if the warning has not occurred within this timeout.
const FORGOTTEN: Duration = PAUSES[2];
/// The maximum number of warnings that are tracked separately. Peers can cause more, which then
/// share one back-off.
const FAULTS_MAX: usize = 64;

/// The back-off of one warning.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    /// The number of lines logged so far.
    lines: usize,
    /// The earliest time for another line.
    next: Option<Instant>,
    /// The time of the latest occurrence.
    last: Option<Instant>,
    /// The occurrences since the latest line.
    since_line: u64,
}

impl Repeats {
    const fn new() -> Self {
        Self {
            lines: 0,
            next: None,
            last: None,
            since_line: 0,
        }
    }

    /// Records an occurrence. If it should be logged, returns the number of occurrences since the
    /// previous line.
    pub(crate) fn note(&mut self, now: Instant) -> Option<u64> {
        if self.is_over(now) {
            *self = Self::default();
        }

        self.last = Some(now);
        self.since_line += 1;

        if self.next.is_some_and(|next| now < next) {
            return None;
        }

        let interval = PAUSES[self.lines.min(PAUSES.len() - 1)];
        self.next = Some(now + interval);
        self.lines += 1;
        Some(std::mem::take(&mut self.since_line))
    }

    fn is_over(&self, now: Instant) -> bool {
        self.last
            .is_none_or(|last| now.saturating_duration_since(last) >= FORGOTTEN)
    }
}

/// The back-offs of related warnings, by key.
#[derive(Debug)]
pub(crate) struct Faults<K> {
    each: SmallMap<K, Repeats>,
    /// The back-off that all further keys share while `each` is full.
    others: Repeats,
}

impl<K> Default for Faults<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K> Faults<K> {
    pub(crate) const fn new() -> Self {
        Self {
            each: SmallMap::new(),
            others: Repeats::new(),
        }
    }
}

impl<K: Ord> Faults<K> {
    /// Records an occurrence of the warning with this key: see [`Repeats::note`].
    pub(crate) fn note(&mut self, key: K, now: Instant) -> Option<u64> {
        if !self.has_capacity_for(&key) {
            self.each.retain(|_, backoff| !backoff.is_over(now));
        }

        let backoff = if self.has_capacity_for(&key) {
            self.each.entry(key).or_default()
        } else {
            &mut self.others
        };
        backoff.note(now)
    }

    fn has_capacity_for(&self, key: &K) -> bool {
        self.each.len() < FAULTS_MAX || self.each.contains_key(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock;

    #[test]
    fn a_lasting_fault_is_worth_a_line_at_once_and_then_ever_more_rarely() {
        let started_at = clock::monotonic();
        let mut backoff = Repeats::default();
        let day = 24 * 3_600;

        let mut lines = Vec::new();
        for second in 0..day {
            let now = started_at + Duration::from_secs(second);
            if let Some(count) = backoff.note(now) {
                lines.push((second, count));
            }
        }

        assert_eq!(lines[..4], [(0, 1), (60, 60), (660, 600), (4_260, 3_600)]);
        assert_eq!(lines.len(), 26, "{lines:?}");

        // After an hour's absence, the warning is logged immediately.
        let an_hour_later = started_at + Duration::from_secs(day + 3_600);
        assert_eq!(backoff.note(an_hour_later), Some(1));
    }

    #[test]
    fn each_fault_has_its_first_line_until_there_are_too_many() {
        let now = clock::monotonic();
        let mut backoffs = Faults::default();

        assert_eq!(record_thousand_keys(&mut backoffs, now), FAULTS_MAX + 1);
        assert_eq!(record_thousand_keys(&mut backoffs, now), 0);

        // Expired warnings free their entries.
        assert_eq!(backoffs.note(1_000, now + FORGOTTEN), Some(1));
        assert_eq!(backoffs.each.len(), 1);
    }

    /// Records one occurrence of each key below 1,000, and returns the number of log lines.
    fn record_thousand_keys(backoffs: &mut Faults<i32>, now: Instant) -> usize {
        let mut lines = 0;
        for key in 0..1_000 {
            if backoffs.note(key, now).is_some() {
                lines += 1;
            }
        }
        lines
    }
}
