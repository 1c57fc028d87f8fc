//! Waits for conditions in real time. A wait that passes its limit fails the test.

use std::time::{Duration, Instant};

/// The time limit of every wait. It is generous, because a dozen processes may share a busy
/// processor.
pub(crate) const LIMIT: Duration = Duration::from_secs(120);
/// The longest pause after a look that took long.
const REST_MAX: Duration = Duration::from_millis(250);

/// Waits until the condition holds.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = Wait::begin();
    loop {
        let look = Instant::now();
        if condition() {
            return;
        }
        // Eight tests whose looks start processes would otherwise keep two cores busy.
        let rest = (look.elapsed() * 4).min(wait.elapsed() / 8).min(REST_MAX);
        tokio::time::sleep(wait.next_pause(what).max(rest)).await;
    }
}

/// The clock of a loop that `until` cannot express, because it awaits something or has more to say
/// when it fails.
pub(crate) struct Wait {
    begun: Instant,
    limit: Duration,
}

impl Wait {
    pub(crate) fn begin() -> Self {
        Self::within(LIMIT)
    }

    pub(crate) fn within(limit: Duration) -> Self {
        Self {
            begun: Instant::now(),
            limit,
        }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Fails if the limit has passed, and otherwise pauses until the next look.
    pub(crate) async fn pause(&self, what: &str) {
        tokio::time::sleep(self.next_pause(what)).await;
    }

    /// Like `pause`, on a thread without a runtime.
    pub(crate) fn block(&self, what: &str) {
        std::thread::park_timeout(self.next_pause(what));
    }

    /// Pauses grow with the wait. Many looks start a process, and would otherwise starve what they
    /// wait for.
    fn next_pause(&self, what: &str) -> Duration {
        let elapsed = self.elapsed();
        assert!(elapsed < self.limit, "not within {:?}: {what}", self.limit);
        (elapsed / 20).clamp(Duration::from_millis(2), Duration::from_millis(50))
    }
}
