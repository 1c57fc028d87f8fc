//! Small utilities that are independent of the protocol: clocks, locks, files, tasks, and the
//! parsing and formatting of human-readable text.

pub mod clock;
pub mod debug_log;
pub mod files;
#[cfg(feature = "test-hooks")]
pub mod lock_probe;
pub(crate) mod log_backoff;
pub(crate) mod parking;
pub mod parse;
pub mod process;
#[cfg(any(test, feature = "testing"))]
pub mod simulation;
pub(crate) mod step_lock;
pub mod sync;
pub mod task;
pub mod text;
pub mod utc;
