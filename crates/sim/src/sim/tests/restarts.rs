//! Tests that restarted nodes rejoin quickly and lose no write, with any choice of seed nodes.

use std::collections::BTreeMap;

use phalanx_proto::{NodeId, types::state::StateType};

use super::{ms, named_zones, secs, start_converged};
use crate::sim::{World, check, rollout::roll_out, seeds};

/// The time of a check of lost writes, and that of a write too recent to count, in microseconds.
const CHECKED_AT: u64 = 5_000_000;
const RECENT_WRITE_AT: u64 = 4_900_000;

#[test]
fn no_acknowledged_write_is_lost_while_one_node_in_sync_stays_up() {
    seeds(0..24, |world| {
        let nodes = 2 + usize::try_from(world.seed % 4).unwrap();
        let outcome = roll_out(world, nodes, secs(60));
        assert!(outcome.acknowledged > 0, "{outcome:?}");
    });
}

#[test]
fn a_restarted_nodes_first_write_reaches_a_small_cluster_immediately() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 5);
        world.crash(&nodes[4]);
        world.restart(&nodes[4]);
        world.run_until(secs(5), |world| world.is_in_sync(&nodes[4]));

        world.broadcast(&nodes[4], &StateType::DRAIN, "b1", "on");
        world.run_until(ms(20), |world| {
            world.all_read(&StateType::DRAIN, "b1", Some("on"))
        });
    });
}

#[test]
fn a_synced_node_has_the_records_that_only_a_third_peer_has() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 6);
        world.crash(&nodes[5]);
        world.partition(&[&nodes[..4], &nodes[4..5]]);
        world.broadcast(&nodes[4], &StateType::DRAIN, "b1", "on");
        world.run(ms(100));

        world.restart(&nodes[5]);
        world.run_until(secs(1), |world| world.is_in_sync(&nodes[5]));

        let text = world.text(&nodes[5], &StateType::DRAIN, "b1");
        assert_eq!(text.as_deref(), Some("on"));
    });
}

#[test]
fn long_absent_nodes_that_know_only_each_other_rejoin_within_a_second() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 4);
        world.is_rollout = true;
        world.broadcast(&nodes[2], &StateType::DRAIN, "b1", "on");

        world.leave(&nodes[0]);
        world.leave(&nodes[1]);

        // The processes that saw them leave are replaced too.
        for other in &nodes[2..] {
            world.run(secs(70));
            world.restart(other);
        }
        world.run(secs(10));

        world.restart_with(&nodes[0], vec![world.address_of(&nodes[1])]);
        world.restart_with(&nodes[1], vec![world.address_of(&nodes[0])]);

        world.run_until(ms(1_200), |world| {
            nodes
                .iter()
                .all(|id| world.has_rejoined(id) && world.is_in_sync(id))
        });
        assert!(world.all_read(&StateType::DRAIN, "b1", Some("on")));
    });
}

#[test]
fn unsynced_nodes_do_not_repeat_their_exchange_without_a_delay() {
    let mut world = World::new(0);
    let nodes = world.start(5);
    world.run(secs(1));

    let exchanges: u64 = nodes
        .iter()
        .map(|id| world.process(id).core.counters().exchanges_begun)
        .sum();
    assert!(exchanges < 100, "{exchanges}");
}

#[test]
fn a_lost_zone_does_not_keep_a_node_from_syncing_with_its_only_peer() {
    seeds(0..4, |world| {
        world.zones = Some(named_zones(2, world.link));
        let nodes = start_converged(world, 4);

        world.crash(&nodes[1]);
        world.crash(&nodes[3]);

        world.restart(&nodes[2]);
        world.run_until(secs(60), |world| world.is_in_sync(&nodes[2]));
    });
}

#[test]
fn a_premature_report_of_being_synced_is_detected() {
    let peer = NodeId::new("n00").unwrap();
    let remote = write_times(&[("old", 1), ("new", RECENT_WRITE_AT)]);

    let without_recent = write_times(&[("old", 1)]);
    let result = check::check_synced(&without_recent, &peer, &remote, CHECKED_AT);
    assert_eq!(result, Ok(()));

    let without_old = write_times(&[("new", RECENT_WRITE_AT)]);
    let error = check::check_synced(&without_old, &peer, &remote, CHECKED_AT).unwrap_err();
    assert!(error.contains("lacks 1 of 2 records of n00"), "{error}");
}

/// Maps each key to the time of its write.
fn write_times(writes: &[(&str, u64)]) -> BTreeMap<String, u64> {
    writes
        .iter()
        .map(|(key, time)| ((*key).to_owned(), *time))
        .collect()
}

#[test]
fn a_lost_acknowledged_write_is_detected() {
    let written = write_times(&[("w1", 1), ("w2", RECENT_WRITE_AT)]);

    let without_recent = write_times(&[("w1", 1)]);
    let result = check::check_acknowledged(&written, &without_recent, CHECKED_AT);
    assert_eq!(result, Ok(()));

    let without_old = write_times(&[("w2", 1)]);
    let error = check::check_acknowledged(&written, &without_old, CHECKED_AT).unwrap_err();
    assert!(error.contains("has lost w1"), "{error}");
}

#[test]
fn the_first_node_of_a_cluster_is_in_sync_after_a_few_seconds() {
    seeds(0..4, |world| {
        let first = world.start(1).remove(0);
        let elapsed = world.run_until(secs(10), |world| world.is_in_sync(&first));
        assert!((secs(3)..secs(4)).contains(&elapsed), "{elapsed:?}");
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_cluster_whose_nodes_all_start_together_is_in_sync_soon() {
        for count in [2, 5, 32] {
            seeds(0..4, |world| {
                let nodes = world.start(count);
                world.run_until(secs(6), |world: &World| {
                    nodes.iter().all(|id| world.is_in_sync(id))
                });
            });
        }
    }
}
