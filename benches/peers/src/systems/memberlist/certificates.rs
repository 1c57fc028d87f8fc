//! Certificates for memberlist's QUIC transport: an authority, a certificate for each node, both
//! sides checked.

use std::{fs, path::Path, sync::Arc};

use memberlist::quic::stream_layer::quinn::Options;
use quinn::{
    ClientConfig, EndpointConfig, ServerConfig,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer},
    server::WebPkiClientVerifier,
    version::TLS13,
};

use crate::{Failure, systems::name};

/// The name under which every node is known to the others' TLS: the transport has one for all.
const SERVER: &str = "peers.example";

pub(crate) fn prepare(home: &Path, nodes: usize) -> Result<(), Failure> {
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority
        .distinguished_name
        .push(DnType::CommonName, "peers");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let root = authority.self_signed(&key)?;
    let issuer = Issuer::new(authority, key);
    for number in 0..nodes {
        let dir = home.join(name(number));
        fs::create_dir(&dir)?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let leaf = CertificateParams::new(vec![SERVER.into()])?.signed_by(&key, &issuer)?;
        fs::write(dir.join("ca"), root.der())?;
        fs::write(dir.join("cert"), leaf.der())?;
        fs::write(dir.join("key"), key.serialize_der())?;
    }
    Ok(())
}

/// What the transport is to use, from the files of one node.
pub(super) fn quinn(dir: &Path) -> Result<Options, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(fs::read(dir.join("ca"))?))?;
    let roots = Arc::new(roots);
    let chain = vec![CertificateDer::from(fs::read(dir.join("cert"))?)];
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(fs::read(dir.join("key"))?));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()?;
    let server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key.clone_key())?;
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    Ok(Options::new(
        SERVER,
        ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server)?)),
        ClientConfig::new(Arc::new(QuicClientConfig::try_from(client)?)),
        EndpointConfig::default(),
    ))
}
