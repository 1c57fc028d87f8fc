//! Notifies a benchmark when a thread acquires and releases the lock of a protocol core.

use std::{
    ops::{Deref, DerefMut},
    sync::{MutexGuard, OnceLock},
};

struct Probes {
    begin: fn(),
    end: fn(),
}

static PROBES: OnceLock<Probes> = OnceLock::new();

/// Makes each thread call `begin` after it locks a core, and `end` before it unlocks it. Only the
/// first call of this function has an effect.
pub fn probe_holds(begin: fn(), end: fn()) {
    PROBES.get_or_init(|| Probes { begin, end });
}

/// A mutex guard that calls the probes when it is created and when it is dropped.
pub(super) struct ProbedGuard<'a, T>(MutexGuard<'a, T>);

impl<'a, T> ProbedGuard<'a, T> {
    pub(super) fn new(guard: MutexGuard<'a, T>) -> Self {
        if let Some(probes) = PROBES.get() {
            (probes.begin)();
        }
        Self(guard)
    }
}

impl<T> Drop for ProbedGuard<'_, T> {
    fn drop(&mut self) {
        if let Some(probes) = PROBES.get() {
            (probes.end)();
        }
    }
}

impl<T> Deref for ProbedGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for ProbedGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}
