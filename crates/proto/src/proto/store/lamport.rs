//! The version clock: a hybrid logical clock (Kulkarni et al. 2014) that peers can advance by a day
//! at most. It never falls behind the wall clock, so a node that restarts without state still
//! supersedes its earlier writes.
//!
//! A record whose version lies further ahead is accepted, because applications may choose their
//! versions, and clusters have stored such records. It does not move the clock, and so affects only
//! the writes to its own key: see `version_above`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// 2020-01-01 in milliseconds since 1970: versions count from there.
const ORIGIN_MS: u64 = 1_577_836_800_000;
/// The tolerance: how far peers can advance the clock beyond the wall clock.
pub(super) const AHEAD_MAX_MS: u64 = 24 * 3_600 * 1_000;
/// The bound's growth per millisecond: far above any write rate, so honest nodes never reach it.
const BOUND_GROWTH_PER_MS: u64 = 1 << 20;
/// Versions per wall-clock millisecond. Stays below 2^53 until 2089, so JSON readers with doubles
/// are exact.
pub const VERSIONS_PER_MS: u64 = 1 << 12;
/// A clock that leads the wall clock by more versions than this, twice the tolerance, is reset.
const LEAD_VERSIONS_MAX: u64 = 2 * AHEAD_MAX_MS * VERSIONS_PER_MS;
/// The limit of the step above a record with a wrong timestamp: 50 days, which the clock passes in
/// 17 minutes.
const ELAPSED_MAX_MS: u64 = 1 << 32;
/// The limit of the bound. It leaves free versions above all accepted versions, however wrong the
/// wall clock is.
const BOUND_MAX: u64 = u64::MAX - (1 << 48);

/// The greatest version accepted now. The bound only grows, so a refused version may be accepted
/// later.
pub fn bound(wall_ms: u64) -> u64 {
    wall_ms
        .saturating_sub(ORIGIN_MS)
        .saturating_add(AHEAD_MAX_MS)
        .saturating_mul(BOUND_GROWTH_PER_MS)
        .min(BOUND_MAX)
}

/// The lowest version that is given to a write at `wall_ms`.
pub fn min_version(wall_ms: u64) -> u64 {
    wall_ms
        .saturating_sub(ORIGIN_MS)
        .saturating_mul(VERSIONS_PER_MS)
        .min(BOUND_MAX)
}

/// The wall time at which the clock issues this version, unless it runs ahead.
pub(super) fn time_of(version: u64) -> u64 {
    ORIGIN_MS + version / VERSIONS_PER_MS
}

/// The greatest version that moves the clock.
pub(super) fn max_tolerated_version(wall_ms: u64) -> u64 {
    min_version(wall_ms).saturating_add(AHEAD_MAX_MS * VERSIONS_PER_MS)
}

/// The version of a write that replaces a record with this version and timestamp, given the clock's
/// next version.
///
/// If the record is ahead of the clock, its version advances by the milliseconds since it was
/// written. Of two concurrent writes the later one thus still wins. A faster rate would overtake
/// applications that count in microseconds.
pub(crate) fn version_above(tick: u64, (version, timestamp_ms): (u64, u64), wall_ms: u64) -> u64 {
    if version < tick {
        return tick;
    }

    let elapsed_ms = if timestamp_ms > wall_ms.saturating_add(AHEAD_MAX_MS) {
        // The timestamp is wrong, and any starting point will do on which all nodes agree.
        wall_ms.wrapping_sub(timestamp_ms) % ELAPSED_MAX_MS
    } else if timestamp_ms < ORIGIN_MS {
        0 // the timestamp is a placeholder
    } else {
        wall_ms.saturating_sub(timestamp_ms)
    };

    // Peers refuse a version beyond the bound, by clocks that may be behind.
    let max_accepted = bound(wall_ms.saturating_sub(AHEAD_MAX_MS));
    let advanced = version.saturating_add(elapsed_ms).min(max_accepted);

    // The write must win in any case.
    advanced.max(version.saturating_add(1))
}

/// Issues versions. Shared by a handle and its successive cores.
#[derive(Debug, Default)]
pub struct Lamport(Arc<ClockState>);

#[derive(Debug, Default)]
struct ClockState {
    last: AtomicU64,
    /// The greatest version beyond the tolerance that this node's application has chosen or been
    /// given.
    max_chosen: AtomicU64,
}

impl Lamport {
    /// Returns another handle to this clock.
    #[must_use]
    pub fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    pub fn last(&self) -> u64 {
        self.0.last.load(SeqCst)
    }

    /// The next version. The clock goes back only with a wall clock that was set back by more than
    /// twice the tolerance.
    pub(crate) fn tick(&self, wall_ms: u64) -> u64 {
        let min_version = min_version(wall_ms);
        let advance = |last| Some(next_version(last, min_version));
        // `advance` never returns `None`, so the update always succeeds.
        let (Ok(previous) | Err(previous)) = self.0.last.try_update(SeqCst, SeqCst, advance);
        next_version(previous, min_version)
    }

    /// Like `tick`, but also above the versions that the application has chosen.
    #[inline]
    pub fn tick_for_application(&self, wall_ms: u64) -> u64 {
        let tick = self.tick(wall_ms);

        // If the application has chosen a version at or above the tick, continue from that version.
        let advance = |chosen| next_chosen_version(chosen, tick);
        match self.0.max_chosen.try_update(SeqCst, SeqCst, advance) {
            Ok(previous_chosen) => previous_chosen.saturating_add(1),
            Err(_chosen_below_tick) => tick,
        }
    }

    /// Advances the clock to a version, unless that is beyond the tolerance.
    pub fn observe(&self, version: u64, wall_ms: u64) {
        if version <= max_tolerated_version(wall_ms) {
            self.0.last.fetch_max(version, SeqCst);
        }
    }

    /// Observes a version that this node's application has chosen.
    pub(super) fn observe_chosen(&self, version: u64, timestamp_ms: u64, wall_ms: u64) {
        if version <= max_tolerated_version(wall_ms) {
            self.0.last.fetch_max(version, SeqCst);
        } else if timestamp_ms <= wall_ms.saturating_add(AHEAD_MAX_MS) {
            // The timestamp is plausible, so the version did not come from a wrong clock.
            self.0.max_chosen.fetch_max(version, SeqCst);
        }
    }
}

/// The version that follows `last`, given the lowest version for the current wall time.
fn next_version(last: u64, min_version: u64) -> u64 {
    let is_far_ahead = last.saturating_sub(min_version) > LEAD_VERSIONS_MAX;
    if is_far_ahead {
        min_version
    } else {
        min_version.max(last + 1)
    }
}

/// The version that follows one that the application has chosen; `None` if the clock is ahead.
fn next_chosen_version(chosen: u64, tick: u64) -> Option<u64> {
    if chosen < tick {
        return None;
    }

    Some(chosen.saturating_add(1))
}

/// A clone is independent, so that a cloned core does not affect the original.
#[cfg(any(test, feature = "test-hooks"))]
impl Clone for Lamport {
    fn clone(&self) -> Self {
        Self(Arc::new(ClockState {
            last: self.last().into(),
            max_chosen: self.0.max_chosen.load(SeqCst).into(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_is_a_day_ahead_and_never_overflows() {
        assert_eq!(bound(0), AHEAD_MAX_MS * BOUND_GROWTH_PER_MS);
        assert_eq!(bound(ORIGIN_MS), AHEAD_MAX_MS * BOUND_GROWTH_PER_MS);
        assert!(bound(ORIGIN_MS + 1) > bound(ORIGIN_MS));
        assert_eq!(bound(u64::MAX), BOUND_MAX);
    }

    const NOW_MS: u64 = 1_800_000_000_000;
    const TEN_YEARS_MS: u64 = 3_650 * AHEAD_MAX_MS;

    #[test]
    fn a_write_supersedes_every_accepted_version_under_any_wall_clock() {
        for wall_ms in [1 << 45, 1 << 62, u64::MAX] {
            let clock = Lamport::default();
            let version = bound(wall_ms);
            clock.observe(version, wall_ms);

            let next_version = version_above(clock.tick(wall_ms), (version, wall_ms), wall_ms);
            assert!(version < next_version);
        }
    }

    #[test]
    fn peers_advance_the_clock_by_a_day_at_most() {
        let clock = Lamport::default();
        let tomorrow = min_version(NOW_MS + AHEAD_MAX_MS);

        clock.observe(tomorrow + 1, NOW_MS);
        assert_eq!(clock.tick(NOW_MS), min_version(NOW_MS));

        clock.observe(tomorrow, NOW_MS);
        clock.observe(7, NOW_MS);
        assert_eq!(clock.tick(NOW_MS), tomorrow + 1);
    }

    #[test]
    fn the_clock_goes_back_when_a_wall_clock_years_ahead_is_corrected() {
        let clock = Lamport::default();
        clock.tick(NOW_MS + TEN_YEARS_MS);
        assert_eq!(clock.tick(NOW_MS), min_version(NOW_MS));
    }

    #[test]
    fn the_latest_write_wins_over_a_future_version_despite_many_earlier_writes() {
        let future = min_version(NOW_MS + TEN_YEARS_MS);
        let stored_records = [
            (future, NOW_MS + TEN_YEARS_MS),
            (future + 9, NOW_MS - 5_000),
        ];

        for stored in stored_records {
            let mut after_early_writes = stored;
            for step in 0..50 {
                after_early_writes = overwrite(after_early_writes, NOW_MS + step);
            }
            let (late_version, _) = overwrite(stored, NOW_MS + 100);

            let (stored_version, _) = stored;
            let (early_version, _) = after_early_writes;
            assert!(stored_version < early_version);
            assert!(early_version < late_version);
        }
    }

    /// The version and timestamp of a write that replaces `stored` at `wall_ms`.
    fn overwrite(stored: (u64, u64), wall_ms: u64) -> (u64, u64) {
        let version = version_above(min_version(wall_ms), stored, wall_ms);
        (version, wall_ms)
    }

    #[test]
    fn a_version_at_the_bound_advances_by_one() {
        let stored = (bound(NOW_MS), NOW_MS - AHEAD_MAX_MS);
        let version = version_above(min_version(NOW_MS), stored, NOW_MS);
        assert_eq!(version, bound(NOW_MS) + 1);
    }

    #[test]
    fn an_application_that_counts_in_microseconds_is_followed_and_not_overtaken() {
        let clock = Lamport::default();
        let micros = NOW_MS * 1_000;
        clock.observe_chosen(micros, NOW_MS, NOW_MS);

        assert_eq!(clock.tick_for_application(NOW_MS), micros + 1);
        assert_eq!(clock.tick_for_application(NOW_MS), micros + 2);

        let later_ms = NOW_MS + 60_000;
        for timestamp_ms in [0, NOW_MS] {
            let removal = version_above(clock.tick(later_ms), (micros, timestamp_ms), later_ms);
            assert!(micros < removal && removal < later_ms * 1_000);
        }
    }

    #[test]
    fn the_clock_is_never_behind_the_wall_clock_nor_goes_back_with_it() {
        let clock = Lamport::default();
        let first_version = 1_000 * 4_096;
        assert_eq!(clock.tick(ORIGIN_MS + 1_000), first_version);
        assert_eq!(clock.tick(ORIGIN_MS + 1_000), first_version + 1);
        assert_eq!(clock.tick(ORIGIN_MS + 900), first_version + 2);
        assert_eq!(
            clock.tick(ORIGIN_MS + 1_001),
            first_version + VERSIONS_PER_MS
        );

        let year_ms = 365 * 24 * 3_600 * 1_000;
        let year_2088 = ORIGIN_MS + 68 * year_ms;
        let exact_double_max = 1 << f64::MANTISSA_DIGITS;
        assert!(min_version(year_2088) < exact_double_max);
        assert!(min_version(year_2088) < bound(year_2088));
    }

    #[test]
    fn a_shared_clock_has_one_counter_and_a_clone_has_its_own() {
        let clock = Lamport::default();
        let shared = clock.share();
        let copy = clock.clone();

        assert_eq!(clock.tick(0), 1);
        assert_eq!(shared.tick(0), 2);
        assert_eq!(copy.tick(0), 1);
    }
}
