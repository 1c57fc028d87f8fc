//! Tests convergence after a random mix of faults.

use phalanx_proto::proto::testing::cases;

use super::secs;
use crate::sim::{fault_scenario::run_with_faults, seeds};

mod slow {
    use super::*;

    #[test]
    fn a_cluster_converges_after_a_random_mix_of_faults() {
        let nodes = if cases::all() { 32 } else { 12 };
        seeds(0..6, |world| {
            run_with_faults(world, nodes, secs(120), None);
        });
    }
}
