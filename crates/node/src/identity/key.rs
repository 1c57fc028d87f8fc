//! The node's private key: bytes in memory that are wiped on drop, or an external signing device.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use phalanx_proto::Error;
use rustls::{SignatureAlgorithm, pki_types::PrivateKeyDer, sign::SigningKey as TlsKey};
use zeroize::Zeroize;

use super::{crypto::provider, device::Device, file::identity_error};

/// The signature algorithm of a [`SigningKey`], from those of TLS 1.3 (RFC 8446 §4.2.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SignatureScheme {
    /// Ed25519.
    Ed25519,
    /// ECDSA on P-256 with SHA-256. The signature is in DER, as a sequence of r and s.
    EcdsaP256Sha256,
    /// ECDSA on P-384 with SHA-384. The signature is in DER.
    EcdsaP384Sha384,
    /// RSA-PSS with SHA-256, and a salt as long as the digest.
    RsaPssSha256,
    /// RSA-PSS with SHA-384, and a salt as long as the digest.
    RsaPssSha384,
    /// RSA-PSS with SHA-512, and a salt as long as the digest.
    RsaPssSha512,
}

impl SignatureScheme {
    fn to_tls(self) -> (rustls::SignatureScheme, SignatureAlgorithm) {
        use rustls::SignatureScheme as Tls;

        match self {
            Self::Ed25519 => (Tls::ED25519, SignatureAlgorithm::ED25519),
            Self::EcdsaP256Sha256 => (Tls::ECDSA_NISTP256_SHA256, SignatureAlgorithm::ECDSA),
            Self::EcdsaP384Sha384 => (Tls::ECDSA_NISTP384_SHA384, SignatureAlgorithm::ECDSA),
            Self::RsaPssSha256 => (Tls::RSA_PSS_SHA256, SignatureAlgorithm::RSA),
            Self::RsaPssSha384 => (Tls::RSA_PSS_SHA384, SignatureAlgorithm::RSA),
            Self::RsaPssSha512 => (Tls::RSA_PSS_SHA512, SignatureAlgorithm::RSA),
        }
    }
}

/// A private key kept outside the library: in an HSM, behind PKCS#11, or in another process.
///
/// See [`Identity::from_signing_key`](crate::identity::Identity::from_signing_key).
///
/// The key signs once per handshake, per new membership claim, and per record covered by `sign` or
/// `sign-types`. It gets one call at a time, on a dedicated thread. A call may take up to half a
/// second. Only that handshake, claim or record waits for it; the node and its runtime do not.
///
/// Claims go first, then handshakes, then records, but none starves. A handshake waits on tokio's
/// blocking pool, and fails after an error, a panic or four seconds. Claims and records are tried
/// again each second.
///
/// A record is visible locally immediately and reaches peers when it is signed. If a key is written
/// several times meanwhile, only the latest write is signed.
/// [`Cluster::stop`](crate::Cluster::stop) waits two seconds for pending signatures, and
/// [`broadcast_many_flushed`](crate::Cluster::broadcast_many_flushed) waits as long as you allow.
pub trait SigningKey: Send + Sync + 'static {
    /// Returns the algorithm it signs with.
    fn scheme(&self) -> SignatureScheme;

    /// Signs `message`, which is not hashed yet.
    ///
    /// # Errors
    /// Return an error if the key cannot sign. Its text is logged, so it must not contain secrets.
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>>;
}

#[derive(Clone)]
pub(super) struct Key {
    secret: Option<Arc<Secret>>,
    tls: Arc<dyn TlsKey>,
    device: Option<Device>,
}

struct Secret(PrivateKeyDer<'static>);

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl Key {
    /// Loads a key from its bytes; `label` names it in errors.
    pub(super) fn from_bytes(key: PrivateKeyDer<'static>, label: &str) -> Result<Self, Error> {
        let secret = Secret(key);

        // The provider takes its copy by value, and wipes that copy itself.
        let copy = secret.0.clone_key();
        let result = provider().key_provider.load_private_key(copy);
        let signing_key = result.map_err(|source| Error::Identity {
            what: label.into(),
            fault: format!("it cannot be used ({source})"),
            remedy: "use a key for ECDSA (P-256, P-384), Ed25519 or RSA of at least 2048 bits"
                .into(),
            source: Some(source.into()),
        })?;
        #[cfg(any(test, feature = "testing"))]
        let signing_key = Arc::new(super::steady_signatures::SteadyKey(signing_key));

        Ok(Self {
            secret: Some(Arc::new(secret)),
            tls: signing_key,
            device: None,
        })
    }

    pub(super) fn from_device(key: Arc<dyn SigningKey>) -> Result<Self, Error> {
        let Ok(scheme) = catch_unwind(AssertUnwindSafe(|| key.scheme())) else {
            let reason = "it panics when asked for its scheme";
            let remedy = "fix its implementation";
            return Err(identity_error("signing key", reason, remedy));
        };

        let sign = move |message: &[u8]| key.sign(message).map_err(|error| error.to_string());
        let device = Device::new(scheme.to_tls(), Arc::new(sign));

        Ok(Self {
            secret: None,
            tls: Arc::new(device.clone()),
            device: Some(device),
        })
    }

    pub(super) fn signing_key(&self) -> &Arc<dyn TlsKey> {
        &self.tls
    }

    pub(super) fn device(&self) -> Option<&Device> {
        self.device.as_ref()
    }

    pub(super) fn secret(&self) -> Option<&PrivateKeyDer<'static>> {
        self.secret.as_ref().map(|secret| &secret.0)
    }
}
