//! Name constraints on URIs (RFC 5280 §4.2.1.10), under which webpki refuses every URI. Those of
//! trust anchors are checked here instead; those of intermediates are refused with an explanation.

use rustls::pki_types::{CertificateDer, Der, TrustAnchor};
use x509_parser::extensions::{GeneralName, ParsedExtension};

use super::{
    SpiffeName,
    x509::{self, encode_der},
};

pub(super) const REMEDY: &str = "use a certificate of an authority that may issue it";

/// The DER tags of `excludedSubtrees` and of a URI name.
const TAG_EXCLUDED_SUBTREES: u8 = 0xa1;
const TAG_URI: u8 = 0x86;

/// The first byte of a DER length is the length itself up to this value. Above it, these bits
/// count the bytes of the length that follow.
const SHORT_LENGTH_MAX: u8 = 0x7f;

/// The hosts whose URIs an authority may certify. A leading dot matches all subdomains.
#[derive(Debug, Default)]
pub(super) struct UriConstraints {
    permitted: Vec<String>,
    excluded: Vec<String>,
}

impl UriConstraints {
    /// Removes the URI constraints from an anchor. Unreadable constraints stay, and webpki refuses
    /// them.
    pub(super) fn take_from(anchor: &mut TrustAnchor<'static>) -> Self {
        let name_constraints = anchor.name_constraints.as_deref();
        let Some((uri_constraints, others)) = name_constraints.and_then(split_constraints) else {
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

        let matches = |hosts: &[String]| hosts.iter().any(|entry| is_within(host, entry));
        let is_permitted = self.permitted.is_empty() || matches(&self.permitted);
        is_permitted && !matches(&self.excluded)
    }
}

/// Splits name constraints into those on URIs and the rest, in webpki's form without the outer
/// sequence.
fn split_constraints(mut constraints: &[u8]) -> Option<(UriConstraints, Vec<u8>)> {
    let mut uri_constraints = UriConstraints::default();
    let mut others = Vec::new();
    while !constraints.is_empty() {
        let (list_tag, mut subtrees, after) = split_element(constraints)?;
        constraints = after;

        let mut other_subtrees = Vec::new();
        while !subtrees.is_empty() {
            let (_tag, subtree, after) = split_element(subtrees)?;
            let (name_tag, name, distance_limits) = split_element(subtree)?;

            // RFC 5280 allows no `minimum` or `maximum`, so a subtree with one is left to webpki.
            if name_tag == TAG_URI && distance_limits.is_empty() {
                let host = str::from_utf8(name).ok()?;
                let hosts = if list_tag == TAG_EXCLUDED_SUBTREES {
                    &mut uri_constraints.excluded
                } else {
                    &mut uri_constraints.permitted
                };
                hosts.push(host.to_ascii_lowercase());
            } else {
                let subtree_len = subtrees.len() - after.len();
                other_subtrees.extend(&subtrees[..subtree_len]);
            }
            subtrees = after;
        }

        if !other_subtrees.is_empty() {
            others.extend(encode_der(list_tag, &other_subtrees));
        }
    }

    Some((uri_constraints, others))
}

/// Splits off the first element of some DER. Returns its tag, its contents, and the remaining
/// bytes.
fn split_element(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[tag, length], rest) = der.split_first_chunk::<2>()?;
    let (length, rest) = match length {
        0..=SHORT_LENGTH_MAX => (usize::from(length), rest),
        // The long form, with one to three big-endian bytes.
        0x81..=0x83 => {
            let byte_count = usize::from(length & SHORT_LENGTH_MAX);
            let (bytes, rest) = rest.split_at_checked(byte_count)?;
            let length = bytes
                .iter()
                .fold(0, |length, byte| length << 8 | usize::from(*byte));
            (length, rest)
        }
        _ => return None,
    };

    let (content, rest) = rest.split_at_checked(length)?;
    Some((tag, content, rest))
}

fn host_of(uri: &str) -> Option<&str> {
    let (_scheme, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit('@').next()?;
    let host = host_and_port.split(':').next()?;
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

/// Explains a name constraint violation, given the intermediates and the anchors' constraints.
pub(super) fn explain(
    name: Option<&SpiffeName>,
    issuers: &[CertificateDer<'_>],
    anchor_constraints: &[UriConstraints],
) -> String {
    if let Some(name) = name
        && let Some(explanation) = explain_for_anchors(name, anchor_constraints)
    {
        return explanation;
    }

    if issuers.iter().any(has_uri_constraints) {
        return "an authority between it and the root has name constraints on URIs, which can be checked only of \
                authorities that the CA file names: name that one there, in place of the root above it"
            .into();
    }

    "an authority above it has name constraints that one of its names breaks, or that are on directory names, which cannot \
     be checked"
        .into()
}

/// Explains which anchor's URI constraints `name` violates, if any.
fn explain_for_anchors(name: &SpiffeName, anchor_constraints: &[UriConstraints]) -> Option<String> {
    let violated = anchor_constraints
        .iter()
        .find(|constraints| !constraints.allow_uri(&name.to_string()))?;

    let permitted = &violated.permitted;
    let excluded = &violated.excluded;
    let cluster = &name.cluster;
    let explanation = if permitted.is_empty() {
        format!("its authority may certify no URIs of {excluded:?} (name constraints)")
    } else {
        format!(
            "its authority may certify URIs of {permitted:?} only (name constraints), not of {cluster:?}"
        )
    };
    Some(explanation)
}

fn has_uri_constraints(issuer: &CertificateDer<'_>) -> bool {
    let Ok(issuer) = x509::decode(issuer) else {
        return false;
    };

    issuer.extensions().iter().any(|extension| {
        let ParsedExtension::NameConstraints(constraints) = extension.parsed_extension() else {
            return false;
        };
        let permitted = constraints.permitted_subtrees.iter().flatten();
        let excluded = constraints.excluded_subtrees.iter().flatten();
        permitted
            .chain(excluded)
            .any(|subtree| matches!(subtree.base, GeneralName::URI(_)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG_SEQUENCE: u8 = 0x30;
    const TAG_DNS_NAME: u8 = 0x82;
    const TAG_PERMITTED_SUBTREES: u8 = 0xa0;

    fn uri_constraints(permitted: &[&str], excluded: &[&str]) -> UriConstraints {
        UriConstraints {
            permitted: permitted.iter().map(ToString::to_string).collect(),
            excluded: excluded.iter().map(ToString::to_string).collect(),
        }
    }

    #[test]
    fn a_constraint_matches_its_host_and_with_a_leading_dot_its_subdomains() {
        let cases: [(&[&str], &[&str], &str, bool); 9] = [
            (&["edge"], &[], "spiffe://edge/node/a", true),
            (&["edge"], &[], "spiffe://Edge/node/a", true),
            (&["edge"], &[], "spiffe://x.edge/node/a", false),
            (
                &[".example.com"],
                &[],
                "https://user@a.example.com:1/?x#y",
                true,
            ),
            (&[".example.com"], &[], "https://example.com", false),
            (&[], &["edge"], "spiffe://edge/node/a", false),
            (&[], &["edge"], "spiffe://core/node/a", true),
            (&["edge", "core"], &["core"], "spiffe://core", false),
            (&["edge"], &[], "urn:edge", false),
        ];

        for (permitted, excluded, uri, is_allowed) in cases {
            let constraints = uri_constraints(permitted, excluded);
            assert_eq!(
                constraints.allow_uri(uri),
                is_allowed,
                "{constraints:?} {uri}"
            );
        }
    }

    #[test]
    fn splitting_constraints_keeps_other_names_and_refuses_truncated_input() {
        let long_dns_name = encode_der(TAG_SEQUENCE, &encode_der(TAG_DNS_NAME, &[b'x'; 300]));
        let edge_uri = encode_der(TAG_SEQUENCE, &encode_der(TAG_URI, b"edge"));
        let subtrees = [long_dns_name.as_slice(), &edge_uri].concat();
        let encoded = encode_der(TAG_PERMITTED_SUBTREES, &subtrees);

        let (constraints, others) = split_constraints(&encoded).unwrap();
        assert_eq!(constraints.permitted, ["edge"]);
        assert_eq!(others, encode_der(TAG_PERMITTED_SUBTREES, &long_dns_name));

        for len in 1..encoded.len() {
            assert!(split_constraints(&encoded[..len]).is_none(), "{len}");
        }
        assert!(split_constraints(&[]).is_some_and(|(_, others)| others.is_empty()));
    }
}
