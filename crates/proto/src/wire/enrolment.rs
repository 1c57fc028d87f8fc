//! The request to an issuer's port, and its answer. Each fills one direction of the connection's
//! only stream.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::roles::FleetRoles;

pub const ALPN: &[u8] = b"phalanx-enrol/1";
/// Ten times the length of a signing request with an RSA key of 4,096 bits.
pub const REQUEST_LEN_MAX: usize = 16 * 1024;
/// The longest revocation list, and a mebibyte for the rest.
pub const ANSWER_LEN_MAX: usize = 17 * 1024 * 1024;
/// The time for a request and its answer, after the handshake.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for a certificate. The client's certificate identifies the subject.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolRequest {
    /// A signing request (PKCS #10) in DER. Empty in a renewal, whose key the handshake has proved.
    pub csr: Bytes,
    /// The request is a dry run: the client only wants to know whether it would be refused, so the
    /// issuer logs nothing. The answer's chain then omits the client's certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_trial: bool,
}

impl EnrolRequest {
    /// A dry run, which uses up no token, since it has no key.
    pub fn trial() -> Self {
        Self {
            csr: Bytes::new(),
            is_trial: true,
        }
    }
}

/// A certificate, or the reason why there is none. All certificates and lists are in DER.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolAnswer {
    /// Empty in a refusal.
    pub chain: Vec<Bytes>,
    pub reason: String,
    /// Repeating the request would change nothing.
    pub is_final: bool,
    /// Members to join through.
    pub seeds: Vec<SocketAddr>,
    /// The trusted roots, sent only to a client with a token. The client keeps those that its token
    /// pins.
    pub roots: Vec<Bytes>,
    /// The revocation lists. A client with a token gets all of them, as does a revoked client, as
    /// proof. A renewal gets only the issuer's own list.
    pub lists: Vec<Bytes>,
    /// The fleet's roles, sent only to a client with a token, and only if the issuer's node has
    /// roles on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roles: Option<FleetRoles>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::roles::Roles,
        wire::codec::{decode, encode},
    };

    #[test]
    fn the_bytes_of_version_1_are_unchanged() {
        let request = EnrolRequest {
            csr: "r".into(),
            is_trial: false,
        };
        let request_bytes = b"\x91\xc4\x01r";
        assert_eq!(encode(&request), request_bytes);
        assert!(!decode::<EnrolRequest>(request_bytes).unwrap().is_trial);

        let refusal = EnrolAnswer {
            reason: "no".into(),
            is_final: true,
            ..EnrolAnswer::default()
        };
        let refusal_bytes = b"\x96\x90\xa2no\xc3\x90\x90\x90";
        assert_eq!(encode(&refusal), refusal_bytes);
        assert_eq!(decode::<EnrolAnswer>(refusal_bytes).unwrap(), refusal);
    }

    #[test]
    fn new_elements_come_last_where_every_reader_skips_them() {
        assert_eq!(encode(&EnrolRequest::trial()), b"\x92\xc4\x00\xc3");

        let extended = decode::<EnrolRequest>(b"\x93\xc4\x01r\xc2\xa5later").unwrap();
        assert_eq!(extended.csr, "r");

        let roles = FleetRoles {
            mode: Roles::Enforce,
            ..FleetRoles::default()
        };
        let answer = EnrolAnswer {
            roles: Some(roles),
            ..EnrolAnswer::default()
        };
        assert_eq!(
            encode(&answer),
            b"\x97\x90\xa0\xc2\x90\x90\x90\x92\xa7enforce\x90"
        );
    }
}
