//! Tests connections that go silent between live nodes, as when a NAT drops its mappings.

use super::{secs, settled};
use crate::{
    EventKind, StateType,
    dev::sim::{World, seeds},
};

#[test]
fn a_member_behind_silent_connections_is_redialled_and_never_declared_dead() {
    seeds(0..8, |world| {
        let count = [2, 3, 6, 12][usize::try_from(world.seed % 4).unwrap()];
        let nodes = settled(world, count);
        for node in [&nodes[0], &nodes[count - 1]] {
            world.forget_connections(node);
            world.broadcast(node, &StateType::HEALTH, node.as_str(), "up");
            // Well before the idle time-out.
            world.run_until(secs(15), |world| {
                let has_it = |id| world.process(id).core.states(&StateType::HEALTH);
                let has_record = |id| has_it(id).iter().any(|record| record.source_node == *node);
                world.all_agree() && nodes.iter().all(has_record)
            });
            world.run(secs(30));
        }
        for id in &nodes {
            assert!(
                !world.any_emitted(EventKind::NodeDead, id),
                "{id} was never dead"
            );
        }
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_connection_that_works_is_not_redialled_for_lost_packets() {
        seeds(0..2, |world| {
            world.link.loss = 0.01;
            let nodes = settled(world, 12);
            world.run(secs(600));
            let saved: u64 = nodes
                .iter()
                .map(|id| world.process(id).core.counters().probes_saved)
                .sum();
            assert!(
                saved > 50 && world.redials * 10 < saved,
                "{} of {saved}",
                world.redials
            );
            world.run_until(secs(10), World::all_agree);
        });
    }
}
