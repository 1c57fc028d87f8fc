//! The reads and writes of the core that `lb` and `control` may use. `tests/tidy` keeps `Protocol`
//! itself out of both.
//!
//! Each method takes the core's lock once. A read returns `None` if the node is not running, and a
//! write also during a hand-over.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::{
    ClusterView, Error, NodeId, NodeStatus,
    proto::{Now, Presence, Protocol},
    types::state::{Options, StateChange, StateType, SyncableState, Value},
};

use super::Driver;

/// Each node's value under one key of a per-node type, and the membership at the same moment.
pub struct MemberValues {
    pub values: BTreeMap<NodeId, Value>,
    pub members: BTreeMap<NodeId, Presence>,
    /// The members whose tags match.
    pub matching: BTreeMap<NodeId, Presence>,
    /// The writers of `values` that this node reaches only through another member.
    pub indirect: BTreeSet<NodeId>,
    pub is_synced: bool,
}

impl MemberValues {
    fn read(
        protocol: &Protocol,
        state_type: &StateType,
        key: &str,
        tags_match: fn(&BTreeMap<String, String>) -> bool,
    ) -> Self {
        let mut member_values = Self {
            values: BTreeMap::new(),
            members: protocol.presences(|_| true),
            matching: protocol.presences(tags_match),
            indirect: BTreeSet::new(),
            is_synced: protocol.is_synced(),
        };

        let mut next_page = Some(0);
        while let Some(page_start) = next_page {
            let (records, next_start) = protocol.visible_page(state_type, page_start);
            for record in records {
                if record.key == key {
                    member_values.insert(protocol, record);
                }
            }
            next_page = next_start;
        }

        member_values
    }

    fn insert(&mut self, protocol: &Protocol, record: SyncableState) {
        let writer = protocol.node(&record.source_node);
        if writer.is_some_and(|node| node.reached_through.is_some()) {
            self.indirect.insert(record.source_node.clone());
        }

        self.values.insert(record.source_node, record.value);
    }
}

/// Reads.
impl Driver {
    pub fn is_synced(&self) -> bool {
        self.read_core(Protocol::is_synced) == Some(true)
    }

    pub fn is_expecting_state(&self) -> bool {
        self.read_core(Protocol::is_expecting_state) == Some(true)
    }

    pub fn cluster_view(&self) -> Option<ClusterView> {
        self.read_core(Protocol::view)
    }

    /// Whether the node is running, and knows no other member in any status.
    pub fn is_alone(&self) -> bool {
        let member_count = self.read_core(|protocol| protocol.nodes().len());
        member_count == Some(1) // the count includes this node
    }

    /// The reason why no direct answer can come from a node, if the membership knows one.
    pub fn unreachable_reason(&self, node: &NodeId) -> Option<String> {
        self.read_core(|protocol| unreachable_reason(protocol, node))
            .flatten()
    }

    #[cfg(feature = "metrics")]
    pub fn record_counts(&self) -> Option<BTreeMap<StateType, usize>> {
        self.read_core(Protocol::state_types)
    }

    /// The record or the tombstone under a key.
    #[cfg(all(feature = "control", unix))]
    pub fn last_write(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.read_core(|protocol| protocol.as_store().last_write(state_type, key))
            .flatten()
    }

    /// Drops the changes of this node's own records in per-node types that a later write has
    /// undone: puts of records that the store no longer has, and removals of records that it has
    /// again.
    pub fn drop_undone_local_changes(&self, changes: &mut Vec<(StateChange, u64)>) {
        let has_local_change = changes
            .iter()
            .any(|(change, _)| self.own_per_node_record(change).is_some());
        if !has_local_change {
            return;
        }

        let outcome = self.read_core(|core| {
            let store = core.as_store();
            self.retain_current_local_changes(changes, |record| {
                store.is_live(&record.state_type, &record.key, &record.source_node)
            });
        });

        // A node that is not running stores nothing.
        if outcome.is_none() {
            self.retain_current_local_changes(changes, |_| false);
        }
    }

    /// Keeps a change of this node's per-node records only if it agrees with the store.
    fn retain_current_local_changes(
        &self,
        changes: &mut Vec<(StateChange, u64)>,
        is_stored: impl Fn(&SyncableState) -> bool,
    ) {
        changes.retain(|(change, _)| {
            let Some(record) = self.own_per_node_record(change) else {
                return true;
            };

            match change {
                StateChange::Put { .. } => is_stored(record),
                _ => !is_stored(record),
            }
        });
    }

    /// The record of a change, if it is this node's and of a per-node type.
    fn own_per_node_record<'a>(&self, change: &'a StateChange) -> Option<&'a SyncableState> {
        let record = change.record()?;
        let is_own = record.source_node == self.node_id && record.state_type.is_per_node();
        is_own.then_some(record)
    }

    pub fn member_values(
        &self,
        state_type: &StateType,
        key: &str,
        tags_match: fn(&BTreeMap<String, String>) -> bool,
    ) -> Option<MemberValues> {
        self.read_core(|protocol| MemberValues::read(protocol, state_type, key, tags_match))
    }
}

fn unreachable_reason(protocol: &Protocol, node: &NodeId) -> Option<String> {
    let member = protocol.node(node)?;
    if let Some(helper) = member.reached_through {
        return Some(format!("it is reached only through {helper}"));
    }

    let is_zone_lost = member.status == NodeStatus::Suspect
        && protocol.lost_zones().any(|zone| *zone == member.zone);
    if is_zone_lost {
        return Some("its zone does not answer".into());
    }
    None
}

/// Writes.
impl Driver {
    /// Fails if this node's certificate does not allow it to write the type.
    pub fn check_grant(&self, state_type: &StateType) -> Option<Result<(), Error>> {
        self.command(|protocol, now| protocol.check_grant(state_type, now))
    }

    pub fn write_record(
        &self,
        state_type: &StateType,
        key: &str,
        value: Value,
        options: Options,
    ) -> Option<Result<SyncableState, Error>> {
        self.command(|protocol, now| protocol.broadcast(state_type, key, value, options, now))
    }

    /// Writes a record, and removes those under the `old` keys in the same step.
    pub fn replace_records(
        &self,
        state_type: &StateType,
        old: &[String],
        new: (&str, Value),
        options: Options,
    ) -> Option<Result<SyncableState, Error>> {
        self.command(|protocol, now| protocol.replace(state_type, old, new, options, now))
    }

    /// Removes a record, if there is one. Fails without the grant for its type.
    pub fn remove_record(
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
    pub fn edit_records<R>(&self, edit: impl FnOnce(&mut RecordEditor<'_>) -> R) -> Option<R> {
        self.command(|protocol, now| edit(&mut RecordEditor { protocol, now }))
    }
}

/// Access to the records during one step of the core.
pub struct RecordEditor<'a> {
    protocol: &'a mut Protocol,
    now: Now,
}

impl RecordEditor<'_> {
    pub fn check_grant(&self, state_type: &StateType) -> Result<(), Error> {
        self.protocol.check_grant(state_type, self.now)
    }

    pub(crate) fn check_room(&self, growth: usize) -> Result<(), Error> {
        self.protocol.as_store().check_room(growth)
    }

    /// The record or the tombstone under a key.
    pub fn last_write(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.protocol.as_store().last_write(state_type, key)
    }

    /// A version for a write that is to win over `version`, which was found in `record`.
    pub fn version_above(&self, version: u64, record: Option<&SyncableState>) -> u64 {
        self.protocol.version_above(version, record, self.now)
    }

    /// Writes a record with the given version, or else with the clock's next one. `None` if the
    /// stored record wins.
    pub fn write(
        &mut self,
        state_type: &StateType,
        key: &str,
        value: Value,
        version: Option<u64>,
        options: Options,
    ) -> Result<Option<SyncableState>, Error> {
        let Self { protocol, now } = self;
        if let Some(version) = version {
            return protocol.write_at((state_type, key), (version, value), options, *now);
        }

        let record = protocol.broadcast(state_type, key, value, options, *now)?;
        Ok(Some(record))
    }

    pub fn remove(&mut self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.protocol.remove(state_type, key, self.now)
    }
}
