//! Two runs of one sim seed send the same packets, by time, peer and length.

use std::thread;

use phalanx_proto::proto::testing::cases::seeds_from_env;

use super::{
    case::{LinkCase, SEED_FORMS},
    ms, on_paused_time, phases,
    scene::{FaultyHost, Scene},
    score::Score,
    test_bed::TestBed,
};
use crate::net::memory::TracedPacket;

fn packets_of_case(case: &LinkCase) -> Vec<TracedPacket> {
    on_paused_time(async {
        let mut bed = TestBed::new(case.clone());
        bed.network.begin_trace();
        phases::run(&mut bed).await;
        bed.network.take_trace()
    })
}

fn packets_of_scene(scene: &Scene) -> Vec<TracedPacket> {
    on_paused_time(async {
        let mut bed = scene.bed();
        bed.network.begin_trace();
        Score::measure(&mut bed, scene).await;
        bed.network.take_trace()
    })
}

/// Compares two runs that compete for the processor, and returns their packets.
#[track_caller]
fn assert_replays(run: impl Fn() -> Vec<TracedPacket> + Sync) -> Vec<TracedPacket> {
    let (first, second) = thread::scope(|scope| {
        let second = scope.spawn(&run);
        (run(), second.join().unwrap())
    });

    for (index, (first_packet, second_packet)) in first.iter().zip(&second).enumerate() {
        assert_eq!(first_packet, second_packet, "packet {index} differs");
    }
    assert_eq!(first.len(), second.len());
    first
}

mod slow {
    use super::*;

    #[test]
    fn a_case_replays_with_every_form_of_seed() {
        for &seeds in SEED_FORMS {
            let case = LinkCase {
                seeds,
                zones: vec![2, 1],
                ..LinkCase::baseline()
            };
            assert_replays(|| packets_of_case(&case));
        }
    }

    #[test]
    fn a_scene_with_loss_jitter_and_deaths_replays_and_another_sim_seed_differs() {
        let mut scene = Scene {
            loss: 2,
            jitter: ms(10),
            faulty_host: Some(FaultyHost::Dies),
            ..Scene::new(&[2, 2], ms(50))
        };
        let packets = assert_replays(|| packets_of_scene(&scene));

        scene.links.sim_seed += 1;
        let other_packets = packets_of_scene(&scene);
        assert_ne!(packets.len(), other_packets.len());
    }

    #[test]
    fn random_cases_replay() {
        for sim_seed in seeds_from_env().unwrap_or(0..1) {
            let packets = assert_replays(|| packets_of_case(&LinkCase::random(sim_seed)));
            println!("sim seed {sim_seed}: {} packets", packets.len());
        }
    }
}
