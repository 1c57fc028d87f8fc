//! Remembers how a backend's response bodies have ended, to judge those that break at the others.
//!
//! Sound backends break bodies too: they cut streams at a time limit, or at the caller's deadline.
//! So a broken body counts only if another backend's responses get past that point.

use std::{sync::Mutex, time::Duration};

use phalanx_node::util::{clock, sync::lock};
use tokio::time::Instant;

/// The least difference between two ages that is not chance.
const AGE_TOLERANCE: Duration = Duration::from_millis(100);

/// A whole response adds one to a backend's score, and a broken one takes `BREAK_PENALTY`. So the
/// score stays high while fewer than a quarter break.
const BREAK_PENALTY: u32 = 3;
const SCORE_MAX: u32 = 16;

#[derive(Default)]
pub(super) struct RecentBodies(Mutex<BodyHistory>);

#[derive(Default)]
struct BodyHistory {
    /// The start of the backend's first response.
    serving_since: Option<Instant>,
    /// The start of one open response, which stands for all.
    watched_since: Option<Instant>,
    /// The age of the last response that ended in any way.
    last_age: Duration,
    last_ended_at: Option<Instant>,
    score: u32,
    /// The age of the last whole response, unless one has broken since.
    whole_age: Option<Duration>,
    youngest_break: Option<BodyBreak>,
}

/// The lowest age at which a backend's responses currently break, and when one last did.
#[derive(Clone, Copy)]
struct BodyBreak {
    age: Duration,
    time: Instant,
}

/// An open response, as [`RecentBodies::on_start`] has registered it.
#[derive(Clone, Copy)]
pub(super) struct OpenBody {
    pub(super) started_at: Instant,
    is_watched: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyEnd {
    Whole,
    Broken,
    /// The client has dropped the response.
    Dropped,
}

impl RecentBodies {
    /// Registers a response with a good head. Samples suffice, so this never waits.
    pub(super) fn on_start(&self, started_at: Instant) -> OpenBody {
        let mut is_watched = false;
        if let Ok(mut history) = self.0.try_lock() {
            history.serving_since.get_or_insert(started_at);
            is_watched = history.watched_since.is_none();
            history.watched_since.get_or_insert(started_at);
        }

        OpenBody {
            started_at,
            is_watched,
        }
    }

    pub(super) fn on_end(&self, body: OpenBody, end: BodyEnd) {
        let now = clock::monotonic();
        let age = now.saturating_duration_since(body.started_at);

        let must_be_noted = body.is_watched || end == BodyEnd::Broken;
        let mut history = match self.0.try_lock() {
            Ok(history) => history,
            Err(_) if must_be_noted => lock(&self.0),
            Err(_) => return,
        };

        history.last_age = age;
        history.last_ended_at = Some(now);
        if body.is_watched {
            history.watched_since = None;
        }

        match end {
            BodyEnd::Whole => history.on_whole(age),
            BodyEnd::Broken => history.on_break(BodyBreak { age, time: now }, body.started_at),
            BodyEnd::Dropped => {}
        }
    }

    /// Whether the backend's responses get past the age at which another backend's has broken.
    pub(super) fn get_past(&self, age: Duration) -> bool {
        let history = lock(&self.0);
        if history.whole_age.is_some_and(|whole| reaches(whole, age)) {
            return true;
        }

        // Shorter responses say nothing about a time limit, until it would have shown here too.
        let needed_age = clearly_longer(age);
        let has_lasted = |since: Instant| since.elapsed() >= needed_age;
        if history.score >= SCORE_MAX / 2 && history.serving_since.is_some_and(has_lasted) {
            return true;
        }

        let similar_break = history.youngest_break.filter(|last| last.age < needed_age);
        let unbroken_since = similar_break.map_or(history.serving_since, |last| Some(last.time));

        let watched_age = history.watched_since.map(|since| since.elapsed());
        let longest_age = history.last_age.max(watched_age.unwrap_or_default());
        let has_example = history.whole_age.is_some() || longest_age > age + AGE_TOLERANCE;
        has_example && unbroken_since.is_some_and(has_lasted)
    }

    /// Whether the backend has had no response that could show what happens at this age.
    pub(super) fn is_idle(&self, age: Duration) -> bool {
        let history = lock(&self.0);
        let is_long_ago = |time: Instant| time.elapsed() >= clearly_longer(age);
        history.watched_since.is_none() && history.last_ended_at.is_none_or(is_long_ago)
    }
}

impl BodyHistory {
    fn on_whole(&mut self, age: Duration) {
        self.whole_age = Some(age);
        self.score = SCORE_MAX.min(self.score + 1);
    }

    fn on_break(&mut self, new: BodyBreak, started_at: Instant) {
        self.score = self.score.saturating_sub(BREAK_PENALTY);

        // The previous response has reached this age, so no time limit has caused the break.
        let whole_age = self.whole_age.take();
        if whole_age.is_some_and(|whole| reaches(whole, new.age)) {
            return;
        }

        // A response that began after the last young break shows that those have ceased.
        match &mut self.youngest_break {
            Some(youngest) if youngest.time > started_at => {
                if reaches(youngest.age, new.age) {
                    youngest.age = youngest.age.min(new.age);
                    youngest.time = new.time;
                }
            }
            outdated => *outdated = Some(new),
        }
    }
}

fn clearly_longer(age: Duration) -> Duration {
    age + age / 2 + AGE_TOLERANCE
}

/// Whether `age` is about as long as `other`, or longer.
fn reaches(age: Duration, other: Duration) -> bool {
    other < clearly_longer(age)
}
