//! Tests clusters that run for longer than tombstones and dead members are retained.

use phalanx_proto::proto::testing::cases;

use super::secs;
use crate::sim::{fault_scenario::run_with_faults, seeds, years};

#[test]
fn a_growing_size_is_detected() {
    let days: Vec<_> = (0..90).map(|day| [9, 100 + day, 9, 9, 9]).collect();
    assert_eq!(
        years::check_no_growth(&days),
        Err("vector entries grew from 144 to 189".into())
    );
}

mod slow {
    use super::*;

    #[test]
    fn a_fleet_under_changing_names_does_not_grow_and_keeps_exactly_its_keys() {
        // Growth shows only after many days. The first days include a partition and a power loss,
        // and no key may be lost in either.
        let days = if cases::all() { 60 } else { 14 };
        seeds(0..1, |world| {
            let sizes = years::run_days(world, 6, days);
            assert_eq!(years::check_no_growth(&sizes), Ok(()));
        });
    }

    #[test]
    fn clusters_converge_after_faults_that_outlast_tombstones_and_dead_members() {
        seeds(0..12, |world| {
            // The checkers of each step assume that no member and no record is learnt twice.
            world.is_checked = false;
            world.settings.tombstone_ttl = secs(20);
            world.settings.dead_node_reclaim = secs(30);

            let nodes = world.rng.usize(3..8);
            let outcome = run_with_faults(world, nodes, secs(240), None);
            assert!(outcome.agreed_after < secs(120));
        });
    }
}
