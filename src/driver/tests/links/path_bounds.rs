//! Compares the figures of an ordinary network with what its path allows.

use std::time::Duration;

use super::{
    known_faults, ms,
    scene::{FaultyHost, Scene},
    score::{Score, UPDATE_INTERVAL},
    scorecard, secs,
};
use crate::dev::sim::seeds_from_env;

/// The bytes of values in a full packet.
pub(super) const PACKET_PAYLOAD: usize = 1_200;
const MTU: usize = 1_500;
/// A node that gets no answer from several members suspects its own health, and probes slowly. It
/// still detects a death within the minute of docs/multi-datacenter.md.
const SOLE_SURVIVOR_TIMEOUT: Duration = secs(60);

/// A figure that is worse than the path explains.
#[derive(Debug)]
#[expect(dead_code, reason = "a failed test prints the times")]
pub(super) enum SceneViolation {
    Time {
        figure: Figure,
        elapsed: Duration,
        allowed: Duration,
    },
    FalseDeath {
        declared_by: usize,
        victim: usize,
    },
}

/// The times in a `Score`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Figure {
    Median,
    P99,
    Load,
    WriteBesideLoad,
    Heal,
    Death,
}

pub(super) fn violations(scene: &Scene, score: &Score) -> Vec<SceneViolation> {
    let round_trip = scene.round_trip();
    let write_beside_load =
        crossing_time(scene) + round_trip * 3 + ms(150) + own_queue_delay(scene);
    // A dial, its handshake, the hello and a push-pull. A lost packet of a handshake costs a
    // second.
    let heal_time = secs(2 + u64::from(scene.loss)) + round_trip * 6;

    let times = [
        (Figure::Median, score.median, crossing_time(scene)),
        (Figure::P99, score.p99, slowest_update(scene)),
        (Figure::Load, score.load, load_time(scene)),
        (
            Figure::WriteBesideLoad,
            score.write_beside_load,
            write_beside_load,
        ),
        (Figure::Heal, score.heal, heal_time),
        (Figure::Death, score.death, detection_time(scene)),
    ];

    let mut violations = Vec::new();
    for (metric, elapsed, allowed) in times {
        if elapsed > allowed {
            violations.push(SceneViolation::Time {
                figure: metric,
                elapsed,
                allowed,
            });
        }
    }
    for &(declared_by, victim) in &score.false_deaths {
        violations.push(SceneViolation::FalseDeath {
            declared_by,
            victim,
        });
    }

    violations
}

/// The time that an update needs to reach another zone, and then that zone's other nodes.
fn crossing_time(scene: &Scene) -> Duration {
    scene.round_trip() * 55 / 100 + ms(10)
}

fn slowest_update(scene: &Scene) -> Duration {
    let round_trip = scene.round_trip();
    let updates_per_round_trip = round_trip.as_millis() / UPDATE_INTERVAL.as_millis();
    let unacknowledged = usize::try_from(updates_per_round_trip).unwrap() + 1;
    let bytes_in_flight = 2 * unacknowledged * (scene.links.value_len + 100);

    let is_datagram = scene.links.value_len < PACKET_PAYLOAD;
    let copies = if is_datagram && bytes_in_flight < PACKET_PAYLOAD {
        2
    } else {
        1
    };
    let copies_at_risk = u8::from(scene.loss > 0) + u8::from(scene.faulty_host.is_some());

    let repair_time = crossing_time(scene) + round_trip * 4 + ms(200);
    if !is_datagram && scene.faulty_host == Some(FaultyHost::Dies) {
        // For 2 s, a stream to a dead relay may look like one on a low-bandwidth link.
        repair_time + secs(2)
    } else if copies_at_risk >= copies {
        repair_time
    } else if bytes_in_flight > 5 * PACKET_PAYLOAD {
        crossing_time(scene) + round_trip * 2 // slow start
    } else {
        crossing_time(scene)
    }
}

/// The wait behind a load in the router's queue. Slow start limits the first load, but a later one
/// finds the congestion windows open.
fn own_queue_delay(scene: &Scene) -> Duration {
    let queued = if scene.load_count() > 1 {
        load_bytes(scene).min(scene.links.queue * MTU)
    } else {
        0
    };
    scene.links.transfer_time(queued)
}

fn load_bytes(scene: &Scene) -> usize {
    let (count, len) = scene.links.burst;
    count * (len + 50)
}

/// The time of one QUIC stream: slow start, and then the link's rate or a window for each round
/// trip.
fn load_time(scene: &Scene) -> Duration {
    let bytes = load_bytes(scene);
    let packets = u32::try_from(bytes / PACKET_PAYLOAD).unwrap();

    let window_packets = if scene.loss > 0 {
        5 // TCP averages nine packets at 2 % loss
    } else if scene.jitter.is_zero() {
        700
    } else {
        40 // quinn drops a packet that 128 others have overtaken
    };
    let round_trips = (scene.round_trip() + ms(5)) * (10 + packets / window_packets);
    let time = scene.links.transfer_time(bytes) * 3 / 2 + round_trips + ms(300);

    match scene.faulty_host {
        // From 2 Mbit/s on, the host's neighbours wait for its share of the load, which it sends to
        // each of them.
        Some(FaultyHost::LowBandwidth(kbit @ 2_000..)) => {
            time * 2 + secs(3) + ms(bytes as u64 * 8 / kbit)
        }
        Some(FaultyHost::LowBandwidth(_)) => time * 2 + secs(3), // its share crosses again
        _ => time,
    }
}

fn detection_time(scene: &Scene) -> Duration {
    let dying = 1 + usize::from(scene.faulty_host == Some(FaultyHost::Dies));
    let survivors = scene.links.zones.iter().sum::<usize>() - dying;
    if survivors == 1 && scene.dead_zone_size > 0 {
        return SOLE_SURVIVOR_TIMEOUT;
    }

    // Probes visit the dead hosts too, and each of those uses up a probe interval.
    let dead_hosts = 2 * scene.dead_zone_size as u64;
    // A lone writer is probed only by other zones, whose probes are 4 s apart. The first probe may
    // miss it.
    let missed_probe = if scene.links.zones[0] == 1 { 4 } else { 0 };
    secs(10 + dead_hosts + missed_probe) + scene.round_trip() * 6
}

/// Runs a scene of the scorecard, which must be as fast as its path allows.
#[track_caller]
fn run_and_check(name: &str) -> Score {
    let (_, scene) = scorecard::scenes()
        .into_iter()
        .find(|(other, _)| *other == name)
        .unwrap();

    let score = Score::run(&scene);
    let violations = violations(&scene, &score);
    assert!(violations.is_empty(), "{violations:?}");
    score
}

mod slow {
    use super::*;

    #[test]
    fn random_scenes_are_as_fast_as_their_paths_allow() {
        let mut failed_seeds = Vec::new();
        for sim_seed in seeds_from_env().unwrap_or(0..2) {
            let scene = Scene::random(sim_seed);
            let mut violations = violations(&scene, &Score::run(&scene));
            violations
                .retain(|violation| !known_faults::explains_scene_violation(&scene, violation));
            if !violations.is_empty() {
                println!("{scene:?}\n    {violations:?}");
                failed_seeds.push(sim_seed);
            }
        }

        assert!(
            failed_seeds.is_empty(),
            "repeat a scene with PHALANX_SIM_SEED, one of {failed_seeds:?}"
        );
    }

    #[test]
    fn a_lost_zone_hides_no_death_from_nodes_that_are_alone_in_their_zones() {
        // A sole survivor, and two survivors, each beside five dead hosts.
        for sim_seed in [127, 1_540] {
            let scene = Scene::random(sim_seed);
            assert_eq!(scene.dead_zone_size, 5);

            let violations = violations(&scene, &Score::run(&scene));
            assert!(violations.is_empty(), "{scene:?}: {violations:?}");
        }
    }

    #[test]
    fn dead_hosts_delay_no_dial_to_a_live_one() {
        assert!(run_and_check("dead zone").heal < secs(2));
    }

    #[test]
    fn cross_traffic_costs_an_update_only_its_queue_delay_and_hides_no_death() {
        assert!(run_and_check("backup").median < ms(300));
    }

    #[test]
    fn a_longer_route_costs_an_update_only_its_delay() {
        assert!(run_and_check("new route").median < ms(220));
    }

    #[test]
    fn a_low_bandwidth_node_does_not_delay_its_zone() {
        assert!(run_and_check("slow node").load < secs(3));
    }

    #[test]
    fn a_lost_packet_delays_no_small_update_between_zones() {
        assert!(run_and_check("loss").p99 <= ms(35));
        assert!(run_and_check("loss, lone nodes").p99 <= ms(60));
    }

    #[test]
    fn a_dead_relay_delays_no_small_update_between_zones() {
        assert!(run_and_check("dying relay").p99 <= ms(35));
    }

    #[test]
    fn a_writer_fills_a_far_link_and_another_type_overtakes_its_backlog() {
        let score = run_and_check("large load");
        assert!(score.load < ms(2_500), "{score:?}");
        assert!(score.write_beside_load < ms(500), "{score:?}");
    }

    #[test]
    fn reordered_packets_do_not_count_as_lost() {
        assert!(run_and_check("jitter").load < secs(6));
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_connection_sends_a_first_window_as_a_new_one_does() {
        let scene = Scene {
            age: secs(600),
            ..Scene::new(&[1, 1], ms(100))
        };
        let mut bed = scene.bed();
        scene.start(&mut bed).await;

        let write = bed.write(0, (1, 8_000));
        bed.run(secs(2)).await;

        let latency = bed.latency(write);
        assert!(latency <= crossing_time(&scene), "{latency:?}");
    }
}
