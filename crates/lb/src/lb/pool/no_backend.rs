//! The error of a pick, which says why each backend of the pool was excluded.

use std::{fmt, sync::Arc};

use phalanx_proto::util::display;

/// The numbers of a pool's backends that are ready, or excluded for each reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StatusCounts {
    pub(super) ready: usize,
    pub(super) drained: usize,
    pub(super) disabled: usize,
    pub(super) down: usize,
    pub(super) without_address: usize,
}

/// A [`Pool`](super::Pool) has no backend for a request. A proxy answers 503.
///
/// Each backend of the pool counts in one of the numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NoBackend {
    /// The pool's name.
    pub pool: Arc<str>,
    /// The backends with an active drain.
    pub drained: usize,
    /// The backends that are disabled, or have a weight of 0.
    pub disabled: usize,
    /// The backends whose checks fail, or whose circuits are open.
    pub down: usize,
    /// The backends that have no address, or none that is resolved and allowed.
    pub without_address: usize,
    /// The ready backends that the filter of [`pick_where`](super::Pool::pick_where) has refused.
    pub not_accepted: usize,
}

impl NoBackend {
    pub(super) fn new(pool: &Arc<str>, counts: StatusCounts) -> Self {
        let StatusCounts {
            ready,
            drained,
            disabled,
            down,
            without_address,
        } = counts;

        Self {
            pool: Arc::clone(pool),
            drained,
            disabled,
            down,
            without_address,
            not_accepted: ready,
        }
    }
}

impl fmt::Display for NoBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.drained, "drained"),
            (self.disabled, "disabled"),
            (self.down, "down"),
            (self.without_address, "without a usable address"),
            (self.not_accepted, "not accepted"),
        ];
        let reasons: Vec<_> = counts
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, reason)| format!("{count} {reason}"))
            .collect();

        let pool = display::quoted(&self.pool);
        if reasons.is_empty() {
            return write!(
                f,
                "pool {pool} has no backends; list one with this pool, or check its name"
            );
        }

        let reasons = reasons.join(", ");
        write!(f, "pool {pool} has no backend for the request: {reasons}")
    }
}

impl std::error::Error for NoBackend {}
