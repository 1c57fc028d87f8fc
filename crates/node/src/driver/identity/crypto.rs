//! Signs and verifies claims and records for the core, with the current identity.

use std::{sync::Mutex, time::SystemTime};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    proto::{self, ChainValidity, CoreCrypto, CrlRefusal},
    types::grants::SignerRights,
};

use crate::{
    identity::{self, CurrentCredentials, Identity, RejectionKind},
    util::sync::lock,
};

pub(in crate::driver) struct IdentityCrypto {
    pub(in crate::driver) credentials: CurrentCredentials,
    pub(in crate::driver) key: Mutex<KeyState>,
}

/// Tracks signing failures. They are recorded under the core's lock, so changes are logged later.
#[derive(Default)]
pub(in crate::driver) struct KeyState {
    /// The number of identity reloads.
    generation: u64,
    /// The error of the latest attempt.
    last_error: Option<String>,
    /// A change not yet logged: the key has started to fail, or has recovered.
    unlogged_change: Option<Result<(), String>>,
}

impl IdentityCrypto {
    pub(in crate::driver) fn on_signing_result(
        &self,
        result: Result<Bytes, String>,
    ) -> Option<Bytes> {
        let mut key = lock(&self.key);
        let was_failing = key.last_error.is_some();
        key.last_error = result.as_ref().err().cloned();

        if was_failing != result.is_err() {
            let change = match &result {
                Ok(_) => Ok(()),
                Err(error) => Err(error.clone()),
            };
            key.unlogged_change = Some(change);
        }

        result.ok()
    }

    pub(in crate::driver) fn signing_error(&self) -> Option<String> {
        lock(&self.key).last_error.clone()
    }

    pub(super) fn generation(&self) -> u64 {
        lock(&self.key).generation
    }

    pub(in crate::driver) fn on_reload(&self) {
        lock(&self.key).generation += 1;
    }

    pub(in crate::driver) fn take_unlogged_change(&self) -> Option<Result<(), String>> {
        lock(&self.key).unlogged_change.take()
    }
}

impl CoreCrypto for IdentityCrypto {
    fn chain(&self) -> Bytes {
        self.credentials.get().signer.chain()
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        let credentials = self.credentials.get();
        let result = credentials.signer.sign(message);
        self.on_signing_result(result)
    }

    fn is_slow(&self) -> bool {
        self.credentials.get().identity.device().is_some()
    }

    fn verify(
        &self,
        claimant: (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.credentials
            .get()
            .trust
            .verify_claim(claimant, chain, message, signature)
    }

    fn explain_claim(&self, chain: &[u8]) -> String {
        self.credentials.get().trust.explain_claim(chain)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        identity::digest(bytes)
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.credentials.get().trust.has_issued(node, chain)
    }

    fn signer_rights(&self, node: &NodeId, chain: &[u8]) -> Option<SignerRights> {
        self.credentials.get().trust.signer_rights(node, chain)
    }

    fn is_signed_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        identity::is_signed_by_chain(chain, message, signature)
    }

    fn trusts_issuer(&self, issuer: u64) -> bool {
        self.credentials.get().trust.trusts_issuer(issuer)
    }

    fn has_unknown_root(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.credentials.get().trust.has_unknown_root(node, chain)
    }

    fn crl_refusal(&self, chain: &[u8]) -> Option<CrlRefusal> {
        match self.credentials.get().trust.rejection_of_claim(chain)? {
            RejectionKind::Revoked => Some(CrlRefusal::Revoked),
            RejectionKind::NoList => Some(CrlRefusal::NoList),
            _ => None,
        }
    }

    fn validity(&self, chain: &[u8]) -> Option<ChainValidity> {
        let (end, renew_by) = self.credentials.get().signer.expiry_of(chain)?;
        Some(validity_from_times(end, renew_by))
    }
}

fn validity_from_times(end: SystemTime, renew_by: SystemTime) -> ChainValidity {
    ChainValidity {
        end_ms: proto::time::wall_ms(end),
        renew_by_ms: proto::time::wall_ms(renew_by),
    }
}

pub(in crate::driver) fn chain_validity(identity: &Identity) -> ChainValidity {
    validity_from_times(identity.not_after(), identity.renew_by())
}
