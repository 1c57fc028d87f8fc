//! Small tools that know nothing of the protocol: clocks, locks, durable files, and text for people.

pub(crate) mod clock;
pub(crate) mod durable;
pub(crate) mod human;
pub(crate) mod log_backoff;
#[cfg_attr(not(feature = "cli"), allow(unreachable_pub, reason = "only `for_command` exports it"))]
pub mod shown;
pub(crate) mod sync;
#[cfg(any(feature = "cli", all(feature = "control", unix)))]
#[cfg_attr(not(feature = "cli"), allow(unreachable_pub, reason = "only `for_command` exports it"))]
pub mod utc;
