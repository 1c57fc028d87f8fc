//! Decides which failing backends a pool sets aside.
//!
//! Errors that a request can provoke set aside at most half of a pool. That cap ends for a backend
//! that goes on failing while the others succeed. A visitor's request would fail at all of them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::{slot::Slot, weighted::Weighted};
use crate::lb::error_streak::{Streak, revision};

/// A count of a pool's failing backends. A pick that needs it renews it after a change, and other
/// picks use the old one meanwhile.
#[derive(Default)]
pub(super) struct Outliers {
    revision: AtomicU64,
    /// Failing backends from this rank on stay in use; 0 if none does.
    first_kept: AtomicU64,
    /// Some backend is not failing.
    has_working: AtomicBool,
    /// The weight of the backends that are set aside in this node's zone.
    near_weight: AtomicU64,
    counting: Mutex<()>,
}

/// A snapshot is copied in order to change it, so the copy counts again.
impl Clone for Outliers {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Outliers {
    #[inline]
    pub(super) fn renew(&self, all: &Weighted, local: &Weighted) {
        let revision = revision();
        if self.revision.load(Relaxed) != revision {
            self.count(all, local, revision);
        }
    }

    #[cold]
    fn count(&self, all: &Weighted, local: &Weighted, revision: u64) {
        let Ok(_guard) = self.counting.try_lock() else {
            return;
        };

        let streaks = all.slots().map(|slot| &slot.count.streak);
        let working_count = streaks
            .filter(|streak| !streak.is_failing_for(None))
            .count();
        self.has_working.store(working_count > 0, Relaxed);
        self.first_kept
            .store(first_kept(all, working_count).unwrap_or(0), Relaxed);

        let set_aside = local.slots().filter(|slot| self.is_set_aside(slot, None));
        self.near_weight
            .store(set_aside.map(|slot| slot.weight).sum(), Relaxed);
        self.revision.store(revision, Relaxed);
    }

    pub(super) fn is_set_aside(&self, slot: &Slot, key: Option<u64>) -> bool {
        let errors = &slot.count.streak;
        let first_retained_rank = self.first_kept.load(Relaxed);
        let is_within_cap = first_retained_rank == 0 || errors.rank() < first_retained_rank;
        let is_proven = errors.is_proven() && self.has_working.load(Relaxed);
        errors.is_failing_for(key) && (is_within_cap || is_proven)
    }

    pub(super) fn near_weight(&self) -> u64 {
        self.near_weight.load(Relaxed)
    }
}

/// The backends that failed first stay aside, so that a visitor cannot bring a broken one back. If
/// all fail, none is an outlier.
fn first_kept(all: &Weighted, working_count: usize) -> Option<u64> {
    let is_capped = |streak: &&Streak| {
        let is_proven = streak.is_proven() && working_count > 0;
        streak.is_failing_for(None) && streak.rank() > 0 && !is_proven
    };
    let ranks = || {
        let streaks = all.slots().map(|slot| &slot.count.streak);
        streaks.filter(is_capped).map(Streak::rank)
    };

    if ranks().count() <= working_count {
        return None;
    }
    if working_count == 0 {
        return ranks().min();
    }

    let mut ranks: Vec<_> = ranks().collect();
    ranks.sort_unstable();
    ranks.get(working_count.midpoint(ranks.len())).copied()
}
