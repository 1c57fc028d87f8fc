//! The simulated authority's grants and revocations, and how many of the revocations each node
//! knows.

use std::collections::BTreeMap;

use phalanx_proto::{
    NodeId,
    types::grants::{Grants, SignerRights},
};

/// The issuer of the certificate revocation lists (CRLs). CRL number n contains the first n
/// revocations.
pub(super) const ISSUER: u64 = 1;

#[derive(Debug, Default)]
pub(super) struct SimAuthority {
    pub(super) grants: BTreeMap<NodeId, Grants>,
    /// The expiry time of each node's certificates, if they have one.
    pub(super) expiry_ms: BTreeMap<NodeId, u64>,
    pub(super) revoked: Vec<NodeId>,
    /// The number of the CRL that each node has installed. It survives a restart, as with a
    /// `state-dir`.
    pub(super) crl_numbers: BTreeMap<NodeId, u64>,
}

impl SimAuthority {
    pub(super) fn on_crl_installed(&mut self, node: &NodeId, issuer: u64, number: u64) {
        if issuer == ISSUER {
            let crl_number = self.crl_numbers.entry(node.clone()).or_default();
            *crl_number = number.max(*crl_number);
        }
    }

    /// Whether `signer` is revoked by the CRL that `verifier` has installed.
    pub(super) fn is_revoked_at(&self, verifier: &NodeId, signer: &NodeId) -> bool {
        let crl_number = self.crl_numbers.get(verifier).copied().unwrap_or(0);
        let revocation_count = usize::try_from(crl_number).unwrap_or(usize::MAX);
        let mut installed_revocations = self.revoked.iter().take(revocation_count);
        installed_revocations.any(|revoked| revoked == signer)
    }

    pub(super) fn rights(&self, verifier: &NodeId, signer: &NodeId) -> SignerRights {
        SignerRights {
            grants: self.grants.get(signer).cloned().unwrap_or_default(),
            serial: String::new(),
            not_after_ms: self.expiry_ms.get(signer).copied().unwrap_or(u64::MAX),
            is_revoked: self.is_revoked_at(verifier, signer),
        }
    }
}
