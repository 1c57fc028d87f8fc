//! Tests simultaneous dials, in every interleaving of the two handshakes.

use std::{collections::BTreeSet, time::Duration};

use phalanx_proto::{NodeId, NodeStatus, proto::testing::cases, types::state::StateType};

use super::secs;
use crate::sim::{LinkSettings, World, seeds};

const fn micros(micros: u64) -> Duration {
    Duration::from_micros(micros)
}

/// The order of the steps of two handshakes, of which the second starts `offset` later. A hello
/// arrives after three one-way delays, and its welcome after one more.
fn handshake_order(outward_delay: u64, return_delay: u64, offset: u64) -> [&'static str; 4] {
    let outward_hello_at = 3 * outward_delay;
    let return_hello_at = offset + 3 * return_delay;
    let mut steps = [
        (outward_hello_at, "hello of a"),
        (outward_hello_at + return_delay, "welcome of b"),
        (return_hello_at, "hello of b"),
        (return_hello_at + outward_delay, "welcome of a"),
    ];

    steps.sort_unstable();
    steps.map(|(_, step)| step)
}

mod slow {
    use super::*;

    #[test]
    fn simultaneous_dials_end_with_one_connection_in_every_order_of_their_handshakes() {
        let mut orders = BTreeSet::new();
        let step = if cases::all() { 50 } else { 200 };
        let delays = [(100, 100), (100, 900), (900, 100), (250, 700), (700, 250)];

        for (outward_delay, return_delay) in delays {
            for offset in (0..4_000).step_by(step) {
                orders.insert(handshake_order(outward_delay, return_delay, offset));
                seeds(0..1, |world| {
                    let nodes = dial_each_other(world, outward_delay, return_delay, offset);
                    assert_share_one_connection(world, &nodes);
                    assert_one_join_and_one_write(world, &nodes);
                });
            }
        }

        assert_eq!(
            orders.len(),
            6,
            "two handshakes of two steps each interleave in six ways: {orders:?}"
        );
    }

    /// Starts two nodes without seeds and lets each dial the other, the second `offset`
    /// microseconds later.
    fn dial_each_other(
        world: &mut World,
        outward_delay: u64,
        return_delay: u64,
        offset: u64,
    ) -> Vec<NodeId> {
        let nodes = [world.start(1), world.start(1)].concat();
        let first = world.pid_of(&nodes[0]);
        let second = world.pid_of(&nodes[1]);
        for pid in [first, second] {
            world.procs[pid].seeds.clear();
        }

        for (from, to, delay) in [(0, 1, outward_delay), (1, 0, return_delay)] {
            let link = LinkSettings {
                delay: micros(delay),
                jitter_percent: 0,
                ..world.link
            };
            world.degrade_link(&nodes[from], &nodes[to], link);
        }

        world.dial(first, nodes[1].clone(), world.address_of(&nodes[1]));
        world.run(micros(offset));
        world.dial(second, nodes[0].clone(), world.address_of(&nodes[0]));
        world.run(secs(3));
        nodes
    }

    fn assert_share_one_connection(world: &World, nodes: &[NodeId]) {
        let first = &world.process(&nodes[0]).conns;
        let second = &world.process(&nodes[1]).conns;

        assert_eq!(
            first[&nodes[1]], second[&nodes[0]],
            "the nodes chose different connections"
        );
        assert_eq!([first.len(), second.len()], [1, 1]);
    }

    /// Writes a record, and asserts that each node has seen its peer join once and the write once.
    fn assert_one_join_and_one_write(world: &mut World, nodes: &[NodeId]) {
        let record = world.broadcast(&nodes[0], &StateType::DRAIN, "x", "on");
        world.run(secs(1));
        assert!(world.all_read(&StateType::DRAIN, &record.key, Some("on")));
        assert!(world.all_agree(), "{:?}", world.disagreement());

        for (observer, member) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
            let outputs = &world.process(observer).outputs;
            assert_eq!(
                outputs.events.len(),
                2,
                "joined and synced: {:?}",
                outputs.events
            );
            assert_eq!(outputs.changes.len(), 1, "one write: {:?}", outputs.changes);
            assert_eq!(world.status(observer, member), Some(NodeStatus::Alive));
        }
    }

    #[test]
    fn nodes_that_start_together_know_one_another_before_all_are_connected() {
        seeds(0..10, |world| {
            world.settings.overlay_degree = 32;
            let nodes = world.start(if cases::all() { 64 } else { 32 });
            world.run_until(Duration::from_millis(700), World::all_agree);

            let pair_count = nodes.len() * (nodes.len() - 1) / 2;
            let connections = world.conns.len();
            assert!(connections < pair_count / 4, "{connections} connections");

            // A write reaches all nodes over the few connections that exist.
            let record = world.broadcast(&nodes[9], &StateType::DRAIN, "x", "on");
            world.run_until(Duration::from_millis(20), |world| {
                world.all_read(&StateType::DRAIN, &record.key, Some("on"))
            });

            world.run(secs(10));
            assert!(world.conns.len() >= pair_count);
        });
    }
}
