//! Lets the simulator's Byzantine member sign arbitrary claims and records with its valid key.

use crate::NodeId;
use crate::proto::{Now, Protocol};
use crate::wire::{ClaimBody, RecordBatch, SignedClaim};

impl Protocol {
    /// Signs any claim with this node's key.
    pub(in crate::proto) fn sign(&mut self, body: &ClaimBody, chain: &bytes::Bytes) -> SignedClaim {
        body.sign(&mut self.io, &self.config, &*self.crypto, chain)
    }

    /// Signs a claim and attaches this node's chain.
    pub(crate) fn forge_claim(&mut self, body: &ClaimBody) -> SignedClaim {
        let chain = self.crypto.chain();
        SignedClaim { chain: Some(chain.clone()), ..self.sign(body, &chain) }
    }

    /// Signs records as this node's, if their type requires it.
    pub(crate) fn forge_records(&mut self, batch: &mut RecordBatch, now: Now) {
        self.sign_batch(batch, now);
    }

    /// A member's claim, as this node would pass it on.
    pub(crate) fn claim_heard_of(&self, node: &NodeId) -> Option<SignedClaim> {
        self.members.claim_with_chain(node)
    }
}
