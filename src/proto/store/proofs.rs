//! Compares and replaces the signatures (proofs) stored with records. Does no cryptography.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;

use super::local_writes::to_wire;
use super::table::{RecordRef, RecordTable, signer_of};
use super::{PAGE, Store, ranges::Ranges, slots::Fate};
use crate::proto::Now;
use crate::wire::{RecordBatch, WireRecord};
use crate::{NodeId, StateType};

/// How a received record compares with the one stored under its dot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Alike {
    No,
    /// Equal except for the proof; has the chain hash of the stored one.
    ButProof(u64),
    Wholly,
}

/// A place among one source's records: type, epoch and sequence number.
pub(crate) type SourceCursor = (StateType, u64, u64);

/// A page of one source's records that its current chain has not signed.
#[derive(Debug, Default)]
pub(crate) struct Outdated {
    /// By type and epoch.
    pub(crate) dots: BTreeMap<(StateType, u64), Ranges>,
    /// The start of the next page.
    pub(crate) next: Option<SourceCursor>,
}

/// Whether both are the same write, even if one copy has expired.
fn is_same_write(held: RecordRef<'_>, record: &WireRecord) -> bool {
    let contents_agree = match (held.fate(), record.deleted) {
        (Fate::Ends(_), true) => true,
        (Fate::Ended(_), deleted) => deleted || record.ttl_ms.is_some(),
        // Without a time to live, a deletion is a separate write with its own dot.
        (Fate::Stays, true) => false,
        (Fate::Stays | Fate::Ends(_), false) => held.value() == &record.value[..],
    };
    contents_agree
        && held.key() == &*record.key
        && held.version() == record.version
        && held.timestamp_ms() == record.timestamp_ms
}

impl Store {
    /// Compares a record with the one stored under its dot, ignoring the remaining time to live.
    pub(crate) fn alike(&self, of: &StateType, batch: &RecordBatch, record: &WireRecord) -> Alike {
        let Some(held) = self.under(of, batch, record) else {
            return Alike::No;
        };
        let same = held.is_deleted() == record.deleted && is_same_write(held, record);
        match (
            same,
            held.proof() == &record.proof[..],
            signer_of(held.proof()),
        ) {
            (true, true, _) => Alike::Wholly,
            (true, false, Some(signer)) => Alike::ButProof(signer),
            _ => Alike::No,
        }
    }

    /// Whether a different write is stored under the record's dot.
    pub(crate) fn is_doubled_by(
        &self,
        of: &StateType,
        batch: &RecordBatch,
        record: &WireRecord,
    ) -> bool {
        let Some(table) = self.tables.get(of) else {
            return false;
        };
        let is_held = table
            .at(&batch.source, batch.epoch, record.seq, record.seq)
            .next()
            .is_some();
        is_held
            && !self
                .under(of, batch, record)
                .is_some_and(|held| is_same_write(held, record))
    }

    /// The stored record with the same key and dot.
    fn under(
        &self,
        of: &StateType,
        batch: &RecordBatch,
        record: &WireRecord,
    ) -> Option<RecordRef<'_>> {
        let held = self.stored(of, &record.key, &batch.source)?;
        (held.dot() == (&batch.source, batch.epoch, record.seq)).then_some(held)
    }

    pub(crate) fn set_proof(
        &mut self,
        of: &StateType,
        key: &str,
        dot: (&NodeId, u64, u64),
        proof: &[u8],
    ) {
        if let Some(table) = self.tables.get_mut(of) {
            table.set_proof(key, dot, proof);
        }
    }

    /// Whether any stored record was signed with this chain.
    pub(crate) fn has_signer(&self, source: &NodeId, chain_hash: u64) -> bool {
        self.tables
            .values()
            .flat_map(|table| table.signers_of(source))
            .any(|(_, by)| by == chain_hash)
    }

    /// Each source with each chain that signed some of its renewable records; a pair may repeat.
    pub(crate) fn signers(&self) -> impl Iterator<Item = (&NodeId, u64)> {
        self.renewable().flat_map(|(_, table)| table.signers())
    }

    /// The tables whose records are signed again after a renewal.
    fn renewable(&self) -> impl Iterator<Item = (&StateType, &RecordTable)> {
        self.tables
            .iter()
            .filter(|(of, _)| !self.roles.guards(of.as_str()))
    }

    /// Finds up to `most` records of a source that another chain signed, in one page from `first`
    /// on.
    pub(crate) fn outdated(
        &self,
        (source, chain_hash): (&NodeId, u64),
        first: Option<&SourceCursor>,
        most: u64,
    ) -> Outdated {
        let mut entries = BTreeSet::new();
        for (of, table) in self.renewable() {
            let others = table.signers_of(source).filter(|(_, by)| *by != chain_hash);
            entries.extend(others.map(|(epoch, _)| (of, epoch)));
        }
        entries.retain(|entry| first.is_none_or(|(of, epoch, _)| *entry >= (of, *epoch)));
        let records = entries.into_iter().flat_map(|(of, epoch)| {
            let lo = first
                .filter(|first| (&first.0, first.1) == (of, epoch))
                .map_or(0, |first| first.2);
            self.tables[of]
                .at(source, epoch, lo, u64::MAX)
                .map(move |held| (of, held))
        });
        let mut page = Outdated::default();
        let mut found = 0;
        for (looked, (of, held)) in (0..).zip(records) {
            if looked == PAGE || found == most {
                page.next = Some((of.clone(), held.epoch(), held.seq()));
                break;
            }
            if signer_of(held.proof()).is_some_and(|by| by != chain_hash) {
                page.dots
                    .entry((of.clone(), held.epoch()))
                    .or_default()
                    .insert(held.seq());
                found += 1;
            }
        }
        page
    }

    /// The number of this node's records of a type that the chain has not signed.
    pub(crate) fn own_not_signed_by(&self, of: &StateType, chain_hash: u64) -> usize {
        self.tables
            .get(of)
            .map_or(0, |table| table.not_signed_by(&self.config.me, chain_hash))
    }

    /// Copies up to `most` records that the chain must sign from the first `bytes_max` of the
    /// outbox, each as a batch.
    pub(crate) fn next_to_sign(
        &self,
        chain_hash: u64,
        bytes_max: usize,
        most: usize,
        now: Now,
    ) -> Vec<RecordBatch> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut room = BytesMut::new();
        for dirty in self.outbox.iter() {
            if bytes >= bytes_max || batches.len() == most {
                break;
            }
            bytes += dirty.size;
            let of = &dirty.state_type;
            if self.config.signed.covers(of.as_str())
                && let Some(held) = self
                    .tables
                    .get(of)
                    .and_then(|table| table.at_number(dirty.place))
                && held.dot() == (&self.config.me, self.config.epoch, dirty.seq)
                && signer_of(held.proof())
                    .is_none_or(|by| by != chain_hash && !self.roles.guards(of.as_str()))
            {
                let records = vec![to_wire(held, &mut room, now)];
                batches.push(RecordBatch::new(
                    of,
                    &self.config.me,
                    self.config.epoch,
                    records,
                ));
            }
        }
        batches
    }

    /// Queues a page of this epoch's own records that the chain has not signed. Returns the start
    /// of the next page.
    pub(crate) fn resend_page(
        &mut self,
        of: &StateType,
        first: u32,
        chain_hash: u64,
    ) -> Option<u32> {
        let table = self.tables.get(of)?;
        let room = self.proof_room(of);
        let is_guarded = self.roles.guards(of.as_str());
        for (number, held) in table.from(first) {
            if number - first >= PAGE {
                return Some(number);
            }
            let own = (held.source(), held.epoch()) == (&self.config.me, self.config.epoch);
            if own && signer_of(held.proof()).is_none_or(|by| by != chain_hash && !is_guarded) {
                self.outbox
                    .push(of, (number, false), held.seq(), held.size() + room, false);
            }
        }
        None
    }

    /// Queues the record under a key, if it is this epoch's own.
    pub(crate) fn resend(&mut self, of: &StateType, key: &str) {
        let Some(table) = self.tables.get(of) else {
            return;
        };
        if let Some(number) = table.find(key, &self.config.me)
            && let Some(held) = table.at_number(number)
            && (held.source(), held.epoch()) == (&self.config.me, self.config.epoch)
        {
            self.outbox.push(
                of,
                (number, false),
                held.seq(),
                held.size() + self.proof_room(of),
                false,
            );
        }
    }
}
