//! Restores the store from the slices of a log, newest first.
//!
//! In that order a cancelled record is never stored, so no reader or peer sees it for a moment, and
//! it takes no memory. The version vectors are restored last, since dots in no order would split
//! them into many ranges.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::NodeId;
use crate::proto::membership::table::{claims::is_future, stored_claim::chain_hash};
use crate::proto::records::{
    expiry_guesses::{SavedBatch, SliceAge},
    roles::schedule_early_review,
};
use crate::proto::store::{EntryState, signer_of};
use crate::proto::{EntryKey, Now, Protocol, Ranges, Vector};
use crate::types::state::StateType;
use crate::wire::{
    Chain, Covers, Dots, Malformed, ReadRecord, RecordBatch, Retired, SpentDates, codec, kind,
    packed,
};

const BAD_RANGES: Malformed = Malformed("ranges that do not ascend");

/// The state of a restore, between its slices.
#[derive(Default)]
pub struct Restoration {
    /// When the log's last slice was written, in Unix milliseconds.
    last_written_ms: u64,
    /// The chains that no record has needed yet.
    chains: BTreeMap<(NodeId, u64), Bytes>,
    replaced: BTreeMap<EntryKey, SeqBitmap>,
    removed_entries: BTreeSet<EntryKey>,
    vector: BTreeMap<EntryKey, EntryState>,
    retired: Option<Retired>,
    /// The records that are not stored, and whose dots must stay unknown.
    left_out: BTreeMap<EntryKey, Vec<u64>>,
    has_refused: bool,
    is_incomplete: bool,
}

/// A set of sequence numbers that, unlike `Ranges`, is quick to fill in any order.
#[derive(Default)]
struct SeqBitmap(BTreeMap<u64, [u64; SeqBitmap::BLOCK_WORDS]>);

impl SeqBitmap {
    const BLOCK_WORDS: usize = 8;

    /// The block of a number, its word there, and its bit.
    const fn place_of(seq: u64) -> (u64, usize, u64) {
        let word = seq / u64::BITS as u64;
        let [low_byte, ..] = word.to_le_bytes();

        let block = word / Self::BLOCK_WORDS as u64;
        let bit = 1 << (seq % u64::BITS as u64);
        (block, low_byte as usize % Self::BLOCK_WORDS, bit)
    }

    fn insert(&mut self, seq: u64) {
        let (block, word, bit) = Self::place_of(seq);
        self.0.entry(block).or_default()[word] |= bit;
    }

    fn contains(&self, seq: u64) -> bool {
        let (block, word, bit) = Self::place_of(seq);
        self.0
            .get(&block)
            .is_some_and(|words| words[word] & bit != 0)
    }
}

impl Restoration {
    /// Reads ahead. Call it with every slice, oldest first, before the first is restored.
    pub fn preview(&mut self, slice: &Bytes, written_ms: u64) {
        self.last_written_ms = written_ms;

        // A slice that cannot be decoded is reported when it is restored.
        for (kind, body) in codec::parts(slice).unwrap_or_default() {
            if kind == kind::CHAIN
                && let Ok(Chain { node_id, chain }) = codec::decode(&body)
            {
                self.chains.insert((node_id, chain_hash(&chain)), chain);
            }
        }
    }

    /// Notes that a slice is lost. The version vectors are then not restored, because the records
    /// of that slice would count as deleted.
    pub const fn mark_incomplete(&mut self) {
        self.is_incomplete = true;
    }

    fn drop_cancelled(&self, batch: &mut SavedBatch<'_>) {
        let entry_key = batch.entry_key();
        if self.removed_entries.contains(&entry_key) {
            batch.records.clear();
        } else if let Some(replaced) = self.replaced.get(&entry_key) {
            batch
                .records
                .retain(|record| !replaced.contains(record.seq));
        }
    }

    fn add_replaced(&mut self, dots: &Dots) -> Result<(), Malformed> {
        // A slice replaces no more records than it has room for.
        const REPLACED_MAX: u64 = 1 << 16;

        let seqs = Ranges::from_wire(&dots.ranges).filter(|seqs| seqs.count() <= REPLACED_MAX);
        let seqs = seqs.ok_or(BAD_RANGES)?;

        let replaced = self.replaced.entry(dots.entry_key()).or_default();
        for seq in seqs.iter().flat_map(|(lo, hi)| lo..=hi) {
            replaced.insert(seq);
        }
        Ok(())
    }

    fn add_vector(&mut self, covers: &Covers, spent_dates: &SpentDates) -> Result<(), Malformed> {
        for (index, (dots, floor)) in covers.vectors.iter().zip(&covers.floors).enumerate() {
            let entry_key = dots.entry_key();
            if self.removed_entries.contains(&entry_key) {
                continue;
            }

            let newest_state = || EntryState {
                spent_ms: spent_dates.wall_ms.get(index).copied().flatten(),
                ..EntryState::default()
            };
            let state = self.vector.entry(entry_key).or_insert_with(newest_state);

            let known = Ranges::from_wire(&dots.ranges).ok_or(BAD_RANGES)?;
            state.known.union(&known);
            state.floor = state.floor.max(*floor);
        }
        Ok(())
    }

    /// Keeps the newest date, and the newest times of retired entries. A slice omits those if they
    /// have not changed.
    fn add_retired(&mut self, older: Retired) {
        match &mut self.retired {
            None => self.retired = Some(older),
            Some(retired) if retired.types.is_empty() => retired.types = older.types,
            Some(_) => {}
        }
    }

    fn leave_out(&mut self, batch: &SavedBatch<'_>, seqs: Vec<u64>) {
        if !seqs.is_empty() {
            let left_out = self.left_out.entry(batch.entry_key()).or_default();
            left_out.extend(seqs);
        }
    }
}

impl Protocol {
    /// Advances the version clock to that of the previous run.
    pub fn restore_clock(&mut self, version: u64, now: Now) {
        self.store.observe_version(version, now);
    }

    /// Restores a slice. Call `finish_restore` after the last one.
    pub fn restore(
        &mut self,
        slice: &Bytes,
        age: SliceAge,
        restoration: &mut Restoration,
        now: Now,
    ) -> Result<(), Malformed> {
        self.begin_restore_step(restoration, now);
        self.store.set_restoring(true);

        let result = self.restore_parts(slice, age, restoration);
        if result.is_err() {
            restoration.mark_incomplete();
        }
        result
    }

    /// Restores the version vectors. Returns whether the store now reflects the whole log, which
    /// can then be continued.
    pub fn finish_restore(&mut self, mut restoration: Restoration, now: Now) -> bool {
        self.begin_restore_step(&restoration, now);

        if !restoration.is_incomplete {
            self.restore_vectors(&mut restoration);

            if let Some(retired) = &restoration.retired {
                self.restored.file.restore(&mut self.store, retired, now);
            }
        }

        self.store.cover_stored_dots(now);
        self.store.set_restoring(false);

        !restoration.is_incomplete && !restoration.has_refused
    }

    fn begin_restore_step(&mut self, restoration: &Restoration, now: Now) {
        self.enter(now);

        // Running exchanges rely on version vectors that this makes stale.
        self.sync.reset_all(&mut self.cx.io);
        let file = &mut self.restored.file;
        file.mark_restored(restoration.last_written_ms);
        self.sync_state.mark_changed(now.time);

        if self.cx.config.roles.is_on() {
            schedule_early_review(&mut self.cx); // the last review saw none of these records
        }
    }

    fn restore_parts(
        &mut self,
        slice: &Bytes,
        age: SliceAge,
        restoration: &mut Restoration,
    ) -> Result<(), Malformed> {
        let mut spent_dates = SpentDates::default();
        for (kind, body) in codec::parts(slice)? {
            match kind {
                kind::CHAIN => {}
                kind::RECORDS => {
                    let batch = decode_in_place(&body)?;
                    self.restore_records(batch, age, restoration);
                }
                kind::PACKED => {
                    let mut keys = String::new();
                    let batch = packed::decode_in_place(&body, &mut keys)?;
                    self.restore_records(batch, age, restoration);
                }
                kind::LAPSED => {
                    // Here `ttl_ms` is the wall time of the record's expiry, so it counts from
                    // zero.
                    let age = SliceAge::of_last(0);
                    let batch = decode_in_place(&body)?;
                    self.restore_records(batch, age, restoration);
                }
                kind::SPENT => spent_dates = codec::decode(&body)?,
                kind::COVERS => {
                    let covers = codec::decode(&body)?;
                    if self.cx.config.roles.trusts_coverage(&covers) {
                        restoration.add_vector(&covers, &spent_dates)?;
                    }
                }
                kind::REPLACED => restoration.add_replaced(&codec::decode(&body)?)?,
                kind::REMOVED_ENTRY => {
                    let entry: Dots = codec::decode(&body)?;
                    restoration.removed_entries.insert(entry.entry_key());
                }
                kind::RETIRED => restoration.add_retired(codec::decode(&body)?),
                _ if kind >= codec::OPTIONAL_FROM => {}
                _ => return Err(Malformed("a part that does not belong in a state file")),
            }
        }

        Ok(())
    }

    fn restore_records(
        &mut self,
        mut batch: SavedBatch<'_>,
        age: SliceAge,
        restoration: &mut Restoration,
    ) {
        restoration.drop_cancelled(&mut batch);
        if batch.records.is_empty() {
            return;
        }

        let Some(state_type) = self.store.replicated_type(&batch.state_type) else {
            restoration.has_refused = true;
            return;
        };

        let mut refused = self.drop_unsigned(&state_type, &mut batch);
        self.restore_chains(&batch, restoration);

        let guesses = &mut self.restored.guesses;
        let lapsed = guesses.deduct_downtime(&self.cx, &self.store, &mut batch, age);
        restoration.leave_out(&batch, lapsed);

        let mut effects = Vec::new();
        let outcome = self.store.merge_restored(&batch, self.cx.now, &mut effects);
        self.perform_effects(effects);

        refused.extend(outcome.refused);
        restoration.has_refused |= !refused.is_empty();
        restoration.leave_out(&batch, refused);
    }

    /// Drops the records from before the type required signatures, which peers would refuse, and
    /// returns their sequence numbers.
    ///
    /// Orders (records that roles guard) stay, so that an authorised node can sign them as its own.
    /// Local records stay too, since they are signed when sent.
    fn drop_unsigned(&self, state_type: &StateType, batch: &mut SavedBatch<'_>) -> Vec<u64> {
        let config = &self.cx.config;
        let name = state_type.as_str();
        let needs_proofs = config.requires_signatures(name) && !config.roles.enforces(name);
        if !needs_proofs || batch.source == config.node_id {
            return Vec::new();
        }

        let records = &mut batch.records;
        let unsigned = records.extract_if(.., |record| record.proof.is_empty());
        unsigned.map(|record| record.seq).collect()
    }

    /// Stores the chains that have signed a batch.
    fn restore_chains(&mut self, batch: &SavedBatch<'_>, restoration: &mut Restoration) {
        if restoration.chains.is_empty() {
            return;
        }

        for record in &batch.records {
            let Some(signer) = signer_of(record.proof) else {
                continue;
            };

            let key = (batch.source.clone(), signer);
            if let Some(chain) = restoration.chains.remove(&key)
                && self.crypto.has_issued(&batch.source, &chain)
            {
                let chains = &mut self.signatures.chains;
                chains.insert_verified(&self.store, &self.cx.members, &key, chain);
            }
        }
    }

    /// Restores the version vectors, without the dots of the records that were left out.
    fn restore_vectors(&mut self, restoration: &mut Restoration) {
        let now = self.cx.now;

        // The records of an epoch in the future may exist on no peer. If their type's vector were
        // restored, the records that they superseded would count as deleted.
        let skipped_types: BTreeSet<_> = restoration
            .left_out
            .keys()
            .filter(|(.., epoch)| is_future(*epoch, now.wall_ms))
            .map(|(state_type, ..)| state_type.clone())
            .collect();

        for (entry_key, state) in std::mem::take(&mut restoration.vector) {
            let mut left_out = restoration.left_out.remove(&entry_key).unwrap_or_default();
            let (state_type, source, epoch) = entry_key;
            if skipped_types.contains(&state_type) {
                continue;
            }

            left_out.sort_unstable();
            let known = state.known.minus(&left_out.into_iter().collect());
            let vector = Vector::from([((source.clone(), epoch), known)]);

            let store = &mut self.store;
            store.cover(&state_type, &vector, now);
            store.raise_floor(&state_type, &source, epoch, state.floor);
            if let Some(spent_ms) = state.spent_ms {
                store.raise_spent_time(&state_type, (&source, epoch), spent_ms, now);
            }
        }
    }
}

fn decode_in_place(body: &[u8]) -> Result<SavedBatch<'_>, Malformed> {
    let batch: RecordBatch<ReadRecord<'_>> = codec::decode(body)?;
    let records = batch.records.into_iter();
    let records =
        records.map(|record| record.with_parts(record.key, &**record.value, &**record.proof));

    Ok(RecordBatch {
        state_type: batch.state_type,
        source: batch.source,
        epoch: batch.epoch,
        records: records.collect(),
        carried: batch.carried,
    })
}
