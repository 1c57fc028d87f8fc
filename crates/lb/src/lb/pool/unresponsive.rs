//! Distinguishes an unresponsive backend from a client that disconnects. Both end a request without
//! an answer.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use phalanx_node::util::{clock, sync::lock};
use tokio::time::Instant;

/// The time without an answer after which a backend counts as unresponsive. At a backend with
/// little traffic, a client may drop many requests between two answers.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct AnswerCount {
    answers: AtomicU64,
    /// The earliest request that was dropped after the last answer.
    first_dropped: Mutex<Option<RequestStart>>,
}

#[derive(Clone, Copy)]
pub(super) struct RequestStart {
    pub(super) time: Instant,
    /// The backend's number of answers at that time.
    answers: u64,
}

impl AnswerCount {
    pub(super) fn start(&self) -> RequestStart {
        RequestStart {
            time: clock::monotonic(),
            answers: self.answers.load(Relaxed),
        }
    }

    pub(super) fn on_answer(&self) {
        self.answers.fetch_add(1, Relaxed);
    }

    /// Handles a request that was dropped without an answer. Returns whether that counts against
    /// the backend.
    pub(super) fn on_dropped(&self, start: RequestStart) -> bool {
        let has_answered_since = self.answers.load(Relaxed) != start.answers;
        if has_answered_since {
            return false;
        }

        // Keep the stored request, unless an answer has followed it or this one is earlier.
        let mut first_dropped = lock(&self.first_dropped);
        let earliest = match *first_dropped {
            Some(stored) if stored.answers == start.answers && stored.time <= start.time => stored,
            _ => start,
        };
        *first_dropped = Some(earliest);

        let silent_since = earliest.time;
        clock::monotonic().saturating_duration_since(silent_since) >= UNRESPONSIVE_TIMEOUT
    }
}
