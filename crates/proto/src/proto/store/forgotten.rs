//! Finds and removes the registers (the records of per-node types) of a forgotten node.

use std::time::Duration;

use super::{Lifetime, Store};
use crate::proto::Now;
use crate::{
    NodeId,
    types::state::{StateType, SyncableState},
};

/// A built-in record whose time to live is at most this is left to expire instead of being dropped.
/// All nodes must agree on this bound, or their digests would differ.
const LEFT_TO_EXPIRE_TTL_MAX: Duration = Duration::from_hours(7 * 24);

impl Store {
    /// The names of the per-node types in which a node has records to drop, each with the last
    /// epoch that has such records.
    pub(crate) fn long_lived_registers(&self, node: &NodeId, now: Now) -> Vec<(String, u64)> {
        let mut types = Vec::new();
        for (state_type, table) in &self.tables {
            if !state_type.is_per_node() {
                continue;
            }

            let mut node_epochs = table
                .summaries()
                .filter(|entry| entry.source == node)
                .map(|entry| entry.epoch);
            let last_epoch = node_epochs.rfind(|&epoch| {
                table
                    .records_in_epoch(node, epoch)
                    .any(|stored| is_long_lived(state_type, stored.lifetime(), now))
            });
            if let Some(last_epoch) = last_epoch {
                types.push((state_type.to_string(), last_epoch));
            }
        }

        types
    }

    /// Removes a node's vector entries up to an epoch. Returns their live records, each with its
    /// epoch.
    pub(crate) fn remove_registers(
        &mut self,
        state_type: &StateType,
        node: &NodeId,
        last_epoch: u64,
    ) -> Vec<(SyncableState, u64)> {
        if !state_type.is_per_node() {
            return Vec::new();
        }
        let Some(table) = self.tables.get_mut(state_type) else {
            return Vec::new();
        };

        let epochs: Vec<_> = table
            .summaries()
            .filter(|entry| entry.source == node && entry.epoch <= last_epoch)
            .map(|entry| entry.epoch)
            .collect();

        let mut dropped = Vec::new();
        for epoch in epochs {
            for (key, record) in table.remove_entry(node, epoch) {
                dropped.push((record.to_state(state_type, &key), epoch));
            }
        }

        dropped
    }
}

fn is_long_lived(state_type: &StateType, lifetime: Lifetime, now: Now) -> bool {
    match lifetime {
        // If the type stops counting at death, the record is removed anyway when its epoch is
        // retired.
        Lifetime::Permanent => !state_type.stops_counting_at_death(),
        // Only a built-in record that expires soon is left to expire.
        Lifetime::Expires(expires_at) => {
            !state_type.is_built_in() || expires_at.since(now.time) > LEFT_TO_EXPIRE_TTL_MAX
        }
        Lifetime::Tombstone(_) => false,
    }
}
