//! Lets the host (the code that runs the protocol core) verify the signatures in a packet before it
//! passes the packet to the core, and so outside its lock.
//!
//! The host learns only that a key has signed a message, which no change of trust or state can make
//! untrue. The core still evaluates each chain, grant and rate limit when it merges, and verifies
//! any signature that the host has not.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::path::RecordPath;
use super::signatures::{VerifiedSignatures, proof_to_verify, signed_digest};
use super::signing::signed_message;
use crate::proto::membership::table::stored_claim::chain_hash;
use crate::proto::store::Precedence;
use crate::proto::{CoreCrypto, Now, Protocol};
use crate::wire::{Chain, Malformed, Proof, RecordBatch, WireRecord, codec, kind, limits};
use crate::{NodeId, types::state::StateType};

/// The signed records of a message or frame, and the chains that came with them.
#[derive(Default)]
pub struct SignedRecords {
    batches: Vec<RecordBatch>,
    chains: BTreeMap<u64, Bytes>,
}

/// A signature that the core expects to need.
pub struct Precheck<'a> {
    batch: &'a RecordBatch,
    record: &'a WireRecord,
    proof: Proof,
    chain: Bytes,
}

impl SignedRecords {
    /// Decodes a packet; `None` if it has no signed record, or is malformed, which the core will
    /// report.
    pub fn find(packet: &Bytes) -> Option<Self> {
        let records = Self::decode(packet).ok()?;
        if records.batches.is_empty() {
            return None;
        }
        Some(records)
    }

    /// Collects the records and chains of a packet, including those nested in a relayed part.
    fn decode(packet: &Bytes) -> Result<Self, Malformed> {
        let mut records = Self::default();
        let parts = codec::parts(packet)?;
        for (kind, body) in parts {
            if kind != kind::SPREAD {
                records.add(kind, &body)?;
                continue;
            }

            let (_, payload) = codec::head_and_rest(&body)?;
            let nested_parts = codec::nested_parts(&payload)?;
            for (kind, body) in nested_parts {
                records.add(kind, &body)?;
            }
        }

        Ok(records)
    }

    /// Selects the signatures of new and renewed records. Does no cryptography for a record.
    pub fn select(&self, core: &mut Protocol, from: &NodeId, now: Now) -> Vec<Precheck<'_>> {
        let mut checks = Vec::new();
        if !core.swim.report_limit.has_token(from, now.time) {
            return checks;
        }

        for batch in &self.batches {
            let Some(state_type) = core.store.replicated_type(&batch.state_type) else {
                continue;
            };
            if !core.cx.config.signs(state_type.as_str()) {
                continue;
            }

            for record in &batch.records {
                if let Some(check) = self.precheck_for(core, &state_type, batch, record, now) {
                    checks.push(check);
                }
            }
        }

        checks
    }

    fn add(&mut self, kind: u8, body: &Bytes) -> Result<(), Malformed> {
        match kind {
            kind::RECORDS => {
                let batch = codec::decode_records(body)?;
                let has_signed_record = batch.records.iter().any(|record| !record.proof.is_empty());
                if has_signed_record {
                    self.batches.push(batch);
                }
            }
            kind::CHAIN => {
                let Chain { chain, .. } = codec::decode(body)?;
                if chain.len() <= limits::CHAIN_LEN_MAX {
                    self.chains.insert(chain_hash(&chain), chain);
                }
            }
            _ => {}
        }

        Ok(())
    }

    /// The check of a record's signature; `None` if the core will not verify it, or its chain is
    /// unknown.
    fn precheck_for<'a>(
        &self,
        core: &mut Protocol,
        state_type: &StateType,
        batch: &'a RecordBatch,
        record: &'a WireRecord,
        now: Now,
    ) -> Option<Precheck<'a>> {
        let Protocol {
            cx,
            store,
            signatures,
            guard,
            crypto,
            unknown_roots,
            ..
        } = core;

        // A known record is left to the core, which charges its verification to the sender's rate
        // limit.
        let path = RecordPath::Direct;
        let to_verify = proof_to_verify(store, &cx.members, state_type, batch, record, path);
        let Ok(Some((proof, _))) = to_verify else {
            return None;
        };

        let signer = (batch.source.clone(), proof.chain_hash);
        // The core refuses a record whose chain leads to an untrusted root.
        if unknown_roots.has_seen_chain(&batch.source, proof.chain_hash, now.time) {
            return None;
        }

        // A peer sends outdated and unauthorised orders in every exchange, and the core drops them
        // unverified.
        if cx.config.roles.enforces(state_type.as_str()) {
            if store.precedence(state_type, batch, record, now) != Precedence::Wins {
                return None;
            }

            let chains = &signatures.chains;
            if guard.refuses_signer(cx, &**crypto, chains, &signer, state_type, record) {
                return None;
            }
        }

        // A chain that is not cached may have come in the same packet.
        let cached_chain = signatures.chains.get(&cx.members, &signer);
        let chain = cached_chain.or_else(|| self.chains.get(&proof.chain_hash).cloned())?;
        Some(Precheck {
            batch,
            record,
            proof,
            chain,
        })
    }
}

impl VerifiedSignatures {
    /// Verifies a signature, and keeps it if it is valid. After `false` the host must leave the
    /// rest of the packet to the core, whose rate limit bounds the verifications that a forger can
    /// waste.
    pub fn verify(&mut self, crypto: &dyn CoreCrypto, cluster: &str, check: Precheck<'_>) -> bool {
        let Precheck {
            batch,
            record,
            proof,
            chain,
        } = check;

        let Some(value_digest) = signed_digest(crypto, record, &proof) else {
            return false;
        };
        let message = signed_message(cluster, batch, record, &proof, &value_digest);

        let is_valid = crypto.is_signed_by(&chain, &message, &proof.signature);
        if is_valid {
            self.insert(chain, message, proof.signature);
        }
        is_valid
    }

    /// Runs one input, in which the core does not verify these signatures again.
    pub fn run_with(&mut self, core: &mut Protocol, input: impl FnOnce(&mut Protocol)) {
        std::mem::swap(self, &mut core.signatures.verified);
        input(core);
        std::mem::swap(self, &mut core.signatures.verified);
    }
}
