//! Local writes: numbers them without gaps, stores them and queues them for sending.
//!
//! A *dot* identifies a write: its source, epoch and sequence number. A *lane* is the outbox's
//! queue for one priority. A *run* is the lifetime of one process of this node.

use bytes::{Bytes, BytesMut};
use bytestring::ByteString;

use super::outbox::{PoppedWrite, QueuedWrite, SendLane};
use super::slots::{Lifetime, RecordHead};
use super::table::{Incoming, OwnedRecord, RecordRef};
use super::{
    Effect, PROOF_SIZE, RECORD_OVERHEAD, RecordTable, Store, StoreOutcome, lamport, ranges::Ranges,
};
use crate::proto::Now;
use crate::proto::time::{millis, wall_ms};
use crate::wire::{ReadRecord, RecordBatch, WireRecord};
use crate::{
    NodeId,
    types::state::{Options, StateType, SyncableState},
};

/// The buffer size for encoding many records.
pub(super) const ENCODE_BUFFER_SIZE: usize = 16 * 1024;
/// A longer value is shared with the store instead of being copied into the buffer.
const COPIED_VALUE_LEN_MAX: usize = ENCODE_BUFFER_SIZE / 8;
/// An application writes a record within this time of taking its version. A record with an older
/// version is being repeated or restored.
const RECENT_VERSION_AGE_MAX_MS: u64 = 60_000;

impl Store {
    /// Writes a record with the next version.
    pub fn put(
        &mut self,
        state_type: &StateType,
        key: &str,
        value: Bytes,
        options: Options,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> SyncableState {
        let version = self.next_version_for_key(state_type, key, now);
        self.put_with_version((state_type, key), (version, value), options, now, effects)
    }

    /// The version of the next write to a key.
    fn next_version_for_key(&self, state_type: &StateType, key: &str, now: Now) -> u64 {
        let tick = self.clock.tick(now.wall_ms);
        if self.max_version < tick {
            return tick;
        }

        let Some(stored) = self.stored(state_type, key, &self.config.local_id) else {
            return tick;
        };
        let stored_write = (stored.version(), stored.timestamp_ms());
        lamport::version_above(tick, stored_write, now.wall_ms)
    }

    /// The version of an application's record. A version that the clock has just issued must win,
    /// even if the clock ignores the version of the stored record.
    fn version_for_chosen(&self, state: &SyncableState, now: Now) -> u64 {
        let recent_since_ms = now.wall_ms.saturating_sub(RECENT_VERSION_AGE_MAX_MS);
        let last_issued = self.clock.last();
        let recent_versions = lamport::min_version(recent_since_ms)..=last_issued;
        let has_version_ahead_of_clock = self.max_version > last_issued;
        if !has_version_ahead_of_clock || !recent_versions.contains(&state.version) {
            return state.version;
        }

        let Some(stored) = self.last_write(&state.state_type, &state.key) else {
            return state.version;
        };

        let is_repeated = stored.source_node == self.config.local_id
            && stored.deleted == state.deleted
            && stored.value == state.value;
        if is_repeated || stored.version <= lamport::max_tolerated_version(now.wall_ms) {
            return state.version;
        }

        self.next_version_for_key(&state.state_type, &state.key, now)
    }

    /// Writes a record with a version that is above the stored one.
    pub(crate) fn put_with_version(
        &mut self,
        (state_type, key): (&StateType, &str),
        (version, value): (u64, Bytes),
        options: Options,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> SyncableState {
        let lifetime = match options.ttl {
            Some(ttl) => Lifetime::Expires(now.time + ttl),
            None => Lifetime::Permanent,
        };
        let record = self.new_local_record(version, now.wall_ms, lifetime, value);
        let state = record.to_state(state_type, key);
        self.write_with_urgency(state_type, key, record, options.urgent, effects);

        // Such a record expires before it is sent, so the outbox needs its own copy of the value.
        if options.ttl.is_some_and(|ttl| ttl.is_zero())
            && let Some(slot) = self.slot_of(state_type, key, &self.config.local_id)
        {
            let value = state.value.clone().into_bytes();
            self.outbox.keep_value(state_type, slot, value);
        }

        state
    }

    /// The record or the tombstone under a key.
    pub fn last_write(&self, state_type: &StateType, key: &str) -> Option<SyncableState> {
        let stored = self.stored(state_type, key, &self.config.local_id)?;
        Some(stored.to_state(state_type))
    }

    /// Prefetches the index entries of records about to be written.
    pub(crate) fn prefetch(&self, states: &[SyncableState]) {
        let Some(first) = states.first() else { return };
        if let Some(table) = self.tables.get(&first.state_type) {
            let keys = states.iter().map(|state| &*state.key);
            table.prefetch(keys, &self.config.local_id);
        }
    }

    /// Writes a record with its own version; `false`, and no change, if it loses.
    pub(crate) fn put_state(
        &mut self,
        mut state: SyncableState,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let timestamp_ms = wall_ms(state.timestamp);
        let chosen_version = state.version;
        state.version = self.version_for_chosen(&state, now);

        let (lifetime, value) = if state.deleted {
            let local_id = &self.config.local_id;
            let lifetime = self.tombstone_lifetime(&state.state_type, &state.key, local_id, now);
            (lifetime, Bytes::new())
        } else {
            (Lifetime::Permanent, state.value.into_bytes())
        };
        let record = self.new_local_record(state.version, timestamp_ms, lifetime, value);

        if let Some(stored) = self.stored(&state.state_type, &state.key, &self.config.local_id)
            && loses(&state.state_type, &record.with_key(&state.key), stored)
        {
            return false;
        }

        self.clock
            .observe_chosen(chosen_version, timestamp_ms, now.wall_ms);
        self.write(&state.state_type, &state.key, record, effects);
        true
    }

    /// Replaces a live record with a tombstone, and returns the record.
    pub(crate) fn remove(
        &mut self,
        state_type: &StateType,
        key: &str,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> Option<SyncableState> {
        let (.., old) = self.live_record(state_type, key)?;

        let lifetime = self.tombstone_lifetime(state_type, key, &self.config.local_id, now);
        let version = self.next_version_for_key(state_type, key, now);
        let record = self.new_local_record(version, now.wall_ms, lifetime, Bytes::new());
        self.write(state_type, key, record, effects);

        Some(old)
    }

    /// Writes a tombstone, even if no live record is stored.
    pub(crate) fn erase(
        &mut self,
        state_type: &StateType,
        key: &str,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let lifetime = self.tombstone_lifetime(state_type, key, &self.config.local_id, now);
        let next_version = self.next_version_for_key(state_type, key, now);
        let version = next_version.max(self.version_beyond_prolonging(state_type, key));

        let record = self.new_local_record(version, now.wall_ms, lifetime, Bytes::new());
        self.write(state_type, key, record, effects);
    }

    /// Rewrites a key written in this run if a record from an earlier run would beat it; returns
    /// whether it did. The last write must win, and earlier versions may be ahead of the clock
    /// because peers' clocks were.
    pub(super) fn supersede_earlier_run<K: AsRef<str>, B>(
        &mut self,
        state_type: &StateType,
        earlier: &WireRecord<K, B>,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> bool {
        if state_type.is_per_node() {
            return false; // the records of a per-node type are ordered by epochs
        }

        let key = earlier.key.as_ref();
        let Some(stored) = self.stored(state_type, key, &self.config.local_id) else {
            return false;
        };

        let earlier_write = (earlier.version, earlier.timestamp_ms);
        let is_same_write = (stored.version(), stored.timestamp_ms()) == earlier_write;
        let is_stored_newer = stored.version() > earlier.version;
        if !self.is_from_this_run(stored) || is_same_write || is_stored_newer {
            return false;
        }

        let mut record = stored.to_record();
        let tick = self.clock.tick(now.wall_ms);
        record.head.version = lamport::version_above(tick, earlier_write, now.wall_ms);
        record.proof = Bytes::new();
        self.write(state_type, key, record, effects);

        true
    }

    fn is_from_this_run(&self, stored: RecordRef<'_>) -> bool {
        if !self.is_own_record(stored) || stored.timestamp_ms() < self.config.started_ms {
            return false;
        }

        // A version supplied by the caller may belong to an old, persisted record.
        stored.version() >= lamport::min_version(stored.timestamp_ms())
    }

    /// Whether this node wrote the record in its current epoch.
    pub(super) fn is_own_record(&self, stored: RecordRef<'_>) -> bool {
        (stored.source(), stored.epoch()) == (&self.config.local_id, self.config.epoch)
    }

    /// The record of a queued write; `None` if it has been replaced or removed.
    pub(super) fn queued_record(&self, queued: &QueuedWrite) -> Option<RecordRef<'_>> {
        let stored = self.stored_in_slot(&queued.state_type, queued.slot)?;
        let queued_dot = (&self.config.local_id, self.config.epoch, queued.seq);
        (stored.dot() == queued_dot).then_some(stored)
    }

    /// A local record without a dot yet.
    pub(super) fn new_local_record(
        &self,
        version: u64,
        timestamp_ms: u64,
        lifetime: Lifetime,
        value: Bytes,
    ) -> OwnedRecord {
        let head = RecordHead {
            seq: 0,
            version,
            timestamp_ms,
            lifetime,
        };
        OwnedRecord {
            source: self.config.local_id.clone(),
            epoch: 0,
            head,
            value,
            proof: Bytes::new(),
        }
    }

    /// Assigns a dot to a local record, stores it and queues it as not urgent.
    #[inline]
    pub(super) fn write(
        &mut self,
        state_type: &StateType,
        key: &str,
        record: OwnedRecord,
        effects: &mut Vec<Effect>,
    ) {
        let urgent = false;
        self.write_with_urgency(state_type, key, record, urgent, effects);
    }

    fn write_with_urgency(
        &mut self,
        state_type: &StateType,
        key: &str,
        mut record: OwnedRecord,
        urgent: bool,
        effects: &mut Vec<Effect>,
    ) {
        let hash = self.ensure_table(state_type).key_hash(key, &record.source);
        let seq = self.next_seq(state_type);
        record.epoch = self.config.epoch;
        record.head.seq = seq;

        let table = self.ensure_table(state_type);
        let ranges_max = usize::MAX; // the limit applies only to the dots of peers
        table.insert_dots(&record.source, record.epoch, |inserter| {
            inserter.add(seq, seq, ranges_max)
        });

        let size = key.len() + record.value.len() + RECORD_OVERHEAD + self.proof_size(state_type);
        let interest = self.listeners.interest_in(state_type);
        let incoming = record.with_key(key);
        let outcome = self.insert_record(state_type, hash, &incoming, interest, effects);
        if let Some(StoreOutcome { slot, is_new, .. }) = outcome {
            self.outbox
                .push(state_type, slot, is_new, seq, size, urgent);
        }
    }

    /// The approximate size that signing will add to a record.
    pub(super) fn proof_size(&self, state_type: &StateType) -> usize {
        if self.config.signed.covers(state_type.as_str()) {
            PROOF_SIZE
        } else {
            0
        }
    }

    /// Whether this process wrote all these dots of its current or a later epoch.
    pub(crate) fn has_written(&self, state_type: &StateType, epoch: u64, dots: &Ranges) -> bool {
        if epoch != self.config.epoch {
            return dots.is_empty();
        }

        let Some(last_written_seq) = self.seqs.get(state_type) else {
            return dots.max().is_none();
        };
        dots.max()
            .is_none_or(|max_seq| max_seq <= *last_written_seq)
    }

    fn next_seq(&mut self, state_type: &StateType) -> u64 {
        let seq = self.seqs.entry(state_type.clone()).or_insert(0);
        *seq += 1;
        *seq
    }

    /// This node's latest epoch before `limit` that has dots, or 0.
    pub(crate) fn last_own_epoch(&self, limit: u64) -> u64 {
        let first_epoch = 0;
        self.tables
            .values()
            .flat_map(|table| table.known_from(&self.config.local_id, first_epoch))
            .map(|(epoch, _)| epoch)
            .filter(|epoch| *epoch < limit)
            .max()
            .unwrap_or(0)
    }

    /// Repeats the records and tombstones of a shared type's entry as local writes. Returns whether
    /// there were any.
    ///
    /// Each gets the next version, so that it beats every record that the original has beaten here.
    /// The dots of those records are known, and a peer that kept one would treat it as deleted.
    pub(crate) fn take_over(
        &mut self,
        state_type: &StateType,
        (source, epoch): (&NodeId, u64),
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(table) = self.tables.get(state_type) else {
            return false;
        };
        let records = copy_records(table, source, epoch);
        let has_records = !records.is_empty();

        for (key, OwnedRecord { head, value, .. }) in records {
            let version = head.version.saturating_add(1);
            self.clock.observe(version, now.wall_ms);

            let record = self.new_local_record(version, head.timestamp_ms, head.lifetime, value);
            self.write(state_type, &key, record, effects);
        }

        has_records
    }

    /// Switches to another epoch, and rewrites the current epoch's records under unused dots.
    pub(crate) fn new_epoch(&mut self, epoch: u64, now: Now) {
        let local_id = self.config.local_id.clone();
        let old_epoch = std::mem::replace(&mut self.config.epoch, epoch);
        self.config.started_ms = self.config.started_ms.min(now.wall_ms);
        self.seqs.clear();
        self.outbox.clear();

        let types: Vec<_> = self.tables.keys().cloned().collect();
        for state_type in types {
            let table = self.ensure_table(&state_type);
            let own_records = copy_records(table, &local_id, old_epoch);

            // A later epoch would win over the rewritten records, and peers refuse its dots.
            if epoch < old_epoch {
                drop_entry_by_pages(table, (&local_id, old_epoch));
            }

            for (key, mut record) in own_records {
                if let Lifetime::Tombstone(collect_at) = &mut record.head.lifetime {
                    // Keep the tombstone long enough to propagate under its new dot.
                    let earliest = now.time + self.min_tombstone_ttl(&state_type);
                    *collect_at = (*collect_at).max(earliest);
                }

                // The signature covers the dot, so the record is signed again when sent.
                record.proof = Bytes::new();

                // The value is unchanged, so effects are discarded.
                self.write(&state_type, &key, record, &mut Vec::new());
            }
        }
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// The approximate number of bytes that wait to be sent.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.outbox.bytes()
    }

    /// The outbox numbers of the latest write and of the oldest unsent one.
    pub(crate) fn latest_and_oldest_unsent(&self) -> (u64, u64) {
        (self.outbox.last(), self.outbox.oldest())
    }

    pub(crate) fn next_lane(&self) -> Option<SendLane> {
        self.outbox.next_lane()
    }

    /// Whether the next records of the outbox are part of a backlog.
    pub(crate) fn is_next_bulk(&self) -> bool {
        self.outbox.is_next_bulk()
    }

    /// Removes at least one unsent record of one type and lane. Also returns whether any is urgent.
    pub fn take_unsent(&mut self, bytes_max: usize, now: Now) -> Option<(RecordBatch, bool)> {
        self.take_unsent_up_to(self.config.max_batch_size, bytes_max, now)
    }

    /// Like `take_unsent`, with any number of records: each further batch would repeat the header
    /// and the first key.
    pub(crate) fn take_backlog(
        &mut self,
        bytes_max: usize,
        now: Now,
    ) -> Option<(RecordBatch, bool)> {
        let records_max = usize::MAX;
        self.take_unsent_up_to(records_max, bytes_max, now)
    }

    fn take_unsent_up_to(
        &mut self,
        records_max: usize,
        bytes_max: usize,
        now: Now,
    ) -> Option<(RecordBatch, bool)> {
        let mut records = Vec::new();
        let mut urgent = false;
        let mut bytes = 0;
        let mut batch_key: Option<(StateType, SendLane)> = None;
        let mut buffer = BytesMut::new();
        let mut superseded = Ranges::default();

        loop {
            let filter = batch_key
                .as_ref()
                .map(|(state_type, lane)| (state_type, *lane));
            let Some(popped) = self.outbox.pop(filter) else {
                break;
            };
            let PoppedWrite {
                queued,
                lane,
                zero_ttl_value,
            } = popped;

            // A peer's record won meanwhile. The dot stays a gap until a push-pull covers it.
            let Some(stored) = self.queued_record(&queued) else {
                continue;
            };

            // The first record fixes the type and the lane of the batch.
            batch_key.get_or_insert((queued.state_type, lane));
            urgent |= queued.urgent;
            bytes += stored.size().max(queued.size);

            let mut record = to_wire(stored, &mut buffer, now);
            if let Some(value) = zero_ttl_value {
                record.deleted = false;
                record.ttl_ms = Some(0);
                record.value = value;
                // A stored signature may be that of the tombstone, with which the value would count
                // as forged.
                record.proof = Bytes::new();
            }
            records.push(record);
            superseded.union(&queued.superseded);

            if bytes >= bytes_max || records.len() >= records_max {
                break;
            }
        }

        let (state_type, _) = batch_key?;
        let local_id = &self.config.local_id;
        let mut batch = RecordBatch::new(&state_type, local_id, self.config.epoch, records);
        batch.carried = superseded.to_wire();
        Some((batch, urgent))
    }
}

/// Copies of the records and tombstones of a source epoch, with their keys.
fn copy_records(table: &RecordTable, source: &NodeId, epoch: u64) -> Vec<(String, OwnedRecord)> {
    table
        .records_in_epoch(source, epoch)
        .map(|stored| (stored.key().to_owned(), stored.to_record()))
        .collect()
}

/// Drops the records and the vector entry of a source epoch.
fn drop_entry_by_pages(table: &mut RecordTable, entry: (&NodeId, u64)) {
    let should_keep = |source: &NodeId, epoch: u64| (source, epoch) != entry;

    let mut next_page = Some(0);
    while let Some(first_slot) = next_page {
        next_page = table.drop_page(first_slot, super::PAGE, should_keep);
    }
}

/// Whether a local record with a version of the application's choice loses to the stored one.
fn loses(state_type: &StateType, record: &Incoming<'_>, stored: RecordRef<'_>) -> bool {
    if state_type.is_per_node() {
        return stored.version() >= record.head.version;
    }

    // Once expired, a record is a tombstone that wins at an equal version. It must win before
    // expiry too, or the result would depend on the time of arrival.
    let is_expiring_copy = matches!(stored.lifetime(), Lifetime::Expires(_))
        && (stored.source(), stored.version()) == (record.source, record.head.version);

    // An equal version and value is no change, whatever the dot.
    let is_per_node = false;
    is_expiring_copy || !RecordTable::wins(is_per_node, record, stored)
}

/// A record's wire form, borrowed.
#[inline]
pub(super) fn to_wire_borrowed(stored: RecordRef<'_>, now: Now) -> ReadRecord<'_> {
    let value = serde_bytes::Bytes::new(stored.value());
    let proof = serde_bytes::Bytes::new(stored.proof());
    wire_record(stored, now, stored.key(), value, proof)
}

/// A record's wire form, copied into `buffer` so that many records share one allocation.
pub(super) fn to_wire(stored: RecordRef<'_>, buffer: &mut BytesMut, now: Now) -> WireRecord {
    let key = stored.key_bytes();
    let value = stored.value();
    let proof = stored.proof();

    let is_long = value.len() > COPIED_VALUE_LEN_MAX;
    let shared_len = if is_long { value.len() } else { 0 };
    buffer.reserve(stored.size() - shared_len);

    let key = ByteString::try_from(copy_into(buffer, key)).expect("keys are UTF-8");
    let value = if is_long {
        stored.value_bytes()
    } else {
        copy_into(buffer, value)
    };
    let proof = if proof.is_empty() {
        Bytes::new()
    } else {
        copy_into(buffer, proof)
    };

    wire_record(stored, now, key, value, proof)
}

#[inline]
fn wire_record<K, B>(
    stored: RecordRef<'_>,
    now: Now,
    key: K,
    value: B,
    proof: B,
) -> WireRecord<K, B> {
    let ttl_ms = match stored.lifetime() {
        Lifetime::Expires(deadline) | Lifetime::Tombstone(deadline) => {
            Some(millis(deadline.since(now.time)))
        }
        Lifetime::Permanent => None,
    };

    WireRecord {
        seq: stored.seq(),
        key,
        version: stored.version(),
        timestamp_ms: stored.timestamp_ms(),
        deleted: stored.is_deleted(),
        ttl_ms,
        value,
        proof,
    }
}

#[inline]
fn copy_into(buffer: &mut BytesMut, part: &[u8]) -> Bytes {
    buffer.extend_from_slice(part);
    buffer.split().freeze()
}
