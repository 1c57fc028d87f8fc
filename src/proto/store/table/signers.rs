//! The proofs of a table's records, and the certificate chains that made them.

use super::RecordTable;
use crate::{
    NodeId,
    wire::{codec, message::Proof},
};

impl RecordTable {
    /// Replaces the proof of the record with this key and dot, if it is stored.
    pub(in super::super) fn set_proof(&mut self, key: &str, dot: (&NodeId, u64, u64), proof: &[u8]) {
        if let Some(number) = self.find(key, dot.0)
            && self
                .at_number(Some(number))
                .is_some_and(|held| (held.source(), held.epoch(), held.seq()) == dot)
        {
            self.unindex(number);
            self.slots.set_proof(number, proof);
            self.index(number);
        }
    }

    /// The chains that signed a source's records, each with the records' epoch.
    pub(in super::super) fn signers_of(&self, source: &NodeId) -> impl Iterator<Item = (u64, u64)> {
        let entries = self.numbers.range((source.clone(), 0)..=(source.clone(), u64::MAX));
        let entries = entries.map(|(_, number)| &self.entries[*number as usize]);
        entries.flat_map(|entry| entry.signers.keys().map(|chain_hash| (entry.epoch, *chain_hash)))
    }

    /// Each source with each chain that signed some of its records; a pair may repeat.
    pub(in super::super) fn signers(&self) -> impl Iterator<Item = (&NodeId, u64)> {
        self.entries
            .iter()
            .flat_map(|entry| entry.signers.keys().map(|chain_hash| (&entry.source, *chain_hash)))
    }
}

/// The hash of the chain that made a proof.
pub(in super::super) fn signer_of(proof: &[u8]) -> Option<u64> {
    if proof.is_empty() {
        return None;
    }
    codec::decode(proof).ok().map(|proof: Proof| proof.chain_hash)
}
