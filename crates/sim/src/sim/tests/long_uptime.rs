//! Tests wrong clocks, and timeouts that are longer than the life of any one process.

use phalanx_proto::{NodeId, NodeStatus, types::state::StateType};

use super::{every_nth, named_zones, secs, start_converged};
use crate::sim::{World, seeds};

const THREE_DAYS_MS: i64 = 3 * 86_400_000;

#[test]
fn a_node_that_started_days_ahead_joins_with_its_writes_once_its_clock_is_right() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 3);
        world.is_checked = false; // The node's own epoch decreases.
        world.jump_clock(&nodes[2], THREE_DAYS_MS);
        world.restart(&nodes[2]);

        let types = [StateType::DRAIN, StateType::per_node("load")];
        for state_type in &types {
            world.broadcast(&nodes[2], state_type, "b1", "early");
        }

        world.run(secs(100));
        assert_eq!(world.status(&nodes[0], &nodes[2]), Some(NodeStatus::Dead));

        world.jump_clock(&nodes[2], -THREE_DAYS_MS);
        world.run_until(secs(10), |world| {
            world.is_in_sync(&nodes[2]) && world.all_agree()
        });

        for state_type in &types {
            assert!(stores_only(world, &nodes[0], state_type, "early"));

            world.broadcast(&nodes[2], state_type, "b1", "late");
            world.run_until(secs(1), |world| {
                stores_only(world, &nodes[0], state_type, "late")
            });
        }
    });
}

/// Whether the node has exactly one record of the type, with this text.
fn stores_only(world: &World, node: &NodeId, state_type: &StateType, text: &str) -> bool {
    let records = world.process(node).core.states(state_type);
    records.len() == 1 && records[0].value.as_bytes().ends_with(text.as_bytes())
}

#[test]
fn a_connected_node_keeps_its_epoch_when_its_clock_goes_back() {
    let mut world = World::new(0);
    let nodes = start_converged(&mut world, 3);

    world.jump_clock(&nodes[2], -THREE_DAYS_MS);
    world.run(secs(10));

    let process = world.process(&nodes[2]);
    assert_eq!(process.core.local_node().epoch, process.epoch);
}

mod slow {
    use super::*;

    #[test]
    fn a_lost_zone_is_forgotten_although_no_observer_runs_that_long() {
        seeds(0..4, |world| {
            world.settings.dead_node_reclaim = secs(200);
            world.zones = Some(named_zones(2, world.link));
            let nodes = start_converged(world, 6);

            let first_zone = every_nth(&nodes, 0, 2);
            let second_zone = every_nth(&nodes, 1, 2);
            for node in &second_zone {
                world.crash(node);
            }

            for observer in first_zone.iter().cycle().take(12) {
                world.run(secs(50));
                world.restart(observer);
            }

            assert_eq!(world.process(&nodes[0]).core.nodes().len(), 3);
        });
    }

    #[test]
    fn changing_names_do_not_grow_the_member_table() {
        seeds(0..4, |world| {
            world.settings.dead_node_reclaim = secs(60);
            start_converged(world, 4);

            for index in 0..30 {
                let oldest = world.names[index].clone();
                if world.rng.bool() {
                    world.leave(&oldest);
                } else {
                    world.crash(&oldest);
                }
                world.run(secs(1));

                let newest = world.start(1).remove(0);
                world.run(secs(9));

                let member_count = world.process(&newest).core.nodes().len();
                assert!(
                    (4..=12).contains(&member_count),
                    "{newest} knows {member_count} members"
                );
            }
        });
    }
}
