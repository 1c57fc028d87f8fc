//! The authorities of a CA file, and the path validation that webpki leaves out because its trust
//! anchors are only a name and a key (RFC 5280 §6.1.1): the root's validity and path length limit,
//! and revocation of every certificate on the path.
//!
//! A "list" is a certificate revocation list (CRL).

use std::{
    sync::{Arc, Mutex},
    time::SystemTime,
};

use phalanx_proto::{Error, internals::GrantsInternals, types::grants::Grants};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use tokio::sync::Notify;
use webpki::VerifiedPath;

use super::{
    CHAIN_LEN_MAX, CHAIN_MAX,
    constraints::UriConstraints,
    crl::RevocationList,
    crypto::is_signed_by,
    file::identity_error,
    pem,
    x509::{self, ParsedCertificate, unix_time},
};
use crate::util::{clock, sync::lock};

/// The maximum number of intermediate authorities learned from peers: far more than a cluster has.
pub(super) const PEER_INTERMEDIATES_MAX: usize = 64;

/// The bytes that precede each certificate in a chain's wire form, and hold its length.
const LENGTH_PREFIX_LEN: usize = 2;

/// The authorities that a node trusts.
pub(super) struct Authorities {
    anchors: Vec<TrustAnchor<'static>>,
    /// The certificate and URI constraints of each anchor, in the order of `anchors`.
    roots: Vec<ParsedCertificate>,
    uri_constraints: Vec<UriConstraints>,
    /// Intermediates: authorities issued by another one in the CA file.
    intermediates: Vec<CertificateDer<'static>>,
}

/// Intermediate authorities that peers presented and the identity does not know yet.
#[derive(Default)]
pub(crate) struct NewAuthorities {
    pending: Mutex<Vec<CertificateDer<'static>>>,
    added: Notify,
}

impl NewAuthorities {
    pub(super) fn add(&self, authority: CertificateDer<'_>) {
        let mut pending = lock(&self.pending);
        if pending.len() < PEER_INTERMEDIATES_MAX && !pending.contains(&authority) {
            pending.push(authority.into_owned());
            self.added.notify_one();
        }
    }

    /// Waits for new authorities and takes them.
    pub(crate) async fn next(&self) -> Vec<CertificateDer<'static>> {
        self.added.notified().await;
        std::mem::take(&mut *lock(&self.pending))
    }
}

/// Options of a path validation.
pub(super) struct PathRules<'a> {
    /// `None` accepts a path that was valid at any time.
    pub(super) now: Option<UnixTime>,
    pub(super) lists: &'a [Arc<RevocationList>],
    /// Whether the leaf's issuer must have a revocation list.
    pub(super) needs_list: bool,
}

pub(super) struct ValidPath {
    pub(super) leaf: ParsedCertificate,
    /// The earliest expiry on the path.
    pub(super) not_after: SystemTime,
    /// Whether no other path can expire later.
    pub(super) is_longest: bool,
    /// The grants that the leaf and all intermediates of this path have.
    pub(super) grants: Grants,
}

impl Authorities {
    /// Sorts the certificates of a CA file into roots and intermediates.
    pub(super) fn new(certificates: &[CertificateDer<'static>]) -> Result<Self, String> {
        let parsed_certificates: Vec<_> = certificates
            .iter()
            .map(x509::parse_certificate)
            .collect::<Result<_, _>>()?;
        let is_intermediate: Vec<_> = (0..parsed_certificates.len())
            .map(|index| is_below_a_root(index, &parsed_certificates))
            .collect();

        let mut authorities = Self {
            anchors: Vec::new(),
            roots: Vec::new(),
            uri_constraints: Vec::new(),
            intermediates: Vec::new(),
        };
        for (index, certificate) in parsed_certificates.into_iter().enumerate() {
            let der = &certificates[index];
            if is_intermediate[index] {
                // An intermediate is not an anchor, so that its root's expiry, revocations and
                // constraints apply to it.
                authorities.intermediates.push(der.clone());
                continue;
            }

            let anchor =
                webpki::anchor_from_trusted_cert(der).map_err(|error| error.to_string())?;
            let mut anchor = anchor.to_owned();
            let constraints = UriConstraints::take_from(&mut anchor);
            authorities.uri_constraints.push(constraints);
            authorities.anchors.push(anchor);
            authorities.roots.push(certificate);
        }

        Ok(authorities)
    }

    pub(super) fn anchors(&self) -> &[TrustAnchor<'static>] {
        &self.anchors
    }

    /// The subject and the expiry of each anchor.
    pub(super) fn anchor_names(&self) -> Vec<(String, SystemTime)> {
        self.roots
            .iter()
            .map(|root| (x509::format_name(&root.subject), root.not_after))
            .collect()
    }

    /// Whether a root itself signed a certificate.
    #[cfg(feature = "authority")]
    pub(super) fn has_root_of(&self, certificate: &ParsedCertificate) -> bool {
        self.roots.iter().any(|root| has_issued(root, certificate))
    }

    pub(super) fn uri_constraints(&self) -> &[UriConstraints] {
        &self.uri_constraints
    }

    /// The intermediates that a peer sent, followed by those of the CA file.
    pub(super) fn with_intermediates<'a>(
        &'a self,
        sent: &'a [CertificateDer<'_>],
    ) -> Vec<CertificateDer<'a>> {
        let was_sent = |der: &CertificateDer<'_>| sent.iter().any(|other| other[..] == der[..]);
        let from_ca_file = self.intermediates.iter().filter(|der| !was_sent(der));

        sent.iter()
            .map(|der| &der[..])
            .chain(from_ca_file.map(|der| &der[..]))
            .map(CertificateDer::from)
            .collect()
    }

    /// Checks a path that webpki has accepted.
    pub(super) fn check(
        &self,
        path: &VerifiedPath<'_>,
        rules: &PathRules<'_>,
    ) -> Result<ValidPath, webpki::Error> {
        let index = self
            .anchors
            .iter()
            .position(|anchor| std::ptr::eq(anchor, path.anchor()))
            .ok_or(webpki::Error::UnknownIssuer)?;
        let root = &self.roots[index];

        check_uri_constraints(path, &self.uri_constraints[index])?;

        let mut certificates = parse_path(path)?;
        let leaf = &certificates[0];
        let intermediates = &certificates[1..];
        check_links(&certificates, root, rules)?;
        check_enrolment_revoked(leaf, root, rules)?;
        check_path_len(intermediates, root, rules)?;
        if let Some(now) = rules.now {
            check_root_validity(root, now)?;
        }

        let not_after = certificates
            .iter()
            .map(|certificate| certificate.not_after)
            .fold(root.not_after, SystemTime::min);
        // A path without a time to check is that of a signed claim. Expiry does not matter there,
        // so any path will do.
        let is_longest = not_after == leaf.not_after || rules.now.is_none();
        let grants = grants_of_path(&certificates, root);

        Ok(ValidPath {
            leaf: certificates.swap_remove(0),
            not_after,
            is_longest,
            grants,
        })
    }
}

impl PathRules<'_> {
    /// The error to report for a path that breaks a constraint which webpki does not check.
    ///
    /// Other nodes may have accepted such a path, so a signature under it is unknown, not forged.
    fn constraint_error(&self, error: webpki::Error) -> webpki::Error {
        if self.now.is_some() {
            error
        } else {
            webpki::Error::UnknownIssuer
        }
    }
}

fn check_uri_constraints(
    path: &VerifiedPath<'_>,
    constraints: &UriConstraints,
) -> Result<(), webpki::Error> {
    if !constraints.allow(&path.end_entity().der()) {
        return Err(webpki::Error::NameConstraintViolation);
    }

    for issuer in path.intermediate_certificates() {
        if !constraints.allow(&issuer.der()) {
            return Err(webpki::Error::NameConstraintViolation);
        }
    }

    Ok(())
}

/// Parses the leaf, followed by the intermediates.
fn parse_path(path: &VerifiedPath<'_>) -> Result<Vec<ParsedCertificate>, webpki::Error> {
    let parse = |der| x509::parse_certificate(&der).map_err(|_| webpki::Error::BadDer);

    let leaf = parse(path.end_entity().der())?;
    let mut certificates = vec![leaf];
    for issuer in path.intermediate_certificates() {
        let intermediate = parse(issuer.der())?;
        certificates.push(intermediate);
    }
    Ok(certificates)
}

/// Checks each certificate of a path against its issuer.
fn check_links(
    path: &[ParsedCertificate],
    root: &ParsedCertificate,
    rules: &PathRules<'_>,
) -> Result<(), webpki::Error> {
    for (index, certificate) in path.iter().enumerate() {
        let issuer = path.get(index + 1).unwrap_or(root);
        let is_authority = index > 0;

        check_revoked(certificate, issuer, is_authority, rules)?;
        if is_authority && !certificate.may_issue {
            return Err(rules.constraint_error(webpki::Error::EndEntityUsedAsCa));
        }

        // A claim's validity must not change with time, so its authority may have expired since.
        // The authority must not have expired before the certificate became valid, though.
        let expired_before_issuing = issuer.not_after < certificate.not_before;
        if rules.now.is_none() && expired_before_issuing {
            return Err(webpki::Error::UnknownIssuer);
        }
    }
    Ok(())
}

/// Refuses an enrolled node that a list of the root revokes by its id or by its token.
fn check_enrolment_revoked(
    leaf: &ParsedCertificate,
    root: &ParsedCertificate,
    rules: &PathRules<'_>,
) -> Result<(), webpki::Error> {
    let Some(enrolment) = leaf.attributes.enrolment_origin() else {
        return Ok(());
    };

    for list in rules.lists {
        if list.revokes_enrolled(enrolment) && list.is_issued_by(root) {
            return Err(webpki::Error::CertRevoked);
        }
    }

    Ok(())
}

/// Checks the root's `pathLenConstraint`.
fn check_path_len(
    intermediates: &[ParsedCertificate],
    root: &ParsedCertificate,
    rules: &PathRules<'_>,
) -> Result<(), webpki::Error> {
    // Self-issued certificates do not count (RFC 5280 §6.1.4 (l)).
    let path_len = intermediates
        .iter()
        .filter(|intermediate| intermediate.subject != intermediate.issuer)
        .count();

    if root.path_len.is_some_and(|max| path_len > max as usize) {
        return Err(rules.constraint_error(webpki::Error::PathLenConstraintViolated));
    }

    Ok(())
}

fn check_root_validity(root: &ParsedCertificate, time: UnixTime) -> Result<(), webpki::Error> {
    let not_before = unix_time(root.not_before);
    if time < not_before {
        return Err(webpki::Error::CertNotValidYet { time, not_before });
    }

    let not_after = unix_time(root.not_after);
    if time > not_after {
        return Err(webpki::Error::CertExpired { time, not_after });
    }

    Ok(())
}

fn grants_of_path(path: &[ParsedCertificate], anchor: &ParsedCertificate) -> Grants {
    // An intermediate limits the grants even where it is the trust anchor. Otherwise this node
    // would disagree with nodes that trust the intermediate's root.
    let ceiling = if anchor.subject == anchor.issuer {
        Grants::operator()
    } else {
        anchor.grants.clone()
    };

    path.iter().fold(ceiling, |grants, certificate| {
        grants.intersection(&certificate.grants)
    })
}

/// Applies every list of the issuer, whatever distribution points the list and the certificate
/// name.
fn check_revoked(
    certificate: &ParsedCertificate,
    issuer: &ParsedCertificate,
    is_authority: bool,
    rules: &PathRules<'_>,
) -> Result<(), webpki::Error> {
    let mut has_list = false;
    for list in rules.lists {
        let applies = list.covers(is_authority) && list.is_issued_by(issuer);
        if !applies {
            continue;
        }

        if list.revokes(certificate) {
            return Err(webpki::Error::CertRevoked);
        }
        has_list = true;
    }

    let is_list_required = rules.needs_list && !is_authority;
    if is_list_required && !has_list {
        return Err(webpki::Error::UnknownRevocationStatus);
    }

    Ok(())
}

/// Completes a node's chain for peers: drops the root, and adds missing intermediates from the CA
/// file if they fit.
pub(super) fn chain_to_send(
    mut chain: Vec<CertificateDer<'static>>,
    ca_file: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let leaf = chain.remove(0);
    chain.retain(|certificate| !is_self_signed(certificate));
    chain.insert(0, leaf);

    for _ in 0..CHAIN_MAX {
        let Some(issuer) = missing_issuer(&chain, ca_file) else {
            break;
        };

        let len = encoded_len(&chain) + encoded_len(std::slice::from_ref(issuer));
        if chain.len() == CHAIN_MAX || len > CHAIN_LEN_MAX {
            break;
        }
        chain.push(issuer.clone());
    }

    chain
}

fn is_self_signed(der: &CertificateDer<'_>) -> bool {
    x509::parse_certificate(der).is_ok_and(|certificate| has_issued(&certificate, &certificate))
}

/// An intermediate in `ca_file` that has issued a certificate of `chain` whose issuer is missing
/// from the chain.
fn missing_issuer<'a>(
    chain: &[CertificateDer<'static>],
    ca_file: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    let parsed_chain: Vec<_> = chain
        .iter()
        .filter_map(|certificate| x509::parse_certificate(certificate).ok())
        .collect();
    let now = clock::wall_now();

    let mut candidates = Vec::new();
    for der in ca_file {
        let Ok(issuer) = x509::parse_certificate(der) else {
            continue;
        };

        let is_root = || has_issued(&issuer, &issuer);
        if is_missing_link(&issuer, &parsed_chain) && !is_root() {
            candidates.push((der, issuer));
        }
    }

    // The CA file may still list an intermediate next to its renewal. Prefer one that is valid
    // already, and then the one that expires last.
    let (best, _) = candidates.into_iter().max_by_key(|(_, issuer)| {
        let has_started = issuer.not_before <= now;
        (has_started, issuer.not_after)
    })?;
    Some(best)
}

/// Whether `candidate` has issued a certificate of `chain` that has no issuer within the chain.
fn is_missing_link(candidate: &ParsedCertificate, chain: &[ParsedCertificate]) -> bool {
    chain
        .iter()
        .filter(|certificate| has_issued(candidate, certificate))
        .any(|certificate| !chain.iter().any(|issuer| has_issued(issuer, certificate)))
}

/// Whether the authority at `index` chains to another of the `certificates` that acts as a root.
fn is_below_a_root(index: usize, certificates: &[ParsedCertificate]) -> bool {
    let mut path = vec![index];
    let mut current = index;
    loop {
        let certificate = &certificates[current];
        let issuers: Vec<_> = (0..certificates.len())
            .filter(|&other| other != current && has_issued(&certificates[other], certificate))
            .collect();
        let acts_as_root = issuers.is_empty() || has_issued(certificate, certificate);
        if acts_as_root {
            return current != index;
        }

        match issuers.into_iter().find(|issuer| !path.contains(issuer)) {
            Some(issuer) => {
                path.push(issuer);
                current = issuer;
            }
            None => return false, // cross-signed in a cycle: each acts as a root
        }
    }
}

/// Whether `issuer` signed a certificate, by name and by signature.
pub(super) fn has_issued(issuer: &ParsedCertificate, certificate: &ParsedCertificate) -> bool {
    issuer.subject == certificate.issuer
        && is_signed_by(&certificate.signed_part, &certificate.signature, issuer)
}

/// The length of a chain's wire form.
pub(super) fn encoded_len(chain: &[CertificateDer<'_>]) -> usize {
    chain
        .iter()
        .map(|certificate| LENGTH_PREFIX_LEN + certificate.len())
        .sum()
}

/// Parses the certificate authorities of a CA file, and drops duplicates.
pub(super) fn parse_ca_file(
    pem: &[u8],
    label: &str,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut roots = Vec::new();
    for (index, root) in pem::certificates(pem, label)?.into_iter().enumerate() {
        if let Err(reason) = check_authority(&root) {
            let reason = format!("certificate {} in it: {reason}", index + 1);
            let remedy = "list the authorities' certificates, and nothing else";
            return Err(identity_error(label, reason, remedy));
        }

        if !roots.contains(&root) {
            roots.push(root);
        }
    }
    Ok(roots)
}

fn check_authority(certificate: &CertificateDer<'_>) -> Result<(), String> {
    let parsed = x509::parse_certificate(certificate)?;
    if !parsed.is_ca {
        return Err("it is not a certificate authority's".into());
    }

    // Only the error matters: webpki must be able to use the certificate as an anchor.
    webpki::anchor_from_trusted_cert(certificate).map_err(|error| error.to_string())?;
    Ok(())
}
