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

    pub(in super::super) fn has_signer(&self, source: &NodeId, chain_hash: u64) -> bool {
        let mut entries = self.numbers.range((source.clone(), 0)..=(source.clone(), u64::MAX));
        entries.any(|(_, number)| self.entries[*number as usize].signers.contains_key(&chain_hash))
    }
}

/// The hash of the chain that made a proof.
pub(in super::super) fn signer_of(proof: &[u8]) -> Option<u64> {
    if proof.is_empty() {
        return None;
    }
    codec::decode(proof).ok().map(|proof: Proof| proof.chain_hash)
}
