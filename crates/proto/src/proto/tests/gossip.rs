//! The cost of an update in hand-offs, digests and ticks, and the time in which gossip repairs its
//! loss.

use std::collections::{BTreeMap, BTreeSet};

use super::relay_selection::fleet;
use crate::NodeId;
use crate::proto::{Protocol, Timer, testing::support::*};
use crate::wire::{Took, kind};

const NODES: usize = 32;
/// The time of the write, at which no node counts as just started.
const WRITE_MS: u64 = 5_000;
const GOSSIP_INTERVAL_MS: u64 = 200;

/// A full mesh in which only gossip ticks run.
struct QuietMesh {
    cores: BTreeMap<NodeId, Protocol>,
}

impl QuietMesh {
    fn new() -> Self {
        let zones = [0; NODES];
        let mut cores = fleet(&zones, &BTreeSet::new());
        let ids: Vec<_> = cores.keys().cloned().collect();

        for (seed, core) in (0..).zip(cores.values_mut()) {
            let (pending_handoffs, _) = core.disseminator.pending_work();
            let acks = Took {
                handoffs: pending_handoffs.collect(),
            };
            let acks = message(kind::TOOK, &acks);
            for id in &ids {
                core.handle_message(id, &acks, at(3));
            }

            core.cx.io.rng.seed(seed);
            core.cx.io.timers.clear(&Timer::Gossip);
            drain(core);
        }
        Self { cores }
    }

    /// Writes at the first node, and returns the number of its hand-offs.
    fn write(&mut self, key: &str, ms: u64) -> u64 {
        let writer = self.cores.values_mut().next().unwrap();
        let before = writer.counters().handoffs;
        publish(writer, &"t".into(), key, &1, ms);
        writer.counters().handoffs - before
    }

    /// Delivers messages until none is left. Messages for the `unreachable` nodes are lost.
    fn deliver(&mut self, unreachable: &[NodeId], ms: u64) {
        let mut senders: Vec<_> = self.cores.keys().cloned().collect();
        while let Some(from) = senders.pop() {
            let sender = self.cores.get_mut(&from).unwrap();
            for (to, bytes) in sent(&drain(sender)) {
                if !unreachable.contains(&to) {
                    let receiver = self.cores.get_mut(&to).unwrap();
                    receiver.handle_message(&from, &bytes, at(ms));
                    senders.push(to);
                }
            }
        }
    }

    /// Runs the ticks that are due in this interval after the write, and returns their number.
    fn tick(&mut self, interval: u64) -> usize {
        let ms = WRITE_MS + GOSSIP_INTERVAL_MS * interval;
        let mut ticks = 0;
        for core in self.cores.values_mut() {
            let deadline = core.cx.io.timers.deadline(&Timer::Gossip);
            if deadline.is_some_and(|deadline| deadline <= at(ms).time) {
                core.cx.io.timers.clear(&Timer::Gossip);
                core.as_of(at(ms)).gossip();
                ticks += 1;
            }
        }

        self.deliver(&[], ms);
        ticks
    }

    fn holder_count(&self) -> usize {
        self.cores
            .values()
            .filter(|core| core.get(&"t".into(), "k").is_some())
            .count()
    }

    fn digests_sent(&self) -> u64 {
        self.cores
            .values()
            .map(|core| core.counters().gossip_sent)
            .sum()
    }

    /// The nodes other than the writer, in the order of the ring.
    fn ring(&mut self) -> Vec<NodeId> {
        let writer = self.cores.values_mut().next().unwrap();
        let ring = writer.cx.members.ring();
        ring.iter().map(|entry| entry.node_id.clone()).collect()
    }
}

#[test]
fn a_writer_that_awaits_no_ack_needs_no_relay_in_a_full_mesh() {
    let mut mesh = QuietMesh::new();
    assert_eq!(mesh.write("first", WRITE_MS), 31);
    assert!((8..=9).contains(&mesh.write("second", WRITE_MS + 1)));
}

#[test]
fn a_delivered_update_costs_each_node_one_tick_and_about_one_digest() {
    let mut mesh = QuietMesh::new();
    mesh.write("k", WRITE_MS);
    mesh.deliver(&[], WRITE_MS);

    assert_eq!(mesh.tick(1), NODES);
    assert_eq!(mesh.tick(2), 0);
    let digests = mesh.digests_sent();
    assert!((32..=38).contains(&digests), "{digests}");
}

#[test]
fn one_tick_repairs_every_node_of_a_lost_range() {
    let mut template = QuietMesh::new();
    for range in template.ring().chunks(8) {
        let mut mesh = QuietMesh {
            cores: template.cores.clone(),
        };
        mesh.write("k", WRITE_MS);

        mesh.deliver(range, WRITE_MS);
        assert_eq!(mesh.holder_count(), NODES - range.len());

        mesh.tick(1);
        assert_eq!(mesh.holder_count(), NODES);
    }
}

/// If each node gossiped to two random peers, the update would reach only four nodes in five.
#[test]
fn an_update_that_no_relay_got_spreads_by_gossip_alone() {
    let mut mesh = QuietMesh::new();
    let receivers = mesh.ring();
    mesh.write("k", WRITE_MS);
    mesh.deliver(&receivers, WRITE_MS);

    for interval in 1..=8 {
        mesh.tick(interval);
    }

    let holders = mesh.holder_count();
    assert!(holders >= NODES * 7 / 8, "{holders}");
}
