//! Recognises answers that are samples of a source's backends. Does no I/O.
//!
//! Samples all have one size, omit each backend at times, and bring the omitted ones back. Restarts
//! and scaling change the size of the answer, so an ordinary source never shows this.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

/// A deploy and its rollback make a backend return twice.
const RETURNS_MIN: u32 = 3;
/// A backend is gone once it has missed this many of its turns. Random samples do that to a live
/// backend less than once in three million times.
const MISSED_TURNS_MAX: usize = 15;
/// The samples have ended if the answer stays the same for this many times as long as usual.
const PAUSE_FACTOR: u32 = 5;
/// They have also ended after this time.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// A series of answers of one size. Only those that differ from the one before count, since a cache
/// may repeat an answer.
pub(super) struct Samples {
    size: usize,
    changes: u32,
    started_at: Instant,
    changed_at: Instant,
    backends: BTreeMap<String, Sightings>,
    is_proven: bool,
}

#[derive(Default)]
struct Sightings {
    /// The number of answers since the last one that had the backend.
    missed_answers: usize,
    returns: u32,
}

impl Samples {
    pub(super) fn new(answer: &BTreeSet<&str>, now: Instant) -> Self {
        let backends = answer
            .iter()
            .map(|name| ((*name).into(), Sightings::default()));
        Self {
            size: answer.len(),
            changes: 0,
            started_at: now,
            changed_at: now,
            backends: backends.collect(),
            is_proven: false,
        }
    }

    pub(super) fn is_continued_by(&self, answer: &BTreeSet<&str>, now: Instant) -> bool {
        let mut pause_max = PAUSE_MAX;
        if self.is_proven {
            let usual_pause = (self.changed_at - self.started_at) / self.changes;
            pause_max = pause_max.min(usual_pause * PAUSE_FACTOR);
        }

        answer.len() == self.size && now - self.changed_at <= pause_max
    }

    pub(super) fn add(&mut self, answer: &BTreeSet<&str>, now: Instant) {
        if answer.iter().all(|name| self.was_in_last_answer(name)) {
            return;
        }
        self.changes = self.changes.saturating_add(1);
        self.changed_at = now;

        for (name, sightings) in &mut self.backends {
            if !answer.contains(name.as_str()) {
                sightings.missed_answers += 1;
            } else if sightings.missed_answers > 0 {
                sightings.missed_answers = 0;
                sightings.returns = sightings.returns.saturating_add(1);
            }
        }
        for name in answer {
            self.backends.entry((*name).into()).or_default();
        }

        // Only a backend that has returned counts, so that new names cannot lengthen a turn for
        // ever.
        let returned = self
            .backends
            .values()
            .filter(|sightings| sightings.returns > 0);
        let answers_per_turn = returned.count().div_ceil(self.size).max(1);
        let missed_max = MISSED_TURNS_MAX * answers_per_turn;
        self.backends
            .retain(|_, sightings| sightings.missed_answers <= missed_max);

        let returns = || answer.iter().map(|name| self.backends[*name].returns);
        let have_all_returned = returns().all(|count| count > 0);
        self.is_proven |= have_all_returned && returns().any(|count| count >= RETURNS_MIN);
    }

    /// Whether the answers are samples, and may have omitted this backend by chance.
    pub(super) fn holds(&self, name: &str) -> bool {
        self.is_proven && self.backends.contains_key(name)
    }

    fn was_in_last_answer(&self, name: &str) -> bool {
        let sightings = self.backends.get(name);
        sightings.is_some_and(|sightings| sightings.missed_answers == 0)
    }
}
