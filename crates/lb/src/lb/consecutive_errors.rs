//! Counts a backend's consecutive errors at this node. After too many, pools eject the backend (the
//! manual says "set aside"), and send it only trial requests: occasional requests that test whether
//! it has recovered.
//!
//! None of this state is shared, so a client that provokes errors cannot affect another balancer.

#[cfg(feature = "tower")]
mod broken_bodies;

use std::sync::Mutex;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use phalanx_node::util::{clock, sync::lock};
use tokio::time::Instant;

#[cfg(feature = "tower")]
use self::broken_bodies::BodyErrors;

/// The number of consecutive errors that eject a backend. Envoy's outlier detection has the same
/// default.
const CONSECUTIVE_ERRORS_MAX: u32 = 5;
/// The number of further errors, while the other backends succeed, that prove the backend faulty.
const ATTRIBUTED_ERRORS_MAX: u32 = 5;
/// The minimum time for that proof if requests have keys. With keys, a client can send errors to
/// one backend and successes to another, so other clients need time to reach the first.
const KEYED_ATTRIBUTION_DELAY: Duration = Duration::from_secs(1);
/// The error count that represents a peer's errors, which have opened the backend's circuit.
const PEER_CIRCUIT_MARKER: u32 = u32::MAX;
/// The number of the pool's requests between two trials. A failing backend thus gets half a percent
/// of them.
const REQUESTS_PER_TRIAL: u64 = 200;
/// The delay after a trial doubles between these bounds. The first trial has no delay, so that a
/// backend returns soon after a short failure.
const TRIAL_DELAY_MIN: Duration = Duration::from_millis(250);
const TRIAL_DELAY_MAX: Duration = Duration::from_secs(8);
/// The maximum time between two trials, however few the requests.
const TRIAL_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// The delay before the first trial of a backend whose circuit a peer has opened.
const PEER_CIRCUIT_TRIAL_DELAY: Duration = Duration::from_secs(1);
/// The minimum time between two warnings about one backend, since clients can provoke them.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The value of `sole_key` if the failed requests have different keys, or none.
const NO_SOLE_KEY: u64 = 0;
/// The rank of a backend whose errors no request can have provoked.
pub(super) const UNPROVOKED_RANK: u64 = 0;

/// Counts how often any backend was ejected or has returned. A backend does not know its pools, so
/// they detect changes by this counter.
static REVISION: AtomicU64 = AtomicU64::new(0);

pub(super) fn revision() -> u64 {
    REVISION.load(Acquire)
}

/// Advances the revision, and returns it as a rank. The revision only grows, so it orders the
/// backends by when they reached the limit.
fn take_next_rank() -> u64 {
    let previous_revision = REVISION.fetch_add(1, Release);
    previous_revision + 1
}

/// The party that may have caused an error.
#[derive(Clone, Copy)]
pub(super) enum ErrorOrigin {
    /// No connection could be made.
    Backend,
    /// The request may have provoked the error. The field is the hash of its key.
    Request(Option<u64>),
}

#[derive(Default)]
pub(super) struct ConsecutiveErrors {
    errors: AtomicU32,
    /// Boxed, since a pick reads only `errors` of a backend that works.
    details: Box<ErrorDetails>,
}

#[derive(Default)]
struct ErrorDetails {
    /// See [`ConsecutiveErrors::rank`].
    rank: AtomicU64,
    /// The key that all failed requests have in common, or else `NO_SOLE_KEY`.
    sole_key: AtomicU64,
    /// See [`ConsecutiveErrors::is_proven_faulty`].
    is_proven_faulty: AtomicBool,
    attributed_errors: Mutex<Option<AttributedErrors>>,
    trial: Mutex<Option<NextTrial>>,
    warned_at: Mutex<Option<Instant>>,
    #[cfg(feature = "tower")]
    body_errors: Mutex<BodyErrors>,
}

/// The errors that a failing backend has had while the other backends succeeded.
struct AttributedErrors {
    count: u32,
    first_at: Instant,
}

struct NextTrial {
    scheduled_at: Instant,
    delay: Duration,
    /// The number of the pool's requests that must still go to other backends.
    remaining_requests: u64,
}

impl ConsecutiveErrors {
    pub(super) fn errors(&self) -> u32 {
        self.errors.load(Relaxed)
    }

    /// Whether the last request has failed.
    pub(super) fn has_errors(&self) -> bool {
        self.errors() > 0
    }

    /// Whether the backend has too many errors. A pool may have to use it nevertheless.
    pub(super) fn is_failing(&self) -> bool {
        self.errors() >= CONSECUTIVE_ERRORS_MAX
    }

    /// Whether the backend has too many errors for a request with `key`. If all errors came from a
    /// single key, they count only for that key.
    pub(super) fn is_failing_for(&self, key: Option<u64>) -> bool {
        if !self.is_failing() {
            return false;
        }

        let sole_key = self.details.sole_key.load(Relaxed);
        sole_key == NO_SOLE_KEY || Some(sole_key) == key
    }

    /// Orders failing backends by when they began to fail. The rank is `UNPROVOKED_RANK` if no
    /// request can have provoked the errors.
    pub(super) fn rank(&self) -> u64 {
        self.details.rank.load(Relaxed)
    }

    /// Whether a failing backend has continued to fail while the others succeeded. A request that
    /// provokes errors would have failed those too.
    pub(super) fn is_proven_faulty(&self) -> bool {
        self.details.is_proven_faulty.load(Relaxed)
    }

    /// Counts a further error of a failing backend, at a time when the others succeed.
    pub(super) fn on_attributed_error(&self, origin: ErrorOrigin) {
        let now = clock::monotonic();
        let mut errors = lock(&self.details.attributed_errors);
        let errors = errors.get_or_insert(AttributedErrors {
            count: 0,
            first_at: now,
        });
        errors.count = errors.count.saturating_add(1);

        let has_key = matches!(origin, ErrorOrigin::Request(Some(_)));
        let has_waited = !has_key || now >= errors.first_at + KEYED_ATTRIBUTION_DELAY;
        let has_proof = errors.count >= ATTRIBUTED_ERRORS_MAX && has_waited;
        if has_proof && !self.is_proven_faulty() {
            self.details.is_proven_faulty.store(true, Relaxed);
            REVISION.fetch_add(1, Release);
        }
    }

    /// Handles a success. Returns whether it ends the backend's ejection.
    pub(super) fn on_success(&self) -> bool {
        // Write only on a change, so that cores keep sharing the cache line.
        if !self.has_errors() {
            return false;
        }

        self.lower_to(0)
    }

    /// Handles an error. Returns whether the backend has reached the limit with it.
    pub(super) fn on_error(&self, origin: ErrorOrigin) -> bool {
        let previous_errors = self.increment_errors();
        let is_first_error = previous_errors == 0;
        let has_other_key = self.track_key(origin, is_first_error);

        let errors_before_limit = CONSECUTIVE_ERRORS_MAX - 1;
        if previous_errors < errors_before_limit {
            return false;
        }

        let reaches_limit = previous_errors == errors_before_limit;
        if reaches_limit {
            self.schedule_trial(Duration::ZERO, REQUESTS_PER_TRIAL);
        }

        let rank = match origin {
            ErrorOrigin::Backend => UNPROVOKED_RANK,
            ErrorOrigin::Request(_) if reaches_limit => take_next_rank(),
            ErrorOrigin::Request(_) => self.rank(),
        };

        // Setting the rank makes the pools recount, which a second key requires too.
        let needs_recount = reaches_limit || has_other_key;
        if needs_recount || rank != self.rank() {
            self.set_rank(rank);
        }

        reaches_limit
    }

    /// Adds one error, up to the limit. Returns the previous count.
    fn increment_errors(&self) -> u32 {
        let increment = |errors: u32| Some(errors.saturating_add(1).min(CONSECUTIVE_ERRORS_MAX));
        let update = self.errors.try_update(Relaxed, Relaxed, increment);

        // `increment` never refuses, and both variants hold the previous count.
        let (Ok(previous_errors) | Err(previous_errors)) = update;
        previous_errors
    }

    /// Tracks the key of a failed request. Returns whether the errors are no longer those of a
    /// single key.
    fn track_key(&self, origin: ErrorOrigin, is_first: bool) -> bool {
        let key = match origin {
            ErrorOrigin::Request(Some(key)) => key,
            ErrorOrigin::Request(None) | ErrorOrigin::Backend => NO_SOLE_KEY,
        };

        let sole_key = &self.details.sole_key;
        if is_first {
            sole_key.store(key, Relaxed);
        }

        let stored_key = sole_key.load(Relaxed);
        let is_other_key = stored_key != NO_SOLE_KEY && stored_key != key;
        if is_other_key {
            sole_key.store(NO_SOLE_KEY, Relaxed);
        }
        is_other_key
    }

    /// Returns whether a warning is due, and if so restarts the interval.
    pub(super) fn take_warning(&self) -> bool {
        let now = clock::monotonic();
        let mut warned_at = lock(&self.details.warned_at);

        let elapsed = warned_at.map(|time| now.saturating_duration_since(time));
        let is_due = elapsed.is_none_or(|elapsed| elapsed >= WARNING_INTERVAL);
        if is_due {
            *warned_at = Some(now);
        }
        is_due
    }

    /// Ejects the backend for a peer's failures, until a request of this node succeeds.
    pub(super) fn on_peer_circuit_open(&self) {
        if self.is_failing_for(None) {
            return;
        }

        let requests_before_trial = 0;
        self.schedule_trial(PEER_CIRCUIT_TRIAL_DELAY, requests_before_trial);
        self.errors.store(PEER_CIRCUIT_MARKER, Relaxed);

        let is_first_error = true;
        self.track_key(ErrorOrigin::Backend, is_first_error);
        self.set_rank(UNPROVOKED_RANK);
    }

    /// Undoes `on_peer_circuit_open`, unless a trial has failed.
    pub(super) fn clear_peer_circuit(&self) {
        if self.errors() == PEER_CIRCUIT_MARKER {
            self.lower_to(0);
        }
    }

    /// Uses the backend again until its next error, because it may have been repaired. Returns
    /// whether it was failing.
    pub(super) fn readmit(&self) -> bool {
        if !self.is_failing() {
            return false;
        }

        self.lower_to(CONSECUTIVE_ERRORS_MAX - 1)
    }

    /// Counts one selection of the backend by a pool, which represents `requests` of the pool's
    /// requests. Returns whether the backend gets a trial request.
    pub(super) fn take_trial(&self, requests: u64) -> bool {
        #[cfg(feature = "tower")]
        if self.has_long_lived_response() {
            self.on_success();
            return true;
        }

        let Ok(mut trial) = self.details.trial.try_lock() else {
            return false;
        };
        let Some(trial) = &mut *trial else {
            return false;
        };

        trial.remaining_requests = trial.remaining_requests.saturating_sub(requests);

        let now = clock::monotonic();
        let required_delay = if trial.remaining_requests == 0 {
            trial.delay
        } else {
            TRIAL_INTERVAL_MAX
        };
        if now.saturating_duration_since(trial.scheduled_at) < required_delay {
            return false;
        }

        let delay = (trial.delay * 2).clamp(TRIAL_DELAY_MIN, TRIAL_DELAY_MAX);
        *trial = NextTrial {
            scheduled_at: now,
            delay,
            remaining_requests: REQUESTS_PER_TRIAL,
        };
        true
    }

    /// Ends the delay before the next trial. When all backends fail, the cause may lie elsewhere,
    /// and the first to recover must not get all requests for long.
    pub(super) fn clear_trial_delay(&self) {
        if let Some(trial) = &mut *lock(&self.details.trial) {
            trial.delay = Duration::ZERO;
        }
    }

    fn schedule_trial(&self, delay: Duration, requests: u64) {
        *lock(&self.details.trial) = Some(NextTrial {
            scheduled_at: clock::monotonic(),
            delay,
            remaining_requests: requests,
        });
    }

    fn set_rank(&self, rank: u64) {
        self.details.rank.store(rank, Relaxed);
        REVISION.fetch_add(1, Release);
    }

    /// Lowers the error count to at most `errors`. Returns whether the backend was failing.
    fn lower_to(&self, errors: u32) -> bool {
        let previous_errors = self.errors.fetch_min(errors, Relaxed);
        let was_failing = previous_errors >= CONSECUTIVE_ERRORS_MAX;

        #[cfg(feature = "tower")]
        if errors == 0 {
            lock(&self.details.body_errors).on_success();
        }

        if was_failing {
            *lock(&self.details.attributed_errors) = None;
            self.details.is_proven_faulty.store(false, Relaxed);
            REVISION.fetch_add(1, Release);
        }
        was_failing
    }
}
