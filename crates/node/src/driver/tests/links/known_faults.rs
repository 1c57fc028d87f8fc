//! The known faults of links, which docs/internals/known-faults.md lists with their reasons.
//!
//! Each has a test that expects to fail, and a clause that excuses it in random cases and scenes.
//! Once a fault is fixed, its test fails: delete its `should_panic`, its clause and its row.

use phalanx_proto::wire::path::FAR_RTT_MIN;

use super::{
    case::{LOW_BANDWIDTH_KBIT, LinkCase, StartOrder},
    ms, on_paused_time,
    path_bounds::{PACKET_PAYLOAD, SceneMetric, SceneViolation, violations},
    phases::{self, LinkViolation},
    scene::{FaultyHost, Scene},
    score::Score,
    test_bed::TestBed,
};

/// The number of sim seeds that a test tries. The test ends at the first failure, so a change that
/// only shifts the timing of a run does not look like a fix. After such a change, let the test begin
/// with the first seed that fails, to keep it quick.
const SIM_SEED_COUNT: u64 = 20;

/// Whether a known fault explains a violation in a random case.
pub(super) fn explains_case_violation(case: &LinkCase, violation: &LinkViolation) -> bool {
    matches!(violation, LinkViolation::SyncedWithoutState { .. }) && case.kbit <= 512
}

/// Whether a known fault explains a violation in a random scene. All need a host on a slow link.
pub(super) fn explains_scene_violation(scene: &Scene, violation: &SceneViolation) -> bool {
    let Some(FaultyHost::LowBandwidth(kbit)) = scene.faulty_host else {
        return false;
    };

    let (count, len) = scene.links.burst;
    let has_large_burst = count * len >= 1_000_000;

    match violation {
        SceneViolation::FalseDeath { victim, .. } => {
            let has_dead_near_hosts =
                scene.dead_zone_size > 0 && scene.links.round_trip < FAR_RTT_MIN;
            *victim == scene.faulty_node() && kbit <= 256 && has_dead_near_hosts
        }
        SceneViolation::Time {
            metric: SceneMetric::P99,
            ..
        } => kbit < LOW_BANDWIDTH_KBIT && scene.loss > 0 && scene.links.value_len > PACKET_PAYLOAD,
        SceneViolation::Time {
            metric: SceneMetric::WriteBesideBurst,
            ..
        } => has_large_burst,
        SceneViolation::Time { .. } => false,
    }
}

/// A scene whose second zone has a host at 256 kbit/s, and whose burst is eight values of 250 kB.
pub(super) fn with_low_bandwidth_host(zones: &[usize], round_trip_ms: u64, sim_seed: u64) -> Scene {
    let mut scene = Scene::new(zones, ms(round_trip_ms));
    scene.faulty_host = Some(FaultyHost::LowBandwidth(256));
    scene.links.burst = (8, 250_000);
    scene.links.sim_seed = sim_seed;
    scene
}

/// Runs the updates of a scene and some bursts, and panics at the first violation of this kind. One
/// scene can show several of the known faults.
pub(super) fn assert_no_violation(kind: &str, mut scene: Scene, bursts: usize) {
    for _ in 0..SIM_SEED_COUNT {
        let run = async { Score::measure_writes(&mut scene.bed(), &scene, bursts).await };
        let score = on_paused_time(run);
        let violations = format!("{:?}", violations(&scene, &score));
        assert!(!violations.contains(kind), "{violations}");

        scene.links.sim_seed += 1;
    }
}

/// Starts a new site behind 256 kbit/s, beside an old one of three nodes.
pub(super) fn assert_new_site_gets_the_state(new_nodes: usize) {
    for sim_seed in 16_733_746..16_733_746 + SIM_SEED_COUNT {
        let case = LinkCase {
            sim_seed,
            zones: vec![3, new_nodes],
            round_trip: ms(80),
            kbit: 256,
            order: StartOrder::NewSites,
            ..LinkCase::baseline()
        };

        let violations = on_paused_time(async { phases::start(&mut TestBed::new(case)).await });
        assert!(violations.is_empty(), "{violations:?}");
    }
}

mod slow {
    use super::*;

    #[test]
    #[should_panic(expected = "SyncedWithoutState")]
    fn a_new_site_behind_a_low_bandwidth_link_is_not_synced_without_the_state() {
        assert_new_site_gets_the_state(5);
    }

    #[test]
    #[should_panic(expected = "FalseDeath")]
    fn dials_to_dead_near_hosts_get_no_low_bandwidth_host_declared_dead() {
        let mut scene = with_low_bandwidth_host(&[2, 3, 3], 4, 113);
        scene.links.kbit = 10_000_000;
        scene.links.value_len = 700;
        scene.dead_zone_size = 12;

        let bursts = 0;
        assert_no_violation("FalseDeath", scene, bursts);
    }

    #[test]
    #[should_panic(expected = "P99")]
    fn a_low_bandwidth_host_on_a_lossy_network_delays_no_update_in_its_zone() {
        let mut scene = with_low_bandwidth_host(&[1, 4], 50, 2_395);
        scene.links.kbit = 10_000;
        scene.links.value_len = 2_000;
        scene.loss = 2;

        let bursts = 0;
        assert_no_violation("P99", scene, bursts);
    }

    #[test]
    #[should_panic(expected = "WriteBesideBurst")]
    fn a_low_bandwidth_host_delays_no_small_write_beside_a_burst() {
        let mut scene = with_low_bandwidth_host(&[2, 2], 20, 8_351);
        scene.links.kbit = 100_000;
        scene.loss = 2;

        let bursts = 4;
        assert_no_violation("WriteBesideBurst", scene, bursts);
    }

    #[test]
    #[should_panic(expected = "WriteBesideBurst")]
    fn a_host_at_4_mbit_delays_no_small_write_beside_a_burst() {
        let mut scene = Scene::random(4_234_256);
        scene.links.sim_seed = 4_234_267;
        assert_eq!(scene.faulty_host, Some(FaultyHost::LowBandwidth(4_000)));

        let bursts = scene.burst_count();
        assert_no_violation("WriteBesideBurst", scene, bursts);
    }
}
