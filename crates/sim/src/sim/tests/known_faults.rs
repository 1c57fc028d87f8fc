//! The faults of the protocol that docs/internals/known-faults.md lists. Each test expects to fail.

use super::{
    clocks::{TEN_YEARS_MS, reboot_with_clock_jump, routes},
    secs, start_converged,
};
use crate::sim::seeds;

#[test]
#[should_panic(expected = "the write has spread")]
fn a_write_in_a_wrong_epoch_survives_a_reboot_that_corrects_the_clock() {
    seeds(0..1, |world| {
        world.is_checked = false;
        let nodes = start_converged(world, 3);

        reboot_with_clock_jump(world, &nodes[2], TEN_YEARS_MS);
        world.broadcast(&nodes[2], &routes(), "key", "new");
        reboot_with_clock_jump(world, &nodes[2], -TEN_YEARS_MS);

        world.run_to_agreement(secs(90));
        let has_spread = world.all_read(&routes(), "key", Some("new"));
        assert!(has_spread, "the write has spread");
    });
}
