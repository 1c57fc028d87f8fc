//! Counts a backend's errors in a row at this node. After too many, pools set it aside, and give it
//! only trial requests.
//!
//! Nothing of this is shared, so a client that provokes errors cannot affect another balancer.

#[cfg(feature = "tower")]
mod broken_bodies;

use std::sync::Mutex;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use tokio::time::Instant;

#[cfg(feature = "tower")]
use self::broken_bodies::BodyErrors;
use crate::util::{clock, sync::lock};

/// The errors in a row that set a backend aside. Envoy's outlier detection has the same default.
const ERRORS_MAX: u32 = 5;
/// The further errors, while the other backends succeed, that prove a fault of the backend.
const LONE_ERRORS_MAX: u32 = 5;
/// The minimum time for that proof if requests have keys. With keys, a visitor can send errors to
/// one backend and successes to another, so other visitors need time to reach the first.
const KEYED_PROOF_TIME: Duration = Duration::from_secs(1);
/// Stands for the errors of a peer, which has opened the backend's circuit.
const DOUBTED: u32 = u32::MAX;
/// The pool's requests between two trials, which leaves a failing backend half a percent of them.
const REQUESTS_PER_TRIAL: u64 = 200;
/// The least pause after a trial doubles between these. The first trial has none, so that a brief
/// fault ends soon.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The longest time between two trials, however few the requests.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// How long a peer's circuit keeps a backend from its first trial.
const DOUBT: Duration = Duration::from_secs(1);
/// The least time between two warnings about one backend, since visitors can provoke them.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Counts how often any backend was set aside or has returned. A backend does not know its pools,
/// so they compare this.
static REVISION: AtomicU64 = AtomicU64::new(0);

pub(super) fn revision() -> u64 {
    REVISION.load(Acquire)
}

/// The party that may have caused an error.
#[derive(Clone, Copy)]
pub(super) enum Blame {
    /// No connection could be made.
    Backend,
    /// The request may have provoked the error. This is the hash of its key.
    Request(Option<u64>),
}

#[derive(Default)]
pub(super) struct Streak {
    errors: AtomicU32,
    /// Boxed, since a pick reads only `errors` of a backend that works.
    details: Box<StreakDetails>,
}

#[derive(Default)]
struct StreakDetails {
    /// See [`Streak::rank`].
    rank: AtomicU64,
    /// The key of all requests that have failed, or else 0.
    sole_key: AtomicU64,
    /// See [`Streak::is_proven`].
    is_proven: AtomicBool,
    lone_errors: Mutex<Option<LoneErrors>>,
    trial: Mutex<Option<NextTrial>>,
    warned: Mutex<Option<Instant>>,
    #[cfg(feature = "tower")]
    body_errors: Mutex<BodyErrors>,
}

/// The errors that a failing backend has made while the other backends succeeded.
struct LoneErrors {
    count: u32,
    first_at: Instant,
}

struct NextTrial {
    since: Instant,
    pause: Duration,
    /// The pool's requests that must still pass the backend by.
    requests: u64,
}

impl Streak {
    pub(super) fn errors(&self) -> u32 {
        self.errors.load(Relaxed)
    }

    /// Whether the last request has failed.
    pub(super) fn has_erred(&self) -> bool {
        self.errors() > 0
    }

    /// Whether the errors are too many. A pool may have to use the backend all the same.
    pub(super) fn is_failing(&self) -> bool {
        self.errors() >= ERRORS_MAX
    }

    /// Like `is_failing`, but the errors of a single key count only for that key.
    pub(super) fn is_failing_for(&self, key: Option<u64>) -> bool {
        self.is_failing() && [0, key.unwrap_or(0)].contains(&self.details.sole_key.load(Relaxed))
    }

    /// Orders failing backends by when they began to fail. It is 0 if no request can have provoked
    /// that.
    pub(super) fn rank(&self) -> u64 {
        self.details.rank.load(Relaxed)
    }

    /// Whether a failing backend has gone on failing while the others succeeded. A request that
    /// provokes errors would have failed those too.
    pub(super) fn is_proven(&self) -> bool {
        self.details.is_proven.load(Relaxed)
    }

    /// Counts a further error of a failing backend, at a time when the others succeed.
    pub(super) fn note_lone_error(&self, origin: Blame) {
        let now = clock::monotonic();
        let mut errors = lock(&self.details.lone_errors);
        let errors = errors.get_or_insert(LoneErrors {
            count: 0,
            first_at: now,
        });
        errors.count = errors.count.saturating_add(1);

        let has_key = matches!(origin, Blame::Request(Some(_)));
        let has_waited = !has_key || now >= errors.first_at + KEYED_PROOF_TIME;
        if errors.count >= LONE_ERRORS_MAX && has_waited && !self.is_proven() {
            self.details.is_proven.store(true, Relaxed);
            REVISION.fetch_add(1, Release);
        }
    }

    /// Returns whether that ends the backend's time aside.
    pub(super) fn note_success(&self) -> bool {
        // Only a change writes, so that cores keep sharing the cache line.
        self.has_erred() && self.lower_to(0)
    }

    /// Returns whether that error was one too many.
    pub(super) fn note_error(&self, origin: Blame) -> bool {
        let one_more = |errors: u32| Some(errors.saturating_add(1).min(ERRORS_MAX));
        let (Ok(before) | Err(before)) = self.errors.fetch_update(Relaxed, Relaxed, one_more);
        let has_other_key = self.note_key(origin, before == 0);
        if before < ERRORS_MAX - 1 {
            return false;
        }
        let is_one_too_many = before == ERRORS_MAX - 1;
        if is_one_too_many {
            self.plan_trial(Duration::ZERO, REQUESTS_PER_TRIAL);
        }
        let rank = match origin {
            Blame::Backend => 0,
            Blame::Request(_) if is_one_too_many => REVISION.fetch_add(1, Release) + 1,
            Blame::Request(_) => self.rank(),
        };
        if is_one_too_many || has_other_key || rank != self.rank() {
            self.set_rank(rank);
        }
        is_one_too_many
    }

    /// Returns whether the errors are no longer those of a single key.
    fn note_key(&self, origin: Blame, is_first: bool) -> bool {
        let key = if let Blame::Request(Some(key)) = origin {
            key
        } else {
            0
        };
        let sole_key = &self.details.sole_key;
        if is_first {
            sole_key.store(key, Relaxed);
        }
        let is_other = ![0, key].contains(&sole_key.load(Relaxed));
        if is_other {
            sole_key.store(0, Relaxed);
        }
        is_other
    }

    /// Returns whether a warning is due, and notes it.
    pub(super) fn take_warning(&self) -> bool {
        let now = clock::monotonic();
        let mut warned_at = lock(&self.details.warned);
        let is_due = warned_at
            .is_none_or(|warned| now.saturating_duration_since(warned) >= WARNING_INTERVAL);
        if is_due {
            *warned_at = Some(now);
        }
        is_due
    }

    /// Sets the backend aside for a peer's failures, until a request of this node succeeds.
    pub(super) fn doubt(&self) {
        if !self.is_failing_for(None) {
            self.plan_trial(DOUBT, 0);
            self.errors.store(DOUBTED, Relaxed);
            self.note_key(Blame::Backend, true);
            self.set_rank(0);
        }
    }

    /// Undoes `doubt`, unless a trial has failed.
    pub(super) fn end_doubt(&self) {
        if self.errors() == DOUBTED {
            self.lower_to(0);
        }
    }

    /// Uses the backend again until its next error, because it may have been repaired. Returns
    /// whether it was failing.
    pub(super) fn pardon(&self) -> bool {
        self.is_failing() && self.lower_to(ERRORS_MAX - 1)
    }

    /// Counts a draw of the backend, which stands for that many of the pool's requests. Returns
    /// whether it is a trial.
    pub(super) fn take_trial(&self, requests: u64) -> bool {
        #[cfg(feature = "tower")]
        if self.has_lasting_response() {
            self.note_success();
            return true;
        }

        let Ok(mut trial) = self.details.trial.try_lock() else {
            return false;
        };
        let Some(trial) = &mut *trial else {
            return false;
        };
        trial.requests = trial.requests.saturating_sub(requests);
        let now = clock::monotonic();
        let wait = if trial.requests == 0 {
            trial.pause
        } else {
            WAIT_MAX
        };
        if now.saturating_duration_since(trial.since) < wait {
            return false;
        }
        let pause = (trial.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        *trial = NextTrial {
            since: now,
            pause,
            requests: REQUESTS_PER_TRIAL,
        };
        true
    }

    /// Ends the pause before the next trial. When all backends fail, the fault may be none of
    /// theirs, and the first to recover must not have all requests for long.
    pub(super) fn hurry(&self) {
        if let Some(trial) = &mut *lock(&self.details.trial) {
            trial.pause = Duration::ZERO;
        }
    }

    fn plan_trial(&self, delay: Duration, requests: u64) {
        *lock(&self.details.trial) = Some(NextTrial {
            since: clock::monotonic(),
            pause: delay,
            requests,
        });
    }

    fn set_rank(&self, rank: u64) {
        self.details.rank.store(rank, Relaxed);
        REVISION.fetch_add(1, Release);
    }

    /// Returns whether the backend was failing.
    fn lower_to(&self, errors: u32) -> bool {
        let was_failing = self.errors.fetch_min(errors, Relaxed) >= ERRORS_MAX;
        #[cfg(feature = "tower")]
        if errors == 0 {
            lock(&self.details.body_errors).on_success();
        }

        if was_failing {
            lock(&self.details.lone_errors).take();
            self.details.is_proven.store(false, Relaxed);
            REVISION.fetch_add(1, Release);
        }
        was_failing
    }
}
