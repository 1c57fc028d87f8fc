//! Issues certificates that are determined by the sim seed.
//!
//! `Authority` draws P-256 keys from the system, and their signatures vary in length. An Ed25519
//! signature depends only on the key and the message.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, SanType,
};

use crate::{identity::Identity, util::clock};

/// PKCS #8 of an Ed25519 key, up to its 32 secret bytes.
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

pub(super) struct SeededAuthority(CertifiedIssuer<'static, KeyPair>);

impl SeededAuthority {
    pub(super) fn new() -> Self {
        let mut params = params_for("spiffe://edge");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];

        Self(CertifiedIssuer::self_signed(params, seeded_key()).unwrap())
    }

    pub(super) fn issue(&self, node: &str) -> Identity {
        let mut params = params_for(&format!("spiffe://edge/node/{node}"));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];

        let key = seeded_key();
        let certificate = params.signed_by(&key, &self.0).unwrap();

        let ca_pem = self.0.pem();
        let certificate_pem = certificate.pem();
        let key_pem = key.serialize_pem();
        Identity::from_pem(
            ca_pem.as_bytes(),
            certificate_pem.as_bytes(),
            key_pem.as_bytes(),
        )
        .unwrap()
    }
}

/// Keeps rcgen's validity of two thousand years.
fn params_for(uri: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, uri);
    params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
    params
}

fn seeded_key() -> KeyPair {
    let mut secret = [0; 32];
    fastrand::Rng::with_seed(clock::entropy()).fill(&mut secret);
    KeyPair::try_from([KEY_PREFIX, &secret].concat()).unwrap()
}
