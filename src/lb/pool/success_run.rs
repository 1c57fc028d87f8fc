//! Counts a pool's consecutive successes, which show that a backend's errors are its own.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The number of consecutive successes that show that a pool's requests are harmless.
const SUCCESSES_MIN: u32 = 5;

/// A pool's successes since the last error of a backend that was not failing yet.
#[derive(Default)]
pub(super) struct SuccessRun(AtomicU32);

impl SuccessRun {
    pub(super) fn is_long(&self) -> bool {
        self.0.load(Relaxed) >= SUCCESSES_MIN
    }

    pub(super) fn extend(&self) {
        // Only a change writes, so that cores keep sharing the cache line.
        if !self.is_long() {
            self.0.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn end(&self) {
        self.0.store(0, Relaxed);
    }
}
