//! Maps quinn's connection errors to `Closed`. A peer's reason text is escaped and truncated here,
//! before any other use.

use std::net::SocketAddr;

use phalanx_proto::{Error, util::display::one_line, wire::CloseCode};
use quinn::{ConnectionError, RecvStream, SendStream, TransportErrorCode, VarInt};

/// QUIC carries TLS alerts as 0x100 + the alert.
const TLS_ALERT_BASE: u64 = 0x100;

/// Why a connection ended. The number spaces overlap: 1 is `LEFT` in phalanx and an internal error
/// in QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCause {
    /// A node closed it with an application code.
    Node(CloseCode),
    /// TLS refused the handshake, with an alert (RFC 8446 §6).
    Tls(u8),
    /// A QUIC transport error (RFC 9000 §20.1), a reset or a timeout.
    Lost,
}

impl CloseCause {
    fn from_quic_code(code: u64) -> Self {
        let Some(offset) = code.checked_sub(TLS_ALERT_BASE) else {
            return Self::Lost;
        };

        match u8::try_from(offset) {
            Ok(alert) => Self::Tls(alert),
            Err(_) => Self::Lost,
        }
    }

    /// The application code; `UNSPECIFIED` if there is none.
    pub(crate) const fn code(self) -> CloseCode {
        match self {
            Self::Node(code) => code,
            Self::Tls(_) | Self::Lost => CloseCode::UNSPECIFIED,
        }
    }

    /// The number that appears in the API and in logs.
    pub(crate) const fn number(self) -> u64 {
        match self {
            Self::Node(code) => code.0,
            Self::Tls(alert) => TLS_ALERT_BASE + alert as u64,
            Self::Lost => CloseCode::UNSPECIFIED.0,
        }
    }

    /// The name that appears in the API, which is the same for all TLS alerts.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Tls(_) => "tls-alert",
            Self::Node(_) | Self::Lost => self.code().name(),
        }
    }

    /// The label for counters and logs, from a fixed set regardless of what a peer sends.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Tls(alert) => alert_name(alert),
            Self::Node(_) | Self::Lost => self.code().name(),
        }
    }
}

/// How a connection ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closed {
    pub(crate) cause: CloseCause,
    /// Escaped, one line.
    pub(crate) reason: String,
    pub(crate) by_peer: bool,
}

impl Closed {
    /// A close by this node.
    pub(crate) fn local(code: CloseCode, reason: impl AsRef<str>) -> Self {
        Self {
            cause: CloseCause::Node(code),
            reason: one_line(reason.as_ref()),
            by_peer: false,
        }
    }

    pub(crate) fn lost(reason: impl AsRef<str>) -> Self {
        Self {
            cause: CloseCause::Lost,
            reason: one_line(reason.as_ref()),
            by_peer: false,
        }
    }

    /// Whether either side refused the other, as opposed to a timeout or a crash.
    pub(crate) fn is_refusal(&self) -> bool {
        !matches!(
            self.cause,
            CloseCause::Lost | CloseCause::Node(CloseCode::UNSPECIFIED)
        )
    }

    /// Converts to the error of a dial.
    pub(crate) fn into_dial_error(self, address: SocketAddr) -> Error {
        let address = address.to_string();
        // An old peer's own reason cannot name the step that helps.
        let reason = match self.cause.code().advice() {
            Some(advice) if self.by_peer => format!("{}; {advice}", self.reason),
            _ => self.reason.clone(),
        };

        if self.is_refusal() {
            Error::Refused {
                address,
                code: self.cause.number(),
                reason,
            }
        } else {
            Error::Unreachable { address, reason }
        }
    }

    pub(crate) fn from_quinn(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::ApplicationClosed(close) => Self {
                cause: CloseCause::Node(CloseCode(close.error_code.into_inner())),
                reason: one_line(&String::from_utf8_lossy(&close.reason)),
                by_peer: true,
            },
            ConnectionError::ConnectionClosed(close) => {
                let detail = String::from_utf8_lossy(&close.reason);
                Self {
                    by_peer: true,
                    ..Self::from_transport_error(close.error_code, &detail)
                }
            }
            ConnectionError::TransportError(error) => {
                Self::from_transport_error(error.code, &error.reason)
            }
            other => Self::lost(other.to_string()),
        }
    }

    /// A close by this node's QUIC or TLS layer.
    fn from_transport_error(code: TransportErrorCode, detail: &str) -> Self {
        let cause = CloseCause::from_quic_code(code.into());
        let label = match cause {
            CloseCause::Tls(alert) => format!("TLS alert {}", alert_name(alert)),
            _ => format!("QUIC: {code}"),
        };
        let reason = if detail.is_empty() {
            label
        } else {
            format!("{label}: {detail}")
        };

        Self {
            cause,
            reason: one_line(&reason),
            by_peer: false,
        }
    }
}

/// Whether the number of a close means that a certificate was refused, by TLS or after the
/// handshake.
#[cfg(feature = "authority")]
pub(crate) fn is_certificate_refusal(number: u64) -> bool {
    number == CloseCode::NO_LONGER_TRUSTED.0
        || matches!(CloseCause::from_quic_code(number), CloseCause::Tls(_))
}

/// The code as QUIC's variable-length integer; all of phalanx's codes fit.
pub(crate) fn varint(code: CloseCode) -> VarInt {
    VarInt::from_u64(code.0).unwrap_or(VarInt::MAX)
}

/// Closes with a code and a reason that fits into one packet.
pub(crate) fn close(connection: &quinn::Connection, closed: &Closed) {
    connection.close(varint(closed.cause.code()), closed.reason.as_bytes());
}

/// Ends both halves of a stream with a code. A half that has ended already stays as it is.
pub(super) fn reset(send: &mut SendStream, recv: &mut RecvStream, code: CloseCode) {
    let _ = send.reset(varint(code));
    let _ = recv.stop(varint(code));
}

/// The alerts of RFC 8446 §6 that a handshake can produce.
const fn alert_name(alert: u8) -> &'static str {
    match alert {
        10 => "unexpected_message",
        40 => "handshake_failure",
        42 => "bad_certificate",
        43 => "unsupported_certificate",
        44 => "certificate_revoked",
        45 => "certificate_expired",
        46 => "certificate_unknown",
        47 => "illegal_parameter",
        48 => "unknown_ca",
        49 => "access_denied",
        50 => "decode_error",
        51 => "decrypt_error",
        70 => "protocol_version",
        71 => "insufficient_security",
        80 => "internal_error",
        109 => "missing_extension",
        112 => "unrecognized_name",
        116 => "certificate_required",
        120 => "no_application_protocol",
        _ => "other_alert",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peers_reason_stays_on_one_line() {
        assert_eq!(one_line("a\n\u{1b}[31mb"), "a\\n\\u{1b}[31mb");
        let many_newlines = "\n".repeat(65_536);
        let escaped_len_max = 2 * phalanx_proto::util::display::REASON_LEN_MAX;
        assert!(one_line(&many_newlines).len() <= escaped_len_max);
        assert_eq!(one_line("it is \"x\""), "it is \"x\"");
    }

    #[test]
    fn a_quic_error_code_is_never_read_as_an_application_code() {
        for code in 0..0x400 {
            let cause = CloseCause::from_quic_code(code);
            let is_tls_alert = (0x100..0x200).contains(&code);
            let expected_number = if is_tls_alert { code } else { 0 };

            assert_eq!(cause.code(), CloseCode::UNSPECIFIED, "{code:#x}");
            assert_eq!(cause.number(), expected_number);
        }

        // An application code is never read as a TLS alert.
        assert_eq!(CloseCause::Node(CloseCode(0x130)).label(), "unknown");
    }

    #[test]
    fn causes_have_names() {
        let unknown_ca = CloseCause::from_quic_code(0x130);
        let certificate_required = CloseCause::from_quic_code(0x174);
        let application_error = CloseCause::from_quic_code(0x0c);
        let duplicate_id = CloseCause::Node(CloseCode::DUPLICATE_ID);
        let cases = [
            (unknown_ca, "tls-alert", "unknown_ca"),
            (certificate_required, "tls-alert", "certificate_required"),
            (application_error, "unspecified", "unspecified"),
            (duplicate_id, "duplicate-id", "duplicate-id"),
            (CloseCause::Node(CloseCode(77_777)), "unknown", "unknown"),
        ];

        for (cause, name, label) in cases {
            assert_eq!((cause.name(), cause.label()), (name, label), "{cause:?}");
        }
    }
}
