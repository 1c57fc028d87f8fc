//! Tests simultaneous dials, in every interleaving of the two handshakes.

use std::{collections::BTreeSet, time::Duration};

use super::secs;
use crate::{
    NodeStatus, StateType,
    dev::{
        cases,
        sim::{LinkSettings, World, seeds},
    },
};

const fn micros(micros: u64) -> Duration {
    Duration::from_micros(micros)
}

/// The order of the steps of two handshakes. A hello arrives after three one-way delays, its
/// welcome after one more.
fn order(outward_delay: u64, return_delay: u64, offset: u64) -> [&'static str; 4] {
    let mut steps = [
        (3 * outward_delay, "hello of a"),
        (3 * outward_delay + return_delay, "welcome of b"),
        (offset + 3 * return_delay, "hello of b"),
        (offset + 3 * return_delay + outward_delay, "welcome of a"),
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
        for (there, back) in [(100, 100), (100, 900), (900, 100), (250, 700), (700, 250)] {
            for later in (0..4_000).step_by(step) {
                orders.insert(order(there, back, later));
                seeds(0..1, |world| {
                    let nodes = [world.start(1), world.start(1)].concat();
                    let [a, b] = [world.pid_of(&nodes[0]), world.pid_of(&nodes[1])];
                    for pid in [a, b] {
                        world.procs[pid].seeds.clear();
                    }
                    let quiet = LinkSettings {
                        jitter_percent: 0,
                        ..world.link
                    };
                    for (from, to, delay) in [(0, 1, there), (1, 0, back)] {
                        let link = LinkSettings {
                            delay: micros(delay),
                            ..quiet
                        };
                        world.bad_link(&nodes[from], &nodes[to], link);
                    }
                    world.dial(a, nodes[1].clone(), world.address_of(&nodes[1]));
                    world.run(micros(later));
                    world.dial(b, nodes[0].clone(), world.address_of(&nodes[0]));
                    world.run(secs(3));
                    let kept = [
                        &world.procs[a].conns[&nodes[1]],
                        &world.procs[b].conns[&nodes[0]],
                    ];
                    assert_eq!(kept[0], kept[1], "they kept different connections");
                    assert_eq!(
                        [world.procs[a].conns.len(), world.procs[b].conns.len()],
                        [1, 1]
                    );
                    let record = world.broadcast(&nodes[0], &StateType::DRAIN, "x", "on");
                    world.run(secs(1));
                    assert!(world.all_read(&StateType::DRAIN, &record.key, Some("on")));
                    assert!(world.all_agree(), "{:?}", world.disagreement());
                    for (observer, member) in [(0, 1), (1, 0)] {
                        let record = &world.process(&nodes[observer]).record;
                        assert_eq!(
                            record.events.len(),
                            2,
                            "joined and synced: {:?}",
                            record.events
                        );
                        assert_eq!(
                            record.changes.len(),
                            1,
                            "and one write: {:?}",
                            record.changes
                        );
                        assert_eq!(
                            world.status(&nodes[observer], &nodes[member]),
                            Some(NodeStatus::Alive)
                        );
                    }
                });
            }
        }
        assert_eq!(
            orders.len(),
            6,
            "four steps, two of which follow upon the others: {orders:?}"
        );
    }

    #[test]
    fn nodes_that_start_at_once_know_one_another_before_each_connects_to_each() {
        seeds(0..10, |world| {
            world.settings.kept_connections = 32;
            let nodes = world.start(if cases::all() { 64 } else { 32 });
            world.run_until(Duration::from_millis(700), World::all_agree);
            let pair_count = nodes.len() * (nodes.len() - 1) / 2;
            assert!(
                world.conns.len() < pair_count / 4,
                "{} connections",
                world.conns.len()
            );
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
