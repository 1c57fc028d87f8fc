//! Support for debug lines about decisions that are made under locks.

use tracing::level_filters::LevelFilter;

/// Whether any subscriber has debug logging enabled. Unlike `enabled!`, this function calls no
/// subscriber, so it is safe under a lock.
#[inline]
pub fn is_on() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}
