//! Cheap replacements for certificates, signatures and revocation lists: hashes keyed with the
//! world's secret.

use std::{
    hash::Hasher as _,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use phalanx_node::util::sync::lock;
use phalanx_proto::{
    NodeId,
    proto::{CoreCrypto, revocation_lists::List},
    types::grants::SignerRights,
};
use siphasher::sip::SipHasher13;

use crate::sim::authority::SimAuthority;

/// The cryptography of one simulated process.
pub(super) struct KeyedHashes {
    pub(super) id: NodeId,
    pub(super) renewals: Arc<AtomicU64>,
    pub(super) secret: u64,
    pub(super) revoked: Arc<OnceLock<NodeId>>,
    pub(super) claim_checks: Arc<AtomicU64>,
    pub(super) authority: Arc<Mutex<SimAuthority>>,
}

impl KeyedHashes {
    /// The certificate is the node's id. After a renewal, `#` and the number of renewals follow.
    fn certificate(&self) -> String {
        match self.renewals.load(Ordering::Relaxed) {
            0 => self.id.to_string(),
            number => format!("{}#{number}", self.id),
        }
    }

    fn is_revoked(&self, node: &NodeId) -> bool {
        self.revoked.get() == Some(node) || lock(&self.authority).is_revoked_at(&self.id, node)
    }
}

impl CoreCrypto for KeyedHashes {
    fn chain(&self) -> Bytes {
        self.certificate().into()
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        let signature = keyed_hash(self.secret, &self.certificate(), message);
        Some(Bytes::copy_from_slice(&signature))
    }

    fn verify(
        &self,
        (node, _): (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.claim_checks.fetch_add(1, Ordering::Relaxed);

        let is_trusted = self.has_issued(node, chain) && !self.is_revoked(node);
        is_trusted && self.is_signed_by(chain, message, signature)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&keyed_hash(self.secret, "", bytes))
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        let subject = chain.split(|byte| *byte == b'#').next();
        subject == Some(node.as_str().as_bytes())
    }

    fn signer_rights(&self, node: &NodeId, chain: &[u8]) -> Option<SignerRights> {
        if !self.has_issued(node, chain) {
            return None;
        }

        Some(lock(&self.authority).rights(&self.id, node))
    }

    fn is_signed_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        let Ok(certificate) = str::from_utf8(chain) else {
            return false;
        };

        signature == keyed_hash(self.secret, certificate, message)
    }

    fn trusts_issuer(&self, _issuer: u64) -> bool {
        true
    }
}

/// Builds a certificate revocation list (CRL), which consists of its number and a keyed hash. The
/// number serves as the `age` by which CRLs are ordered.
pub(super) fn signed_crl(secret: u64, issuer: u64, number: u64) -> List {
    let age = Bytes::copy_from_slice(&number.to_be_bytes());
    let signature = keyed_hash(secret, &format!("list of {issuer}"), &age);
    let bytes = [&age[..], &signature[..]].concat();

    List {
        issuer,
        bytes: bytes.into(),
        age,
        is_alias: false,
    }
}

fn keyed_hash(secret: u64, signer: &str, message: &[u8]) -> [u8; 8] {
    const SECOND_KEY: u64 = 1;
    const SEPARATOR: u8 = 0;

    let mut hasher = SipHasher13::new_with_keys(secret, SECOND_KEY);
    hasher.write(signer.as_bytes());
    hasher.write_u8(SEPARATOR);
    hasher.write(message);
    hasher.finish().to_be_bytes()
}
