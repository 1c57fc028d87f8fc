//! Locks that ignore poisoning, and a wrapper that catches the panics of user code.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError,
    },
};

use phalanx_proto::util::display::one_line;

use crate::util::{clock, log_backoff::KeyedLogBackoff};

/// Locks a mutex and ignores poisoning: all checks precede the first change, so a panic leaves the
/// data consistent.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Locks like `lock`, but returns `None` if another thread holds the lock.
pub fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}

pub fn read<T: ?Sized>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

pub fn write<T: ?Sized>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}

/// Process-wide log back-off for panics in user code, by label and message. Peers may trigger one
/// panic per record.
static PANICS: Mutex<KeyedLogBackoff<(&str, String)>> = Mutex::new(KeyedLogBackoff::new());

/// Calls user code. If the code panics, logs the panic and returns `None`.
pub fn call_user_code<R>(label: &'static str, call: impl FnOnce() -> R) -> Option<R> {
    let outcome = catch_unwind(AssertUnwindSafe(call));
    #[cfg(any(test, feature = "testing"))]
    super::simulation::turns::report_finished_call();

    match outcome {
        Ok(result) => Some(result),
        Err(payload) => {
            log_panic(label, &*payload);
            drop_panic_payload(payload);
            None
        }
    }
}

fn log_panic(label: &'static str, payload: &(dyn Any + Send)) {
    let message = panic_message(payload);
    let key = (label, one_line(&message));
    // The back-off returns a count if this panic is to be logged, and `None` if it is suppressed.
    let times = lock(&PANICS).record(key, clock::monotonic());

    if let Some(times) = times {
        tracing::warn!(
            target: "phalanx::util::sync",
            said = message,
            times,
            advice = "fix the panic; only that call was lost",
            "{label} panicked; it is called again the next time"
        );
    }
}

/// The message of a panic, or an empty string if its payload is not a string.
pub fn panic_message(payload: &(dyn Any + Send)) -> String {
    if let Some(message) = payload.downcast_ref::<&str>() {
        return (*message).to_owned();
    }

    let message = payload.downcast_ref::<String>();
    message.cloned().unwrap_or_default()
}

/// Drops a panic's payload, whose own drop may panic too. The payload of that second panic is
/// leaked, because dropping it could panic again.
pub(crate) fn drop_panic_payload(payload: Box<dyn Any + Send>) {
    if let Err(second_payload) = catch_unwind(AssertUnwindSafe(|| drop(payload))) {
        std::mem::forget(second_payload);
    }
}

/// Calls, mostly log lines, that are collected under a lock and run on drop, after the lock is
/// released. A blocked log must not block readers.
#[derive(Default)]
pub struct AfterUnlock<'a>(Vec<Box<dyn FnOnce() + 'a>>);

impl<'a> AfterUnlock<'a> {
    pub fn push(&mut self, call: impl FnOnce() + 'a) {
        self.0.push(Box::new(call));
    }

    pub fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// Adds a call that runs before the others, so that a blocked log cannot delay it.
    pub fn push_first(&mut self, call: impl FnOnce() + 'a) {
        self.0.insert(0, Box::new(call));
    }
}

impl Drop for AfterUnlock<'_> {
    fn drop(&mut self) {
        for call in self.0.drain(..) {
            call();
        }
    }
}
