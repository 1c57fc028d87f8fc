//! The real clocks, which the agent uses in dealing with balancers and backends. Unlike the clock
//! of the protocol core, they are never simulated.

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
