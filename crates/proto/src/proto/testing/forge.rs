//! Lets the simulator's Byzantine member sign arbitrary claims and records with its valid key.

use crate::proto::{Now, Protocol, Vector};
use crate::wire::{ClaimBody, RecordBatch, SignedClaim};
use crate::{NodeId, types::state::StateType};

impl Protocol {
    /// Signs any claim with this node's key.
    pub(in crate::proto) fn sign(&mut self, body: &ClaimBody, chain: &bytes::Bytes) -> SignedClaim {
        body.sign(&mut self.cx, &*self.crypto, chain)
    }

    /// Signs a claim and attaches this node's chain.
    pub fn forge_claim(&mut self, body: &ClaimBody) -> SignedClaim {
        let chain = self.crypto.chain();
        SignedClaim {
            chain: Some(chain.clone()),
            ..self.sign(body, &chain)
        }
    }

    /// Signs records as this node's, if their type requires it.
    pub fn forge_records(&mut self, batch: &mut RecordBatch, now: Now) {
        self.cx.now = now;
        self.sign_batch(batch);
    }

    /// Stores records without verifying their signatures.
    pub fn store_unchecked(&mut self, batch: &RecordBatch, now: Now) {
        let mut effects = Vec::new();
        self.store.merge(batch, now, &mut effects);
        self.perform_effects(effects);
    }

    /// All records and tombstones of a type, to be replayed.
    pub fn stored_batches(&self, state_type: &StateType, now: Now) -> Vec<RecordBatch> {
        let no_limit = usize::MAX;
        let (batches, _) = self.store.delta(state_type, &Vector::new(), no_limit, now);
        batches
    }

    /// The digest of a guarded type, if this node is synced and has found no orphan in it.
    pub fn stable_digest(&self, state_type: &StateType) -> Option<u64> {
        if !self.is_synced() || self.guard.orphans.for_type(state_type).is_some() {
            return None;
        }

        Some(self.store.digest(state_type))
    }

    /// A member's claim, as this node would forward it.
    pub fn relayed_claim(&self, node: &NodeId) -> Option<SignedClaim> {
        self.cx.members.claim_with_chain(node)
    }
}
