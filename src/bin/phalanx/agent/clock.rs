//! The command's clock, for dealing with other programs. Unlike the protocol core, it is never
//! simulated.

use std::time::SystemTime;

use tokio::time::Instant;

#[expect(clippy::disallowed_methods, reason = "the library's clock is its own")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "the library's clock is its own")]
pub(super) fn wall_now() -> SystemTime {
    SystemTime::now()
}
