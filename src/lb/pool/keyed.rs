//! Chooses a backend by a key: consistent hashing by weight, with the logarithmic method
//! (Schindelhauer and Schomaker, 2005).
//!
//! A key's hash names one of many rings, and a point on it. Each backend has one point on each
//! ring. The backend with the least `-ln(1 - distance) / weight` wins. So a choice depends only on
//! names and weights, and a backend that goes takes only its own keys along. Balancers of all
//! releases must choose alike, so none of this may change.
//!
//! Unlike ketama, this needs no more points for a greater weight. A ring is sorted when a key first
//! needs it, which spreads the cost of a change over many requests.

use std::sync::{Arc, OnceLock};

use super::slot::Slot;
use crate::types::members::mix;
use crate::util::small_map::SmallMap;

/// More rings spread the keys more evenly. Each costs four bytes for each backend.
const RINGS: u32 = 512;
/// Each jump towards a point leaves about the square root of the way.
const JUMPS: usize = 2;

/// The backends in classes whose weights differ by less than two times, so that a search in each
/// ends after few points.
pub(super) struct KeyRings(Vec<WeightClass>);

struct WeightClass {
    slots: Vec<Arc<Slot>>,
    /// The slots' hashes, which a search reads without a cache miss for each.
    hashes: Vec<u64>,
    heaviest: u64,
    /// Each ring has the indexes of the slots, in the order of their points.
    rings: Vec<OnceLock<Box<[u32]>>>,
}

/// The best backend so far.
#[derive(Clone, Copy)]
struct Nearest<'a> {
    slot: &'a Arc<Slot>,
    distance: u32,
}

impl KeyRings {
    pub(super) fn new<'a>(slots: impl Iterator<Item = &'a Arc<Slot>>) -> Self {
        let mut classes = SmallMap::<_, Vec<_>>::new();
        for slot in slots {
            classes
                .entry(slot.weight.ilog2())
                .or_default()
                .push(Arc::clone(slot));
        }
        Self(classes.into_values().rev().map(WeightClass::new).collect())
    }

    /// The best of the accepted backends for a key's hash.
    pub(super) fn choose(&self, key: u64, accept: &dyn Fn(&Slot) -> bool) -> Option<&Arc<Slot>> {
        let (ring, point) = place_of(key);
        let mut best = None::<Nearest<'_>>;
        for class in &self.0 {
            for (slot, distance) in class.around(ring, point) {
                if best.is_some_and(|best| best.beats(distance, class.heaviest)) {
                    break;
                }
                let candidate = Nearest { slot, distance };
                if best.is_none_or(|best| candidate.replaces(best)) && accept(slot) {
                    best = Some(candidate);
                }
            }
        }
        Some(best?.slot)
    }
}

impl Nearest<'_> {
    fn beats(self, distance: u32, weight: u64) -> bool {
        if self.slot.weight == weight {
            return self.distance < distance;
        }
        // In whole units, so that the last bit of a platform's logarithm hardly ever decides.
        u128::from(height(self.distance)) * u128::from(weight)
            < u128::from(height(distance)) * u128::from(self.slot.weight)
    }

    /// The lesser name breaks a tie.
    fn replaces(self, best: Self) -> bool {
        self.beats(best.distance, best.slot.weight)
            || (!best.beats(self.distance, self.slot.weight) && self.slot.name() < best.slot.name())
    }
}

impl WeightClass {
    fn new(slots: Vec<Arc<Slot>>) -> Self {
        Self {
            hashes: slots.iter().map(|slot| slot.hash).collect(),
            heaviest: slots.iter().map(|slot| slot.weight).max().unwrap_or(0),
            rings: (0..RINGS).map(|_| OnceLock::new()).collect(),
            slots,
        }
    }

    /// The backends by their distance from a point of a ring, in either direction.
    fn around(&self, ring: u32, point: u32) -> impl Iterator<Item = (&Arc<Slot>, u32)> {
        let order = self.rings[ring as usize].get_or_init(|| self.sorted(ring));
        let point_at = move |position: usize| point_of(self.hashes[order[position] as usize], ring);
        let last = order.len() - 1;
        let first_after = search(order.len(), point, point_at);
        let mut after = if first_after > last { 0 } else { first_after };
        let mut before = first_after.checked_sub(1).unwrap_or(last);
        (0..order.len()).map(move |_| {
            let ahead = point_at(after).wrapping_sub(point);
            let behind = point.wrapping_sub(point_at(before));
            let position = if ahead <= behind { after } else { before };
            if ahead <= behind {
                after = if after == last { 0 } else { after + 1 };
            } else {
                before = before.checked_sub(1).unwrap_or(last);
            }
            (&self.slots[order[position] as usize], ahead.min(behind))
        })
    }

    fn sorted(&self, ring: u32) -> Box<[u32]> {
        let mut points: Vec<_> = self
            .hashes
            .iter()
            .map(|hash| point_of(*hash, ring))
            .zip(0..)
            .collect();
        points.sort_unstable_by_key(|(point, _)| *point);
        points.iter().map(|(_, index)| *index).collect()
    }
}

/// The first of `len` places whose point is not below `point`, or `len`. Points are uniform, so it
/// interpolates.
fn search(len: usize, point: u32, point_at: impl Fn(usize) -> u32) -> usize {
    let expected_position = |point: u32| ((u64::from(point) * len as u64) >> 32) as usize;
    let mut position = expected_position(point);
    for _ in 0..JUMPS {
        position = (position + expected_position(point))
            .saturating_sub(expected_position(point_at(position)))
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
const fn place_of(key: u64) -> (u32, u32) {
    (key as u32 % RINGS, (key >> 32) as u32)
}

fn point_of(backend_hash: u64, ring: u32) -> u32 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    (mix(backend_hash.wrapping_add(GOLDEN_RATIO.wrapping_mul(ring.into()))) >> 32) as u32
}

/// Turns a distance, which is uniform up to half of the ring, into an exponential one. The least of
/// those falls to each backend in proportion to its weight.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "rounds a positive number, and saturates"
)]
fn height(distance: u32) -> u64 {
    let half = f64::from(1_u32 << 31);
    (-(1.0 - f64::from(distance) / half).ln() * half * 4.0).round() as u64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::lb::{drain::ProgramLoad, pool::weighted::tests::slot};

    #[test]
    fn a_search_finds_the_backend_that_a_scan_finds() {
        let weights = proptest::collection::vec(prop_oneof![1..20_u32, Just(u32::MAX)], 1..200);
        proptest!(crate::dev::cases::proptest(256), |(weights in weights, keys: [u64; 20], refused in 0..4_u64)| {
            let program = ProgramLoad::default();
            let slots: Vec<_> = weights.iter().enumerate().map(|(at, weight)| slot(&program, at, *weight)).collect();
            let rings = KeyRings::new(slots.iter());
            let accept = |slot: &Slot| slot.hash % 4 >= refused && (refused == 0 || slot.weight < 20);
            for key in keys.into_iter().chain([0, u64::MAX]) {
                let (ring, point) = place_of(key);
                let all = slots.iter().filter(|slot| accept(slot)).map(|slot| {
                    let ahead = point_of(slot.hash, ring).wrapping_sub(point);
                    Nearest { slot, distance: ahead.min(ahead.wrapping_neg()) }
                });
                let best = all.reduce(|best, other| if other.replaces(best) { other } else { best });
                prop_assert_eq!(rings.choose(key, &accept).map(|slot| slot.name()), best.map(|best| best.slot.name()));
            }
        });
    }
}
