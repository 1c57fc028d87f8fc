//! Creates and verifies signing requests (PKCS #10), with which a node's key never leaves its host.

use std::path::{Path, PathBuf};

use phalanx_proto::{Error, NodeId};
use rcgen::{CertificateParams, KeyPair, SubjectPublicKeyInfo};
use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer};

use super::{
    builders::{common_name, failed_to, key_pem, new_key, public_file, read_key_pair, secret_file},
    names::SEQUENCE,
};
use crate::identity::{
    crypto::provider,
    file::{self, PEM_LEN_MAX, file_label, identity_error},
    pem, x509,
};

/// A node's private key and a certificate signing request for it.
///
/// Needs the feature `authority`.
///
/// Create it on the node and send only the request. The authority takes the public key from it, and
/// chooses the name, validity and usages itself ([`Authority::sign_csr`]).
///
/// [`Authority::sign_csr`]: crate::identity::Authority::sign_csr
///
/// # Examples
/// ```
/// use phalanx::{NodeId, certs::{Authority, Identity, SigningRequest}};
///
/// let id = NodeId::new("lb-1")?;
/// let dir = tempfile::tempdir()?;
/// let paths = SigningRequest::generate(&id)?.write_to(dir.path())?; // on the node: key.pem, node.csr
///
/// let authority = Authority::generate("edge")?; // elsewhere
/// let request = std::fs::read(&paths.csr)?;
/// let certificate = authority.sign_csr(&request, &id)?;
///
/// let paths = certificate.write_to(dir.path())?; // back on the node: ca.pem, cert.pem
/// let identity = Identity::from_pem_files(&paths.ca, &paths.cert, &paths.key)?;
/// assert_eq!(identity.node_id(), Some(id));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct SigningRequest {
    key: KeyPair,
    /// Whether the key is new, and its file not there yet.
    is_key_new: bool,
    der: Vec<u8>,
}

/// The paths written by [`SigningRequest::write_to`].
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestPaths {
    /// The private key, readable to its owner only; it stays on the node.
    pub key: PathBuf,
    /// The request, for the authority.
    pub csr: PathBuf,
}

impl SigningRequest {
    /// Generates a P-256 key and a request for it. The node's id in the request is informational.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the system has no randomness.
    ///
    /// # Examples
    /// See [`SigningRequest`].
    pub fn generate(node: &NodeId) -> Result<Self, Error> {
        let key = new_key()?;
        let is_key_new = true;
        Self::new(node, key, is_key_new)
    }

    /// Makes a request for a key that the node has already.
    ///
    /// # Errors
    /// Returns [`Error::File`] or [`Error::Identity`], as for the key of
    /// [`Identity::from_pem_files`].
    ///
    /// [`Identity::from_pem_files`]: crate::identity::Identity::from_pem_files
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::SigningRequest};
    /// # let id = NodeId::new("lb-1")?;
    /// # let dir = tempfile::tempdir()?;
    /// let paths = SigningRequest::generate(&id)?.write_to(dir.path())?;
    /// let again = SigningRequest::with_key_file(&id, &paths.key)?;
    /// assert!(again.csr_pem().starts_with(b"-----BEGIN CERTIFICATE REQUEST-----"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn with_key_file(node: &NodeId, key: impl AsRef<Path>) -> Result<Self, Error> {
        let key = read_key_pair(key.as_ref(), "private key")?;
        let is_key_new = false;
        Self::new(node, key, is_key_new)
    }

    fn new(node: &NodeId, key: KeyPair, is_key_new: bool) -> Result<Self, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(node.to_string());
        let request = params
            .serialize_request(&key)
            .map_err(failed_to("make the request"))?;

        Ok(Self {
            key,
            is_key_new,
            der: request.der().to_vec(),
        })
    }

    /// Returns the request in PEM.
    ///
    /// # Examples
    /// See [`SigningRequest::with_key_file`].
    #[must_use]
    pub fn csr_pem(&self) -> Vec<u8> {
        pem::encode("CERTIFICATE REQUEST", &self.der).into_bytes()
    }

    /// Writes `node.csr` into `dir`, which is made if it is missing, and a new key as `key.pem`,
    /// which only the owner may read.
    ///
    /// # Errors
    /// - [`Error::File`] if the directory cannot be written.
    /// - [`Error::Identity`] if it has a `key.pem` already, which a running node may be using.
    ///   Nothing was written then.
    ///
    /// # Examples
    /// See [`SigningRequest`].
    pub fn write_to(&self, dir: impl AsRef<Path>) -> Result<RequestPaths, Error> {
        let dir = dir.as_ref();
        let paths = RequestPaths {
            key: dir.join("key.pem"),
            csr: dir.join("node.csr"),
        };

        let mut files = Vec::new();
        if self.is_key_new {
            // A dangling symbolic link counts too.
            if paths.key.symlink_metadata().is_ok() {
                let remedy = "name a fresh directory and swap the files once the certificate is there, or \
                              keep that key";
                let label = file_label("private key", &paths.key);
                return Err(identity_error(label, "it is there already", remedy));
            }

            files.push(secret_file("key.pem", key_pem(&self.key)));
        }
        files.push(public_file("node.csr", self.csr_pem()));

        file::write_all(dir, &files)?;
        Ok(paths)
    }
}

impl std::fmt::Debug for SigningRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SigningRequest")
            .field("bytes", &self.der.len())
            .finish_non_exhaustive()
    }
}

/// The public key of a PEM request, after checking proof of possession. Its other fields are
/// untrusted.
pub(super) fn requested_key(pem: &[u8], label: &str) -> Result<SubjectPublicKeyInfo, Error> {
    const REMEDY: &str = "make it again on the node: phalanx node csr";

    if pem.len() as u64 > PEM_LEN_MAX {
        let reason = format!("it has more than {PEM_LEN_MAX} bytes");
        return Err(identity_error(label, reason, REMEDY));
    }

    let der = pem::signing_request(pem, label)?;
    verified_key(&der).map_err(|reason| identity_error(label, reason, REMEDY))
}

/// The public key of a DER request, after checking proof of possession.
pub fn verified_key(der: &[u8]) -> Result<SubjectPublicKeyInfo, String> {
    let (trailing_bytes, request) = X509CertificationRequest::from_der(der)
        .map_err(|error| format!("it cannot be read ({error})"))?;
    if !trailing_bytes.is_empty() {
        return Err("more bytes follow the request".into());
    }

    let info = &request.certification_request_info;
    if let Some(weakness) = x509::key_weakness(&info.subject_pki) {
        return Err(format!("its key is {weakness}"));
    }

    if !is_signed_by_own_key(&request) {
        let reason = "its signature does not match its key; whoever made it may not have that key";
        return Err(reason.into());
    }

    SubjectPublicKeyInfo::from_der(info.subject_pki.raw)
        .map_err(|error| format!("its key is of a kind that cannot be certified ({error})"))
}

fn is_signed_by_own_key(request: &X509CertificationRequest<'_>) -> bool {
    let info = &request.certification_request_info;
    let key_info = info.subject_pki.raw;
    let key = &info.subject_pki.subject_public_key.data;
    let signature = &request.signature_value.data;

    // The handshake's algorithms are used, so that only keys that work in a handshake are
    // certified.
    let algorithms = provider().signature_verification_algorithms.all;
    algorithms
        .iter()
        .filter(|algorithm| has_algorithm(key_info, algorithm.public_key_alg_id().as_ref()))
        .any(|algorithm| algorithm.verify_signature(key, info.raw, signature).is_ok())
}

/// Whether a DER public key has the algorithm `id`. A mislabelled key would verify, but make a
/// useless certificate.
fn has_algorithm(key: &[u8], id: &[u8]) -> bool {
    /// The tag and the first length byte of a DER header.
    const SHORT_HEADER_LEN: usize = 2;
    /// If the first length byte has this bit, its other bits count the length bytes that follow.
    const LONG_FORM_BIT: u8 = 0x80;

    let first_len_byte = key.get(1);
    let extra_len_bytes = match first_len_byte {
        Some(len_byte) if len_byte & LONG_FORM_BIT != 0 => len_byte & !LONG_FORM_BIT,
        _ => 0,
    };
    let header_len = SHORT_HEADER_LEN + usize::from(extra_len_bytes);

    let Ok(id_len) = u8::try_from(id.len()) else {
        return false;
    };

    // The algorithm is the first element of the key, and is a sequence itself.
    key.get(header_len..)
        .and_then(|rest| rest.strip_prefix(&[SEQUENCE, id_len]))
        .is_some_and(|rest| rest.starts_with(id))
}
