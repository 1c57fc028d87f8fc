//! Decides on local writes whose outcome depends on the cluster's state, and defers them until the
//! initial sync.
//!
//! A record that the application stored for longer than tombstones last may have been deleted
//! meanwhile. If the cluster is missing its key and has collected tombstones of its type, the
//! record counts as deleted. A cluster that restarted as a whole has collected none, and accepts
//! everything again.
//!
//! A removal before the initial sync may refer to a record that has not arrived yet.

use std::{collections::BTreeMap, time::Duration};

use crate::proto::store::lamport;
use crate::proto::{
    Context, Members, Now, Output, Protocol, Store, SyncState, Timer, time::wall_ms,
};
use crate::wire::{Collected, Packet, kind};
use crate::{
    types::state::{StateType, SyncableState, Value},
    util::small_map::SmallMap,
};

/// The number of buckets into which types are hashed. It bounds what is remembered of types that
/// are gone.
const TYPE_BUCKET_COUNT: u16 = 4_096;
/// Deferred writes performed at a time, which bounds how long the core is blocked.
const PAGE_LEN: usize = 4_096;
/// The interval between two pages, in which other work runs.
const PAGE_INTERVAL: Duration = Duration::from_millis(1);
/// With this number of deferred writes, no further removal is deferred, since a node without peers
/// may never be synced.
const REMOVALS_MAX: usize = 65_536;
/// The earliest time that a version can encode, 2025-01-01. A lower version is the application's
/// own counter, and does not come from the version clock.
const CLOCK_VERSIONS_FROM_MS: u64 = 1_735_689_600_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct DeferredWrites {
    /// The latest deferred write of each key.
    deferred: BTreeMap<(StateType, String), SyncableState>,
    /// By bucket of types, the oldest epoch of which some node has collected a tombstone.
    oldest_collected: SmallMap<u16, u64>,
}

/// Local writes.
impl DeferredWrites {
    /// Removes from `records` those that may have been deleted, and defers them if this node cannot
    /// decide yet. The application is notified of those that count as deleted. Returns how many
    /// were deferred.
    pub(super) fn filter_old_records(
        &mut self,
        cx: &mut Context,
        store: &Store,
        sync: &SyncState,
        records: &mut Vec<SyncableState>,
    ) -> usize {
        let cutoff_ms = store.tombstones_complete_since_ms(cx.now);
        let is_old = |record: &mut SyncableState| may_have_been_deleted(record, cutoff_ms, cx.now);
        let old_records: Vec<_> = records.extract_if(.., is_old).collect();
        if old_records.is_empty() {
            return 0;
        }

        self.track_collected(store, &cx.members);

        let mut deferred_count = 0;
        for record in old_records {
            let state_type = &record.state_type;
            let can_decide = sync.is_synced() && !sync.is_purging(state_type);
            if !can_decide {
                let is_deferred = self.defer(record);
                if is_deferred {
                    deferred_count += 1;
                }
                continue;
            }

            let slot = store.slot_of(state_type, &record.key, &record.source_node);
            let is_key_stored = slot.is_some();
            if !is_key_stored && self.has_forgotten_deletions(&cx.members, state_type, cutoff_ms) {
                cx.io.counters.records_bygone += 1;
                let deletion = record.to_deletion();
                cx.io.outputs.push_back(Output::Apply(deletion.into()));
            } else {
                records.push(record);
            }
        }

        self.schedule_deferred(cx, sync);
        deferred_count
    }

    /// Returns `false` if an equal or later version is deferred already.
    fn defer(&mut self, record: SyncableState) -> bool {
        let key = (record.state_type.clone(), record.key.clone());
        if let Some(deferred) = self.deferred.get(&key)
            && deferred.version >= record.version
        {
            return false;
        }

        self.deferred.insert(key, record);
        true
    }

    fn schedule_deferred(&self, cx: &mut Context, sync: &SyncState) {
        if sync.is_synced() && !self.deferred.is_empty() {
            let next_page_at = cx.now.time + PAGE_INTERVAL;
            cx.io.timers.set_at_latest(Timer::Deferred, next_page_at);
        }
    }
}

/// Tracking of the types in which tombstones have been collected. This knowledge outlasts the
/// version vector entries and the types themselves.
impl DeferredWrites {
    /// Whether tombstones of an epoch up to `cutoff_ms` have been collected; an epoch is the wall
    /// time of a node's start. A later epoch can only have lost the short-lived tombstones of
    /// expired records.
    fn has_forgotten_deletions(
        &self,
        members: &Members,
        state_type: &StateType,
        cutoff_ms: u64,
    ) -> bool {
        self.oldest_collected
            .get(&bucket_of(members, state_type))
            .is_some_and(|epoch| *epoch <= cutoff_ms)
    }

    pub(in crate::proto) fn track_collected(&mut self, store: &Store, members: &Members) {
        for state_type in &store.types() {
            if !state_type.is_per_node()
                && let Some(epoch) = store.oldest_collected(state_type)
            {
                self.track_bucket(bucket_of(members, state_type), epoch);
            }
        }
    }

    pub(in crate::proto) fn add_collected(&self, packet: &mut Packet) {
        if self.oldest_collected.is_empty() {
            return;
        }

        let buckets = self
            .oldest_collected
            .iter()
            .map(|(bucket, epoch)| (*bucket, *epoch))
            .collect();
        packet.push(kind::COLLECTED, &Collected { buckets });
    }

    pub(in crate::proto) fn on_collected(&mut self, collected: &Collected) {
        for (bucket, epoch) in collected.buckets.iter().take(TYPE_BUCKET_COUNT.into()) {
            self.track_bucket(*bucket, *epoch);
        }
    }

    fn track_bucket(&mut self, bucket: u16, epoch: u64) {
        let oldest = self
            .oldest_collected
            .entry(bucket % TYPE_BUCKET_COUNT)
            .or_insert(epoch);
        *oldest = epoch.min(*oldest);
    }
}

fn bucket_of(members: &Members, state_type: &StateType) -> u16 {
    let hash = members.hash_of(state_type.as_str().as_bytes());
    let [low, high, ..] = hash.to_le_bytes();
    u16::from_le_bytes([low, high]) % TYPE_BUCKET_COUNT
}

/// Whether a peer may have deleted a record so long ago that the tombstone is gone.
fn may_have_been_deleted(record: &SyncableState, cutoff_ms: u64, now: Now) -> bool {
    // Only its owner deletes a per-node record.
    was_written_before(record, cutoff_ms, now)
        && !record.deleted
        && !record.state_type.is_per_node()
}

/// Whether a record was written before `cutoff_ms`. The version decides if it encodes a time,
/// because applications often store only that, and stamp the record again when they load it.
fn was_written_before(record: &SyncableState, cutoff_ms: u64, now: Now) -> bool {
    let first_clock_version = lamport::min_version(CLOCK_VERSIONS_FROM_MS);
    let first_future_version = lamport::min_version(now.wall_ms.saturating_add(1));
    let is_clock_version = (first_clock_version..first_future_version).contains(&record.version);
    if is_clock_version {
        return record.version < lamport::min_version(cutoff_ms);
    }

    let timestamp_ms = wall_ms(record.timestamp);
    let is_placeholder = timestamp_ms == 0;
    !is_placeholder && timestamp_ms < cutoff_ms
}

impl Protocol {
    /// Like `remove`; before the initial sync it also removes an older record that the sync brings.
    pub fn remove_or_defer(
        &mut self,
        state_type: &StateType,
        key: &str,
        now: Now,
    ) -> Option<SyncableState> {
        let deferred_key = (state_type.clone(), key.into());
        let deferred = self.restored.writes.deferred.remove(&deferred_key);
        let removed = self.remove(state_type, key, now);

        // A removal that replaces a deferred write takes no further space.
        let has_capacity = deferred.is_some() || self.restored.writes.deferred.len() < REMOVALS_MAX;
        if removed.is_none() && !self.sync_state.is_synced() && has_capacity {
            self.restored.writes.defer(SyncableState {
                state_type: state_type.clone(),
                key: key.into(),
                value: Value::NIL,
                version: self.store.next_version(now),
                source_node: self.me.clone(),
                timestamp: now.wall(),
                deleted: true,
            });
        }

        let cancelled_write = deferred.filter(|record| !record.deleted);
        removed.or(cancelled_write)
    }

    /// Performs a page of the deferred writes, once the node is synced.
    pub(in crate::proto) fn write_deferred(&mut self) {
        let writes = &mut self.restored.writes;
        let mut page = Vec::new();
        while page.len() < PAGE_LEN
            && let Some((_, record)) = writes.deferred.pop_first()
        {
            page.push(record);
        }

        page.retain(|record| {
            if !self.store.is_replicated(&record.state_type) {
                return false;
            }

            // A removal is needed only if the initial sync has brought a record for its key.
            !record.deleted || is_key_live(&self.store, record)
        });

        for same_type in page.chunk_by(|a, b| a.state_type == b.state_type) {
            if self.check_many(same_type, self.cx.now).is_err() {
                // The initial sync has reached the limit on the number of types.
                self.cx.io.counters.records_refused += same_type.len() as u64;
                continue;
            }

            self.write_many(same_type.to_vec(), self.cx.now);
        }

        // The provider (the application's own store) has received the removed records from peers
        // meanwhile, so it must apply the removals again.
        for record in page {
            if record.deleted && !is_key_live(&self.store, &record) {
                self.cx.io.outputs.push_back(Output::Apply(record.into()));
            }
        }

        let writes = &self.restored.writes;
        writes.schedule_deferred(&mut self.cx, &self.sync_state);
    }
}

/// Whether the store has a live record under a record's key.
fn is_key_live(store: &Store, record: &SyncableState) -> bool {
    store.is_live(&record.state_type, &record.key, &record.source_node)
}
