//! Recognises an issuer of this cluster by its chain. TLS runs this before the client shows its own
//! certificate.

use std::{sync::Arc, time::SystemTime};

use bytes::Bytes;
use rustls::{
    pki_types::{CertificateDer, UnixTime},
    sign::CertifiedKey,
};

use super::{issuer::split_name, token::pin_of};
use crate::{
    Identity,
    identity::{
        ListOutcome, RevocationList,
        authorities::has_issued,
        trust::{Policy, Role, Trust},
        x509,
    },
    util::shown,
};

/// A client of issuers: the certificate that it shows, and the roots that it expects.
pub(crate) struct Applicant {
    pub(crate) certified: Arc<CertifiedKey>,
    pub(super) cluster: String,
    pub(super) roots: ExpectedRoots,
}

pub(super) enum ExpectedRoots {
    /// The hashes of their keys, from a token.
    Pinned(Vec<Bytes>),
    /// The roots and revocation lists of a node.
    Of(Identity),
}

impl Applicant {
    /// Checks a server's chain. `Err` says what the server is instead.
    pub(crate) fn check_issuer(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), String> {
        let uri = chain
            .first()
            .and_then(|leaf| x509::only_uri(leaf).ok())
            .unwrap_or_default();
        let (cluster, _) = split_name(&uri).ok_or("it is no issuer")?;
        if cluster != self.cluster {
            return Err(format!(
                "it serves another cluster, {}, and not {:?}",
                shown::quoted(cluster),
                self.cluster
            ));
        }
        let trust = match &self.roots {
            ExpectedRoots::Of(identity) => Trust::new(identity, Policy::default()),
            ExpectedRoots::Pinned(pins) => match pinned(pins, chain).as_slice() {
                [] => {
                    return Err(format!(
                        "it serves another cluster that is also named {cluster:?}, with another root"
                    ));
                }
                roots => Trust::of_roots(roots, cluster),
            },
        };
        let path =
            trust
                .map_err(|error| error.to_string())?
                .validate(chain, Role::Dialled, now, None);
        path.map(drop).map_err(|rejection| {
            let reason = rejection
                .reason
                .split_once(": ")
                .map_or(&*rejection.reason, |(_, reason)| reason);
            format!("its certificate is refused: {reason}")
        })
    }

    /// Returns the lists among `offered` that a root has signed, if they revoke the node. A token
    /// has no roots to check them.
    pub(crate) fn proof_of_revocation(
        &self,
        offered: &[Bytes],
        now: SystemTime,
    ) -> Option<Vec<Bytes>> {
        let ExpectedRoots::Of(identity) = &self.roots else {
            return None;
        };
        let lists: Vec<_> = identity
            .roots()
            .iter()
            .flat_map(|root| lists_by(root, offered))
            .collect();
        let mut updated = identity.clone();
        for list in &lists {
            if let ListOutcome::News(newer) = updated.with_list_of_peer(list, &[]) {
                updated = *newer;
            }
        }
        updated.is_revoked(now).then_some(lists)
    }
}

/// The revocation lists among `lists` that an authority has signed.
pub(crate) fn lists_by(authority: &CertificateDer<'_>, lists: &[Bytes]) -> Vec<Bytes> {
    let Ok(authority) = x509::facts(authority) else {
        return Vec::new();
    };
    let is_by_it = |der: &&Bytes| {
        RevocationList::read(&der[..].into(), &[], "revocation list")
            .is_ok_and(|list| list.is_by(&authority))
    };
    lists.iter().filter(is_by_it).cloned().collect()
}

/// The roots among `offered` whose keys are pinned. Each must be signed by that key, or an issuer
/// could wrap the key in a certificate of its own making.
pub(super) fn pinned(
    pins: &[Bytes],
    offered: &[CertificateDer<'_>],
) -> Vec<CertificateDer<'static>> {
    let is_pinned = |root: &&CertificateDer<'_>| {
        pin_of(root).is_some_and(|pin| pins.contains(&pin))
            && x509::facts(root).is_ok_and(|root| root.is_ca && has_issued(&root, &root))
    };
    offered
        .iter()
        .filter(is_pinned)
        .map(|root| root.clone().into_owned())
        .collect()
}
