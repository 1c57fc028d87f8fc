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
        for (of, table) in self.tables.iter().filter(|(of, _)| of.is_per_node()) {
            let mut epochs = table
                .summaries()
                .filter(|entry| entry.source == node)
                .map(|entry| entry.epoch);
            let last = epochs.rfind(|epoch| {
                table
                    .at(node, *epoch, 0, u64::MAX)
                    .any(|held| lasts(of, held.fate(), now))
            });
            if let Some(last) = last {
                types.push((of.to_string(), last));
            }
        }
        types
    }

    /// Removes a node's vector entries up to an epoch. Returns their live records, each with its
    /// epoch.
    pub(crate) fn remove_registers(
        &mut self,
        of: &StateType,
        node: &NodeId,
        last: u64,
    ) -> Vec<(SyncableState, u64)> {
        let mut dropped = Vec::new();
        if of.is_per_node()
            && let Some(table) = self.tables.get_mut(of)
        {
            let entries = table
                .summaries()
                .filter(|entry| entry.source == node && entry.epoch <= last);
            for epoch in entries.map(|entry| entry.epoch).collect::<Vec<_>>() {
                let records = table.remove_entry(node, epoch).into_iter();
                dropped.extend(records.map(|(key, record)| (record.to_state(of, &key), epoch)));
            }
        }
        dropped
    }
}

fn lasts(of: &StateType, fate: Fate, now: Now) -> bool {
    match fate {
        Fate::Stays => !of.stops_counting_at_death(), // observations are retired with their node
        Fate::Ends(at) => !of.is_built_in() || at.since(now.time) > LEFT_TO_EXPIRE,
        Fate::Ended(_) => false,
    }
}
