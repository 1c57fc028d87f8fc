//! Tests that the cost of a push-pull depends on the delta, not on the size of the store.

use std::ops::Range;

use phalanx_proto::{
    NodeId,
    proto::{Now, Protocol},
    types::state::{StateType, SyncableState, Value},
    wire::limits,
};

use super::{ms, record_count, secs, start_converged};
use crate::sim::{World, seeds};

const STATE_TYPE: StateType = StateType::CONNTRACK;
const KEY_BYTES: u64 = 16;
const VALUE_BYTES: u64 = 32;

/// A value of `VALUE_BYTES` that depends on the record's number and on the round of writes.
fn padded_value(number: u32, round: u32) -> Value {
    /// A record's number fits in the bits below the round.
    const NUMBER_BITS: u32 = 24;

    let round_bits = round << NUMBER_BITS;
    let content = round_bits ^ number;
    Value::encode(&format!("{content:031}")).unwrap()
}

/// Writes records with keys of `KEY_BYTES` and values of `VALUE_BYTES`. Each `round` writes other
/// values.
fn write_records(world: &mut World, node: &NodeId, numbers: Range<u32>, round: u32) {
    let pid = world.pid_of(node);
    for first in numbers.clone().step_by(1_000) {
        let batch = first..numbers.end.min(first + 1_000);
        let result = world.command(pid, |core, now| {
            let records = batch
                .map(|number| numbered_record(core, number, round, now))
                .collect();
            core.broadcast_many(records, now)
        });
        result.unwrap();

        world.run(ms(50));
    }
}

/// A record with the node's next version. Its value depends on the round.
fn numbered_record(core: &mut Protocol, number: u32, round: u32, now: Now) -> SyncableState {
    let key = format!("{number:016}");
    let value = padded_value(number, round);
    let version = core.next_version(now);
    SyncableState::new(STATE_TYPE, key, value, version, core.id().clone())
}

fn stored_count(world: &World, node: &NodeId) -> usize {
    record_count(world, node, &STATE_TYPE)
}

/// The bytes that the nodes have sent in exchanges, and the number of exchanges that they have
/// started.
fn sync_totals(world: &World, nodes: &[NodeId]) -> (u64, u64) {
    let mut bytes = 0;
    let mut exchanges = 0;
    for node in nodes {
        let counters = world.process(node).core.counters();
        bytes += counters.sync_bytes_sent;
        exchanges += counters.exchanges_begun;
    }

    (bytes, exchanges)
}

/// The number of records that arrived in exchanges.
fn records_synced(world: &World, node: &NodeId) -> u64 {
    world.process(node).core.counters().records_synced
}

#[test]
fn a_joiner_receives_the_maximum_number_of_types_and_the_built_in_ones_beyond_it() {
    seeds(0..1, |world| {
        let nodes = start_converged(world, 2);
        for number in 0..limits::TYPES_MAX {
            let state_type = StateType::shared(format!("t{number}"));
            world.broadcast(&nodes[0], &state_type, "k", "v");
        }
        world.run(secs(3));

        world.broadcast(&nodes[1], &StateType::DRAIN, "web-1", "on");
        world.run_until(secs(1), |world| {
            world.all_read(&StateType::DRAIN, "web-1", Some("on"))
        });

        let joiner = world.start(1).remove(0);
        world.run_until(secs(10), |world| world.process(&joiner).core.is_synced());
        let type_count = world.process(&joiner).core.state_types().len();
        assert_eq!(type_count, limits::TYPES_MAX + 1);

        world.run_to_agreement(secs(30));
        let last = StateType::shared(format!("t{}", limits::TYPES_MAX - 1));
        assert_eq!(world.text(&joiner, &last, "k").as_deref(), Some("v"));
    });
}

mod slow {
    use super::*;

    #[test]
    fn equal_stores_sync_in_under_200_bytes_each_way_whatever_their_size() {
        for records in [0, 1_000, 20_000] {
            seeds(0..1, |world| {
                let nodes = start_converged(world, 2);
                write_records(world, &nodes[0], 0..records, 0);
                world.run(secs(30));
                assert_eq!(stored_count(world, &nodes[1]), records as usize);

                let (bytes_before, exchanges_before) = sync_totals(world, &nodes);
                world.run(secs(100));
                let (bytes_after, exchanges_after) = sync_totals(world, &nodes);

                assert!(
                    exchanges_after >= exchanges_before + 10,
                    "push-pulls continue"
                );
                let exchanges = exchanges_after - exchanges_before;
                let bytes_each_way = (bytes_after - bytes_before) / exchanges / 2;
                assert!(
                    bytes_each_way < 200,
                    "{bytes_each_way} bytes each way for {records} records"
                );
            });
        }
    }

    #[test]
    fn changes_cost_under_1_3_times_their_records_whatever_the_size_of_the_store() {
        for changes in [1, 10, 100, 1_000, 10_000_u32] {
            seeds(0..1, |world| {
                let nodes = start_converged(world, 2);
                write_records(world, &nodes[0], 0..20_000, 0);
                world.run(secs(15));
                assert_eq!(stored_count(world, &nodes[1]), 20_000);

                // A record on the wire also has a dot, a version, a timestamp and flags.
                let metadata_bytes = 30;
                let wire_bytes = u64::from(changes) * (KEY_BYTES + VALUE_BYTES + metadata_bytes);

                // Wait until no connection is left in which writes could queue.
                world.partition(&[&nodes[..1], &nodes[1..]]);
                world.run(secs(60));
                let round = 1;
                write_records(world, &nodes[0], 0..changes, round);
                let records = world.process(&nodes[1]).core.states(&STATE_TYPE);
                let first_change = padded_value(0, round);
                assert!(records.iter().all(|record| record.value != first_change));

                world.heal();
                let before = total_bytes_sent(world, &nodes);
                world.run_until(secs(60), World::all_agree);
                let cost = total_bytes_sent(world, &nodes) - before;

                // Membership traffic and the openings of exchanges do not depend on the changes.
                let fixed_bytes = 1_400;
                assert!(
                    cost < wire_bytes * 13 / 10 + fixed_bytes,
                    "{cost} bytes for {wire_bytes} of records, {changes} changes"
                );
            });
        }
    }

    /// The bytes that the nodes have sent, in exchanges and in messages.
    fn total_bytes_sent(world: &World, nodes: &[NodeId]) -> u64 {
        nodes
            .iter()
            .map(|node| world.process(node).core.counters())
            .map(|counters| counters.sync_bytes_sent + counters.bytes_sent)
            .sum()
    }

    #[test]
    fn a_joiner_is_sent_each_record_once_whichever_side_starts_the_exchange() {
        const RECORDS: u32 = 20_000;
        for members in [1, 2, 4] {
            seeds(0..3, |world| {
                let nodes = start_converged(world, members);
                write_records(world, &nodes[0], 0..RECORDS, 0);
                world.run(secs(30));

                let joiner = world.start(1).remove(0);
                world.run_until(secs(60), World::all_agree);

                assert_eq!(stored_count(world, &joiner), RECORDS as usize);
                let received = records_synced(world, &joiner);
                assert!(
                    received <= u64::from(RECORDS) * 105 / 100,
                    "{received} records for {members} members"
                );
            });
        }
    }

    #[test]
    fn a_joiner_that_is_partitioned_half_way_resumes_its_sync() {
        const RECORDS: u32 = 40_000;
        seeds(0..3, |world| {
            let nodes = start_converged(world, 1);
            write_records(world, &nodes[0], 0..RECORDS, 0);

            let joiner = world.start(1).remove(0);
            world.run_until(secs(10), |world| {
                records_synced(world, &joiner) > u64::from(RECORDS) / 2
            });
            assert!(
                records_synced(world, &joiner) < u64::from(RECORDS) * 9 / 10,
                "the sync is still incomplete"
            );

            world.partition(&[&nodes[..1], std::slice::from_ref(&joiner)]);
            world.run(secs(60));
            world.heal();
            world.run_until(secs(60), World::all_agree);

            assert_eq!(stored_count(world, &joiner), RECORDS as usize);
            let received = records_synced(world, &joiner);
            assert!(
                received <= u64::from(RECORDS) * 105 / 100,
                "{received} records"
            );
        });
    }
}
