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
        let Some(record) = self.record_in_slot(slot).map(RecordRef::to_record) else {
            return;
        };

        let signed_record = Incoming {
            proof,
            ..record.with_key(key)
        };
        self.rewrite(slot, &signed_record);
    }

    /// The chains that signed a source's records, each with the records' epoch.
    pub(in super::super) fn signers_of(&self, source: &NodeId) -> impl Iterator<Item = (u64, u64)> {
        self.entries_from(source, 0).flat_map(|entry| {
            let chain_hashes = entry.signers.keys();
            chain_hashes.map(|chain_hash| (entry.epoch, *chain_hash))
        })
    }

    /// The number of a source's records that this chain has not signed.
    pub(in super::super) fn count_not_signed_by(&self, source: &NodeId, chain_hash: u64) -> usize {
        self.entries_from(source, 0)
            .map(|entry| {
                let signed_count = entry.signers.get(&chain_hash).copied().unwrap_or(0);
                entry.dots.len() - signed_count as usize
            })
            .sum()
    }

    /// Each source with each chain that signed some of its records; a pair may repeat.
    pub(in super::super) fn signers(&self) -> impl Iterator<Item = (&NodeId, u64)> {
        self.entries.iter().flat_map(|entry| {
            let chain_hashes = entry.signers.keys();
            chain_hashes.map(|chain_hash| (&entry.source, *chain_hash))
        })
    }
}

/// The hash of the chain that made a proof; `None` if the proof is empty or unreadable.
#[inline]
pub(crate) fn signer_of(proof: &[u8]) -> Option<u64> {
    if proof.is_empty() {
        return None;
    }

    let proof: Proof = codec::decode(proof).ok()?;
    Some(proof.chain_hash)
}
