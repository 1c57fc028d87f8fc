//! Tests signed records in clusters with members that alter what they relay.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use phalanx_proto::{
    EventKind, NodeId,
    proto::Signed,
    types::state::StateType,
    wire::{
        codec::{self, Packet},
        message::{RecordBatch, kind},
    },
};

use super::{ms, secs, start_converged};
use crate::sim::{FaultKind, World, seeds};

/// Replaces the value of every record that `relay` forwards.
fn alter_relayed_records(relay: &NodeId, packet: &Bytes) -> Bytes {
    let mut altered = Packet::new();
    for (part, body) in codec::parts(packet).expect("a core sends valid packets") {
        match part {
            kind::SPREAD => {
                let (head, rest) = codec::head_and_rest(&body).expect("a hand-off has a head");
                let mut inner = Packet::new();
                for (part, body) in codec::nested_parts(&rest).expect("a hand-off has parts") {
                    push_altered(&mut inner, relay, part, &body);
                }

                let prefix = codec::prefix(head.len());
                altered.push_raw(kind::SPREAD, &[&prefix, &head, &inner.into_parts()]);
            }
            part => push_altered(&mut altered, relay, part, &body),
        }
    }

    altered.into_bytes()
}

/// Appends a part to the packet. If it is a batch of another node's records, alters their values.
fn push_altered(packet: &mut Packet, relay: &NodeId, part: u8, body: &Bytes) {
    let has_records = matches!(part, kind::RECORDS | kind::ANEW);
    if has_records
        && let Ok(mut batch) = codec::decode::<RecordBatch>(body)
        && batch.source != *relay
    {
        for record in &mut batch.records {
            record.value = Bytes::from_static(b"\xa4lies");
        }
        packet.push(part, &batch);
    } else {
        packet.push_raw(part, &[body]);
    }
}

fn forged_record_count(world: &World, node: &NodeId) -> u64 {
    world.process(node).core.counters().records_forged
}

#[test]
fn signed_clusters_converge_through_crashes_partitions_and_restarts() {
    seeds(0..6, |world| {
        world.settings.signed = Signed::All;
        let nodes = start_converged(world, 8);

        for (number, node) in nodes.iter().enumerate() {
            world.broadcast(node, &StateType::DRAIN, &format!("b{number}"), "on");
            world.broadcast(node, &StateType::CONNTRACK, "c", node.as_str());
        }
        world.run(secs(1));

        world.partition(&[&nodes[..4], &nodes[4..]]);
        world.crash(&nodes[1]);
        for (number, node) in nodes.iter().enumerate() {
            if number != 1 {
                world.broadcast(node, &StateType::DRAIN, "shared", &number.to_string());
            }
        }
        world.remove(&nodes[6], &StateType::DRAIN, "b6");
        world.run(secs(40));

        world.restart(&nodes[1]);
        world.heal();
        world.run_to_agreement(secs(120));

        // A late joiner must also be able to verify the records of past epochs.
        let joiner = world.start(1).remove(0);
        world.run_to_agreement(secs(60));
        let text = world.text(&joiner, &StateType::DRAIN, "b1");
        assert_eq!(text.as_deref(), Some("on"));

        for node in nodes.iter().chain([&joiner]) {
            let counters = world.process(node).core.counters();
            assert_eq!(counters.records_forged, 0, "{node}");
            assert_eq!(counters.records_unsigned, 0, "{node}");
        }
    });
}

mod slow {
    use super::*;

    /// The cluster is too large for a full mesh, in which single writes would need no relay.
    const NODES: usize = 36;

    #[test]
    fn a_relay_that_alters_records_is_reported_by_the_next_node_and_the_originals_still_arrive() {
        seeds(0..6, |world| {
            world.settings.signed = Signed::All;
            world.link.loss = 0.01;
            let nodes = start_converged(world, NODES);
            let adversary = &nodes[5];
            make_altering_relay(world, adversary);

            write_drains(world, &nodes);

            world.run_until(secs(60), |world| {
                (0..40).all(|number| {
                    world.all_read(&StateType::DRAIN, &format!("b{number}"), Some("on"))
                })
            });
            world.run_to_agreement(secs(60));
            assert!(world.fault_count(FaultKind::Loss) > 0);

            let detectors: Vec<_> = nodes
                .iter()
                .filter(|id| forged_record_count(world, id) > 0)
                .collect();
            assert!(
                !detectors.is_empty(),
                "nothing was altered on the way to an honest node"
            );

            for node in &nodes {
                let reports = world.event_times(node, EventKind::RecordForged, adversary);
                let has_reported = !reports.is_empty();
                let has_detected = forged_record_count(world, node) > 0;
                assert_eq!(has_reported, has_detected, "{node}");

                let false_reports =
                    world.event_times_of_others(node, EventKind::RecordForged, adversary);
                assert_eq!(false_reports, [0_u64; 0], "{node}");
            }
        });
    }

    /// Makes a node alter every record that it relays.
    fn make_altering_relay(world: &mut World, node: &NodeId) {
        let rewriters = &mut world.packet_rewriters;
        rewriters.insert(node.clone(), alter_relayed_records);
    }

    /// Lets the first five nodes take turns to write 40 records.
    fn write_drains(world: &mut World, nodes: &[NodeId]) {
        for number in 0..40 {
            let writer = &nodes[number % 5];
            world.broadcast(writer, &StateType::DRAIN, &format!("b{number}"), "on");
            world.run(ms(50));
        }
    }

    #[test]
    fn without_signatures_altered_records_are_accepted() {
        seeds(0..2, |world| {
            let nodes = start_converged(world, NODES);
            make_altering_relay(world, &nodes[5]);

            // The simulator's checks panic when an altered record is delivered.
            let outcome = catch_unwind(AssertUnwindSafe(|| write_drains(world, &nodes)));
            assert!(outcome.is_err(), "no altered record was delivered");
        });
    }
}
