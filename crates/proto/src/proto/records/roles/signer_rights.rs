//! Evaluates the signer of an order by its certificate chain, and caches the chains' rights until
//! the trust changes.

use std::collections::BTreeMap;

use crate::NodeId;
use crate::proto::membership::table::members::MEMBERS_MAX;
use crate::proto::records::{signatures::RecordError, writer_chains::WriterChains};
use crate::proto::{CoreCrypto, Member, Members, role_rules::permits};
use crate::types::grants::SignerRights;

/// The cache is emptied at this size, twice that of a full member table, since a peer can name
/// signers at will.
const CACHED_SIGNERS_MAX: usize = 2 * MEMBERS_MAX;
/// The number of members evaluated in one review. Each takes a signature check or two, so this
/// blocks the core for about 10 ms.
const MEMBERS_PER_REVIEW: usize = 64;

/// Decides whether an order of that type and timestamp is valid. Reads no clock, so that all
/// replicas reach the same decision.
pub(super) fn validate(
    rights: Option<&SignerRights>,
    name: &str,
    timestamp_ms: u64,
) -> Result<(), RecordError> {
    let Some(rights) = rights else {
        return Err(RecordError::Unverifiable);
    };

    if !permits(&rights.grants, name) {
        return Err(RecordError::MissingGrant);
    }
    if timestamp_ms > rights.not_after_ms {
        return Err(RecordError::Postdated);
    }
    if rights.is_revoked {
        return Err(RecordError::Revoked);
    }

    Ok(())
}

/// The rights by node and chain hash; `None` for a chain that no trusted root has issued to that
/// node.
#[derive(Clone, Debug, Default)]
pub(super) struct RightsCache {
    by_signer: BTreeMap<(NodeId, u64), Option<SignerRights>>,
}

impl RightsCache {
    /// The rights of a record's signer; `None` if its chain is missing or not trusted.
    pub(super) fn for_signer(
        &mut self,
        crypto: &dyn CoreCrypto,
        chains: &WriterChains,
        members: &Members,
        signer: &(NodeId, u64),
    ) -> Option<&SignerRights> {
        if !self.by_signer.contains_key(signer) {
            let (node_id, _) = signer;
            let chain = chains.get(members, signer)?;
            let rights = crypto.signer_rights(node_id, &chain);
            self.insert(signer.clone(), rights);
        }

        let cached = self.by_signer.get(signer)?;
        cached.as_ref()
    }

    /// The rights of the certificate that signed a member's claim.
    pub(super) fn for_member(
        &self,
        crypto: &dyn CoreCrypto,
        members: &Members,
        member: &Member,
    ) -> Option<SignerRights> {
        let signer = signer_of_claim(member);
        if let Some(cached) = self.by_signer.get(&signer) {
            return cached.clone();
        }

        let (node_id, chain_hash) = signer;
        let chain = members.chain(chain_hash)?;
        crypto.signer_rights(&node_id, &chain)
    }

    /// Evaluates some members in advance, so that a refused write need not evaluate them all to
    /// name the operators.
    pub(super) fn cache_members(&mut self, crypto: &dyn CoreCrypto, members: &Members) {
        let uncached: Vec<_> = members
            .iter()
            .filter(|(_, member)| !self.by_signer.contains_key(&signer_of_claim(member)))
            .take(MEMBERS_PER_REVIEW)
            .collect();

        for (_, member) in uncached {
            let rights = self.for_member(crypto, members, member);
            self.insert(signer_of_claim(member), rights);
        }
    }

    fn insert(&mut self, signer: (NodeId, u64), rights: Option<SignerRights>) {
        if self.by_signer.len() >= CACHED_SIGNERS_MAX {
            self.by_signer.clear();
        }
        self.by_signer.insert(signer, rights);
    }
}

fn signer_of_claim(member: &Member) -> (NodeId, u64) {
    (member.body.node_id.clone(), member.signed_claim.chain_hash)
}
