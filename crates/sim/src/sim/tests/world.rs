//! Tests the simulator itself: runs are deterministic, and a cluster forms.

use std::time::Duration;

use crate::sim::{World, fault_scenario::run_with_faults, seeds};

#[test]
fn five_nodes_join_through_one_seed() {
    seeds(0..8, |world| {
        world.start(5);
        world.run_until(Duration::from_secs(5), World::all_agree);
        world.run(Duration::from_secs(4));

        for node in &world.names[1..] {
            assert!(world.process(node).outputs.synced_peers.is_some());
        }
    });
}

mod slow {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_trace() {
        assert_eq!(trace_hash_for_seed(7), trace_hash_for_seed(7));
        assert_ne!(trace_hash_for_seed(7), trace_hash_for_seed(8));
    }

    fn trace_hash_for_seed(seed: u64) -> u64 {
        let mut world = World::new(seed);
        run_with_faults(&mut world, 8, Duration::from_secs(20), None);
        world.trace_hash()
    }
}
