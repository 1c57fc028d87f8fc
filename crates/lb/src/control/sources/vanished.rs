//! Tracks the backends that a source's answers omit. Does no I/O.
//!
//! Some name servers answer with another sample of the backends each time. An omitted backend
//! therefore stays in use for the configured time, the *hold*, or while the answers show that they
//! are samples.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use super::samples::Samples;

#[derive(Default)]
pub(super) struct VanishedBackends {
    /// The time for which an omitted backend stays in use.
    pub(super) hold: Duration,
    /// The listed backends that every answer has omitted since that time.
    missing_since: BTreeMap<String, Instant>,
    samples: Option<Samples>,
}

impl VanishedBackends {
    /// Handles an answer, given its backends and the listed ones that it omits.
    pub(super) fn on_answer(&mut self, present: &BTreeSet<&str>, missing: &[String], now: Instant) {
        let previously_missing = std::mem::take(&mut self.missing_since);
        for name in missing {
            let since = previously_missing.get(name).copied().unwrap_or(now);
            self.missing_since.insert(name.clone(), since);
        }

        match &mut self.samples {
            Some(samples) if samples.is_continued_by(present, now) => samples.add(present, now),
            _ => self.samples = Some(Samples::new(present, now)),
        }
    }

    /// Whether a backend that the last answer omits must stay in use.
    pub(super) fn is_held(&self, name: &str, now: Instant) -> bool {
        let since = self.missing_since.get(name);
        let is_in_hold = since.is_some_and(|since| now - *since < self.hold);
        is_in_hold
            || self
                .samples
                .as_ref()
                .is_some_and(|samples| samples.holds(name))
    }

    /// Begins each hold again, since answers were missed.
    pub(super) fn restart_holds(&mut self) {
        self.missing_since.clear();
        self.samples = None;
    }
}

#[cfg(test)]
mod tests {
    use phalanx_node::util::clock;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

    /// Gives one answer each second, with a letter for each of its backends. Returns the backends
    /// that are in use after each.
    fn follow(hold: Duration, answers: &str) -> Vec<String> {
        let mut vanished = VanishedBackends {
            hold,
            ..VanishedBackends::default()
        };
        let mut now = clock::monotonic();
        let mut listed = BTreeSet::new();
        let mut results = Vec::new();

        for answer in answers.split_whitespace() {
            now += SECOND;
            let present: BTreeSet<_> = NAMES
                .into_iter()
                .filter(|name| answer.contains(name))
                .collect();
            let missing: Vec<_> = listed
                .difference(&present)
                .map(ToString::to_string)
                .collect();
            vanished.on_answer(&present, &missing, now);

            listed.retain(|name| vanished.is_held(name, now));
            listed.extend(present);
            results.push(listed.iter().copied().collect());
        }
        results
    }

    fn in_use_after(answers: &str) -> String {
        follow(Duration::ZERO, answers).pop().unwrap_or_default()
    }

    #[test]
    fn a_backend_is_held_from_the_first_answer_that_omits_it() {
        let in_use = follow(2 * SECOND, "a - - a - - -");
        assert_eq!(in_use, ["a", "a", "a", "a", "a", "a", ""]);
    }

    #[test]
    fn the_backends_of_samples_stay_until_they_are_overdue() {
        let samples = "ab cd ac bd ad bc ".repeat(3);
        assert_eq!(in_use_after(&samples), "abcd");

        let without_d = |rounds| samples.clone() + &"ab bc ac ".repeat(rounds);
        assert_eq!(in_use_after(&without_d(5)), "abcd");
        assert_eq!(in_use_after(&without_d(11)), "abc");
    }

    #[test]
    fn an_answer_that_shrinks_or_stays_the_same_ends_the_samples() {
        let samples = "ab cd ac bd ad bc ".repeat(3);

        assert_eq!(in_use_after(&format!("{samples} a")), "a");
        assert_eq!(in_use_after(&(samples + &"ab ".repeat(7))), "ab");
    }

    #[test]
    fn an_ordinary_source_is_followed_at_once() {
        for answers in [
            "abc bc ".repeat(9),            // a backend crashes again and again
            "abc bc ac ab ".repeat(9),      // rolling restarts
            "abc abd ".repeat(9),           // two backends take turns beside others
            "ab cd ab cd ab cd".to_owned(), // deploys and rollbacks
            "ab bc cd de ef".to_owned(),    // new backends replace the old
        ] {
            assert_eq!(follow(Duration::ZERO, &answers).join(" "), answers.trim());
        }
    }
}
