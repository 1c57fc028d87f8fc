//! The lock of the protocol core, which long jobs take once for each of their steps.
//!
//! A standard lock is unfair: a job that takes it again immediately wins over a waiter, which must
//! first wake up. A fair lock would cost a context switch for each contended read. So only long
//! jobs yield to waiters.

use std::{
    ops::{Deref, DerefMut},
    sync::{Mutex, RwLock, RwLockWriteGuard},
};

use crate::util::sync::{lock, read, write};

/// A lock whose user can let a waiting thread go first between two steps of a long job.
pub(crate) struct StepLock<T> {
    value: RwLock<T>,
    /// Held by the first thread that waits for `value`. Further waiters block on this mutex.
    queue: Mutex<()>,
}

impl<T> StepLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            value: RwLock::new(value),
            queue: Mutex::new(()),
        }
    }

    pub(crate) fn lock(&self) -> impl DerefMut<Target = T> {
        let guard = self.acquire();
        #[cfg(feature = "test-hooks")]
        let guard = super::lock_probe::ProbedGuard::new(guard);
        guard
    }

    /// Locks the value for reading, which several threads can do at once.
    pub(crate) fn read(&self) -> impl Deref<Target = T> {
        let guard = self.value.try_read().unwrap_or_else(|_| {
            let _first_in_queue = lock(&self.queue);
            read(&self.value)
        });
        #[cfg(feature = "test-hooks")]
        let guard = super::lock_probe::ProbedGuard::new(guard);
        guard
    }

    /// Blocks until the first waiting thread, if there is one, has the lock. The caller must not
    /// hold the lock.
    pub(crate) fn yield_to_waiter(&self) {
        drop(lock(&self.queue));
    }

    fn acquire(&self) -> RwLockWriteGuard<'_, T> {
        if let Ok(guard) = self.value.try_write() {
            return guard;
        }

        let _first_in_queue = lock(&self.queue);
        write(&self.value)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_waiting_thread_gets_the_lock_before_a_job_that_yields() {
        let counter = StepLock::new(0);

        for round in 1..=100 {
            thread::scope(|scope| {
                let guard = counter.lock();
                scope.spawn(|| *counter.lock() += 1);

                // Wait until the other thread is queued for the lock.
                while counter.queue.try_lock().is_ok() {
                    thread::yield_now();
                }

                drop(guard);
                counter.yield_to_waiter();

                assert_eq!(*counter.lock(), round);
            });
        }
    }
}
