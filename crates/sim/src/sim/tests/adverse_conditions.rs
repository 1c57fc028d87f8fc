//! Tests membership under clock jumps, pauses, lossy hosts and mass failures.

use phalanx_proto::{
    EventKind, NodeId, NodeStatus, proto::testing::cases, types::state::StateType,
};

use super::{has_declared_dead, ms, record_count, secs, start_converged};
use crate::sim::{FaultKind, World, micros, seeds};

const HOUR_MS: i64 = 3_600_000;

#[test]
fn a_clock_that_jumps_an_hour_affects_neither_membership_nor_write_order() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);
        world.jump_clock(&nodes[1], HOUR_MS);
        world.jump_clock(&nodes[2], -HOUR_MS);
        world.run(secs(30));

        for (writer, key) in [(1, "ahead"), (2, "behind"), (3, "right")] {
            world.broadcast(&nodes[writer], &StateType::DRAIN, key, "on");
            world.run_until(ms(100), |world| {
                world.all_read(&StateType::DRAIN, key, Some("on"))
            });
        }

        // The latest write wins, regardless of its writer's clock.
        world.broadcast(&nodes[1], &StateType::DRAIN, "b", "first");
        world.run(secs(1));
        world.broadcast(&nodes[2], &StateType::DRAIN, "b", "second");
        world.run_until(ms(100), |world| {
            world.all_read(&StateType::DRAIN, "b", Some("second"))
        });

        assert!(world.all_agree(), "{:?}", world.disagreement());
        for node in &nodes {
            assert!(!world.any_emitted(EventKind::NodeDead, node));
        }
        assert_eq!(world.fault_count(FaultKind::ClockJump), 2);
    });
}

/// The node's clock yields a new epoch that is lower than the one that its peers know.
#[test]
fn a_node_that_restarts_with_a_clock_an_hour_behind_is_alive_again() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);
        let old_epoch = world.info(&nodes[0], &nodes[3]).unwrap().epoch;

        world.crash(&nodes[3]);
        world.jump_clock(&nodes[3], -HOUR_MS);
        world.run(secs(2));
        world.restart(&nodes[3]);

        world.run_until(secs(2), |world| {
            nodes.iter().all(|observer| {
                let info = world.info(observer, &nodes[3]);
                info.is_some_and(|info| info.epoch > old_epoch && info.status == NodeStatus::Alive)
            })
        });
        world.run_until(secs(20), World::all_agree);

        world.broadcast(&nodes[3], &StateType::CONNTRACK, "c", "up");
        world.run_until(secs(1), World::all_agree);
        assert_eq!(record_count(world, &nodes[0], &StateType::CONNTRACK), 1);
    });
}

#[test]
fn an_isolated_node_reports_it_and_keeps_the_records_of_others() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 8);
        world.broadcast(&nodes[3], &StateType::HEALTH, "b", "up");
        world.run(secs(1));

        world.partition(&[&nodes[..1], &nodes[1..]]);
        world.run_until(secs(90), |world| has_reported_isolation(world, &nodes[0]));

        world.run(secs(30));
        assert_eq!(record_count(world, &nodes[0], &StateType::HEALTH), 1);
        for node in &nodes[1..] {
            assert!(
                !has_reported_isolation(world, node),
                "losing one node of eight is not isolation"
            );
        }

        world.heal();
        world.run_until(secs(60), World::all_agree);
    });
}

fn has_reported_isolation(world: &World, node: &NodeId) -> bool {
    let events = &world.process(node).outputs.events;
    events
        .iter()
        .any(|(_, event)| event.kind == EventKind::IsolationSuspected)
}

mod slow {
    use super::*;

    #[test]
    fn nodes_that_are_down_briefly_are_not_suspected_in_their_next_epoch() {
        seeds(0..2, |world| {
            let nodes = start_converged(world, 32);
            let mut restart_times = Vec::new();

            // Each node is down for half a second, several at a time.
            let steps_down = 5;
            for step in 0..nodes.len() + steps_down {
                if let Some(node) = nodes.get(step) {
                    world.crash(node);
                }
                if let Some(index) = step.checked_sub(steps_down) {
                    let node = &nodes[index];
                    world.restart(node);
                    restart_times.push((node.clone(), world.now));
                }
                world.run(ms(100));
            }
            world.run(secs(3));

            for (member, restarted_at) in restart_times {
                for observer in &nodes {
                    let times = world.event_times(observer, EventKind::NodeSuspect, &member);

                    // Accusations in flight at the restart concern the previous epoch.
                    let in_flight_until = restarted_at + micros(ms(5));
                    assert!(
                        times.iter().all(|time| *time < in_flight_until),
                        "{observer} suspects {member}, which is running"
                    );
                }
            }
            assert!(world.all_agree(), "{:?}", world.disagreement());
        });
    }

    #[test]
    fn a_cluster_whose_nodes_all_restart_together_forms_again() {
        seeds(0..4, |world| {
            let nodes = start_converged(world, 32);

            for node in &nodes {
                world.restart(node);
                world.run(ms(150));
            }

            world.run_until(secs(10), World::all_agree);
            assert_eq!(world.fault_count(FaultKind::Restart), 32);
        });
    }

    #[test]
    fn two_survivors_of_twenty_detect_all_deaths() {
        seeds(0..4, |world| {
            let nodes = start_converged(world, 20);
            world.broadcast(&nodes[5], &StateType::DRAIN, "b", "on");

            world.run(secs(1));
            for node in &nodes[2..] {
                world.crash(node);
            }

            world.run_until(secs(150), World::all_agree);
            assert!(
                world.all_read(&StateType::DRAIN, "b", Some("on")),
                "a lost peer must not empty a table"
            );
        });
    }

    /// A paused node receives nothing, and must not suspect its peers because of that.
    #[test]
    fn a_long_paused_node_declares_nobody_dead() {
        seeds(0..4, |world| {
            let nodes = start_converged(world, 8);

            for _ in 0..3 {
                world.pause(&nodes[2], secs(25));
                world.run(secs(35));
            }

            for member in &nodes {
                assert!(!has_declared_dead(world, &nodes[2], member));
            }

            world.run_until(secs(30), World::all_agree);
        });
    }

    /// consul#5928: one member that loses most packets makes the others flap.
    #[test]
    fn a_lossy_member_causes_no_false_deaths_among_the_others() {
        seeds(0..2, |world| {
            let nodes = start_converged(world, 16);

            world.set_host_loss(&nodes[5], 0.8);
            world.run(secs(if cases::all() { 120 } else { 60 }));

            let healthy_nodes: Vec<_> = nodes.iter().filter(|id| **id != nodes[5]).collect();
            for &observer in &healthy_nodes {
                for &member in &healthy_nodes {
                    let deaths = world.event_times(observer, EventKind::NodeDead, member);
                    assert!(
                        deaths.is_empty(),
                        "{observer} declared {member} dead at {deaths:?}"
                    );
                }
            }

            world.set_host_loss(&nodes[5], 0.0);
            world.run_until(secs(60), World::all_agree);
        });
    }

    #[test]
    fn the_last_checks_of_a_lossy_member_do_not_pass_by_chance() {
        seeds(0..16, |world| {
            world.settings.confirmations = 0;
            world.settings.suspicion = Some(ms(500));
            let nodes = start_converged(world, 8);

            world.set_host_loss(&nodes[5], 0.8);
            world.run(secs(if cases::all() { 600 } else { 150 }));

            for member in &nodes {
                assert!(!has_declared_dead(world, &nodes[5], member));
            }
        });
    }

    #[test]
    fn a_paused_process_catches_up_after_its_inbox_overflows() {
        let mut world = World::new(1);
        let nodes = start_converged(&mut world, 3);

        world.pause(&nodes[2], secs(10));
        for round in 0..6_000 {
            let key = format!("c{}", round % 7);
            world.broadcast(&nodes[0], &StateType::CONNTRACK, &key, "up");
            world.run(ms(1));
        }

        assert!(world.fault_count(FaultKind::Overflow) > 0);
        world.run_until(secs(30), World::all_agree);
    }
}
