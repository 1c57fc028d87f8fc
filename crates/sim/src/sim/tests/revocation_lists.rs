//! Tests that a certificate revocation list (CRL) installed at one node reaches all nodes, even
//! those that were absent. A list with a higher number is newer.

use phalanx_proto::{NodeId, proto::ProtoCounters};

use super::{ms, secs, start_converged};
use crate::sim::{FaultKind, World, seeds};

/// The authority that issues every list.
const ISSUER: u64 = 1;

fn all_have_crl(world: &World, number: u64) -> bool {
    world
        .live()
        .iter()
        .all(|node| world.crl_number_at(node, ISSUER) == Some(number))
}

/// The sum of a counter over the current processes of these nodes.
fn sum_counter(world: &World, nodes: &[NodeId], read: fn(&ProtoCounters) -> u64) -> u64 {
    let cores = nodes.iter().map(|node| &world.process(node).core);
    cores.map(|core| read(&core.counters())).sum()
}

#[test]
fn a_list_spreads_despite_lost_announcements() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 12);
        world.link.loss = 0.3;

        world.install_crl(&nodes[0], ISSUER, 7);
        world.run_until(secs(30), |world| all_have_crl(world, 7));
        assert!(world.fault_count(FaultKind::Loss) > 0);
    });
}

#[test]
fn a_node_that_was_partitioned_or_joins_later_gets_the_newest_list() {
    seeds(0..8, |world| {
        let nodes = start_converged(world, 6);
        world.partition(&[&nodes[..4], &nodes[4..]]);
        world.run(secs(40)); // All connections across the partition time out.

        world.install_crl(&nodes[0], ISSUER, 7);
        world.install_crl(&nodes[5], ISSUER, 6);
        world.run(secs(5));
        assert_eq!(world.crl_number_at(&nodes[3], ISSUER), Some(7));
        assert_eq!(world.crl_number_at(&nodes[4], ISSUER), Some(6));

        world.heal();
        world.run_until(secs(30), |world| all_have_crl(world, 7));

        world.restart(&nodes[2]);
        let joiner = world.start(1).remove(0);
        world.run_until(secs(10), |world| all_have_crl(world, 7));
        assert_eq!(world.crl_number_at(&joiner, ISSUER), Some(7));
    });
}

#[test]
fn an_older_list_does_not_spread() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 5);
        world.install_crl(&nodes[0], ISSUER, 7);
        world.run_until(secs(1), |world| all_have_crl(world, 7));
        let accepted_before = sum_counter(world, &nodes, |counters| counters.lists_taken);

        world.install_crl(&nodes[1], ISSUER, 3);
        world.run(secs(30));

        // The real driver refuses an older list. The simulated one accepts it, and peers restore
        // the newer one.
        assert!(all_have_crl(world, 7));
        let accepted = sum_counter(world, &nodes, |counters| counters.lists_taken);
        assert_eq!(accepted, accepted_before + 1);
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_list_installed_at_one_node_reaches_all_within_a_gossip_round() {
        seeds(0..8, |world| {
            let nodes = start_converged(world, 24);

            world.install_crl(&nodes[5], ISSUER, 7);
            world.run_until(ms(200), |world| all_have_crl(world, 7));
            let served = sum_counter(world, &nodes, |counters| counters.lists_served);
            assert_eq!(served, 23, "each other node receives the list once");

            world.install_crl(&nodes[9], ISSUER, 8);
            world.run_until(ms(200), |world| all_have_crl(world, 8));
        });
    }
}
