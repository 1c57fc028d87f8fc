//! Chooses a backend by a key: consistent hashing by weight, with the logarithmic method
//! (Schindelhauer and Schomaker, 2005).
//!
//! A key's hash selects one of many rings, and a point on it. Each backend has one point on each
//! ring. The backend with the lowest `-ln(1 - distance) / weight` wins. So a choice depends only on
//! names and weights, and removing a backend moves only its own keys. Balancers of all releases
//! must make the same choice, so none of this may change.
//!
//! Unlike ketama, this needs no more points for a greater weight. A ring is sorted when a key first
//! needs it, which spreads the cost of a change over many requests.

use std::sync::{Arc, OnceLock};

use phalanx_proto::{types::members::mix, util::small_map::SmallMap};

use super::slot::Slot;

/// More rings spread the keys more evenly. Each costs four bytes for each backend.
const RINGS: u32 = 512;
/// Each interpolation step reduces the distance to a point to about its square root.
const INTERPOLATION_STEPS: usize = 2;
/// The number of bits of a point on a ring.
const POINT_BITS: u32 = 32;
/// The scale of an exponential distance before rounding, relative to the ring's points.
const SCORE_SCALE: f64 = 4.0;

/// The backends, grouped into classes whose weights differ by less than a factor of two. A search
/// in each class then ends after a few points.
pub(super) struct KeyRings(Vec<WeightClass>);

struct WeightClass {
    slots: Vec<Arc<Slot>>,
    /// The slots' hashes, which a search reads without a cache miss for each.
    hashes: Vec<u64>,
    max_weight: u64,
    /// Each ring has the indexes of the slots, in the order of their points.
    rings: Vec<OnceLock<Box<[u32]>>>,
}

/// A backend, and its distance from a key's point.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    slot: &'a Arc<Slot>,
    distance: u32,
}

impl KeyRings {
    pub(super) fn new<'a>(slots: impl Iterator<Item = &'a Arc<Slot>>) -> Self {
        let mut classes = SmallMap::<_, Vec<_>>::new();
        for slot in slots {
            let class = classes.entry(slot.weight.ilog2()).or_default();
            class.push(Arc::clone(slot));
        }

        let heaviest_first = classes.into_values().rev();
        Self(heaviest_first.map(WeightClass::new).collect())
    }

    /// The best of the accepted backends for a key's hash.
    pub(super) fn choose(&self, key: u64, accept: &dyn Fn(&Slot) -> bool) -> Option<&Arc<Slot>> {
        let (ring, point) = locate_key(key);

        let mut best = None::<Candidate<'_>>;
        for class in &self.0 {
            for (slot, distance) in class.by_distance(ring, point) {
                // The rest of the class is at least this far away, and no heavier than its maximum.
                if best.is_some_and(|best| best.beats(distance, class.max_weight)) {
                    break;
                }

                let candidate = Candidate { slot, distance };
                let is_better = best.is_none_or(|best| candidate.replaces(best));
                if is_better && accept(slot) {
                    best = Some(candidate);
                }
            }
        }

        best.map(|best| best.slot)
    }
}

impl Candidate<'_> {
    /// Whether this candidate is strictly better than a backend with this distance and weight.
    fn beats(self, distance: u32, weight: u64) -> bool {
        if self.slot.weight == weight {
            return self.distance < distance;
        }

        // Scores are integers, so that the last bit of a platform's logarithm hardly ever decides.
        let own_score = u128::from(exponential_distance(self.distance)) * u128::from(weight);
        let other_score = u128::from(exponential_distance(distance)) * u128::from(self.slot.weight);
        own_score < other_score
    }

    /// Whether this candidate is better than `best`. The lesser name breaks a tie.
    fn replaces(self, best: Self) -> bool {
        if self.beats(best.distance, best.slot.weight) {
            return true;
        }

        let is_tie = !best.beats(self.distance, self.slot.weight);
        is_tie && self.slot.name() < best.slot.name()
    }
}

impl WeightClass {
    fn new(slots: Vec<Arc<Slot>>) -> Self {
        Self {
            hashes: slots.iter().map(|slot| slot.hash).collect(),
            max_weight: slots.iter().map(|slot| slot.weight).max().unwrap_or(0),
            rings: (0..RINGS).map(|_| OnceLock::new()).collect(),
            slots,
        }
    }

    /// The backends by their distance from a point of a ring, in either direction.
    fn by_distance(&self, ring: u32, point: u32) -> impl Iterator<Item = (&Arc<Slot>, u32)> {
        let slot_indexes = self.rings[ring as usize].get_or_init(|| self.sorted_ring(ring));
        let point_at =
            move |position: usize| point_of(self.hashes[slot_indexes[position] as usize], ring);

        // Two cursors move away from the point in opposite directions, and wrap around.
        let last = slot_indexes.len() - 1;
        let first_after = interpolation_search(slot_indexes.len(), point, point_at);
        let mut after = if first_after > last { 0 } else { first_after };
        let mut before = first_after.checked_sub(1).unwrap_or(last);

        (0..slot_indexes.len()).map(move |_| {
            let ahead = point_at(after).wrapping_sub(point);
            let behind = point.wrapping_sub(point_at(before));

            let is_ahead_nearer = ahead <= behind;
            let position = if is_ahead_nearer { after } else { before };
            if is_ahead_nearer {
                after = if after == last { 0 } else { after + 1 };
            } else {
                before = before.checked_sub(1).unwrap_or(last);
            }

            let slot = &self.slots[slot_indexes[position] as usize];
            let distance = ahead.min(behind);
            (slot, distance)
        })
    }

    fn sorted_ring(&self, ring: u32) -> Box<[u32]> {
        let points = self.hashes.iter().map(|hash| point_of(*hash, ring));
        let mut points: Vec<_> = points.zip(0..).collect();
        points.sort_unstable_by_key(|(point, _)| *point);
        points.iter().map(|(_, index)| *index).collect()
    }
}

/// Returns the first of `len` positions whose point is not below `point`, or `len`. Points are
/// uniform, so the search interpolates.
fn interpolation_search(len: usize, point: u32, point_at: impl Fn(usize) -> u32) -> usize {
    let expected_position = |point: u32| ((u64::from(point) * len as u64) >> POINT_BITS) as usize;

    let mut position = expected_position(point);
    for _ in 0..INTERPOLATION_STEPS {
        // Move by the number of positions that are expected between the two points.
        let actual_point = point_at(position);
        position = (position + expected_position(point))
            .saturating_sub(expected_position(actual_point))
            .min(len - 1);
    }

    while position < len && point_at(position) < point {
        position += 1;
    }
    while position > 0 && point_at(position - 1) >= point {
        position -= 1;
    }

    position
}

/// The ring and the point of a key's hash.
#[expect(clippy::cast_possible_truncation, reason = "the halves of the hash")]
const fn locate_key(key: u64) -> (u32, u32) {
    let ring = key as u32 % RINGS;
    let point = (key >> POINT_BITS) as u32;
    (ring, point)
}

fn point_of(backend_hash: u64, ring: u32) -> u32 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

    let offset = GOLDEN_RATIO.wrapping_mul(ring.into());
    (mix(backend_hash.wrapping_add(offset)) >> POINT_BITS) as u32
}

/// Turns a distance, which is uniform up to half of the ring, into an exponential one. Each backend
/// then has the lowest weighted distance with a probability in proportion to its weight.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "rounds a positive number, and saturates"
)]
fn exponential_distance(distance: u32) -> u64 {
    let half_ring = f64::from(1_u32 << (POINT_BITS - 1));
    let exponential = -(1.0 - f64::from(distance) / half_ring).ln();
    (exponential * half_ring * SCORE_SCALE).round() as u64
}

#[cfg(test)]
mod tests {
    use phalanx_proto::proto::testing::cases;
    use proptest::prelude::*;

    use super::*;
    use crate::lb::{drain::ApplicationLoad, pool::weighted::tests::slot};

    /// The weight from which a backend counts as heavy.
    const HEAVY_WEIGHT: u32 = 20;

    #[test]
    fn a_search_finds_the_backend_that_a_scan_finds() {
        let weights =
            proptest::collection::vec(prop_oneof![1..HEAVY_WEIGHT, Just(u32::MAX)], 1..200);
        let config = ProptestConfig::with_cases(cases::count(256));
        proptest!(config, |(weights in weights, keys: [u64; 20], refused_quarters in 0..4_u64)| {
            let load = ApplicationLoad::default();
            let slots: Vec<_> = weights
                .iter()
                .enumerate()
                .map(|(index, weight)| slot(&load, index, *weight))
                .collect();
            let rings = KeyRings::new(slots.iter());
            let accept = |slot: &Slot| is_accepted(slot, refused_quarters);

            for key in keys.into_iter().chain([0, u64::MAX]) {
                let chosen = rings.choose(key, &accept).map(|slot| slot.name());
                prop_assert_eq!(chosen, scan(&slots, key, accept));
            }
        });
    }

    /// Refuses `refused_quarters` quarters of the hashes and, unless that is 0, the heavy backends
    /// too.
    fn is_accepted(slot: &Slot, refused_quarters: u64) -> bool {
        if refused_quarters == 0 {
            return true;
        }

        let quarter = slot.hash % 4;
        quarter >= refused_quarters && slot.weight < u64::from(HEAVY_WEIGHT)
    }

    /// Finds the name of the best accepted backend by comparing all of them.
    fn scan(slots: &[Arc<Slot>], key: u64, accept: impl Fn(&Slot) -> bool) -> Option<&str> {
        let (ring, point) = locate_key(key);

        let mut best = None;
        for slot in slots.iter().filter(|slot| accept(slot)) {
            let ahead = point_of(slot.hash, ring).wrapping_sub(point);
            let distance = ahead.min(ahead.wrapping_neg());
            let candidate = Candidate { slot, distance };
            if best.is_none_or(|best| candidate.replaces(best)) {
                best = Some(candidate);
            }
        }

        best.map(|best| best.slot.name())
    }
}
