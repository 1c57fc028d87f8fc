//! Tests clusters that span zones with high-latency, lossy links between them.

use std::{collections::BTreeSet, time::Duration};

use phalanx_proto::{
    ClusterView, EventData, EventKind, NodeId, NodeStatus,
    types::state::{Options, StateType},
};

use super::{assert_never_emitted, every_nth, hubs::time_to_all, ms, named_zones, secs};
use crate::sim::{LinkSettings, World, seeds};

/// Starts three zones of `zone_size` nodes, with a round trip of 80 ms between them.
fn start_three_zones(world: &mut World, zone_size: usize, loss: f64) -> [Vec<NodeId>; 3] {
    let link = LinkSettings {
        delay: ms(40),
        jitter_percent: 5,
        loss,
        ..world.link
    };
    start_three_zones_with_link(world, zone_size, link)
}

fn start_three_zones_with_link(
    world: &mut World,
    zone_size: usize,
    link: LinkSettings,
) -> [Vec<NodeId>; 3] {
    world.zones = Some(named_zones(3, link));
    let nodes = world.start(3 * zone_size);
    world.run_until(secs(30), World::all_agree);
    world.run(secs(5));

    std::array::from_fn(|zone| members_of_zone(world, &nodes, &format!("zone-{zone}")))
}

/// The nodes that report this zone as their own.
fn members_of_zone(world: &World, nodes: &[NodeId], name: &str) -> Vec<NodeId> {
    let mut members = Vec::new();
    for node in nodes {
        let zone = world.info(node, node).and_then(|info| info.zone);
        if zone.as_deref() == Some(name) {
            members.push(node.clone());
        }
    }

    members
}

/// The zones named in an observer's events of this kind.
fn zones_reported(world: &World, observer: &NodeId, kind: EventKind) -> BTreeSet<String> {
    let mut zones = BTreeSet::new();
    for (_, event) in &world.process(observer).outputs.events {
        if event.kind == kind
            && let EventData::Zone {
                zone: Some(zone), ..
            } = &event.data
        {
            zones.insert(zone.clone());
        }
    }

    zones
}

#[test]
fn a_node_that_alone_cannot_reach_the_other_zone_causes_no_suspicion() {
    seeds(0..4, |world| {
        let link = LinkSettings {
            delay: ms(40),
            jitter_percent: 5,
            ..world.link
        };
        world.zones = Some(named_zones(2, link));
        let nodes = world.start(8);
        world.run(secs(20));

        let other_zone = every_nth(&nodes, 1, 2);
        world.partition(&[&nodes[..1], &other_zone]);
        world.run(secs(30));

        assert_never_emitted(world, EventKind::NodeSuspect, &nodes);
    });
}

#[test]
fn no_hand_off_is_repeated_before_its_ack_can_be_back() {
    seeds(0..4, |world| {
        let link = LinkSettings {
            delay: ms(150),
            jitter_percent: 5,
            loss: 0.0,
            ..world.link
        };
        world.zones = Some(named_zones(2, link));
        let nodes = world.start(4);
        world.run(secs(30));

        let copies_before = world.zones.unwrap().hand_off_packets;
        for len in [10, 2_000] {
            let value = "x".repeat(len);
            world.broadcast(&nodes[0], &StateType::shared("routes"), "web", &value);
            world.run(secs(2));
        }

        let copies = world.zones.unwrap().hand_off_packets - copies_before;
        assert_eq!(copies, 3, "only the small update has a second copy");
    });
}

#[test]
fn a_crash_in_another_zone_is_a_death_there_and_everywhere() {
    seeds(0..4, |world| {
        let [zone, ..] = start_three_zones(world, 6, 0.01);

        world.crash(&zone[2]);
        world.run_until(secs(40), |world| world.all_see(&zone[2], NodeStatus::Dead));
        world.run_until(secs(30), World::all_agree);

        for node in &world.names {
            assert!(zones_reported(world, node, EventKind::ZoneUnreachable).is_empty());
        }
    });
}

/// The only node of a zone has no member of the same zone to confirm its death.
#[test]
fn the_only_node_of_a_zone_is_dead_when_it_is_silent() {
    seeds(0..4, |world| {
        let [zone, ..] = start_three_zones(world, 1, 0.0);
        world.crash(&zone[0]);
        world.run_until(secs(60), |world| world.all_see(&zone[0], NodeStatus::Dead));
    });
}

#[test]
fn updates_pass_through_a_third_zone_while_packets_are_lost_in_one_direction() {
    seeds(0..8, |world| {
        let [local_zone, _, remote_zone] = start_three_zones(world, 2, 0.0);
        for from in &local_zone {
            for to in &remote_zone {
                world.cut(from, to);
            }
        }
        world.run(secs(5));

        let mut times = Vec::new();
        for _ in 0..20 {
            times.push(time_to_all(world, &local_zone[0], Options::default()));
            world.run(secs(1));
        }

        // The first update after the cut may have to find the path.
        assert!(
            times[1..].iter().all(|elapsed| *elapsed <= ms(200)),
            "{times:?}"
        );

        world.heal();
        world.run_until(secs(45), |world| {
            remote_zone.iter().all(|member| {
                let info = world.info(&local_zone[0], member);
                info.is_some_and(|info| info.reached_through.is_none())
            })
        });
    });
}

#[test]
fn a_node_that_restarts_while_a_zone_is_lost_suspects_it_and_syncs_with_its_one_peer() {
    seeds(0..8, |world| {
        let [local_zone, second_zone, third_zone] = start_three_zones(world, 2, 0.0);
        let lost_nodes = [second_zone, third_zone].concat();
        world.partition(&[&local_zone, &lost_nodes]);
        world.run_until(secs(60), |world| {
            world.process(&local_zone[1]).core.lost_zones().count() == 2
        });

        world.crash(&local_zone[0]);
        let addresses = world.names.iter().map(|id| world.address_of(id)).collect();
        world.restart_with(&local_zone[0], addresses);
        world.run_until(secs(3), |world| {
            world.process(&local_zone[0]).outputs.synced_peers.is_some()
        });
        assert_suspects(world, &local_zone[0], &lost_nodes);

        world.run(secs(60));
        world.heal();
        world.run_until(secs(30), World::all_agree);
        assert_never_emitted(world, EventKind::NodeDead, &lost_nodes);
    });
}

#[track_caller]
fn assert_suspects(world: &World, observer: &NodeId, members: &[NodeId]) {
    for member in members {
        assert_eq!(world.status(observer, member), Some(NodeStatus::Suspect));
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_partitioned_zone_is_unreachable_and_none_of_its_nodes_is_declared_dead() {
        seeds(0..4, |world| {
            let [lost_zone, second_zone, third_zone] = start_three_zones(world, 6, 0.01);
            let other_nodes = [second_zone, third_zone].concat();
            world.broadcast(&lost_zone[0], &StateType::HEALTH, "b", "up");
            world.run(secs(2));

            world.partition(&[&lost_zone, &other_nodes]);
            world.run_until(secs(60), |world| {
                all_report_unreachable(world, &other_nodes, &["zone-0"])
                    && all_report_unreachable(world, &lost_zone, &["zone-1", "zone-2"])
            });

            world.run(secs(60));
            let sides = [
                (&other_nodes, &lost_zone, false),
                (&lost_zone, &other_nodes, true),
            ];
            for (observers, unreachable, should_be_isolated) in sides {
                for observer in observers {
                    assert_suspects(world, observer, unreachable);

                    let core = &world.process(observer).core;
                    let is_isolated = matches!(core.view(), ClusterView::Isolated(_));
                    assert_eq!(is_isolated, should_be_isolated, "{observer}");
                    let reports = core.states(&StateType::HEALTH);
                    assert_eq!(reports.len(), 1, "the lost zone's report still counts");
                }
            }

            // Both sides continue to write.
            world.broadcast(&lost_zone[1], &StateType::DRAIN, "x", "lost");
            world.broadcast(&other_nodes[1], &StateType::DRAIN, "y", "rest");

            world.heal();
            world.run_until(secs(10), |world| {
                world.all_read(&StateType::DRAIN, "x", Some("lost"))
                    && world.all_read(&StateType::DRAIN, "y", Some("rest"))
            });
            world.run_until(secs(20), |world| {
                world.all_agree() && all_reach_every_zone(world)
            });

            assert_never_emitted(world, EventKind::NodeDead, &world.names);
            for id in &world.names {
                assert_eq!(
                    zones_reported(world, id, EventKind::ZoneReachable),
                    zones_reported(world, id, EventKind::ZoneUnreachable)
                );
            }
        });
    }

    /// Whether each observer has reported exactly these zones as unreachable.
    fn all_report_unreachable(world: &World, observers: &[NodeId], zones: &[&str]) -> bool {
        let expected: BTreeSet<String> = zones.iter().map(|zone| (*zone).into()).collect();
        observers
            .iter()
            .all(|observer| zones_reported(world, observer, EventKind::ZoneUnreachable) == expected)
    }

    fn all_reach_every_zone(world: &World) -> bool {
        world.names.iter().all(|node| {
            let core = &world.process(node).core;
            core.lost_zones().next().is_none()
        })
    }

    /// Other zones must not wait for an accusation that was sent during the partition.
    #[test]
    fn a_crash_in_a_partitioned_zone_is_known_to_all_once_it_is_back() {
        seeds(0..4, |world| {
            let [zone, second_zone, third_zone] = start_three_zones(world, 6, 0.01);
            world.partition(&[&zone, &[second_zone, third_zone].concat()]);
            world.run(secs(40));

            world.crash(&zone[2]);
            world.run(secs(40));

            world.heal();
            world.run_until(secs(60), |world| world.all_see(&zone[2], NodeStatus::Dead));
            world.run_until(secs(30), World::all_agree);
        });
    }

    /// Two zones without a direct path reach each other through the third.
    #[test]
    fn two_zones_that_only_a_third_can_reach_declare_nobody_dead() {
        seeds(0..4, |world| {
            let [first_zone, second_zone, _] = start_three_zones(world, 6, 0.0);
            world.partition(&[&first_zone, &second_zone]);
            world.run(secs(90));

            world.broadcast(&first_zone[0], &StateType::DRAIN, "x", "on");
            world.run_until(secs(20), |world| {
                world.all_read(&StateType::DRAIN, "x", Some("on"))
            });

            world.heal();
            world.run_until(secs(30), World::all_agree);
            assert_never_emitted(world, EventKind::NodeDead, &world.names);
        });
    }

    #[test]
    fn a_permanently_lost_zone_is_forgotten_by_an_operator_or_after_a_timeout() {
        let mut world = World::new(3);
        world.settings.dead_node_reclaim = secs(120);
        let [lost_zone, local_zone, _] = start_three_zones(&mut world, 3, 0.0);

        for id in &lost_zone {
            world.crash(id);
        }
        world.run(secs(60));
        let status = world.status(&local_zone[0], &lost_zone[0]);
        assert_eq!(status, Some(NodeStatus::Suspect));

        world.forget(&local_zone[0], &lost_zone[0]);
        world.run(secs(2));
        for node in world.live() {
            assert!(world.info(&node, &lost_zone[0]).is_none());
        }

        // The zone's other nodes are eventually declared dead, and then removed like any dead
        // member.
        world.run(secs(120));
        assert!(
            world.all_see(&lost_zone[1], NodeStatus::Dead),
            "{:?}",
            world.status(&local_zone[0], &lost_zone[1])
        );

        world.run(secs(150));
        for node in world.live() {
            assert!(world.info(&node, &lost_zone[1]).is_none());
        }
    }

    #[test]
    fn a_small_update_crosses_to_each_zone_twice_under_a_light_load_and_otherwise_once() {
        seeds(0..4, |world| {
            let [first_zone, ..] = start_three_zones(world, 10, 0.01);
            for (interval, expected) in [(ms(50), 1_200..=1_320), (ms(2), 600..=760)] {
                let copies = copies_of_300_updates(world, &first_zone[0], interval);
                assert!(expected.contains(&copies), "{copies} copies");
            }
        });
    }

    #[test]
    fn a_small_update_crosses_to_a_near_zone_once() {
        seeds(0..4, |world| {
            let short_link = LinkSettings {
                delay: ms(1),
                ..world.link
            };
            let [first_zone, ..] = start_three_zones_with_link(world, 4, short_link);

            // Wait until the writer has measured each round trip.
            world.run(secs(30));

            let copies = copies_of_300_updates(world, &first_zone[0], ms(50));
            assert!((600..=660).contains(&copies), "{copies} copies");
        });
    }

    /// Writes 300 updates, and returns the number of copies that cross to the two other zones.
    fn copies_of_300_updates(world: &mut World, writer: &NodeId, interval: Duration) -> u64 {
        let copies_before = world.zones.map_or(0, |zones| zones.hand_off_packets);
        for number in 0..300 {
            let key = format!("k{number}");
            world.broadcast(writer, &StateType::shared("routes"), &key, "on");
            world.run(interval);
        }

        world.run_until(secs(10), World::all_agree);
        world.zones.map_or(0, |zones| zones.hand_off_packets) - copies_before
    }
}
