//! Tests that delays neither cause accusations nor slow the detection of real failures.

use std::time::Duration;

use phalanx_proto::{EventKind, NodeId, NodeStatus};

use super::{assert_never_emitted, ms, secs, start_converged};
use crate::sim::{World, seeds};

fn start_idle(world: &mut World, count: usize) -> Vec<NodeId> {
    world.zones = None;
    let nodes = start_converged(world, count);
    world.run(secs(15));
    nodes
}

#[test]
fn a_sudden_delay_on_all_paths_causes_no_suspicion() {
    seeds(0..4, |world| {
        let nodes = start_idle(world, 8);

        world.link.delay = ms(150);
        world.run(secs(10));

        assert_never_emitted(world, EventKind::NodeSuspect, &nodes);
    });
}

#[test]
fn false_alarms_about_several_members_delay_accusations_for_a_while() {
    seeds(0..4, |world| {
        let nodes = start_idle(world, 8);

        for node in &nodes[..5] {
            pause_and_wait(world, node, ms(2_800), secs(1));
            assert!(world.any_emitted(EventKind::NodeSuspect, node));
        }

        // Right after the false alarms, a shorter pause causes no suspicion.
        pause_and_wait(world, &nodes[5], ms(1_300), secs(35));
        assert!(!world.any_emitted(EventKind::NodeSuspect, &nodes[5]));

        // Later, a pause of the same length causes a suspicion again.
        pause_and_wait(world, &nodes[6], ms(1_300), secs(1));
        assert!(world.any_emitted(EventKind::NodeSuspect, &nodes[6]));
    });
}

/// Pauses a node for `span`, and runs until `wait` after it has resumed.
fn pause_and_wait(world: &mut World, node: &NodeId, span: Duration, wait: Duration) {
    world.pause(node, span);
    world.run(span + wait);
}

#[test]
fn a_kill_is_known_quickly_right_after_a_period_of_overload() {
    seeds(0..4, |world| {
        let nodes = start_idle(world, 8);
        for _ in 0..8 {
            for node in &nodes {
                world.pause(node, secs(2));
            }
            world.run(ms(2_010));
        }
        world.run(secs(2));

        world.kill(&nodes[3]);
        world.run_until(ms(1_500), |world| {
            world.all_see(&nodes[3], NodeStatus::Dead)
        });
    });
}

#[test]
fn the_last_members_to_hear_from_a_crashed_node_declare_it_dead_with_the_others() {
    seeds(0..8, |world| {
        let nodes = start_idle(world, 8);

        world.crash(&nodes[3]);
        world.run_until(secs(5), |world| {
            world.any_emitted(EventKind::NodeDead, &nodes[3])
        });

        world.run_until(ms(250), |world| world.all_see(&nodes[3], NodeStatus::Dead));
    });
}
