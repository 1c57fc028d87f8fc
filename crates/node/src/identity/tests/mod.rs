//! Fixtures for the tests of certificates, keys and revocation lists.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod admission;
mod authority;
mod claims;
mod commands;
mod files;
mod grants;
mod keys;
mod killed;
mod paths;
mod requests;
mod revocation;
mod rotation;
#[cfg(unix)]
#[path = "../../../../../tests/support/skip.rs"]
mod skip;

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use phalanx_proto::Error;
use proptest::prelude::*;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
    ExtendedKeyUsagePurpose as Eku, IsCa, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::AlertDescription;

use super::{trust::Rejection, x509::unix_time, *};
use crate::util::clock;

const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

// The TLS alerts of RFC 8446 §6.
const UNSUPPORTED_CERTIFICATE: u8 = 43;
const CERTIFICATE_REVOKED: u8 = 44;
const CERTIFICATE_EXPIRED: u8 = 45;
const CERTIFICATE_UNKNOWN: u8 = 46;
const UNKNOWN_CA: u8 = 48;
const ACCESS_DENIED: u8 = 49;
const DECRYPT_ERROR: u8 = 51;

/// The policy that allows shared certificates.
const SHARED_POLICY: Policy = Policy {
    shared_certificate: true,
    crl_required: false,
};

/// The policy that requires a revocation list of each authority.
const CRL_REQUIRED_POLICY: Policy = Policy {
    shared_certificate: false,
    crl_required: true,
};

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn authority() -> Authority {
    Authority::generate("edge").unwrap()
}

fn trust(identity: &Identity) -> Trust {
    Trust::new(identity, Policy::default()).unwrap()
}

fn issue_between(authority: &Authority, node: &str, from: SystemTime, to: SystemTime) -> Identity {
    let validity = Validity::between(from, to);
    authority.issue_for(&id(node), validity).unwrap()
}

/// Loads the certificate and key of `identity` with another CA file.
fn with_ca_file(identity: &Identity, ca: &[u8]) -> Identity {
    let cert = pem::encode("CERTIFICATE", &identity.chain()[0]);
    let key = pem::encode_key(identity.key());
    Identity::from_pem(ca, cert.as_bytes(), key.as_bytes()).unwrap()
}

/// Loads an identity from a CA file, a chain and the key of the chain's leaf.
fn load_identity(ca: &str, chain: &[CertificateDer<'static>], key: &KeyPair) -> Identity {
    let cert = pem::certificates_pem(chain);
    let key = key.serialize_pem();
    Identity::from_pem(ca.as_bytes(), &cert, key.as_bytes()).unwrap()
}

fn first_certificate(text: &[u8]) -> CertificateDer<'static> {
    pem::certificates(text, "x").unwrap().remove(0)
}

/// The DER of the first revocation list in PEM text.
fn first_crl(text: &[u8]) -> Vec<u8> {
    pem::revocation_lists(text, "x").unwrap()[0].to_vec()
}

#[track_caller]
fn error_text<T: fmt::Debug>(result: Result<T, impl fmt::Display>) -> String {
    result.unwrap_err().to_string()
}

#[track_caller]
fn assert_usable(identity: &Identity) {
    let now = clock::wall_now();
    identity.check_usable(Policy::default(), now).unwrap();
}

/// The reason why a node may not start with `identity`.
#[track_caller]
fn startup_error(identity: &Identity) -> String {
    error_text(identity.check_usable(Policy::default(), clock::wall_now()))
}

/// Whether `trust` accepts a claim of `node`, which is in no zone.
fn accepts_claim(
    trust: &Trust,
    node: &str,
    chain: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    trust.verify_claim((&id(node), None), chain, message, signature)
}

/// Validates a chain as client and as server, and checks that both agree.
fn authenticate(trust: &Trust, chain: &[CertificateDer<'_>]) -> Result<Peer, Rejection> {
    authenticate_at(trust, chain, clock::wall_now())
}

fn authenticate_at(
    trust: &Trust,
    chain: &[CertificateDer<'_>],
    now: SystemTime,
) -> Result<Peer, Rejection> {
    let now = unix_time(now);
    let server = trust.authenticate(chain, Role::Dialled, now);
    let client = trust.authenticate(chain, Role::Dialler, now);

    match (&server, &client) {
        (Ok(as_server), Ok(as_client)) => assert_eq!(as_server, as_client),
        (Err(as_server), Err(as_client)) => assert_eq!(
            (as_server.kind, &as_server.reason),
            (as_client.kind, &as_client.reason)
        ),
        (as_server, as_client) => {
            panic!("{as_server:?} as the server, {as_client:?} as the client")
        }
    }
    server
}

fn assert_refused(
    result: Result<Peer, Rejection>,
    kind: RejectionKind,
    alert: u8,
    expected_parts: &[&str],
) {
    let rejection = result.unwrap_err();
    assert_eq!(rejection.kind, kind, "{rejection:?}");

    let reason = rejection.reason;
    let rustls::Error::InvalidCertificate(error) = rejection.error else {
        panic!("{:?}", rejection.error);
    };
    assert_eq!(u8::from(AlertDescription::from(error)), alert, "{reason}");

    for part in expected_parts {
        assert!(reason.contains(part), "{part:?} is not in: {reason}");
    }
    assert!(!reason.contains(char::is_control), "{reason:?}");
}

fn assert_revoked(trust: &Trust, chain: &[CertificateDer<'_>]) {
    let result = authenticate(trust, chain);
    assert_refused(result, RejectionKind::Revoked, CERTIFICATE_REVOKED, &[]);
}

fn assert_unknown_issuer(trust: &Trust, chain: &[CertificateDer<'_>]) {
    let result = authenticate(trust, chain);
    assert_refused(result, RejectionKind::UnknownIssuer, UNKNOWN_CA, &[]);
}

/// The parameters of a certificate authority without constraints.
fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

fn copy_key(key: &KeyPair) -> KeyPair {
    KeyPair::try_from(key.serialize_der()).unwrap()
}

/// A certificate authority that signs any certificate, valid or not.
struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl TestCa {
    fn new(name: &str) -> Self {
        Self::with_key(name, new_key())
    }

    fn with_key(name: &str, key: KeyPair) -> Self {
        let mut params = ca_params(name);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Self::root(params, key)
    }

    fn root(params: CertificateParams, key: KeyPair) -> Self {
        let issuer = CertifiedIssuer::self_signed(params, key).unwrap();
        Self { issuer }
    }

    /// Creates an intermediate authority below this one.
    fn certify(&self, params: CertificateParams, key: KeyPair) -> Self {
        let issuer = CertifiedIssuer::signed_by(params, key, &self.issuer).unwrap();
        Self { issuer }
    }

    fn der(&self) -> CertificateDer<'static> {
        self.issuer.der().clone()
    }

    fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// A new leaf, followed by this authority's certificate.
    fn chain(&self, change: impl FnOnce(&mut CertificateParams)) -> [CertificateDer<'static>; 2] {
        [self.leaf(change), self.der()]
    }

    fn leaf(&self, change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let (leaf, _key) = self.leaf_and_key(change);
        leaf
    }

    fn leaf_and_key(
        &self,
        change: impl FnOnce(&mut CertificateParams),
    ) -> (CertificateDer<'static>, KeyPair) {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![uri("spiffe://edge/node/a")];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![Eku::ServerAuth, Eku::ClientAuth];
        change(&mut params);

        let key = new_key();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        (certificate.der().clone(), key)
    }

    /// The `Trust` of a node of the cluster `edge` that has this authority as its root.
    fn trust(&self) -> Trust {
        trust(&self.identity(|_| {}))
    }

    fn identity(&self, change: impl FnOnce(&mut CertificateParams)) -> Identity {
        let (leaf, key) = self.leaf_and_key(change);
        load_identity(&self.pem(), &[leaf], &key)
    }

    /// The identity of a node directly below this authority, with the given revocation lists.
    fn identity_with_lists(&self, lists: &str) -> Identity {
        let identity = self.identity(|_| {});
        identity.with_crl_pem(lists.as_bytes()).unwrap()
    }
}

fn uri(text: &str) -> SanType {
    SanType::URI(text.try_into().unwrap())
}
