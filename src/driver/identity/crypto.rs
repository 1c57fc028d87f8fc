//! Signs and verifies claims and records for the core, with the current identity.

use std::{sync::Mutex, time::SystemTime};

use bytes::Bytes;

use crate::{
    Identity, NodeId,
    identity::{self, InForce, RejectionKind},
    proto::{self, ChainTerm, CoreCrypto, CrlRefusal},
    types::grants::SignerRights,
    util::sync::lock,
};

pub(in crate::driver) struct IdentityCrypto {
    pub(in crate::driver) in_force: InForce,
    pub(in crate::driver) key: Mutex<KeyState>,
}

/// Tracks signing failures. They are recorded under the core's lock, so changes are logged later.
#[derive(Default)]
pub(in crate::driver) struct KeyState {
    /// The number of identity reloads.
    generation: u64,
    /// The error of the latest attempt.
    fault: Option<String>,
    /// A change not yet logged: the key has started to fail, or has recovered.
    news: Option<Result<(), String>>,
}

impl IdentityCrypto {
    pub(in crate::driver) fn note(&self, result: Result<Bytes, String>) -> Option<Bytes> {
        let mut key = lock(&self.key);
        let was_failing = key.fault.is_some();
        key.fault = result.as_ref().err().cloned();

        if was_failing != result.is_err() {
            let change = match &result {
                Ok(_) => Ok(()),
                Err(error) => Err(error.clone()),
            };
            key.news = Some(change);
        }

        result.ok()
    }

    pub(in crate::driver) fn fault(&self) -> Option<String> {
        lock(&self.key).fault.clone()
    }

    pub(super) fn generation(&self) -> u64 {
        lock(&self.key).generation
    }

    pub(in crate::driver) fn note_reload(&self) {
        lock(&self.key).generation += 1;
    }

    pub(in crate::driver) fn take_news(&self) -> Option<Result<(), String>> {
        lock(&self.key).news.take()
    }
}

impl CoreCrypto for IdentityCrypto {
    fn chain(&self) -> Bytes {
        self.in_force.get().signer.chain()
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        self.note(self.in_force.get().signer.sign(message))
    }

    fn is_slow(&self) -> bool {
        self.in_force.get().identity.device().is_some()
    }

    fn verify(
        &self,
        claimant: (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.in_force
            .get()
            .trust
            .verify_claim(claimant, chain, message, signature)
    }

    fn explain_claim(&self, chain: &[u8]) -> String {
        self.in_force.get().trust.explain_claim(chain)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        identity::digest(bytes)
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.in_force.get().trust.has_issued(node, chain)
    }

    fn judge_signer(&self, node: &NodeId, chain: &[u8]) -> Option<SignerRights> {
        self.in_force.get().trust.judge_signer(node, chain)
    }

    fn is_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        identity::is_by(chain, message, signature)
    }

    fn trusts_issuer(&self, issuer: u64) -> bool {
        self.in_force.get().trust.trusts_issuer(issuer)
    }

    fn is_of_unknown_root(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.in_force.get().trust.is_of_unknown_root(node, chain)
    }

    fn crl_refusal(&self, chain: &[u8]) -> Option<CrlRefusal> {
        match self.in_force.get().trust.rejection_of_claim(chain)? {
            RejectionKind::Revoked => Some(CrlRefusal::Revoked),
            RejectionKind::NoList => Some(CrlRefusal::NoList),
            _ => None,
        }
    }

    fn term(&self, chain: &[u8]) -> Option<ChainTerm> {
        let (end, renew_by) = self.in_force.get().signer.term_of(chain)?;
        Some(chain_term(end, renew_by))
    }
}

fn chain_term(end: SystemTime, renew_by: SystemTime) -> ChainTerm {
    ChainTerm {
        end_ms: proto::time::wall_ms(end),
        renew_by_ms: proto::time::wall_ms(renew_by),
    }
}

pub(in crate::driver) fn term_of(identity: &Identity) -> ChainTerm {
    chain_term(identity.not_after(), identity.renew_by())
}
