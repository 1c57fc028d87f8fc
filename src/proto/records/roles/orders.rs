//! Decides whether a peer's record of a guarded type counts: by the record, its signer's chain and
//! the revocation lists.

use super::rights;
use crate::proto::records::path::RecordPath;
use crate::proto::records::signatures::{RecordFault, read_proof};
use crate::proto::{Now, Protocol, store::Precedence};
use crate::wire::{Proof, RecordBatch, WireRecord};
use crate::{NodeId, StateType};

impl Protocol {
    /// Checks an order. Unless roles are enforced, a fault of the signer's rights implies a valid
    /// signature.
    pub(in crate::proto::records) fn check_order(
        &mut self,
        from: &NodeId,
        of: &StateType,
        batch: &RecordBatch,
        record: &mut WireRecord,
        way: RecordPath,
    ) -> Result<(), RecordFault> {
        let dot = (&batch.source, batch.epoch, record.seq);
        let is_enforcing = self.cx.config.roles.is_enforcing();
        let precedence = self.store.precedence(of, batch, record, self.cx.now);
        // A node with roles off passes records on without their proofs.
        let mends_proof =
            precedence == Precedence::OtherProof && self.guard.orphans.contains(of, dot);
        let is_new = if is_enforcing || way == RecordPath::Resent {
            precedence == Precedence::Wins
        } else {
            !self.store.holds(of, dot.0, dot.1, dot.2)
        };
        if !is_new && !mends_proof && way != RecordPath::Spread {
            return Err(RecordFault::Needless);
        }
        let proof = read_proof(record)?;
        let signer = (batch.source.clone(), proof.chain_hash);
        let rights = self.guard.rights.of_signer(
            &*self.crypto,
            &self.signatures.chains,
            &self.cx.members,
            &signer,
        );
        let verdict = rights::judge(rights, of.as_str(), record.timestamp_ms);
        if is_enforcing && rights.is_some() {
            verdict?; // before the signature, since a peer offers its orphans in every exchange
        }
        self.verify_proof(from, batch, record, &proof, !is_new && !mends_proof)?;
        verdict?;
        if is_enforcing {
            hold_to_signed_end(record, &proof, self.cx.now)?;
        }
        if mends_proof {
            self.store.set_proof(of, &record.key, dot, &record.proof);
            self.guard.orphans.invalidate();
        }
        Ok(())
    }
}

/// Ends a lease at its signed time, by this node's clock. Otherwise a replay would start it again.
///
/// A lease that seems to be over is not turned into a tombstone, since this clock may be wrong.
pub(super) fn hold_to_signed_end(
    record: &mut WireRecord,
    proof: &Proof,
    now: Now,
) -> Result<(), RecordFault> {
    if !record.deleted
        && let Some(lease) = &proof.lease
    {
        record.ttl_ms = Some(
            lease
                .ends_ms
                .checked_sub(now.wall_ms)
                .ok_or(RecordFault::Mistimed)?,
        );
    }
    Ok(())
}
