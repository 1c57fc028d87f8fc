//! Finds out whether an intermediate authority is the cause of a chain's error. webpki reports an
//! error without the certificate that has it, and a new leaf cannot fix an intermediate.

use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::{crypto::provider, x509};

/// The remedy for an error in an intermediate.
pub(super) const REMEDY: &str = "a new certificate of the node cannot help; have that authority's \
     certificate issued again, or put it into tls.ca in place of the root";

/// Returns the names of the intermediates, if the leaf is valid below one of them. That costs at
/// most one signature check for each.
pub(super) fn intermediates_above_valid_leaf(
    leaf: &EndEntityCert<'_>,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
    usage: KeyUsage,
) -> Option<String> {
    let anchors: Vec<_> = intermediates
        .iter()
        .filter_map(|issuer| webpki::anchor_from_trusted_cert(issuer).ok())
        .collect();
    let algorithms = provider().signature_verification_algorithms.all;
    // Each intermediate is an anchor here, so only the leaf's own link is checked.
    let no_intermediates = &[];
    let path = leaf.verify_for_usage(
        algorithms,
        &anchors,
        no_intermediates,
        now,
        usage,
        None,
        None,
    );
    if path.is_err() {
        return None;
    }

    let names: Vec<_> = intermediates
        .iter()
        .filter_map(|issuer| x509::parse_certificate(issuer).ok())
        .filter(|issuer| issuer.subject != issuer.issuer)
        .map(|issuer| format!("{:?}", x509::format_name(&issuer.subject)))
        .collect();
    (!names.is_empty()).then(|| names.join(" or "))
}
