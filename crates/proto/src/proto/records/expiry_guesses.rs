//! Corrects the times to live that a restart has guessed.
//!
//! Only the wall clock shows how long a node was down, and it is often wrong just after a boot. So
//! the restored records that expire are requested again from the first synced peer, and adopt its
//! remaining times. Until then they are recomputed whenever the wall clock is set.
//!
//! A record that seems to have expired is left out and its dot stays unknown, since a tombstone
//! would spread the guess to all nodes. It becomes a tombstone only if another write of its key
//! arrives, which may be the value that it has replaced.
//!
//! Only orders and the records that were left out are copied, so that a restart needs no more
//! memory than the run before it.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

use crate::proto::{Context, Effect, EntryKey, Now, Protocol, Store, Time, Vector, time::millis};
use crate::wire::{Proof, RecordBatch, WireRecord, codec};
use crate::{NodeId, types::state::StateType};

/// The maximum number of guesses per type; further records expire by the wall clock. Each may leave
/// a gap in a vector entry, which can have at most 32,768 gaps.
const GUESSES_PER_TYPE_MAX: usize = 32_000;
/// After this timeout a synced node keeps the guesses that no peer has corrected. NTP has set the
/// clock by then.
const CORRECTION_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct ExpiryGuesses {
    /// The guesses by sequence number.
    saved: BTreeMap<EntryKey, BTreeMap<u64, ExpiryGuess>>,
    /// The dots of the records that were left out, by type and by the hash of the key.
    left_out: BTreeMap<StateType, BTreeMap<u64, (NodeId, u64, u64)>>,
    counts: BTreeMap<StateType, usize>,
    copied_bytes: usize,
    restored_at: Time,
}

#[derive(Clone, Debug)]
struct ExpiryGuess {
    /// The wall time at which the record expires.
    expires_at_ms: u64,
    /// The encoded record, which is smaller than a `WireRecord` and shares no buffer.
    copy: Option<Arc<[u8]>>,
}

/// A batch of a state file. It borrows from its slice, since sharing that takes longer than
/// storing.
pub(in crate::proto) type SavedBatch<'a> = RecordBatch<WireRecord<&'a str, &'a [u8]>>;

/// The facts about the age of a slice of a state file.
#[derive(Clone, Copy, Debug)]
pub struct SliceAge {
    /// The wall time of the write.
    pub written_ms: u64,
    /// The time for which the node has run since. At least that has passed, whatever the clock
    /// says.
    pub uptime_since_ms: u64,
}

impl SliceAge {
    /// The age of a slice that its node has written last.
    pub const fn of_last(written_ms: u64) -> Self {
        Self {
            written_ms,
            uptime_since_ms: 0,
        }
    }
}

impl ExpiryGuesses {
    /// Deducts the downtime from the records of a state file. Removes those that seem to have
    /// expired, and returns their sequence numbers.
    pub(in crate::proto) fn deduct_downtime(
        &mut self,
        cx: &Context,
        store: &Store,
        batch: &mut SavedBatch<'_>,
        age: SliceAge,
    ) -> Vec<u64> {
        self.restored_at = cx.now.time;
        let wall_age_ms = cx.now.wall_ms.saturating_sub(age.written_ms);
        let elapsed_ms = wall_age_ms.max(age.uptime_since_ms);

        let entry_key = batch.entry_key();
        let (state_type, source, epoch) = &entry_key;
        let is_order = cx.is_order_type(state_type);

        let mut left_out_seqs = Vec::new();
        batch.records.retain_mut(|record| {
            let Some(ttl_ms) = record.ttl_ms else {
                return true;
            };
            record.ttl_ms = Some(ttl_ms.saturating_sub(elapsed_ms));
            if record.deleted {
                return true;
            }

            // A later slice has the same record, with a corrected time to live.
            let has_expired = ttl_ms <= elapsed_ms;
            if has_expired && store.stores_dot(state_type, (source, *epoch, record.seq)) {
                return false;
            }

            let is_guessed = self.counts.get(state_type) < Some(&GUESSES_PER_TYPE_MAX);
            if is_guessed {
                let guess = ExpiryGuess {
                    expires_at_ms: age.written_ms.saturating_add(ttl_ms),
                    copy: (is_order || has_expired).then(|| codec::encode(&copy_of(record)).into()),
                };
                self.add(&entry_key, record.seq, guess);
            }
            if !has_expired {
                return true;
            }

            if is_guessed && store.slot_of(state_type, record.key, source).is_none() {
                let keys = self.left_out.entry(state_type.clone()).or_default();
                let dot = (source.clone(), *epoch, record.seq);
                keys.insert(key_hash(state_type, record.key, source), dot);
                left_out_seqs.push(record.seq);
                return false;
            }

            turn_into_tombstone(record, store.min_tombstone_ttl(state_type));
            true
        });

        left_out_seqs
    }

    fn add(&mut self, entry_key: &EntryKey, seq: u64, guess: ExpiryGuess) {
        let (state_type, ..) = entry_key;
        *self.counts.entry(state_type.clone()).or_default() += 1;
        self.copied_bytes += guess.copy.as_ref().map_or(0, |copy| copy.len());

        let guesses = self.saved.entry(entry_key.clone()).or_default();
        guesses.entry(seq).or_insert(guess);
    }

    /// About the bytes that the records that were left out add to a snapshot.
    pub(in crate::proto) const fn copied_bytes(&self) -> usize {
        self.copied_bytes
    }

    pub(in crate::proto) fn forget(
        &mut self,
        state_type: &StateType,
        is_dropped: impl Fn(&NodeId, u64) -> bool,
    ) {
        self.saved.retain(|(saved_type, source, epoch), _| {
            let is_forgotten = saved_type == state_type && is_dropped(source, *epoch);
            !is_forgotten
        });
    }

    pub(in crate::proto) fn has_type(&self, state_type: &StateType) -> bool {
        self.saved
            .keys()
            .any(|(saved_type, ..)| saved_type == state_type)
    }

    /// The guessed dots of a type, by source and epoch.
    pub(in crate::proto) fn guessed_dots(&self, state_type: &StateType) -> Vector {
        self.saved
            .iter()
            .filter(|((saved_type, ..), _)| saved_type == state_type)
            .map(|(entry_key, records)| {
                let (_, source, epoch) = entry_key;
                let entry = (source.clone(), *epoch);
                let dots = records.keys().copied().collect();
                (entry, dots)
            })
            .collect()
    }

    /// Removes the records whose times to live are guessed, and their tombstones. A peer that
    /// differs may know better.
    pub(in crate::proto) fn remove_guessed_from(
        &self,
        state_type: &StateType,
        batch: &mut RecordBatch,
    ) {
        let entry_key = (state_type.clone(), batch.source.clone(), batch.epoch);
        let Some(saved) = self.saved.get(&entry_key) else {
            return;
        };

        let records = &mut batch.records;
        records.retain(|record| !saved.contains_key(&record.seq));
    }

    /// Forgets the guesses that a synced peer covers. It has sent their records, or no longer has
    /// them.
    pub(in crate::proto) fn forget_covered(&mut self, state_type: &StateType, covered: &Vector) {
        for ((saved_type, source, epoch), records) in &mut self.saved {
            if saved_type == state_type
                && let Some(dots) = covered.get(&(source.clone(), *epoch))
            {
                records.retain(|seq, _| !dots.contains(*seq));
            }
        }

        self.saved.retain(|_, records| !records.is_empty());
    }

    /// The next records after the dot `cursor` that were left out, with their wall times of expiry
    /// as `ttl_ms`; `None` after the last. A state file keeps them: the node may restart again
    /// before its clock is set.
    pub(in crate::proto) fn omitted_records(
        &self,
        store: &Store,
        cursor: &mut Option<(EntryKey, u64)>,
        bytes_max: usize,
    ) -> Option<RecordBatch> {
        let (entry_key, guesses) = self.saved.iter().find_map(|(entry_key, guesses)| {
            let start = match &*cursor {
                Some((last_key, _)) if entry_key < last_key => return None,
                Some((last_key, seq)) if entry_key == last_key => Bound::Excluded(*seq),
                _ => Bound::Unbounded,
            };
            let remaining = guesses.range((start, Bound::Unbounded));
            remaining.clone().next().map(|_| (entry_key, remaining))
        })?;

        let (state_type, source, epoch) = entry_key;
        let mut records = Vec::new();
        let mut bytes = 0;
        for (seq, guess) in guesses {
            *cursor = Some((entry_key.clone(), *seq));
            if store.knows_dot(state_type, source, *epoch, *seq) {
                continue;
            }

            let ttl_ms = Some(guess.expires_at_ms);
            records.extend(
                guess
                    .decode_copy()
                    .map(|copy| WireRecord { ttl_ms, ..copy }),
            );

            bytes += guess.copy.as_ref().map_or(0, |copy| copy.len());
            if bytes >= bytes_max {
                break;
            }
        }

        Some(batch_of(entry_key, records))
    }

    /// Gives stored records their corrected times to live, and forgets an entry that has no guess
    /// left.
    fn apply_corrected_ttls(
        &mut self,
        store: &mut Store,
        entry_key: &EntryKey,
        records: Vec<WireRecord>,
        now: Now,
    ) -> Vec<Effect> {
        if self.saved.get(entry_key).is_some_and(BTreeMap::is_empty) {
            self.saved.remove(entry_key);
        }

        let mut effects = Vec::new();
        store.update_expiries(&batch_of(entry_key, records), now, &mut effects);
        effects
    }
}

impl ExpiryGuess {
    fn decode_copy(&self) -> Option<WireRecord> {
        codec::decode(self.copy.as_deref()?).ok()
    }

    /// The record with its value, from the copy or else from the store.
    fn record(
        &self,
        store: &Store,
        entry_key: &EntryKey,
        seq: u64,
        now: Now,
    ) -> Option<WireRecord> {
        if self.copy.is_some() {
            return self.decode_copy();
        }

        let (state_type, source, epoch) = entry_key;
        let seqs = [seq].into_iter().collect();
        let (batch, _) = store.records_at(state_type, source, *epoch, &seqs, usize::MAX, now);
        batch?.records.pop().filter(|record| !record.deleted)
    }
}

impl Protocol {
    /// Adopts the remaining times from a slice of a synced peer's delta.
    pub(in crate::proto) fn correct_guesses<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        entry_key: &EntryKey,
        received: &[WireRecord<K, B>],
    ) {
        let Some(saved) = self.restored.guesses.saved.get_mut(entry_key) else {
            return;
        };

        // Signatures are verified only for unknown dots, so a peer's copy counts only without them.
        let (state_type, ..) = entry_key;
        let accepts_copies = !self.cx.config.signs(state_type.as_str());

        let mut corrected = Vec::new();
        for remote in received {
            // A record that the peer has deleted has no time left.
            let ttl_ms = if remote.deleted {
                Some(0)
            } else {
                remote.ttl_ms
            };
            let Some(ttl_ms) = ttl_ms else {
                continue;
            };

            let Some(guess) = saved.remove(&remote.seq) else {
                continue;
            };

            let local = guess.record(&self.store, entry_key, remote.seq, self.cx.now);
            let record = local.or_else(|| accepts_copies.then(|| copy_of(remote)));
            corrected.extend(record.map(|record| with_ttl(record, ttl_ms, self.cx.now)));
        }

        let guesses = &mut self.restored.guesses;
        let effects =
            guesses.apply_corrected_ttls(&mut self.store, entry_key, corrected, self.cx.now);
        self.perform_effects(effects);
    }

    /// Guesses again, because the wall clock has been set.
    pub fn handle_clock_step(&mut self, now: Now) {
        self.enter(now);

        for (entry_key, saved) in self.restored.guesses.saved.clone() {
            for (seq, guess) in saved {
                let Some(mut record) = guess.record(&self.store, &entry_key, seq, now) else {
                    continue;
                };

                let ttl_ms = guess.expires_at_ms.saturating_sub(now.wall_ms);
                record.ttl_ms = Some(ttl_ms);
                self.apply_new_guess(&entry_key, record);
            }
        }
    }

    /// Stores a record that was left out and has time left, or corrects one that was stored.
    fn apply_new_guess(&mut self, entry_key: &EntryKey, record: WireRecord) {
        let now = self.cx.now;
        if record.ttl_ms != Some(0) {
            let effects = self.merge_saved_records(entry_key, vec![record.clone()], now);
            self.perform_effects(effects);
        }

        let guesses = &mut self.restored.guesses;
        let effects = guesses.apply_corrected_ttls(&mut self.store, entry_key, vec![record], now);
        self.perform_effects(effects);
    }

    /// Turns a record that was left out into a tombstone before another write of its key arrives.
    /// That write may be the one that the record has replaced.
    pub(in crate::proto) fn settle_contested_guesses<K: AsRef<str>, B>(
        &mut self,
        batch: &RecordBatch<WireRecord<K, B>>,
    ) {
        if self.restored.guesses.left_out.is_empty() {
            return;
        }

        let state_type = StateType::from(&batch.state_type);
        for record in &batch.records {
            let left_out = self.restored.guesses.left_out.get_mut(&state_type);
            let hash = || key_hash(&state_type, record.key.as_ref(), &batch.source);
            let dot = left_out.and_then(|keys| keys.remove(&hash()));
            let Some((source, epoch, seq)) = dot else {
                continue;
            };

            let is_same_write = (&source, epoch, seq) == (&batch.source, batch.epoch, record.seq);
            if is_same_write {
                continue;
            }

            let entry_key = (state_type.clone(), source, epoch);
            let guesses = self.restored.guesses.saved.get(&entry_key);
            let guess = guesses.and_then(|guesses| guesses.get(&seq)).cloned();
            self.store_tombstones(&entry_key, guess);
        }
    }

    /// Makes old guesses final: the records that were left out become tombstones.
    pub(in crate::proto) fn sweep_guesses(&mut self) {
        let age = self.cx.now.time.since(self.restored.guesses.restored_at);
        if !self.sync_state.is_synced() || age < CORRECTION_TIMEOUT {
            return;
        }

        let guesses = std::mem::take(&mut self.restored.guesses);
        for (entry_key, saved) in guesses.saved {
            self.store_tombstones(&entry_key, saved.into_values());
        }
    }

    /// Stores the records that were left out as tombstones, so that no reader sees them even
    /// briefly.
    fn store_tombstones(
        &mut self,
        entry_key: &EntryKey,
        guesses: impl IntoIterator<Item = ExpiryGuess>,
    ) {
        let mut tombstones = Vec::new();
        for mut record in guesses.into_iter().filter_map(|guess| guess.decode_copy()) {
            turn_into_tombstone(&mut record, CORRECTION_TIMEOUT);
            tombstones.push(record);
        }

        let effects = self.merge_saved_records(entry_key, tombstones, self.cx.now);
        self.perform_effects(effects);
    }

    /// Stores the saved records whose dots are unknown.
    fn merge_saved_records(
        &mut self,
        entry_key: &EntryKey,
        records: Vec<WireRecord>,
        now: Now,
    ) -> Vec<Effect> {
        let batch = batch_of(entry_key, records);
        let mut effects = Vec::new();
        let outcome = self.store.merge(&batch, now, &mut effects);
        if outcome.new_dots {
            self.sync_state.mark_changed(now.time);
        }

        effects
    }
}

/// In a per-node type, the source is part of the key.
fn key_hash(state_type: &StateType, key: &str, source: &NodeId) -> u64 {
    let owner = if state_type.is_per_node() {
        source.as_str()
    } else {
        ""
    };
    let owner_hash = SipHasher13::new().hash(owner.as_bytes());
    SipHasher13::new_with_keys(owner_hash, 0).hash(key.as_bytes())
}

fn copy_of<K: AsRef<str>, B: AsRef<[u8]>>(record: &WireRecord<K, B>) -> WireRecord {
    let key = record.key.as_ref().into();
    let value = Bytes::copy_from_slice(record.value.as_ref());
    let proof = Bytes::copy_from_slice(record.proof.as_ref());
    record.with_parts(key, value, proof)
}

/// The proof stays, since it attests the expiry.
fn turn_into_tombstone<K, B: Default>(record: &mut WireRecord<K, B>, ttl: Duration) {
    record.deleted = true;
    record.ttl_ms = Some(millis(ttl));
    record.value = B::default();
}

fn batch_of((state_type, source, epoch): &EntryKey, records: Vec<WireRecord>) -> RecordBatch {
    RecordBatch::new(state_type, source, *epoch, records)
}

/// Sets a time to live that a peer has sent. A signed record keeps the limits of its lease, the
/// expiry time that its signature covers.
fn with_ttl(record: WireRecord, mut ttl_ms: u64, now: Now) -> WireRecord {
    let proof = codec::decode::<Proof>(&record.proof).ok();
    if let Some(lease) = proof.and_then(|proof| proof.lease) {
        // The peer can neither exceed the signed lifetime, nor end the record before its signed
        // expiry.
        let full_ttl_ms = lease.ends_ms.saturating_sub(record.timestamp_ms);
        let remaining_ms = lease.ends_ms.saturating_sub(now.wall_ms);
        ttl_ms = ttl_ms.min(full_ttl_ms).max(remaining_ms);
    }

    WireRecord {
        ttl_ms: Some(ttl_ms),
        ..record
    }
}
