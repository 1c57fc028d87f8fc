//! The mutex of the core, which long jobs take once for each of their steps.

use std::{ops::DerefMut, sync::Mutex};

use crate::util::sync::lock;

pub(crate) struct StepLock<T> {
    value: Mutex<T>,
}

impl<T> StepLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Mutex::new(value) }
    }

    pub(crate) fn lock(&self) -> impl DerefMut<Target = T> {
        let guard = lock(&self.value);
        #[cfg(feature = "bench")]
        let guard = super::hold_probe::ProbedGuard::new(guard);
        guard
    }
}
