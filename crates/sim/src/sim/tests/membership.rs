//! Tests failure detection, leaves, restarts and the healing of partitions.

use std::collections::BTreeMap;

use phalanx_proto::{EventKind, NodeId, NodeStatus, wire::CloseCode};

use super::{assert_never_emitted, ms, secs, start_converged};
use crate::sim::{FaultKind, World, micros, seeds};

#[test]
fn a_crash_is_seen_by_all_within_the_longest_suspicion_and_not_before_the_shortest() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 8);

        world.crash(&nodes[3]);
        let crashed_at = world.now;

        let probe_round = secs(8);
        let shortest_suspicion = secs(3);
        let longest_suspicion = secs(18);
        let last_check = secs(2);
        world.run_until(probe_round + longest_suspicion + last_check, |world| {
            world.all_see(&nodes[3], NodeStatus::Dead)
        });

        for observer in world.live() {
            let dead_at = world.event_times(&observer, EventKind::NodeDead, &nodes[3])[0];
            assert!(
                dead_at >= crashed_at + micros(shortest_suspicion),
                "{observer} after {} µs",
                dead_at - crashed_at
            );
        }
    });
}

#[test]
fn a_leave_is_known_to_all_within_100_ms_and_is_never_a_death() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 8);

        world.leave(&nodes[3]);
        world.run_until(ms(100), |world| world.all_see(&nodes[3], NodeStatus::Left));

        world.run(secs(60));
        assert!(!world.is_up(&nodes[3]), "the leave never ended");
        assert!(world.all_see(&nodes[3], NodeStatus::Left));
        assert!(!world.any_emitted(EventKind::NodeDead, &nodes[3]));
    });
}

#[test]
fn a_restarted_node_is_alive_everywhere_within_a_second_in_its_new_epoch() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 8);

        world.crash(&nodes[3]);
        world.run(secs(1));
        world.restart(&nodes[3]);

        let epoch = world.process(&nodes[3]).epoch;
        world.run_until(secs(1), |world| {
            let mut others = world.names.iter().filter(|id| **id != nodes[3]);
            others.all(|observer| {
                let info = world.info(observer, &nodes[3]);
                info.is_some_and(|info| info.epoch == epoch && info.status == NodeStatus::Alive)
            })
        });
        world.run_until(secs(20), World::all_agree);
    });
}

#[test]
fn a_node_that_was_declared_dead_comes_back() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);

        world.crash(&nodes[2]);
        world.run(secs(40));
        assert!(world.all_see(&nodes[2], NodeStatus::Dead));

        world.restart(&nodes[2]);
        world.run_until(secs(1), |world| world.all_see(&nodes[2], NodeStatus::Alive));
    });
}

#[test]
fn a_long_partition_heals_without_an_operator() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 6);

        world.partition(&[&nodes[..3], &nodes[3..]]);
        world.run(secs(120));
        for (observer, member) in [(0, 5), (5, 0)] {
            let status = world.status(&nodes[observer], &nodes[member]);
            assert_eq!(status, Some(NodeStatus::Dead));
        }

        world.heal();
        world.run_until(secs(60), World::all_agree);
        assert!(world.fault_count(FaultKind::Partition) > 0);
    });
}

#[test]
fn a_cut_in_one_direction_causes_no_false_death() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);

        world.cut(&nodes[1], &nodes[4]);
        world.run(secs(90));
        world.heal();
        world.run_until(secs(30), World::all_agree);

        assert!(!world.any_emitted(EventKind::NodeDead, &nodes[4]));
        assert!(!world.any_emitted(EventKind::NodeDead, &nodes[1]));
    });
}

#[test]
fn ten_percent_of_packet_loss_causes_no_false_death() {
    seeds(0..4, |world| {
        world.link.loss = 0.10;
        let nodes = world.start(8);
        // A lost handshake costs a second, and then another.
        world.run_until(secs(60), World::all_agree);

        world.run(secs(120));

        assert_never_emitted(world, EventKind::NodeDead, &nodes);
        assert!(world.fault_count(FaultKind::Loss) > 0);
    });
}

#[test]
fn a_node_that_paused_for_three_seconds_is_not_declared_dead() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 6);

        world.pause(&nodes[2], secs(3));
        world.run(secs(30));

        assert!(world.all_agree(), "{:?}", world.disagreement());
        assert_never_emitted(world, EventKind::NodeDead, &nodes);
    });
}

#[test]
fn a_second_process_with_the_id_of_a_live_node_is_refused() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 4);
        let epoch = world.process(&nodes[2]).epoch;

        let duplicate = world.start_duplicate(&nodes[2]);
        world.run(secs(10));

        let known_nodes = world.procs[duplicate].core.nodes().len();
        assert_eq!(known_nodes, 1, "the duplicate was admitted");

        let is_refused_as_duplicate = world
            .refused_dials
            .iter()
            .any(|(_, pid, _, code)| *pid == duplicate && *code == CloseCode::DUPLICATE_ID);
        assert!(is_refused_as_duplicate);

        for observer in world.live() {
            let seen_epoch = world.info(&observer, &nodes[2]).map(|info| info.epoch);
            assert_eq!(seen_epoch, Some(epoch));
        }
    });
}

#[test]
fn a_forgotten_node_is_unknown_everywhere_until_it_restarts() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 5);
        world.crash(&nodes[4]);
        world.run_until(secs(40), |world| world.all_see(&nodes[4], NodeStatus::Dead));

        world.forget(&nodes[1], &nodes[4]);
        world.run_until(secs(2), |world| {
            is_unknown_to(world, &nodes[..4], &nodes[4])
        });

        world.run(secs(60));
        assert!(
            is_unknown_to(world, &nodes[..4], &nodes[4]),
            "the forgotten member reappeared"
        );

        world.restart(&nodes[4]);
        world.run_until(secs(2), World::all_agree);
    });
}

fn is_unknown_to(world: &World, observers: &[NodeId], member: &NodeId) -> bool {
    observers
        .iter()
        .all(|observer| world.info(observer, member).is_none())
}

#[test]
fn new_tags_reach_everybody() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 8);

        let tags = BTreeMap::from([("rack".to_owned(), "r7".to_owned())]);
        let pid = world.pid_of(&nodes[5]);
        world.command(pid, |core, now| core.set_tags(tags.clone(), now));

        world.run_until(secs(1), |world| {
            nodes.iter().all(|observer| {
                let info = world.info(observer, &nodes[5]);
                info.is_some_and(|info| info.tags == tags)
            })
        });
    });
}

/// The connections outlive the partition, so the halves must merge without a new dial.
#[test]
fn a_partition_heals_before_its_connections_time_out() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);
        let (first_half, second_half) = nodes.split_at(3);

        world.partition(&[first_half, second_half]);
        let elapsed = world.run_until(secs(28), |world| {
            sees_all_dead(world, first_half, second_half)
                && sees_all_dead(world, second_half, first_half)
        });
        assert!(elapsed < secs(28), "the connections have not timed out yet");

        // Wait until no message is in flight that could merge them by chance.
        world.run(secs(5));
        world.heal();
        world.run_until(secs(15), World::all_agree);
    });
}

/// Whether each observer sees each of the members as dead.
fn sees_all_dead(world: &World, observers: &[NodeId], members: &[NodeId]) -> bool {
    observers.iter().all(|observer| {
        members
            .iter()
            .all(|member| world.status(observer, member) == Some(NodeStatus::Dead))
    })
}

mod slow {
    use super::*;

    #[test]
    fn with_fast_detection_all_know_of_a_crash_within_a_second_and_nobody_else_is_declared_dead() {
        seeds(0..4, |world| {
            world.settings = world.settings.clone().with_fast_detection();
            let nodes = start_converged(world, 16);

            world.link.loss = 0.05;
            world.set_host_loss(&nodes[5], 0.8);
            world.pause(&nodes[6], ms(2_000));
            world.run(secs(20));

            let impaired = [&nodes[5], &nodes[6]];
            let healthy = nodes.iter().filter(|node| !impaired.contains(node));
            for node in healthy {
                assert!(
                    !world.any_emitted(EventKind::NodeDead, node),
                    "{node} was healthy"
                );
            }

            world.link.loss = 0.0;
            world.set_host_loss(&nodes[5], 0.0);
            world.run_until(secs(60), World::all_agree);

            world.crash(&nodes[3]);
            world.run_until(secs(1), |world| world.all_see(&nodes[3], NodeStatus::Dead));
        });
    }
}
