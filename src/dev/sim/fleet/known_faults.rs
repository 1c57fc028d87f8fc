//! The simulated fleet's faults from docs/internals/known-faults.md. Each test asserts the right
//! result, and expects to fail.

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
