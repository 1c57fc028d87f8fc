//! The cryptography that the host provides: X.509 in the driver, a keyed hash in the simulator.

use bytes::Bytes;

use crate::{NodeId, types::grants::SignerRights};

/// A certificate chain's expiry and renewal deadline, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainValidity {
    pub end_ms: u64,
    pub renew_by_ms: u64,
}

/// The reason why a chain may not sign claims, although it leads to a trusted root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrlRefusal {
    Revoked,
    /// A revocation list is required, and may still arrive.
    NoList,
}

/// A current certificate revocation list (CRL).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    pub issuer: u64,
    /// The list's number and timestamp. Among the lists of one issuer, a bytewise greater one is
    /// newer.
    pub age: Bytes,
    pub bytes: Bytes,
    /// The list is also stored under another issuer id, and only that one is advertised.
    pub is_alias: bool,
}

/// Signs this node's claims and records, and verifies those of peers.
pub trait CoreCrypto: Send + Sync {
    /// This node's encoded certificate chain.
    fn chain(&self) -> Bytes;

    /// Signs `message`; `None` if the key fails, which the implementation logs.
    fn sign(&self, message: &[u8]) -> Option<Bytes>;

    /// Whether the key is too slow to wait for. The core then never calls `sign`: the host polls
    /// `take_claim_to_sign` and `poll_record_to_sign` after each input, and drops the answers that
    /// are outstanding at `on_new_certificate`.
    fn is_slow(&self) -> bool {
        false
    }

    /// Whether `chain` is trusted, names the node and permits the zone, and its key signed
    /// `message`.
    fn verify(
        &self,
        signer: (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool;

    /// The reason why `verify` refuses a claim that the key of `chain` has signed.
    fn explain_claim(&self, _chain: &[u8]) -> String {
        "its certificate is not trusted".into()
    }

    /// A collision-resistant hash (SHA-256).
    fn digest(&self, bytes: &[u8]) -> Bytes;

    /// Whether `chain` leads to a trusted root and names `node`. Ignores expiry and revocation: a
    /// signature must stay valid, or replicas would never converge.
    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool;

    /// The grants of a chain for which `has_issued` holds, and whether a current list revokes it.
    fn signer_rights(&self, _node: &NodeId, _chain: &[u8]) -> Option<SignerRights> {
        None
    }

    /// Whether `chain` names `node` but leads to no trusted root, as after a root rotation.
    fn has_unknown_root(&self, _node: &NodeId, _chain: &[u8]) -> bool {
        false
    }

    /// The reason why the revocation lists make `verify` refuse `chain`, if they do.
    fn crl_refusal(&self, _chain: &[u8]) -> Option<CrlRefusal> {
        None
    }

    /// The validity of an already verified chain.
    fn validity(&self, _chain: &[u8]) -> Option<ChainValidity> {
        None
    }

    /// Whether the key of `chain` signed `message`. Does not validate the chain. Must depend on the
    /// arguments alone, because the host may call it in advance.
    fn is_signed_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool;

    /// Whether this node accepts revocation lists from the issuer.
    fn trusts_issuer(&self, issuer: u64) -> bool;
}
