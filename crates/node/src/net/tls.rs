//! Configures rustls: TLS 1.3 only, mutual authentication, no early data. `identity::Trust`
//! verifies the chains.

use std::{
    fmt,
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Mutex},
};

use phalanx_proto::{Error, util::display::one_line};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    DigitallySignedStruct, DistinguishedName, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::verify_tls13_signature,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ClientHello, ResolvesServerCert, ServerSessionMemoryCache,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    time_provider::TimeProvider,
};

use crate::{
    identity::{self, CurrentCredentials, Device, Peer, Rejection, RejectionKind, Role},
    net::unix_now,
    util::{clock, log_backoff::KeyedLogBackoff, sync::lock},
};

/// The wire version, as the handshake negotiates it.
const ALPN: &[u8] = b"phalanx/1";
/// The maximum number of session tickets stored in each role.
const TICKETS_MAX: usize = 48;
/// The entries that a client's cache in rustls reserves for each server.
const CACHE_ENTRIES_PER_SERVER: usize = 8;
/// A server name for tests. It is never checked: the certificate's own name identifies the peer.
#[cfg(test)]
pub(crate) const SERVER_NAME: &str = "phalanx.cluster";

/// Gives rustls the current identity.
pub(crate) struct Tls {
    credentials: CurrentCredentials,
    /// Log back-off for refusals, by a hash of the refused chain.
    refusal_log: Mutex<KeyedLogBackoff<u64>>,
    hasher: RandomState,
    /// The handshakes in which a peer signed, which a resumed one skips.
    #[cfg(test)]
    pub(super) full_handshakes: std::sync::atomic::AtomicUsize,
}

impl Tls {
    pub(crate) fn new(credentials: CurrentCredentials) -> Arc<Self> {
        Arc::new(Self {
            credentials,
            refusal_log: Mutex::default(),
            hasher: RandomState::new(),
            #[cfg(test)]
            full_handshakes: 0.into(),
        })
    }

    pub(crate) fn credentials(&self) -> &CurrentCredentials {
        &self.credentials
    }

    /// The signing device, such as an HSM, if one holds the current key.
    pub(crate) fn device(&self) -> Option<Device> {
        self.credentials.get().identity.device().cloned()
    }

    /// Whether sessions are resumed. A ticket in memory must not replace a key that cannot
    /// leave its device.
    fn resumes_sessions(&self) -> bool {
        self.device().is_none()
    }

    /// Verifies a chain at the current time.
    pub(crate) fn verify_chain(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
    ) -> Result<Peer, Rejection> {
        self.credentials
            .get()
            .trust
            .authenticate(chain, role, unix_now())
    }

    /// Logs the certificate and the cause, which are missing from the failed handshake's error.
    fn log_refusal(&self, chain: &[CertificateDer<'_>], rejection: &Rejection) {
        let reason = one_line(&rejection.reason);
        let chain_hash = self.hasher.hash_one(chain);
        let times = lock(&self.refusal_log).record(chain_hash, clock::monotonic());

        if let Some(times) = times {
            tracing::warn!(
                target: "phalanx::net::tls",
                reason,
                times,
                advice = "if that node is yours, run `phalanx doctor` there and here",
                "a certificate was refused"
            );
        } else {
            tracing::debug!(target: "phalanx::net::tls", reason, "a certificate was refused");
        }
    }

    pub(crate) fn client_config(self: &Arc<Self>) -> Result<QuicClientConfig, Error> {
        let config = self.client(&[ALPN])?;
        QuicClientConfig::try_from(config).map_err(unusable_identity)
    }

    pub(super) fn client(self: &Arc<Self>, alpn: &[&[u8]]) -> Result<rustls::ClientConfig, Error> {
        let mut config = base_client_config(Arc::clone(self) as _, alpn)?;
        if self.resumes_sessions() {
            config.resumption =
                Resumption::in_memory_sessions(CACHE_ENTRIES_PER_SERVER * TICKETS_MAX);
        }
        Ok(config)
    }

    pub(crate) fn server_config(self: &Arc<Self>) -> Result<QuicServerConfig, Error> {
        let config = self.server()?;
        QuicServerConfig::try_from(config).map_err(unusable_identity)
    }

    fn server(self: &Arc<Self>) -> Result<rustls::ServerConfig, Error> {
        let mut config = base_server_config(Arc::clone(self) as _, ALPN)?;
        config.session_storage = ServerSessionMemoryCache::new(TICKETS_MAX);
        // One ticket follows each handshake, unless sessions are not resumed.
        let tickets_per_handshake = usize::from(self.resumes_sessions());
        config.send_tls13_tickets = tickets_per_handshake;
        Ok(config)
    }
}

/// One side of handshakes: a node at the cluster's port, an issuer, or an issuer's client.
pub(super) trait HandshakeSide: Send + Sync {
    /// The certificate that this side presents.
    fn certified_key(&self) -> Arc<CertifiedKey>;
    /// Checks the other side's chain.
    fn check(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<(), rustls::Error>;
    /// Lets tests count the handshakes that were not resumed.
    fn on_signature(&self) {}
}

impl HandshakeSide for Tls {
    fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.credentials.get().certified_key)
    }

    fn check(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        match self.credentials.get().trust.authenticate(chain, role, now) {
            Ok(_) => Ok(()),
            // No TLS alert means "wrong cluster". Admission refuses it with a code and reason
            // before reading any data.
            Err(rejection) if rejection.kind == RejectionKind::Cluster => Ok(()),
            Err(rejection) => {
                self.log_refusal(chain, &rejection);
                Err(rejection.error)
            }
        }
    }

    #[cfg(test)]
    fn on_signature(&self) {
        self.full_handshakes
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }
}

/// A client's configuration that resumes no session.
pub(super) fn base_client_config(
    side: Arc<dyn HandshakeSide>,
    alpn: &[&[u8]],
) -> Result<rustls::ClientConfig, Error> {
    let verifier = Arc::new(Verifier(side));
    let mut config =
        rustls::ClientConfig::builder_with_details(identity::provider(), Arc::new(TlsClock))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable_identity)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
            .with_client_cert_resolver(verifier);

    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.enable_sni = false;
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

/// A server's configuration that issues no session ticket.
pub(super) fn base_server_config(
    side: Arc<dyn HandshakeSide>,
    alpn: &[u8],
) -> Result<rustls::ServerConfig, Error> {
    let verifier = Arc::new(Verifier(side));
    let mut config =
        rustls::ServerConfig::builder_with_details(identity::provider(), Arc::new(TlsClock))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable_identity)?
            .with_client_cert_verifier(Arc::clone(&verifier) as _)
            .with_cert_resolver(verifier);

    config.alpn_protocols = vec![alpn.to_vec()];
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(config)
}

/// The clock by which a handshake checks certificates. rustls's own would ignore a simulation.
#[derive(Debug)]
struct TlsClock;

impl TimeProvider for TlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_now())
    }
}

pub(super) fn unusable_identity(source: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Identity {
        what: "the node's identity".into(),
        fault: source.to_string(),
        remedy: "check that certificate and key belong together and are of a supported kind".into(),
        source: Some(Box::new(source)),
    }
}

/// The certificate verifier and resolver for both client and server.
struct Verifier(Arc<dyn HandshakeSide>);

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

impl Verifier {
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: Role,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let chain: Vec<_> = std::iter::once(leaf)
            .chain(intermediates)
            .cloned()
            .collect();
        self.0.check(&chain, role, now)
    }

    fn verify_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.on_signature();

        let provider = identity::provider();
        let algorithms = &provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }
}

fn schemes() -> Vec<SignatureScheme> {
    identity::provider()
        .signature_verification_algorithms
        .supported_schemes()
}

/// TLS 1.2 is not compiled in; this is never reached.
fn no_tls12() -> rustls::Error {
    rustls::Error::PeerIncompatible(rustls::PeerIncompatible::Tls13RequiredForQuic)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_chain(leaf, intermediates, Role::Dialled, now)
            .map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        schemes()
    }
}

impl ClientCertVerifier for Verifier {
    /// No hints: a dialler has only one certificate, and unauthenticated peers need not learn the
    /// CA's name.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        true
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify_chain(leaf, intermediates, Role::Dialler, now)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        schemes()
    }
}

impl ResolvesServerCert for Verifier {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }
}

impl ResolvesClientCert for Verifier {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.certified_key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use phalanx_proto::NodeId;
    use rustls::{HandshakeKind, NamedGroup, quic};

    use super::*;
    use crate::identity::{Authority, Policy};

    fn tls(authority: &Authority, name: &str) -> Arc<Tls> {
        let identity = authority.issue(&NodeId::new(name).unwrap()).unwrap();
        Tls::new(CurrentCredentials::new(&identity, Policy::default()).unwrap())
    }

    /// One side's pending handshake data, split at key changes. `space` follows that side's keys.
    fn pending_data(
        space: &mut quic::Space,
        write: &mut dyn FnMut(&mut Vec<u8>) -> Option<quic::KeyChange>,
    ) -> Vec<(quic::Space, Vec<u8>)> {
        let mut parts = Vec::new();
        loop {
            let mut part = Vec::new();
            let key_change = write(&mut part);

            let is_empty = part.is_empty();
            if !is_empty {
                parts.push((*space, part));
            }

            match key_change {
                Some(quic::KeyChange::Handshake { .. }) => *space = quic::Space::Handshake,
                Some(quic::KeyChange::OneRtt { .. }) => *space = quic::Space::ApplicationData,
                None if is_empty => return parts,
                None => {}
            }
        }
    }

    /// Runs a QUIC handshake until both sides are silent. Also returns the number of server
    /// messages after its end.
    fn run_handshake(
        client: &Arc<rustls::ClientConfig>,
        server: &Arc<rustls::ServerConfig>,
    ) -> (quic::ClientConnection, quic::ServerConnection, usize) {
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        // TLS passes on QUIC's transport parameters without reading them.
        let client_params = vec![1];
        let server_params = vec![2];

        let mut dialler =
            quic::ClientConnection::new(Arc::clone(client), quic::Version::V1, name, client_params)
                .unwrap();
        assert!(
            dialler.zero_rtt_keys().is_none(),
            "nothing is sent before the handshake"
        );

        let mut acceptor =
            quic::ServerConnection::new(Arc::clone(server), quic::Version::V1, server_params)
                .unwrap();

        let mut dialler_space = quic::Space::Initial;
        let mut acceptor_space = quic::Space::Initial;
        let mut late_messages = 0;
        loop {
            let to_acceptor =
                pending_data(&mut dialler_space, &mut |bytes| dialler.write_hs(bytes));
            for (space, part) in &to_acceptor {
                acceptor.read_hs_in_space(part, *space).unwrap();
            }

            let is_finished = !dialler.is_handshaking() && !acceptor.is_handshaking();
            let to_dialler =
                pending_data(&mut acceptor_space, &mut |bytes| acceptor.write_hs(bytes));
            if is_finished {
                late_messages += to_dialler.len();
            }
            for (space, part) in &to_dialler {
                dialler.read_hs_in_space(part, *space).unwrap();
            }

            if to_acceptor.is_empty() && to_dialler.is_empty() {
                return (dialler, acceptor, late_messages);
            }
        }
    }

    #[test]
    fn later_handshakes_are_resumed_without_early_data() {
        let authority = Authority::generate("edge").unwrap();
        let client = Arc::new(tls(&authority, "a").client(&[ALPN]).unwrap());
        let server = Arc::new(tls(&authority, "b").server().unwrap());

        for kind in [
            HandshakeKind::Full,
            HandshakeKind::Resumed,
            HandshakeKind::Resumed,
        ] {
            let (dialler, acceptor, late_messages) = run_handshake(&client, &server);

            assert_eq!(dialler.handshake_kind(), Some(kind));
            assert_eq!(acceptor.handshake_kind(), Some(kind));
            assert_eq!(late_messages, 1, "one ticket follows the handshake");
            assert_eq!(dialler.tls13_tickets_received(), 1);
            assert!(!dialler.is_early_data_accepted());
        }
    }

    #[test]
    fn the_key_exchange_is_post_quantum_if_the_provider_supports_it() {
        let authority = Authority::generate("edge").unwrap();
        let client = Arc::new(tls(&authority, "a").client(&[ALPN]).unwrap());
        let server = Arc::new(tls(&authority, "b").server().unwrap());

        let (dialler, acceptor, _) = run_handshake(&client, &server);

        let group = dialler.negotiated_key_exchange_group().unwrap().name();
        let acceptor_group = acceptor.negotiated_key_exchange_group().unwrap().name();
        assert_eq!(acceptor_group, group);

        let best = if cfg!(feature = "aws-lc-rs") {
            NamedGroup::X25519MLKEM768
        } else {
            NamedGroup::X25519
        };
        assert_eq!(group, best);
    }
}
