//! Compares `SmallMap` with `BTreeMap`.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::SmallMap;

#[test]
fn a_small_map_behaves_like_a_b_tree() {
    proptest!(|(initial: Vec<(u8, u8)>, steps: Vec<(u8, u8, u8)>)| {
        let mut map: SmallMap<_, _> = initial.iter().copied().collect();
        let mut model: BTreeMap<_, _> = initial.into_iter().collect();

        for (operation, key, value) in steps {
            match operation % 6 {
                0 => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                1 => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                2 => {
                    let expected = model.entry(key).or_insert(value);
                    prop_assert_eq!(map.entry(key).or_insert(value), expected);
                }
                3 => prop_assert_eq!(map.pop_first(), model.pop_first()),
                4 => prop_assert_eq!(map.get_mut(&key), model.get_mut(&key)),
                _ => {
                    map.retain(|_, stored| *stored != value);
                    model.retain(|_, stored| *stored != value);
                }
            }

            prop_assert_eq!(map.get(&key), model.get(&key));
            prop_assert!(map.iter().eq(&model));
        }
    });
}

#[test]
fn a_small_map_frees_the_memory_of_a_burst() {
    let mut map = SmallMap::from([(0, 0)]);
    assert_eq!(map.0.capacity(), 1);

    map.extend((0..1_000).zip(0..));
    while map.pop_first().is_some() {}

    assert!(map.0.capacity() <= 8);
}
