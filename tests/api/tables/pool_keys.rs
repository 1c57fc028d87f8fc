//! Tests a pool's choice by a key.

use phalanx::lb::{FleetRules, pool::Pool};

use super::list;
use super::pool::{alone, assert_near, hold, set, shares};

fn homes(pool: &Pool, keys: usize) -> Vec<u16> {
    (0..keys)
        .map(|user| {
            pool.pick_by(format!("user-{user}"))
                .unwrap()
                .address()
                .port()
        })
        .collect()
}

/// The expected backends were computed by a scan, with `openssl mac SIPHASH`.
#[test]
fn a_key_has_the_same_backend_in_every_release_whatever_the_order_of_the_list() {
    for order in [[1, 2, 3, 4, 5], [4, 2, 5, 1, 3]] {
        let (_cluster, fleet) = alone(FleetRules::default(), None);
        let pool = fleet.pool("web");
        for number in order {
            set(&fleet, number, |entry| entry.weight = Some(number.into()));
            homes(&pool, 16);
        }
        assert_eq!(
            homes(&pool, 16),
            [4, 5, 4, 3, 3, 2, 5, 4, 5, 1, 5, 2, 3, 5, 1, 2]
        );
    }
}

#[test]
fn keys_follow_the_weights() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    for (number, weight) in [(1, 2), (2, 18), (3, 30), (4, 50)] {
        set(&fleet, number, |entry| {
            entry.weight = Some(weight * 10_000_000);
        });
    }
    let (pool, mut users) = (fleet.pool("web"), 0_u32..);
    let shares = shares(|| pool.pick_by(users.next().unwrap().to_le_bytes()).unwrap());
    assert_near(&shares, &[(1, 2), (2, 18), (3, 30), (4, 50)]);
}

#[test]
fn only_the_keys_of_a_backend_move_when_it_is_taken_out_or_set_aside() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 10);
    let pool = fleet.pool("web");
    let before = homes(&pool, 2_000);
    set(&fleet, 7, |entry| entry.disabled = Some(String::new()));
    let without = homes(&pool, 2_000);
    assert!(
        before
            .iter()
            .zip(&without)
            .all(|(old, new)| (old == new) == (*old != 7))
    );
    set(&fleet, 7, |_| {});
    assert_eq!(homes(&pool, 2_000), before);
    (0..5).for_each(|_| hold(&pool, "web-7").erred());
    assert!(before[..80].contains(&7));
    assert_eq!(homes(&pool, 80), without[..80]);
}
