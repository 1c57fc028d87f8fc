//! The buckets of keys that get by on the home share: a fingerprint, and the time at which the bucket is full again.
//!
//! A full bucket needs no entry. The time does not depend on the home share, so a change of membership touches nothing.

use hashbrown::HashTable;

use super::terms::BucketTerms;
use crate::lb::limits::rate::LimitMode;

/// The entries that fit in a table of 2,048 places.
pub(super) const ENTRIES_MAX: usize = 1_792;
/// The time between searches of a table that is full, in seconds.
const SWEEP_PAUSE: f64 = 0.1;

#[derive(Clone, Copy, Debug)]
struct Entry {
    fingerprint: u64,
    /// In seconds.
    full_at: f64,
    /// The rounding error of `full_at`, which is worth whole tokens at a high rate after months of uptime.
    residue: f32,
    /// The fraction of the bucket that was in use at the last request.
    pressure: f32,
}

#[derive(Debug, Default)]
pub(super) struct ColdKeys {
    entries: HashTable<Entry>,
    next_sweep: f64,
    overflows: u64,
}

impl ColdKeys {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The keys that were evicted or refused for lack of room.
    pub(super) const fn overflows(&self) -> u64 {
        self.overflows
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.entries.allocation_size()
    }

    /// The tokens that the whole bucket would lack if all of it were as empty as this node's share.
    pub(super) fn used(&self, fingerprint: u64, terms: &BucketTerms, now: f64) -> f64 {
        let entry = self.entries.find(fingerprint, |entry| entry.fingerprint == fingerprint);
        entry.map_or(0.0, |entry| (entry.full_at - now + f64::from(entry.residue)).max(0.0) * terms.rate)
    }

    /// Stores the figure that [`used`](Self::used) returns. Returns `false` if there is no room.
    #[expect(clippy::cast_possible_truncation, reason = "neither needs more precision")]
    pub(super) fn store(&mut self, fingerprint: u64, terms: &BucketTerms, used: f64, now: f64) -> bool {
        if used <= 0.0 {
            self.remove(fingerprint);
            return true;
        }
        let wait = used / terms.rate;
        let full_at = now + wait;
        let (residue, pressure) = ((wait - (full_at - now)) as f32, (used / terms.size) as f32);
        let new = Entry { fingerprint, full_at, residue, pressure };
        if let Some(entry) = self.entries.find_mut(fingerprint, |entry| entry.fingerprint == fingerprint) {
            *entry = new;
        } else if self.entries.len() < self.entries.capacity() || self.make_room(terms.limit.mode, now) {
            self.entries.insert_unique(fingerprint, new, |entry| entry.fingerprint);
        } else {
            self.overflows += 1;
            return false;
        }
        true
    }

    pub(super) fn remove(&mut self, fingerprint: u64) {
        if let Ok(entry) = self.entries.find_entry(fingerprint, |entry| entry.fingerprint == fingerprint) {
            entry.remove();
        }
    }

    /// Drops full buckets, and frees the memory of a table that is mostly empty.
    pub(super) fn sweep(&mut self, now: f64) {
        self.entries.retain(|entry| entry.full_at > now);
        self.entries.shrink_to(2 * self.entries.len(), |entry| entry.fingerprint);
    }

    /// Rebuilds the table without full buckets. At its greatest size, a fair table also evicts the keys that are farthest
    /// from their limits, so that a flood of new keys does not free a limited one. A strict table evicts nothing.
    fn make_room(&mut self, mode: LimitMode, now: f64) -> bool {
        const KEPT_MAX: usize = ENTRIES_MAX * 3 / 4;
        if now < self.next_sweep {
            return false;
        }
        let mut kept: Vec<_> = self.entries.drain().filter(|entry| entry.full_at > now).collect();
        if kept.len() > KEPT_MAX && mode == LimitMode::Fair {
            kept.select_nth_unstable_by(KEPT_MAX, |a, b| {
                b.pressure.total_cmp(&a.pressure).then(b.full_at.total_cmp(&a.full_at))
            });
            self.overflows += kept.drain(KEPT_MAX..).len() as u64;
        } else if kept.len() > KEPT_MAX {
            self.next_sweep = now + SWEEP_PAUSE;
        }
        self.entries.reserve((kept.len() * 3 / 2).clamp(14, ENTRIES_MAX), |entry| entry.fingerprint);
        for entry in kept {
            self.entries.insert_unique(entry.fingerprint, entry, |entry| entry.fingerprint);
        }
        self.entries.len() < self.entries.capacity()
    }
}
