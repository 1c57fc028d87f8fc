//! Support for debug lines about decisions that are made under locks.

use tracing::level_filters::LevelFilter;

/// Whether any subscriber wants debug lines. Unlike `enabled!` it calls none of them, so it is safe
/// under a lock.
#[inline]
pub(crate) fn is_on() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}
