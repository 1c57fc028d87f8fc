//! Reproduces the simulated fleet's known bugs, which docs/internals/known-faults.md lists. Each
//! test asserts the correct result, and is expected to fail.

use std::time::Duration;

use super::SimFleet;
use crate::dev::sim::seeds;

#[test]
#[should_panic(expected = "the one that gets its packets among them: false")]
fn a_flow_stays_with_the_node_that_gets_its_packets() {
    seeds(101..102, |world| {
        let mut fleet = SimFleet::start(world);
        fleet.start_events(world);

        fleet.run(world, Duration::from_secs(600));
    });
}
