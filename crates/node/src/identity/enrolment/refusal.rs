//! An issuer's final refusal. The wire carries it as a string, and clients of all releases act on
//! two of those strings.

use std::fmt;

const REVOKED: &str = "it was revoked";
const INVALID_REQUEST_PREFIX: &str = "its signing request is faulty: ";

/// The reason for a final refusal. It displays as on the wire: a clause about the client's token or
/// certificate.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum IssuerRefusal {
    Revoked,
    /// The signing request is invalid for this reason. An issuer checks the request last, so the
    /// token itself is good.
    InvalidRequest(String),
    /// A reason that is only displayed.
    Other(String),
}

impl IssuerRefusal {
    /// Reads the reason in an issuer's answer.
    pub(crate) fn parse(reason: &str) -> Self {
        if reason == REVOKED {
            return Self::Revoked;
        }

        match reason.strip_prefix(INVALID_REQUEST_PREFIX) {
            Some(detail) => Self::InvalidRequest(detail.into()),
            None => Self::Other(reason.into()),
        }
    }
}

impl fmt::Display for IssuerRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Revoked => f.write_str(REVOKED),
            Self::InvalidRequest(detail) => write!(f, "{INVALID_REQUEST_PREFIX}{detail}"),
            Self::Other(reason) => f.write_str(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_the_text_that_all_releases_read() {
        let invalid_request = IssuerRefusal::InvalidRequest("empty".into());
        let other = IssuerRefusal::Other("it was revoked, perhaps".into());

        for (text, refusal) in [
            ("it was revoked", IssuerRefusal::Revoked),
            ("its signing request is faulty: empty", invalid_request),
            ("it was revoked, perhaps", other),
        ] {
            assert_eq!(refusal.to_string(), text);
            assert_eq!(IssuerRefusal::parse(text), refusal);
        }
    }
}
