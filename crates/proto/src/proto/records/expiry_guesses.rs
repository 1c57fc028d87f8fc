//! Corrects the times to live that a restart has guessed.
//!
//! Only the wall clock shows how long a node was down, and it is often wrong just after a boot. So
//! the restored records that expire are requested again from the first synced peer, and adopt its
//! remaining times. Until then they are recomputed whenever the wall clock is set. A record that
//! seems to have expired is left out and its dot stays unknown, since a tombstone would spread the
//! guess to all nodes.

use std::{collections::BTreeMap, time::Duration};

use crate::proto::{Effect, EntryKey, Now, Protocol, Store, Time, Vector, time::millis};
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
    /// The saved records by sequence number. Their `ttl_ms` is the wall time at which they expire.
    saved: BTreeMap<EntryKey, BTreeMap<u64, WireRecord>>,
    counts: BTreeMap<StateType, usize>,
    restored_at: Time,
}

impl ExpiryGuesses {
    /// Deducts the downtime from the records of a state file. Removes those that seem to have
    /// expired, and returns their sequence numbers.
    pub(in crate::proto) fn deduct_downtime(
        &mut self,
        state_type: &StateType,
        batch: &mut RecordBatch,
        written_ms: u64,
        now: Now,
    ) -> Vec<u64> {
        self.restored_at = now.time;
        let downtime_ms = now.wall_ms.saturating_sub(written_ms);

        let mut expired_seqs = Vec::new();
        let entry_key = (state_type.clone(), batch.source.clone(), batch.epoch);
        let guess_count = self.counts.entry(state_type.clone()).or_default();

        let mut retained = Vec::with_capacity(batch.records.len());
        for mut record in std::mem::take(&mut batch.records) {
            let Some(ttl_ms) = record.ttl_ms else {
                retained.push(record);
                continue;
            };

            let is_guessed = !record.deleted && *guess_count < GUESSES_PER_TYPE_MAX;
            if is_guessed {
                *guess_count += 1;
                let saved = WireRecord {
                    ttl_ms: Some(written_ms.saturating_add(ttl_ms)),
                    ..record.clone()
                };
                let entry = self.saved.entry(entry_key.clone()).or_default();
                entry.insert(record.seq, saved);

                if ttl_ms <= downtime_ms {
                    expired_seqs.push(record.seq);
                    continue;
                }
            }

            record.ttl_ms = Some(ttl_ms.saturating_sub(downtime_ms));
            retained.push(record);
        }

        batch.records = retained;
        expired_seqs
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

    /// Removes the records whose times to live are guessed. A peer that no longer stores one may
    /// have seen it expire.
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
        records.retain(|record| record.deleted || !saved.contains_key(&record.seq));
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

    /// The records that were left out. A state file keeps them: the node may restart again before
    /// its clock is set.
    pub(in crate::proto) fn omitted_records(
        &self,
        store: &Store,
    ) -> impl Iterator<Item = RecordBatch> {
        self.saved
            .iter()
            .map(|(entry_key, saved)| {
                let (state_type, source, epoch) = entry_key;
                let omitted = saved
                    .values()
                    .filter(|record| !store.knows_dot(state_type, source, *epoch, record.seq));
                batch_of(entry_key, omitted.cloned().collect())
            })
            .filter(|batch| !batch.records.is_empty())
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

impl Protocol {
    /// Adopts the remaining times from a slice of a synced peer's delta.
    pub(in crate::proto) fn correct_guesses<K, B>(
        &mut self,
        entry_key: &EntryKey,
        received: &[WireRecord<K, B>],
    ) {
        let Some(saved) = self.restored.guesses.saved.get_mut(entry_key) else {
            return;
        };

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

            if let Some(local) = saved.remove(&remote.seq) {
                corrected.push(with_ttl(local, ttl_ms, self.cx.now));
            }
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
            let unexpired: Vec<_> = saved
                .into_values()
                .filter_map(|record| with_remaining_ttl(record, now))
                .collect();

            // Store the records that were left out, then correct those that were stored.
            let effects = self.merge_saved_records(&entry_key, unexpired.clone(), now);
            self.perform_effects(effects);

            let guesses = &mut self.restored.guesses;
            let effects = guesses.apply_corrected_ttls(&mut self.store, &entry_key, unexpired, now);
            self.perform_effects(effects);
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
            // The records become tombstones, so that no reader sees them even briefly.
            let tombstones = saved.into_values().map(into_tombstone).collect();
            let effects = self.merge_saved_records(&entry_key, tombstones, self.cx.now);
            self.perform_effects(effects);
        }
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

/// Turns a saved record's time of expiry into a time to live; `None` if it has expired.
fn with_remaining_ttl(saved: WireRecord, now: Now) -> Option<WireRecord> {
    let expires_at_ms = saved.ttl_ms?;
    let ttl_ms = expires_at_ms.checked_sub(now.wall_ms)?;
    Some(WireRecord {
        ttl_ms: Some(ttl_ms),
        ..saved
    })
}

fn into_tombstone(saved: WireRecord) -> WireRecord {
    WireRecord {
        deleted: true,
        ttl_ms: Some(millis(CORRECTION_TIMEOUT)),
        ..saved
    }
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
