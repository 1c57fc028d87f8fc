//! Decides which failing backends a pool ejects.
//!
//! Errors that a request can provoke eject at most half of a pool. That cap does not apply to a
//! backend that continues to fail while the others succeed, since a client's request would fail at
//! all of them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::{slot::Slot, weighted::WeightedSet};
use crate::lb::consecutive_errors::{ConsecutiveErrors, UNPROVOKED_RANK, revision};

/// The value of `first_retained_rank` if the cap keeps no failing backend in use.
const NONE_RETAINED: u64 = 0;

/// A count of a pool's failing backends. A pick that needs it refreshes it after a change, and
/// other picks use the old count in the meantime.
#[derive(Default)]
pub(super) struct Outliers {
    revision: AtomicU64,
    /// Failing backends from this [rank](ConsecutiveErrors::rank) on stay in use, unless this is
    /// `NONE_RETAINED`.
    first_retained_rank: AtomicU64,
    /// Whether some backend is not failing.
    has_working_backend: AtomicBool,
    /// The weight of the ejected backends in this node's zone.
    ejected_local_weight: AtomicU64,
    recount_lock: Mutex<()>,
}

/// A snapshot is copied only in order to change it, so the copy starts empty and is recounted.
impl Clone for Outliers {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Outliers {
    #[inline]
    pub(super) fn refresh(&self, candidates: &WeightedSet, local: &WeightedSet) {
        let revision = revision();
        if self.revision.load(Relaxed) != revision {
            self.recount(candidates, local, revision);
        }
    }

    #[cold]
    fn recount(&self, candidates: &WeightedSet, local: &WeightedSet, revision: u64) {
        let Ok(_guard) = self.recount_lock.try_lock() else {
            return;
        };

        let working_count = candidates
            .slots()
            .filter(|slot| !slot.counter.consecutive_errors.is_failing_for(None))
            .count();
        self.has_working_backend.store(working_count > 0, Relaxed);

        let rank = first_retained_rank(candidates, working_count).unwrap_or(NONE_RETAINED);
        self.first_retained_rank.store(rank, Relaxed);

        let ejected = local.slots().filter(|slot| self.is_ejected(slot, None));
        let ejected_weight = ejected.map(|slot| slot.weight).sum();
        self.ejected_local_weight.store(ejected_weight, Relaxed);

        self.revision.store(revision, Relaxed);
    }

    pub(super) fn is_ejected(&self, slot: &Slot, key: Option<u64>) -> bool {
        let errors = &slot.counter.consecutive_errors;
        let first_retained_rank = self.first_retained_rank.load(Relaxed);
        let is_within_cap =
            first_retained_rank == NONE_RETAINED || errors.rank() < first_retained_rank;
        let is_exempt_from_cap =
            errors.is_proven_faulty() && self.has_working_backend.load(Relaxed);

        errors.is_failing_for(key) && (is_within_cap || is_exempt_from_cap)
    }

    pub(super) fn ejected_local_weight(&self) -> u64 {
        self.ejected_local_weight.load(Relaxed)
    }
}

/// The rank from which failing backends stay in use, if the cap is reached.
///
/// The backends that failed first stay ejected, so that a client cannot bring a broken one back. If
/// all fail, none is an outlier.
fn first_retained_rank(candidates: &WeightedSet, working_count: usize) -> Option<u64> {
    if capped_ranks(candidates, working_count).count() <= working_count {
        return None;
    }
    if working_count == 0 {
        return capped_ranks(candidates, working_count).min();
    }

    let mut ranks: Vec<_> = capped_ranks(candidates, working_count).collect();
    ranks.sort_unstable();

    // Half of all these backends, working or failing, may be ejected.
    let ejected_max = working_count.midpoint(ranks.len());
    ranks.get(ejected_max).copied()
}

/// The ranks of the failing backends to which the cap applies.
fn capped_ranks(candidates: &WeightedSet, working_count: usize) -> impl Iterator<Item = u64> {
    candidates
        .slots()
        .map(|slot| &slot.counter.consecutive_errors)
        .filter(move |errors| {
            let is_exempt_from_cap = errors.is_proven_faulty() && working_count > 0;
            let has_provokable_errors =
                errors.is_failing_for(None) && errors.rank() != UNPROVOKED_RANK;
            has_provokable_errors && !is_exempt_from_cap
        })
        .map(ConsecutiveErrors::rank)
}
