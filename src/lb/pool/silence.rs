//! Tells a backend that answers nobody from a visitor who leaves. Both end a request without an
//! answer.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

use crate::util::{clock, sync::lock};

/// How long a backend must have been silent. At a quiet one, a visitor may drop many requests
/// between two answers.
const SILENCE_MIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct AnswerCount {
    answers: AtomicU64,
    /// The earliest request that was dropped after the last answer.
    first_dropped: Mutex<Option<RequestStart>>,
}

#[derive(Clone, Copy)]
pub(super) struct RequestStart {
    pub(super) time: Instant,
    answers: u64,
}

impl AnswerCount {
    pub(super) fn start(&self) -> RequestStart {
        RequestStart {
            time: clock::monotonic(),
            answers: self.answers.load(Relaxed),
        }
    }

    pub(super) fn note_answer(&self) {
        self.answers.fetch_add(1, Relaxed);
    }

    /// Notes a request that has got no answer. Returns whether that counts against the backend.
    pub(super) fn note_dropped(&self, start: RequestStart) -> bool {
        if self.answers.load(Relaxed) != start.answers {
            return false;
        }
        let mut first = lock(&self.first_dropped);
        first.take_if(|first| first.answers != start.answers || first.time > start.time);
        let since = first.get_or_insert(start).time;
        clock::monotonic().saturating_duration_since(since) >= SILENCE_MIN
    }
}
