//! Sorts and collects with little machine code, for cold paths: those that do not run for each
//! record or request.
//!
//! The standard library compiles its whole sort again for each closure, and for each iterator that
//! is collected into a `BTreeMap`. The sorts here share one copy, at the price of an allocation,
//! and an indirect call for each comparison.

use std::{cmp::Ordering, collections::BTreeMap};

/// Stable sorts of a slice, with the same results as the matching methods of the standard library.
///
/// "Cold" means a cold path: code that runs so rarely that its size matters more than its speed.
pub trait ColdSort<T> {
    /// Sorts by a comparison.
    fn cold_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    /// Sorts by a key that is computed once for each item.
    fn cold_sort_by_cached_key<K: Ord>(&mut self, key: impl Fn(&T) -> K);

    /// Sorts by a key that is computed for each comparison.
    fn cold_sort_by_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        self.cold_sort_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Sorts in ascending order.
    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        let order = sorted_indices(self.len(), &|a, b| compare(&self[a], &self[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }

    fn cold_sort_by_cached_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        let keys: Vec<_> = self.iter().map(key).collect();
        let order = sorted_indices(self.len(), &|a, b| keys[a].cmp(&keys[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }
}

fn sorted_indices(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices: Vec<_> = (0..len).collect();
    indices.sort_by(|a, b| compare(*a, *b));
    indices
}

/// Moves the item at `order[index]` to `index`, one cycle of the permutation at a time. Setting
/// `order[index]` to `index` marks that position as done, so that no cycle is followed twice.
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut index = start;
        while order[index] != start {
            let source = order[index];
            swap(index, source);
            order[index] = index;
            index = source;
        }
        order[index] = index;
    }
}

/// Collects entries by inserting them, which shares the code of the map's other insertions.
pub trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Returns the map. A repeated key keeps its last value.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_results_are_those_of_the_standard_library() {
        proptest!(|(items in prop::collection::vec((0_u8..16, any::<u8>()), 0..100))| {
            let mut expected = items.clone();
            expected.sort_by_key(|&(key, _)| key);

            let mut by_key = items.clone();
            by_key.cold_sort_by_key(|&(key, _)| key);
            prop_assert_eq!(&by_key, &expected);

            let mut by_cached_key = items.clone();
            by_cached_key.cold_sort_by_cached_key(|&(key, _)| key);
            prop_assert_eq!(&by_cached_key, &expected);

            prop_assert_eq!(items.into_iter().collect_map(), BTreeMap::from_iter(expected));
        });
    }
}
