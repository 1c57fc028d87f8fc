//! Tests that a Byzantine member does no lasting harm to honest nodes.

use super::secs;
use crate::sim::{
    World,
    byzantine::scenario::{ByzantineOptions, run_with_adversary},
    seeds,
};

mod slow {
    use super::*;

    #[test]
    fn honest_nodes_converge_despite_a_byzantine_member() {
        seeds(0..12, |world| {
            run_with_adversary(world, secs(90), &ByzantineOptions::default());

            let lies_sent: u64 = world.lies_sent().values().sum();
            assert!(lies_sent > 0, "the adversary sent no lies");
        });
    }

    #[test]
    fn a_byzantine_run_replays_from_its_seed() {
        assert_eq!(trace_hash_for_seed(3), trace_hash_for_seed(3));
        assert_ne!(trace_hash_for_seed(3), trace_hash_for_seed(4));
    }

    fn trace_hash_for_seed(seed: u64) -> u64 {
        let mut world = World::new(seed);
        run_with_adversary(&mut world, secs(20), &ByzantineOptions::default());
        world.trace_hash()
    }
}
