//! The authorities of a CA file, and the path validation that webpki leaves out because its trust
//! anchors are only a name and a key (RFC 5280 §6.1.1): the root's validity and path length limit,
//! and revocation of every certificate on the path.

use std::{
    sync::{Arc, Mutex},
    time::SystemTime,
};

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use tokio::sync::Notify;
use webpki::VerifiedPath;

use super::{
    CHAIN_LEN_MAX, CHAIN_MAX,
    constraints::UriLimits,
    crl::RevocationList,
    crypto::is_signed_by,
    file::fault,
    pem,
    x509::{self, Facts, unix_time},
};
use crate::{
    Error, Grants,
    util::{clock, sync::lock},
};

/// The most intermediate authorities learned from peers: far more than a cluster has.
pub(super) const SHOWN_MAX: usize = 64;

/// The authorities that a node trusts.
pub(super) struct Authorities {
    anchors: Vec<TrustAnchor<'static>>,
    /// The certificate and URI constraints of each anchor, in the order of `anchors`.
    roots: Vec<Facts>,
    limits: Vec<UriLimits>,
    /// Intermediates: authorities issued by another one in the CA file.
    below: Vec<CertificateDer<'static>>,
}

/// Intermediate authorities that peers presented and the identity does not know yet.
#[derive(Default)]
pub(crate) struct NewAuthorities {
    new: Mutex<Vec<CertificateDer<'static>>>,
    news: Notify,
}

impl NewAuthorities {
    pub(super) fn add(&self, authority: CertificateDer<'_>) {
        let mut pending = lock(&self.new);
        if pending.len() < SHOWN_MAX && !pending.contains(&authority) {
            pending.push(authority.into_owned());
            self.news.notify_one();
        }
    }

    /// Waits for new authorities and takes them.
    pub(crate) async fn next(&self) -> Vec<CertificateDer<'static>> {
        self.news.notified().await;
        std::mem::take(&mut *lock(&self.new))
    }
}

/// Options of a path validation.
pub(super) struct PathRules<'a> {
    /// `None` accepts a path that was valid at any time.
    pub(super) now: Option<UnixTime>,
    pub(super) lists: &'a [Arc<RevocationList>],
    /// The leaf's issuer must have a revocation list.
    pub(super) needs_list: bool,
}

pub(super) struct ValidPath {
    pub(super) leaf: Facts,
    /// The earliest expiry on the path.
    pub(super) end: SystemTime,
    /// No other path can expire later.
    pub(super) is_longest: bool,
    /// The grants that the leaf and all intermediates of this path have.
    pub(super) grants: Grants,
}

impl Authorities {
    /// Sorts the certificates of a CA file into roots and intermediates.
    pub(super) fn new(certificates: &[CertificateDer<'static>]) -> Result<Self, String> {
        let facts = certificates
            .iter()
            .map(x509::facts)
            .collect::<Result<Vec<_>, _>>()?;
        let mut authorities = Self {
            anchors: Vec::new(),
            roots: Vec::new(),
            limits: Vec::new(),
            below: Vec::new(),
        };
        let is_below: Vec<_> = (0..facts.len())
            .map(|at| is_below_a_root(at, &facts))
            .collect();
        for ((certificate, facts), is_below) in certificates.iter().zip(facts).zip(is_below) {
            if is_below {
                // Not an anchor, so that its root's expiry, revocations and constraints apply to
                // it.
                authorities.below.push(certificate.clone());
            } else {
                let anchor = webpki::anchor_from_trusted_cert(certificate)
                    .map_err(|error| error.to_string())?;
                let mut anchor = anchor.to_owned();
                authorities.limits.push(UriLimits::take_from(&mut anchor));
                authorities.anchors.push(anchor);
                authorities.roots.push(facts);
            }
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
            .map(|root| (x509::name(&root.subject), root.not_after))
            .collect()
    }

    /// Whether a root itself signed a certificate.
    #[cfg(feature = "authority")]
    pub(super) fn has_root_of(&self, certificate: &Facts) -> bool {
        self.roots.iter().any(|root| has_issued(root, certificate))
    }

    pub(super) fn limits(&self) -> &[UriLimits] {
        &self.limits
    }

    /// The intermediates that a peer sent, followed by those of the CA file.
    pub(super) fn with_intermediates<'a>(
        &'a self,
        sent: &'a [CertificateDer<'_>],
    ) -> Vec<CertificateDer<'a>> {
        let here = self
            .below
            .iter()
            .filter(|here| !sent.iter().any(|sent| sent[..] == here[..]));
        let sent = sent.iter().map(|sent| CertificateDer::from(&sent[..]));
        sent.chain(here.map(|here| CertificateDer::from(&here[..])))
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
            .position(|anchor| std::ptr::eq(anchor, path.anchor()));
        let index = index.ok_or(webpki::Error::UnknownIssuer)?;
        let root = &self.roots[index];
        let limits = &self.limits[index];
        let mut issuers = path.intermediate_certificates();
        if !limits.allow(&path.end_entity().der())
            || !issuers.all(|issuer| limits.allow(&issuer.der()))
        {
            return Err(webpki::Error::NameConstraintViolation);
        }
        let read = |der: &CertificateDer<'_>| x509::facts(der).map_err(|_| webpki::Error::BadDer);
        let mut on_path = vec![read(&path.end_entity().der())?];
        for issuer in path.intermediate_certificates() {
            on_path.push(read(&issuer.der())?);
        }
        // Other nodes may have accepted such a path, so a signature under it is unknown, not
        // forged.
        let fault = |error| {
            if rules.now.is_some() {
                error
            } else {
                webpki::Error::UnknownIssuer
            }
        };
        let issuers = on_path[1..].iter().chain([root]);
        for (at, (certificate, issuer)) in on_path.iter().zip(issuers).enumerate() {
            check_revoked(certificate, issuer, at > 0, rules)?;
            if at > 0 && !certificate.may_issue {
                return Err(fault(webpki::Error::EndEntityUsedAsCa));
            }
            // A claim's validity must not change with time, so its authority may have expired
            // since.
            if rules.now.is_none() && issuer.not_after < certificate.not_before {
                return Err(webpki::Error::UnknownIssuer);
            }
        }
        if let Some(enrolled) = on_path[0].marks.enrolled()
            && rules
                .lists
                .iter()
                .any(|list| list.revokes_enrolled(enrolled) && list.is_by(root))
        {
            return Err(webpki::Error::CertRevoked);
        }
        // Self-issued certificates do not count (RFC 5280 §6.1.4 (l)).
        let steps = on_path[1..]
            .iter()
            .filter(|issuer| issuer.subject != issuer.issuer)
            .count();
        if root.path_len.is_some_and(|most| steps > most as usize) {
            return Err(fault(webpki::Error::PathLenConstraintViolated));
        }
        if let Some(time) = rules.now {
            let [not_before, not_after] = [root.not_before, root.not_after].map(unix_time);
            if time < not_before {
                return Err(webpki::Error::CertNotValidYet { time, not_before });
            }
            if time > not_after {
                return Err(webpki::Error::CertExpired { time, not_after });
            }
        }
        let end = on_path
            .iter()
            .map(|facts| facts.not_after)
            .fold(root.not_after, SystemTime::min);
        // Expiry does not matter for claims, so any path will do.
        let is_longest = end == on_path[0].not_after || rules.now.is_none();
        let grants = grants_of_path(&on_path, root);
        Ok(ValidPath {
            leaf: on_path.swap_remove(0),
            end,
            is_longest,
            grants,
        })
    }
}

fn grants_of_path(path: &[Facts], anchor: &Facts) -> Grants {
    // An intermediate needs the grant even where it acts as a root, or nodes that have its root
    // would decide otherwise.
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
    certificate: &Facts,
    issuer: &Facts,
    is_authority: bool,
    rules: &PathRules<'_>,
) -> Result<(), webpki::Error> {
    let mut has_list = false;
    for list in rules
        .lists
        .iter()
        .filter(|list| list.is_about(is_authority) && list.is_by(issuer))
    {
        if list.revokes(certificate) {
            return Err(webpki::Error::CertRevoked);
        }
        has_list = true;
    }
    if rules.needs_list && !is_authority && !has_list {
        return Err(webpki::Error::UnknownRevocationStatus);
    }
    Ok(())
}

/// Completes a node's chain for peers: drops the root, and adds missing intermediates from the CA
/// file if they fit.
pub(super) fn as_sent(
    mut chain: Vec<CertificateDer<'static>>,
    ca_file: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let is_root =
        |der: &CertificateDer<'_>| x509::facts(der).is_ok_and(|facts| has_issued(&facts, &facts));
    let leaf = chain.remove(0);
    chain.retain(|certificate| !is_root(certificate));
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

/// An intermediate in `known` that has issued a certificate of `chain`, whose issuer the chain
/// lacks.
fn missing_issuer<'a>(
    chain: &[CertificateDer<'static>],
    ca_file: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    let sent: Vec<_> = chain
        .iter()
        .filter_map(|certificate| x509::facts(certificate).ok())
        .collect();
    let has_issuer =
        |certificate: &Facts| sent.iter().any(|issuer| has_issued(issuer, certificate));
    let now = clock::wall_now();
    let mut candidates = Vec::new();
    for der in ca_file {
        let Ok(issuer) = x509::facts(der) else {
            continue;
        };
        let is_needed = sent
            .iter()
            .any(|below| has_issued(&issuer, below) && !has_issuer(below));
        if is_needed && !has_issued(&issuer, &issuer) {
            candidates.push((der, issuer));
        }
    }
    // The CA file may still list an intermediate next to its renewal.
    let (best, _) = candidates
        .into_iter()
        .max_by_key(|(_, facts)| (facts.not_before <= now, facts.not_after))?;
    Some(best)
}

/// Whether the authority at `at` chains to another certificate of `all` that acts as a root.
fn is_below_a_root(index: usize, certificates: &[Facts]) -> bool {
    let mut path = vec![index];
    let mut last = index;
    loop {
        let is_issuer = |other: &usize| {
            *other != last && has_issued(&certificates[*other], &certificates[last])
        };
        let issuers: Vec<_> = (0..certificates.len()).filter(is_issuer).collect();
        if issuers.is_empty() || has_issued(&certificates[last], &certificates[last]) {
            return last != index;
        }
        match issuers.into_iter().find(|issuer| !path.contains(issuer)) {
            Some(issuer) => {
                path.push(issuer);
                last = issuer;
            }
            None => return false, // cross-signed in a cycle: each acts as a root
        }
    }
}

/// Whether `issuer` signed a certificate, by name and by signature.
pub(super) fn has_issued(issuer: &Facts, certificate: &Facts) -> bool {
    issuer.subject == certificate.issuer
        && is_signed_by(&certificate.signed, &certificate.signature, issuer)
}

/// The length of a chain's wire form.
pub(super) fn encoded_len(chain: &[CertificateDer<'_>]) -> usize {
    chain.iter().map(|certificate| 2 + certificate.len()).sum()
}

/// The certificate authorities of a CA file, each once.
pub(super) fn roots(pem: &[u8], label: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut roots = Vec::new();
    for (index, root) in pem::certificates(pem, label)?.into_iter().enumerate() {
        if let Err(text) = check_authority(&root) {
            let text = format!("certificate {} in it: {text}", index + 1);
            return Err(fault(
                label,
                text,
                "list the authorities' certificates, and nothing else",
            ));
        }
        if !roots.contains(&root) {
            roots.push(root);
        }
    }
    Ok(roots)
}

fn check_authority(certificate: &CertificateDer<'_>) -> Result<(), String> {
    if !x509::facts(certificate)?.is_ca {
        return Err("it is not a certificate authority's".into());
    }
    webpki::anchor_from_trusted_cert(certificate).map_err(|error| error.to_string())?;
    Ok(())
}
