//! The reads and writes of the core that `lb` and `control` may use. `tests/tidy` keeps `Protocol`
//! itself out of both.
//!
//! Each method takes the core's lock once. A read returns `None` if the node is not running, and a
//! write also during a hand-over.

use std::collections::{BTreeMap, BTreeSet};

use super::Driver;
use crate::{
    ClusterView, Error, NodeId, NodeStatus, Options, StateChange, StateType, SyncableState, Value,
    proto::{Now, Presence, Protocol},
};

/// Each node's value under one key of a per-node type, and the membership at the same moment.
pub(crate) struct MemberValues {
    pub(crate) values: BTreeMap<NodeId, Value>,
    pub(crate) members: BTreeMap<NodeId, Presence>,
    /// The members whose tags match.
    pub(crate) matching: BTreeMap<NodeId, Presence>,
    /// The writers of `values` that this node reaches only through another member.
    pub(crate) indirect: BTreeSet<NodeId>,
    pub(crate) is_synced: bool,
}

/// Reads.
impl Driver {
    pub(crate) fn is_synced(&self) -> bool {
        self.read_core(Protocol::is_synced) == Some(true)
    }

    pub(crate) fn cluster_view(&self) -> Option<ClusterView> {
        self.read_core(Protocol::view)
    }

    /// Whether the node runs, and knows no other member in any status.
    pub(crate) fn is_alone(&self) -> bool {
        self.read_core(|protocol| protocol.nodes().len()) == Some(1)
    }

    /// The reason why no direct answer can come from a node, if the membership knows one.
    pub(crate) fn why_unreachable(&self, node: &NodeId) -> Option<String> {
        self.read_core(|protocol| {
            let member = protocol.node(node)?;
            if let Some(helper) = member.reached_through {
                return Some(format!("it is reached only through {helper}"));
            }
            let is_lost = member.status == NodeStatus::Suspect
                && protocol.lost_zones().any(|zone| *zone == member.zone);
            is_lost.then(|| "its zone does not answer".into())
        })?
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn record_counts(&self) -> Option<BTreeMap<StateType, usize>> {
        self.read_core(Protocol::state_types)
    }

    /// The record or the tombstone under a key.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn last_write(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.read_core(|protocol| protocol.as_store().last_write(state_type, key))?
    }

    /// Drops the puts of this node's registers that the store no longer has, and the removals of
    /// those that it has again.
    pub(crate) fn drop_undone_echoes(&self, changes: &mut Vec<(StateChange, u64)>) {
        let is_own = |record: &&SyncableState| {
            record.source_node == self.node_id && record.state_type.is_per_node()
        };
        if !changes
            .iter()
            .any(|(change, _)| change.record().as_ref().is_some_and(is_own))
        {
            return;
        }
        let mut retain = |is_stored: &dyn Fn(&SyncableState) -> bool| {
            changes.retain(|(change, _)| {
                let is_put = matches!(change, StateChange::Put { .. });
                change
                    .record()
                    .filter(is_own)
                    .is_none_or(|record| is_stored(record) == is_put)
            });
        };
        let read = self.read_core(|core| {
            retain(&|it| {
                core.as_store()
                    .is_live(&it.state_type, &it.key, &it.source_node)
            });
        });
        if read.is_none() {
            retain(&|_| false);
        }
    }

    pub(crate) fn member_values(
        &self,
        state_type: &StateType,
        key: &str,
        tags_match: fn(&BTreeMap<String, String>) -> bool,
    ) -> Option<MemberValues> {
        self.read_core(|protocol| {
            let mut found = MemberValues {
                values: BTreeMap::new(),
                members: protocol.presences(|_| true),
                matching: protocol.presences(tags_match),
                indirect: BTreeSet::new(),
                is_synced: protocol.is_synced(),
            };
            let mut page = Some(0);
            while let Some(first) = page {
                let (records, next) = protocol.states_from(state_type, first);
                for record in records.into_iter().filter(|record| record.key == key) {
                    if protocol
                        .node(&record.source_node)
                        .is_some_and(|node| node.reached_through.is_some())
                    {
                        found.indirect.insert(record.source_node.clone());
                    }
                    found.values.insert(record.source_node, record.value);
                }
                page = next;
            }
            found
        })
    }
}

/// Writes.
impl Driver {
    /// Fails if this node's certificate does not allow it to write the type.
    pub(crate) fn check_grant(&self, state_type: &StateType) -> Option<Result<(), Error>> {
        self.command(|protocol, now| protocol.check_grant(state_type, now))
    }

    pub(crate) fn write_record(
        &self,
        state_type: &StateType,
        key: &str,
        value: Value,
        options: Options,
    ) -> Option<Result<SyncableState, Error>> {
        self.command(|protocol, now| protocol.broadcast(state_type, key, value, options, now))
    }

    /// Writes a record, and removes those under the `old` keys in the same step.
    pub(crate) fn replace_records(
        &self,
        state_type: &StateType,
        old: &[String],
        new: (&str, Value),
        options: Options,
    ) -> Option<Result<SyncableState, Error>> {
        self.command(|protocol, now| protocol.replace(state_type, old, new, options, now))
    }

    /// Removes a record, if there is one. Fails without the grant for its type.
    pub(crate) fn remove_record(
        &self,
        state_type: &StateType,
        key: &str,
    ) -> Option<Result<Option<SyncableState>, Error>> {
        self.command(|protocol, now| {
            protocol.check_grant(state_type, now)?;
            Ok(protocol.remove(state_type, key, now))
        })
    }

    /// Runs `edit` under the core's lock, so that no peer's record comes between its reads and its
    /// writes.
    pub(crate) fn edit_records<R>(
        &self,
        edit: impl FnOnce(&mut RecordEditor<'_>) -> R,
    ) -> Option<R> {
        self.command(|protocol, now| edit(&mut RecordEditor { protocol, now }))
    }
}

/// Access to the records during one step of the core.
pub(crate) struct RecordEditor<'a> {
    protocol: &'a mut Protocol,
    now: Now,
}

impl RecordEditor<'_> {
    pub(crate) fn check_grant(&self, state_type: &StateType) -> Result<(), Error> {
        self.protocol.check_grant(state_type, self.now)
    }

    /// The record or the tombstone under a key.
    pub(crate) fn last_write(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.protocol.as_store().last_write(state_type, key)
    }

    /// A version for a write that is to win over `version`, which was found in `record`.
    pub(crate) fn version_above(&self, version: u64, record: Option<&SyncableState>) -> u64 {
        self.protocol.version_above(version, record, self.now)
    }

    /// Writes a record with the given version, or else with the clock's next one. `None` if the
    /// stored record wins.
    pub(crate) fn write(
        &mut self,
        state_type: &StateType,
        key: &str,
        value: Value,
        version: Option<u64>,
        options: Options,
    ) -> Result<Option<SyncableState>, Error> {
        match version {
            Some(version) => {
                self.protocol
                    .write_at((state_type, key), (version, value), options, self.now)
            }
            None => self
                .protocol
                .broadcast(state_type, key, value, options, self.now)
                .map(Some),
        }
    }

    pub(crate) fn remove(&mut self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.protocol.remove(state_type, key, self.now)
    }
}
