//! Decides whether a peer's record of a guarded type is valid, by the record, its signer's chain
//! and the revocation lists.

use super::signer_rights;
use crate::proto::records::path::RecordPath;
use crate::proto::records::signatures::{RecordError, read_proof};
use crate::proto::{Now, Protocol, store::Precedence};
use crate::wire::{Proof, RecordBatch, WireRecord};
use crate::{NodeId, types::state::StateType};

impl Protocol {
    /// Checks an order. Unless roles are enforced, an error about the signer's rights implies a
    /// valid signature.
    pub(in crate::proto::records) fn check_order(
        &mut self,
        from: &NodeId,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &mut WireRecord,
        path: RecordPath,
    ) -> Result<(), RecordError> {
        let dot = (&batch.source, batch.epoch, record.seq);
        let is_enforcing = self.cx.config.roles.is_enforcing();
        let store = &self.store;
        let precedence = store.precedence(state_type, batch, record, self.cx.now);

        // A node with roles off passes records on without their proofs.
        let restores_proof =
            precedence == Precedence::OtherProof && self.guard.orphans.contains(state_type, dot);
        // If roles are enforced, or the order is resent, a known dot does not show that the order
        // is stored.
        let is_new = if is_enforcing || path == RecordPath::Resent {
            precedence == Precedence::Wins
        } else {
            !store.knows_dot(state_type, &batch.source, batch.epoch, record.seq)
        };

        // An order that is to be relayed is verified even if it changes nothing here.
        let changes_nothing = !is_new && !restores_proof;
        if changes_nothing && path != RecordPath::Spread {
            return Err(RecordError::Redundant);
        }

        let proof = read_proof(record)?;
        let signer = (batch.source.clone(), proof.chain_hash);
        let chains = &self.signatures.chains;
        let cache = &mut self.guard.rights;
        let rights = cache.for_signer(&*self.crypto, chains, &self.cx.members, &signer);
        let rights_check =
            signer_rights::validate(rights, state_type.as_str(), record.timestamp_ms);

        // The rights are checked before the signature, since a peer sends its orphans in every
        // exchange.
        let is_signer_known = rights.is_some();
        if is_enforcing && is_signer_known {
            rights_check?;
        }

        // The sender's rate limit pays for verifying an order that changes nothing here.
        let is_charged = changes_nothing;
        self.verify_proof(from, batch, record, &proof, is_charged)?;
        rights_check?; // reported only for a valid signature, unless it was refused above

        if is_enforcing {
            clamp_to_signed_expiry(record, &proof, self.cx.now)?;
        }
        if restores_proof {
            let store = &mut self.store;
            store.set_proof(state_type, &record.key, dot, &record.proof);
            self.guard.orphans.invalidate();
        }

        Ok(())
    }
}

/// Ends a lease (a record that expires) at its signed time, by this node's clock. Otherwise a
/// replay would start it again.
///
/// A lease that seems to be over is not turned into a tombstone, since this clock may be wrong.
pub(super) fn clamp_to_signed_expiry(
    record: &mut WireRecord,
    proof: &Proof,
    now: Now,
) -> Result<(), RecordError> {
    if !record.deleted
        && let Some(lease) = &proof.lease
    {
        let Some(remaining_ms) = lease.ends_ms.checked_sub(now.wall_ms) else {
            return Err(RecordError::ExpiryMismatch);
        };
        record.ttl_ms = Some(remaining_ms);
    }

    Ok(())
}
