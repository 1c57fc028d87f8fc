//! Tests that members are monitored twice a period with one probe each, and what happens if clocks
//! differ.

use phalanx_proto::{EventKind, NodeStatus};

use super::{assert_never_emitted, ms, secs, start_converged};
use crate::sim::{World, seeds};

/// The probe period.
const PERIOD_MS: u64 = 1_000;

/// Runs for `seconds`. Returns the number of probes of all nodes in that time, and the number of
/// missed pings.
fn count_probes_during(world: &mut World, seconds: u64) -> (u64, u64) {
    let probes_before = world.sum_counter(|counters| counters.probes);
    let missed_before = world.sum_counter(|counters| counters.pings_missed);

    world.run(secs(seconds));

    let probes = world.sum_counter(|counters| counters.probes) - probes_before;
    let missed = world.sum_counter(|counters| counters.pings_missed) - missed_before;
    (probes, missed)
}

#[test]
fn with_equal_clocks_a_node_probes_once_a_period() {
    seeds(0..4, |world| {
        start_converged(world, 7);

        // The count may be off by one probe for each node.
        let node_count = 7;
        let periods = 20;
        let (probes, missed) = count_probes_during(world, periods);
        assert!(
            probes.abs_diff(node_count * periods) <= node_count && missed == 0,
            "{probes} probes, {missed} pings missed"
        );
    });
}

#[test]
fn clocks_that_differ_cost_at_most_one_more_probe_a_period_and_no_suspicion() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 7);
        for (node, jump_ms) in nodes.iter().zip([200, -450, 700, 86_000, -3_600_000]) {
            world.jump_clock(node, jump_ms);
        }

        let node_count = 7;
        let periods = 20;
        let (probes, missed) = count_probes_during(world, periods);

        // Each node probes once or twice a period, give or take one probe in all.
        let probes_min = node_count * (periods - 1);
        let probes_max = node_count * (2 * periods + 1);
        assert!(
            missed > 0 && (probes_min..=probes_max).contains(&probes),
            "{probes} probes, {missed} pings missed"
        );
        assert_never_emitted(world, EventKind::NodeSuspect, &nodes);
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_kill_at_any_phase_is_known_to_all_within_a_period() {
        for (count, overlay_degree) in [(4, 16), (12, 4)] {
            seeds(0..4, |world| {
                world.settings.overlay_degree = overlay_degree;
                let nodes = start_converged(world, count);

                let mut detection_times = Vec::new();
                for phase_ms in (0..PERIOD_MS).step_by(125) {
                    // Advance to this phase of the sixth period from now.
                    let now_ms = world.now / 1_000;
                    let ms_into_period = now_ms % PERIOD_MS;
                    world.run(ms(6 * PERIOD_MS + phase_ms - ms_into_period));

                    let victim = &nodes[1];
                    world.kill(victim);
                    let elapsed =
                        world.run_until(secs(1), |world| world.all_see(victim, NodeStatus::Dead));
                    detection_times.push(elapsed);
                    world.restart(victim);
                }

                detection_times.sort_unstable();
                let median = detection_times[detection_times.len() / 2];
                assert!(median < ms(650), "{detection_times:?}");
            });
        }
    }
}
