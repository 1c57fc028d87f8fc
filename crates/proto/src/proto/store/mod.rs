//! The replicated record store. Its merge is commutative, associative and idempotent; it knows no
//! peers.
//!
//! Each write has a *dot*: source, epoch and sequence number. A type's version vector is the set of
//! known dots, with an *entry* for each source and epoch. A *slot* is a record's position in the
//! table of its type.
//!
//! - This file: reading. `merge`: the records of peers.
//! - `local_writes`: local writes, versioned by `lamport` and queued in `outbox`. `write_limits`:
//!   which are refused.
//! - `delta`: the records that a peer is missing. `tombstones`: expiry and garbage collection.
//! - `retirement`: forgetting ended epochs, helped by `adoption`. `retired`: the times of use of
//!   their entries.
//! - `table`: one type's records and which wins, built on `slots`, `index` (by key), `dots` (by
//!   dot) and `ranges`.
//! - `proofs`: stored signatures. `guarded`: the types that need a grant. `listeners`: which
//!   effects have listeners.
//! - `delivery`: records in flight to a provider or a map. `journal`: the changes for maps.
//!   `prolonging`: sliding expiries. `saving`: the state file.

mod adoption;
mod cluster_clock;
mod delivery;
mod delta;
mod dots;
mod forgotten;
mod guarded;
mod index;
mod journal;
pub mod lamport;
pub mod listeners;
mod local_writes;
mod merge;
mod outbox;
mod prolonging;
mod proofs;
pub(super) mod ranges;
mod retired;
mod retirement;
mod saving;
mod size_limit;
mod slots;
mod table;
#[cfg(test)]
mod tests;
mod tombstones;
mod write_limits;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use self::listeners::{ListenerInterest, RecordListeners};
use self::slots::{Lifetime, RecordHead};
use self::table::{Incoming, OwnedRecord, RecordRef, RecordTable};
pub use self::{
    delivery::{Delivery, ProviderBatch},
    journal::MapBatch,
    outbox::SendLane,
    prolonging::is_worth_prolonging,
    size_limit::MIB,
    table::{TypeSize, Vector},
};
pub(crate) use self::{
    delta::{Cursor, PeerReplica, Postponed, StoredDots},
    guarded::Precedence,
    proofs::{RecordMatch, SourceCursor},
    retirement::MemberPresence,
    saving::SLICE_LEN,
    table::{BlockHashes, EntryState, EntryStates, TableSlice, signer_of},
};
use self::{lamport::Lamport, outbox::Outbox, ranges::Ranges};
use crate::proto::{Now, ProtocolConfig, RoleRules, Time};
use crate::wire::{Dots, Signed, TypeName, limits};
use crate::{
    NodeId,
    types::state::{StateChange, StateType, SyncableState},
    util::small_map::SmallMap,
};

/// The maximum number of vector entries per type. Beyond that, only epochs backed by a member's
/// signed claim are added.
const ENTRIES_MAX: usize = 65_536;
/// Epochs kept for one source once a type has `ENTRIES_MAX` entries.
const EPOCHS_MAX: usize = 1_024;
/// The maximum number of ranges per entry, plus one per stored record, since overwrites leave
/// legitimate gaps. A dot that would exceed it stays unknown until gaps close.
const RANGES_MAX: usize = 32_768;
const SEQ_MAX: u64 = 1 << 62;
/// How far an epoch may lie ahead of the wall clock.
const EPOCH_AHEAD_MAX_MS: u64 = 24 * 3_600 * 1_000;
/// If a peer's copy of an expired record has a longer time to live than this, it is a new write,
/// not clock skew.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
/// Slots per page; bounds how long a scan blocks the core.
pub const PAGE: u32 = 512;
/// Keys whose index entries are prefetched together; few enough to stay in the first-level cache
/// and the TLB.
const PREFETCH_KEYS: usize = 32;
/// A record's approximate wire size without key and value.
const RECORD_OVERHEAD: usize = 32;
/// The size of a proof with a P-256 key.
const PROOF_SIZE: usize = 90;

/// Names a version vector entry: type, source and epoch.
pub(crate) type EntryKey = (StateType, NodeId, u64);

#[cfg_attr(any(test, feature = "test-hooks"), derive(Clone))]
#[derive(Debug)]
pub struct StoreConfig {
    pub local_id: NodeId,
    pub epoch: u64,
    /// The wall clock when this run started.
    pub started_ms: u64,
    pub tombstone_ttl: Duration,
    pub max_batch_size: usize,
    /// In bytes.
    pub size_limit: usize,
    pub disabled: BTreeSet<StateType>,
    pub signed: Signed,
    pub hash_key: (u64, u64),
    /// The secret key of the key index.
    pub index_key: (u64, u64),
}

/// An externally visible result of a change.
#[derive(Debug, PartialEq)]
pub enum Effect {
    /// Records for the type's provider: accepted from a peer, or expired.
    Apply(Delivery),
    /// The value under a key changed, locally or remotely.
    Change(StateChange),
}

/// The result of merging a batch.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BatchOutcome {
    pub accepted: u64,
    pub(crate) superseded: u64,
    pub(crate) known: u64,
    /// Sequence numbers that stay unknown.
    pub(crate) refused: Vec<u64>,
    /// The batch has dots of this node's current or a later epoch that this process did not write.
    pub(crate) forged: bool,
    pub(crate) new_dots: bool,
    /// A local record was rewritten to supersede one from an earlier epoch.
    pub(crate) rewritten: bool,
    /// The latest timestamp of the new records, if one of their versions is ahead of the wall
    /// clock.
    pub(crate) written_ms: Option<u64>,
}

/// This node's replica of the shared state.
#[cfg_attr(any(test, feature = "test-hooks"), derive(Clone))]
#[derive(Debug)]
pub struct Store {
    config: StoreConfig,
    clock: Lamport,
    /// The greatest version ever stored. A write must read the record that it replaces only if this
    /// is ahead of the clock.
    max_version: u64,
    /// The greatest version ever stored of this node's own records.
    max_own_version: u64,
    /// By type, the wall times at which the entries that are now retired were in use.
    retired: SmallMap<StateType, Ranges>,
    cluster_clock: cluster_clock::ClusterClock,
    tables: BTreeMap<StateType, RecordTable>,
    /// The last sequence number of this epoch, by type.
    seqs: SmallMap<StateType, u64>,
    outbox: Outbox,
    journal: journal::MapJournal,
    listeners: RecordListeners,
    roles: RoleRules,
    /// By type that roles guard, the version up to which tombstones are collected.
    collected: SmallMap<StateType, u64>,
    /// The time until which the tombstones of removals stay, because a member was missing.
    removals_held_until: Time,
    tracks_unsaved: bool,
    is_restoring: bool,
    /// Whether local writes are checked against the limits on the size and the backlog.
    enforces_limits: bool,
}

impl Store {
    pub fn new(config: StoreConfig) -> Self {
        Self {
            config,
            clock: Lamport::default(),
            max_version: 0,
            max_own_version: 0,
            retired: SmallMap::new(),
            cluster_clock: cluster_clock::ClusterClock::default(),
            tables: BTreeMap::new(),
            seqs: SmallMap::new(),
            outbox: Outbox::default(),
            journal: journal::MapJournal::default(),
            listeners: RecordListeners::default(),
            roles: RoleRules::default(),
            collected: SmallMap::new(),
            removals_held_until: Time::ZERO,
            tracks_unsaved: false,
            is_restoring: false,
            enforces_limits: true,
        }
    }

    pub(crate) fn set_listeners(&mut self, listeners: RecordListeners) {
        self.listeners = listeners;
    }

    pub(crate) fn set_clock(&mut self, clock: Lamport) {
        self.clock = clock;
    }

    pub(crate) fn next_version(&self, now: Now) -> u64 {
        self.clock.tick(now.wall_ms)
    }

    /// The epoch of this node's writes.
    pub fn epoch(&self) -> u64 {
        self.config.epoch
    }

    /// The reading of the version clock.
    pub(crate) fn clock(&self) -> u64 {
        self.clock.last()
    }

    /// Advances the clock to a peer's, unless that is beyond the tolerance.
    pub(crate) fn observe_version(&mut self, version: u64, now: Now) {
        self.clock.observe(version, now.wall_ms);
    }

    /// The table of a type, which is created if necessary.
    fn ensure_table(&mut self, state_type: &StateType) -> &mut RecordTable {
        if !self.tables.contains_key(state_type) {
            let table = self.new_table(state_type);
            self.tables.insert(state_type.clone(), table);
        }

        self.tables.get_mut(state_type).expect("inserted above")
    }

    fn new_table(&self, state_type: &StateType) -> RecordTable {
        let config = &self.config;
        let mut table =
            RecordTable::new(state_type.is_per_node(), config.hash_key, config.index_key);
        if self.roles.enforces(state_type.as_str()) {
            table.set_verified_only();
        }
        table.track_unsaved(self.tracks_unsaved);

        // If this epoch has written the type before, the type was dropped while it was empty. Peers
        // may still know its dots, so numbering continues.
        if let Some(last_seq) = self.seqs.get(state_type) {
            let ranges_max = usize::MAX;
            table.insert_dots(&config.local_id, config.epoch, |inserter| {
                inserter.add(1, *last_seq, ranges_max)
            });
            table.raise_floor(&config.local_id, config.epoch, *last_seq);
        }

        table
    }

    /// The record or tombstone in a slot.
    fn stored_in_slot(&self, state_type: &StateType, slot: u32) -> Option<RecordRef<'_>> {
        self.tables.get(state_type)?.record_in_slot(slot)
    }

    /// The record or tombstone that a record of `source` under `key` would have to beat.
    fn stored(&self, state_type: &StateType, key: &str, source: &NodeId) -> Option<RecordRef<'_>> {
        self.tables.get(state_type)?.get(key, source)
    }

    /// Restores this epoch's dots of a type that was dropped, because a peer still has them.
    fn restore_own_dots(&mut self, state_type: &StateType) {
        if self.seqs.contains_key(state_type) && self.has_capacity_for_type(state_type) {
            self.ensure_table(state_type);
        }
    }

    /// Stores a record, given the hash of its key; `None` if it loses.
    #[inline]
    fn insert_record(
        &mut self,
        state_type: &StateType,
        hash: u32,
        record: &Incoming<'_>,
        interest: ListenerInterest,
        effects: &mut Vec<Effect>,
    ) -> Option<StoreOutcome> {
        let table = self
            .tables
            .get_mut(state_type)
            .expect("the table was created with the record's dot");
        let (outcome, old) = table.insert(hash, record, interest.changes)?;

        self.max_version = self.max_version.max(record.head.version);
        if *record.source == self.config.local_id {
            self.max_own_version = self.max_own_version.max(record.head.version);
        }

        // The same value under a new dot is a change only for records that end with their node,
        // whose visibility depends on the epoch.
        if interest.changes && (outcome.has_changed || state_type.stops_counting_at_death()) {
            let change = visible_change(state_type, record, old);
            effects.extend(change.map(Effect::Change));
        }

        if interest.map {
            let writer = (record.source, record.epoch);
            let live = (!record.is_deleted()).then_some((record.value, record.head.lifetime));
            self.journal
                .append(state_type, writer, record.key, record.head.version, live);
        }

        Some(outcome)
    }
}

/// The change that readers see when a record replaces `old`.
fn visible_change(
    state_type: &StateType,
    record: &Incoming<'_>,
    old: Option<OwnedRecord>,
) -> Option<StateChange> {
    let old = old
        .filter(|old| !old.is_deleted())
        .map(|old| old.to_state(state_type, record.key));

    if record.is_deleted() {
        return old.map(|old| StateChange::Removed { old });
    }

    let new = record.to_state(state_type, || Bytes::copy_from_slice(record.value));
    Some(StateChange::Put { new, old })
}

/// The result of storing a winning record.
#[derive(Clone, Copy, Debug)]
struct StoreOutcome {
    /// The slot number.
    slot: u32,
    /// The key was not stored before.
    is_new: bool,
    /// The content changed, not just the dot.
    has_changed: bool,
}

/// Reads.
impl Store {
    /// The live record under a key, with its dot; for a per-node type, this node's own.
    pub(crate) fn live_record(
        &self,
        state_type: &StateType,
        key: &str,
    ) -> Option<(NodeId, u64, u64, SyncableState)> {
        let stored = self.stored(state_type, key, &self.config.local_id)?;
        if stored.is_deleted() {
            return None;
        }

        let (source, epoch, seq) = stored.dot();
        Some((source.clone(), epoch, seq, stored.to_state(state_type)))
    }

    /// The dot of the record or the tombstone under a key; for a per-node type, of this node's own.
    pub(crate) fn last_dot(
        &self,
        state_type: &StateType,
        key: &str,
    ) -> Option<(&NodeId, u64, u64)> {
        let stored = self.stored(state_type, key, &self.config.local_id)?;
        Some(stored.dot())
    }

    /// Whether the last write to a key is a removal, or has expired.
    pub fn has_tombstone(&self, state_type: &StateType, key: &str) -> bool {
        self.stored(state_type, key, &self.config.local_id)
            .is_some_and(|stored| stored.is_deleted())
    }

    pub fn size_of(&self, state_type: &StateType) -> TypeSize {
        self.tables
            .get(state_type)
            .map_or_default(RecordTable::size)
    }

    #[cfg(feature = "metrics")]
    pub fn sizes(&self) -> Vec<(StateType, TypeSize)> {
        self.tables
            .iter()
            .map(|(state_type, table)| (state_type.clone(), table.size()))
            .collect()
    }

    pub fn has_live_records(&self, state_type: &StateType) -> bool {
        self.tables
            .get(state_type)
            .is_some_and(|table| table.live_count() > 0)
    }

    /// The live records of a type, each with its epoch.
    pub(crate) fn live_records(
        &self,
        state_type: &StateType,
    ) -> impl Iterator<Item = (SyncableState, u64)> {
        let table = self.tables.get_key_value(state_type);
        table.into_iter().flat_map(|(state_type, table)| {
            table
                .records_from(0)
                .filter(|(_, stored)| !stored.is_deleted())
                .map(|(_, stored)| (stored.to_state(state_type), stored.epoch()))
        })
    }

    /// Whether the record has a time to live.
    #[cfg(any(test, feature = "test-hooks"))]
    pub(crate) fn has_expiry(&self, state_type: &StateType, key: &str, source: &NodeId) -> bool {
        self.stored(state_type, key, source)
            .is_some_and(|stored| matches!(stored.lifetime(), Lifetime::Expires(_)))
    }

    /// The number of live records of each type that has any.
    pub(crate) fn record_counts(&self) -> BTreeMap<StateType, usize> {
        self.tables
            .iter()
            .map(|(state_type, table)| (state_type.clone(), table.live_count()))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// A page of live records with their epochs, and the start of the next. Overwriting a key keeps
    /// its slot, so writes between pages do not make a scan miss the key.
    pub(crate) fn page(
        &self,
        state_type: &StateType,
        first_slot: u32,
    ) -> (Vec<(SyncableState, u64)>, Option<u32>) {
        let Some(table) = self.tables.get(state_type) else {
            return (Vec::new(), None);
        };

        let mut page = Vec::new();
        for (slot, stored) in table.records_from(first_slot) {
            if slot - first_slot >= PAGE {
                return (page, Some(slot));
            }
            if !stored.is_deleted() {
                page.push((stored.to_state(state_type), stored.epoch()));
            }
        }

        (page, None)
    }

    /// Each source's live record under a key of a per-node type, with its epoch.
    pub(crate) fn live_records_by_source(
        &self,
        state_type: &StateType,
        key: &str,
    ) -> Vec<(SyncableState, u64)> {
        let Some(table) = self.tables.get(state_type) else {
            return Vec::new();
        };

        let mut sources: Vec<_> = table.summaries().map(|entry| entry.source).collect();
        sources.dedup(); // a source has an entry for each of its epochs

        sources
            .into_iter()
            .filter_map(|source| table.get(key, source))
            .filter(|stored| !stored.is_deleted())
            .map(|stored| (stored.to_state(state_type), stored.epoch()))
            .collect()
    }

    /// The slot of a key, if it is stored.
    pub(crate) fn slot_of(
        &self,
        state_type: &StateType,
        key: &str,
        source: &NodeId,
    ) -> Option<u32> {
        self.tables.get(state_type)?.find(key, source)
    }

    /// The greatest version that a record of this node may have.
    pub(crate) fn max_own_version(&self) -> u64 {
        self.max_own_version
    }

    /// A newer local write or removal of the record's key.
    pub(crate) fn newer_local_write(&self, record: &SyncableState) -> Option<SyncableState> {
        let stored = self.stored(&record.state_type, &record.key, &record.source_node)?;
        let is_newer =
            stored.version() > record.version && *stored.source() == self.config.local_id;
        is_newer.then(|| stored.to_state(&record.state_type))
    }

    pub fn is_live(&self, state_type: &StateType, key: &str, source: &NodeId) -> bool {
        self.stored(state_type, key, source)
            .is_some_and(|stored| !stored.is_deleted())
    }

    /// The live records of a per-node type that one source wrote, each with its epoch.
    pub(crate) fn records_by_source(
        &self,
        state_type: &StateType,
        source: &NodeId,
    ) -> Vec<(SyncableState, u64)> {
        let Some(table) = self.tables.get(state_type) else {
            return Vec::new();
        };

        table
            .records_by_source(source)
            .filter(|stored| !stored.is_deleted())
            .map(|stored| (stored.to_state(state_type), stored.epoch()))
            .collect()
    }

    /// The epoch of the record under this key, if `source` wrote it.
    pub fn register_epoch(
        &self,
        state_type: &StateType,
        key: &str,
        source: &NodeId,
    ) -> Option<u64> {
        let stored = self.stored(state_type, key, source)?;
        (stored.source() == source).then_some(stored.epoch())
    }

    /// The number of live records.
    pub(crate) fn len(&self) -> u64 {
        self.tables
            .values()
            .map(|table| table.live_count() as u64)
            .sum()
    }
}

/// Settings.
impl Store {
    /// Applies new limits. Existing tombstones keep their deadlines.
    pub(crate) fn reconfigure(&mut self, config: &ProtocolConfig) {
        self.config.tombstone_ttl = config.tombstone_ttl;
        self.config.max_batch_size = config.max_batch_size;
        self.config.size_limit = config.store_size_limit;
    }

    /// Whether a type is replicated here.
    pub(crate) fn is_replicated(&self, state_type: &StateType) -> bool {
        self.config.disabled.is_empty() || !self.config.disabled.contains(state_type)
    }

    /// The names of the types that are not replicated here.
    pub(crate) fn disabled_types(&self) -> Vec<TypeName> {
        self.config.disabled.iter().map(Into::into).collect()
    }

    /// Decodes a type name; `None` if it is invalid or the type is not replicated here.
    pub(crate) fn replicated_type(&self, name: &TypeName) -> Option<StateType> {
        let state_type = StateType::from(name);
        let has_valid_len = (1..=limits::TYPE_LEN_MAX).contains(&name.name.len());
        (has_valid_len && self.is_replicated(&state_type)).then_some(state_type)
    }

    /// Decodes a version vector entry; `None` if it is invalid or its type is not replicated here.
    pub(crate) fn replicated_dots(&self, dots: &Dots) -> Option<(StateType, Ranges)> {
        let state_type = self.replicated_type(&dots.state_type)?;
        let ranges = Ranges::from_wire(&dots.ranges)?;
        Some((state_type, ranges))
    }

    /// Enables or disables a type. This epoch's own records and dots stay, so that numbering can
    /// continue.
    pub(crate) fn set_replicated(&mut self, state_type: &StateType, is_replicated: bool) {
        if is_replicated {
            self.config.disabled.remove(state_type);
            return;
        }

        self.config.disabled.insert(state_type.clone());
        self.retired.remove(state_type); // from now on an unknown entry proves nothing

        let own_entry = (&self.config.local_id, self.config.epoch);
        if let Some(table) = self.tables.get_mut(state_type) {
            table.cancel_entries(|source, epoch| (source, epoch) != own_entry);
        }
    }

    /// Drops a page of records, except this epoch's own, and returns the start of the next. The
    /// last page also drops their vector entries.
    pub(crate) fn drop_page(&mut self, state_type: &StateType, first_slot: u32) -> Option<u32> {
        let local_id = self.config.local_id.clone();
        let epoch = self.config.epoch;

        let is_own =
            |source: &NodeId, entry_epoch: u64| *source == local_id && entry_epoch == epoch;
        let table = self.tables.get_mut(state_type)?;
        table.drop_page(first_slot, PAGE, is_own)
    }

    /// Panics if an index or hash disagrees with the records.
    #[cfg(any(test, feature = "test-hooks"))]
    pub(crate) fn check(&self) {
        for table in self.tables.values() {
            table.check();
        }
    }
}
