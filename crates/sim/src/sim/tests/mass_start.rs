//! Tests of many nodes that start together, and of relays under overload.

use phalanx_proto::{NodeId, types::state::StateType};

use super::{ms, secs, start_converged};
use crate::sim::{World, seeds};

const NODES: usize = 48;

/// The number of times that any node has handed an update to a peer, including retries.
fn total_handoffs(world: &World) -> usize {
    let total: u64 = world
        .procs
        .iter()
        .map(|process| process.core.counters().handoffs)
        .sum();
    usize::try_from(total).unwrap()
}

/// Starts the nodes, and returns as soon as each sees all the others.
fn start_together(world: &mut World) -> Vec<NodeId> {
    world.zones = None;
    let nodes = world.start(NODES);
    world.run_until(secs(1), |world| {
        let mut cores = world.procs.iter().map(|process| &process.core);
        cores.all(|core| core.incarnations().count() == NODES)
    });
    nodes
}

mod slow {
    use super::*;

    #[test]
    fn an_update_gets_past_a_seed_that_crashes_during_the_start() {
        seeds(0..3, |world| {
            let nodes = start_together(world);
            world.run(ms(100));

            world.crash(&nodes[0]);
            world.broadcast(&nodes[9], &StateType::DRAIN, "b1", "on");
            world.run_until(secs(3), |world| {
                world.all_read(&StateType::DRAIN, "b1", Some("on"))
            });
        });
    }

    #[test]
    fn an_update_right_after_a_mass_start_waits_for_no_timer() {
        seeds(0..1, |world| {
            let nodes = start_together(world);

            for (round, origin) in nodes.iter().take(10).enumerate() {
                let value = round.to_string();
                world.broadcast(origin, &StateType::DRAIN, "b1", &value);
                world.run_until(ms(50), |world| {
                    world.all_read(&StateType::DRAIN, "b1", Some(&value))
                });
                world.run(ms(97));
            }
        });
    }

    #[test]
    fn retries_stop_when_all_acks_are_merely_late() {
        seeds(0..1, |world| {
            world.zones = None;
            let nodes = start_converged(world, NODES);
            world.run(secs(30));

            world.link.delay = ms(150);

            // The first round also includes the suspicions that the sudden delay causes.
            let first = handoffs_per_update(world, &nodes);
            let second = handoffs_per_update(world, &nodes);
            assert!(
                second < NODES * 7 / 4,
                "hand-offs per update: {:?}",
                [first, second]
            );
        });
    }

    /// Lets each node write once, and returns the mean number of hand-offs for a write.
    fn handoffs_per_update(world: &mut World, nodes: &[NodeId]) -> usize {
        let before = total_handoffs(world);
        for origin in nodes {
            world.broadcast(origin, &StateType::DRAIN, "b1", "on");
            world.run(ms(100));
        }

        (total_handoffs(world) - before) / NODES
    }
}
