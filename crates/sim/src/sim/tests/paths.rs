//! Tests connections that go silent between live nodes, as when a NAT drops its mappings.

use phalanx_proto::{EventKind, NodeId, types::state::StateType};

use super::{assert_never_emitted, secs, start_converged};
use crate::sim::{World, seeds};

#[test]
fn a_member_behind_silent_connections_is_redialled_and_never_declared_dead() {
    seeds(0..8, |world| {
        let sizes = [2, 3, 6, 12];
        let count = sizes[usize::try_from(world.seed).unwrap() % sizes.len()];
        let nodes = start_converged(world, count);

        for node in [&nodes[0], &nodes[count - 1]] {
            world.reset_nat(node);
            world.broadcast(node, &StateType::HEALTH, node.as_str(), "up");

            // The limit is well below the idle timeout.
            world.run_until(secs(15), |world| {
                world.all_agree() && all_have_health_record_from(world, &nodes, node)
            });
            world.run(secs(30));
        }

        assert_never_emitted(world, EventKind::NodeDead, &nodes);
    });
}

fn all_have_health_record_from(world: &World, nodes: &[NodeId], writer: &NodeId) -> bool {
    nodes.iter().all(|node| {
        let records = world.process(node).core.states(&StateType::HEALTH);
        records.iter().any(|record| record.source_node == *writer)
    })
}

mod slow {
    use super::*;

    #[test]
    fn a_connection_that_works_is_not_redialled_for_lost_packets() {
        seeds(0..2, |world| {
            world.link.loss = 0.01;
            let nodes = start_converged(world, 12);
            world.run(secs(600));

            let probes_saved: u64 = nodes
                .iter()
                .map(|id| world.process(id).core.counters().probes_saved)
                .sum();
            let redials = world.redials;
            assert!(
                probes_saved > 50 && redials * 10 < probes_saved,
                "{redials} of {probes_saved}"
            );

            world.run_until(secs(10), World::all_agree);
        });
    }
}
