//! Compares and replaces the signatures (proofs) stored with records. Does no cryptography.
//!
//! A *chain* is the certificate chain with which a proof was made, identified by its hash. A *dot*
//! identifies a write: its source, epoch and sequence number.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;

use super::local_writes::to_wire;
use super::table::{RecordRef, RecordTable, signer_of};
use super::{PAGE, Store, ranges::Ranges, slots::Lifetime};
use crate::proto::Now;
use crate::wire::{RecordBatch, WireRecord};
use crate::{NodeId, types::state::StateType};

/// How a received record compares with the one stored under its dot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordMatch {
    Different,
    /// Equal except for the proof; has the chain hash of the stored one.
    ExceptProof(u64),
    Identical,
}

/// A position among one source's records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SourceCursor {
    state_type: StateType,
    epoch: u64,
    seq: u64,
}

/// A page of one source's records that its current chain has not signed.
#[derive(Debug, Default)]
pub(crate) struct OutdatedPage {
    /// By type and epoch.
    pub(crate) dots: BTreeMap<(StateType, u64), Ranges>,
    /// The start of the next page.
    pub(crate) next: Option<SourceCursor>,
}

/// Whether both are the same write, even if one copy has expired.
fn is_same_write(stored: RecordRef<'_>, record: &WireRecord) -> bool {
    let has_same_value = || stored.value() == &record.value[..];
    let contents_agree = match stored.lifetime() {
        // Without a time to live, a deletion is a separate write with its own dot.
        Lifetime::Permanent => !record.deleted && has_same_value(),
        // The received copy may have expired already.
        Lifetime::Expires(_) => record.deleted || has_same_value(),
        // The stored copy may have expired already.
        Lifetime::Tombstone(_) => record.deleted || record.ttl_ms.is_some(),
    };
    if !contents_agree || stored.key() != &*record.key {
        return false;
    }

    stored.version() == record.version && stored.timestamp_ms() == record.timestamp_ms
}

impl Store {
    /// Compares a record with the one stored under its dot, ignoring the remaining time to live.
    pub(crate) fn compare_with_stored(
        &self,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &WireRecord,
    ) -> RecordMatch {
        let Some(stored) = self.stored_with_same_dot(state_type, batch, record) else {
            return RecordMatch::Different;
        };
        let is_same = stored.is_deleted() == record.deleted && is_same_write(stored, record);
        if !is_same {
            return RecordMatch::Different;
        }

        if stored.proof() == &record.proof[..] {
            return RecordMatch::Identical;
        }

        match signer_of(stored.proof()) {
            Some(signer) => RecordMatch::ExceptProof(signer),
            None => RecordMatch::Different,
        }
    }

    /// Whether a different write is stored under the record's dot.
    pub(crate) fn has_other_write_under_dot(
        &self,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &WireRecord,
    ) -> bool {
        let Some(table) = self.tables.get(state_type) else {
            return false;
        };

        let mut records_under_dot =
            table.records_in_range(&batch.source, batch.epoch, record.seq, record.seq);
        if records_under_dot.next().is_none() {
            return false;
        }

        let stored = self.stored_with_same_dot(state_type, batch, record);
        !stored.is_some_and(|stored| is_same_write(stored, record))
    }

    /// The stored record with the same key and dot.
    fn stored_with_same_dot(
        &self,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &WireRecord,
    ) -> Option<RecordRef<'_>> {
        let stored = self.stored(state_type, &record.key, &batch.source)?;
        (stored.dot() == (&batch.source, batch.epoch, record.seq)).then_some(stored)
    }

    pub(crate) fn set_proof(
        &mut self,
        state_type: &StateType,
        key: &str,
        dot: (&NodeId, u64, u64),
        proof: &[u8],
    ) {
        if let Some(table) = self.tables.get_mut(state_type) {
            table.set_proof(key, dot, proof);
        }
    }

    /// Whether any stored record was signed with this chain.
    pub(crate) fn has_signer(&self, source: &NodeId, chain_hash: u64) -> bool {
        self.tables
            .values()
            .flat_map(|table| table.signers_of(source))
            .any(|(_, signer)| signer == chain_hash)
    }

    /// Each source with each chain that signed some of its renewable records; a pair may repeat.
    pub(crate) fn signers(&self) -> impl Iterator<Item = (&NodeId, u64)> {
        self.renewable_tables()
            .flat_map(|(_, table)| table.signers())
    }

    /// The tables whose records are signed again after a certificate's renewal: all but those that
    /// roles guard, since an order is never signed again under the same dot.
    fn renewable_tables(&self) -> impl Iterator<Item = (&StateType, &RecordTable)> {
        self.tables
            .iter()
            .filter(|(state_type, _)| !self.roles.guards(state_type.as_str()))
    }

    /// Finds up to `max_records` records of a source that another chain signed, in one page from
    /// `cursor` on.
    pub(crate) fn find_outdated(
        &self,
        (source, chain_hash): (&NodeId, u64),
        cursor: Option<&SourceCursor>,
        max_records: u64,
    ) -> OutdatedPage {
        let mut entries = BTreeSet::new();
        for (state_type, table) in self.renewable_tables() {
            let other_signers = table
                .signers_of(source)
                .filter(|(_, signer)| *signer != chain_hash);
            entries.extend(other_signers.map(|(epoch, _)| (state_type, epoch)));
        }

        // Skip the entries of earlier pages. Entries are scanned by type, and then by epoch.
        if let Some(cursor) = cursor {
            entries.retain(|entry| *entry >= (&cursor.state_type, cursor.epoch));
        }

        let records = entries.into_iter().flat_map(|(state_type, epoch)| {
            let first_seq = first_seq_to_scan(cursor, state_type, epoch);
            let table = &self.tables[state_type];
            let records = table.records_in_range(source, epoch, first_seq, u64::MAX);
            records.map(move |stored| (state_type, stored))
        });

        let mut page = OutdatedPage::default();
        let mut outdated_count = 0;
        for (scanned_count, (state_type, stored)) in (0..).zip(records) {
            if scanned_count == PAGE || outdated_count == max_records {
                page.next = Some(SourceCursor {
                    state_type: state_type.clone(),
                    epoch: stored.epoch(),
                    seq: stored.seq(),
                });
                break;
            }

            if signer_of(stored.proof()).is_some_and(|signer| signer != chain_hash) {
                let entry = (state_type.clone(), stored.epoch());
                page.dots.entry(entry).or_default().insert(stored.seq());
                outdated_count += 1;
            }
        }

        page
    }

    /// The number of this node's records of a type that the chain has not signed.
    pub(crate) fn count_own_not_signed_by(&self, state_type: &StateType, chain_hash: u64) -> usize {
        self.tables.get(state_type).map_or(0, |table| {
            table.count_not_signed_by(&self.config.local_id, chain_hash)
        })
    }

    /// Copies up to `max_records` records that the chain must sign from the first `bytes_max` of
    /// the outbox, each as a batch.
    pub(crate) fn next_to_sign(
        &self,
        chain_hash: u64,
        bytes_max: usize,
        max_records: usize,
        now: Now,
    ) -> Vec<RecordBatch> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut buffer = BytesMut::new();

        for queued in self.outbox.iter() {
            if bytes >= bytes_max || batches.len() == max_records {
                break;
            }
            bytes += queued.size;

            let state_type = &queued.state_type;
            if !self.config.signed.covers(state_type.as_str()) {
                continue;
            }
            let Some(stored) = self.queued_record(queued) else {
                continue;
            };

            // A record that roles guard keeps its first signature.
            let needs_signature = match signer_of(stored.proof()) {
                Some(signer) => signer != chain_hash && !self.roles.guards(state_type.as_str()),
                None => true,
            };
            if needs_signature {
                let records = vec![to_wire(stored, &mut buffer, now)];
                let local_id = &self.config.local_id;
                let batch = RecordBatch::new(state_type, local_id, self.config.epoch, records);
                batches.push(batch);
            }
        }

        batches
    }

    /// Queues a page of this epoch's own records that the chain has not signed. Returns the start
    /// of the next page.
    pub(crate) fn resend_page(
        &mut self,
        state_type: &StateType,
        first_slot: u32,
        chain_hash: u64,
    ) -> Option<u32> {
        let table = self.tables.get(state_type)?;
        let proof_size = self.proof_size(state_type);
        let is_guarded = self.roles.guards(state_type.as_str());

        for (slot, stored) in table.records_from(first_slot) {
            if slot - first_slot >= PAGE {
                return Some(slot);
            }
            if !self.is_own_record(stored) {
                continue;
            }

            // A record that roles guard keeps its first signature.
            let needs_signature = match signer_of(stored.proof()) {
                Some(signer) => signer != chain_hash && !is_guarded,
                None => true,
            };
            if needs_signature {
                let size = stored.size() + proof_size;
                let is_new = false;
                let urgent = false;
                self.outbox
                    .push(state_type, slot, is_new, stored.seq(), size, urgent);
            }
        }

        None
    }

    /// Queues the record under a key, if it is this epoch's own.
    pub(crate) fn resend(&mut self, state_type: &StateType, key: &str) {
        let Some(table) = self.tables.get(state_type) else {
            return;
        };

        if let Some(slot) = table.find(key, &self.config.local_id)
            && let Some(stored) = table.record_in_slot(slot)
            && self.is_own_record(stored)
        {
            let size = stored.size() + self.proof_size(state_type);
            let is_new = false;
            let urgent = false;
            self.outbox
                .push(state_type, slot, is_new, stored.seq(), size, urgent);
        }
    }
}

/// The sequence number at which the scan of an entry begins: the cursor's, if it lies in the entry.
fn first_seq_to_scan(cursor: Option<&SourceCursor>, state_type: &StateType, epoch: u64) -> u64 {
    let Some(cursor) = cursor else {
        return 0;
    };

    let is_in_entry = (&cursor.state_type, cursor.epoch) == (state_type, epoch);
    if is_in_entry { cursor.seq } else { 0 }
}
