//! Chooses among backends by weight and load: the power of two choices (Mitzenmacher, 2001), with
//! both drawn by weight.
//!
//! Each backend has a range of the total weight, and a draw is a search in the running sums. The
//! backends are stored in chunks that copies of the set share, so a change copies one chunk and the
//! list of chunks, and not the whole pool.

use std::sync::{Arc, OnceLock, atomic::Ordering::Relaxed};

use super::{keyed::KeyRings, slot::Slot};
use crate::lb::drain::TargetCounter;

/// About the square root of a large pool, which makes a change cheapest.
const CHUNK_LEN: usize = 128;
/// The number of draws that a filter may refuse before it is applied to all backends.
const DRAWS_MAX: usize = 4;
/// After a backend with most of the weight, a second one is drawn with this multiple of the others'
/// share as its probability.
const SECOND_DRAW_FACTOR: u64 = 2;

#[derive(Clone, Default)]
pub(super) struct WeightedSet {
    chunks: Vec<Arc<Chunk>>,
    /// The weight of each chunk and of all before it.
    cumulative_weights: Vec<u64>,
    /// Built by the first choice by key after a change.
    rings: OnceLock<Arc<KeyRings>>,
}

#[derive(Default)]
struct Chunk {
    slots: Vec<Arc<Slot>>,
    /// The slots' counters. In a large pool each pointer is a cache miss, and this way a counter
    /// need not wait for its slot.
    counters: Vec<Arc<TargetCounter>>,
    /// The weight of each slot and of all before it.
    cumulative_weights: Vec<u64>,
}

impl Chunk {
    fn total_weight(&self) -> u64 {
        self.cumulative_weights.last().copied().unwrap_or(0)
    }
}

/// A backend, and its range of the total weight.
#[derive(Clone, Copy)]
struct DrawnBackend<'a> {
    slot: &'a Arc<Slot>,
    counter: &'a TargetCounter,
    start: u64,
    weight: u64,
}

impl<'a> DrawnBackend<'a> {
    fn open_requests(self) -> u64 {
        self.counter.open.load(Relaxed)
    }

    /// Returns this backend's slot, unless the second works and would have fewer open requests for
    /// its weight.
    ///
    /// A backend that fails immediately has few open requests, and would otherwise attract more
    /// than its share.
    fn better_slot(self, second: Option<Self>) -> &'a Arc<Slot> {
        let Some(second) = second else {
            return self.slot;
        };

        // Read these first, so that in a large pool the cache misses of both slots overlap with
        // those of the counters. A backend that only the pool's floor keeps in use is failing.
        let is_second_failing = second.slot.is_kept_by_floor;
        let is_first_failing = self.slot.is_kept_by_floor;
        let is_as_healthy = !is_second_failing || is_first_failing;

        // A load counts the new request too. Each is multiplied by the other's weight, which avoids
        // a division.
        let second_load = (second.open_requests() + 1).saturating_mul(self.weight);
        let first_load = (self.open_requests() + 1).saturating_mul(second.weight);

        // An idle first backend always keeps the request.
        let is_first_busy = self.open_requests() > 0;
        let is_better = is_as_healthy && is_first_busy && second_load < first_load;
        if is_better && !second.counter.consecutive_errors.has_errors() {
            second.slot
        } else {
            self.slot
        }
    }
}

impl WeightedSet {
    pub(super) fn total_weight(&self) -> u64 {
        self.cumulative_weights.last().copied().unwrap_or(0)
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = &Arc<Slot>> {
        self.chunks.iter().flat_map(|chunk| &chunk.slots)
    }

    /// Chooses an accepted backend, and skips an ejected one unless its *trial request* is due: an
    /// occasional request that tests whether it has recovered.
    pub(super) fn choose_working(
        &self,
        key: Option<u64>,
        accept: &impl Fn(&Slot) -> bool,
        is_ejected: impl Fn(&Slot) -> bool,
    ) -> Option<&Arc<Slot>> {
        let chosen = self.choose(key, accept)?;
        if !is_ejected(chosen) {
            return Some(chosen);
        }

        let requests_per_draw = self.total_weight() / chosen.weight;
        let errors = &chosen.counter.consecutive_errors;
        let gets_trial = errors.take_trial(requests_per_draw);
        if gets_trial {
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
        if self.total_weight() == 0 {
            return None;
        }

        let Some(key) = key else {
            return self.draw(accept);
        };

        let build_rings = || Arc::new(KeyRings::new(self.slots()));
        self.rings.get_or_init(build_rings).choose(key, accept)
    }

    /// Draws two different backends that are accepted, and returns the first unless the second is
    /// better.
    fn draw(&self, accept: &impl Fn(&Slot) -> bool) -> Option<&Arc<Slot>> {
        let total = self.total_weight();
        let first = draw_accepted(|| self.backend_at(fastrand::u64(..total)), accept);
        let Some(first) = first else {
            return self.choose_among_all(accept);
        };
        if first.open_requests() == 0 {
            return Some(first.slot);
        }

        // Beside one heavy backend, a light one such as a canary would always be the second draw.
        // Skipping some of those draws keeps it within three times its share.
        let other_weight = total - first.weight;
        let has_most_weight = first.weight > other_weight;
        if has_most_weight && fastrand::u64(..total) >= SECOND_DRAW_FACTOR * other_weight {
            return Some(first.slot);
        }

        let second = draw_accepted(|| self.draw_other(first), accept);
        Some(first.better_slot(second))
    }

    /// Draws among all backends but one, by skipping its range.
    fn draw_other(&self, first: DrawnBackend<'_>) -> DrawnBackend<'_> {
        let mut point = fastrand::u64(..self.total_weight() - first.weight);
        if point >= first.start {
            point += first.weight;
        }
        self.backend_at(point)
    }

    /// The backend whose range contains `point`, which must be below the total weight.
    fn backend_at(&self, point: u64) -> DrawnBackend<'_> {
        let (chunk_index, chunk_start) = find_range(&self.cumulative_weights, point);
        let chunk = &self.chunks[chunk_index];
        let (index, start) = find_range(&chunk.cumulative_weights, point - chunk_start);
        let weight = chunk.cumulative_weights[index] - start;

        DrawnBackend {
            slot: &chunk.slots[index],
            counter: &chunk.counters[index],
            start: chunk_start + start,
            weight,
        }
    }

    /// Draws in one pass over all backends. Each gets a random sort key, and the two lowest keys
    /// are two draws by weight (Efraimidis and Spirakis, 2006).
    fn choose_among_all(&self, accept: &impl Fn(&Slot) -> bool) -> Option<&Arc<Slot>> {
        let mut first: Option<(f64, DrawnBackend<'_>)> = None;
        let mut second = None;
        let mut start = 0;

        for slot in self.slots() {
            let drawn = DrawnBackend {
                slot,
                counter: &slot.counter,
                start,
                weight: slot.weight,
            };
            start += slot.weight;
            if !accept(slot) {
                continue;
            }

            let exponential_draw = -(1.0 - fastrand::f64()).ln();
            #[expect(clippy::cast_precision_loss, reason = "a weight has 32 bits")]
            let sort_key = exponential_draw / slot.weight as f64;

            if first.is_none_or(|(lowest, _)| sort_key < lowest) {
                second = first;
                first = Some((sort_key, drawn));
            } else if second.is_none_or(|(lowest, _)| sort_key < lowest) {
                second = Some((sort_key, drawn));
            }
        }

        let (_, first) = first?;
        let second = second.map(|(_, drawn)| drawn);
        Some(first.better_slot(second))
    }

    /// Adds a backend whose weight is not 0. Returns its chunk, for `remove`.
    pub(super) fn insert(&mut self, slot: &Arc<Slot>) -> usize {
        let free_chunk = self
            .chunks
            .iter()
            .position(|chunk| chunk.slots.len() < CHUNK_LEN);
        let chunk_index = free_chunk.unwrap_or(self.chunks.len());
        if free_chunk.is_none() {
            self.chunks.push(Arc::default());
        }

        self.edit_chunk(chunk_index, |slots| slots.push(Arc::clone(slot)));
        chunk_index
    }

    pub(super) fn remove(&mut self, chunk_index: usize, slot: &Arc<Slot>) {
        self.edit_chunk(chunk_index, |slots| {
            slots.retain(|other| !Arc::ptr_eq(other, slot));
        });
    }

    fn edit_chunk(&mut self, chunk_index: usize, edit: impl FnOnce(&mut Vec<Arc<Slot>>)) {
        self.rings.take(); // the next choice by key rebuilds them

        let mut slots = self.chunks[chunk_index].slots.clone();
        edit(&mut slots);

        let counters = slots.iter().map(|slot| Arc::clone(&slot.counter)).collect();
        let cumulative_weights = running_sums(slots.iter().map(|slot| slot.weight));
        self.chunks[chunk_index] = Arc::new(Chunk {
            slots,
            counters,
            cumulative_weights,
        });

        // An empty chunk in the middle stays, so that the others keep their indexes.
        while let Some(last) = self.chunks.last()
            && last.slots.is_empty()
        {
            self.chunks.pop();
        }

        let chunk_weights = self.chunks.iter().map(|chunk| chunk.total_weight());
        self.cumulative_weights = running_sums(chunk_weights);
    }
}

/// Repeats `draw` until its backend is accepted, at most `DRAWS_MAX` times.
#[inline]
fn draw_accepted<'a>(
    draw: impl Fn() -> DrawnBackend<'a>,
    accept: &impl Fn(&Slot) -> bool,
) -> Option<DrawnBackend<'a>> {
    for _ in 0..DRAWS_MAX {
        let drawn = draw();
        if accept(drawn.slot) {
            return Some(drawn);
        }
    }
    None
}

/// The index of the range that contains `point`, and its start.
fn find_range(sums: &[u64], point: u64) -> (usize, u64) {
    let start_of = |index: usize| index.checked_sub(1).map_or(0, |previous| sums[previous]);

    // If the weights are equal, a division makes the search unnecessary.
    if let Some(quotient) = point.checked_div(sums[0]) {
        let guess = usize::try_from(quotient).unwrap_or(usize::MAX);
        let is_correct = guess < sums.len() && (start_of(guess)..sums[guess]).contains(&point);
        if is_correct {
            return (guess, start_of(guess));
        }
    }

    let index = sums.partition_point(|sum| *sum <= point);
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

    use phalanx_proto::proto::testing::cases;
    use proptest::prelude::*;

    use super::*;
    use crate::lb::{Backend, drain::ApplicationLoad};

    pub(in crate::lb::pool) fn slot(
        load: &ApplicationLoad,
        number: usize,
        weight: u32,
    ) -> Arc<Slot> {
        let entry = Arc::new(Backend {
            weight: Some(weight),
            ..Backend::default()
        });
        let counter = load.register_listed(&number.to_string());
        let address = ([127, 0, 0, 1], 80).into();
        Arc::new(Slot::new(entry, address, counter, Arc::new(|_, _| {})))
    }

    #[test]
    fn each_backend_has_as_many_points_as_its_weight_after_any_changes() {
        let changes = proptest::collection::vec((0_usize..400, 0_u32..4), 0..900);
        proptest!(ProptestConfig::with_cases(cases::count(16)), |(changes in changes)| {
            let load = ApplicationLoad::default();
            let mut set = WeightedSet::default();
            let mut members = BTreeMap::new();
            for (number, weight) in changes {
                if let Some((chunk_index, slot)) = members.remove(&number) {
                    set.remove(chunk_index, &slot);
                }
                if weight > 0 {
                    let slot = slot(&load, number, weight);
                    let chunk_index = set.insert(&slot);
                    members.insert(number, (chunk_index, slot));
                }
            }

            let mut points = BTreeMap::new();
            for point in 0..set.total_weight() {
                let drawn = set.backend_at(point);
                let range = drawn.start..drawn.start + drawn.slot.weight;
                prop_assert!(range.contains(&point));

                if members.len() != 1 {
                    let other = set.draw_other(drawn);
                    prop_assert!(!Arc::ptr_eq(other.slot, drawn.slot));
                }
                *points.entry(drawn.slot.name()).or_insert(0) += 1;
            }

            let weights = members.values().map(|(_, slot)| (slot.name(), slot.weight));
            prop_assert_eq!(points, weights.collect());
        });
    }

    #[test]
    fn a_change_of_a_large_pool_copies_one_chunk() {
        let load = ApplicationLoad::default();
        let mut set = WeightedSet::default();
        for number in 0..1_000 {
            set.insert(&slot(&load, number, u32::MAX));
        }

        let original = set.clone();
        set.insert(&slot(&load, 1_000, 1));

        let pairs = set.chunks.iter().zip(&original.chunks);
        let copied_chunks = pairs.filter(|(new, old)| !Arc::ptr_eq(new, old));
        assert_eq!(copied_chunks.count(), 1);
        assert_eq!(set.chunks.len(), 8);
    }
}
