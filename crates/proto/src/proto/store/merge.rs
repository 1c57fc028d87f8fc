//! Merges the records and dots of peers, within the limits that keep a peer from filling the store.

use std::time::Duration;

use super::ranges::Ranges;
use super::{
    BatchOutcome, CLOCK_SKEW_MAX, Delivery, ENTRIES_MAX, EPOCH_AHEAD_MAX_MS, EPOCHS_MAX, Effect,
    Incoming, Lifetime, ListenerInterest, PREFETCH_KEYS, RANGES_MAX, RecordHead, RecordRef,
    SEQ_MAX, Store, Vector, lamport,
};
use crate::proto::Now;
use crate::wire::{RecordBatch, WireRecord, limits};
use crate::{NodeId, types::state::StateType};

/// The fields that the records of one batch share, and the records accepted for the provider so
/// far.
pub(super) struct BatchMerge<'a> {
    state_type: &'a StateType,
    source: &'a NodeId,
    epoch: u64,
    is_signed: bool,
    interest: ListenerInterest,
    /// The maximum number of records of a delivery. Each fits in one call of the provider, so none
    /// needs to be split.
    delivery_len: usize,
    delivery: Option<Delivery>,
}

impl BatchMerge<'_> {
    fn deliver(&mut self, record: &Incoming<'_>, effects: &mut Vec<Effect>) {
        let delivery = self.delivery.get_or_insert_with(|| {
            let state_type = self.state_type.clone();
            Delivery::with_capacity(state_type, self.source.clone(), self.delivery_len)
        });
        delivery.push(record);

        if delivery.len() >= self.delivery_len {
            let full_delivery = self.delivery.take();
            effects.extend(full_delivery.map(Effect::Apply));
        }
    }

    /// Delivers the remaining records.
    pub(super) fn finish(self, effects: &mut Vec<Effect>) {
        effects.extend(self.delivery.map(Effect::Apply));
    }
}

/// Where a batch comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchOrigin {
    Peer,
    StateFile,
}

impl Store {
    /// Merges a batch. Each record is accepted, superseded, known or refused; a refused dot stays
    /// unknown.
    pub fn merge<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        batch: &RecordBatch<WireRecord<K, B>>,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> BatchOutcome {
        self.merge_from(BatchOrigin::Peer, batch, now, effects)
    }

    /// Merges a batch of the state file. Its dots stay out of the vector until `cover_stored_dots`.
    pub(crate) fn merge_restored(
        &mut self,
        batch: &RecordBatch<WireRecord<&str, &[u8]>>,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> BatchOutcome {
        let outcome = self.merge_from(BatchOrigin::StateFile, batch, now, effects);

        let state_type = StateType::from(&batch.state_type);
        let Some(table) = self.tables.get_mut(&state_type) else {
            return outcome;
        };
        table.set_restoring(false);

        // After a refusal the whole file is written again.
        let has_losers = outcome.accepted < batch.records.len() as u64;
        if has_losers && outcome.refused.is_empty() {
            for record in &batch.records {
                table.cancel_unless_stored(&batch.source, batch.epoch, record.seq);
            }
        }

        outcome
    }

    fn merge_from<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        origin: BatchOrigin,
        batch: &RecordBatch<WireRecord<K, B>>,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> BatchOutcome {
        let mut outcome = BatchOutcome::default();
        let state_type = StateType::from(&batch.state_type);
        if self.config.disabled.contains(&state_type) {
            return outcome;
        }

        if !self.is_within_limits(&state_type, &batch.source, batch.epoch, now) {
            outcome.refused = batch.records.iter().map(|record| record.seq).collect();
            return outcome;
        }

        // Only this node assigns its dots, and a record of a later epoch would hide all its current
        // writes.
        let is_own = self.is_own_current_epoch(&batch.source, batch.epoch);
        if is_own {
            self.restore_own_dots(&state_type);
        }

        let known_dots = self.ranges(&state_type, &batch.source, batch.epoch);
        let mut new_records = Vec::with_capacity(batch.records.len());
        for record in &batch.records {
            if known_dots.contains(record.seq) {
                outcome.known += 1;
            } else if is_own {
                // The record is accepted like any other once this node has raised its epoch.
                outcome.forged = true;
                outcome.refused.push(record.seq);
            } else if is_valid(record, now) {
                new_records.push(record);
            } else {
                outcome.refused.push(record.seq);
            }
        }

        match origin {
            BatchOrigin::Peer => {
                self.insert_batch_dots(&state_type, batch, &mut new_records, &mut outcome);
            }
            BatchOrigin::StateFile => self.ensure_table(&state_type).set_restoring(true),
        }
        outcome.new_dots = !new_records.is_empty();

        if batch.epoch > now.wall_ms {
            // The writer has started with a clock that was ahead.
            self.cluster_clock.observe(batch.epoch, now);
        }

        // The clock is updated once per batch, since an atomic update waits for all earlier writes
        // to memory.
        let max_version = new_records
            .iter()
            .map(|record| record.version)
            .max()
            .unwrap_or(0);
        self.clock.observe(max_version, now.wall_ms);
        let is_ahead_of_wall_clock = max_version > lamport::min_version(now.wall_ms);
        if is_ahead_of_wall_clock {
            outcome.written_ms = new_records.iter().map(|record| record.timestamp_ms).max();
        }

        let mut merge = self.begin_merge(&state_type, batch);
        // This node's records of the current epoch were refused above, so its remaining ones are
        // from an earlier run.
        let is_earlier_run = batch.source == self.config.local_id;
        for records in new_records.chunks(PREFETCH_KEYS) {
            let keys = records.iter().map(|record| record.key.as_ref());
            let hashes = self.ensure_table(&state_type).prefetch(keys, &batch.source);

            for (record, hash) in records.iter().zip(hashes) {
                if is_earlier_run {
                    let was_rewritten =
                        self.supersede_earlier_run(&state_type, record, now, effects);
                    if was_rewritten {
                        outcome.rewritten = true;
                        outcome.superseded += 1;
                        continue;
                    }
                }

                let was_accepted = self.accept(&mut merge, record, hash, now, effects);
                if was_accepted {
                    outcome.accepted += 1;
                } else {
                    outcome.superseded += 1;
                }
            }
        }
        merge.finish(effects);

        // Add the dots that the batch's records superseded before they were sent.
        let is_complete = outcome.refused.is_empty();
        if !is_own
            && is_complete
            && let Some(superseded) = Ranges::from_wire(&batch.carried)
        {
            let has_new_dots =
                self.insert_dots(&state_type, &batch.source, batch.epoch, &superseded);
            outcome.new_dots |= has_new_dots;
        }

        outcome
    }

    /// Merges records although their dots are known. Returns how many won.
    pub(crate) fn merge_known_dots<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        batch: &RecordBatch<WireRecord<K, B>>,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> u64 {
        let state_type = StateType::from(&batch.state_type);
        let is_own_per_node =
            state_type.is_per_node() && self.is_own_current_epoch(&batch.source, batch.epoch);
        if self.config.disabled.contains(&state_type) || is_own_per_node {
            return 0;
        }

        let mut merge = self.begin_merge(&state_type, batch);
        let mut accepted_count = 0;
        for record in &batch.records {
            let is_known = self.knows_dot(&state_type, &batch.source, batch.epoch, record.seq);
            if !is_known || !is_valid(record, now) {
                continue;
            }

            self.clock.observe(record.version, now.wall_ms);
            let table = self.ensure_table(&state_type);
            let hash = table.key_hash(record.key.as_ref(), &batch.source);
            let was_accepted = self.accept(&mut merge, record, hash, now, effects);
            if was_accepted {
                accepted_count += 1;
            }
        }

        merge.finish(effects);
        accepted_count
    }

    /// Whether the source is this node, in its current or a later epoch.
    pub(super) fn is_own_current_epoch(&self, source: &NodeId, epoch: u64) -> bool {
        *source == self.config.local_id && epoch >= self.config.epoch
    }

    pub(super) fn begin_merge<'a, R>(
        &self,
        state_type: &'a StateType,
        batch: &'a RecordBatch<R>,
    ) -> BatchMerge<'a> {
        let RecordBatch {
            source,
            epoch,
            records,
            ..
        } = batch;
        let delivery_len = records.len().min(self.config.max_batch_size);
        let is_signed = self.config.signed.covers(state_type.as_str());
        let interest = self.listeners.interest_in(state_type);

        BatchMerge {
            state_type,
            source,
            epoch: *epoch,
            is_signed,
            interest,
            delivery_len,
            delivery: None,
        }
    }

    /// Stores a record if it wins, given the hash of its key. Returns whether it did.
    #[inline]
    pub(super) fn accept<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        merge: &mut BatchMerge<'_>,
        record: &WireRecord<K, B>,
        hash: u32,
        now: Now,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let BatchMerge {
            state_type,
            source,
            epoch,
            is_signed,
            interest,
            ..
        } = *merge;
        let key = record.key.as_ref();

        let ttl = record.ttl_ms.map(Duration::from_millis);
        let lifetime = if record.deleted {
            match ttl {
                Some(ttl) => Lifetime::Tombstone(now.time + ttl.min(self.config.tombstone_ttl)),
                None => self.tombstone_lifetime(state_type, key, source, now),
            }
        } else {
            match ttl {
                Some(ttl) => Lifetime::Expires(now.time + ttl),
                None => Lifetime::Permanent,
            }
        };

        let mut incoming = Incoming {
            key,
            source,
            epoch,
            head: RecordHead {
                seq: record.seq,
                version: record.version,
                timestamp_ms: record.timestamp_ms,
                lifetime,
            },
            value: if record.deleted {
                &[]
            } else {
                record.value.as_ref()
            },
            proof: if is_signed {
                record.proof.as_ref()
            } else {
                &[]
            },
        };

        // An expired record does not come back because its writer republished it under a new dot.
        let expires_soon = match lifetime {
            Lifetime::Expires(expires_at) => expires_at.since(now.time) <= CLOCK_SKEW_MAX,
            Lifetime::Permanent | Lifetime::Tombstone(_) => false,
        };
        if expires_soon && let Some(tombstone) = self.tombstone_of_same_write(state_type, &incoming)
        {
            incoming.head.lifetime = tombstone.lifetime();
            incoming.value = &[];
        }

        let outcome = self.insert_record(state_type, hash, &incoming, interest, effects);
        let Some(outcome) = outcome else {
            return false;
        };

        if outcome.has_changed && interest.records {
            merge.deliver(&incoming, effects);
        }
        true
    }

    /// The tombstone that this write has left, if it has expired here already.
    fn tombstone_of_same_write(
        &self,
        state_type: &StateType,
        record: &Incoming<'_>,
    ) -> Option<RecordRef<'_>> {
        self.stored(state_type, record.key, record.source)
            .filter(|stored| stored.is_deleted() && stored.is_same_write(record))
    }

    /// Whether the type, source and epoch are within the limits.
    fn is_within_limits(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        now: Now,
    ) -> bool {
        let name = state_type.as_str();
        let has_valid_len = (1..=limits::TYPE_LEN_MAX).contains(&name.len());
        let is_valid_name = has_valid_len && !name.chars().any(char::is_control);
        if !is_valid_name || !is_plausible_epoch(epoch, now) {
            return false;
        }

        match self.tables.get(state_type) {
            None => self.has_capacity_for_type(state_type),
            Some(table) => table.has_entry(source, epoch) || table.entry_count() < ENTRIES_MAX,
        }
    }

    pub(crate) fn has_type(&self, state_type: &StateType) -> bool {
        self.tables.contains_key(state_type)
    }

    /// Whether any type has reached `ENTRIES_MAX`.
    pub(crate) fn is_at_entry_limit(&self) -> bool {
        self.tables
            .values()
            .any(|table| table.entry_count() >= ENTRIES_MAX)
    }

    /// Adds a vector entry despite `ENTRIES_MAX`.
    pub(crate) fn reserve_entry(&mut self, state_type: &StateType, source: &NodeId, epoch: u64) {
        if let Some(table) = self.tables.get_mut(state_type) {
            table.reserve_entry(source, epoch, ENTRIES_MAX, EPOCHS_MAX);
        }
    }

    /// Adds the dots of `new_records` to the vector, and refuses records that would exceed
    /// `RANGES_MAX`.
    fn insert_batch_dots<K, B>(
        &mut self,
        state_type: &StateType,
        batch: &RecordBatch<WireRecord<K, B>>,
        new_records: &mut Vec<&WireRecord<K, B>>,
        outcome: &mut BatchOutcome,
    ) {
        if new_records.is_empty() {
            return;
        }

        let table = self.ensure_table(state_type);
        table.insert_dots(&batch.source, batch.epoch, |inserter| {
            let max_ranges = RANGES_MAX + inserter.stored_count;
            new_records.retain(|record| {
                if inserter.contains(record.seq, record.seq) {
                    outcome.known += 1; // twice in one batch
                    return false;
                }

                let was_added = inserter.add(record.seq, record.seq, max_ranges);
                if !was_added {
                    outcome.refused.push(record.seq);
                }
                was_added
            });
        });
    }

    /// Adds dots to the vector, within `RANGES_MAX`. Returns whether any was new.
    fn insert_dots(
        &mut self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        dots: &Ranges,
    ) -> bool {
        let exceeds_seq_max = dots.max().is_some_and(|max| max > SEQ_MAX);
        if dots.is_empty() || exceeds_seq_max {
            return false;
        }

        let table = self.ensure_table(state_type);
        table.insert_dots(source, epoch, |inserter| {
            let max_ranges = RANGES_MAX + inserter.stored_count;
            let mut has_new = false;
            for (lo, hi) in dots.iter() {
                if !inserter.contains(lo, hi) {
                    let was_added = inserter.add(lo, hi, max_ranges);
                    has_new |= was_added;
                }
            }
            has_new
        })
    }

    /// Adds the dots that a peer's complete delta covers. If some name this node's current or a
    /// later epoch but were not written here, returns the greatest such epoch.
    pub(crate) fn cover(
        &mut self,
        state_type: &StateType,
        vector: &Vector,
        now: Now,
    ) -> Option<u64> {
        if self.config.disabled.contains(state_type) {
            return None;
        }

        let mut forged_epoch = None;
        for ((source, epoch), dots) in vector {
            if self.is_own_current_epoch(source, *epoch) {
                self.restore_own_dots(state_type);
                let was_written = self.has_written(state_type, *epoch, dots);
                if is_plausible_epoch(*epoch, now) && !was_written {
                    forged_epoch = forged_epoch.max(Some(*epoch));
                }
            } else if self.is_within_limits(state_type, source, *epoch, now) {
                self.insert_dots(state_type, source, *epoch, dots);
            }
        }

        forged_epoch
    }
}

/// Whether an epoch is not too far ahead of the wall clock.
fn is_plausible_epoch(epoch: u64, now: Now) -> bool {
    epoch <= now.wall_ms.saturating_add(EPOCH_AHEAD_MAX_MS)
}

/// Validates a record. Depends only on the record and a growing bound, so all nodes eventually
/// agree.
#[inline]
pub(super) fn is_valid<K: AsRef<str>, B: AsRef<[u8]>>(record: &WireRecord<K, B>, now: Now) -> bool {
    let has_valid_seq = (1..=SEQ_MAX).contains(&record.seq);
    if !has_valid_seq || record.version > lamport::bound(now.wall_ms) {
        return false;
    }

    let has_valid_key = (1..=limits::KEY_LEN_MAX).contains(&record.key.as_ref().len());
    if !has_valid_key || record.proof.as_ref().len() > limits::PROOF_LEN_MAX {
        return false;
    }

    record.deleted || limits::check_value(record.value.as_ref()).is_ok()
}
