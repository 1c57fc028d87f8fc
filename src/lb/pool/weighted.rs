//! Chooses among backends by weight and load: the power of two choices (Mitzenmacher, 2001), with
//! both drawn by weight.
//!
//! Each backend has a range of the total weight, and a draw is a search in the running sums. The
//! backends stand in chunks that copies of the set share, so a change copies one chunk and the list
//! of chunks, and not the whole pool.

use std::sync::{Arc, OnceLock, atomic::Ordering::Relaxed};

use super::{keyed::KeyRings, slot::Slot};
use crate::lb::drain::Count;

/// About the square root of a large pool, which makes a change cheapest.
const CHUNK_LEN: usize = 128;
/// Draws that a filter may refuse before all backends are asked.
const DRAWS: usize = 4;

#[derive(Clone, Default)]
pub(super) struct Weighted {
    chunks: Vec<Arc<Chunk>>,
    /// The weight of each chunk and of all before it.
    sums: Vec<u64>,
    /// Made by the first choice by key after a change.
    rings: OnceLock<Arc<KeyRings>>,
}

#[derive(Default)]
struct Chunk {
    slots: Vec<Arc<Slot>>,
    /// The slots' counters. In a large pool each pointer is a cache miss, and this way a counter
    /// need not wait for its slot.
    counts: Vec<Arc<Count>>,
    sums: Vec<u64>,
}

/// A backend, and its range.
#[derive(Clone, Copy)]
struct Drawn<'a> {
    slot: &'a Arc<Slot>,
    count: &'a Count,
    start: u64,
    weight: u64,
}

impl<'a> Drawn<'a> {
    fn open(self) -> u64 {
        self.count.open.load(Relaxed)
    }

    /// Keeps this backend, unless the second works and would have fewer open requests for its
    /// weight.
    ///
    /// A backend that fails at once has few open requests, and would otherwise draw more than its
    /// share.
    fn or_better(self, second: Option<Self>) -> &'a Arc<Slot> {
        let Some(second) = second else {
            return self.slot;
        };
        // Read first, so that in a large pool the cache misses of both slots overlap with those of
        // the counters.
        let is_as_healthy = second.slot.is_spared <= self.slot.is_spared;
        let has_less_load = (second.open() + 1).saturating_mul(self.weight)
            < (self.open() + 1).saturating_mul(second.weight);
        let is_better = is_as_healthy && self.open() > 0 && has_less_load;
        if is_better && !second.count.streak.has_erred() {
            second.slot
        } else {
            self.slot
        }
    }
}

impl Weighted {
    pub(super) fn total(&self) -> u64 {
        self.sums.last().copied().unwrap_or(0)
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = &Arc<Slot>> {
        self.chunks.iter().flat_map(|chunk| &chunk.slots)
    }

    /// Like `choose`, but passes over a backend that is set aside, unless its trial is due.
    pub(super) fn choose_working(
        &self,
        key: Option<u64>,
        accept: &impl Fn(&Slot) -> bool,
        is_ejected: impl Fn(&Slot) -> bool,
    ) -> Option<&Arc<Slot>> {
        let chosen = self.choose(key, accept)?;
        if !is_ejected(chosen) || chosen.count.streak.take_trial(self.total() / chosen.weight) {
            return Some(chosen);
        }
        self.choose(key, &|slot: &Slot| !is_ejected(slot) && accept(slot))
    }

    /// Chooses an accepted backend: by the hash of a key, or else by weight and load.
    pub(super) fn choose(
        &self,
        key: Option<u64>,
        accept: &impl Fn(&Slot) -> bool,
    ) -> Option<&Arc<Slot>> {
        if self.total() == 0 {
            return None;
        }
        match key {
            Some(key) => self
                .rings
                .get_or_init(|| Arc::new(KeyRings::new(self.slots())))
                .choose(key, accept),
            None => self.draw(accept),
        }
    }

    /// Draws two different backends that are accepted, and returns the first unless the second is
    /// better.
    fn draw(&self, accept: &impl Fn(&Slot) -> bool) -> Option<&Arc<Slot>> {
        let total = self.total();
        let mut draws = (0..DRAWS).map(|_| self.at(fastrand::u64(..total)));
        let Some(first) = draws.find(|drawn| accept(drawn.slot)) else {
            return self.choose_among_all(accept);
        };
        if first.open() == 0 {
            return Some(first.slot);
        }
        // Beside one heavy backend, a canary would be every second draw. This keeps it within three
        // times its share.
        let other_weight = total - first.weight;
        if other_weight < first.weight && fastrand::u64(..total) >= 2 * other_weight {
            return Some(first.slot);
        }
        let second = (0..DRAWS)
            .map(|_| self.draw_other(first))
            .find(|drawn| accept(drawn.slot));
        Some(first.or_better(second))
    }

    /// Draws among all backends but one, by skipping its range.
    fn draw_other(&self, first: Drawn<'_>) -> Drawn<'_> {
        let point = fastrand::u64(..self.total() - first.weight);
        self.at(if point >= first.start {
            point + first.weight
        } else {
            point
        })
    }

    /// The backend whose range has a point below the total.
    fn at(&self, point: u64) -> Drawn<'_> {
        let (chunk, chunk_start) = find(&self.sums, point);
        let chunk = &self.chunks[chunk];
        let (index, start) = find(&chunk.sums, point - chunk_start);
        let weight = chunk.sums[index] - start;
        Drawn {
            slot: &chunk.slots[index],
            count: &chunk.counts[index],
            start: chunk_start + start,
            weight,
        }
    }

    /// Draws in one pass: the two least of these keys are two draws by weight (Efraimidis and
    /// Spirakis, 2006).
    fn choose_among_all(&self, accept: &impl Fn(&Slot) -> bool) -> Option<&Arc<Slot>> {
        let mut first: Option<(f64, Drawn<'_>)> = None;
        let mut second = None;
        let mut start = 0;
        for slot in self.slots() {
            let drawn = Drawn {
                slot,
                count: &slot.count,
                start,
                weight: slot.weight,
            };
            start += slot.weight;
            if !accept(slot) {
                continue;
            }
            #[expect(clippy::cast_precision_loss, reason = "a weight has 32 bits")]
            let key = -(1.0 - fastrand::f64()).ln() / slot.weight as f64;
            if first.is_none_or(|(lowest, _)| key < lowest) {
                second = first.replace((key, drawn));
            } else if second.is_none_or(|(lowest, _)| key < lowest) {
                second = Some((key, drawn));
            }
        }
        Some(first?.1.or_better(second.map(|(_, drawn)| drawn)))
    }

    /// Adds a backend whose weight is not 0. Returns its chunk, for `remove`.
    pub(super) fn insert(&mut self, slot: &Arc<Slot>) -> usize {
        let with_room = self
            .chunks
            .iter()
            .position(|chunk| chunk.slots.len() < CHUNK_LEN);
        let place = with_room.unwrap_or(self.chunks.len());
        if with_room.is_none() {
            self.chunks.push(Arc::default());
        }
        self.change(place, |slots| slots.push(Arc::clone(slot)));
        place
    }

    pub(super) fn remove(&mut self, chunk_index: usize, slot: &Arc<Slot>) {
        self.change(chunk_index, |slots| {
            slots.retain(|other| !Arc::ptr_eq(other, slot));
        });
    }

    fn change(&mut self, chunk_index: usize, edit: impl FnOnce(&mut Vec<Arc<Slot>>)) {
        self.rings.take();
        let mut slots = self.chunks[chunk_index].slots.clone();
        edit(&mut slots);
        let counts = slots.iter().map(|slot| Arc::clone(&slot.count)).collect();
        let sums = running_sums(slots.iter().map(|slot| slot.weight));
        self.chunks[chunk_index] = Arc::new(Chunk {
            slots,
            counts,
            sums,
        });
        // An empty chunk in the middle stays, so that the others keep their places.
        while self.chunks.pop_if(|chunk| chunk.slots.is_empty()).is_some() {}
        self.sums = running_sums(
            self.chunks
                .iter()
                .map(|chunk| chunk.sums.last().copied().unwrap_or(0)),
        );
    }
}

/// The index of the range that has `point`, and its start.
fn find(sums: &[u64], point: u64) -> (usize, u64) {
    let start_of = |index: usize| index.checked_sub(1).map_or(0, |before| sums[before]);
    // Where the weights are equal, a division spares the search.
    let guess = point
        .checked_div(sums[0])
        .and_then(|guess| usize::try_from(guess).ok());
    let index = guess
        .filter(|guess| *guess < sums.len() && (start_of(*guess)..sums[*guess]).contains(&point))
        .unwrap_or_else(|| sums.partition_point(|sum| *sum <= point));
    (index, start_of(index))
}

fn running_sums(weights: impl ExactSizeIterator<Item = u64>) -> Vec<u64> {
    let mut sum = 0;
    let mut sums = Vec::with_capacity(weights.len());
    for weight in weights {
        sum += weight;
        sums.push(sum);
    }
    sums
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::lb::{Backend, drain::ProgramLoad};

    pub(in crate::lb::pool) fn slot(
        program: &ProgramLoad,
        number: usize,
        weight: u32,
    ) -> Arc<Slot> {
        let entry = Arc::new(Backend {
            weight: Some(weight),
            ..Backend::default()
        });
        let count = program.counter(&number.to_string());
        Arc::new(Slot::new(
            entry,
            ([127, 0, 0, 1], 80).into(),
            count,
            Arc::new(|_, _| {}),
        ))
    }

    #[test]
    fn each_backend_has_as_many_points_as_its_weight_after_any_changes() {
        let changes = proptest::collection::vec((0_usize..400, 0_u32..4), 0..900);
        proptest!(crate::dev::cases::proptest(16), |(changes in changes)| {
            let program = ProgramLoad::default();
            let mut set = Weighted::default();
            let mut placed = BTreeMap::new();
            for (number, weight) in changes {
                if let Some((place, slot)) = placed.remove(&number) {
                    set.remove(place, &slot);
                }
                if weight > 0 {
                    let slot = slot(&program, number, weight);
                    placed.insert(number, (set.insert(&slot), slot));
                }
            }
            let mut points = BTreeMap::new();
            for point in 0..set.total() {
                let drawn = set.at(point);
                prop_assert!((drawn.start..drawn.start + drawn.slot.weight).contains(&point));
                prop_assert!(placed.len() == 1 || !Arc::ptr_eq(set.draw_other(drawn).slot, drawn.slot));
                *points.entry(drawn.slot.name()).or_insert(0) += 1;
            }
            prop_assert_eq!(points, placed.values().map(|(_, slot)| (slot.name(), slot.weight)).collect());
        });
    }

    #[test]
    fn a_change_of_a_large_pool_copies_one_chunk() {
        let program = ProgramLoad::default();
        let mut set = Weighted::default();
        for number in 0..1_000 {
            set.insert(&slot(&program, number, u32::MAX));
        }
        let before = set.clone();
        set.insert(&slot(&program, 1_000, 1));
        let copied = set
            .chunks
            .iter()
            .zip(&before.chunks)
            .filter(|(new, old)| !Arc::ptr_eq(new, old));
        assert_eq!((copied.count(), set.chunks.len()), (1, 8));
    }
}
