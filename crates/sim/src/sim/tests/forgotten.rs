//! Tests of the per-node records of forgotten nodes.

use phalanx_proto::{NodeId, internals::ValueInternals, types::state::StateType};

use super::{record_count, secs, start_converged};
use crate::sim::World;

fn per_node_type() -> StateType {
    StateType::per_node("notes")
}

/// Starts four nodes, each with one per-node record. The checkers are disabled, since they expect
/// every write to persist.
fn start_with_records() -> (World, Vec<NodeId>) {
    let mut world = World::for_counting(0);
    world.settings.dead_node_reclaim = secs(120);
    let nodes = start_converged(&mut world, 4);

    for node in &nodes {
        world.broadcast(node, &per_node_type(), "k", "v");
    }
    world.broadcast(&nodes[3], &StateType::shared("notes"), "k", "shared");
    world.run(secs(1));

    (world, nodes)
}

fn forget(world: &mut World, operator: &NodeId, node: &NodeId) -> Result<(), phalanx_proto::Error> {
    world.command(world.pid_of(operator), |core, now| {
        core.order_forget(node, now)
    })
}

fn all_have_record_count(world: &World, nodes: &[NodeId], count: usize) -> bool {
    nodes
        .iter()
        .all(|node| record_count(world, node, &per_node_type()) == count)
}

#[test]
fn forget_drops_per_node_records_even_at_a_partitioned_node_and_keeps_shared_records() {
    let (mut world, nodes) = start_with_records();
    world.leave(&nodes[3]);
    world.run(secs(3));
    world.partition(&[&nodes[..2], &nodes[2..3]]);

    forget(&mut world, &nodes[0], &nodes[3]).unwrap();
    world.run_until(secs(1), |world| {
        all_have_record_count(world, &nodes[..2], 3)
    });

    world.run(secs(20));
    world.heal();
    world.run_until(secs(30), |world| {
        assert!(
            all_have_record_count(world, &nodes[..2], 3),
            "the dropped record reappeared"
        );
        all_have_record_count(world, &nodes[..3], 3)
    });

    world.run(secs(150));
    world.start(1);
    world.run_to_agreement(secs(30));
    assert!(all_have_record_count(&world, &world.live(), 3));
    assert!(world.all_read(&StateType::shared("notes"), "k", Some("shared")));
}

#[test]
fn a_forgotten_node_that_was_only_partitioned_returns_with_its_records() {
    let (mut world, nodes) = start_with_records();
    world.partition(&[&nodes[..3], &nodes[3..]]);
    world.run(secs(30));

    forget(&mut world, &nodes[0], &nodes[3]).unwrap();
    world.run_until(secs(1), |world| {
        all_have_record_count(world, &nodes[..3], 3)
    });

    world.heal();
    world.run_until(secs(15), |world| all_have_record_count(world, &nodes, 4));
}

#[test]
fn the_order_to_drop_records_has_the_key_and_encoding_of_release_0_1_4() {
    let (mut world, nodes) = start_with_records();
    let epoch = world.process(&nodes[3]).epoch;
    world.leave(&nodes[3]);
    world.run(secs(3));
    forget(&mut world, &nodes[0], &nodes[3]).unwrap();

    let core = &world.process(&nodes[0]).core;
    let order_type = StateType::shared("lb-forget");
    let order = core.get(&order_type, "records/n03").unwrap();

    // A list of one pair: the type's name, and the epoch.
    let released_bytes = [&b"\x91\x92\xa5notes\xcf"[..], &epoch.to_be_bytes()].concat();
    assert_eq!(order.value.into_bytes(), released_bytes);
}

#[test]
fn per_node_records_outlive_their_member_until_an_operator_forgets_it() {
    let (mut world, nodes) = start_with_records();
    world.leave(&nodes[3]);
    world.run(secs(150));
    assert_eq!(world.status(&nodes[0], &nodes[3]), None);
    assert!(all_have_record_count(&world, &nodes[..3], 4));

    forget(&mut world, &nodes[0], &nodes[3]).unwrap();
    world.run_until(secs(1), |world| {
        all_have_record_count(world, &nodes[..3], 3)
    });

    assert!(
        forget(&mut world, &nodes[0], &nodes[3]).is_err(),
        "nothing is left to forget"
    );
    assert!(
        forget(&mut world, &nodes[0], &nodes[1]).is_err(),
        "the node is alive"
    );
}

#[test]
fn a_node_that_restarts_from_its_state_file_is_synced_without_the_forgotten_records() {
    let (mut world, nodes) = start_with_records();
    let file = world.state_file(&nodes[2]);
    world.leave(&nodes[2]);
    world.leave(&nodes[3]);
    world.run(secs(3));

    forget(&mut world, &nodes[0], &nodes[3]).unwrap();
    world.run(secs(1));

    world.restart_from(&nodes[2], &file);
    world.run_until(secs(10), |world| world.process(&nodes[2]).core.is_synced());
    assert!(all_have_record_count(&world, &nodes[..3], 3));
}
