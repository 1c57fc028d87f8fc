//! Tracks the backends that a source's answers omit. Does no I/O.
//!
//! Some name servers answer with another sample of the backends each time. An omitted backend
//! therefore stays in use for a time, the *hold*. Without a hold, such backends are drained and
//! return repeatedly, which is worth a warning.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

/// The time after which a backend's returns are forgotten, if it has neither vanished nor returned.
const RETURNS_TTL: Duration = Duration::from_secs(600);
/// A deploy and its rollback make a backend return twice.
const RETURNS_TO_WARN: u32 = 3;

#[derive(Default)]
pub(super) struct VanishedBackends {
    /// The time for which an omitted backend stays in use.
    pub(super) hold: Duration,
    /// The listed backends that every answer has omitted since that time.
    missing_since: BTreeMap<String, Instant>,
    /// The backends that were missing for longer than the hold.
    expired: BTreeMap<String, Absences>,
}

struct Absences {
    is_absent: bool,
    returns: u32,
    changed_at: Instant,
}

impl VanishedBackends {
    /// Handles an answer, given its backends and the listed ones that it omits.
    pub(super) fn on_answer(&mut self, present: &BTreeSet<&str>, missing: &[String], now: Instant) {
        let previously_missing = std::mem::take(&mut self.missing_since);
        for name in missing {
            let since = previously_missing.get(name).copied().unwrap_or(now);
            self.missing_since.insert(name.clone(), since);

            let is_hold_over = now - since >= self.hold;
            if is_hold_over {
                let previous = self.expired.get(name);
                let returns = previous.map_or(0, |absences| absences.returns);
                let absences = Absences {
                    is_absent: true,
                    returns,
                    changed_at: now,
                };
                self.expired.insert(name.clone(), absences);
            }
        }

        self.expired
            .retain(|_, absences| now - absences.changed_at < RETURNS_TTL);

        for (name, absences) in &mut self.expired {
            if absences.is_absent && present.contains(name.as_str()) {
                absences.is_absent = false;
                absences.returns += 1;
                absences.changed_at = now;
            }
        }
    }

    /// Whether a backend that the last answer omits must stay in use.
    pub(super) fn is_held(&self, name: &str, now: Instant) -> bool {
        self.missing_since
            .get(name)
            .is_some_and(|since| now - *since < self.hold)
    }

    /// A backend that keeps returning after its hold, if there is one.
    pub(super) fn flapping_backend(&self) -> Option<&str> {
        let mut expired = self.expired.iter();
        let (name, _) = expired.find(|(_, absences)| absences.returns >= RETURNS_TO_WARN)?;
        Some(name)
    }

    /// Begins each hold again, since answers were missed.
    pub(super) fn restart_holds(&mut self) {
        self.missing_since.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock;

    const SECOND: Duration = Duration::from_secs(1);

    /// Gives one answer each second, which has the backend at each `+`. Returns `h` for each second
    /// in which the backend is held, and `!` for each with a warning.
    fn follow(hold: Duration, answers: &str) -> String {
        let mut vanished = VanishedBackends {
            hold,
            ..VanishedBackends::default()
        };
        let mut now = clock::monotonic();
        let mut results = String::new();

        for answer in answers.chars() {
            now += SECOND;
            let is_present = answer == '+';
            if is_present {
                let missing = [];
                vanished.on_answer(&["a"].into(), &missing, now);
            } else {
                let present = BTreeSet::new();
                vanished.on_answer(&present, &["a".into()], now);
            }

            let symbol = match vanished.flapping_backend() {
                Some(_) => '!',
                None if vanished.is_held("a", now) => 'h',
                None => '.',
            };
            results.push(symbol);
        }
        results
    }

    #[test]
    fn a_backend_is_held_from_the_first_answer_that_omits_it() {
        assert_eq!(follow(2 * SECOND, "+--+---"), ".hh.hh.");
        assert_eq!(follow(Duration::ZERO, "+--"), "...");
    }

    #[test]
    fn only_returns_after_the_hold_lead_to_a_warning() {
        assert_eq!(follow(Duration::ZERO, "+-+--++-+"), "........!");
        assert!(!follow(2 * SECOND, "+-+--++-+-+").contains('!'));
    }

    #[test]
    fn the_warning_ends_once_the_backend_has_stayed() {
        let seconds_present = usize::try_from(RETURNS_TTL.as_secs()).unwrap() + 1;
        let answers = format!("-+-+-{}", "+".repeat(seconds_present));

        assert!(follow(Duration::ZERO, &answers).ends_with("!."));
    }
}
