//! The attributes of tokens, issuers and enrolled nodes, as their certificates carry them:
//! `phalanx name=value …` in the subject's `description`. Every version ignores the subject, and
//! `openssl x509 -subject` shows it.

use x509_parser::{asn1_rs::oid, x509::X509Name};

const PREFIX: &str = "phalanx ";

/// A certificate's attributes. Unknown ones are skipped, so that later versions can add some.
#[derive(Clone, Debug, Default)]
pub(super) struct SubjectAttributes(String);

/// The origin of an enrolled node, which renewals leave unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EnrolmentOrigin<'a> {
    pub(super) node: &'a str,
    /// The token's serial number.
    pub(super) token: &'a str,
    /// The token's creation time, in seconds since 1970. The root's clock sets this time and the
    /// times of revocations, so an issuer that is missing a revocation cannot give a node a later
    /// time.
    pub(super) token_created_at: i64,
}

impl SubjectAttributes {
    pub(super) fn from_subject(subject: &X509Name<'_>) -> Self {
        let description = oid!(2.5.4.13);
        let attributes = subject
            .iter_by_oid(&description)
            .filter_map(|value| value.as_str().ok())
            .find_map(|text| text.strip_prefix(PREFIX))
            .unwrap_or_default();
        Self(attributes.into())
    }

    /// Adds attributes to a subject. Their values have no spaces.
    #[cfg(feature = "authority")]
    pub(super) fn add_to(subject: &mut rcgen::DistinguishedName, attributes: &[(&str, String)]) {
        let words: Vec<_> = attributes
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();

        let description = rcgen::DnType::CustomDnType(vec![2, 5, 4, 13]);
        subject.push(description, format!("{PREFIX}{}", words.join(" ")));
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0
            .split(' ')
            .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn enrolment_origin(&self) -> Option<EnrolmentOrigin<'_>> {
        let token = self.get("token")?;
        let node = self.get("node")?;
        let token_created_at = self.get("since")?.parse().ok()?;

        Some(EnrolmentOrigin {
            node,
            token,
            token_created_at,
        })
    }
}
