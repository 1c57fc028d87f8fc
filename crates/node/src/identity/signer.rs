//! Signs and verifies claims and records with the certificate's key. Domain separation is up to the
//! caller.

use std::{sync::Arc, time::SystemTime};

use bytes::{BufMut, Bytes, BytesMut};
use phalanx_proto::{Error, NodeId, types::grants::SignerRights};
use rustls::{
    SignatureScheme,
    pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime},
    sign::SigningKey,
};
use webpki::EndEntityCert;

use super::{
    CHAIN_LEN_MAX, CHAIN_MAX, Identity, RejectionKind, Role, Trust,
    authorities::encoded_len,
    device::{Device, KeyUse, SignResult},
    file::identity_error,
    validity,
    x509::{self, ParsedCertificate},
};

/// The length of the signature scheme that precedes each signature, in bytes.
const SCHEME_LEN: usize = 2;
/// The longest signature, in bytes, its scheme included: RSA of 8192 bits.
const SIGNATURE_LEN_MAX: usize = SCHEME_LEN + 8192 / 8;

/// The schemes that TLS 1.3 allows in handshakes (RFC 8446 §4.2.3), in order of preference.
const SCHEMES: [SignatureScheme; 7] = [
    SignatureScheme::ED25519,
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
];

/// The first time at which a signer's chain is validated; `Trust::verify_signer` then retries with
/// a time within the chain's validity.
const ANY_TIME: UnixTime = UnixTime::since_unix_epoch(std::time::Duration::ZERO);
const SIGNATURE_MISMATCH: &str = "its signature does not match the certificate";

/// Signs with this node's key.
#[derive(Clone, Debug)]
pub(crate) struct Signer {
    key: Arc<dyn SigningKey>,
    /// An external key, and the certificate against which its signatures are checked.
    device: Option<(Device, CertificateDer<'static>)>,
    chain: Bytes,
    /// The authorities of the CA file, whose expiry also limits peers' chains.
    ca_file: Arc<[ParsedCertificate]>,
}

impl Signer {
    pub(crate) fn new(identity: &Identity) -> Self {
        let device = identity
            .device()
            .map(|device| (device.clone(), identity.chain()[0].clone()));
        let ca_file = identity
            .roots()
            .iter()
            .filter_map(|root| x509::parse_certificate(root).ok())
            .collect();

        Self {
            key: Arc::clone(identity.signing_key()),
            device,
            chain: encode_chain(identity.chain()),
            ca_file,
        }
    }

    /// The expiry and renewal deadline of a peer's validated chain.
    pub(crate) fn expiry_of(&self, chain: &[u8]) -> Option<(SystemTime, SystemTime)> {
        let certificates = decode_chain(chain)?;
        let chain: Vec<ParsedCertificate> = certificates
            .iter()
            .map(x509::parse_certificate)
            .collect::<Result<_, _>>()
            .ok()?;

        // The chain was validated, so comparing names is enough.
        let path = validity::path_to_root(&chain, &self.ca_file, is_named_as_issuer);

        let periods = path.iter().map(|certificate| certificate.validity());
        let not_after = periods.clone().map(|period| period.end).min()?;
        let renew_by = periods.map(|period| period.renew_by()).min()?;
        Some((not_after, renew_by))
    }

    /// The chain's wire form: for each certificate its length (two bytes, big endian) and DER.
    pub(crate) fn chain(&self) -> Bytes {
        self.chain.clone()
    }

    /// Returns the TLS signature scheme (two bytes, big endian) followed by the signature. Errors
    /// are not logged here, because the caller may hold a lock.
    pub(crate) fn sign(&self, message: &[u8]) -> Result<Bytes, String> {
        if let Some((device, leaf)) = &self.device {
            let result = device.sign(message);
            return verify_device_signature(leaf, message, device.scheme(), result);
        }

        let signer = self
            .key
            .choose_scheme(&SCHEMES)
            .ok_or("its scheme is not one of TLS 1.3")?;
        let signature = signer.sign(message).map_err(|error| error.to_string())?;
        Ok(encode_signature(signer.scheme(), &signature))
    }

    /// Queues a message for the device. Unless that fails, `on_signed` gets the result of `sign` on
    /// the device's thread.
    pub(crate) fn submit(
        &self,
        usage: KeyUse,
        message: Vec<u8>,
        on_signed: impl FnOnce(Result<Bytes, String>) + Send + 'static,
    ) -> Result<(), String> {
        let (device, leaf) = self.device.clone().ok_or("it is not in a device")?;
        let scheme = device.scheme();

        device.submit(usage, message.clone(), move |result| {
            on_signed(verify_device_signature(&leaf, &message, scheme, result));
        })?;
        Ok(())
    }
}

fn is_named_as_issuer(issuer: &ParsedCertificate, certificate: &ParsedCertificate) -> bool {
    issuer.subject == certificate.issuer
}

/// Verifies a device's signature before use: peers would count a wrong one as this node's forgery.
fn verify_device_signature(
    leaf: &CertificateDer<'_>,
    message: &[u8],
    scheme: SignatureScheme,
    result: SignResult,
) -> Result<Bytes, String> {
    let raw_signature = result?;
    let signature = encode_signature(scheme, &raw_signature);
    if !verify_signature(leaf, message, &signature) {
        return Err(SIGNATURE_MISMATCH.into());
    }

    Ok(signature)
}

fn encode_signature(scheme: SignatureScheme, signature: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(SCHEME_LEN + signature.len());
    bytes.put_u16(u16::from(scheme));
    bytes.put_slice(signature);
    bytes.freeze()
}

impl Trust {
    /// Whether `chain` leads to the roots, names `node`, allows `zone` and is not revoked, and its
    /// key made `signature` over `message`. A shared certificate is valid for any node, if shared
    /// certificates are enabled.
    ///
    /// Expiry is ignored, so that a claim's validity does not change with time.
    pub(crate) fn verify_claim(
        &self,
        (node, zone): (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let Some(chain) = decode_chain(chain) else {
            return false;
        };
        let Ok(peer) = self.authenticate(&chain, Role::Signer, ANY_TIME) else {
            return false;
        };

        let names_node = peer.node.as_ref().is_none_or(|id| id == node);
        if !names_node || !peer.may_be_in(zone) {
            return false;
        }

        let Some((algorithm, raw_signature)) = decode_signature(signature) else {
            return false;
        };
        let algorithm = self.valid_claims.wrap(algorithm);
        is_signed_by_leaf(&chain[0], &algorithm, message, raw_signature)
    }

    /// The reason why `verify_claim` refuses a claim whose signature matches its chain.
    pub(crate) fn explain_claim(&self, chain: &[u8]) -> String {
        let Some(chain) = decode_chain(chain) else {
            return "its certificates cannot be read".into();
        };

        match self.authenticate(&chain, Role::Signer, ANY_TIME) {
            Err(rejection) => rejection.reason,
            Ok(_) => "its certificate is for another node or zone".into(),
        }
    }

    /// The kind of rejection with which `verify_claim` refuses a readable chain.
    pub(crate) fn rejection_of_claim(&self, chain: &[u8]) -> Option<RejectionKind> {
        let chain = decode_chain(chain)?;
        match self.authenticate(&chain, Role::Signer, ANY_TIME) {
            Ok(_) => None,
            Err(rejection) => Some(rejection.kind),
        }
    }

    /// Whether `chain` leads to the roots and names `node`, which a shared certificate never does.
    /// Expiry and revocation are ignored, so that a record's validity does not change with time.
    pub(crate) fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        let Some(chain) = decode_chain(chain) else {
            return false;
        };
        self.authenticate(&chain, Role::Writer, ANY_TIME)
            .is_ok_and(|peer| peer.node.as_ref() == Some(node))
    }

    /// The rights of a chain that `has_issued` accepts. Only `is_revoked` depends on the revocation
    /// lists, and a missing list revokes nothing.
    pub(crate) fn signer_rights(&self, node: &NodeId, chain: &[u8]) -> Option<SignerRights> {
        if !self.has_issued(node, chain) {
            return None;
        }

        let chain = decode_chain(chain)?;
        let leaf = x509::parse_certificate(&chain[0]).ok()?;
        let grants = self.grants_of(&chain);
        let not_after_secs = x509::unix_time(leaf.not_after).as_secs();

        Some(SignerRights {
            is_revoked: grants.is_revoked(),
            grants: grants.all,
            serial: leaf.serial,
            not_after_ms: not_after_secs.saturating_mul(1_000),
        })
    }

    /// Whether `chain` names `node` or is shared, but leads to no trusted root.
    pub(crate) fn has_unknown_root(&self, node: &NodeId, chain: &[u8]) -> bool {
        let Some(chain) = decode_chain(chain) else {
            return false;
        };

        let Ok(name) = self.name_in(&chain[0]) else {
            return false;
        };

        let names_node = name.node.is_none_or(|id| id == *node);
        if name.cluster != self.cluster() || !names_node {
            return false;
        }

        self.authenticate(&chain, Role::Writer, ANY_TIME)
            .is_err_and(|rejection| rejection.may_have_unknown_root())
    }
}

/// Whether the key of a validated chain made `signature` over `message`.
pub(crate) fn is_signed_by_chain(chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
    decode_chain(chain).is_some_and(|chain| verify_signature(&chain[0], message, signature))
}

/// Checks with a test signature that an external key matches the certificate.
pub(super) fn check_external_key(
    key: &Arc<dyn SigningKey>,
    leaf: &CertificateDer<'_>,
    label: &str,
) -> Result<(), Error> {
    const MESSAGE: &[u8] = b"phalanx: is this the certificate's key?";

    let Some(signer) = key.choose_scheme(&SCHEMES) else {
        let reason = "its scheme is not one of TLS 1.3";
        return Err(identity_error(label, reason, "use another key"));
    };

    let signature = signer.sign(MESSAGE).map_err(|error| {
        let reason = format!("it does not sign ({error})");
        identity_error(label, reason, "check the device and the session with it")
    })?;

    if let Err(reason) = verify_device_signature(leaf, MESSAGE, signer.scheme(), Ok(signature)) {
        let remedy =
            "use the key that the certificate was issued for, and the scheme that it signs with";
        return Err(identity_error(label, reason, remedy));
    }

    Ok(())
}

fn verify_signature(leaf: &CertificateDer<'_>, message: &[u8], signature: &[u8]) -> bool {
    let Some((algorithm, raw_signature)) = decode_signature(signature) else {
        return false;
    };
    is_signed_by_leaf(leaf, algorithm, message, raw_signature)
}

fn is_signed_by_leaf(
    leaf: &CertificateDer<'_>,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    raw_signature: &[u8],
) -> bool {
    let Ok(leaf) = EndEntityCert::try_from(leaf) else {
        return false;
    };
    leaf.verify_signature(algorithm, message, raw_signature)
        .is_ok()
}

/// Splits a signature into the algorithm of its scheme and the rest, if both are acceptable.
fn decode_signature(
    signature: &[u8],
) -> Option<(&'static dyn SignatureVerificationAlgorithm, &[u8])> {
    let (scheme, raw_signature) = signature.split_first_chunk::<SCHEME_LEN>()?;
    let scheme = SignatureScheme::from(u16::from_be_bytes(*scheme));
    if !SCHEMES.contains(&scheme) || signature.len() > SIGNATURE_LEN_MAX {
        return None;
    }

    // The first of a scheme's algorithms is the one that TLS 1.3 means: P-256 with SHA-256, not
    // with others.
    let mapping = super::provider().signature_verification_algorithms.mapping;
    let (_, algorithms) = mapping.iter().find(|(mapped, _)| *mapped == scheme)?;
    Some((*algorithms.first()?, raw_signature))
}

pub(super) fn encode_chain(chain: &[CertificateDer<'_>]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(encoded_len(chain));
    for certificate in chain {
        // An identity's chain is checked at loading to be no longer than `CHAIN_LEN_MAX`.
        debug_assert!(certificate.len() <= CHAIN_LEN_MAX);
        bytes.put_u16(u16::try_from(certificate.len()).unwrap_or(0));
        bytes.put_slice(certificate);
    }
    bytes.freeze()
}

fn decode_chain(mut bytes: &[u8]) -> Option<Vec<CertificateDer<'_>>> {
    if bytes.is_empty() || bytes.len() > CHAIN_LEN_MAX {
        return None;
    }

    let mut chain = Vec::new();
    while !bytes.is_empty() {
        let (length, rest) = bytes.split_first_chunk::<2>()?;
        let length = usize::from(u16::from_be_bytes(*length));
        let (certificate, rest) = rest.split_at_checked(length)?;
        if chain.len() > CHAIN_MAX {
            // One more than `CHAIN_MAX` is allowed, because some peers send the root as well.
            return None;
        }

        chain.push(CertificateDer::from(certificate));
        bytes = rest;
    }
    Some(chain)
}
