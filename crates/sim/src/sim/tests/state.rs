//! Tests the replication of records: reach, speed, priority and confirmation.

use std::{collections::BTreeSet, time::Duration};

use phalanx_proto::{
    EventKind, NodeId,
    proto::{Now, Protocol, testing::cases},
    types::state::{StateType, SyncableState, Value},
};

use super::{assert_never_emitted, ms, record_count, secs, start_converged};
use crate::sim::{FaultKind, World, seeds};

#[test]
fn a_restarted_node_gets_what_it_missed() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 5);

        world.crash(&nodes[4]);
        world.run(secs(5));
        world.broadcast(&nodes[1], &StateType::DRAIN, "b1", "on");
        world.run(secs(5));

        world.restart(&nodes[4]);
        world.run_until(secs(2), |world| {
            world.all_read(&StateType::DRAIN, "b1", Some("on"))
        });
    });
}

#[test]
fn both_halves_of_a_partition_get_what_the_other_wrote() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);
        world.partition(&[&nodes[..3], &nodes[3..]]);
        world.run(secs(40));

        world.broadcast(&nodes[0], &StateType::DRAIN, "left", "on");
        world.broadcast(&nodes[5], &StateType::DRAIN, "right", "on");
        world.run(secs(5));

        world.heal();
        world.run_until(secs(60), |world| {
            ["left", "right"]
                .iter()
                .all(|key| world.all_read(&StateType::DRAIN, key, Some("on")))
        });
    });
}

#[test]
fn a_removal_reaches_everybody_and_an_old_record_does_not_undo_it() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);
        world.broadcast(&nodes[1], &StateType::DRAIN, "b1", "on");
        world.run(secs(1));

        // One node misses the removal, and stores the old record when it comes back.
        world.partition(&[&nodes[..5], &nodes[5..]]);
        world.run(secs(1));
        let removal = world.remove(&nodes[2], &StateType::DRAIN, "b1");
        assert!(removal.is_some());
        world.run(secs(30));
        let text = world.text(&nodes[5], &StateType::DRAIN, "b1");
        assert_eq!(text.as_deref(), Some("on"));

        world.heal();
        world.run_until(secs(60), |world| {
            world.all_read(&StateType::DRAIN, "b1", None)
        });

        world.run(secs(30));
        assert!(world.all_read(&StateType::DRAIN, "b1", None));
    });
}

#[test]
fn each_node_has_its_own_record_of_a_per_node_type() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 4);

        for node in &nodes {
            world.broadcast(node, &StateType::CONNTRACK, "c", node.as_str());
        }

        world.run_until(secs(1), |world| {
            nodes
                .iter()
                .all(|id| record_count(world, id, &StateType::CONNTRACK) == nodes.len())
        });
        world.run_until(secs(1), World::all_agree);
    });
}

/// Writes a record, and returns the time until all live nodes have it.
fn time_to_spread(world: &mut World, node: &NodeId, state_type: &StateType, key: &str) -> Duration {
    world.broadcast(node, state_type, key, "open");

    // Advance in fixed steps: `run_until` tests its condition only at an event that follows a gap
    // of 500 µs, which is as long as the spread itself.
    let step = Duration::from_micros(50);
    let mut elapsed = Duration::ZERO;
    while !all_store_key(world, state_type, key) {
        assert!(elapsed < secs(10), "{key} has not spread");
        world.run(step);
        elapsed += step;
    }

    elapsed
}

fn all_store_key(world: &World, state_type: &StateType, key: &str) -> bool {
    world.live().iter().all(|node| {
        let records = world.process(node).core.states(state_type);
        records.iter().any(|record| record.key == key)
    })
}

/// A value of the size that is typical for a flow.
const FLOW_VALUE: &str = "0123456789abcdef01234567";

#[test]
fn a_type_is_complete_again_after_its_sync_is_disabled_and_enabled() {
    const TYPES: [StateType; 3] = [StateType::HEALTH, StateType::DRAIN, StateType::CONNTRACK];

    seeds(0..12, |world| {
        let nodes = start_converged(world, 4);
        world.link.loss = 0.02;
        let pid = world.pid_of(&nodes[1]);
        let mut disabled = BTreeSet::new();

        for _ in 0..150 {
            let span = ms(world.rng.u64(1..200));
            world.run(span);

            let state_type = &TYPES[world.rng.usize(..TYPES.len())];
            let writer = world.rng.usize(..4);
            let key = format!("k{}", world.rng.u8(..5));
            let can_write = writer != 1 || !disabled.contains(state_type);
            let action = world.rng.u32(..8);
            if action == 0 {
                toggle_sync(world, &nodes[1], state_type, &mut disabled);
            } else if can_write && action == 1 {
                world.remove(&nodes[writer], state_type, &key);
            } else if can_write {
                let value = world.rng.u32(..).to_string();
                world.broadcast(&nodes[writer], state_type, &key, &value);
            }

            let core = &world.process(&nodes[1]).core;
            for state_type in &disabled {
                let is_empty =
                    core.states(state_type).is_empty() && core.get(state_type, &key).is_none();
                assert!(is_empty, "{state_type} is readable though disabled");
            }
        }

        let enable = true;
        for state_type in &disabled {
            world.command(pid, |core, now| core.set_sync(state_type, enable, now));
        }
        world.run_until(secs(60), World::all_agree);

        for node in &nodes {
            assert!(
                !world.any_emitted(EventKind::NodeConflict, node),
                "a record was mistaken for a forgery"
            );
        }
    });
}

/// Enables a node's replication of the type if the type is in `disabled`, and otherwise disables
/// it.
fn toggle_sync(
    world: &mut World,
    node: &NodeId,
    state_type: &StateType,
    disabled: &mut BTreeSet<StateType>,
) {
    let pid = world.pid_of(node);
    let enable = disabled.contains(state_type);

    // Disabling withdraws the node's own reports, and enabling applies records again.
    world.checks.on_relearn(pid, state_type);
    let epoch = world.process(node).core.local_node().epoch;
    for number in 0..5 {
        let key = format!("k{number}");
        world.checks.on_remove(pid, epoch, (state_type, &key, node));
    }

    world.command(pid, |core, now| core.set_sync(state_type, enable, now));
    if enable {
        disabled.remove(state_type);
        return;
    }

    disabled.insert(state_type.clone());
    let mut next_page = Some(0);
    while let Some(page) = next_page {
        next_page = world.command(pid, |core, now| core.drop_page(state_type, page, now));
    }
}

#[test]
fn a_confirmation_lists_the_reached_and_the_missing_nodes() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 5);

        world.partition(&[&nodes[..4], &nodes[4..]]);
        world.broadcast(&nodes[0], &StateType::DRAIN, "b1", "on");
        let pid = world.pid_of(&nodes[0]);
        let first_ticket = 7;
        let second_ticket = 8;

        // Confirm before any node is suspected, since a suspect counts as neither reached nor
        // missing.
        world.command(pid, |core, now| {
            core.confirm(&StateType::DRAIN, "b1", ms(400), first_ticket, now);
        });
        world.run_until(secs(1), |world| {
            let confirmed = &world.process(&nodes[0]).outputs.confirmed;
            confirmed.contains_key(&first_ticket)
        });

        let (_, spread) = &world.process(&nodes[0]).outputs.confirmed[&first_ticket];
        assert_eq!(spread.reached, nodes[..4].iter().cloned().collect());
        assert_eq!(spread.missing, nodes[4..].iter().cloned().collect());

        world.heal();
        world.run(secs(20));
        world.command(pid, |core, now| {
            core.confirm(&StateType::DRAIN, "b1", secs(1), second_ticket, now);
        });
        world.run_until(secs(1), |world| {
            let confirmed = &world.process(&nodes[0]).outputs.confirmed;
            confirmed.contains_key(&second_ticket)
        });

        let (_, spread) = &world.process(&nodes[0]).outputs.confirmed[&second_ticket];
        assert!(
            spread.missing.is_empty() && spread.reached.len() == 5,
            "{spread:?}"
        );
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_record_reaches_32_nodes_within_20_ms() {
        seeds(0..4, |world| {
            let nodes = start_converged(world, 32);
            world.broadcast(&nodes[7], &StateType::DRAIN, "b1", "on");
            world.run_until(ms(20), |world| {
                world.all_read(&StateType::DRAIN, "b1", Some("on"))
            });
        });
    }

    #[test]
    fn a_record_reaches_32_nodes_within_1500_ms_through_five_percent_of_loss() {
        seeds(0..4, |world| {
            let nodes = start_converged(world, 32);
            world.link.loss = 0.05;

            for node in &nodes[..10] {
                let key = format!("of {node}");
                world.broadcast(node, &StateType::DRAIN, &key, "on");
                world.run_until(ms(1_500), |world| {
                    world.all_read(&StateType::DRAIN, &key, Some("on"))
                });
            }

            assert!(world.fault_count(FaultKind::Loss) > 0);
        });
    }

    #[test]
    fn a_late_joiner_has_all_records_when_it_reports_synced() {
        seeds(0..4, |world| {
            let nodes = start_converged(world, 4);

            for key in 0..2_000 {
                let writer = &nodes[key % 4];
                world.broadcast(writer, &StateType::CONNTRACK, &format!("c{key}"), "up");
            }
            world.run_until(secs(20), World::all_agree);

            let joiner = world.start(1).remove(0);
            world.run_until(secs(5), |world| {
                world.process(&joiner).outputs.synced_peers.is_some()
            });

            assert_eq!(record_count(world, &joiner, &StateType::CONNTRACK), 2_000);
            assert_eq!(world.all_applied(), Ok(()));
        });
    }

    #[test]
    fn an_opened_circuit_overtakes_a_flood_of_flows() {
        seeds(0..2, |world| {
            let nodes = start_converged(world, 10);
            let circuits = StateType::CIRCUIT_BREAKER;

            let mut worst_idle = Duration::ZERO;
            for round in 0..8 {
                let key = format!("idle-{round}");
                let elapsed = time_to_spread(world, &nodes[0], &circuits, &key);
                worst_idle = worst_idle.max(elapsed);
                world.run(secs(1));
            }

            let mut worst_in_flood = Duration::ZERO;
            let rounds = if cases::all() { 2 } else { 1 };
            for round in 0..rounds {
                for flow in 0..12_000 {
                    let key = format!("{round}-{flow:012}");
                    world.broadcast(&nodes[0], &StateType::CONNTRACK, &key, FLOW_VALUE);
                }
                let unsent_bytes = world.process(&nodes[0]).core.unsent_bytes();
                assert!(
                    unsent_bytes > 500_000,
                    "the flood ended before the circuits opened: {unsent_bytes} bytes"
                );

                // Write from the node that floods, and from a node that only relays the flood.
                for writer in [0, 9] {
                    let key = format!("{round}-{writer}");
                    let elapsed = time_to_spread(world, &nodes[writer], &circuits, &key);
                    worst_in_flood = worst_in_flood.max(elapsed);
                }
            }

            assert!(
                worst_in_flood <= worst_idle * 2,
                "{worst_in_flood:?} in the flood, {worst_idle:?} without"
            );

            world.run(secs(10));
            for id in &nodes {
                let stored = record_count(world, id, &StateType::CONNTRACK);
                assert_eq!(stored, rounds * 12_000, "{id}");
            }
            assert_never_emitted(world, EventKind::NodeSuspect, &nodes);
        });
    }

    #[test]
    fn ten_thousand_records_are_one_call_and_few_batches() {
        seeds(0..2, |world| {
            let nodes = start_converged(world, 4);
            let pid = world.pid_of(&nodes[0]);
            let before = world.process(&nodes[0]).core.counters();

            let written_count = world.command(pid, |core, now| {
                let records = (0..10_000)
                    .map(|number| flow_record(core, number, now))
                    .collect();
                core.broadcast_many(records, now)
            });
            assert_eq!(written_count.unwrap(), 10_000);

            world.run(secs(2));
            for id in &nodes {
                let stored = record_count(world, id, &StateType::CONNTRACK);
                assert_eq!(stored, 10_000, "{id}");
            }

            let after = world.process(&nodes[0]).core.counters();
            let batches = after.batches_spread - before.batches_spread;
            assert!(
                batches <= 40,
                "{batches} batches for 10,000 records of 80 bytes"
            );
        });
    }

    /// A record of a flow, with the node's next version.
    fn flow_record(core: &mut Protocol, number: u32, now: Now) -> SyncableState {
        let key = format!("{number:016}");
        let value = Value::encode(FLOW_VALUE).unwrap();
        let version = core.next_version(now);
        SyncableState::new(StateType::CONNTRACK, key, value, version, core.id().clone())
    }
}
