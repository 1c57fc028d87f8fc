//! Tests clusters that span zones with slow and unreliable links between them.

use std::{collections::BTreeSet, time::Duration};

use super::{hubs::time_to_all, ms, secs};
use crate::{
    ClusterView, EventData, EventKind, NodeId, NodeStatus, Options, StateType,
    dev::sim::{LinkSettings, World, Zones, seeds},
};

/// Starts three zones of `each` nodes, with a round trip of 80 ms between them.
fn three_zones(world: &mut World, zone_size: usize, loss: f64) -> [Vec<NodeId>; 3] {
    let link = LinkSettings {
        delay: ms(40),
        jitter_percent: 5,
        loss,
        ..world.link
    };
    three_zones_with_link(world, zone_size, link)
}

fn three_zones_with_link(
    world: &mut World,
    zone_size: usize,
    link: LinkSettings,
) -> [Vec<NodeId>; 3] {
    world.zones = Some(Zones {
        count: 3,
        far: link,
        are_named: true,
        bytes: 0,
        copies: 0,
    });
    let nodes = world.start(3 * zone_size);
    world.run_until(secs(30), World::all_agree);
    world.run(secs(5));
    std::array::from_fn(|zone| {
        let name = format!("zone-{zone}");
        let of_it = |id: &&NodeId| {
            world.info(id, id).and_then(|info| info.zone).as_deref() == Some(name.as_str())
        };
        nodes.iter().filter(of_it).cloned().collect()
    })
}

/// The zones named in an observer's events of this kind.
fn zones_reported(world: &World, observer: &NodeId, kind: EventKind) -> BTreeSet<String> {
    let events = world
        .process(observer)
        .record
        .events
        .iter()
        .filter(|(_, event)| event.kind == kind);
    let zone = |data: &EventData| match data {
        EventData::Zone { zone, .. } => zone.clone(),
        _ => None,
    };
    events.filter_map(|(_, event)| zone(&event.data)).collect()
}

#[test]
fn a_node_that_alone_cannot_reach_the_other_zone_causes_no_suspicion() {
    seeds(0..4, |world| {
        let link = LinkSettings {
            delay: ms(40),
            jitter_percent: 5,
            ..world.link
        };
        world.zones = Some(Zones {
            count: 2,
            far: link,
            are_named: true,
            bytes: 0,
            copies: 0,
        });
        let nodes = world.start(8);
        world.run(secs(20));
        let other_zone: Vec<_> = nodes[1..].iter().step_by(2).cloned().collect();
        world.partition(&[&nodes[..1], &other_zone]);
        world.run(secs(30));
        assert!(
            nodes
                .iter()
                .all(|node| !world.any_emitted(EventKind::NodeSuspect, node))
        );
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
        world.zones = Some(Zones {
            count: 2,
            far: link,
            are_named: true,
            bytes: 0,
            copies: 0,
        });
        let nodes = world.start(4);
        world.run(secs(30));
        let copies_before = world.zones.unwrap().copies;
        for len in [10, 2_000] {
            world.broadcast(
                &nodes[0],
                &StateType::shared("routes"),
                "web",
                &"x".repeat(len),
            );
            world.run(secs(2));
        }
        assert_eq!(
            world.zones.unwrap().copies - copies_before,
            3,
            "only the small one has a second copy"
        );
    });
}

#[test]
fn a_crash_in_another_zone_is_a_death_there_and_everywhere() {
    seeds(0..4, |world| {
        let [zone, ..] = three_zones(world, 6, 0.01);
        world.crash(&zone[2]);
        world.run_until(secs(40), |world| world.all_see(&zone[2], NodeStatus::Dead));
        world.run_until(secs(30), World::all_agree);
        assert!(
            world
                .names
                .iter()
                .all(|id| zones_reported(world, id, EventKind::ZoneUnreachable).is_empty())
        );
    });
}

/// The only node of a zone has no neighbour to confirm its death.
#[test]
fn the_only_node_of_a_zone_is_dead_when_it_is_silent() {
    seeds(0..4, |world| {
        let [zone, ..] = three_zones(world, 1, 0.0);
        world.crash(&zone[0]);
        world.run_until(secs(60), |world| world.all_see(&zone[0], NodeStatus::Dead));
    });
}

#[test]
fn updates_pass_through_a_third_zone_while_packets_are_lost_in_one_direction() {
    seeds(0..8, |world| {
        let [local_zone, _, remote_zone] = three_zones(world, 2, 0.0);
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
        let is_direct = |world: &World, id| {
            world
                .info(&local_zone[0], id)
                .is_some_and(|it| it.reached_through.is_none())
        };
        world.run_until(secs(45), |world| {
            remote_zone.iter().all(|id| is_direct(world, id))
        });
    });
}

#[test]
fn a_node_that_restarts_while_a_zone_is_lost_suspects_it_and_syncs_with_its_one_peer() {
    seeds(0..8, |world| {
        let [local_zone, lost, link] = three_zones(world, 2, 0.0);
        let lost = [lost, link].concat();
        world.partition(&[&local_zone, &lost]);
        world.run_until(secs(60), |world| {
            world.process(&local_zone[1]).core.lost_zones().count() == 2
        });
        world.crash(&local_zone[0]);
        world.restart_with(
            &local_zone[0],
            world.names.iter().map(|id| world.address_of(id)).collect(),
        );
        world.run_until(secs(3), |world| {
            world.process(&local_zone[0]).record.synced.is_some()
        });
        assert!(
            lost.iter()
                .all(|id| world.status(&local_zone[0], id) == Some(NodeStatus::Suspect))
        );
        world.run(secs(60));
        world.heal();
        world.run_until(secs(30), World::all_agree);
        assert!(
            lost.iter()
                .all(|id| !world.any_emitted(EventKind::NodeDead, id))
        );
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_zone_that_is_cut_off_is_unreachable_and_none_of_its_nodes_is_declared_dead() {
        seeds(0..4, |world| {
            let [lost_zone, local_zone, remote_zone] = three_zones(world, 6, 0.01);
            let rest = [local_zone.clone(), remote_zone.clone()].concat();
            world.broadcast(&lost_zone[0], &StateType::HEALTH, "b", "up");
            world.run(secs(2));
            world.partition(&[&lost_zone, &rest]);
            let all_know = |world: &World| {
                let knows = |id: &NodeId, zones: &[&str]| {
                    zones_reported(world, id, EventKind::ZoneUnreachable)
                        == zones.iter().map(|z| (*z).into()).collect()
                };
                rest.iter().all(|id| knows(id, &["zone-0"]))
                    && lost_zone.iter().all(|id| knows(id, &["zone-1", "zone-2"]))
            };
            world.run_until(secs(60), all_know);
            world.run(secs(60));
            for (observers, unreachable, should_be_isolated) in
                [(&rest, &lost_zone, false), (&lost_zone, &rest, true)]
            {
                for observer in observers {
                    assert!(
                        unreachable
                            .iter()
                            .all(|id| world.status(observer, id) == Some(NodeStatus::Suspect))
                    );
                    let core = &world.process(observer).core;
                    assert_eq!(
                        matches!(core.view(), ClusterView::Isolated(_)),
                        should_be_isolated,
                        "{observer}"
                    );
                    assert_eq!(
                        core.states(&StateType::HEALTH).len(),
                        1,
                        "its observation still counts"
                    );
                }
            }
            // Both sides go on.
            world.broadcast(&lost_zone[1], &StateType::DRAIN, "x", "lost");
            world.broadcast(&rest[1], &StateType::DRAIN, "y", "rest");
            world.heal();
            world.run_until(secs(10), |world| {
                world.all_read(&StateType::DRAIN, "x", Some("lost"))
                    && world.all_read(&StateType::DRAIN, "y", Some("rest"))
            });
            world.run_until(secs(20), |world| {
                let sees_all = |id| world.process(id).core.lost_zones().next().is_none();
                world.all_agree() && world.names.iter().all(sees_all)
            });
            for id in &world.names {
                assert!(
                    !world.any_emitted(EventKind::NodeDead, id),
                    "{id} was never dead"
                );
                assert_eq!(
                    zones_reported(world, id, EventKind::ZoneReachable),
                    zones_reported(world, id, EventKind::ZoneUnreachable)
                );
            }
        });
    }

    /// Other zones must not wait for an accusation that was sent during the partition.
    #[test]
    fn a_crash_in_a_zone_that_is_cut_off_is_known_to_all_once_it_is_back() {
        seeds(0..4, |world| {
            let [zone, local_zone, remote_zone] = three_zones(world, 6, 0.01);
            world.partition(&[&zone, &[local_zone, remote_zone].concat()]);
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
            let [first_zone, second_zone, _] = three_zones(world, 6, 0.0);
            world.partition(&[&first_zone, &second_zone]);
            world.run(secs(90));
            world.broadcast(&first_zone[0], &StateType::DRAIN, "x", "on");
            world.run_until(secs(20), |world| {
                world.all_read(&StateType::DRAIN, "x", Some("on"))
            });
            world.heal();
            world.run_until(secs(30), World::all_agree);
            for id in &world.names {
                assert!(
                    !world.any_emitted(EventKind::NodeDead, id),
                    "{id} was never dead"
                );
            }
        });
    }

    #[test]
    fn a_whole_zone_that_is_gone_for_good_is_forgotten_by_an_operator_or_after_its_time() {
        let mut world = World::new(3);
        world.settings.dead_node_reclaim = secs(120);
        let [lost_zone, local_zone, _] = three_zones(&mut world, 3, 0.0);
        for id in &lost_zone {
            world.crash(id);
        }
        world.run(secs(60));
        assert_eq!(
            world.status(&local_zone[0], &lost_zone[0]),
            Some(NodeStatus::Suspect)
        );
        world.forget(&local_zone[0], &lost_zone[0]);
        world.run(secs(2));
        assert!(
            world
                .live()
                .iter()
                .all(|id| world.info(id, &lost_zone[0]).is_none())
        );
        // The others are declared dead in the end, and then removed like any dead member.
        world.run(secs(120));
        assert!(
            world.all_see(&lost_zone[1], NodeStatus::Dead),
            "{:?}",
            world.status(&local_zone[0], &lost_zone[1])
        );
        world.run(secs(150));
        assert!(
            world
                .live()
                .iter()
                .all(|id| world.info(id, &lost_zone[1]).is_none())
        );
    }

    #[test]
    fn a_small_update_crosses_to_each_zone_twice_under_a_light_load_and_otherwise_once() {
        seeds(0..4, |world| {
            let [first_zone, ..] = three_zones(world, 10, 0.01);
            for (interval, expected) in [(ms(50), 1_200..=1_320), (ms(2), 600..=760)] {
                let copies = copies_of_300_updates(world, &first_zone[0], interval);
                assert!(expected.contains(&copies), "{copies} copies");
            }
        });
    }

    #[test]
    fn a_small_update_crosses_to_a_near_zone_once() {
        seeds(0..4, |world| {
            let near = LinkSettings {
                delay: ms(1),
                ..world.link
            };
            let [first_zone, ..] = three_zones_with_link(world, 4, near);
            world.run(secs(30)); // so that the writer has measured each round trip

            let copies = copies_of_300_updates(world, &first_zone[0], ms(50));
            assert!((600..=660).contains(&copies), "{copies} copies");
        });
    }

    /// Returns the number of copies that cross to the two other zones.
    fn copies_of_300_updates(world: &mut World, writer: &NodeId, interval: Duration) -> u64 {
        let copies_before = world.zones.map_or(0, |zones| zones.copies);
        for number in 0..300 {
            let key = format!("k{number}");
            world.broadcast(writer, &StateType::shared("routes"), &key, "on");
            world.run(interval);
        }

        world.run_until(secs(10), World::all_agree);
        world.zones.map_or(0, |zones| zones.copies) - copies_before
    }
}
