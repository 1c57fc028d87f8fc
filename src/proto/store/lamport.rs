//! The version clock: a hybrid logical clock (Kulkarni et al. 2014) with a bound on how far peers can advance it. It
//! never falls behind the wall clock, so a node that restarts without state still supersedes its earlier writes.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

/// 2020-01-01 in milliseconds since 1970: versions count from there.
const BEGIN_MS: u64 = 1_577_836_800_000;
/// How far a version may lie ahead of the wall clock.
pub(super) const AHEAD_MS: u64 = 24 * 3_600 * 1_000;
/// The bound's growth per millisecond: far above any write rate, so honest nodes never reach it.
const PER_MS: u64 = 1 << 20;
/// Versions per wall-clock millisecond. Stays below 2^53 until 2089, so JSON readers with doubles are exact.
const COUNTED_PER_MS: u64 = 1 << 12;
/// The limit of the bound. It leaves room above all accepted versions, however wrong the wall clock is.
const BOUND_MAX: u64 = u64::MAX - (1 << 48);

/// The greatest version accepted now. The bound only grows, so a refused version may be accepted later.
pub(crate) fn bound(wall_ms: u64) -> u64 {
    wall_ms.saturating_sub(BEGIN_MS).saturating_add(AHEAD_MS).saturating_mul(PER_MS).min(BOUND_MAX)
}

/// The least version that is given to a write at that time.
pub(crate) fn least(wall_ms: u64) -> u64 {
    wall_ms.saturating_sub(BEGIN_MS).saturating_mul(COUNTED_PER_MS).min(BOUND_MAX)
}

/// Issues versions above all that this node has written or accepted. Shared by a handle and its successive cores.
#[derive(Debug, Default)]
pub(crate) struct Lamport(Arc<AtomicU64>);

impl Lamport {
    /// Returns another handle to this clock.
    pub(crate) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    pub(crate) fn last(&self) -> u64 {
        self.0.load(SeqCst)
    }

    pub(crate) fn tick(&self, wall_ms: u64) -> u64 {
        let next = |last: u64| last.saturating_add(1).max(least(wall_ms));
        let (Ok(before) | Err(before)) = self.0.fetch_update(SeqCst, SeqCst, |last| Some(next(last)));
        next(before)
    }

    /// Takes a version into account. The caller has checked it against [`bound`].
    pub(crate) fn witness(&self, version: u64) {
        self.0.fetch_max(version, SeqCst);
    }
}

/// A clone is independent, so that a cloned core does not affect the original.
#[cfg(any(test, feature = "fuzzing"))]
impl Clone for Lamport {
    fn clone(&self) -> Self {
        Self(Arc::new(AtomicU64::new(self.last())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_leaves_a_day_and_never_wraps() {
        assert_eq!(bound(0), AHEAD_MS * PER_MS);
        assert_eq!(bound(BEGIN_MS), AHEAD_MS * PER_MS);
        assert!(bound(BEGIN_MS + 1) > bound(BEGIN_MS));
        assert_eq!(bound(u64::MAX), BOUND_MAX);
    }

    #[test]
    fn a_write_supersedes_every_accepted_version_under_any_wall_clock() {
        for wall_ms in [1 << 45, 1 << 62, u64::MAX] {
            let clock = Lamport::default();
            clock.witness(bound(wall_ms));
            let (first, second) = (clock.tick(wall_ms), clock.tick(wall_ms));
            assert!(bound(wall_ms) < first && first < second);
        }
    }

    #[test]
    fn the_clock_passes_all_it_has_seen_and_never_wraps() {
        let clock = Lamport::default();
        assert_eq!(clock.tick(BEGIN_MS), 1);
        clock.witness(41);
        clock.witness(7);
        assert_eq!(clock.tick(BEGIN_MS), 42);
        clock.witness(u64::MAX);
        assert_eq!(clock.tick(u64::MAX), u64::MAX);
    }

    #[test]
    fn the_clock_is_never_behind_the_wall_clock_nor_goes_back_with_it() {
        let clock = Lamport::default();
        assert_eq!(clock.tick(BEGIN_MS + 1_000), 1_000 << 12);
        assert_eq!(clock.tick(BEGIN_MS + 1_000), (1_000 << 12) + 1);
        assert_eq!(clock.tick(BEGIN_MS + 900), (1_000 << 12) + 2);
        assert_eq!(clock.tick(BEGIN_MS + 1_001), 1_001 << 12);
        let year_2088 = BEGIN_MS + 68 * 365 * 24 * 3_600 * 1_000;
        assert!(least(year_2088) < 1 << 53 && least(year_2088) < bound(year_2088));
    }

    #[test]
    fn a_shared_clock_is_one_and_a_copy_is_another() {
        let clock = Lamport::default();
        let (shared, copy) = (clock.share(), clock.clone());
        assert_eq!((clock.tick(0), shared.tick(0), copy.tick(0)), (1, 2, 1));
    }
}
