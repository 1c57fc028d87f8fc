//! Name constraints on URIs (RFC 5280 §4.2.1.10), under which webpki refuses every URI. Those of
//! trust anchors are checked here instead; those of intermediates are refused with an explanation.

use rustls::pki_types::{CertificateDer, Der, TrustAnchor};
use x509_parser::extensions::{GeneralName, ParsedExtension};

use super::{
    SpiffeName,
    x509::{self, wrapped},
};

pub(super) const REMEDY: &str = "use a certificate of an authority that may issue it";

/// The DER tags of `excludedSubtrees` and of a URI name.
const EXCLUDED: u8 = 0xa1;
const URI: u8 = 0x86;

/// The hosts whose URIs an authority may certify. A leading dot matches all subdomains.
#[derive(Debug, Default)]
pub(super) struct UriLimits {
    permitted: Vec<String>,
    excluded: Vec<String>,
}

impl UriLimits {
    /// Removes the URI constraints from an anchor. Unreadable constraints stay, and webpki refuses
    /// them.
    pub(super) fn take_from(anchor: &mut TrustAnchor<'static>) -> Self {
        let Some((uri_constraints, others)) = anchor.name_constraints.as_deref().and_then(split)
        else {
            return Self::default();
        };
        anchor.name_constraints = (!others.is_empty()).then(|| Der::from(others));
        uri_constraints
    }

    /// Whether a certificate satisfies the constraints.
    pub(super) fn allow(&self, der: &CertificateDer<'_>) -> bool {
        if self.permitted.is_empty() && self.excluded.is_empty() {
            return true;
        }
        let Ok((uris, has_unreadable_name)) = x509::uris(der) else {
            return false;
        };
        !has_unreadable_name && uris.iter().all(|uri| self.allow_uri(uri))
    }

    fn allow_uri(&self, uri: &str) -> bool {
        let Some(host) = host_of(uri) else {
            return false;
        };
        let is_in = |hosts: &[String]| hosts.iter().any(|constraint| is_within(host, constraint));
        (self.permitted.is_empty() || is_in(&self.permitted)) && !is_in(&self.excluded)
    }
}

/// Splits name constraints into those on URIs and the rest, in webpki's form without the outer
/// sequence.
fn split(mut constraints: &[u8]) -> Option<(UriLimits, Vec<u8>)> {
    let mut uri_constraints = UriLimits::default();
    let mut others = Vec::new();
    while !constraints.is_empty() {
        let (list_tag, mut subtrees, after) = element(constraints)?;
        constraints = after;
        let mut other_subtrees = Vec::new();
        while !subtrees.is_empty() {
            let (_, base, after) = element(subtrees)?;
            match element(base)? {
                (URI, host, []) => {
                    let hosts = if list_tag == EXCLUDED {
                        &mut uri_constraints.excluded
                    } else {
                        &mut uri_constraints.permitted
                    };
                    hosts.push(str::from_utf8(host).ok()?.to_ascii_lowercase());
                }
                _ => other_subtrees.extend(&subtrees[..subtrees.len() - after.len()]),
            }
            subtrees = after;
        }
        if !other_subtrees.is_empty() {
            others.extend(wrapped(list_tag, &other_subtrees));
        }
    }
    Some((uri_constraints, others))
}

/// The first element of some DER: its tag, its contents, and what follows it.
fn element(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[tag, length], rest) = der.split_first_chunk::<2>()?;
    let (length, rest) = match length {
        0..=0x7f => (usize::from(length), rest),
        0x81..=0x83 => {
            let (bytes, rest) = rest.split_at_checked(usize::from(length & 0x7f))?;
            (
                bytes
                    .iter()
                    .fold(0, |length, byte| length << 8 | usize::from(*byte)),
                rest,
            )
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((tag, content, rest))
}

fn host_of(uri: &str) -> Option<&str> {
    let authority = uri.split_once("://")?.1.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;
    (!host.is_empty()).then_some(host)
}

fn is_within(host: &str, constraint: &str) -> bool {
    let host = host.to_ascii_lowercase();
    if constraint.starts_with('.') {
        host.ends_with(constraint)
    } else {
        host == constraint
    }
}

/// Explains a name constraint violation, given the intermediates and the anchors' `limits`.
pub(super) fn explain(
    name: Option<&SpiffeName>,
    issuers: &[CertificateDer<'_>],
    limits: &[UriLimits],
) -> String {
    let refuses =
        |limits: &&UriLimits| name.is_some_and(|name| !limits.allow_uri(&name.to_string()));
    if let Some(UriLimits {
        permitted,
        excluded,
    }) = limits.iter().find(refuses)
    {
        let cluster = name.map_or("", |name| &name.cluster);
        return if permitted.is_empty() {
            format!("its authority may certify no URIs of {excluded:?} (name constraints)")
        } else {
            format!(
                "its authority may certify URIs of {permitted:?} only (name constraints), not of {cluster:?}"
            )
        };
    }
    if issuers.iter().any(has_limits_on_uris) {
        return "an authority between it and the root has name constraints on URIs, which can be checked only of \
                authorities that the CA file names: name that one there, in place of the root above it"
            .into();
    }
    "an authority above it has name constraints that one of its names breaks, or that are on directory names, which cannot \
     be checked"
        .into()
}

fn has_limits_on_uris(issuer: &CertificateDer<'_>) -> bool {
    let Ok(issuer) = x509::parse(issuer) else {
        return false;
    };
    issuer.extensions().iter().any(|extension| {
        let ParsedExtension::NameConstraints(constraints) = extension.parsed_extension() else {
            return false;
        };
        let subtrees = [
            &constraints.permitted_subtrees,
            &constraints.excluded_subtrees,
        ];
        subtrees
            .into_iter()
            .flatten()
            .flatten()
            .any(|subtree| matches!(subtree.base, GeneralName::URI(_)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_within_itself_and_below_a_dot() {
        let constraints = |permitted: &[&str], excluded: &[&str]| {
            let owned = |hosts: &[&str]| hosts.iter().map(ToString::to_string).collect();
            UriLimits {
                permitted: owned(permitted),
                excluded: owned(excluded),
            }
        };
        for (constraints, uri, is_allowed) in [
            (constraints(&["edge"], &[]), "spiffe://edge/node/a", true),
            (constraints(&["edge"], &[]), "spiffe://Edge/node/a", true),
            (constraints(&["edge"], &[]), "spiffe://x.edge/node/a", false),
            (
                constraints(&[".example.com"], &[]),
                "https://user@a.example.com:1/?x#y",
                true,
            ),
            (
                constraints(&[".example.com"], &[]),
                "https://example.com",
                false,
            ),
            (constraints(&[], &["edge"]), "spiffe://edge/node/a", false),
            (constraints(&[], &["edge"]), "spiffe://core/node/a", true),
            (
                constraints(&["edge", "core"], &["core"]),
                "spiffe://core",
                false,
            ),
            (constraints(&["edge"], &[]), "urn:edge", false),
        ] {
            assert_eq!(
                constraints.allow_uri(uri),
                is_allowed,
                "{constraints:?} {uri}"
            );
        }
    }

    #[test]
    fn whatever_is_read_as_constraints_ends_and_loses_no_other() {
        let long = wrapped(0x30, &wrapped(0x82, &[b'x'; 300]));
        let edge = wrapped(0x30, &wrapped(URI, b"edge"));
        let both = wrapped(0xa0, &[long.as_slice(), &edge].concat());
        let (constraints, others) = split(&both).unwrap();
        assert_eq!(
            (constraints.permitted, others),
            (vec!["edge".to_owned()], wrapped(0xa0, &long))
        );
        for len in 1..both.len() {
            assert!(split(&both[..len]).is_none(), "{len}");
        }
        assert!(split(&[]).is_some_and(|(_, others)| others.is_empty()));
    }
}
