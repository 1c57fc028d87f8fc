//! Local writes and removals: each is checked, stored, reported to readers and queued to be spread.
//! A lane (`SendLane`) is the send priority of a write.

use super::path::RecordPath;
use crate::proto::store::SendLane;
use crate::proto::store::lamport::{self, Lamport};
use crate::proto::{Now, Protocol, time::wall_ms};
use crate::{
    Error,
    types::state::{Options, StateType, SyncableState, Value},
};

impl Protocol {
    pub fn broadcast(
        &mut self,
        state_type: &StateType,
        key: &str,
        value: Value,
        options: Options,
        now: Now,
    ) -> Result<SyncableState, Error> {
        let old_keys = &[];
        self.replace(state_type, old_keys, (key, value), options, now)
    }

    /// Writes a record and removes the keys in `old_keys`, in one batch, so that peers see both
    /// changes together.
    pub fn replace(
        &mut self,
        state_type: &StateType,
        old_keys: &[String],
        (key, value): (&str, Value),
        options: Options,
        now: Now,
    ) -> Result<SyncableState, Error> {
        self.enter(now);
        self.check_grant(state_type, now)?;
        let lane = SendLane::for_write(state_type, options.urgent);
        self.store.check_backlog(lane)?;
        self.check_signing_backlog(state_type, options.urgent)?;
        self.store.check_types([state_type])?;
        self.store
            .check_room_for(state_type, key, value.as_bytes())?;

        let mut effects = Vec::new();
        let bytes = value.into_bytes();
        let store = &mut self.store;
        let record = store.put(state_type, key, bytes, options, now, &mut effects);
        for old_key in old_keys {
            store.remove(state_type, old_key, now, &mut effects);
        }

        self.on_local_write(state_type);

        self.perform_effects(effects);
        self.flush_soon();
        Ok(record)
    }

    /// Writes a record with a chosen version. Returns `None` if the stored record or tombstone has
    /// that or a later one.
    pub fn write_at(
        &mut self,
        (state_type, key): (&StateType, &str),
        (version, value): (u64, Value),
        options: Options,
        now: Now,
    ) -> Result<Option<SyncableState>, Error> {
        self.enter(now);
        self.check_grant(state_type, now)?;
        self.check_signing_backlog(state_type, options.urgent)?;
        self.store.check_types([state_type])?;

        let last_write = self.store.last_write(state_type, key);
        if last_write.is_some_and(|last| last.version >= version) {
            return Ok(None);
        }

        self.store
            .check_room_for(state_type, key, value.as_bytes())?;
        self.store.observe_version(version, now);
        let mut effects = Vec::new();
        let versioned = (version, value.into_bytes());
        let store = &mut self.store;
        let written =
            store.put_with_version((state_type, key), versioned, options, now, &mut effects);

        self.on_local_write(state_type);

        self.perform_effects(effects);
        self.flush_soon();
        Ok(Some(written))
    }

    /// Runs writes that neither a full store nor a backlog refuses. The caller bounds the number of
    /// their keys, and so their size in the store and in the outbox.
    pub fn without_limits<R>(&mut self, write: impl FnOnce(&mut Self) -> R) -> R {
        self.store.set_enforces_limits(false);
        let result = write(self);
        self.store.set_enforces_limits(true);
        result
    }

    /// A new version above `version`, which comes from the value of `record` and may have been
    /// produced by a wrong clock.
    pub fn version_above(&self, version: u64, record: Option<&SyncableState>, now: Now) -> u64 {
        let timestamp_ms = record.map_or(0, |record| wall_ms(record.timestamp));
        let next_version = self.store.next_version(now);
        lamport::version_above(next_version, (version, timestamp_ms), now.wall_ms)
    }

    /// Writes records with their own versions. All are validated before the first is written.
    pub fn broadcast_many(&mut self, states: Vec<SyncableState>, now: Now) -> Result<usize, Error> {
        self.check_many(&states, now)?;
        self.store.check_room_for_many(&states)?;
        self.check_backlog_for_many(&states)?;
        Ok(self.write_many(states, now))
    }

    /// Writes validated records regardless of the backlog. Returns how many were stored or
    /// deferred.
    pub fn write_many(&mut self, mut states: Vec<SyncableState>, now: Now) -> usize {
        self.enter(now);
        self.store.prefetch(&states);

        // After a restart, the filter takes out the records that must wait for the initial sync.
        // Those count as accepted.
        let deferred_writes = &mut self.restored.writes;
        let deferred_count = deferred_writes.filter_old_records(
            &mut self.cx,
            &self.store,
            &self.sync_state,
            &mut states,
        );
        let mut stored_count = 0;

        let mut effects = Vec::new();
        let mut last_type = None;
        for record in states {
            let state_type = record.state_type.clone();
            let has_won = self.store.put_state(record, now, &mut effects);
            if !has_won {
                continue;
            }

            stored_count += 1;
            // One notification covers a run of records of the same type.
            if last_type.as_ref() != Some(&state_type) {
                self.on_local_write(&state_type);
                last_type = Some(state_type);
            }
        }

        self.perform_effects(effects);

        self.flush_soon();
        deferred_count + stored_count
    }

    /// Refuses a batch if the backlog is too large.
    pub fn check_backlog_for_many(&self, states: &[SyncableState]) -> Result<(), Error> {
        let is_urgent = false;
        for record in states {
            self.check_signing_backlog(&record.state_type, is_urgent)?;
        }

        // The record with the lowest priority decides. Lanes are ordered from the highest priority
        // to the lowest, so its lane is the maximum.
        let lanes = states
            .iter()
            .map(|record| SendLane::for_write(&record.state_type, is_urgent));
        let lane = lanes.max().unwrap_or(SendLane::Urgent);
        self.store.check_backlog(lane)
    }

    /// Refuses a write if too many records wait for their signatures.
    fn check_signing_backlog(&self, state_type: &StateType, is_urgent: bool) -> Result<(), Error> {
        let queue = &self.signatures.queue;
        queue.check_backlog(&self.cx.config, state_type, is_urgent)
    }

    /// Validates records for `write_many`.
    pub fn check_many(&self, states: &[SyncableState], now: Now) -> Result<(), Error> {
        if self.cx.config.roles.is_enforcing() {
            for record in states {
                self.check_grant(&record.state_type, now)?;
            }
        }

        self.store.check_writes(states, now)
    }

    pub fn remove(&mut self, state_type: &StateType, key: &str, now: Now) -> Option<SyncableState> {
        self.enter(now);
        if self.check_grant(state_type, now).is_err() {
            return None;
        }

        let mut effects = Vec::new();
        let removed = self.store.remove(state_type, key, now, &mut effects);
        if removed.is_some() {
            self.on_local_write(state_type);
            self.perform_effects(effects);
            self.flush_soon();
        }

        removed
    }

    /// Like `remove`, but also wins over another node's earlier write that has not arrived.
    pub fn erase(&mut self, state_type: &StateType, key: &str, now: Now) -> Result<(), Error> {
        self.enter(now);
        self.check_grant(state_type, now)?;
        if state_type.is_per_node() {
            self.remove(state_type, key, now); // no other node writes this register
            return Ok(());
        }

        // The number of stored keys bounds the backlog of their removals, so those are never
        // refused.
        let is_stored = self.store.last_dot(state_type, key).is_some();
        if !is_stored {
            let is_urgent = false;
            self.store.check_backlog(SendLane::State)?;
            self.check_signing_backlog(state_type, is_urgent)?;
            self.store.check_types([state_type])?;
        }

        let mut effects = Vec::new();
        self.store.erase(state_type, key, now, &mut effects);
        self.on_local_write(state_type);

        self.perform_effects(effects);
        self.flush_soon();
        Ok(())
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn next_version(&mut self, now: Now) -> u64 {
        self.enter(now);
        self.store.next_version(now)
    }

    /// The positions in the outbox of the latest write and of the oldest unsent one.
    pub fn outbox_positions(&self) -> (u64, u64) {
        self.store.latest_and_oldest_unsent()
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub fn unsent_bytes(&self) -> usize {
        self.store.unsent_bytes()
    }

    pub(in crate::proto) fn on_local_write(&mut self, state_type: &StateType) {
        let epoch = self.cx.members.me().body.epoch;
        let me = self.me.clone();
        self.on_new_dots(state_type, &me, epoch, RecordPath::Spread);
    }

    /// Replaces the version clock. Call before any record is written or received.
    pub fn set_clock(&mut self, clock: Lamport) {
        self.store.set_clock(clock);
    }
}
