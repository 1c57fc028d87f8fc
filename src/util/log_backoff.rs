//! Back-off for recurring warnings: a fault is logged at once, then at growing intervals with a
//! count.

use std::time::Duration;

use tokio::time::Instant;

use crate::util::small_map::SmallMap;

/// The pauses after the first, the second and each later line.
const PAUSES: [Duration; 3] = [
    Duration::from_secs(60),
    Duration::from_secs(600),
    Duration::from_secs(3_600),
];
/// A fault absent for this long counts as new.
const FORGOTTEN: Duration = PAUSES[2];
/// The most faults tracked separately. Peers can invent more, which then share one back-off.
const FAULTS_MAX: usize = 64;

/// The back-off of one fault.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    /// The number of lines logged so far.
    lines: usize,
    /// When another line is due.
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

    /// Records an occurrence. If a line is due, returns the count since the last one.
    pub(crate) fn note(&mut self, now: Instant) -> Option<u64> {
        if self.is_over(now) {
            *self = Self::default();
        }
        self.last = Some(now);
        self.since_line += 1;
        if self.next.is_some_and(|next| now < next) {
            return None;
        }
        self.next = Some(now + PAUSES[self.lines.min(PAUSES.len() - 1)]);
        self.lines += 1;
        Some(std::mem::take(&mut self.since_line))
    }

    fn is_over(&self, now: Instant) -> bool {
        self.last
            .is_none_or(|last| now.saturating_duration_since(last) >= FORGOTTEN)
    }
}

/// The back-offs of related faults, by key.
#[derive(Debug)]
pub(crate) struct Faults<K> {
    each: SmallMap<K, Repeats>,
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
    /// Records an occurrence of one fault: see [`Repeats::note`].
    pub(crate) fn note(&mut self, key: K, now: Instant) -> Option<u64> {
        if self.each.len() >= FAULTS_MAX && !self.each.contains_key(&key) {
            self.each.retain(|_, repeats| !repeats.is_over(now));
        }
        let is_full = self.each.len() >= FAULTS_MAX && !self.each.contains_key(&key);
        let repeats = if is_full {
            &mut self.others
        } else {
            self.each.entry(key).or_default()
        };
        repeats.note(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock;

    #[test]
    fn a_lasting_fault_is_worth_a_line_at_once_and_then_ever_more_rarely() {
        let (begun, mut repeats) = (clock::monotonic(), Repeats::default());
        let day = 24 * 3_600;
        let lines: Vec<_> = (0..day)
            .filter_map(|second| Some((second, repeats.note(begun + Duration::from_secs(second))?)))
            .collect();
        assert_eq!(lines[..4], [(0, 1), (60, 60), (660, 600), (4_260, 3_600)]);
        assert_eq!(lines.len(), 26, "{lines:?}");
        // After an hour's absence it is logged at once.
        assert_eq!(
            repeats.note(begun + Duration::from_secs(day + 3_600)),
            Some(1)
        );
    }

    #[test]
    fn each_fault_has_its_first_line_until_there_are_too_many() {
        let (now, mut faults) = (clock::monotonic(), Faults::default());
        assert_eq!(
            (0..1_000)
                .filter(|fault| faults.note(*fault, now).is_some())
                .count(),
            FAULTS_MAX + 1
        );
        assert_eq!(
            (0..1_000)
                .filter(|fault| faults.note(*fault, now).is_some())
                .count(),
            0
        );
        // Expired faults free their entries.
        assert_eq!(faults.note(1_000, now + FORGOTTEN), Some(1));
        assert_eq!(faults.each.len(), 1);
    }
}
