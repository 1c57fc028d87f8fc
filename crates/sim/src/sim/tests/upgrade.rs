//! Tests a rolling upgrade and downgrade between two wire versions.

use phalanx_proto::{
    EventKind, NodeId,
    types::state::StateType,
    wire::hello::{VERSION_MAX, VERSION_MIN, VERSION_NEXT},
};

use super::{secs, start_converged};
use crate::sim::{World, seeds};

fn routes() -> StateType {
    StateType::shared("routes")
}

/// Restarts each node in turn with this lowest and highest wire version. Another node writes while
/// it is down.
fn roll_out(world: &mut World, nodes: &[NodeId], versions: (u16, u16)) {
    world.settings.versions = versions;
    for (index, node) in nodes.iter().enumerate() {
        world.leave(node);
        world.run(secs(3));

        let writer = &nodes[(index + 1) % nodes.len()];
        let text = format!("{versions:?}");
        world.broadcast(writer, &routes(), node.as_str(), text.as_str());

        world.restart(node);
        world.run_until(secs(20), |world| {
            world.all_agree() && world.all_read(&routes(), node.as_str(), Some(text.as_str()))
        });
    }
}

#[test]
fn a_cluster_is_upgraded_node_by_node_and_back() {
    seeds(0..6, |world| {
        world.link.loss = 0.01;
        let nodes = start_converged(world, 7);

        for versions in [(VERSION_MIN, VERSION_NEXT), (VERSION_MIN, VERSION_MAX)] {
            roll_out(world, &nodes, versions);

            for id in &nodes {
                let counters = world.process(id).core.counters();
                assert_eq!(counters.malformed, 0, "{id} received a malformed packet");
                assert!(
                    !world.any_emitted(EventKind::NodeDead, id),
                    "{id} was declared dead"
                );
            }
        }
    });
}

#[test]
fn two_nodes_that_know_the_next_version_speak_it() {
    seeds(0..1, |world| {
        world.settings.versions = (VERSION_MIN, VERSION_NEXT);
        let new_nodes = start_converged(world, 2);
        world.settings.versions = (VERSION_MIN, VERSION_MAX);
        let old_nodes = world.start(1);
        world.run_until(secs(10), World::all_agree);

        assert_eq!(
            version_between(world, &new_nodes[0], &new_nodes[1]),
            VERSION_NEXT
        );
        assert_eq!(
            version_between(world, &new_nodes[1], &new_nodes[0]),
            VERSION_NEXT
        );
        assert_eq!(
            version_between(world, &new_nodes[0], &old_nodes[0]),
            VERSION_MAX
        );
        assert_eq!(
            version_between(world, &old_nodes[0], &new_nodes[0]),
            VERSION_MAX
        );
    });
}

/// The wire version in which `sender` writes to `receiver`.
fn version_between(world: &World, sender: &NodeId, receiver: &NodeId) -> u16 {
    u16::from(world.process(sender).core.version_with(receiver))
}
