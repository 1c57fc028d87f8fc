//! Finds and removes the registers of a forgotten node.

use std::time::Duration;

use super::{Fate, Store};
use crate::proto::Now;
use crate::{NodeId, StateType, SyncableState};

/// A built-in record that expires within this time is left to do so. A release up to 0.1.3 sends
/// dropped records again in every exchange, which must not follow from forgetting an ordinary
/// agent.
const LEFT_TO_EXPIRE: Duration = Duration::from_secs(7 * 86_400);

impl Store {
    /// The names of the per-node types in which a node has records to drop, each with the last
    /// epoch of those.
    pub(crate) fn lasting_registers(&self, node: &NodeId, now: Now) -> Vec<(String, u64)> {
        let mut types = Vec::new();
        for (state_type, table) in self
            .tables
            .iter()
            .filter(|(state_type, _)| state_type.is_per_node())
        {
            let mut epochs = table
                .summaries()
                .filter(|entry| entry.source == node)
                .map(|entry| entry.epoch);
            let last = epochs.rfind(|epoch| {
                table
                    .at(node, *epoch, 0, u64::MAX)
                    .any(|held| lasts(state_type, held.fate(), now))
            });
            if let Some(last) = last {
                types.push((state_type.to_string(), last));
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
        let mut dropped = Vec::new();
        if state_type.is_per_node()
            && let Some(table) = self.tables.get_mut(state_type)
        {
            let entries = table
                .summaries()
                .filter(|entry| entry.source == node && entry.epoch <= last_epoch);
            for epoch in entries.map(|entry| entry.epoch).collect::<Vec<_>>() {
                let records = table.remove_entry(node, epoch).into_iter();
                dropped.extend(
                    records.map(|(key, record)| (record.to_state(state_type, &key), epoch)),
                );
            }
        }
        dropped
    }
}

fn lasts(state_type: &StateType, lifetime: Fate, now: Now) -> bool {
    match lifetime {
        Fate::Stays => !state_type.stops_counting_at_death(), // observations are retired with their node
        Fate::Ends(expires_at) => {
            !state_type.is_built_in() || expires_at.since(now.time) > LEFT_TO_EXPIRE
        }
        Fate::Ended(_) => false,
    }
}
