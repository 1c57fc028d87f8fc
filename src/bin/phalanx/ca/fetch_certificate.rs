//! Fetches a running node's certificate, through a handshake that ends once the node has proved
//! that it has the key.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use quinn::crypto::rustls::QuicClientConfig;
#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs as backend;
#[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
use rustls::crypto::ring as backend;
use rustls::{
    DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
};

const ALPN: &[u8] = b"phalanx/1";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The certificate of the node at `address`, in DER.
pub(crate) fn certificate(address: &str) -> Result<CertificateDer<'static>, String> {
    let addresses = address.to_socket_addrs().map_err(|error| {
        format!("address {address}: it cannot be resolved ({error}); use HOST:PORT")
    })?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| {
            format!("cannot ask {address}: {error}; check the limits of this process")
        })?;

    let mut last_error = "it has no address".to_owned();
    for address in addresses {
        match runtime.block_on(presented_by(address)) {
            Ok(der) => return Ok(der),
            Err(error) => last_error = error,
        }
    }

    Err(format!(
        "node {address}: it showed no certificate ({last_error}); check the address, the port and the firewall \
         (UDP), or give its certificate file with --shown"
    ))
}

async fn presented_by(address: SocketAddr) -> Result<CertificateDer<'static>, String> {
    #[cfg_attr(
        not(feature = "aws-lc-rs"),
        expect(deprecated, reason = "ring is the build's own choice")
    )]
    let provider = Arc::new(backend::default_provider());
    let recorder = Arc::new(CertificateRecorder {
        provider: Arc::clone(&provider),
        presented: Mutex::default(),
    });

    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| error.to_string())?
        .dangerous() // no data is sent, and the caller checks the certificate
        .with_custom_certificate_verifier(Arc::clone(&recorder) as Arc<dyn ServerCertVerifier>)
        .with_no_client_auth();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let tls = QuicClientConfig::try_from(tls).map_err(|error| error.to_string())?;

    let local: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let mut endpoint = quinn::Endpoint::client(local).map_err(|error| error.to_string())?;
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(tls)));

    let connecting = endpoint
        .connect(address, "phalanx")
        .map_err(|error| error.to_string())?;
    // The node refuses a client without a certificate, but only after presenting its own.
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await;
    let presented = recorder.take_certificate();
    let no_error = quinn::VarInt::from_u32(0);
    endpoint.close(no_error, b"asked");

    presented.ok_or_else(|| match handshake {
        Err(_) => format!("no answer within {HANDSHAKE_TIMEOUT:?}"),
        Ok(Err(error)) => error.to_string(),
        Ok(Ok(_)) => "the handshake showed none".into(),
    })
}

/// Records the certificate whose key the peer has proved to hold.
#[derive(Debug)]
struct CertificateRecorder {
    provider: Arc<CryptoProvider>,
    presented: Mutex<Option<CertificateDer<'static>>>,
}

impl CertificateRecorder {
    fn take_certificate(&self) -> Option<CertificateDer<'static>> {
        let mut presented = self
            .presented
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        presented.take()
    }
}

impl ServerCertVerifier for CertificateRecorder {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("QUIC has TLS 1.3 only".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        let verified =
            rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)?;

        let mut presented = self
            .presented
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *presented = Some(certificate.clone().into_owned());

        Ok(verified)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
