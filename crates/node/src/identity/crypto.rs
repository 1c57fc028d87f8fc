//! The cryptographic provider, with the hash and signature checks built on it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs as backend;
#[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
use rustls::crypto::ring as backend;
use rustls::{
    NamedGroup, SupportedCipherSuite,
    crypto::{
        CryptoProvider,
        hash::{Hash, HashAlgorithm},
    },
};

use super::x509::{self, ParsedCertificate};

pub(super) const SHA_256_LEN: usize = 32;

/// The provider for every handshake and signature. This is aws-lc-rs, which prefers the
/// post-quantum hybrid X25519MLKEM768. If that feature is off and ring's is on, it is ring, which
/// has no such hybrid.
///
/// The provider is passed to every builder, because rustls' process-wide default depends on what
/// else the application links.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(new_provider())))
}

#[cfg_attr(
    not(feature = "aws-lc-rs"),
    expect(deprecated, reason = "ring is the build's own choice")
)]
fn new_provider() -> CryptoProvider {
    let mut provider = backend::default_provider();

    // If both sides offer P-384, rustls takes it in place of the cheaper X25519, whatever their
    // order. Every node has X25519.
    let groups = &mut provider.kx_groups;
    groups.retain(|group| group.name() != NamedGroup::secp384r1);

    provider
}

/// SHA-256, by the provider in use.
pub(crate) fn digest(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&sha_256(bytes))
}

pub(super) fn sha_256(bytes: &[u8]) -> [u8; SHA_256_LEN] {
    static SHA_256: OnceLock<&'static dyn Hash> = OnceLock::new();
    let hash = SHA_256.get_or_init(find_sha_256);
    let output = hash.hash(bytes);
    output.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn find_sha_256() -> &'static dyn Hash {
    // RFC 8446 §9.1 requires this cipher suite of every implementation.
    provider()
        .cipher_suites
        .iter()
        .filter_map(SupportedCipherSuite::tls13)
        .map(|suite| suite.common.hash_provider)
        .find(|hash| hash.algorithm() == HashAlgorithm::SHA256)
        .expect("TLS_AES_128_GCM_SHA256 is always supported")
}

pub(super) fn is_signed_by(message: &[u8], signature: &[u8], signer: &ParsedCertificate) -> bool {
    let algorithms = provider().signature_verification_algorithms.all;
    algorithms.iter().any(|algorithm| {
        let result = algorithm.verify_signature(&signer.key, message, signature);
        result.is_ok()
    })
}

/// Whether the provider supports a signature algorithm, given in DER with its parameters.
pub(super) fn is_accepted(algorithm: &[u8]) -> bool {
    let supported = provider().signature_verification_algorithms.all;
    supported
        .iter()
        .any(|candidate| candidate.signature_alg_id().as_ref() == algorithm)
}

/// Describes an unsupported signature algorithm, by name if it is a common one.
pub(super) fn describe_unsupported_algorithm(identifier: &[u8]) -> String {
    /// The maximum number of bytes of an unknown identifier that are shown.
    const DISPLAY_LEN_MAX: usize = 32;
    /// Object identifiers in DER, with their names.
    const NAMES: [(&[u8], &str); 6] = [
        (
            &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a],
            "RSA-PSS with an unusual salt or hash",
        ),
        (
            &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x05],
            "SHA-1 and RSA",
        ),
        (
            &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x01],
            "SHA-1 and ECDSA",
        ),
        (
            &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x04],
            "MD5 and RSA",
        ),
        (
            &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x01],
            "SHA-224 and ECDSA",
        ),
        (
            &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0e],
            "SHA-224 and RSA",
        ),
    ];

    let contains = |oid: &[u8]| identifier.windows(oid.len()).any(|part| part == oid);
    let name = if let Some((_, name)) = NAMES.iter().find(|(oid, _)| contains(oid)) {
        (*name).to_owned()
    } else {
        let prefix = &identifier[..identifier.len().min(DISPLAY_LEN_MAX)];
        format!("the algorithm {}", x509::hex(prefix))
    };
    format!("{name}, which is not accepted")
}
