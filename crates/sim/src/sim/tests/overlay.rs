//! Tests of clusters that are too large for a full mesh.

use phalanx_proto::{EventKind, NodeId, NodeStatus, types::state::StateType};

use super::{assert_never_emitted, ms, secs, start_converged};
use crate::sim::{World, Zones, fault_scenario::run_with_faults, link::PortFault, seeds};

const NODES: usize = 24;
const OVERLAY_DEGREE: usize = 10;

/// Starts a cluster, and waits until it has released the surplus connections that it opened while
/// forming.
fn start_overlay(world: &mut World) -> Vec<NodeId> {
    world.settings.overlay_degree = OVERLAY_DEGREE;
    let nodes = start_converged(world, NODES);
    world.run(secs(30));

    for node in &nodes {
        assert!(world.process(node).core.is_synced());
    }

    nodes
}

fn connection_count(world: &World, node: &NodeId) -> usize {
    world.process(node).conns.len()
}

fn assert_spreads_within(world: &mut World, origin: &NodeId, limit_ms: u64) {
    let text = world.now.to_string();
    world.broadcast(origin, &StateType::DRAIN, "b1", &text);
    world.run_until(ms(limit_ms), |world| {
        world.all_read(&StateType::DRAIN, "b1", Some(&text))
    });
}

mod slow {
    use super::*;

    #[test]
    fn surplus_connections_are_released_and_updates_and_probes_need_no_others() {
        seeds(0..4, |world| {
            world.zones = Zones::for_seed(world.seed, world.link);
            let nodes = start_overlay(world);
            for node in &nodes {
                let connections = connection_count(world, node);
                assert!(connections < NODES - 1, "{node} is connected to all peers");
            }

            let connections_before = world.conns.len();
            for origin in &nodes {
                assert_spreads_within(world, origin, 40);
            }
            world.run(secs(40));

            assert_eq!(world.conns.len(), connections_before);
        });
    }

    #[test]
    fn a_range_whose_relay_has_crashed_is_served_without_a_handshake() {
        seeds(0..6, |world| {
            let nodes = start_overlay(world);
            let connections_before = world.conns.len();

            world.crash(&nodes[0]);
            for origin in &nodes[1..12] {
                assert_spreads_within(world, origin, 20);
            }

            assert_eq!(world.conns.len(), connections_before);
        });
    }

    #[test]
    fn unconnected_members_know_of_a_kill_immediately_and_tolerate_a_pause() {
        seeds(0..6, |world| {
            let nodes = start_overlay(world);

            world.pause(&nodes[2], secs(3));
            world.falsify_port(&nodes, &nodes[3], PortFault::Refusing);
            world.run(secs(10));

            world.kill(&nodes[1]);
            assert_spreads_within(world, &nodes[0], 20);
            world.run_until(ms(300), |world| world.all_see(&nodes[1], NodeStatus::Dead));

            assert_never_emitted(world, EventKind::NodeDead, &nodes[2..]);
        });
    }

    #[test]
    fn a_cluster_that_shrinks_becomes_a_full_mesh_again() {
        seeds(0..4, |world| {
            let nodes = start_overlay(world);

            for node in &nodes[..NODES - 6] {
                world.crash(node);
            }
            world.run_to_agreement(secs(120));
            world.run(secs(5));

            let live = world.live();
            for node in &live {
                let connections = &world.process(node).conns;
                for peer in &live {
                    assert!(peer == node || connections.contains_key(peer));
                }
            }
        });
    }

    #[test]
    fn a_mass_start_ends_synced_with_few_handshakes_though_one_node_founds_the_cluster() {
        for overlay_degree in [4, OVERLAY_DEGREE] {
            seeds(0..3, |world| {
                world.settings.overlay_degree = overlay_degree;
                world.start(1);
                world.run(secs(5));

                let node_count = 40;
                world.start(node_count - 1);
                world.run_until(secs(8), |world| {
                    world.procs.iter().all(|process| process.core.is_synced())
                });

                let connections = world.conns.len();
                let spare_per_node = 4;
                let connections_limit = node_count * (overlay_degree + spare_per_node);
                assert!(connections < connections_limit, "{connections}");
            });
        }
    }

    #[test]
    fn a_member_that_the_others_have_forgotten_does_not_stay_alive_at_an_unconnected_node() {
        seeds(0..3, |world| {
            let nodes = start_overlay(world);
            let (crashed, others) = nodes.split_last().unwrap();
            let unconnected = others[1..]
                .iter()
                .find(|node| !world.process(node).conns.contains_key(crashed))
                .unwrap();
            let remaining_nodes: Vec<_> = others
                .iter()
                .filter(|node| *node != unconnected)
                .cloned()
                .collect();

            world.partition(&[&remaining_nodes, std::slice::from_ref(unconnected)]);
            world.crash(crashed);
            world.run(secs(20));

            world.forget(&nodes[0], crashed);
            world.run(secs(1));
            world.heal();
            world.run_until(secs(120), |world| {
                world.status(unconnected, crashed).is_none()
            });
        });
    }

    #[test]
    fn a_confirmed_write_reaches_unconnected_members() {
        seeds(0..2, |world| {
            let nodes = start_overlay(world);

            world.broadcast(&nodes[5], &StateType::DRAIN, "b1", "on");
            let pid = world.pid_of(&nodes[5]);
            let ticket = 1;
            world.command(pid, |core, now| {
                core.confirm(&StateType::DRAIN, "b1", secs(5), ticket, now);
            });

            world.run_until(ms(50), |world| {
                world.procs[pid].outputs.confirmed.contains_key(&ticket)
            });
        });
    }

    #[test]
    fn the_sparsest_overlay_converges_after_any_faults() {
        seeds(0..12, |world| {
            world.settings.overlay_degree = 4;
            let outcome = run_with_faults(world, 14, secs(30), None);
            assert!(outcome.agreed_after < secs(150));
        });
    }
}
