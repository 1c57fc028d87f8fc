//! The name in a certificate: `spiffe://<cluster>/node/<node-id>`,
//! `spiffe://<cluster>/zone/<zone>/node/<node-id>` where it pins the node's zone, or
//! `spiffe://<cluster>/shared`. Compared byte for byte: nothing is decoded, folded or normalised,
//! so one name has one spelling.

use std::fmt;

use phalanx_proto::{Error, NodeId, util::display, wire::limits::ZONE_LEN_MAX};
use rustls::pki_types::CertificateDer;

use super::x509;

/// The longest cluster name, in bytes.
const CLUSTER_LEN_MAX: usize = 255;
/// The maximum number of characters of an invalid name that an error shows.
const DISPLAY_LEN_MAX: usize = 80;

/// The identity that a certificate asserts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpiffeName {
    pub cluster: String,
    /// The pinned zone, if any.
    pub(crate) zone: Option<String>,
    /// `None`: a certificate that several nodes share.
    pub(crate) node: Option<NodeId>,
}

impl SpiffeName {
    /// Reads the name from the certificate's only URI. `Err` is a one-line reason.
    pub fn from_certificate(der: &CertificateDer<'_>) -> Result<Self, String> {
        let uri = x509::only_uri(der)?;
        Self::parse(&uri)
    }

    pub fn parse(uri: &str) -> Result<Self, String> {
        let error = |reason: &str| format!("{} {reason}", display::quoted(uri));

        let Some(name) = uri.strip_prefix("spiffe://") else {
            return Err(error("does not begin with spiffe://"));
        };
        let Some((cluster, path)) = name.split_once('/') else {
            return Err(error("names no node"));
        };
        if let Some(problem) = cluster_name_problem(cluster) {
            let reason = format!("has a cluster name that is invalid: {problem}");
            return Err(error(&reason));
        }

        let (zone, path) = split_zone(path);
        if let Some(problem) = zone.and_then(zone_name_problem) {
            return Err(error(&format!("has a zone that is invalid: {problem}")));
        }

        let node = if let Some(raw_id) = path.strip_prefix("node/") {
            let id = NodeId::new(raw_id).map_err(|_| error("has a node id that is invalid"))?;
            Some(id)
        } else if path == "shared" && zone.is_none() {
            None
        } else {
            let reason = "is neither /node/<id>, nor /zone/<zone>/node/<id>, nor /shared";
            return Err(error(reason));
        };

        Ok(Self {
            cluster: cluster.into(),
            zone: zone.map(Into::into),
            node,
        })
    }

    /// Whether both names are equal, ignoring the zone.
    pub(crate) fn is_same_node(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.node == other.node
    }
}

/// Splits a leading `zone/<zone>/` off a path.
fn split_zone(path: &str) -> (Option<&str>, &str) {
    let after_prefix = path.strip_prefix("zone/");
    match after_prefix.and_then(|rest| rest.split_once('/')) {
        Some((zone, rest)) => (Some(zone), rest),
        None => (None, path),
    }
}

impl fmt::Display for SpiffeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "spiffe://{}", self.cluster)?;
        if let Some(zone) = &self.zone {
            write!(f, "/zone/{zone}")?;
        }
        match &self.node {
            Some(node) => write!(f, "/node/{node}"),
            None => f.write_str("/shared"),
        }
    }
}

#[cfg_attr(
    not(feature = "authority"),
    expect(dead_code, reason = "only an authority is given a bare name")
)]
pub(crate) fn check_cluster_name(name: &str) -> Result<(), Error> {
    match cluster_name_problem(name) {
        None => Ok(()),
        Some(reason) => Err(Error::InvalidClusterName {
            name: display::truncated(name, DISPLAY_LEN_MAX),
            fault: reason,
        }),
    }
}

pub(super) fn cluster_name_problem(name: &str) -> Option<String> {
    if name.is_empty() {
        return Some("it is empty".into());
    }

    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-');
    if let Some(character) = name.chars().find(|c| !is_allowed(*c)) {
        return Some(format!("{character:?} is not allowed"));
    }

    if name.len() > CLUSTER_LEN_MAX {
        return Some(format!("it has {} characters", name.len()));
    }
    None
}

/// Checks a zone's name against the characters that SPIFFE allows in a path.
pub(crate) fn zone_name_problem(name: &str) -> Option<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if let Some(character) = name.chars().find(|c| !is_allowed(*c)) {
        return Some(format!("{character:?} is not allowed"));
    }

    if matches!(name, "" | "." | "..") {
        return Some(format!("{name:?} is not a valid name"));
    }
    if name.len() > ZONE_LEN_MAX {
        return Some(format!("it has {} characters", name.len()));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_spelling() {
        for uri in [
            "spiffe://edge/node/lb-1.fra",
            "spiffe://edge/zone/Fra-1/node/lb-1",
            "spiffe://e_d.g-9/shared",
            "spiffe://node/node/node",
            "spiffe://zone/zone/zone/node/zone",
        ] {
            assert_eq!(SpiffeName::parse(uri).unwrap().to_string(), uri);
        }

        let longest = format!("spiffe://{}/node/{}", "c".repeat(255), "n".repeat(128));
        assert_eq!(SpiffeName::parse(&longest).unwrap().to_string(), longest);
    }

    #[test]
    fn every_other_form_is_refused_in_one_escaped_line() {
        let long_id = format!("spiffe://c/node/{}", "n".repeat(129));
        let long_zone = format!("spiffe://c/zone/{}/node/n", "z".repeat(65));
        let long_cluster = format!("spiffe://{}/node/n", "c".repeat(256));

        for (uri, expected) in [
            ("", "does not begin"),
            ("https://c/node/n", "does not begin"),
            ("SPIFFE://c/node/n", "does not begin"),
            (" spiffe://c/node/n", "does not begin"),
            ("spiffe://c", "names no node"),
            ("spiffe:///node/n", "it is empty"),
            ("spiffe://C/node/n", "'C' is not allowed"),
            ("spiffe://c:443/node/n", "':' is not allowed"),
            ("spiffe://u@c/node/n", "'@' is not allowed"),
            ("spiffe://с/node/n", "is not allowed"), // a Cyrillic letter
            ("spiffe://c/node/", "node id"),
            ("spiffe://c/node/.", "node id"),
            ("spiffe://c/node/..", "node id"),
            ("spiffe://c/node/a/b", "node id"),
            ("spiffe://c/node/a%2eb", "node id"),
            ("spiffe://c/node/a?q", "node id"),
            ("spiffe://c/node/a#f", "node id"),
            (
                "spiffe://c/node/a\n\u{1b}[31m\u{202e}",
                r"\n\u{1b}[31m\u{202e}",
            ),
            ("spiffe://c/Node/a", "neither"),
            ("spiffe://c//node/a", "neither"),
            ("spiffe://c/shared/", "neither"),
            ("spiffe://c/shared/a", "neither"),
            ("spiffe://c/zone/z", "neither"),
            ("spiffe://c/zone/z/shared", "neither"),
            ("spiffe://c/zone/z/zone/z/node/a", "neither"),
            ("spiffe://c/zone//node/a", "zone that is invalid"),
            ("spiffe://c/zone/../node/a", "zone that is invalid"),
            ("spiffe://c/zone/a%20b/node/a", "'%' is not allowed"),
            (&long_zone, "65 characters"),
            (&long_id, "node id"),
            (&long_cluster, "256 characters"),
        ] {
            let error = SpiffeName::parse(uri).unwrap_err();
            assert!(error.contains(expected), "{uri:?}: {error}");
            assert!(!error.contains(char::is_control), "{error:?}");
            assert!(error.len() < 500, "{error:?}");
        }
    }
}
