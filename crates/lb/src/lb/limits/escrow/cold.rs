//! The buckets of *cold* keys, for which the *home share* (this node's 1/n of a limit) is enough: a
//! fingerprint, and the time at which the bucket is full again.
//!
//! A full bucket needs no entry. The time does not depend on the home share, so a change of
//! membership touches nothing. The table probes linearly, since among a million keys the second
//! cache miss of a Swiss table dominates a check.

use super::params::BucketParams;
use crate::lb::limits::rate::LimitMode;

/// The bounds on the number of a table's cells.
const CELLS_MIN: usize = 16;
const CELLS_MAX: usize = 2_048;
/// The entries that fit in the largest table.
pub(super) const ENTRIES_MAX: usize = capacity_of(CELLS_MAX);
/// The fingerprint of an empty cell.
const EMPTY: u64 = 0;
/// The bits of a fingerprint that choose its first cell.
const CELL_INDEX_MASK: u64 = 0xffff;
/// The time between sweeps of a table that is full.
const SWEEP_INTERVAL_SECONDS: f64 = 0.1;

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// `EMPTY` for an empty cell.
    fingerprint: u64,
    /// The time at which the bucket is full again, in seconds.
    full_at: f64,
    /// The rounding error of `full_at`, which is worth whole tokens at a high rate after months of
    /// uptime.
    rounding_error: f32,
    /// The fraction of the bucket that was in use at the last request.
    used_fraction: f32,
}

#[derive(Debug, Default)]
pub(super) struct ColdKeys {
    /// The length is zero or a power of two. Only a rebuild empties a cell.
    cells: Box<[Entry]>,
    len: usize,
    next_sweep_at: f64,
    overflows: u64,
}

impl ColdKeys {
    #[cfg(test)]
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The keys that were evicted or refused because the table was full.
    pub(super) const fn overflows(&self) -> u64 {
        self.overflows
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.cells)
    }

    /// The tokens that would be missing from the whole bucket if all of it were as empty as this
    /// node's share.
    pub(super) fn used(&self, fingerprint: u64, params: &BucketParams, now: f64) -> f64 {
        let Some(index) = self.find(fingerprint) else {
            return 0.0;
        };

        let entry = &self.cells[index];
        let time_to_full = entry.full_at - now + f64::from(entry.rounding_error);
        time_to_full.max(0.0) * params.rate
    }

    /// Stores the value that [`used`](Self::used) returns. Returns `false` if the table is full.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "neither needs more precision"
    )]
    pub(super) fn store(
        &mut self,
        fingerprint: u64,
        params: &BucketParams,
        used: f64,
        now: f64,
    ) -> bool {
        if used <= 0.0 {
            self.remove(fingerprint);
            return true;
        }

        let time_to_full = used / params.rate;
        let full_at = now + time_to_full;
        let rounding_error = (time_to_full - (full_at - now)) as f32;
        let used_fraction = (used / params.size) as f32;
        let entry = Entry {
            fingerprint,
            full_at,
            rounding_error,
            used_fraction,
        };

        if let Some(index) = self.find(fingerprint) {
            self.cells[index] = entry;
            return true;
        }

        if !self.has_capacity() {
            let has_capacity = self.make_capacity(params.limit.mode, now);
            if !has_capacity {
                self.overflows += 1;
                return false;
            }
        }

        self.insert(entry);
        true
    }

    /// Makes the key's bucket full. The cell keeps its fingerprint, so that probes still pass it.
    pub(super) fn remove(&mut self, fingerprint: u64) {
        if let Some(index) = self.find(fingerprint) {
            self.cells[index] = Entry {
                fingerprint,
                ..Entry::default()
            };
        }
    }

    /// Drops full buckets, and frees their memory.
    pub(super) fn sweep(&mut self, now: f64) {
        let retained = self.entries_in_use(now);
        if retained.is_empty() {
            self.cells = Box::default();
            self.len = 0;
        } else if retained.len() < self.len {
            self.rebuild(retained);
        }
    }

    /// Rebuilds the table without full buckets. At its greatest size, a fair table also evicts the
    /// keys that are farthest from their limits, so that a flood of new keys does not free a
    /// limited one. A strict table evicts nothing.
    fn make_capacity(&mut self, mode: LimitMode, now: f64) -> bool {
        /// Evicting a quarter of the entries makes room for many keys before the next rebuild.
        const RETAINED_MAX: usize = ENTRIES_MAX * 3 / 4;

        if now < self.next_sweep_at {
            return false;
        }

        let mut retained = self.entries_in_use(now);
        let is_crowded = retained.len() > RETAINED_MAX;
        if is_crowded && mode == LimitMode::Fair {
            // The most used keys come first, and among equals those that are full again last.
            retained.select_nth_unstable_by(RETAINED_MAX, |a, b| {
                let by_use = b.used_fraction.total_cmp(&a.used_fraction);
                by_use.then(b.full_at.total_cmp(&a.full_at))
            });
            self.overflows += (retained.len() - RETAINED_MAX) as u64;
            retained.truncate(RETAINED_MAX);
        } else if is_crowded {
            self.next_sweep_at = now + SWEEP_INTERVAL_SECONDS;
        }

        self.rebuild(retained);
        self.has_capacity()
    }

    fn has_capacity(&self) -> bool {
        self.len < capacity_of(self.cells.len())
    }

    fn entries_in_use(&self, now: f64) -> Vec<Entry> {
        self.cells
            .iter()
            .copied()
            .filter(|entry| entry.full_at > now)
            .collect()
    }

    fn rebuild(&mut self, entries: Vec<Entry>) {
        // The new table is at most half full, unless it has the maximum size.
        let len = (2 * entries.len())
            .next_power_of_two()
            .clamp(CELLS_MIN, CELLS_MAX);
        self.cells = vec![Entry::default(); len].into();
        self.len = 0;

        for entry in entries {
            self.insert(entry);
        }
    }

    fn insert(&mut self, entry: Entry) {
        if let Some(index) = self.probe(entry.fingerprint) {
            self.cells[index] = entry;
            self.len += 1;
        }
    }

    fn find(&self, fingerprint: u64) -> Option<usize> {
        self.probe(fingerprint)
            .filter(|index| self.cells[*index].fingerprint != EMPTY)
    }

    /// The index of the cell that has the fingerprint, or else of the empty cell where it belongs.
    fn probe(&self, fingerprint: u64) -> Option<usize> {
        let first = (fingerprint & CELL_INDEX_MASK) as usize;
        let count = self.cells.len();
        // The count is a power of two, so the mask wraps around the table.
        let mut indices = (first..first + count).map(|index| index & (count - 1));
        indices.find(|index| {
            let stored = self.cells[*index].fingerprint;
            stored == fingerprint || stored == EMPTY
        })
    }
}

/// The entries that fit in `cells` cells. A quarter of them stay empty, so that probes are short.
const fn capacity_of(cells: usize) -> usize {
    cells * 3 / 4
}
