//! Tests that every replica gets new signatures for a writer's records after its certificate is
//! renewed.

use std::sync::atomic::Ordering;

use phalanx_proto::{
    NodeId,
    proto::{Protocol, Signed},
    types::state::StateType,
};

use super::{ms, secs, start_converged};
use crate::sim::{World, seeds};

/// The number of keys of each type. It is large enough to need more than one page and one pull.
const KEYS: usize = 150;

fn types() -> [StateType; 2] {
    [StateType::shared("routes"), StateType::shared("weights")]
}

/// Starts a cluster that has the first node's signed records. Returns the nodes, and the hash of
/// the chain that signed the records.
fn start_with_signed_records(world: &mut World, count: usize, keys: usize) -> (Vec<NodeId>, u64) {
    world.settings.signed = Signed::All;
    let nodes = start_converged(world, count);

    for state_type in types() {
        for number in 0..keys {
            world.broadcast(&nodes[0], &state_type, &format!("k{number}"), "on");
        }
    }
    world.run_to_agreement(secs(60));

    let chain = world.process(&nodes[0]).core.own_chain_hash();
    (nodes, chain)
}

/// Replaces a node's certificate on its disk, where its next process finds it.
fn issue_certificate(world: &World, node: &NodeId) {
    world.renewals[node].fetch_add(1, Ordering::Relaxed);
}

fn renew_certificate(world: &mut World, node: &NodeId) {
    issue_certificate(world, node);
    world.command(world.pid_of(node), Protocol::on_new_certificate);
}

/// The number of live nodes that store records which the writer signed with this chain.
fn holder_count(world: &World, writer: &NodeId, chain: u64) -> usize {
    world
        .live()
        .iter()
        .filter(|node| world.process(node).core.has_records_by(writer, chain))
        .count()
}

fn pulls_served(world: &World) -> u64 {
    world
        .live()
        .iter()
        .map(|node| world.process(node).core.counters().pulls_served)
        .sum()
}

#[test]
fn a_renewal_that_reaches_everybody_causes_no_pull() {
    seeds(0..2, |world| {
        let (nodes, old_chain) = start_with_signed_records(world, 4, KEYS);
        let pulls_before = pulls_served(world);

        renew_certificate(world, &nodes[0]);
        world.run(secs(1));
        assert_eq!(holder_count(world, &nodes[0], old_chain), 0);

        world.run(secs(30));
        assert_eq!(pulls_served(world), pulls_before);
    });
}

#[test]
fn nodes_that_were_partitioned_during_a_renewal_pull_the_new_signatures() {
    seeds(0..2, |world| {
        let (nodes, old_chain) = start_with_signed_records(world, 4, KEYS);
        world.partition(&[&nodes[..2], &nodes[2..]]);
        world.run(secs(40));

        renew_certificate(world, &nodes[0]);
        world.run(secs(10));
        assert_eq!(holder_count(world, &nodes[0], old_chain), 2);

        world.heal();
        world.run_to_agreement(secs(60));
        world.run_until(secs(15), |world| {
            holder_count(world, &nodes[0], old_chain) == 0
        });

        let counters = world.process(&nodes[3]).core.counters();
        assert_eq!(counters.records_renewed, 2 * KEYS as u64);
    });
}

#[test]
fn the_new_signatures_of_a_writer_that_has_left_come_from_other_nodes() {
    seeds(0..2, |world| {
        let (nodes, old_chain) = start_with_signed_records(world, 3, KEYS);
        world.partition(&[&nodes[..2], &nodes[2..]]);
        world.run(secs(40));

        renew_certificate(world, &nodes[0]);
        world.run(secs(1));
        world.leave(&nodes[0]);
        world.run(secs(5));
        assert_eq!(holder_count(world, &nodes[0], old_chain), 1);

        world.heal();
        world.run_until(secs(90), |world| {
            holder_count(world, &nodes[0], old_chain) == 0
        });
    });
}

#[test]
fn records_of_an_earlier_epoch_are_signed_again_after_a_restart_with_a_new_certificate() {
    seeds(0..2, |world| {
        let (nodes, old_chain) = start_with_signed_records(world, 3, KEYS);

        world.crash(&nodes[0]);
        issue_certificate(world, &nodes[0]);
        world.restart(&nodes[0]);

        world.run_to_agreement(secs(60));
        world.run_until(secs(30), |world| {
            holder_count(world, &nodes[0], old_chain) == 0
        });
    });
}

#[test]
fn signatures_that_nobody_has_are_requested_less_and_less_often() {
    seeds(0..1, |world| {
        let (nodes, old_chain) = start_with_signed_records(world, 3, 1);
        world.crash(&nodes[0]);
        issue_certificate(world, &nodes[0]);
        world.restart(&nodes[0]);
        world.run(ms(100));
        world.leave(&nodes[0]);

        let pulls_before = pulls_served(world);
        world.run(secs(600));

        assert_eq!(holder_count(world, &nodes[0], old_chain), 2);
        let new_pulls = pulls_served(world) - pulls_before;
        let holders = 2;
        let pulls_per_holder_max = 9;
        let expected_pulls = holders..=holders * pulls_per_holder_max;
        assert!(expected_pulls.contains(&new_pulls), "{new_pulls}");
    });
}

mod slow {
    use super::*;

    #[test]
    fn new_signatures_reach_nodes_that_are_not_connected_to_the_writer_despite_loss() {
        seeds(0..3, |world| {
            let (nodes, old_chain) = start_with_signed_records(world, 100, 40);
            world.link.loss = 0.02;

            world.crash(&nodes[0]);
            issue_certificate(world, &nodes[0]);
            world.restart(&nodes[0]);

            world.run_until(secs(240), |world| {
                holder_count(world, &nodes[0], old_chain) == 0
            });
        });
    }
}
