//! Derives node ids from the names in other authorities' certificates: a DNS pattern or a SPIFFE
//! prefix (`tls.names`).

use std::fmt;

use phalanx_proto::{NodeId, util::display};
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use super::{
    spiffe::{SpiffeName, cluster_name_problem},
    x509,
};

const REMEDY: &str = "use a DNS pattern such as \"*.lb.example.com\", or a SPIFFE prefix such as \
                      \"spiffe://example.com/ns/edge/sa\"";
/// The maximum number of a refused certificate's names that a message lists.
const LISTED_NAMES_MAX: usize = 3;

/// The names that count as members, in place of `spiffe://<cluster>/node/<id>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NameRule {
    /// `<prefix>*<suffix>.<domain>`. The first label is the id, and the domain is the cluster's
    /// name.
    Dns {
        prefix: String,
        suffix: String,
        domain: String,
    },
    /// `spiffe://<domain><path>/<id>`. The trust domain is the cluster's name.
    Spiffe { domain: String, path: String },
}

impl NameRule {
    /// Parses a rule. `Err` has the reason and the remedy.
    pub(crate) fn parse(text: &str) -> Result<Self, (String, &'static str)> {
        let rule = match text.strip_prefix("spiffe://") {
            Some(rest) => Self::parse_spiffe(rest),
            None => Self::parse_dns(&text.to_ascii_lowercase()),
        };
        let rule = rule.map_err(|reason| (reason.to_owned(), REMEDY))?;

        if let Some(problem) = cluster_name_problem(rule.cluster()) {
            let reason = format!("its domain cannot name a cluster: {problem}");
            return Err((reason, REMEDY));
        }

        Ok(rule)
    }

    fn parse_spiffe(rest: &str) -> Result<Self, &'static str> {
        let rest = rest
            .strip_suffix("/*")
            .or(rest.strip_suffix('/'))
            .unwrap_or(rest);
        let path_start = rest.find('/').unwrap_or(rest.len());
        let (domain, path) = rest.split_at(path_start);

        let mut segments = path.split('/').skip(1);
        if segments.any(|segment| NodeId::new(segment).is_err()) {
            return Err(
                "a segment of its path is empty, or has other characters than A-Z a-z 0-9 . _ -",
            );
        }

        Ok(Self::Spiffe {
            domain: domain.into(),
            path: path.into(),
        })
    }

    fn parse_dns(pattern: &str) -> Result<Self, &'static str> {
        let (label, domain) = pattern
            .trim_end_matches('.')
            .split_once('.')
            .ok_or("it has no domain")?;
        let (prefix, suffix) = label.split_once('*').ok_or("its first label has no *")?;

        // The `x` replaces the wildcard, so that the rest of the label is checked as a node id.
        if NodeId::new(format!("{prefix}x{suffix}")).is_err() {
            return Err("its first label may have one *, and otherwise only a-z 0-9 _ -");
        }

        Ok(Self::Dns {
            prefix: prefix.into(),
            suffix: suffix.into(),
            domain: domain.into(),
        })
    }

    fn cluster(&self) -> &str {
        let (Self::Dns { domain, .. } | Self::Spiffe { domain, .. }) = self;
        domain
    }

    /// The node that a certificate names: by the rule if there is one, else by phalanx's own URI.
    /// `Err` is a one-line reason.
    pub(crate) fn name_in(
        rule: Option<&Self>,
        der: &CertificateDer<'_>,
    ) -> Result<SpiffeName, String> {
        let Some(rule) = rule else {
            return SpiffeName::from_certificate(der);
        };

        let names = match rule {
            Self::Dns { .. } => dns_names(der)?,
            Self::Spiffe { .. } => vec![x509::only_uri(der)?],
        };

        let mut nodes: Vec<_> = names.iter().filter_map(|name| rule.node_of(name)).collect();
        nodes.sort();
        nodes.dedup();

        if names.is_empty() {
            return Err(format!("it has no DNS name, and tls.names asks for {rule}"));
        }

        match nodes.as_slice() {
            [matched] => Ok(SpiffeName {
                cluster: rule.cluster().into(),
                zone: None,
                node: matched.node_id(),
            }),
            [] => Err(format!(
                "it names {}, which is outside of tls.names = {rule}",
                list_names(&names)
            )),
            _ => Err(format!(
                "{} of its names fit tls.names = {rule}, so it names no single node",
                nodes.len()
            )),
        }
    }

    /// The node that `name` identifies, or `None` if the name is outside the rule.
    fn node_of(&self, name: &str) -> Option<MatchedNode> {
        let id = match self {
            Self::Dns {
                prefix,
                suffix,
                domain,
            } => {
                let (label, rest) = name.split_once('.')?;
                if rest != domain {
                    return None;
                }

                let wildcard = label
                    .strip_prefix(prefix.as_str())?
                    .strip_suffix(suffix.as_str())?;
                match wildcard {
                    "" => return None,
                    "*" => return Some(MatchedNode::Shared),
                    _ => label,
                }
            }
            Self::Spiffe { domain, path } => {
                let after_domain = name
                    .strip_prefix("spiffe://")?
                    .strip_prefix(domain.as_str())?;
                let after_path = after_domain.strip_prefix(path.as_str())?;

                // The rule's own path is the shared name. A bare trust domain names nothing.
                if after_path.is_empty() && !path.is_empty() {
                    return Some(MatchedNode::Shared);
                }
                after_path.strip_prefix('/')?
            }
        };

        // An id has no slash, so that two names never yield the same one.
        NodeId::new(id).ok().map(MatchedNode::Single)
    }
}

/// The node that a name within the rule identifies.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MatchedNode {
    /// The name is the rule itself, which replicas share.
    Shared,
    Single(NodeId),
}

impl MatchedNode {
    fn node_id(&self) -> Option<NodeId> {
        match self {
            Self::Shared => None,
            Self::Single(id) => Some(id.clone()),
        }
    }
}

impl fmt::Display for NameRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns {
                prefix,
                suffix,
                domain,
            } => write!(f, "\"{prefix}*{suffix}.{domain}\""),
            Self::Spiffe { domain, path } => write!(f, "\"spiffe://{domain}{path}/*\""),
        }
    }
}

/// Formats the first few names for a message.
fn list_names(names: &[String]) -> String {
    let quoted: Vec<_> = names
        .iter()
        .take(LISTED_NAMES_MAX)
        .map(|name| display::quoted(name))
        .collect();
    quoted.join(", ")
}

/// The DNS names in lower case, as webpki reads them. These are the names that webpki has checked
/// against name constraints.
fn dns_names(der: &CertificateDer<'_>) -> Result<Vec<String>, String> {
    let certificate = EndEntityCert::try_from(der)
        .map_err(|error| format!("it is not a readable certificate ({error})"))?;
    let names = certificate.valid_dns_names().map(str::to_ascii_lowercase);
    Ok(names.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_within_the_rule_yields_a_node() {
        let shared = "(shared)";
        let outside = "(outside)";

        for (rule, name, expected) in [
            ("*.lb.example.com", "edge-1.lb.example.com", "edge-1"),
            ("*.LB.example.com.", "edge-1.lb.example.com", "edge-1"),
            ("*.lb.example.com", "*.lb.example.com", shared),
            ("*.lb.example.com", "edge-1.staging.lb.example.com", outside),
            (
                "*.lb.example.com",
                "edge-1.lb.example.com.evil.org",
                outside,
            ),
            ("*.lb.example.com", "edge-1.xlb.example.com", outside),
            ("*.lb.example.com", "lb.example.com", outside),
            ("lb-*.example.com", "lb-7.example.com", "lb-7"),
            ("lb-*.example.com", "lb-.example.com", outside),
            ("lb-*.example.com", "*.example.com", outside),
            ("*-prod.example.com", "db-staging.example.com", outside),
            (
                "spiffe://td/ns/edge/sa",
                "spiffe://td/ns/edge/sa/lb-1",
                "lb-1",
            ),
            (
                "spiffe://td/ns/edge/sa/",
                "spiffe://td/ns/edge/sa/lb-1",
                "lb-1",
            ),
            (
                "spiffe://td/ns/edge/sa/*",
                "spiffe://td/ns/edge/sa/lb-1",
                "lb-1",
            ),
            (
                "spiffe://td/ns/edge/sa/lb",
                "spiffe://td/ns/edge/sa/lb",
                shared,
            ),
            (
                "spiffe://td/ns/edge/sa/lb",
                "spiffe://td/ns/edge/sa/lb-1",
                outside,
            ),
            (
                "spiffe://td/ns/edge",
                "spiffe://td/ns/edge/sa/lb-1",
                outside,
            ),
            (
                "spiffe://td/ns/edge/sa",
                "spiffe://td/ns/edge/sa/..",
                outside,
            ),
            (
                "spiffe://td/ns/edge/sa",
                "spiffe://td/ns/staging/sa/lb-1",
                outside,
            ),
            ("spiffe://td", "spiffe://td.evil/lb-1", outside),
            ("spiffe://td", "spiffe://td", outside),
        ] {
            let actual = match NameRule::parse(rule).unwrap().node_of(name) {
                None => outside.into(),
                Some(MatchedNode::Shared) => shared.into(),
                Some(MatchedNode::Single(node)) => node.to_string(),
            };
            assert_eq!(actual, expected, "{name} by {rule}");
        }
    }

    #[test]
    fn a_rule_that_could_admit_more_than_intended_is_refused() {
        for rule in [
            "",
            "*",
            "*.",
            "lb.example.com",
            "*.*.example.com",
            "**.example.com",
            "spiffe://",
            "spiffe://td/*/sa",
        ] {
            assert!(NameRule::parse(rule).is_err(), "{rule}");
        }
    }
}
