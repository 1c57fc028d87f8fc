//! Small utilities that are independent of the protocol: clocks, locks, files, back-offs, and the
//! parsing and formatting of human-readable text.

#[cfg_attr(
    not(feature = "cli"),
    allow(unreachable_pub, reason = "only `for_command` exports it")
)]
pub mod backoff;
pub(crate) mod clock;
pub(crate) mod debug_log;
#[cfg_attr(
    not(feature = "cli"),
    allow(unreachable_pub, reason = "only `for_command` exports it")
)]
pub mod display;
#[cfg_attr(
    not(feature = "cli"),
    allow(unreachable_pub, dead_code, reason = "`for_command` exports it")
)]
pub mod files;
#[cfg(feature = "bench")]
pub(crate) mod lock_probe;
pub(crate) mod log_backoff;
pub(crate) mod parse;
pub(crate) mod small_map;
pub(crate) mod step_lock;
pub(crate) mod sync;
#[cfg_attr(
    not(feature = "cli"),
    allow(unreachable_pub, reason = "only `for_command` exports it")
)]
pub mod task;
#[cfg_attr(
    not(feature = "cli"),
    allow(unreachable_pub, reason = "only `for_command` exports it")
)]
pub mod text;
#[cfg(any(feature = "cli", all(feature = "control", unix)))]
#[cfg_attr(
    not(feature = "cli"),
    allow(unreachable_pub, reason = "only `for_command` exports it")
)]
pub mod utc;
