//! Views of a core's private state, for the tests of several crates.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    NodeId,
    proto::{Now, Protocol},
    types::state::StateType,
    wire::{Packet, kind},
};

impl Protocol {
    pub fn own_chain_hash(&self) -> u64 {
        self.cx.members.me().signed_claim.chain_hash
    }

    pub fn has_entry(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> bool {
        !self.store.ranges(state_type, source, epoch).is_empty()
    }

    /// All records of a type, as the answer to a pull.
    pub fn packet_of(&self, state_type: &StateType, now: Now) -> Bytes {
        let no_limit = usize::MAX;
        let (batches, _) = self
            .store
            .delta(state_type, &BTreeMap::new(), no_limit, now);

        let mut packet = Packet::new();
        for batch in batches {
            packet.push(kind::RECORDS, &batch);
        }
        packet.into_bytes()
    }

    /// Whether this chain of the writer signed a stored record.
    pub fn has_records_by(&self, writer: &NodeId, chain_hash: u64) -> bool {
        self.store.has_signer(writer, chain_hash)
    }
}
