//! Tests nodes behind low-bandwidth links.

use std::time::Duration;

use phalanx_proto::{EventKind, NodeId, NodeStatus, types::state::StateType};

use super::{ms, record_count, secs, start_converged};
use crate::sim::{World, seeds, view::host_address};

/// 128 kbit/s, in bytes per second.
const LOW_BANDWIDTH: u64 = 16_000;
const LARGE_LEN: usize = 250_000;

fn blobs() -> StateType {
    StateType::shared("blobs")
}

/// Writes values of `len` bytes, `total` bytes in all.
fn write_blobs(world: &mut World, node: &NodeId, len: usize, total: usize) {
    for number in 0..total / len {
        world.broadcast(node, &blobs(), &format!("{len}-{number}"), &"x".repeat(len));
    }
}

/// Starts a cluster that stores values of `len` bytes, `total` bytes in all.
fn start_with_blobs(world: &mut World, count: usize, len: usize, total: usize) -> Vec<NodeId> {
    let nodes = start_converged(world, count);
    write_blobs(world, &nodes[0], len, total);
    world.run(secs(2));
    nodes
}

fn start_joiner(world: &mut World, rate: Option<u64>) -> NodeId {
    let joiner = world.start(1).remove(0);
    world.set_bandwidth(&joiner, rate);
    joiner
}

fn blob_count(world: &World, node: &NodeId) -> usize {
    record_count(world, node, &blobs())
}

fn run_until_synced(world: &mut World, node: &NodeId, limit: Duration) -> Duration {
    world.run_until(limit, |world| world.process(node).core.is_synced())
}

/// The time that a transfer takes if this percentage of the rate carries useful data.
fn transfer_time(bytes: usize, rate: u64, percent: u64) -> Duration {
    let useful_rate = rate * percent / 100;
    ms(bytes as u64 * 1_000 / useful_rate)
}

#[test]
fn a_sender_waits_while_a_low_bandwidth_link_empties_its_window() {
    seeds(0..3, |world| {
        let nodes = start_with_blobs(world, 1, LARGE_LEN, 2_000_000);

        let joiner = start_joiner(world, Some(LOW_BANDWIDTH));
        run_until_synced(world, &joiner, transfer_time(2_000_000, LOW_BANDWIDTH, 85));

        assert_eq!(world.process(&nodes[0]).core.counters().records_synced, 0);
        assert_eq!(world.process(&joiner).core.counters().records_synced, 8);
    });
}

#[test]
fn a_value_that_takes_longer_than_one_peers_time_slice_still_arrives() {
    seeds(0..3, |world| {
        start_with_blobs(world, 4, LARGE_LEN, LARGE_LEN);
        let joiner = start_joiner(world, Some(2_500));
        run_until_synced(world, &joiner, secs(400));
    });
}

#[test]
fn a_low_bandwidth_peer_does_not_delay_a_joiner_whose_other_peer_is_fast() {
    for (limited_peer, joiner_rate) in [
        (0, None),
        (1, None),
        (0, Some(10 * LOW_BANDWIDTH)),
        (1, Some(10 * LOW_BANDWIDTH)),
    ] {
        seeds(0..3, |world| {
            let nodes = start_with_blobs(world, 2, LARGE_LEN, 1_000_000);
            world.set_bandwidth(&nodes[limited_peer], Some(LOW_BANDWIDTH));

            let joiner = start_joiner(world, joiner_rate);
            world.run_until(secs(10), |world| blob_count(world, &joiner) == 4);
            run_until_synced(world, &joiner, secs(10));
        });
    }
}

#[test]
fn a_low_bandwidth_seed_does_not_delay_a_joiner_that_knows_no_other() {
    seeds(0..4, |world| {
        let nodes = start_with_blobs(world, 3, 8_000, 500_000);
        world.set_bandwidth(&nodes[0], Some(LOW_BANDWIDTH));

        let joiner = start_joiner(world, None);
        world.crash(&joiner);
        world.restart_with(&joiner, vec![world.address_of(&nodes[0])]);
        run_until_synced(world, &joiner, secs(8));
    });
}

#[test]
fn small_records_arrive_before_large_ones_of_any_type() {
    seeds(0..3, |world| {
        let nodes = start_with_blobs(world, 2, LARGE_LEN, 2 * LARGE_LEN);
        let types = ["a", "blobs", "z"].map(StateType::shared);
        for state_type in &types {
            world.broadcast(&nodes[0], state_type, "medium", &"x".repeat(8_000));
            world.broadcast(&nodes[0], state_type, "small", "x");
        }
        world.run(secs(2));

        let joiner = start_joiner(world, Some(LOW_BANDWIDTH));
        world.run_until(secs(1), |world| {
            has_key_in_all(world, &joiner, &types, "small")
        });
        world.run_until(secs(4), |world| {
            has_key_in_all(world, &joiner, &types, "medium")
        });

        world.broadcast(&nodes[1], &StateType::DRAIN, "web-1", "draining");
        world.run_until(ms(500), |world| {
            world.text(&joiner, &StateType::DRAIN, "web-1").is_some()
        });
        assert_eq!(
            blob_count(world, &joiner),
            2,
            "the large values are still in flight"
        );

        world.run_to_agreement(secs(60));
    });
}

/// Whether the node stores the key in each of the types.
fn has_key_in_all(world: &World, node: &NodeId, types: &[StateType], key: &str) -> bool {
    types
        .iter()
        .all(|state_type| world.text(node, state_type, key).is_some())
}

#[test]
fn a_synced_node_behind_a_low_bandwidth_link_receives_a_large_value_once() {
    seeds(0..3, |world| {
        let nodes = start_converged(world, 5);
        world.set_bandwidth(&nodes[4], Some(LOW_BANDWIDTH));

        write_blobs(world, &nodes[0], LARGE_LEN, LARGE_LEN);
        world.run_until(transfer_time(LARGE_LEN, LOW_BANDWIDTH, 75), |world| {
            blob_count(world, &nodes[4]) == 1
        });

        world.run(secs(60));
        let [received, _] = world.bytes_transferred(&nodes[4]);
        assert!(received < 3 * LARGE_LEN as u64 / 2, "{received} bytes");
    });
}

#[test]
fn a_node_behind_a_low_bandwidth_link_sends_a_large_value() {
    seeds(0..3, |world| {
        let nodes = start_converged(world, 3);
        world.set_bandwidth(&nodes[2], Some(LOW_BANDWIDTH));

        write_blobs(world, &nodes[2], LARGE_LEN, LARGE_LEN);
        // Each peer gets the value from a hand-off.
        world.run_to_agreement(transfer_time(2 * LARGE_LEN, LOW_BANDWIDTH, 75));

        world.run(secs(60));
        let [_, sent] = world.bytes_transferred(&nodes[2]);
        assert!(sent < 3 * LARGE_LEN as u64, "{sent} bytes");
    });
}

#[test]
fn a_joiner_detects_a_crash_during_a_slow_sync_and_completes_it() {
    seeds(0..3, |world| {
        let nodes = start_with_blobs(world, 3, LARGE_LEN, 1_000_000);
        let joiner = start_joiner(world, Some(LOW_BANDWIDTH));
        world.run(secs(10));

        world.crash(&nodes[2]);
        world.run_until(secs(20), |world| {
            world.status(&joiner, &nodes[2]) == Some(NodeStatus::Dead)
        });

        run_until_synced(world, &joiner, secs(100));
    });
}

#[test]
fn a_transfer_speeds_up_when_the_limit_is_lifted() {
    seeds(0..3, |world| {
        start_with_blobs(world, 2, LARGE_LEN, 2_000_000);
        let joiner = start_joiner(world, Some(LOW_BANDWIDTH));
        world.run(secs(5));
        assert_eq!(blob_count(world, &joiner), 0);

        world.set_bandwidth(&joiner, None);
        run_until_synced(world, &joiner, secs(2));
    });
}

mod slow {
    use super::*;

    #[test]
    fn many_new_nodes_whose_seed_still_fetches_the_state_found_no_empty_cluster() {
        seeds(0..2, |world| {
            world.zones = None;
            world.is_checked = false;
            let old_nodes = start_with_blobs(world, 2, LARGE_LEN, 1_000_000);
            world.run(secs(70));
            for node in &old_nodes {
                world.set_bandwidth(node, Some(10 * LOW_BANDWIDTH));
            }

            let seed = start_joiner(world, None);
            let seed_address = world.address_of(&seed);
            world.run(ms(200));
            for _ in 0..40 {
                let id = world.next_node_id();
                let address = host_address(world.names.len());
                world.names.push(id.clone());
                world.start_process(id, address, vec![seed_address]);
            }

            for _ in 0..12 {
                world.run(ms(500));
                for node in world.live() {
                    let is_synced = world.process(&node).core.is_synced();
                    assert!(!is_synced || blob_count(world, &node) == 4, "{node}");
                }
            }
        });
    }

    #[test]
    fn a_joiner_behind_a_low_bandwidth_link_uses_most_of_it_for_records() {
        for (peers, len) in [(1, LARGE_LEN), (2, 8_000), (5, LARGE_LEN)] {
            seeds(0..3, |world| {
                start_with_blobs(world, peers, len, 1_000_000);

                let joiner = start_joiner(world, Some(LOW_BANDWIDTH));
                run_until_synced(world, &joiner, transfer_time(1_000_000, LOW_BANDWIDTH, 75));

                assert_eq!(blob_count(world, &joiner), 1_000_000 / len);
                assert!(!world.any_emitted(EventKind::NodeSuspect, &joiner));
            });
        }
    }
}
