//! Counts a pool's consecutive successes, which show that a backend's errors are its own.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The number of consecutive successes that show that a pool's requests do not provoke errors.
const SUCCESSES_MIN: u32 = 5;

/// A pool's successes since the last error of a backend that was not failing yet.
#[derive(Default)]
pub(super) struct ConsecutiveSuccesses(AtomicU32);

impl ConsecutiveSuccesses {
    pub(super) fn has_enough(&self) -> bool {
        self.0.load(Relaxed) >= SUCCESSES_MIN
    }

    pub(super) fn increment(&self) {
        // Write only on a change, so that cores keep sharing the cache line.
        if !self.has_enough() {
            self.0.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn reset(&self) {
        self.0.store(0, Relaxed);
    }
}
