//! Finds the effective grants of a chain: no authority grants more than it has. Reads no clock.
//!
//! A path grants the intersection over its certificates. A chain with several paths grants their
//! union, because its holder could send each path alone.

use std::{cell::RefCell, sync::Arc, time::SystemTime};

use phalanx_proto::types::grants::Grants;
use rustls::pki_types::CertificateDer;
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::{
    Identity,
    authorities::{Authorities, PathRules},
    crl::RevocationList,
    crypto::provider,
    x509::{self, ParsedCertificate, unix_time},
};

/// The grants of all paths of a chain that were valid at any time.
#[derive(Default)]
pub(super) struct ChainGrants {
    pub(super) all: Grants,
    /// The grants of the paths that no revocation list revokes; `None` if there is no such path.
    pub(super) unrevoked: Option<Grants>,
}

impl Identity {
    /// Returns the effective grants: those that the certificate and every intermediate above it
    /// have. A certificate that nodes share has none. Expiry and revocation are ignored.
    ///
    /// # Examples
    /// See [`Authority::issue_granted`](crate::identity::Authority::issue_granted).
    #[must_use]
    pub fn grants(&self) -> Grants {
        if self.node_id().is_none() || self.named_grants().is_empty() {
            return Grants::default();
        }

        let Ok(authorities) = Authorities::new(self.roots()) else {
            return Grants::default();
        };
        let no_revocation_lists = &[];
        ChainGrants::new(self.chain(), &authorities, no_revocation_lists).all
    }

    /// A warning if the certificate names a grant that is not effective.
    pub(super) fn grants_warning(&self) -> Option<String> {
        let named_grants = self.named_grants();
        let effective = self.grants();
        if named_grants == effective {
            return None;
        }

        let reason = match self.node_id() {
            Some(_) => {
                "every intermediate authority above it needs the grant too; get it from one that has"
            }
            None => "a shared certificate grants nothing; give the node its own",
        };
        Some(format!(
            "a grant of the certificate has no effect (named: {named_grants}; effective: {effective}): {reason}"
        ))
    }

    fn named_grants(&self) -> Grants {
        x509::parse_certificate(&self.chain()[0]).map_or_default(|leaf| leaf.grants)
    }
}

impl ChainGrants {
    /// Searches the paths of a chain. The caller checks the leaf's name and purpose.
    pub(super) fn new(
        chain: &[CertificateDer<'_>],
        authorities: &Authorities,
        lists: &[Arc<RevocationList>],
    ) -> Self {
        let Some((leaf, sent)) = chain.split_first() else {
            return Self::default();
        };
        let end_entity = EndEntityCert::try_from(leaf);
        let parsed_leaf = x509::parse_certificate(leaf);
        let (Ok(end_entity), Ok(leaf)) = (end_entity, parsed_leaf) else {
            return Self::default();
        };

        let mut issuers = authorities.with_intermediates(sent);
        // webpki gives up after 100 signatures. The order of the chain must not decide which paths
        // it has seen by then.
        issuers.sort_by(|a, b| a[..].cmp(&b[..]));

        let grants = RefCell::new(Self::default());
        let on_path = |path: &VerifiedPath<'_>| {
            let mut grants = grants.borrow_mut();
            grants.add_path(path, authorities, lists)?;

            // No path grants more than the leaf names, so the search ends once those grants are
            // found. Until then, an error makes webpki try further paths.
            if grants.unrevoked.as_ref() == Some(&leaf.grants) {
                Ok(())
            } else {
                Err(webpki::Error::UnknownIssuer)
            }
        };

        let algorithms = provider().signature_verification_algorithms.all;
        let anchors = authorities.anchors();
        // `on_path` checks revocation, so webpki need not.
        let revocation_options = None;
        for time in candidate_times(&leaf, &issuers).into_iter().map(unix_time) {
            for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
                let result = end_entity.verify_for_usage(
                    algorithms,
                    anchors,
                    &issuers,
                    time,
                    usage,
                    revocation_options,
                    Some(&on_path),
                );
                if result.is_ok() {
                    return grants.take();
                }
            }
        }

        grants.take()
    }

    /// Adds the grants of a path that webpki has accepted, unless the remaining checks refuse it.
    fn add_path(
        &mut self,
        path: &VerifiedPath<'_>,
        authorities: &Authorities,
        lists: &[Arc<RevocationList>],
    ) -> Result<(), webpki::Error> {
        let without_lists = PathRules {
            now: None,
            lists: &[],
            needs_list: false,
        };
        let grants = authorities.check(path, &without_lists)?.grants;
        self.all = self.all.union(&grants);

        let with_lists = PathRules {
            lists,
            ..without_lists
        };
        if authorities.check(path, &with_lists).is_ok() {
            let unrevoked = self.unrevoked.take().unwrap_or_default();
            self.unrevoked = Some(unrevoked.union(&grants));
        }

        Ok(())
    }

    /// Whether the lists revoke every path, or every path that has one of the grants.
    pub(super) fn is_revoked(&self) -> bool {
        self.unrevoked.as_ref() != Some(&self.all)
    }
}

/// The times at which to validate a chain, in ascending order.
///
/// If a path was ever valid, it was valid at the latest start among its certificates.
fn candidate_times(leaf: &ParsedCertificate, issuers: &[CertificateDer<'_>]) -> Vec<SystemTime> {
    let mut times: Vec<_> = issuers
        .iter()
        .filter_map(|der| x509::parse_certificate(der).ok())
        .map(|issuer| issuer.not_before)
        .filter(|start| *start > leaf.not_before)
        .collect();
    times.push(leaf.not_before);

    times.sort();
    times.dedup();
    times
}
