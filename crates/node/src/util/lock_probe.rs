//! Notifies a benchmark when a thread acquires and releases the lock of a protocol core.

use std::{
    ops::{Deref, DerefMut},
    sync::OnceLock,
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

/// A guard that calls the probes when it is created and when it is dropped.
pub(super) struct ProbedGuard<G>(G);

impl<G> ProbedGuard<G> {
    pub(super) fn new(guard: G) -> Self {
        if let Some(probes) = PROBES.get() {
            (probes.begin)();
        }
        Self(guard)
    }
}

impl<G> Drop for ProbedGuard<G> {
    fn drop(&mut self) {
        if let Some(probes) = PROBES.get() {
            (probes.end)();
        }
    }
}

impl<G: Deref> Deref for ProbedGuard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.0
    }
}

impl<G: DerefMut> DerefMut for ProbedGuard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.0
    }
}
