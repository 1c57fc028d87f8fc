//! Small tools that know nothing of the protocol: clocks, locks, durable files, and text for people.

pub(crate) mod clock;
pub(crate) mod durable;
pub(crate) mod human;
pub(crate) mod log_backoff;
pub mod shown;
pub(crate) mod sync;
#[cfg(any(feature = "cli", all(feature = "control", unix)))]
pub mod utc;
