//! Tests that a closed port reveals a killed process early, and that false evidence causes no
//! death.

use std::time::Duration;

use phalanx_proto::{EventKind, NodeId, NodeStatus, proto::Protocol, types::state::StateType};

use super::{
    every_nth, has_declared_dead, hubs::confirmed_write, ms, named_zones, secs, start_converged,
};
use crate::sim::{World, link::PortFault, micros, seeds};

/// Writes at a node. The node hands the write to its peers and expects acks, so it notices a silent
/// peer immediately.
fn trigger_hand_offs(world: &mut World, node: &NodeId) {
    world.broadcast(node, &StateType::DRAIN, "b1", "on");
}

#[track_caller]
fn assert_no_death(world: &World) {
    for node in &world.names {
        assert!(
            !world.any_emitted(EventKind::NodeDead, node),
            "{node} was declared dead"
        );
    }
}

#[test]
fn all_detect_a_killed_process_soon_after_the_first_missed_ping() {
    for count in [2, 3, 8] {
        seeds(0..4, |world| {
            let nodes = start_converged(world, count);

            world.kill(&nodes[1]);
            world.run_until(ms(2_500), |world| {
                world.all_see(&nodes[1], NodeStatus::Dead)
            });

            let suspected_at = world.event_times(&nodes[0], EventKind::NodeSuspect, &nodes[1])[0];
            let dead_at = world.event_times(&nodes[0], EventKind::NodeDead, &nodes[1])[0];
            assert!(suspected_at + micros(ms(25)) <= dead_at);
        });
    }
}

#[test]
fn half_of_the_nodes_confirm_writes_if_one_of_the_other_half_was_killed() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 4);
        world.crash(&nodes[0]);
        world.run_until(secs(30), |world| world.all_see(&nodes[0], NodeStatus::Dead));

        world.kill(&nodes[1]);
        for survivor in &nodes[2..] {
            trigger_hand_offs(world, survivor);
        }
        world.run_until(secs(5), |world| world.all_see(&nodes[1], NodeStatus::Dead));

        for survivor in &nodes[2..] {
            let silent = confirmed_write(world, survivor).silent;
            assert!(silent.is_empty(), "{survivor} waits for {silent:?}");
        }
    });
}

#[test]
fn one_refusal_after_a_missed_hand_off_suffices() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 8);
        world.falsify_port(&nodes, &nodes[5], PortFault::RateLimited { next: 0 });

        world.kill(&nodes[5]);
        trigger_hand_offs(world, &nodes[0]);
        world.run_until(ms(250), |world| world.all_see(&nodes[5], NodeStatus::Dead));
    });
}

#[test]
fn earlier_high_latency_does_not_delay_the_port_check() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 8);

        run_with_delay(world, ms(40), secs(8));
        world.run(secs(1));

        world.kill(&nodes[5]);
        trigger_hand_offs(world, &nodes[0]);
        world.run_until(ms(350), |world| world.all_see(&nodes[5], NodeStatus::Dead));
    });
}

/// Runs for `span` with this delay on all links, and then restores the usual delay.
fn run_with_delay(world: &mut World, delay: Duration, span: Duration) {
    let usual_delay = world.link.delay;
    world.link.delay = delay;
    world.run(span);
    world.link.delay = usual_delay;
}

#[test]
fn the_slow_acks_of_a_restart_do_not_delay_the_next_detection() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 8);
        let others = &nodes[..7];
        let restarted = &nodes[7];

        world.kill(restarted);
        world.run(secs(2));
        world.restart(restarted);
        world.run(secs(1));
        run_with_delay(world, ms(50), secs(2));
        assert!(max_rtt(world, others, restarted) > Some(ms(10)));

        world.run(ms(1_200));
        let rtt = max_rtt(world, others, restarted);
        assert!(rtt < Some(ms(2)), "{rtt:?}");

        world.kill(restarted);
        world.run_until(ms(1_300), |world| {
            world.all_see(restarted, NodeStatus::Dead)
        });
    });
}

/// The longest round-trip time that any of the observers has measured to the member.
fn max_rtt(world: &World, observers: &[NodeId], member: &NodeId) -> Option<Duration> {
    observers
        .iter()
        .filter_map(|observer| world.info(observer, member)?.rtt)
        .max()
}

#[test]
fn port_probes_can_be_turned_off() {
    let mut world = World::new(0);
    world.settings.port_probes = false;
    let nodes = start_converged(&mut world, 4);

    world.kill(&nodes[1]);
    world.run(secs(3));
    assert_no_death(&world);
}

#[test]
fn a_pause_causes_no_death_even_behind_a_nat_that_refuses_probes() {
    seeds(0..4, |world| {
        let nodes = world.start(6);
        world.falsify_port(&nodes, &nodes[5], PortFault::Refusing);

        for (index, pause_secs) in [(5, 1), (5, 3), (4, 1), (4, 3)] {
            world.run(secs(10));
            world.pause(&nodes[index], secs(pause_secs));
            trigger_hand_offs(world, &nodes[0]);
        }

        world.run(secs(10));
        assert_no_death(world);
    });
}

#[test]
fn forged_refusals_on_a_lossy_network_cause_no_death() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 8);
        for node in &nodes {
            world.falsify_port(&nodes, node, PortFault::Refusing);
        }

        world.link.loss = 0.05;
        world.run(secs(60));
        assert_no_death(world);
    });
}

#[test]
fn a_refusal_forged_during_a_pause_deceives_only_its_receiver() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 6);
        world.falsify_port(&nodes[..1], &nodes[5], PortFault::Refusing);

        world.pause(&nodes[5], secs(3));
        trigger_hand_offs(world, &nodes[0]);
        world.run(secs(6));

        for observer in &nodes[1..] {
            assert!(!has_declared_dead(world, observer, &nodes[5]));
        }
        assert!(world.all_see(&nodes[5], NodeStatus::Alive));
    });
}

/// Separates two groups with a firewall, or a host with a duplicate address, that refuses their
/// packets.
fn partition_with_refusals(world: &mut World, first_group: &[NodeId], second_group: &[NodeId]) {
    world.partition(&[first_group, second_group]);
    for (probers, targets) in [(first_group, second_group), (second_group, first_group)] {
        for target in targets {
            world.falsify_port(probers, target, PortFault::Refusing);
        }
    }
    trigger_hand_offs(world, &first_group[0]);
}

#[test]
fn a_host_that_answers_for_a_member_on_one_path_causes_no_death() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);

        partition_with_refusals(world, &nodes[..1], &nodes[5..]);
        world.run(secs(20));
        assert_no_death(world);
    });
}

#[test]
fn a_node_that_is_refused_everywhere_declares_nobody_dead() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);

        partition_with_refusals(world, &nodes[..1], &nodes[1..]);
        world.run(secs(10));
        assert_eq!(world.process(&nodes[0]).core.counters().deaths, 0);
    });
}

#[test]
fn a_zone_behind_a_refusing_firewall_is_not_declared_dead() {
    seeds(0..4, |world| {
        world.zones = Some(named_zones(2, world.link));
        let nodes = start_converged(world, 6);
        let first_zone = every_nth(&nodes, 0, 2);
        let second_zone = every_nth(&nodes, 1, 2);

        partition_with_refusals(world, &first_zone, &second_zone);
        world.run(secs(30));
        assert_no_death(world);
    });
}

#[test]
fn a_peer_that_connects_during_a_hand_over_does_not_treat_the_closed_port_as_a_death() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 2);
        world.command(world.pid_of(&nodes[1]), Protocol::announce_hand_over);
        let joiner = world.start(1).remove(0);
        world.run(secs(1));

        world.kill(&nodes[1]);
        trigger_hand_offs(world, &joiner);
        world.run(secs(2));
        assert_no_death(world);
    });
}

#[test]
fn neither_a_restart_within_100_ms_nor_a_slow_hand_over_is_a_death() {
    for (downtime_ms, is_announced) in [(100, false), (2_000, true)] {
        seeds(0..4, |world| {
            let nodes = start_converged(world, 6);
            if is_announced {
                world.command(world.pid_of(&nodes[5]), Protocol::announce_hand_over);
            }

            world.kill(&nodes[5]);
            trigger_hand_offs(world, &nodes[0]);
            world.run(ms(downtime_ms));
            world.restart_with(&nodes[5], Vec::new());
            world.run(secs(10));
            assert_no_death(world);

            world.kill(&nodes[5]);
            world.run_until(ms(2_200), |world| {
                world.all_see(&nodes[5], NodeStatus::Dead)
            });
        });
    }
}

#[test]
fn quick_kills_and_restarts_do_not_count_as_isolation() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 3);

        for node in nodes[1..].iter().cycle().take(6) {
            world.kill(node);
            world.run_until(secs(3), |world| world.all_see(node, NodeStatus::Dead));
            assert!(!world.process(&nodes[0]).core.is_isolated());

            world.restart(node);
            world.run(secs(1));
        }
    });
}

mod slow {
    use super::*;

    #[test]
    fn detection_takes_the_usual_time_without_evidence_of_a_closed_port() {
        for (port_fault, affected_count) in [
            (PortFault::Filtered, 8),
            (PortFault::Answering, 8),
            (PortFault::Filtered, 1),
        ] {
            seeds(0..4, |world| {
                let nodes = start_converged(world, 8);
                world.falsify_port(&nodes[..affected_count], &nodes[5], port_fault);

                world.kill(&nodes[5]);
                world.run(secs(3));
                assert_ne!(world.status(&nodes[0], &nodes[5]), Some(NodeStatus::Dead));

                world.run_until(secs(3), |world| world.all_see(&nodes[5], NodeStatus::Dead));
            });
        }
    }
}
