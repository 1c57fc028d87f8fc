//! Tests that deleted keys stay deleted when a node returns with an old state file.

use std::collections::BTreeSet;

use phalanx_proto::{
    NodeId,
    proto::{Signed, testing::footprint::SavedSlices},
    types::state::StateType,
};

use super::{ms, record_count, secs, start_converged};
use crate::sim::{World, keys, seeds};

fn routes() -> StateType {
    StateType::shared("routes")
}

/// Starts three nodes that retain tombstones for 30 s instead of a day. Returns the nodes and the
/// last one's state file, which has two keys.
fn start_with_backup(world: &mut World) -> (Vec<NodeId>, SavedSlices) {
    world.is_checked = false;
    world.settings.tombstone_ttl = secs(30);
    let nodes = start_converged(world, 3);

    // Move the writer past its first epoch, since the vector entries of the founding nodes' epochs
    // are retained for absent nodes.
    world.restart(&nodes[0]);
    world.run(secs(10));
    world.restart(&nodes[0]);
    world.run(ms(100));

    world.broadcast(&nodes[0], &routes(), "deleted", "old");
    world.broadcast(&nodes[1], &routes(), "kept", "old");
    world.run(ms(100));

    let file = world.state_file(&nodes[2]);
    (nodes, file)
}

/// Deletes a key, and waits until the cluster has retired the vector entry that proves the
/// deletion.
fn delete_and_retire_entry(world: &mut World, writer: &NodeId) {
    let epoch = world.process(writer).epoch;
    for _ in 0..2 {
        world.broadcast(writer, &routes(), "deleted", "new");
        world.remove(writer, &routes(), "deleted");
        world.run(secs(1));
        world.restart(writer);
        world.run(secs(5));
    }

    world.run_until(secs(200), |world| {
        world.live().iter().all(|node| {
            let core = &world.process(node).core;
            !core.has_entry(&routes(), writer, epoch)
        })
    });
}

fn assert_keys_converge(world: &mut World) {
    world.run(secs(10));
    world.run_to_agreement(secs(60));

    assert!(world.all_read(&routes(), "deleted", None));
    assert!(world.all_read(&routes(), "kept", Some("old")));
}

#[test]
fn a_backup_from_before_a_retired_vector_entry_revives_nothing() {
    for signed in [Signed::None, Signed::All] {
        seeds(0..5, |world| {
            world.settings.signed = signed.clone();
            let (nodes, backup) = start_with_backup(world);
            delete_and_retire_entry(world, &nodes[0]);

            // The knowledge of the deletion must outlive the processes that retired the entry.
            for node in &nodes {
                world.restart(node);
                world.run(secs(3));
            }

            world.restart_from(&nodes[2], &backup);
            assert_keys_converge(world);
        });
    }
}

#[test]
fn an_old_file_revives_nothing_through_a_joiner_or_a_second_restart() {
    seeds(0..10, |world| {
        let (nodes, backup) = start_with_backup(world);
        delete_and_retire_entry(world, &nodes[0]);

        world.crash(&nodes[2]);
        let joiner = world.start(1).swap_remove(0);
        world.partition(&[&nodes[..2], &[nodes[2].clone(), joiner.clone()]]);

        // The node restarts first from the backup, and then from its latest state file.
        for file in [Some(backup), None] {
            let file = file.unwrap_or_else(|| world.state_file(&nodes[2]));
            world.restart_from(&nodes[2], &file);
            world.crash(&joiner);
            let addresses = nodes.iter().map(|node| world.address_of(node)).collect();
            world.restart_with(&joiner, addresses);
            world.run(secs(2));
            assert!(world.status(&joiner, &nodes[2]).is_some());
        }

        world.heal();
        assert_keys_converge(world);
    });
}

#[test]
fn an_old_file_revives_nothing_when_the_whole_cluster_restarts() {
    seeds(0..10, |world| {
        let (nodes, backup) = start_with_backup(world);
        delete_and_retire_entry(world, &nodes[0]);

        let files = [
            world.state_file(&nodes[0]),
            world.state_file(&nodes[1]),
            backup,
        ];
        for (node, file) in nodes.iter().zip(&files) {
            world.restart_from(node, file);
        }

        assert_keys_converge(world);
    });
}

#[test]
fn an_old_file_that_is_the_only_copy_is_copied_in_full_before_a_new_node_is_synced() {
    seeds(0..10, |world| {
        let (nodes, backup) = start_with_backup(world);
        for node in &nodes {
            world.crash(node);
        }
        world.run(secs(200));

        world.restart_from(&nodes[2], &backup);
        for node in &nodes[..2] {
            world.restart(node);
        }
        world.run_until(secs(30), |world| {
            world.process(&nodes[0]).outputs.synced_peers.is_some()
        });

        assert!(world.text(&nodes[0], &routes(), "deleted").is_some());
    });
}

#[test]
fn nodes_that_sync_only_with_old_files_report_it_and_rejoin_safely_without_them() {
    seeds(0..10, |world| {
        let (nodes, _) = start_with_backup(world);
        let backups = [1, 2].map(|node| world.state_file(&nodes[node]));
        delete_and_retire_entry(world, &nodes[0]);

        world.restart_from(&nodes[2], &backups[1]);
        assert_keys_converge(world);
        assert!(
            !world.process(&nodes[2]).outputs.has_old_state,
            "a current peer has checked the file"
        );

        world.partition(&[&nodes[..1], &nodes[1..]]);
        for (node, backup) in nodes[1..].iter().zip(&backups) {
            world.restart_from(node, backup);
        }
        world.run_until(secs(30), |world| {
            nodes[1..]
                .iter()
                .all(|node| world.process(node).outputs.has_old_state)
        });

        // The manual's steps: stop the restored nodes, repair the link, and start them without
        // their files.
        for node in &nodes[1..] {
            world.crash(node);
        }
        world.heal();
        for node in &nodes[1..] {
            world.restart(node);
        }
        assert_keys_converge(world);
    });
}

#[test]
fn a_write_that_exists_only_in_an_absent_nodes_file_survives() {
    seeds(0..5, |world| {
        let (nodes, _) = start_with_backup(world);

        world.partition(&[&nodes[..2], &nodes[2..]]);
        world.broadcast(&nodes[2], &routes(), "unspread", "only copy");
        world.run(ms(100));
        let file = world.state_file(&nodes[2]);
        world.crash(&nodes[2]);

        world.run(secs(20));
        world.restart(&nodes[0]);
        world.run(secs(5));
        delete_and_retire_entry(world, &nodes[0]);

        world.heal();
        world.restart_from(&nodes[2], &file);
        assert_keys_converge(world);
        assert!(world.all_read(&routes(), "unspread", Some("only copy")));
    });
}

#[test]
fn a_lost_key_and_a_revived_key_are_detected() {
    let mut ledger = keys::KeyLedger::default();
    let stored = BTreeSet::from(["a".to_owned()]);
    assert_eq!(ledger.observe(stored.clone(), |_| false), Ok(()));

    let after_loss = ledger.observe(BTreeSet::new(), |_| false);
    assert_eq!(after_loss, Err("the key a is lost".into()));

    ledger.deleted.insert("a".into());
    let after_return = ledger.observe(stored, |_| false);
    assert_eq!(after_return, Err("the deleted key a has returned".into()));
}

#[test]
fn a_deleted_key_does_not_return_through_a_joiner_that_meets_a_stale_node_halfway() {
    // A signed type has no divergence repair to fall back on. The stale node has run all along, and
    // so sends immediately.
    seeds(0..10, |world| {
        world.is_checked = false;
        world.settings.tombstone_ttl = secs(3);
        world.settings.signed = Signed::All;
        world.settings.push_pull_interval = secs(120);

        let nodes = start_converged(world, 2);
        world.broadcast(&nodes[0], &routes(), "deleted", "old");
        world.broadcast(&nodes[0], &routes(), "kept", "old");
        world.run(secs(1));

        world.partition(&[&nodes[..1], &nodes[1..]]);
        world.remove(&nodes[0], &routes(), "deleted");
        let large_value = "x".repeat(3_000);
        for number in 0..300 {
            world.broadcast(&nodes[0], &routes(), &number.to_string(), &large_value);
        }

        world.run(secs(12));

        // The joiner syncs over a low-bandwidth link, and gets only a part of the records.
        world.set_bandwidth(&nodes[0], Some(100_000));
        let joiner = world.start(1).swap_remove(0);
        world.partition(&[&nodes[1..], std::slice::from_ref(&joiner)]);
        world.run_until(secs(5), |world| {
            record_count(world, &joiner, &routes()) > 10
        });

        // The stale node sends the deleted key to the joiner.
        let stale_now = world.process_now(world.pid_of(&nodes[1]));
        let stale_core = &world.process(&nodes[1]).core;
        let bytes = stale_core.packet_of(&routes(), stale_now);
        world.command(world.pid_of(&joiner), |core, now| {
            core.handle_message(&nodes[1], &bytes, now);
        });
        assert!(world.text(&joiner, &routes(), "deleted").is_some());

        world.run_until(secs(30), |world| {
            world.process(&joiner).outputs.synced_peers.is_some()
        });
        assert_eq!(world.text(&joiner, &routes(), "deleted"), None);

        world.heal();
        assert_keys_converge(world);
    });
}

mod slow {
    use super::*;

    #[test]
    fn no_key_is_lost_and_none_returns_through_old_files_wrong_clocks_and_bad_links() {
        seeds(1..7, |world| {
            let ledger = keys::run_key_scenario(world, 4, secs(300));
            assert!(!ledger.deleted.is_empty());
        });
    }
}
