//! Recognises an issuer of this cluster by its chain. TLS runs this before the client presents its
//! own certificate.

use std::{sync::Arc, time::SystemTime};

use bytes::Bytes;
use phalanx_proto::util::display;
use rustls::{
    pki_types::{CertificateDer, UnixTime},
    sign::CertifiedKey,
};

use super::{issuer::split_name, token::root_pin};
use crate::identity::{
    Identity, ListOutcome, RevocationList,
    authorities::has_issued,
    trust::{Policy, Role, Trust},
    x509,
};

/// A client of issuers: the certificate that it presents, and the roots that it expects.
pub(crate) struct IssuerClient {
    pub(crate) certified_key: Arc<CertifiedKey>,
    pub(super) cluster: String,
    pub(super) roots: ExpectedRoots,
}

pub(super) enum ExpectedRoots {
    /// The hashes of the roots' keys, from a token.
    Pinned(Vec<Bytes>),
    /// The roots and revocation lists of a node.
    FromIdentity(Identity),
}

impl IssuerClient {
    /// Checks that a server's chain is an issuer's. `Err` describes what the server is instead.
    pub(crate) fn check_issuer(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), String> {
        let uri = chain
            .first()
            .and_then(|leaf| x509::only_uri(leaf).ok())
            .unwrap_or_default();
        let Some((cluster, _issuer_name)) = split_name(&uri) else {
            return Err("it is no issuer".into());
        };
        if cluster != self.cluster {
            let presented = display::quoted(cluster);
            let expected = &self.cluster;
            let reason = format!("it serves another cluster, {presented}, and not {expected:?}");
            return Err(reason);
        }

        let trust = self.trust_for(chain)?;
        let name_for_messages = None;
        let Err(rejection) = trust.validate(chain, Role::Dialled, now, name_for_messages) else {
            return Ok(());
        };

        // The rejection's text may begin with a prefix up to a colon, which is replaced here.
        let reason = match rejection.reason.split_once(": ") {
            Some((_, reason)) => reason,
            None => &rejection.reason,
        };
        Err(format!("its certificate is refused: {reason}"))
    }

    /// The trust with which a server's chain is validated. Pinned roots are taken from the chain
    /// itself.
    fn trust_for(&self, chain: &[CertificateDer<'_>]) -> Result<Trust, String> {
        let cluster = self.cluster.as_str();
        let trust = match &self.roots {
            ExpectedRoots::FromIdentity(identity) => Trust::new(identity, Policy::default()),
            ExpectedRoots::Pinned(pins) => {
                let roots = pinned_roots(pins, chain);
                if roots.is_empty() {
                    return Err(format!(
                        "it serves another cluster that is also named {cluster:?}, with another root"
                    ));
                }
                Trust::from_roots(&roots, cluster)
            }
        };

        trust.map_err(|error| error.to_string())
    }

    /// Returns the revocation lists among `received_crls` that a root has signed, if they revoke
    /// the node. A token has no roots to check them.
    pub(crate) fn proof_of_revocation(
        &self,
        received_crls: &[Bytes],
        now: SystemTime,
    ) -> Option<Vec<Bytes>> {
        let ExpectedRoots::FromIdentity(identity) = &self.roots else {
            return None;
        };

        let crls: Vec<_> = identity
            .roots()
            .iter()
            .flat_map(|root| crls_signed_by(root, received_crls))
            .collect();

        let no_announced_recency = [];
        let mut updated = identity.clone();
        for crl in &crls {
            if let ListOutcome::Newer(newer) = updated.with_list_of_peer(crl, &no_announced_recency)
            {
                updated = *newer;
            }
        }

        if updated.is_revoked(now) {
            Some(crls)
        } else {
            None
        }
    }
}

/// The revocation lists among `crls` that an authority has signed.
pub(crate) fn crls_signed_by(authority: &CertificateDer<'_>, crls: &[Bytes]) -> Vec<Bytes> {
    let Ok(authority) = x509::parse_certificate(authority) else {
        return Vec::new();
    };

    crls.iter()
        .filter(|der| is_crl_signed_by(der, &authority))
        .cloned()
        .collect()
}

fn is_crl_signed_by(der: &[u8], authority: &x509::ParsedCertificate) -> bool {
    let no_signers = [];
    let crl = RevocationList::parse(&der.into(), &no_signers, "revocation list");
    crl.is_ok_and(|crl| crl.is_issued_by(authority))
}

/// The roots in `chain` whose keys are pinned. Each must be signed by that key, or an issuer
/// could wrap the key in a certificate of its own making.
pub(super) fn pinned_roots(
    pins: &[Bytes],
    chain: &[CertificateDer<'_>],
) -> Vec<CertificateDer<'static>> {
    chain
        .iter()
        .filter(|root| root_pin(root).is_some_and(|pin| pins.contains(&pin)))
        .filter(|root| is_self_signed_ca(root))
        .map(|root| root.clone().into_owned())
        .collect()
}

fn is_self_signed_ca(certificate: &CertificateDer<'_>) -> bool {
    x509::parse_certificate(certificate)
        .is_ok_and(|parsed| parsed.is_ca && has_issued(&parsed, &parsed))
}
