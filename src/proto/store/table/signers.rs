//! The proofs of a table's records, and the certificate chains that made them.

use super::{Incoming, RecordRef, RecordTable};
use crate::NodeId;
use crate::wire::{Proof, codec};

impl RecordTable {
    /// Replaces the proof of the record with this key and dot, if it is stored.
    pub(in super::super) fn set_proof(
        &mut self,
        key: &str,
        dot: (&NodeId, u64, u64),
        proof: &[u8],
    ) {
        let Some(slot) = self.find_dot(key, dot) else {
            return;
        };
        if let Some(record) = self.at_number(slot).map(RecordRef::to_record) {
            self.rewrite(
                slot,
                &Incoming {
                    proof,
                    ..record.under(key)
                },
            );
        }
    }

    /// The chains that signed a source's records, each with the records' epoch.
    pub(in super::super) fn signers_of(&self, source: &NodeId) -> impl Iterator<Item = (u64, u64)> {
        let entries = self.entries_from(source, 0);
        entries.flat_map(|entry| {
            entry
                .signers
                .keys()
                .map(|chain_hash| (entry.epoch, *chain_hash))
        })
    }

    /// The number of a source's records that this chain has not signed.
    pub(in super::super) fn not_signed_by(&self, source: &NodeId, chain_hash: u64) -> usize {
        let entries = self.entries_from(source, 0);
        entries
            .map(|entry| {
                entry.dots.len()
                    - entry
                        .signers
                        .get(&chain_hash)
                        .map_or(0, |count| *count as usize)
            })
            .sum()
    }

    /// Each source with each chain that signed some of its records; a pair may repeat.
    pub(in super::super) fn signers(&self) -> impl Iterator<Item = (&NodeId, u64)> {
        self.entries.iter().flat_map(|entry| {
            entry
                .signers
                .keys()
                .map(|chain_hash| (&entry.source, *chain_hash))
        })
    }
}

/// The hash of the chain that made a proof; `None` if the proof is empty or unreadable.
#[inline]
pub(crate) fn signer_of(proof: &[u8]) -> Option<u64> {
    if proof.is_empty() {
        return None;
    }
    codec::decode(proof)
        .ok()
        .map(|proof: Proof| proof.chain_hash)
}
