//! Tests convergence after a random mix of faults.

use super::secs;
use crate::dev::{
    cases,
    sim::{fault_scenario::storm, seeds},
};

mod slow {
    use super::*;

    #[test]
    fn a_cluster_in_a_storm_comes_to_agree() {
        let nodes = if cases::all() { 32 } else { 12 };
        seeds(0..6, |world| {
            storm(world, nodes, secs(120), None);
        });
    }
}
