//! Counts a backend's errors in a row at this node. After too many, pools set it aside, and give it only trial requests.
//!
//! Nothing of this is shared, so a client that provokes errors cannot affect another balancer.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

use crate::util::{clock, sync::lock};

/// The errors in a row that set a backend aside. Envoy's outlier detection has the same default.
const ERRORS_MAX: u32 = 5;
/// Stands for the errors of a peer, which has opened the backend's circuit.
const DOUBTED: u32 = u32::MAX;
/// The pool's requests between two trials, which leaves a failing backend half a percent of them.
const REQUESTS_PER_TRIAL: u64 = 200;
/// The least pause after a trial doubles between these. The first trial has none, so that a brief fault ends soon.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The longest time between two trials, however few the requests.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// How long a peer's circuit keeps a backend from its first trial.
const DOUBT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Streak {
    errors: AtomicU32,
    /// Boxed, since a pick reads only `errors` of a backend that works.
    trial: Box<Mutex<Option<NextTrial>>>,
}

struct NextTrial {
    since: Instant,
    pause: Duration,
    /// The pool's requests that must still pass the backend by.
    requests: u64,
}

impl Streak {
    /// Whether the last request has failed.
    pub(super) fn has_erred(&self) -> bool {
        self.errors.load(Relaxed) > 0
    }

    pub(super) fn is_set_aside(&self) -> bool {
        self.errors.load(Relaxed) >= ERRORS_MAX
    }

    /// Returns whether that ends the backend's time aside.
    pub(super) fn note_success(&self) -> bool {
        // Only a change writes, so that cores keep sharing the cache line.
        self.has_erred() && self.errors.swap(0, Relaxed) >= ERRORS_MAX
    }

    /// Returns whether that sets the backend aside.
    pub(super) fn note_error(&self) -> bool {
        let one_more = |errors: u32| Some(errors.saturating_add(1).min(ERRORS_MAX));
        let is_one_too_many = self.errors.fetch_update(Relaxed, Relaxed, one_more) == Ok(ERRORS_MAX - 1);
        if is_one_too_many {
            self.plan_trial(Duration::ZERO, REQUESTS_PER_TRIAL);
        }
        is_one_too_many
    }

    /// Sets the backend aside for a peer's failures, until a request of this node succeeds.
    pub(super) fn doubt(&self) {
        if !self.is_set_aside() {
            self.plan_trial(DOUBT, 0);
            self.errors.store(DOUBTED, Relaxed);
        }
    }

    /// Undoes `doubt`, unless a trial has failed.
    pub(super) fn end_doubt(&self) {
        let _ = self.errors.compare_exchange(DOUBTED, 0, Relaxed, Relaxed);
    }

    /// Uses the backend again until its next error, because it may have been repaired.
    pub(super) fn pardon(&self) {
        self.errors.fetch_min(ERRORS_MAX - 1, Relaxed);
    }

    /// Ends the pause before the next trial. When all backends fail, the fault may be none of theirs, and the first to
    /// recover must not have all requests for long.
    pub(super) fn hurry(&self) {
        if let Some(trial) = &mut *lock(&self.trial) {
            trial.pause = Duration::ZERO;
        }
    }

    /// Counts a draw of the backend, which stands for that many of the pool's requests. Returns whether it is a trial.
    pub(super) fn take_trial(&self, requests: u64) -> bool {
        let Ok(mut trial) = self.trial.try_lock() else { return false };
        let Some(trial) = &mut *trial else { return false };
        trial.requests = trial.requests.saturating_sub(requests);
        let now = clock::monotonic();
        let wait = if trial.requests == 0 { trial.pause } else { WAIT_MAX };
        if now.saturating_duration_since(trial.since) < wait {
            return false;
        }
        let pause = (trial.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        *trial = NextTrial { since: now, pause, requests: REQUESTS_PER_TRIAL };
        true
    }

    fn plan_trial(&self, pause: Duration, requests: u64) {
        *lock(&self.trial) = Some(NextTrial { since: clock::monotonic(), pause, requests });
    }
}
