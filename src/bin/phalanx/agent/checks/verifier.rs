//! Verifies a backend's certificate, and describes failed handshakes.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use x509_parser::{certificate::Validity, parse_x509_certificate};

/// The webpki verifier, which also accepts a certificate that is itself one of the roots.
///
/// `openssl req -x509` marks a self-signed certificate as an authority. webpki refuses that from a
/// server; balancers do not.
#[derive(Debug)]
pub(super) struct BackendVerifier {
    /// `None` with `tls.skip-verify`. The handshake's signature is then skipped too: it proves
    /// nothing without a trusted certificate, and webpki cannot verify it for an X.509 version 1
    /// certificate.
    webpki: Option<Arc<WebPkiServerVerifier>>,
    schemes: Vec<SignatureScheme>,
    roots: Vec<CertificateDer<'static>>,
}

impl BackendVerifier {
    /// Returns `None` if no root is usable.
    pub(super) fn new(
        roots: Vec<CertificateDer<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> Option<Self> {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots.iter().cloned());

        let builder =
            WebPkiServerVerifier::builder_with_provider(store.into(), Arc::clone(provider));
        let verifier = builder.build().ok()?;
        Some(Self {
            webpki: Some(verifier),
            roots,
            ..Self::accepting_all(provider)
        })
    }

    pub(super) fn accepting_all(provider: &CryptoProvider) -> Self {
        let algorithms = &provider.signature_verification_algorithms;
        Self {
            webpki: None,
            schemes: algorithms.supported_schemes(),
            roots: Vec::new(),
        }
    }

    /// Whether a certificate is one of the roots, and within its validity period.
    fn is_valid_root(&self, presented: &CertificateDer<'_>, now: UnixTime) -> bool {
        if !self.roots.contains(presented) {
            return false;
        }

        let Ok((_, parsed)) = parse_x509_certificate(presented) else {
            return false;
        };
        is_valid_at(parsed.validity(), now)
    }
}

impl ServerCertVerifier for BackendVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(verifier) = &self.webpki else {
            return Ok(ServerCertVerified::assertion());
        };

        if self.is_valid_root(presented, now) {
            let certificate = presented.try_into()?;
            verify_server_name(&certificate, name)?;
            return Ok(ServerCertVerified::assertion());
        }

        verifier.verify_server_cert(presented, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(verifier) = &self.webpki else {
            return Ok(HandshakeSignatureValid::assertion());
        };
        verifier.verify_tls12_signature(message, presented, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(verifier) = &self.webpki else {
            return Ok(HandshakeSignatureValid::assertion());
        };
        verifier.verify_tls13_signature(message, presented, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}

pub(super) fn is_valid_at(validity: &Validity, now: UnixTime) -> bool {
    let period = validity.not_before.timestamp()..=validity.not_after.timestamp();
    period.contains(&now.as_secs().cast_signed())
}

/// Describes a failure. Unlike rustls's own message, the description does not contain the current
/// time.
pub(super) fn describe(error: &Error) -> String {
    const UNTRUSTED: &str = "its certificate is not trusted; see tls.ca";
    let certificate_error = match error {
        Error::InvalidCertificate(certificate_error) => certificate_error,
        Error::InvalidMessage(_) => return "the response is not TLS".into(),
        other => return format!("TLS: {other}"),
    };

    let text = match certificate_error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate has expired".into()
        }
        CertificateError::NotValidYetContext { .. } => "its certificate is not valid yet".into(),
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!(
                "its certificate lacks the alternative name {}; see tls.server-name",
                expected.to_str()
            )
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => UNTRUSTED.into(),
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => UNTRUSTED.into(),
            _ => format!("its certificate is invalid: {other}"),
        },
        other => format!("its certificate is invalid: {other}"),
    };

    format!("{text} (tls.skip-verify = true accepts any)")
}
