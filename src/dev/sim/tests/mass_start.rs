//! Tests of many nodes that start together, and of relays under overload.

use super::{ms, secs, settled};
use crate::{
    NodeId, StateType,
    dev::sim::{World, seeds},
};

const NODES: usize = 48;

fn handoffs(world: &World) -> usize {
    let all: u64 = world.procs.iter().map(|process| process.core.counters().handoffs).sum();
    usize::try_from(all).unwrap()
}

/// Starts the nodes, and returns as soon as all see all.
fn started(world: &mut World) -> Vec<NodeId> {
    world.zones = None;
    let nodes = world.start(NODES);
    world.run_until(ms(100), |world| world.procs.iter().all(|it| it.core.lives().count() == NODES));
    nodes
}

#[test]
#[ignore = "48 nodes take seconds unoptimised; CI runs it optimised"]
fn a_seed_announces_a_crowd_of_joiners_in_one_batch() {
    seeds(0..3, |world| {
        started(world);
        assert!(handoffs(world) < 5 * NODES, "{}", handoffs(world));
    });
}

#[test]
#[ignore = "48 nodes take seconds unoptimised; CI runs it optimised"]
fn overloaded_nodes_dial_slowly_and_their_updates_go_through_the_seed() {
    seeds(0..3, |world| {
        let nodes = started(world);
        for node in &nodes {
            world.pause(node, ms(700));
        }
        world.run(ms(750));
        for origin in &nodes {
            let (made, before) = (world.conns.len(), handoffs(world));
            world.broadcast(origin, &StateType::DRAIN, "b1", origin.as_str());
            world.run_until(ms(10), |world| world.all_read(&StateType::DRAIN, "b1", Some(origin.as_str())));
            if nodes[..12].contains(origin) {
                assert_eq!(handoffs(world) - before, NODES - 1, "no detours");
            }
            world.run(ms(100));
            assert!(world.conns.len() - made < NODES, "{} handshakes", world.conns.len() - made);
        }
        world.run_until(secs(4), |world| world.procs.iter().all(|it| it.core.is_synced()));
    });
}

#[test]
#[ignore = "48 nodes take seconds unoptimised; CI runs it optimised"]
fn an_update_gets_past_a_seed_that_crashes_during_the_start() {
    seeds(0..3, |world| {
        let nodes = started(world);
        world.run(ms(100));
        world.crash(&nodes[0]);
        world.broadcast(&nodes[9], &StateType::DRAIN, "b1", "on");
        world.run_until(secs(3), |world| world.all_read(&StateType::DRAIN, "b1", Some("on")));
    });
}

#[test]
#[ignore = "48 nodes take seconds unoptimised; CI runs it optimised"]
fn retries_stop_when_all_acks_are_merely_late() {
    seeds(0..1, |world| {
        world.zones = None;
        let nodes = settled(world, NODES);
        world.run(secs(30));
        world.link.delay = ms(150);
        let mut round = || {
            let before = handoffs(world);
            for origin in &nodes {
                world.broadcast(origin, &StateType::DRAIN, "b1", "on");
                world.run(ms(100));
            }
            (handoffs(world) - before) / NODES
        };
        // The first round also has the suspicions that the sudden delay causes.
        let each = [round(), round()];
        assert!(each[1] < NODES * 7 / 4, "hand-offs per update: {each:?}");
    });
}
