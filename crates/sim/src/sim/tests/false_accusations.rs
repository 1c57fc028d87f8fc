//! Tests false accusations and forged claims from an authenticated peer.

use bytes::Bytes;
use phalanx_proto::{
    EventKind, NodeStatus,
    wire::{
        codec::{self, Packet},
        message::{Accusation, ClaimBody, SignedClaim, kind},
    },
};

use super::{ms, secs, start_converged};
use crate::sim::seeds;

#[test]
fn an_adversary_cannot_evict_a_healthy_node() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 6);
        let adversary = &nodes[1];
        let victim = &nodes[4];

        for _ in 0..100 {
            for listener in nodes.iter().filter(|id| *id != adversary) {
                let Some(info) = world.info(listener, victim) else {
                    continue;
                };

                let accusers = nodes.iter().filter(|id| *id != victim);
                let mut packet = Packet::new();
                for accuser in accusers {
                    let accusation = Accusation {
                        node_id: victim.clone(),
                        epoch: info.epoch,
                        incarnation: info.incarnation,
                        dead: true,
                        accuser: accuser.clone(),
                    };
                    packet.push(kind::ACCUSATION, &accusation);
                }

                world.inject(adversary, listener, packet.into_bytes());
            }

            world.run(ms(300));
        }

        assert!(!world.any_emitted(EventKind::NodeDead, victim));
        world.run_until(secs(20), |world| world.all_see(victim, NodeStatus::Alive));
    });
}

#[test]
fn a_forged_claim_changes_nothing() {
    seeds(0..4, |world| {
        let nodes = start_converged(world, 4);
        let before = world.info(&nodes[0], &nodes[2]).unwrap();

        let body = ClaimBody {
            node_id: nodes[2].clone(),
            epoch: before.epoch + 1,
            incarnation: 9,
            left: true,
            address: before.address,
            zone: None,
            tags: before.tags.clone(),
            declines_jobs: false,
        };
        let claim = SignedClaim {
            body: codec::encode(&body).into(),
            signature: Bytes::from_static(b"no such k"),
            chain_hash: 0,
            chain: Some(Bytes::copy_from_slice(nodes[2].as_str().as_bytes())),
        };

        let mut packet = Packet::new();
        packet.push(kind::CLAIM, &claim);
        world.inject(&nodes[1], &nodes[0], packet.into_bytes());
        world.run(secs(5));

        let after = world.info(&nodes[0], &nodes[2]).unwrap();
        assert_eq!(after.epoch, before.epoch);
        assert_eq!(after.incarnation, before.incarnation);
        assert_eq!(after.status, NodeStatus::Alive);

        let counters = world.process(&nodes[0]).core.counters();
        assert!(counters.claims_forged > 0, "the claim was never verified");
    });
}
