//! Compares the times measured on an ordinary network with what its path allows.

use std::time::Duration;

use phalanx_proto::{proto::testing::cases::seeds_from_env, wire::path::FAR_RTT_MIN};

use super::{
    case::LOW_BANDWIDTH_KBIT,
    known_faults, ms,
    scene::{FaultyHost, Scene},
    score::{Score, UPDATE_INTERVAL},
    scorecard, secs,
};

/// The bytes of values in a full packet.
pub(super) const PACKET_PAYLOAD: usize = 1_200;
const MTU: usize = 1_500;
/// The allowance for the key and headers of one update, in bytes.
const UPDATE_OVERHEAD: usize = 100;
/// The allowance for the key and headers of one record in a burst, in bytes.
const BURST_RECORD_OVERHEAD: usize = 50;
/// With more bytes in flight, a sender waits for slow start.
const SLOW_START_BYTES: usize = 5 * PACKET_PAYLOAD;
/// The round trips that a burst may spend in slow start.
const SLOW_START_ROUND_TRIPS: u32 = 10;
/// The time for which a stream to a dead relay may look like one on a low-bandwidth link.
const DEAD_RELAY_DELAY: Duration = secs(2);
/// The time to detect a death, apart from round trips and the delays of a particular scene.
const BASE_DETECTION_DELAY: Duration = secs(10);
/// The allowance for each dead host: probes visit those too, and each uses up a probe interval.
const DEAD_HOST_DELAY: Duration = secs(2);
/// The interval between probes from other zones.
const CROSS_ZONE_PROBE_INTERVAL: Duration = secs(4);
/// A node that gets no answer from several members suspects its own health, and probes slowly. It
/// still detects a death within the minute of docs/multi-datacenter.md.
const SOLE_SURVIVOR_TIMEOUT: Duration = secs(60);

/// A result that is worse than the path explains.
#[derive(Debug)]
#[expect(dead_code, reason = "a failed test prints the times")]
pub(super) enum SceneViolation {
    Time {
        metric: SceneMetric,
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
pub(super) enum SceneMetric {
    Median,
    P99,
    Burst,
    WriteBesideBurst,
    Heal,
    Death,
}

pub(super) fn violations(scene: &Scene, score: &Score) -> Vec<SceneViolation> {
    let times = [
        (SceneMetric::Median, score.median, crossing_time(scene)),
        (SceneMetric::P99, score.p99, slowest_update(scene)),
        (SceneMetric::Burst, score.burst, burst_time(scene)),
        (
            SceneMetric::WriteBesideBurst,
            score.write_beside_burst,
            write_beside_burst_time(scene),
        ),
        (SceneMetric::Heal, score.heal, heal_time(scene)),
        (SceneMetric::Death, score.death, detection_time(scene)),
    ];

    let mut violations = Vec::new();
    for (metric, elapsed, allowed) in times {
        if elapsed > allowed {
            violations.push(SceneViolation::Time {
                metric,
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
    let one_way_with_margin = scene.round_trip() * 55 / 100;
    let within_zone = ms(10);
    one_way_with_margin + within_zone
}

fn slowest_update(scene: &Scene) -> Duration {
    let round_trip = scene.round_trip();
    let updates_per_round_trip = round_trip.as_millis() / UPDATE_INTERVAL.as_millis();
    let unacknowledged = usize::try_from(updates_per_round_trip).unwrap() + 1;
    let update_bytes = scene.links.value_len + UPDATE_OVERHEAD;
    let safety_factor = 2;
    let bytes_in_flight = safety_factor * unacknowledged * update_bytes;

    let repair_delay = round_trip * 4 + ms(200);
    let time_with_repair = crossing_time(scene) + repair_delay;

    let is_datagram = scene.links.value_len < PACKET_PAYLOAD;
    if !is_datagram && scene.faulty_host == Some(FaultyHost::Dies) {
        return time_with_repair + DEAD_RELAY_DELAY;
    }

    // Packet loss and a faulty host can each cost one copy of an update.
    let is_far = scene.links.round_trip >= FAR_RTT_MIN;
    let is_sent_twice = is_far && is_datagram && bytes_in_flight < PACKET_PAYLOAD;
    let has_loss = scene.loss > 0;
    let has_faulty_host = scene.faulty_host.is_some();
    let may_lose_every_copy = if is_sent_twice {
        has_loss && has_faulty_host
    } else {
        has_loss || has_faulty_host
    };
    if may_lose_every_copy {
        return time_with_repair;
    }

    if bytes_in_flight > SLOW_START_BYTES {
        let slow_start_delay = round_trip * 2;
        return crossing_time(scene) + slow_start_delay;
    }

    crossing_time(scene)
}

/// The time of a small write of another type, while a burst is in flight.
fn write_beside_burst_time(scene: &Scene) -> Duration {
    let margin = scene.round_trip() * 3 + ms(150);
    crossing_time(scene) + own_queue_delay(scene) + margin
}

/// The wait behind a burst in the router's queue. Slow start limits the first burst, but a later
/// one finds the congestion windows open.
fn own_queue_delay(scene: &Scene) -> Duration {
    let queued = if scene.burst_count() > 1 {
        burst_bytes(scene).min(scene.links.queue * MTU)
    } else {
        0
    };
    scene.links.transfer_time(queued)
}

fn burst_bytes(scene: &Scene) -> usize {
    let (count, len) = scene.links.burst;
    count * (len + BURST_RECORD_OVERHEAD)
}

/// The time of one QUIC stream: slow start, and then the link's rate or a window for each round
/// trip.
fn burst_time(scene: &Scene) -> Duration {
    let bytes = burst_bytes(scene);
    let packets = u32::try_from(bytes / PACKET_PAYLOAD).unwrap();

    let window_packets = if scene.loss > 0 {
        5 // TCP averages nine packets at 2 % loss
    } else if scene.jitter.is_zero() {
        700
    } else {
        40 // quinn drops a packet that 128 others have overtaken
    };
    let round_trips = SLOW_START_ROUND_TRIPS + packets / window_packets;
    let round_trip_with_margin = scene.round_trip() + ms(5);
    let transfer_with_margin = scene.links.transfer_time(bytes) * 3 / 2;
    let fixed_margin = ms(300);
    let stream_time = transfer_with_margin + round_trip_with_margin * round_trips + fixed_margin;

    let Some(FaultyHost::LowBandwidth(host_kbit)) = scene.faulty_host else {
        return stream_time;
    };

    // The part of the burst that the host was to relay may have to cross again.
    let resend_delay = secs(3);
    let time_with_resend = stream_time + resend_delay + stream_time;
    if host_kbit < LOW_BANDWIDTH_KBIT {
        return time_with_resend;
    }

    // On a faster link, the other nodes of the host's zone wait for that part, which the host sends
    // to each of them.
    let bits = bytes as u64 * 8;
    let host_transfer_time = ms(bits / host_kbit);
    time_with_resend + host_transfer_time
}

/// The time in which the zones exchange their writes after a partition.
fn heal_time(scene: &Scene) -> Duration {
    // A dial, its handshake, the hello and a push-pull.
    let exchanges = scene.round_trip() * 6;
    // A lost packet of a handshake costs a second. One is allowed for each percent of loss.
    let retransmissions = secs(u64::from(scene.loss));
    let margin = secs(2);
    exchanges + retransmissions + margin
}

fn detection_time(scene: &Scene) -> Duration {
    // The writer dies in every scene.
    let dying = if scene.faulty_host == Some(FaultyHost::Dies) {
        2
    } else {
        1
    };
    let survivors = scene.links.zones.iter().sum::<usize>() - dying;
    if survivors == 1 && scene.dead_zone_size > 0 {
        return SOLE_SURVIVOR_TIMEOUT;
    }

    let dead_hosts = u32::try_from(scene.dead_zone_size).unwrap();
    let round_trips = scene.round_trip() * 6;
    let mut time = BASE_DETECTION_DELAY + DEAD_HOST_DELAY * dead_hosts + round_trips;

    // A writer that is alone in its zone is probed only by other zones. The first probe may miss
    // it.
    let is_writer_alone = scene.links.zones[0] == 1;
    if is_writer_alone {
        time += CROSS_ZONE_PROBE_INTERVAL;
    }

    time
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
    fn a_dead_relay_costs_an_update_between_near_zones_one_quick_retry() {
        let scene = Scene::random(3_444_118);
        assert!(scene.round_trip() < FAR_RTT_MIN);
        assert_eq!(scene.faulty_host, Some(FaultyHost::Dies));

        assert!(Score::run(&scene).p99 <= ms(35));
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
        assert!(run_and_check("slow node").burst < secs(3));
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
        assert!(score.burst < ms(2_500), "{score:?}");
        assert!(score.write_beside_burst < ms(500), "{score:?}");
    }

    #[test]
    fn reordered_packets_do_not_count_as_lost() {
        assert!(run_and_check("jitter").burst < secs(6));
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
