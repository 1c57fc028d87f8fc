//! Tests sites that reach a hub but not one another, with 40 ms between any two sites.

use std::time::Duration;

use phalanx_proto::{
    EventKind, NodeId, NodeStatus,
    proto::{Signed, testing::fixtures::message},
    types::state::{Holders, Options, StateType, Value},
    wire::message::{Accusation, kind},
};

use super::{every_nth, ms, named_zones, secs};
use crate::sim::{LinkSettings, World, Zones, micros, seeds};

/// The delay of one crossing between sites, with its jitter and the hops within the sites.
const ONE_CROSSING_DELAY: Duration = ms(45);
/// The delay of two crossings between sites, with their jitter, and a hop within each site.
const TWO_CROSSINGS_DELAY: Duration = ms(90);
const THREE_CROSSINGS_DELAY: Duration = ms(130);
/// The wait for the ack of a hand-off between sites: two round trips, plus their variance.
const RETRY_DELAY: Duration = ms(190);
/// The time that a new node needs to discover its paths.
const DISCOVERY_DELAY: Duration = secs(15);

/// Whether the nodes know their sites as zones.
const WITH_ZONE_NAMES: bool = true;
const WITHOUT_ZONE_NAMES: bool = false;

/// The nodes of the central site, and those of each other site.
struct Star {
    hub: Vec<NodeId>,
    spokes: Vec<Vec<NodeId>>,
}

impl Star {
    /// Starts a hub and `spokes` further sites of `site_size` nodes, all of which reach one
    /// another.
    fn start(world: &mut World, spokes: usize, site_size: usize, are_named: bool) -> Self {
        let count = spokes + 1;
        let link = LinkSettings {
            delay: ms(40),
            jitter_percent: 5,
            ..world.link
        };
        world.zones = Some(Zones {
            are_named,
            ..named_zones(count, link)
        });

        let nodes = world.start(count * site_size);
        let mut sites = (0..count).map(|site| every_nth(&nodes, site, count));
        Self {
            hub: sites.next().unwrap(),
            spokes: sites.collect(),
        }
    }

    /// Starts spokes that have never reached one another, and lets them find their paths.
    fn start_partitioned(
        world: &mut World,
        spokes: usize,
        site_size: usize,
        are_named: bool,
    ) -> Self {
        let star = Self::start(world, spokes, site_size, are_named);
        star.partition_spokes(world);
        world.run(DISCOVERY_DELAY);
        star
    }

    fn partition_spokes(&self, world: &mut World) {
        let groups: Vec<_> = self.spokes.iter().map(Vec::as_slice).collect();
        world.partition(&groups);
    }

    /// The first node of the first spoke, and that of the second.
    fn endpoints(&self) -> (&NodeId, &NodeId) {
        (self.source(), &self.spokes[1][0])
    }

    /// The first node of the first spoke.
    fn source(&self) -> &NodeId {
        &self.spokes[0][0]
    }

    /// Every pair of a node of the first spoke and a node of the second, in both directions.
    fn cross_pairs(&self) -> Vec<(&NodeId, &NodeId)> {
        let mut pairs = Vec::new();
        for first in &self.spokes[0] {
            for second in &self.spokes[1] {
                pairs.push((first, second));
                pairs.push((second, first));
            }
        }

        pairs
    }
}

fn reached_through(world: &World, observer: &NodeId, member: &NodeId) -> Option<NodeId> {
    world.info(observer, member)?.reached_through
}

/// Writes a record, and returns the time until all nodes have it.
pub(super) fn time_to_all(world: &mut World, writer: &NodeId, options: Options) -> Duration {
    let state_type = StateType::shared("routes");
    let key = world.now.to_string();
    let value = Value::encode("on").unwrap();
    world.broadcast_with(writer, &state_type, &key, value, options);

    // Advance in fixed steps, since `run_until` may test its condition only at the next event,
    // which on a quiet network comes much later.
    let mut elapsed = Duration::ZERO;
    while !world.all_read(&state_type, &key, Some("on")) {
        assert!(elapsed < secs(20), "the write does not reach all nodes");
        world.run(ms(1));
        elapsed += ms(1);
    }

    elapsed
}

/// Gives a writer enough acks for its retries to take at most `RETRY_DELAY`. The variance of a path
/// starts at half its round trip.
fn measure_paths(world: &mut World, writer: &NodeId) {
    for _ in 0..10 {
        time_to_all(world, writer, Options::default());
    }
}

pub(super) fn confirmed_write(world: &mut World, writer: &NodeId) -> Holders {
    let state_type = StateType::shared("routes");
    let ticket = world.now;
    world.broadcast(writer, &state_type, "confirmed", &ticket.to_string());
    world.command(world.pid_of(writer), |core, now| {
        core.confirm(&state_type, "confirmed", secs(5), ticket, now);
    });

    world.run_until(secs(6), |world| {
        world.process(writer).outputs.holders.contains_key(&ticket)
    });
    world.process(writer).outputs.holders[&ticket].clone()
}

fn assert_no_event(world: &World, kind: EventKind) {
    for id in world.live() {
        assert!(!world.any_emitted(kind, &id), "{kind:?}: {id}");
    }
}

#[test]
fn an_update_reaches_the_other_spokes_in_two_crossings() {
    // Without zones, a relay's range spans several sites once there are ten nodes or more.
    let layouts = [
        (2, 2, WITH_ZONE_NAMES, Signed::All),
        (3, 3, WITHOUT_ZONE_NAMES, Signed::None),
    ];
    for (spokes, site_size, are_named, signed) in layouts {
        seeds(0..4, |world| {
            world.settings.signed = signed.clone();
            let star = Star::start_partitioned(world, spokes, site_size, are_named);

            for writer in world.live() {
                let elapsed = time_to_all(world, &writer, Options::default());
                let limit = if star.hub.contains(&writer) {
                    THREE_CROSSINGS_DELAY
                } else {
                    TWO_CROSSINGS_DELAY
                };
                assert!(elapsed <= limit, "{elapsed:?} from {writer}");
            }

            assert_no_event(world, EventKind::NodeDead);
        });
    }
}

#[test]
fn a_small_update_crosses_twice_for_the_hub_and_once_on_each_leg_for_a_spoke() {
    seeds(0..4, |world| {
        let star = Star::start_partitioned(world, 2, 3, WITH_ZONE_NAMES);
        let copies_before = world.zones.unwrap().hand_off_packets;

        time_to_all(world, star.source(), Options::default());
        assert_eq!(world.zones.unwrap().hand_off_packets - copies_before, 4);
    });
}

#[test]
fn losing_a_hub_node_costs_one_retry_and_an_urgent_update_none() {
    for (urgent, limit) in [
        (false, TWO_CROSSINGS_DELAY + RETRY_DELAY),
        (true, TWO_CROSSINGS_DELAY),
    ] {
        seeds(0..4, |world| {
            let star = Star::start_partitioned(world, 2, 2, WITH_ZONE_NAMES);
            let (source, target) = star.endpoints();
            measure_paths(world, source);

            let hub_node = reached_through(world, source, target).unwrap();
            world.crash(&hub_node);
            let options = Options {
                urgent,
                ..Options::default()
            };
            let elapsed = time_to_all(world, source, options);
            assert!(elapsed <= limit, "{elapsed:?}");

            assert_eq!(confirmed_write(world, source).second_hand.len(), 2);
            assert!(time_to_all(world, source, Options::default()) <= TWO_CROSSINGS_DELAY);
        });
    }
}

#[test]
fn a_confirmed_write_completes_with_second_hand_answers() {
    for are_named in [true, false] {
        seeds(0..4, |world| {
            let star = Star::start_partitioned(world, 2, 2, are_named);

            let started_at = world.now;
            let holders = confirmed_write(world, star.source());

            assert!(
                world.now - started_at < micros(ms(200)),
                "the confirmation takes four crossings"
            );
            assert_eq!(holders.confirmed.len(), 6, "{holders:?}");
            assert!(
                holders.second_hand.keys().eq(&star.spokes[1]),
                "{holders:?}"
            );
            for helper in holders.second_hand.values() {
                assert!(star.hub.contains(helper));
            }
        });
    }
}

#[test]
fn a_hub_confirms_nothing_for_a_member_that_it_does_not_reach() {
    seeds(0..4, |world| {
        let star = Star::start_partitioned(world, 2, 2, WITH_ZONE_NAMES);
        let (source, target) = star.endpoints();

        let pause = secs(3);
        world.pause(target, pause);
        let started_at = world.now;
        let holders = confirmed_write(world, source);

        let has_resumed = world.now - started_at >= micros(pause);
        assert!(
            has_resumed || !holders.confirmed.contains(target),
            "{holders:?}"
        );
    });
}

#[test]
fn a_node_behind_nat_that_reaches_one_peer_is_synced() {
    seeds(0..4, |world| {
        let nodes = world.start(2);
        world.put_behind_nat(&nodes[1]);
        world.run(secs(6));
        world.broadcast(&nodes[1], &StateType::DRAIN, "x", "on");

        let joiner = world.start(1).remove(0);
        world.put_behind_nat(&joiner);
        world.run_until(secs(10), |world| world.process(&joiner).core.is_synced());

        assert!(world.all_read(&StateType::DRAIN, "x", Some("on")));
        let relay = reached_through(world, &joiner, &nodes[1]);
        assert_eq!(relay.as_ref(), Some(&nodes[0]));
    });
}

#[test]
fn paths_are_found_after_a_cut_and_direct_ones_return_within_a_minute() {
    for are_named in [true, false] {
        seeds(0..4, |world| {
            let star = Star::start(world, 2, 2, are_named);
            world.run(secs(10));

            star.partition_spokes(world);
            let pairs = star.cross_pairs();
            world.run_until(secs(25), |world| {
                pairs
                    .iter()
                    .all(|(from, to)| reached_through(world, from, to).is_some())
            });

            let (source, _) = star.endpoints();
            assert!(time_to_all(world, source, Options::default()) <= TWO_CROSSINGS_DELAY);

            // The connections time out, and the dials back off.
            world.run(secs(60));

            world.heal();
            world.run_until(secs(60), |world| {
                pairs
                    .iter()
                    .all(|(from, to)| reached_through(world, from, to).is_none())
            });
            assert!(time_to_all(world, source, Options::default()) <= ONE_CROSSING_DELAY);
            assert_no_event(world, EventKind::NodeDead);
        });
    }
}

#[test]
fn a_crash_in_another_spoke_is_a_death_and_not_the_loss_of_its_zone() {
    seeds(0..4, |world| {
        let star = Star::start_partitioned(world, 2, 2, WITH_ZONE_NAMES);
        let (source, target) = star.endpoints();

        world.crash(target);
        world.run_until(secs(40), |world| world.all_see(target, NodeStatus::Dead));
        assert_eq!(world.process(source).core.counters().zones_lost, 0);
    });
}

#[test]
fn an_adversary_cannot_evict_a_member_that_is_reached_through_a_hub() {
    seeds(0..4, |world| {
        let star = Star::start_partitioned(world, 2, 2, WITHOUT_ZONE_NAMES);
        let (source, target) = star.endpoints();
        let adversary = &star.spokes[0][1];

        let info = world.info(source, target).unwrap();
        let accusation = Accusation {
            node_id: target.clone(),
            epoch: info.epoch,
            incarnation: info.incarnation,
            dead: true,
            accuser: adversary.clone(),
        };
        world.inject(adversary, source, message(kind::ACCUSATION, &accusation));
        world.run(secs(3));

        assert_no_event(world, EventKind::NodeDead);
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_hub_serves_the_ranges_that_its_relays_hand_back_and_then_bypasses_those_relays() {
        seeds(0..4, |world| {
            let star = Star::start_partitioned(world, 4, 5, WITHOUT_ZONE_NAMES);

            for limit in [THREE_CROSSINGS_DELAY, ONE_CROSSING_DELAY] {
                for writer in &star.hub {
                    let elapsed = time_to_all(world, writer, Options::default());

                    // A hub node that no spoke has asked for help learns nothing.
                    let is_helper = is_helper_for(world, writer, star.source());
                    let limit = if is_helper {
                        limit
                    } else {
                        THREE_CROSSINGS_DELAY
                    };
                    assert!(elapsed <= limit, "{elapsed:?} from {writer}");
                }

                world.run(secs(45));
            }
        });
    }

    /// Whether some live node reaches the member through `hub_node`.
    fn is_helper_for(world: &World, hub_node: &NodeId, member: &NodeId) -> bool {
        let observers = world.live();
        observers
            .iter()
            .any(|observer| reached_through(world, observer, member).as_ref() == Some(hub_node))
    }

    /// The probe schedule of this cluster reaches a remote member once a minute, and dials back
    /// off for longer.
    #[test]
    fn every_direct_path_is_tried_again_within_45_seconds() {
        seeds(0..2, |world| {
            let star = Star::start_partitioned(world, 3, 5, WITH_ZONE_NAMES);
            let observer = star.source();
            let remote_members = star.spokes[1..].concat();
            let earlier_probes: Vec<_> = remote_members
                .iter()
                .map(|member| world.info(observer, member).unwrap().last_probe.unwrap())
                .collect();

            world.run(secs(45));

            for (member, earlier) in remote_members.iter().zip(earlier_probes) {
                let latest = world.info(observer, member).unwrap().last_probe.unwrap();
                assert!(latest.at > earlier.at);
            }
        });
    }

    #[test]
    fn a_zone_that_loses_the_hub_is_lost_until_it_reaches_the_hub_again() {
        seeds(0..4, |world| {
            let star = Star::start_partitioned(world, 2, 2, WITH_ZONE_NAMES);
            let (source, target) = star.endpoints();

            world.partition(&[&star.hub, &star.spokes[1]]);
            world.run_until(secs(60), |world| {
                world.process(source).core.lost_zones().count() == 1
            });
            assert_eq!(reached_through(world, source, target), None);

            world.heal();
            star.partition_spokes(world);
            world.run_until(secs(60), |world| {
                world.process(source).core.lost_zones().count() == 0
            });

            world.run(secs(10));
            assert!(time_to_all(world, source, Options::default()) <= TWO_CROSSINGS_DELAY);
        });
    }

    #[test]
    fn spokes_behind_nat_meet_through_a_hub_in_the_overlay_too() {
        // Small spokes may keep their connections to different nodes of a large hub.
        for (hub_size, spoke_size) in [(7, 7), (16, 2)] {
            seeds(0..2, |world| {
                world.settings.overlay_degree = 6;
                let mut star = Star::start(world, 3, hub_size, WITH_ZONE_NAMES);
                world.is_nat_shared = true;

                for spoke in &mut star.spokes {
                    for node in spoke.split_off(spoke_size) {
                        world.crash(&node);
                    }
                    for node in spoke {
                        world.put_behind_nat(node);
                    }
                }

                world.run(secs(20));

                // This is the seed, to which all nodes are connected.
                world.crash(&star.hub[0]);
                world.run(secs(60));

                for writer in star.spokes.concat() {
                    let elapsed = time_to_all(world, &writer, Options::default());
                    assert!(elapsed <= TWO_CROSSINGS_DELAY, "{elapsed:?} from {writer}");
                }

                let holders = confirmed_write(world, star.source());
                assert_eq!(holders.silent.len(), 0, "{holders:?}");
                assert_eq!(holders.second_hand.len(), 2 * spoke_size, "{holders:?}");
                assert_no_event(world, EventKind::NodeDead);
            });
        }
    }
}
