//! The test bed of links: complete nodes with the default settings, in zones that long-distance and
//! low-bandwidth links connect.
//!
//! A `case` is drawn from a sim seed, `test_bed` builds it, and `phases` runs it and checks the
//! guarantees that hold on every link. A `scene` is an ordinary network, on which speed counts too:
//! `score` measures it, `path_bounds` compares the results with what the path allows, and
//! `scorecard` with the recorded ones. `known_faults` has the expected failures of cases and
//! scenes, and the other files have named cases.
//!
//! The sim seed alone determines a run, as `replay` checks.

mod authority;
mod case;
mod known_faults;
mod path_bounds;
mod phases;
mod replay;
mod scene;
mod score;
mod scorecard;
mod seeds;
mod test_bed;
mod transfers;

use std::time::Duration;

use phalanx_proto::{proto::testing::cases::seeds_from_env, types::state::StateType};

use self::case::LinkCase;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn routes() -> StateType {
    StateType::shared("routes")
}

/// Runs one case on a runtime of its own, whose end stops the nodes.
fn on_paused_time<T>(case: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build();
    runtime.unwrap().block_on(case)
}

mod slow {
    use super::{test_bed::TestBed, *};

    #[tokio::test(start_paused = true)]
    async fn two_large_sites_reconnect_over_a_low_bandwidth_link() {
        let mut bed = TestBed::new(LinkCase {
            zones: vec![9, 9],
            round_trip: ms(80),
            queue: 100,
            ..LinkCase::baseline()
        });
        assert!(phases::start(&mut bed).await.is_empty());

        bed.isolate_zone(0);
        bed.run(secs(40)).await;

        bed.case.kbit = 256;
        bed.network.set_bottleneck(bed.zone_links());
        bed.end_partition();

        assert!(bed.run_until(secs(300), TestBed::is_one_cluster).await);
    }

    #[test]
    fn large_values_get_no_low_bandwidth_host_declared_dead() {
        let mut scene = known_faults::with_low_bandwidth_host(&[2, 2], 20, 8_330);
        scene.links.kbit = 100_000;
        scene.loss = 2;

        let bursts = 4;
        known_faults::assert_no_violation("FalseDeath", scene, bursts);
    }

    #[test]
    fn a_near_node_behind_a_full_low_bandwidth_link_returns_after_a_partition() {
        // With sim seed 4, the peers' dials fill the link before the node's own get through.
        for sim_seed in seeds_from_env().unwrap_or(4..5) {
            assert!(
                on_paused_time(returns_after_partition(sim_seed)),
                "repeat it with PHALANX_SIM_SEED={sim_seed}"
            );
        }
    }

    /// Isolates a node from eight near peers while a transfer fills its link of 256 kbit/s.
    async fn returns_after_partition(sim_seed: u64) -> bool {
        let mut scene = scene::Scene::new(&[8, 1], ms(2));
        scene.links.sim_seed = sim_seed;
        let mut bed = scene.bed();
        assert!(phases::start(&mut bed).await.is_empty());

        bed.case.kbit = 256;
        bed.network.set_bottleneck(bed.zone_links());
        bed.write(0, (2, 250_000));
        bed.run(secs(10)).await;

        bed.isolate_zone(1);
        bed.run(secs(30)).await;
        bed.end_partition();

        let has_recovered = |bed: &TestBed| bed.has_all_writes() && bed.is_one_cluster();
        bed.run_until(secs(300), has_recovered).await
    }

    #[test]
    fn random_cases_keep_the_guarantees_of_links() {
        let mut failed_seeds = Vec::new();
        for sim_seed in seeds_from_env().unwrap_or(0..4) {
            let case = LinkCase::random(sim_seed);
            let mut violations = phases::run_on_own_runtime(&case);
            violations.retain(|violation| !known_faults::explains_case_violation(&case, violation));
            if !violations.is_empty() {
                println!("{case:?}\n    {violations:?}");
                failed_seeds.push(sim_seed);
            }
        }

        assert!(
            failed_seeds.is_empty(),
            "repeat a case with PHALANX_SIM_SEED, one of {failed_seeds:?}"
        );
    }
}
