//! Reproduces the simulated fleet's known bugs, which docs/internals/known-faults.md lists. Each
//! test asserts the correct result, and is expected to fail.

use std::time::Duration;

use super::SimFleet;
use crate::dev::sim::seeds;

const SPAN: Duration = Duration::from_secs(600);

#[test]
#[should_panic(expected = "it has 1 owners after")]
fn a_flow_stays_with_the_node_that_gets_its_packets() {
    seeds(185..186, |world| {
        let mut fleet = SimFleet::start(world);
        fleet.skips_ownerless_flows = true;
        fleet.start_events(world);

        fleet.run(world, SPAN);
    });
}

#[test]
#[should_panic(expected = "it has 0 owners after")]
fn a_flow_has_an_owner_within_three_seconds() {
    seeds(7..8, |world| {
        let mut fleet = SimFleet::start(world);
        fleet.start_events(world);

        fleet.run(world, SPAN);
    });
}
