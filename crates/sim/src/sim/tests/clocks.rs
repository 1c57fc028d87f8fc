//! Tests wall clocks that are temporarily wrong, either at a write or at a boot.

use phalanx_proto::{
    NodeId,
    proto::Signed,
    types::state::{Options, StateType, Value},
};

use super::{ms, record_count, secs, start_converged};
use crate::sim::{World, seeds};

const HOUR_MS: i64 = 3_600_000;
pub(super) const TEN_YEARS_MS: i64 = 10 * 365 * 24 * HOUR_MS;

pub(super) fn routes() -> StateType {
    StateType::shared("routes")
}

/// Lets one node write a key several times. Then a partitioned node writes it once, and that write
/// must win.
fn assert_later_write_wins(world: &mut World, nodes: &[NodeId], key: &str) {
    world.partition(&[&nodes[..1], &nodes[1..]]);
    for _ in 0..5 {
        world.broadcast(&nodes[1], &routes(), key, "old");
    }

    world.run(secs(1));
    world.broadcast(&nodes[0], &routes(), key, "new");

    world.heal();
    world.run_to_agreement(secs(60));
    assert!(world.all_read(&routes(), key, Some("new")), "{key}");
}

#[test]
fn a_clock_that_was_years_ahead_is_reported_and_later_writes_still_win() {
    seeds(0..10, |world| {
        let nodes = start_converged(world, 3);

        world.jump_clock(&nodes[2], TEN_YEARS_MS);
        world.broadcast(&nodes[2], &routes(), "its own", "from the future");
        world.run(secs(2));
        world.jump_clock(&nodes[2], -TEN_YEARS_MS);

        for node in &nodes[..2] {
            let outputs = &world.process(node).outputs;
            assert_eq!(outputs.nodes_with_wrong_clock, [nodes[2].clone()]);
        }

        for key in ["another", "its own", "its own"] {
            assert_later_write_wins(world, &nodes, key);
        }

        let earlier = world.broadcast(&nodes[2], &routes(), "third", "old");
        world.partition(&[&nodes[..2], &nodes[2..]]);
        world.run(secs(1));
        let later = world.broadcast(&nodes[0], &routes(), "fourth", "new");
        assert!(later.version > earlier.version);
    });
}

/// Writes a lease: a record with a time to live.
fn write_lease(world: &mut World, node: &NodeId, key: &str, seconds: u64) {
    let options = Options {
        ttl: Some(secs(seconds)),
        ..Options::default()
    };
    let value = Value::encode("held").unwrap();
    world.broadcast_with(node, &routes(), key, value, options);
}

/// Restarts a node with its state file, after its clock has jumped by `jump_ms`.
pub(super) fn reboot_with_clock_jump(world: &mut World, node: &NodeId, jump_ms: i64) {
    let file = world.state_file(node);
    world.crash(node);
    world.jump_clock(node, jump_ms);
    world.restart_from(node, &file);
}

#[test]
fn a_rolling_restart_with_clocks_ahead_neither_ends_nor_shortens_a_time_to_live() {
    for signed in [Signed::None, Signed::All] {
        seeds(0..5, |world| {
            world.settings.signed = signed.clone();
            let nodes = start_converged(world, 3);
            write_lease(world, &nodes[0], "seems expired", 100);
            write_lease(world, &nodes[0], "seems to end soon", 150);
            world.run(secs(1));

            for node in &nodes {
                let two_minutes_ms = 120_000;
                reboot_with_clock_jump(world, node, two_minutes_ms);
                world.run(secs(10));
            }

            for (wait_secs, expected_short, expected_long) in [
                (60, Some("held"), Some("held")),
                (50, None, Some("held")),
                (20, None, None),
            ] {
                world.run(secs(wait_secs));
                assert!(
                    world.all_read(&routes(), "seems expired", expected_short),
                    "{signed:?} {wait_secs}"
                );
                assert!(
                    world.all_read(&routes(), "seems to end soon", expected_long),
                    "{signed:?} {wait_secs}"
                );
            }
        });
    }
}

#[test]
fn a_boot_with_the_clock_behind_does_not_extend_a_time_to_live() {
    // After the longer downtime, the peers have collected the tombstone. With the first seed, a
    // peer compares all records before the node has learned of the expiry.
    for downtime_secs in [20, 60] {
        seeds(2..40, |world| {
            world.is_checked = false;
            world.settings.tombstone_ttl = secs(30);
            let nodes = start_converged(world, 3);
            write_lease(world, &nodes[0], "lease", 15);
            world.run(ms(100));

            let file = world.state_file(&nodes[2]);
            world.crash(&nodes[2]);
            world.run(secs(downtime_secs));

            let downtime_ms = i64::try_from(secs(downtime_secs).as_millis()).unwrap();
            world.jump_clock(&nodes[2], -downtime_ms);
            world.restart_from(&nodes[2], &file);
            assert!(world.text(&nodes[2], &routes(), "lease").is_some());

            world.run(secs(5));
            assert!(world.all_read(&routes(), "lease", None));
        });
    }
}

#[test]
fn a_cluster_that_boots_with_all_clocks_ahead_regains_its_leases_once_a_clock_is_corrected() {
    seeds(0..5, |world| {
        let nodes = start_converged(world, 3);
        write_lease(world, &nodes[0], "lease", 3_600);
        world.run(secs(1));

        for node in &nodes {
            reboot_with_clock_jump(world, node, 2 * HOUR_MS);
        }
        world.run(secs(20));

        let no_jump_ms = 0;
        reboot_with_clock_jump(world, &nodes[1], no_jump_ms);
        world.run(secs(5));
        assert!(world.all_read(&routes(), "lease", None));

        world.jump_clock(&nodes[1], -2 * HOUR_MS);
        world.run_until(secs(15), |world| {
            world.all_read(&routes(), "lease", Some("held"))
        });
    });
}

#[test]
fn one_wrong_clock_at_the_boot_of_a_whole_cluster_ends_no_lease() {
    for signed in [Signed::None, Signed::All] {
        seeds(0..3, |world| {
            world.settings.signed = signed.clone();
            let nodes = start_converged(world, 2);
            write_lease(world, &nodes[0], "lease", 3_600);
            world.run(secs(1));

            let file = world.state_file(&nodes[1]);
            world.crash(&nodes[1]);
            reboot_with_clock_jump(world, &nodes[0], 2 * HOUR_MS);
            world.run(secs(6));
            world.restart_from(&nodes[1], &file);
            world.run(secs(20));

            world.jump_clock(&nodes[0], -2 * HOUR_MS);
            world.run(secs(30));
            assert!(
                world.all_read(&routes(), "lease", Some("held")),
                "{signed:?}"
            );
        });
    }
}

fn epoch_of(world: &World, node: &NodeId) -> u64 {
    world.process(node).core.local_node().epoch
}

#[test]
fn a_corrected_epoch_follows_the_nodes_earlier_epochs() {
    seeds(0..5, |world| {
        world.is_checked = false; // An epoch decreases.
        let nodes = start_converged(world, 2);
        world.partition(&[&nodes[..1], &nodes[1..]]);

        reboot_with_clock_jump(world, &nodes[1], 12 * HOUR_MS);
        world.broadcast(&nodes[1], &routes(), "key", "hours ahead");
        reboot_with_clock_jump(world, &nodes[1], TEN_YEARS_MS);
        world.jump_clock(&nodes[1], -TEN_YEARS_MS - 12 * HOUR_MS);
        world.run(secs(3));

        world.heal();
        world.run_to_agreement(secs(60));
        assert!(world.all_read(&routes(), "key", Some("hours ahead")));
    });
}

/// Node 2 starts while its clock and that of node 1 are ten years ahead. Only node 1 accepts its
/// epoch and its writes.
fn start_among_two_wrong_clocks(world: &mut World) -> Vec<NodeId> {
    let nodes = start_converged(world, 3);
    world.broadcast(&nodes[0], &routes(), "replaced", "old");
    world.broadcast(&nodes[0], &routes(), "removed", "old");
    world.run(secs(1));

    world.checks.on_forget(&nodes[2]); // Its epoch will decrease.
    world.jump_clock(&nodes[1], TEN_YEARS_MS);
    reboot_with_clock_jump(world, &nodes[2], TEN_YEARS_MS);

    world.broadcast(&nodes[2], &routes(), "replaced", "new");
    world.broadcast(&nodes[2], &StateType::per_node("load"), "cpu", "high");
    world.remove(&nodes[2], &routes(), "removed");

    world.run_until(secs(5), |world| {
        world.text(&nodes[1], &routes(), "removed").is_none()
    });
    world.run(secs(1));
    nodes
}

fn assert_writes_of_wrong_epoch_survive(world: &mut World) {
    world.run_to_agreement(secs(90));
    assert!(world.all_read(&routes(), "replaced", Some("new")));
    assert!(world.all_read(&routes(), "removed", None));
}

#[test]
fn a_member_whose_epoch_was_accepted_by_a_wrong_clock_can_restart() {
    for signed in [Signed::None, Signed::All] {
        seeds(0..5, |world| {
            world.settings.signed = signed.clone();
            let nodes = start_among_two_wrong_clocks(world);

            world.crash(&nodes[2]);
            world.jump_clock(&nodes[1], -TEN_YEARS_MS);
            world.jump_clock(&nodes[2], -TEN_YEARS_MS);
            world.restart(&nodes[2]);

            assert_writes_of_wrong_epoch_survive(world);
        });
    }
}

#[test]
fn a_wrong_epoch_of_a_member_that_never_returns_is_replaced_and_its_writes_survive() {
    seeds(0..5, |world| {
        let nodes = start_among_two_wrong_clocks(world);

        world.crash(&nodes[2]);
        world.jump_clock(&nodes[1], -TEN_YEARS_MS);

        assert_writes_of_wrong_epoch_survive(world);
    });
}

#[test]
fn a_connected_node_corrects_its_epoch_once_a_peers_clock_refuses_it_too() {
    seeds(0..5, |world| {
        let nodes = start_among_two_wrong_clocks(world);

        world.jump_clock(&nodes[1], -TEN_YEARS_MS);
        world.jump_clock(&nodes[2], -TEN_YEARS_MS);

        assert_writes_of_wrong_epoch_survive(world);
        let load = StateType::per_node("load");
        assert_eq!(record_count(world, &nodes[0], &load), 1);
    });
}

#[test]
fn one_clock_that_goes_back_by_years_changes_no_epoch_and_no_record() {
    seeds(0..5, |world| {
        let nodes = start_converged(world, 3);
        let record = world.broadcast(&nodes[0], &routes(), "key", "value");
        world.run(secs(1));
        let epoch = epoch_of(world, &nodes[1]);

        world.jump_clock(&nodes[1], -TEN_YEARS_MS);
        world.restart(&nodes[2]);
        world.run(secs(60));
        world.jump_clock(&nodes[1], TEN_YEARS_MS);
        world.run_to_agreement(secs(90));

        assert_eq!(epoch_of(world, &nodes[1]), epoch);
        assert_eq!(world.process(&nodes[1]).core.states(&routes()), [record]);
    });
}

#[test]
fn a_write_in_a_wrong_epoch_that_a_reboot_loses_deletes_nothing() {
    seeds(0..5, |world| {
        world.is_checked = false;
        world.settings.tombstone_ttl = secs(30);
        let nodes = start_converged(world, 3);

        world.broadcast(&nodes[0], &routes(), "key", "old");
        world.broadcast(&nodes[0], &routes(), "collected", "old");
        world.remove(&nodes[0], &routes(), "collected");
        world.run(secs(90));

        reboot_with_clock_jump(world, &nodes[2], TEN_YEARS_MS);
        world.broadcast(&nodes[2], &routes(), "key", "new");
        reboot_with_clock_jump(world, &nodes[2], -TEN_YEARS_MS);

        world.run_to_agreement(secs(90));
        assert!(world.all_read(&routes(), "key", Some("old")));
    });
}
