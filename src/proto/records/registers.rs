//! Local writes and reads of shared state, and the visibility of a dead member's registers (per-node records).

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Error, NodeId, NodeStatus, Options, StateChange, StateType, SyncableState, Value,
    proto::{
        Now, Output, Protocol, Time,
        membership::table::members::Member,
        store::{
            Effect, SendLane,
            lamport::{self, Lamport},
            listeners::RecordListeners,
        },
        timers::Timer,
    },
    wire::limits,
};

/// Unsent bytes above which writes fail with `Error::Overloaded`.
const UNSPREAD_MAX: usize = 16 * 1024 * 1024;

/// A member, as the tables of load balancers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Presence {
    pub(crate) status: NodeStatus,
    /// Unreachable but possibly alive: its zone is lost, or this node is isolated.
    pub(crate) is_doubtful: bool,
    /// The time of the latest status change or restart.
    pub(crate) since: Time,
    pub(crate) epoch: u64,
    /// Times it came back after being declared dead.
    pub(crate) returns: u32,
    pub(crate) zone: Option<String>,
}

/// Writes.
impl Protocol {
    pub(crate) fn broadcast(
        &mut self,
        state_type: &StateType,
        key: &str,
        value: Value,
        options: Options,
        now: Now,
    ) -> Result<SyncableState, Error> {
        self.replace(state_type, &[], (key, value), options, now)
    }

    /// Writes a record and removes the keys in `old`, in one batch, so that peers see both changes together.
    pub(crate) fn replace(
        &mut self,
        state_type: &StateType,
        old: &[String],
        (key, value): (&str, Value),
        options: Options,
        now: Now,
    ) -> Result<SyncableState, Error> {
        self.enter(now);
        self.refuse_overload(SendLane::of(state_type, options.urgent))?;
        self.refuse_key_overload(state_type, options.urgent)?;
        self.refuse_types([state_type])?;
        let mut effects = Vec::new();
        let bytes = value.into_bytes();
        let record = self.store.put(state_type, key, bytes, options.ttl, options.urgent, now, &mut effects);
        for old in old {
            self.store.remove(state_type, old, now, &mut effects);
        }
        self.note_own_write(state_type, now);
        self.perform_effects(effects);
        self.flush_soon(now);
        Ok(record)
    }

    /// Writes a record with a chosen version. Returns `None` if the stored record or tombstone has that or a later one.
    pub(crate) fn write_at(
        &mut self,
        (state_type, key): (&StateType, &str),
        (version, value): (u64, Value),
        options: Options,
        now: Now,
    ) -> Result<Option<SyncableState>, Error> {
        self.enter(now);
        self.refuse_key_overload(state_type, options.urgent)?;
        self.refuse_types([state_type])?;
        let mut effects = Vec::new();
        let written =
            self.store.put_at((state_type, key), (version, value.into_bytes()), options, now, &mut effects);
        if written.is_some() {
            self.note_own_write(state_type, now);
            self.perform_effects(effects);
            self.flush_soon(now);
        }
        Ok(written)
    }

    /// A new version above one that `record` holds in its value, which may have come from a wrong clock.
    pub(crate) fn version_above(&self, version: u64, record: Option<&SyncableState>, now: Now) -> u64 {
        let timestamp_ms = record.map_or(0, |record| crate::proto::time::wall_ms(record.timestamp));
        lamport::above(self.store.next_version(now), (version, timestamp_ms), now.wall_ms)
    }

    /// The record or the tombstone under a key.
    pub(crate) fn last_write(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        self.store.last_write(state_type, key)
    }

    /// Writes records with their own versions. All are validated before the first is written.
    pub(crate) fn broadcast_many(&mut self, states: Vec<SyncableState>, now: Now) -> Result<usize, Error> {
        self.check_many(&states, now)?;
        self.refuse_many(&states)?;
        Ok(self.take_many(states, now))
    }

    /// Writes validated records regardless of the backlog. Returns how many won.
    pub(crate) fn take_many(&mut self, mut states: Vec<SyncableState>, now: Now) -> usize {
        self.enter(now);
        let mut effects = Vec::new();
        self.store.prefetch(&states);
        let (mut accepted, mut noted) = (self.screen_old(&mut states, now), None);
        for record in states {
            let state_type = record.state_type.clone();
            if self.store.put_as(record, now, &mut effects) {
                accepted += 1;
                if noted.as_ref() != Some(&state_type) {
                    self.note_own_write(&state_type, now);
                    noted = Some(state_type);
                }
            }
        }
        self.perform_effects(effects);
        self.flush_soon(now);
        accepted
    }

    /// Refuses a batch if the backlog is too large.
    pub(crate) fn refuse_many(&self, states: &[SyncableState]) -> Result<(), Error> {
        states.iter().try_for_each(|record| self.refuse_key_overload(&record.state_type, false))?;
        let lanes = states.iter().map(|record| SendLane::of(&record.state_type, false));
        self.refuse_overload(lanes.max().unwrap_or(SendLane::Urgent))
    }

    /// Validates records for `take_many`.
    pub(crate) fn check_many(&self, states: &[SyncableState], now: Now) -> Result<(), Error> {
        let bound = lamport::bound(now.wall_ms);
        for (index, record) in states.iter().enumerate() {
            if record.source_node != self.me {
                let (key, source_node) = (record.key.clone(), record.source_node.clone());
                return Err(Error::ForeignSource { index, key, source_node, node_id: self.me.clone() });
            }
            if record.version > bound {
                return Err(Error::VersionTooHigh { version: record.version, bound });
            }
            if !record.deleted {
                limits::check_value(record.value.as_bytes())?;
            }
        }
        self.refuse_types(states.iter().map(|record| &record.state_type))
    }

    /// Refuses types beyond the limit, as peers would.
    fn refuse_types<'a>(&self, types: impl IntoIterator<Item = &'a StateType>) -> Result<(), Error> {
        let (mut new, mut last) = (BTreeSet::new(), None);
        for state_type in types {
            // Most records of a long batch share one type.
            if last.replace(state_type) == Some(state_type) || self.store.has_type(state_type) {
                continue;
            }
            new.insert(state_type);
            if self.store.types_len() + new.len() > limits::TYPES_MAX {
                let (state_type, limit) = (state_type.to_string(), limits::TYPES_MAX);
                return Err(Error::TooManyTypes { state_type, limit });
            }
        }
        Ok(())
    }

    pub(crate) fn remove(&mut self, state_type: &StateType, key: &str, now: Now) -> Option<SyncableState> {
        self.enter(now);
        let mut effects = Vec::new();
        let removed = self.store.remove(state_type, key, now, &mut effects);
        if removed.is_some() {
            self.note_own_write(state_type, now);
            self.perform_effects(effects);
            self.flush_soon(now);
        }
        removed
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn next_version(&mut self, now: Now) -> u64 {
        self.enter(now);
        self.store.next_version(now)
    }

    /// The outbox numbers of the latest write and of the oldest unsent one.
    pub(crate) fn written_and_waiting(&self) -> (u64, u64) {
        self.store.written_and_waiting()
    }

    #[cfg(any(test, feature = "metrics"))]
    pub(crate) fn unspread_bytes(&self) -> usize {
        self.store.unspread_bytes()
    }

    /// Urgent records are never refused, and bulk leaves some room to the rest.
    fn refuse_overload(&self, lane: SendLane) -> Result<(), Error> {
        let limit = match lane {
            SendLane::Urgent => return Ok(()),
            SendLane::State => UNSPREAD_MAX,
            SendLane::Bulk => UNSPREAD_MAX / 4 * 3,
        };
        match self.store.unspread_bytes() {
            waiting if waiting > limit => Err(Error::Overloaded { waiting, limit }),
            _ => Ok(()),
        }
    }

    pub(in crate::proto) fn note_own_write(&mut self, state_type: &StateType, now: Now) {
        let epoch = self.members.me().body.epoch;
        self.on_new_dots(state_type, &self.me.clone(), epoch, now);
    }

    /// Limits record outputs to the types that have listeners.
    pub(crate) fn set_listeners(&mut self, listeners: RecordListeners) {
        self.store.set_listeners(listeners);
    }

    /// Replaces the version clock. Call before any record is written or received.
    pub(crate) fn set_clock(&mut self, clock: Lamport) {
        self.store.set_clock(clock);
    }

    /// Turns the store's effects into outputs.
    pub(in crate::proto) fn perform_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Apply(record) => self.io.outputs.push_back(Output::Apply(record)),
                Effect::Change(change) => self.emit_change(change),
            }
        }
        self.arm_expiry();
    }

    /// Reports a change to the tables, and to readers if it is visible.
    fn emit_change(&mut self, change: StateChange) {
        let record = change.record().filter(|record| record.state_type.stops_counting_at_death());
        if let Some(SyncableState { state_type, key, source_node, .. }) = record {
            let epoch = self.store.register_epoch(state_type, key, source_node).unwrap_or(0);
            self.io.outputs.push_back(Output::Stored(change.clone(), epoch));
        }
        if self.is_shown(&change) {
            self.io.outputs.push_back(Output::Change(change));
        }
    }

    fn arm_expiry(&mut self) {
        if let Some(at) = self.store.next_expiry() {
            self.io.timers.set_by(Timer::Expire, at);
        }
    }

    pub(in crate::proto) fn expire(&mut self, now: Now) {
        let mut effects = Vec::new();
        self.store.expire(now, &mut effects);
        self.perform_effects(effects);
    }
}

/// Types that are switched off and on.
impl Protocol {
    pub(in crate::proto) fn set_kept(&mut self, state_type: &StateType, on: bool, now: Now) {
        if on {
            self.config.disabled.remove(state_type);
            self.store.set_kept(state_type, true);
            for (new, epoch) in self.store.of_source(state_type, &self.me.clone()) {
                if self.is_visible(state_type, &self.me, epoch) {
                    self.io.outputs.push_back(Output::Change(StateChange::Put { new, old: None }));
                }
            }
            return;
        }
        if state_type.stops_counting_at_death() {
            // Otherwise this node's observations would go stale but stay in effect on peers.
            for (own, _) in self.store.of_source(state_type, &self.me.clone()) {
                self.remove(state_type, &own.key, now);
            }
        }
        self.config.disabled.insert(state_type.clone());
        self.store.set_kept(state_type, false);
    }

    /// Drops a page of a disabled type and reports its records as removed. Returns the start of the next page.
    pub(crate) fn drop_page(&mut self, state_type: &StateType, first: u32, now: Now) -> Option<u32> {
        self.enter(now);
        let (page, _) = self.store.page(state_type, first);
        for (old, epoch) in page {
            self.emit_dropped(StateChange::Removed { old }, epoch);
        }
        self.store.drop_page(state_type, first)
    }

    /// Reports a dropped record to the tables, and to readers if it was visible.
    pub(in crate::proto) fn emit_dropped(&mut self, change: StateChange, epoch: u64) {
        if change.record().is_some_and(|record| record.state_type.stops_counting_at_death()) {
            self.io.outputs.push_back(Output::Stored(change.clone(), epoch));
        }
        let counted = change
            .record()
            .is_some_and(|record| self.is_visible_if_kept(&record.state_type, &record.source_node, epoch));
        if counted {
            self.io.outputs.push_back(Output::Change(change));
        }
    }
}

/// Reads.
impl Protocol {
    pub(crate) fn get(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        let (source, epoch, _, record) = self.store.held(state_type, key)?;
        self.is_visible(state_type, &source, epoch).then_some(record)
    }

    pub(crate) fn state_types(&self) -> BTreeMap<StateType, usize> {
        self.store.amounts()
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn states(&self, state_type: &StateType) -> Vec<SyncableState> {
        self.store
            .live(state_type)
            .filter(|(record, epoch)| self.is_visible(state_type, &record.source_node, *epoch))
            .map(|(record, _)| record)
            .collect()
    }

    /// Returns a page of visible records and the start of the next page.
    pub(crate) fn states_from(
        &self,
        state_type: &StateType,
        first: u32,
    ) -> (Vec<SyncableState>, Option<u32>) {
        let (page, next) = self.store.page(state_type, first);
        let is_visible = |(record, epoch): (SyncableState, u64)| {
            self.is_visible(state_type, &record.source_node, epoch).then_some(record)
        };
        (page.into_iter().filter_map(is_visible).collect(), next)
    }

    /// Returns a page of records with their epochs, including hidden ones.
    pub(crate) fn stored_from(
        &self,
        state_type: &StateType,
        first: u32,
    ) -> (Vec<(SyncableState, u64)>, Option<u32>) {
        if self.config.disabled.contains(state_type) {
            (Vec::new(), None)
        } else {
            self.store.page(state_type, first)
        }
    }

    /// The slot of a record's key, which determines its page; `None` if the key is not stored.
    pub(crate) fn place_of(&self, record: &SyncableState) -> Option<u32> {
        self.store.place_of(&record.state_type, &record.key, &record.source_node)
    }

    /// A newer local write or removal of the record's key.
    pub(crate) fn own_since(&self, record: &SyncableState) -> Option<SyncableState> {
        self.store.own_since(record)
    }

    /// Whether any live record is stored under the record's key.
    pub(crate) fn is_live(&self, record: &SyncableState) -> bool {
        self.store.is_live(&record.state_type, &record.key, &record.source_node)
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn remote_states(&self, state_type: &StateType) -> Vec<SyncableState> {
        self.states(state_type).into_iter().filter(|record| record.source_node != self.me).collect()
    }

    fn is_visible(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> bool {
        let kept = self.config.disabled.is_empty() || !self.config.disabled.contains(state_type);
        kept && self.is_visible_if_kept(state_type, source, epoch)
    }

    /// An observation is visible only while its owner lives, in the epoch that wrote it.
    fn is_visible_if_kept(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> bool {
        if !state_type.stops_counting_at_death() {
            return true;
        }
        let owner = self.members.get(source);
        owner.is_some_and(|owner| self.may_be_alive(owner) && epoch >= owner.body.epoch)
    }

    fn may_be_alive(&self, member: &Member) -> bool {
        match member.status {
            NodeStatus::Alive | NodeStatus::Suspect => true,
            NodeStatus::Dead => self.is_doubted(member),
            NodeStatus::Left => member.body.node_id == self.me,
        }
    }

    /// The members with matching tags. Changes with [`Protocol::presence_revision`].
    pub(crate) fn presences(
        &self,
        fits: impl Fn(&BTreeMap<String, String>) -> bool,
    ) -> BTreeMap<NodeId, Presence> {
        let presence = |(id, member): (&NodeId, &Member)| {
            let body = &member.body;
            let is_lost = member.status == NodeStatus::Suspect && self.is_zone_lost(&body.zone);
            let presence = Presence {
                status: member.status,
                is_doubtful: is_lost || self.is_doubted(member),
                since: member.since,
                epoch: body.epoch,
                returns: member.returns,
                zone: body.zone.clone(),
            };
            (id.clone(), presence)
        };
        self.members.iter().filter(|(_, member)| fits(&member.body.tags)).map(presence).collect()
    }

    /// A number that grows with every change of membership or status.
    pub(crate) fn presence_revision(&self) -> u64 {
        self.members.revision()
    }

    fn is_shown(&self, change: &StateChange) -> bool {
        let Some(record) = change.record() else { return true };
        let of = &record.state_type;
        if !of.stops_counting_at_death() {
            return !self.config.disabled.contains(of);
        }
        let epoch = self.store.register_epoch(of, &record.key, &record.source_node).unwrap_or(0);
        self.is_visible(of, &record.source_node, epoch)
    }

    /// Runs a change to members, and reports the registers that it hides or reveals.
    pub(in crate::proto) fn report_visibility(&mut self, ids: &[NodeId], change: impl FnOnce(&mut Self)) {
        let before: Vec<_> = ids.iter().map(|id| self.visible_registers(id)).collect();
        change(self);
        for (id, before) in ids.iter().zip(before) {
            let after = self.visible_registers(id);
            for (register, old) in &before {
                if !after.contains_key(register) {
                    self.io.outputs.push_back(Output::Change(StateChange::Removed { old: old.clone() }));
                }
            }
            for (register, new) in after {
                if !before.contains_key(&register) {
                    self.io.outputs.push_back(Output::Change(StateChange::Put { new, old: None }));
                }
            }
        }
    }

    fn visible_registers(&self, id: &NodeId) -> BTreeMap<(StateType, String), SyncableState> {
        StateType::BUILT_IN
            .iter()
            .filter(|of| of.stops_counting_at_death())
            .flat_map(|of| {
                let registers = self.store.of_source(of, id).into_iter();
                registers.filter(|(_, epoch)| self.is_visible(of, id, *epoch)).map(|(record, _)| record)
            })
            .map(|record| ((record.state_type.clone(), record.key.clone()), record))
            .collect()
    }
}
