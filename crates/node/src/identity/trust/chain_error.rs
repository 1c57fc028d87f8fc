//! Translates the errors of chain validation into a counter, a TLS alert and a line for the log.

use std::{io, sync::Arc};

use rustls::{CertificateError, ExtendedKeyPurpose, OtherError, pki_types::UnixTime};
use webpki::{
    RequiredEkuNotFoundContext, UnsupportedSignatureAlgorithmContext,
    UnsupportedSignatureAlgorithmForPublicKeyContext,
};

use super::{Rejection, RejectionKind, Role};
use crate::identity::{CHAIN_MAX, SpiffeName, crypto::describe_unsupported_algorithm, x509};

const UNKNOWN_ISSUER: &str = "no certificate authority trusted here issued it; if an intermediate \
    one did, its certificate must follow in the same file";
const BAD_SIGNATURE: &str = "it names an authority trusted here, which did not sign it; if that \
    authority has a new key, tls.ca needs both of its certificates";

/// A `Rejection` without the certificate's name.
pub(super) struct ChainError {
    pub(super) kind: RejectionKind,
    pub(super) error: CertificateError,
    pub(super) reason: String,
    pub(super) is_in_intermediate: bool,
}

impl ChainError {
    pub(super) fn new(kind: RejectionKind, error: CertificateError, reason: String) -> Self {
        Self {
            kind,
            error,
            reason,
            is_in_intermediate: false,
        }
    }

    /// An error for which rustls has no variant.
    pub(super) fn other(kind: RejectionKind, reason: String) -> Self {
        let source = io::Error::other(reason.clone());
        let error = CertificateError::Other(OtherError(Arc::new(source)));
        Self::new(kind, error, reason)
    }

    /// An error about the name in a chain that is otherwise valid.
    pub(super) fn bad_name(kind: RejectionKind, reason: String) -> Self {
        let error = CertificateError::ApplicationVerificationFailure;
        Self::new(kind, error, reason)
    }

    pub(super) fn too_long() -> Self {
        let reason = format!("its chain has more than {CHAIN_MAX} certificates without the root");
        let error = CertificateError::UnknownIssuer;
        Self::new(RejectionKind::Malformed, error, reason)
    }

    /// Maps webpki's error as rustls does, so that the TLS alerts match those of its own verifiers.
    pub(super) fn from_webpki(error: webpki::Error, role: Role) -> Self {
        use webpki::Error as E;

        match error {
            E::CertExpired { time, not_after } => Self::new(
                RejectionKind::Expired,
                CertificateError::ExpiredContext { time, not_after },
                validity_reason("expired at", not_after, time),
            ),
            E::CertNotValidYet { time, not_before } => Self::new(
                RejectionKind::NotYetValid,
                CertificateError::NotValidYetContext { time, not_before },
                validity_reason("is valid from", not_before, time),
            ),
            E::InvalidCertValidity => Self::new(
                RejectionKind::Expired,
                CertificateError::Expired,
                "its validity, or an issuer's, ends before it begins".into(),
            ),
            E::UnknownIssuer => Self::new(
                RejectionKind::UnknownIssuer,
                CertificateError::UnknownIssuer,
                UNKNOWN_ISSUER.into(),
            ),
            E::CertRevoked => Self::new(
                RejectionKind::Revoked,
                CertificateError::Revoked,
                "its authority has revoked it, or an issuer of it is revoked".into(),
            ),
            E::UnknownRevocationStatus => Self::new(
                RejectionKind::NoList,
                CertificateError::UnknownRevocationStatus,
                "its authority has no revocation list here, and tls.crl-required is on".into(),
            ),
            E::InvalidSignatureForPublicKey => Self::new(
                RejectionKind::UnknownIssuer,
                CertificateError::BadSignature,
                BAD_SIGNATURE.into(),
            ),
            E::RequiredEkuNotFoundContext(context) => Self::missing_purpose(&context, role),
            E::MaximumPathDepthExceeded => Self::too_long(),
            E::PathLenConstraintViolated => {
                let reason = "an issuer of it may not have so many authorities below it (pathlen)";
                Self::malformed(error, reason.into())
            }
            E::EndEntityUsedAsCa => {
                let reason =
                    "an issuer of it may not issue certificates (CA:FALSE, or no keyCertSign)";
                Self::malformed(error, reason.into())
            }
            E::UnsupportedSignatureAlgorithmContext(context) => {
                Self::unsupported_algorithm(context)
            }
            E::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
                Self::unsupported_issuer_key(context)
            }
            E::BadDer | E::BadDerTime | E::TrailingData(_) => Self::new(
                RejectionKind::Malformed,
                CertificateError::BadEncoding,
                format!("it cannot be read ({error})"),
            ),
            _ => {
                let reason = format!("it breaks a rule of X.509 ({error})");
                Self::malformed(error, reason)
            }
        }
    }

    /// Adds the certificate's name, if it has one, to the reason.
    pub(super) fn into_rejection(self, name: Option<&SpiffeName>) -> Rejection {
        let subject = match name {
            Some(name) => format!("of {name}"),
            None => "without a node's name".into(),
        };

        Rejection {
            kind: self.kind,
            error: rustls::Error::InvalidCertificate(self.error),
            reason: format!("certificate {subject}: {}", self.reason),
            is_in_intermediate: self.is_in_intermediate,
        }
    }

    fn malformed(source: webpki::Error, reason: String) -> Self {
        let error = CertificateError::Other(OtherError(Arc::new(source)));
        Self::new(RejectionKind::Malformed, error, reason)
    }

    fn missing_purpose(context: &RequiredEkuNotFoundContext, role: Role) -> Self {
        let (required, name) = match role {
            Role::Dialled => (ExtendedKeyPurpose::ServerAuth, "serverAuth"),
            Role::Dialler => (ExtendedKeyPurpose::ClientAuth, "clientAuth"),
            Role::Signer | Role::Writer => {
                (ExtendedKeyPurpose::ServerAuth, "serverAuth or clientAuth")
            }
        };
        let presented = context.present.iter().map(|oid| key_purpose(oid)).collect();

        let error = CertificateError::InvalidPurposeContext {
            required,
            presented,
        };
        let reason = format!("its extended key usage lacks {name}");
        Self::new(RejectionKind::Purpose, error, reason)
    }

    fn unsupported_algorithm(context: UnsupportedSignatureAlgorithmContext) -> Self {
        let description = describe_unsupported_algorithm(&context.signature_algorithm_id);
        let reason = format!("it is signed with {description}");

        let error = CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: context.signature_algorithm_id,
            supported_algorithms: context.supported_algorithms,
        };
        Self::new(RejectionKind::Algorithm, error, reason)
    }

    fn unsupported_issuer_key(context: UnsupportedSignatureAlgorithmForPublicKeyContext) -> Self {
        let description = describe_unsupported_algorithm(&context.signature_algorithm_id);
        let reason = format!(
            "its issuer's key is of a kind not accepted for {description}, or another authority \
             of that name signed it"
        );

        let error = CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: context.signature_algorithm_id,
            public_key_algorithm_id: context.public_key_algorithm_id,
        };
        Self::new(RejectionKind::Algorithm, error, reason)
    }
}

/// Whether webpki reports this error in the same way for the leaf and for an intermediate, while
/// its reason mentions only one certificate.
pub(super) const fn may_be_in_intermediate(error: &webpki::Error) -> bool {
    use webpki::Error as E;

    matches!(
        error,
        E::BadDer
            | E::BadDerTime
            | E::ExtensionValueInvalid
            | E::MalformedExtensions
            | E::RequiredEkuNotFoundContext(_)
            | E::SignatureAlgorithmMismatch
            | E::TrailingData(_)
            | E::UnsupportedCertVersion
            | E::UnsupportedCriticalExtension
            | E::UnsupportedSignatureAlgorithmContext(_)
    )
}

/// The reason for refusing a chain at a time beyond one `limit` of its validity.
fn validity_reason(relation: &str, limit: UnixTime, now: UnixTime) -> String {
    let limit = x509::format_unix_time(limit);
    let now = x509::format_unix_time(now);
    format!("it, or an issuer of it, {relation} {limit}; the clock here says {now}")
}

fn key_purpose(oid: &[usize]) -> ExtendedKeyPurpose {
    const OID_SERVER_AUTH: &[usize] = &[1, 3, 6, 1, 5, 5, 7, 3, 1];
    const OID_CLIENT_AUTH: &[usize] = &[1, 3, 6, 1, 5, 5, 7, 3, 2];

    match oid {
        OID_SERVER_AUTH => ExtendedKeyPurpose::ServerAuth,
        OID_CLIENT_AUTH => ExtendedKeyPurpose::ClientAuth,
        _ => ExtendedKeyPurpose::Other(oid.to_vec()),
    }
}
