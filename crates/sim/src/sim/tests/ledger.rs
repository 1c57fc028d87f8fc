//! Checks users' writes against a ledger, through absences that last longer than tombstones and
//! dead members are retained.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::{
    NodeId,
    types::state::{Options, StateType, Value},
};

use super::{ms, secs, start_converged};
use crate::sim::{World, micros, seeds};

const KEYS: u32 = 6;

struct Ledger {
    state_type: StateType,
    /// The value of each key that was last written while all nodes were connected.
    agreed: BTreeMap<String, Option<String>>,
    /// Values that a node had seen when it replaced or removed them.
    replaced: BTreeSet<String>,
    /// The world time by which a value must have expired.
    expiry_deadlines: BTreeMap<String, u64>,
}

impl Ledger {
    /// Lets one of the nodes write or remove a key, and returns the key.
    fn write(&mut self, world: &mut World, nodes: &[NodeId]) -> String {
        let node = world.rng.choice(nodes).unwrap();
        let key = format!("k{}", world.rng.u32(..KEYS));
        let text = world.now.to_string();
        if let Some(previous) = world.text(node, &self.state_type, &key) {
            self.replaced.insert(previous);
        }

        match world.rng.u32(..10) {
            0..4 => {
                world.remove(node, &self.state_type, &key);
                self.agreed.insert(key.clone(), None);
            }
            4..6 => {
                let ttl_ms = world.rng.u64(500..30_000);
                let options = Options {
                    ttl: Some(ms(ttl_ms)),
                    urgent: false,
                };
                let value = Value::encode(&text).unwrap();
                world.broadcast_with(node, &self.state_type, &key, value, options);

                let expiry_slack = secs(2);
                let deadline = world.now + micros(ms(ttl_ms) + expiry_slack);
                self.expiry_deadlines.insert(text, deadline);
                self.agreed.remove(&key);
            }
            _ => {
                world.broadcast(node, &self.state_type, &key, &text);
                self.agreed.insert(key.clone(), Some(text));
            }
        }

        let delay_ms = world.rng.u64(2_000..25_000);
        world.run(ms(delay_ms));
        key
    }

    fn write_in_partition(&mut self, world: &mut World, nodes: &[NodeId]) {
        let (first_side, second_side) = nodes.split_at(world.rng.usize(1..nodes.len()));
        world.partition(&[first_side, second_side]);

        for _ in 0..world.rng.u32(1..8) {
            let key = self.write(world, nodes);
            self.agreed.remove(&key);
        }

        world.heal();
    }

    /// Writes while the first node does not replicate the type.
    fn write_while_sync_is_disabled(&mut self, world: &mut World, nodes: &[NodeId]) {
        let pid = world.pid_of(&nodes[0]);
        let is_enabled = false;
        world.command(pid, |core, now| {
            core.set_sync(&self.state_type, is_enabled, now);
        });

        let mut next_page = Some(0);
        while let Some(page) = next_page {
            next_page = world.command(pid, |core, now| core.drop_page(&self.state_type, page, now));
        }

        for _ in 0..world.rng.u32(1..6) {
            self.write(world, &nodes[1..]);
        }

        let is_enabled = true;
        world.command(pid, |core, now| {
            core.set_sync(&self.state_type, is_enabled, now);
        });
    }

    fn check(&self, world: &World, node: &NodeId) {
        for key in (0..KEYS).map(|key| format!("k{key}")) {
            let text = world.text(node, &self.state_type, &key);
            if let Some(agreed) = self.agreed.get(&key) {
                assert_eq!(&text, agreed, "{key} at {node}");
            }

            let Some(text) = text else { continue };
            assert!(
                !self.replaced.contains(&text),
                "{key} = {text} reappeared at {node}"
            );
            if let Some(deadline) = self.expiry_deadlines.get(&text) {
                assert!(world.now <= *deadline, "{key} has not expired at {node}");
            }
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn agreed_values_persist_and_replaced_ones_never_reappear_however_long_a_node_is_absent() {
        seeds(0..12, |world| {
            world.is_checked = false; // The checkers assume that nothing is learnt twice.
            world.settings.tombstone_ttl = secs(20);
            world.settings.dead_node_reclaim = secs(40);

            let state_type = if world.rng.bool() {
                StateType::DRAIN
            } else {
                StateType::shared("routes")
            };
            let mut ledger = Ledger {
                state_type,
                agreed: BTreeMap::new(),
                replaced: BTreeSet::new(),
                expiry_deadlines: BTreeMap::new(),
            };

            let count = world.rng.usize(2..6);
            let mut nodes = start_converged(world, count);

            for _ in 0..14 {
                world.rng.shuffle(&mut nodes);
                match world.rng.u32(..5) {
                    0 => {
                        world.restart(&nodes[0]);
                        world.run(secs(20));
                    }
                    1 if ledger.state_type == StateType::DRAIN => {
                        ledger.write_while_sync_is_disabled(world, &nodes);
                    }
                    _ => ledger.write_in_partition(world, &nodes),
                }

                world.run_to_agreement(secs(300));
                world.run(secs(3));
                world.run_to_agreement(secs(60));
                for node in &nodes {
                    ledger.check(world, node);
                }

                for _ in 0..world.rng.u32(..4) {
                    ledger.write(world, &nodes);
                }
            }
        });
    }
}
