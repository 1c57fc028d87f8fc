//! Reads of shared state, reports of its changes, and the visibility of a dead member's registers
//! (per-node records).
//!
//! An observation is a register that reports what its owner currently sees, such as a backend's
//! health or a counter (`stops_counting_at_death`). It is hidden from readers once its owner has
//! died or restarted.

use std::collections::BTreeMap;

use crate::proto::store::{ProviderBatch, Store, listeners::RecordListeners};
use crate::proto::{Effect, Member, Now, Output, Protocol, Time, Timer};
use crate::{
    NodeId, NodeStatus,
    types::state::{StateChange, StateType, SyncableState},
};

/// A member, as the tables of load balancers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Presence {
    pub status: NodeStatus,
    /// Unreachable but possibly alive: its zone is lost, or this node is isolated.
    pub may_be_alive: bool,
    /// The member is dead, and this node has found its port closed.
    pub is_port_closed: bool,
    /// The time of the latest status change or restart.
    pub since: Time,
    pub epoch: u64,
    /// How often the member came back after being declared dead.
    pub revivals: u32,
    pub zone: Option<String>,
}

/// Reports of changes.
impl Protocol {
    /// Limits record outputs to the types that have listeners.
    pub fn set_listeners(&mut self, listeners: RecordListeners) {
        self.store.set_listeners(listeners);
    }

    /// Turns the store's effects into outputs. A change goes to the tables, and to readers if it is
    /// visible.
    pub(in crate::proto) fn perform_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Apply(records) => self.cx.io.outputs.push_back(Output::Apply(records)),
                Effect::Change(change) => self.emit_record_change(change),
            }
        }

        if let Some(expires_at) = self.store.next_expiry() {
            self.cx.io.timers.set_at_latest(Timer::Expire, expires_at);
        }
    }

    #[inline]
    fn emit_record_change(&mut self, change: StateChange) {
        let Some(record) = change.record() else {
            self.cx.io.outputs.push_back(Output::Change(change));
            return;
        };
        let state_type = &record.state_type;
        let is_replicated = self.store.is_replicated(state_type);

        let mut is_hidden_observation = false;
        if state_type.stops_counting_at_death() {
            let epoch = stored_epoch(&self.store, record);
            let output = Output::Stored(change.clone(), epoch);
            self.cx.io.outputs.push_back(output);
            is_hidden_observation = !self.is_visible(state_type, &record.source_node, epoch);
        }

        if is_replicated && !is_hidden_observation {
            self.cx.io.outputs.push_back(Output::Change(change));
        }
    }

    pub(in crate::proto) fn expire(&mut self) {
        let mut effects = Vec::new();
        self.store.expire(self.cx.now, &mut effects);
        self.perform_effects(effects);
    }
}

/// Types that are switched off and on.
impl Protocol {
    pub(in crate::proto) fn set_replicated(&mut self, state_type: &StateType, is_replicated: bool) {
        if is_replicated {
            self.store.set_replicated(state_type, is_replicated);
            for (new, epoch) in self.store.records_by_source(state_type, &self.me) {
                if self.is_visible(state_type, &self.me, epoch) {
                    let change = StateChange::Put { new, old: None };
                    self.cx.io.outputs.push_back(Output::Change(change));
                }
            }
            return;
        }

        if state_type.stops_counting_at_death() {
            // Otherwise this node's observations would go stale but stay in effect on peers.
            for (record, _) in self.store.records_by_source(state_type, &self.me) {
                self.remove(state_type, &record.key, self.cx.now);
            }
        }
        self.store.set_replicated(state_type, is_replicated);
    }

    /// Drops a page of a disabled type and reports its records as removed. Returns the start of the
    /// next page.
    pub fn drop_page(&mut self, state_type: &StateType, first_slot: u32, now: Now) -> Option<u32> {
        self.enter(now);

        let (page, _) = self.store.page(state_type, first_slot);
        for (old, epoch) in page {
            self.emit_dropped(old, epoch);
        }

        self.store.drop_page(state_type, first_slot)
    }

    /// Reports records that were removed without a tombstone, each with its epoch. Their provider
    /// gets a deletion, and the tables and readers get a removal.
    pub(in crate::proto) fn emit_deleted(
        &mut self,
        dropped: impl IntoIterator<Item = (SyncableState, u64)>,
    ) {
        for (old, epoch) in dropped {
            let removal = Output::Apply(old.to_deletion().into());
            self.cx.io.outputs.push_back(removal);
            self.emit_dropped(old, epoch);
        }
    }

    /// Reports a dropped record to the maps and tables, and to readers if it was visible.
    fn emit_dropped(&mut self, old: SyncableState, epoch: u64) {
        let entry = (&old.source_node, epoch);
        self.store.journal_dropped(&old.state_type, entry, &old.key);

        if old.state_type.stops_counting_at_death() {
            let change = StateChange::Removed { old: old.clone() };
            self.cx.io.outputs.push_back(Output::Stored(change, epoch));
        }

        if self.is_visible(&old.state_type, &old.source_node, epoch) {
            let change = StateChange::Removed { old };
            self.cx.io.outputs.push_back(Output::Change(change));
        }
    }
}

/// Reads.
impl Protocol {
    pub fn get(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        let (source, epoch, _, record) = self.store.live_record(state_type, key)?;
        if !self.store.is_replicated(state_type) || !self.is_visible(state_type, &source, epoch) {
            return None;
        }

        Some(record)
    }

    /// The visible records under a key. A per-node type has one for each source.
    pub fn records_under(&self, state_type: &StateType, key: &str) -> Vec<SyncableState> {
        if !state_type.is_per_node() || !self.store.is_replicated(state_type) {
            return Vec::from_iter(self.get(state_type, key));
        }

        self.store
            .live_records_by_source(state_type, key)
            .into_iter()
            .filter(|(record, epoch)| self.is_visible(state_type, &record.source_node, *epoch))
            .map(|(record, _)| record)
            .collect()
    }

    /// The records, whether or not they are visible.
    pub fn as_store(&self) -> &Store {
        &self.store
    }

    /// The type with this name and the other kind (shared or per-node), if that has records and the
    /// given type was never written.
    pub fn type_of_other_kind(&self, state_type: &StateType) -> Option<StateType> {
        if self.store.has_type(state_type) {
            return None;
        }

        let other_type = state_type.with_other_kind();
        if !self.store.has_live_records(&other_type) {
            return None;
        }

        Some(other_type)
    }

    pub fn state_types(&self) -> BTreeMap<StateType, usize> {
        self.store.record_counts()
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn states(&self, state_type: &StateType) -> Vec<SyncableState> {
        if !self.store.is_replicated(state_type) {
            return Vec::new();
        }

        self.store
            .live_records(state_type)
            .filter(|(record, epoch)| self.is_visible(state_type, &record.source_node, *epoch))
            .map(|(record, _)| record)
            .collect()
    }

    /// Returns a page of visible records and the start of the next page.
    pub fn visible_page(
        &self,
        state_type: &StateType,
        first_slot: u32,
    ) -> (Vec<SyncableState>, Option<u32>) {
        let (page, next_slot) = self.store.page(state_type, first_slot);
        if !self.store.is_replicated(state_type) {
            return (Vec::new(), next_slot);
        }

        let visible = page
            .into_iter()
            .filter(|(record, epoch)| self.is_visible(state_type, &record.source_node, *epoch))
            .map(|(record, _)| record)
            .collect();
        (visible, next_slot)
    }

    /// Returns a page of records with their epochs, including hidden ones.
    pub fn stored_page(
        &self,
        state_type: &StateType,
        first_slot: u32,
    ) -> (Vec<(SyncableState, u64)>, Option<u32>) {
        if self.store.is_replicated(state_type) {
            self.store.page(state_type, first_slot)
        } else {
            (Vec::new(), None)
        }
    }

    /// The slot of a record's key, which determines its page; `None` if the key is not stored.
    pub fn slot_of(&self, record: &SyncableState) -> Option<u32> {
        self.store
            .slot_of(&record.state_type, &record.key, &record.source_node)
    }

    /// The local writes and removals that are newer than these records of the same keys.
    pub fn newer_local_writes(&self, records: &ProviderBatch) -> Vec<SyncableState> {
        let mut versions = records.versions();
        let is_no_local_write_newer =
            versions.all(|version| version >= self.store.max_own_version());
        if is_no_local_write_newer {
            return Vec::new(); // saves a look-up for each record that a provider gets
        }

        records
            .to_vec()
            .iter()
            .filter_map(|record| self.store.newer_local_write(record))
            .collect()
    }

    /// Whether readers see any record under the record's key.
    pub fn is_key_visible(&self, record: &SyncableState) -> bool {
        let SyncableState {
            state_type,
            key,
            source_node,
            ..
        } = record;
        let epoch = stored_epoch(&self.store, record);

        self.store.is_live(state_type, key, source_node)
            && self.store.is_replicated(state_type)
            && self.is_visible(state_type, source_node, epoch)
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn remote_states(&self, state_type: &StateType) -> Vec<SyncableState> {
        self.states(state_type)
            .into_iter()
            .filter(|record| record.source_node != self.me)
            .collect()
    }

    /// Whether readers see a record of a replicated type. They see an observation only while its
    /// owner may be alive, and is still in the epoch that wrote it.
    fn is_visible(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> bool {
        if !state_type.stops_counting_at_death() {
            return true;
        }
        let Some(owner) = self.cx.members.get(source) else {
            return false;
        };

        let may_be_alive = match owner.status {
            NodeStatus::Alive | NodeStatus::Suspect => true,
            NodeStatus::Dead => self.swim.isolation.is_death_unverified(owner),
            // A node that has left still sees its own observations.
            NodeStatus::Left => owner.body.node_id == self.me,
        };
        may_be_alive && epoch >= owner.body.epoch
    }

    /// The members with matching tags. Changes with [`Protocol::presence_revision`].
    pub fn presences(
        &self,
        matches_tags: impl Fn(&BTreeMap<String, String>) -> bool,
    ) -> BTreeMap<NodeId, Presence> {
        self.cx
            .members
            .iter()
            .filter(|(_, member)| matches_tags(&member.body.tags))
            .map(|(id, member)| (id.clone(), self.presence_of_member(member)))
            .collect()
    }

    fn presence_of_member(&self, member: &Member) -> Presence {
        let body = &member.body;
        let is_in_lost_zone =
            member.status == NodeStatus::Suspect && self.swim.lost_zones.contains(&body.zone);

        Presence {
            status: member.status,
            may_be_alive: is_in_lost_zone || self.swim.isolation.is_death_unverified(member),
            is_port_closed: member.status == NodeStatus::Dead && member.was_port_closed,
            since: member.since,
            epoch: body.epoch,
            revivals: member.revivals,
            zone: body.zone.clone(),
        }
    }

    /// A number that grows with every change of membership or status.
    pub fn presence_revision(&self) -> u64 {
        self.cx.members.revision()
    }

    /// Runs a change to members, and reports the registers that it hides or reveals.
    pub(in crate::proto) fn report_visibility(
        &mut self,
        ids: &[NodeId],
        change: impl FnOnce(&mut Self),
    ) {
        let before: Vec<_> = ids.iter().map(|id| visible_registers(self, id)).collect();
        change(self);

        for (id, before) in ids.iter().zip(before) {
            let after = visible_registers(self, id);

            for (register, old) in &before {
                if !after.contains_key(register) {
                    let removal = StateChange::Removed { old: old.clone() };
                    self.cx.io.outputs.push_back(Output::Change(removal));
                }
            }

            for (register, new) in after {
                if !before.contains_key(&register) {
                    let addition = StateChange::Put { new, old: None };
                    self.cx.io.outputs.push_back(Output::Change(addition));
                }
            }
        }
    }
}

/// The epoch of the register that is stored under a record's key, or 0 if there is none.
fn stored_epoch(store: &Store, record: &SyncableState) -> u64 {
    store
        .register_epoch(&record.state_type, &record.key, &record.source_node)
        .unwrap_or(0)
}

/// The registers of a member that readers see, by type and key.
fn visible_registers(core: &Protocol, id: &NodeId) -> BTreeMap<(StateType, String), SyncableState> {
    let built_in = StateType::BUILT_IN;
    let observation_types = built_in
        .iter()
        .filter(|state_type| state_type.stops_counting_at_death())
        .filter(|state_type| core.store.is_replicated(state_type));
    let stored =
        observation_types.flat_map(|state_type| core.store.records_by_source(state_type, id));

    stored
        .filter(|(record, epoch)| core.is_visible(&record.state_type, id, *epoch))
        .map(|(record, _)| {
            let type_and_key = (record.state_type.clone(), record.key.clone());
            (type_and_key, record)
        })
        .collect()
}
