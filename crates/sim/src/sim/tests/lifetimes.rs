//! Tests that deletions survive the collection of their tombstones, and that no other record is
//! lost.

use std::time::Duration;

use phalanx_proto::{
    NodeId,
    types::state::{StateType, SyncableState},
};

use super::{secs, start_converged};
use crate::sim::{World, seeds};

/// The time to live of tombstones in these tests.
const TOMBSTONE_TTL: Duration = secs(20);

fn routes() -> StateType {
    StateType::shared("routes")
}

fn weights() -> StateType {
    StateType::per_node("weights")
}

/// Starts a cluster with short-lived tombstones and some records with the value `old`.
fn start_with_short_tombstone_ttl(world: &mut World, count: usize) -> Vec<NodeId> {
    world.settings.tombstone_ttl = TOMBSTONE_TTL;
    let nodes = start_converged(world, count);

    for (node, key) in [(0, "of-a"), (count - 1, "of-z"), (1, "kept")] {
        world.broadcast(&nodes[node], &routes(), key, "old");
    }
    world.broadcast(&nodes[0], &weights(), "x", "old");
    world.run(secs(3));
    nodes
}

/// Writes on both sides of a partition, deletes on one, and waits until the tombstones are
/// collected.
fn delete_during_partition(world: &mut World, deleter: &NodeId, partitioned_node: &NodeId) {
    world.remove(deleter, &routes(), "of-a");
    world.remove(deleter, &routes(), "of-z");
    world.remove(deleter, &weights(), "x");

    world.broadcast(deleter, &routes(), "here", "new");
    world.broadcast(partitioned_node, &routes(), "away", "new");

    world.run(TOMBSTONE_TTL * 3);
}

fn assert_deletions_applied(world: &World, owner: &NodeId) {
    for (key, text) in [
        ("of-a", None),
        ("of-z", None),
        ("kept", Some("old")),
        ("here", Some("new")),
        ("away", Some("new")),
    ] {
        assert!(world.all_read(&routes(), key, text), "{key}");
    }

    for node in world.live() {
        let records = world.process(&node).core.states(&weights());
        assert!(
            records.iter().all(|record| record.source_node != *owner),
            "at {node}"
        );
    }
}

#[test]
fn a_deletion_reaches_a_node_that_was_absent_for_longer_than_the_tombstone_ttl() {
    seeds(0..6, |world| {
        let nodes = start_with_short_tombstone_ttl(world, 5);
        world.partition(&[&nodes[..4], &nodes[4..]]);
        world.run(secs(1));

        delete_during_partition(world, &nodes[0], &nodes[4]);
        assert_eq!(
            world.text(&nodes[4], &routes(), "of-a").as_deref(),
            Some("old"),
            "the node is still partitioned"
        );

        world.heal();
        world.run_to_agreement(secs(120));
        assert_deletions_applied(world, &nodes[0]);

        let counters = world.process(&nodes[4]).core.counters();
        assert!(counters.records_bygone >= 3, "{}", counters.records_bygone);

        // The node's provider received the deletion.
        let applied = &world.process(&nodes[4]).outputs.applied;
        let is_deletion = |record: &SyncableState| record.deleted && record.key == "of-a";
        assert!(applied.iter().any(is_deletion));
    });
}

#[test]
fn halves_that_were_partitioned_for_longer_than_the_tombstone_ttl_agree() {
    seeds(0..6, |world| {
        let nodes = start_with_short_tombstone_ttl(world, 6);
        world.partition(&[&nodes[..3], &nodes[3..]]);
        world.run(secs(1));

        delete_during_partition(world, &nodes[0], &nodes[5]);

        world.heal();
        world.run_to_agreement(secs(120));
        assert_deletions_applied(world, &nodes[0]);
    });
}

#[test]
fn a_node_that_joined_after_a_tombstone_was_collected_passes_the_deletion_on() {
    seeds(0..6, |world| {
        let nodes = start_with_short_tombstone_ttl(world, 4);
        world.partition(&[&nodes[..3], &nodes[3..]]);
        world.run(secs(1));

        delete_during_partition(world, &nodes[0], &nodes[3]);
        let joiner = world.start(1).remove(0);
        world.run(secs(20));

        // The returning node meets only the joiner, which never stored the tombstones.
        for node in &nodes[..3] {
            world.crash(node);
        }
        world.run(secs(60));

        world.heal();
        world.run_until(secs(120), |world| {
            is_up_to_date(world, &joiner) && is_up_to_date(world, &nodes[3])
        });
    });
}

/// Whether the node has dropped the deleted routes, and has the others.
fn is_up_to_date(world: &World, node: &NodeId) -> bool {
    let text = |key| world.text(node, &routes(), key);

    let has_deletions = text("of-a").is_none() && text("of-z").is_none();
    let has_old_record = text("kept").as_deref() == Some("old");
    let has_new_record = text("away").as_deref() == Some("new");
    has_deletions && has_old_record && has_new_record
}
