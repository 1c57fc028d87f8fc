//! Support for debug lines about decisions that are made under locks.

use std::cell::RefCell;

use tracing::level_filters::LevelFilter;

use super::sync::DeferredLogs;

thread_local! {
    /// The postponed lines of this thread; `None` outside of a `LogPause`.
    static POSTPONED: RefCell<Option<DeferredLogs<'static>>> = const { RefCell::new(None) };
}

/// Whether any subscriber wants debug lines. Unlike `enabled!` it calls none of them, so it is safe under a lock.
#[inline]
pub(crate) fn is_on() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}

/// Writes a line at the end of this thread's `LogPause`, or at once if there is none.
pub(crate) fn after_locks(line: impl FnOnce() + 'static) {
    let _pause = LogPause::begin();
    // A thread that is ending has no storage, and loses the line.
    let _ = POSTPONED.try_with(|postponed| {
        if let Some(lines) = &mut *postponed.borrow_mut() {
            lines.push(line);
        }
    });
}

/// Postpones the lines of `after_locks` until it is dropped.
pub(crate) struct LogPause(());

impl LogPause {
    /// Returns `None` if debug lines are off, or if an outer pause will write them.
    #[inline]
    pub(crate) fn begin() -> Option<Self> {
        if is_on() { Self::outermost() } else { None }
    }

    #[cold]
    fn outermost() -> Option<Self> {
        let is_paused = POSTPONED.try_with(|postponed| postponed.borrow().is_some()).ok()?;
        if is_paused {
            return None;
        }
        POSTPONED.set(Some(DeferredLogs::default()));
        Some(Self(()))
    }
}

impl Drop for LogPause {
    fn drop(&mut self) {
        drop(POSTPONED.take());
    }
}
