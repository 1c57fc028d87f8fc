//! Describes the contents of a PEM file, without revealing private keys.

use std::{
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use phalanx_proto::{Error, types::grants::Grants, util::display};
use rcgen::{KeyPair, PublicKeyData};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
    public_key::PublicKey,
    revocation_list::CertificateRevocationList,
    time::ASN1Time,
    x509::SubjectPublicKeyInfo,
};

use super::request::verified_key;
use crate::identity::{
    SpiffeName, digest,
    enrolment::token::Token,
    file::{self, CRL_LEN_MAX, file_label, identity_error},
    pem::{self, Block},
    x509,
};

/// The maximum number of characters that are displayed of a string from a file.
const DISPLAY_LEN_MAX: usize = 200;

// The object identifiers of elliptic curves and key algorithms.
const OID_P256: &str = "1.2.840.10045.3.1.7";
const OID_P384: &str = "1.3.132.0.34";
const OID_P521: &str = "1.3.132.0.35";
const OID_ED25519: &str = "1.3.101.112";

/// One item of a PEM file.
///
/// Needs the feature `authority`.
///
/// # Examples
/// ```
/// # use phalanx::{NodeId, certs::{Authority, Inspected}};
/// # let dir = tempfile::tempdir()?;
/// let paths = Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?.write_to(dir.path())?;
/// let found = Inspected::read_file(&paths.cert)?;
/// let [Inspected::Certificate(certificate)] = found.as_slice() else { panic!("{found:?}") };
/// assert_eq!(certificate.name.as_deref(), Some("spiffe://edge/node/lb-1"));
///
/// let [Inspected::Key(key)] = &Inspected::read_file(&paths.key)?[..] else { panic!() };
/// assert_eq!(key.public_key, certificate.public_key); // the two belong together
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Inspected {
    /// A certificate of a node or an authority.
    Certificate(InspectedCertificate),
    /// A revocation list.
    List(InspectedList),
    /// A signing request.
    Request(InspectedRequest),
    /// A private key, without its secret.
    Key(InspectedKey),
}

/// The fields of a certificate, unverified.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InspectedCertificate {
    /// The URI that identifies its owner, if any.
    pub name: Option<String>,
    /// The subject. For a token, an issuer or an enrolled node, it includes the enrolment
    /// parameters.
    pub subject: String,
    /// The issuer's name.
    pub issuer: String,
    /// Its serial number in hexadecimal.
    pub serial: String,
    /// The start of its validity.
    pub not_before: SystemTime,
    /// The end of its validity.
    pub not_after: SystemTime,
    /// Whether it is a CA certificate.
    pub is_authority: bool,
    /// The key's algorithm.
    pub key: String,
    /// SHA-256 of its public key (`SubjectPublicKeyInfo`), for matching keys with certificates.
    pub public_key: String,
    /// SHA-256 of the whole certificate.
    pub fingerprint: String,
    /// A defect for which nodes would refuse it under any issuer.
    pub fault: Option<String>,
    /// The grants that its subject names. Each is effective only if every intermediate above has it
    /// too.
    pub grants: Grants,
}

/// A revocation list.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InspectedList {
    /// The issuer's name.
    pub issuer: String,
    /// The CRL number in hexadecimal; a greater number supersedes a smaller one.
    pub number: String,
    /// The time of issue.
    pub this_update: SystemTime,
    /// The time by which the next list is due. An overdue list still applies.
    pub next_update: Option<SystemTime>,
    /// The serial numbers on it in hexadecimal, each with the time of its revocation.
    pub revoked: Vec<(String, SystemTime)>,
}

/// A signing request.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InspectedRequest {
    /// Its subject.
    pub subject: String,
    /// The names that it asks for; an [`Authority`](crate::identity::Authority) ignores them.
    pub asks_for: Vec<String>,
    /// Whether it asks to become an authority, which is ignored too.
    pub asks_for_authority: bool,
    /// The key's algorithm.
    pub key: String,
    /// SHA-256 of its public key.
    pub public_key: String,
    /// A defect for which an authority would refuse it.
    pub fault: Option<String>,
}

/// The public properties of a private key.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InspectedKey {
    /// The key's algorithm.
    pub key: String,
    /// SHA-256 of its public key.
    pub public_key: String,
    /// A defect for which a node would refuse the file, such as permissions that are too open.
    pub fault: Option<String>,
}

impl Inspected {
    /// Reads a PEM file and describes each block. For a [`Token`], it describes the certificate.
    ///
    /// # Errors
    /// - [`Error::File`] if the file cannot be read.
    /// - [`Error::Identity`] if it is not PEM, is damaged, or has no such block.
    ///
    /// # Examples
    /// See [`Inspected`].
    pub fn read_file(path: impl AsRef<Path>) -> Result<Vec<Self>, Error> {
        let path = path.as_ref();
        let label = file_label("file", path);
        let text = file::read(path, "file", CRL_LEN_MAX)?;
        let damaged_file_error = |reason| identity_error(&label, reason, "copy the file again");

        if display::is_token(&encoding_rs::UTF_8.decode(&text).0) {
            let token = Token::read_file(path)?;
            let mut description =
                describe_certificate(token.certificate()).map_err(damaged_file_error)?;
            // A token is not expected to pass the checks for a node's certificate.
            description.fault = None;
            return Ok(vec![Self::Certificate(description)]);
        }

        let blocks = pem::blocks(&text, &label)?;
        let mut items = Vec::with_capacity(blocks.len());
        for block in blocks {
            let item = Self::from_block(block, path).map_err(damaged_file_error)?;
            items.push(item);
        }
        Ok(items)
    }

    fn from_block(block: Block, path: &Path) -> Result<Self, String> {
        match block {
            Block::Certificate(der) => describe_certificate(&der).map(Self::Certificate),
            Block::Crl(der) => describe_crl(&der).map(Self::List),
            Block::Request(der) => describe_request(&der).map(Self::Request),
            Block::Key(key) => {
                let mut description = describe_private_key(&key)?;
                description.fault = permissions_problem(path);
                Ok(Self::Key(description))
            }
        }
    }
}

fn describe_certificate(der: &CertificateDer<'_>) -> Result<InspectedCertificate, String> {
    let parsed = x509::parse_certificate(der)?;
    let certificate = x509::decode(der)?;
    let spiffe_name = SpiffeName::from_certificate(der);

    let defect = if parsed.is_ca {
        None
    } else if let Err(reason) = &spiffe_name {
        Some(format!("{reason} (without tls.names)"))
    } else {
        leaf_defect(&parsed)
    };
    let name = match spiffe_name {
        Ok(name) => Some(name.to_string()),
        // An authority names its cluster, without a node.
        Err(_) => first_uri(der),
    };

    Ok(InspectedCertificate {
        name: name.map(|name| escape(&name)),
        subject: escape(&certificate.subject().to_string()),
        issuer: escape(&certificate.issuer().to_string()),
        serial: parsed.serial,
        not_before: parsed.not_before,
        not_after: parsed.not_after,
        is_authority: parsed.is_ca,
        key: key_algorithm(certificate.public_key()),
        public_key: sha256(certificate.public_key().raw),
        fingerprint: sha256(der),
        fault: defect,
        grants: parsed.grants,
    })
}

fn first_uri(der: &CertificateDer<'_>) -> Option<String> {
    let (uris, _) = x509::uris(der).ok()?;
    uris.into_iter().next()
}

/// A defect in the key or the key usages of a node's certificate.
fn leaf_defect(parsed: &x509::ParsedCertificate) -> Option<String> {
    if let Some(weakness) = &parsed.weakness {
        return Some(format!("its key is {weakness}"));
    }
    if !parsed.has_purposes {
        return Some("it has no extended key usage".into());
    }
    if !parsed.may_sign {
        return Some("its key usage lacks digitalSignature".into());
    }
    None
}

fn describe_crl(der: &CertificateRevocationListDer<'_>) -> Result<InspectedList, String> {
    let parsed = x509::parse_crl(der)?;
    let (_, crl) = CertificateRevocationList::from_der(der)
        .map_err(|error| format!("it cannot be read ({error})"))?;

    let next_update = crl
        .next_update()
        .map(|time| from_unix_seconds(time.timestamp()));
    let revoked = parsed
        .revoked
        .iter()
        .map(|(serial, revoked_at)| (serial_hex(serial), from_unix_seconds(*revoked_at)))
        .collect();

    Ok(InspectedList {
        issuer: escape(&crl.issuer().to_string()),
        number: parsed.number_string(),
        this_update: from_unix_seconds(crl.last_update().timestamp()),
        next_update,
        revoked,
    })
}

fn serial_hex(raw_serial: &[u8]) -> String {
    x509::hex(raw_serial).trim_start_matches('0').to_owned()
}

fn describe_request(der: &[u8]) -> Result<InspectedRequest, String> {
    let (_, request) = X509CertificationRequest::from_der(der)
        .map_err(|error| format!("it cannot be read ({error})"))?;
    let info = &request.certification_request_info;

    let mut asks_for = Vec::new();
    let mut asks_for_authority = false;
    for extension in request.requested_extensions().into_iter().flatten() {
        match extension {
            ParsedExtension::SubjectAlternativeName(names) => {
                asks_for.extend(names.general_names.iter().map(describe_name));
            }
            ParsedExtension::BasicConstraints(constraints) if constraints.ca => {
                asks_for_authority = true;
            }
            _ => {}
        }
    }

    Ok(InspectedRequest {
        subject: escape(&info.subject.to_string()),
        asks_for,
        asks_for_authority,
        key: key_algorithm(&info.subject_pki),
        public_key: sha256(info.subject_pki.raw),
        fault: verified_key(der).err(),
    })
}

fn describe_name(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::URI(uri) => escape(uri),
        other => escape(&other.to_string()),
    }
}

fn describe_private_key(key: &PrivateKeyDer<'_>) -> Result<InspectedKey, String> {
    let pair =
        KeyPair::try_from(key).map_err(|error| format!("its key cannot be used ({error})"))?;
    let public_key = pair.subject_public_key_info();
    let (_, info) = SubjectPublicKeyInfo::from_der(&public_key)
        .map_err(|error| format!("its key cannot be read ({error})"))?;

    Ok(InspectedKey {
        key: key_algorithm(&info),
        public_key: sha256(&public_key),
        fault: None,
    })
}

/// The problem with the permissions of a key's file and its remedy, if there is one.
fn permissions_problem(path: &Path) -> Option<String> {
    match file::read_secret(path, "private key", CRL_LEN_MAX) {
        Err(Error::Identity {
            fault: reason,
            remedy,
            ..
        }) => Some(format!("{reason}; {remedy}")),
        _ => None,
    }
}

fn key_algorithm(info: &SubjectPublicKeyInfo<'_>) -> String {
    let algorithm = info.algorithm.algorithm.to_id_string();
    let params = info.algorithm.parameters.as_ref();
    let curve = params
        .and_then(|params| params.as_oid().ok())
        .map_or_default(|oid| oid.to_id_string());

    if let Ok(PublicKey::RSA(key)) = info.parsed() {
        let significant_bytes = key.modulus.iter().skip_while(|byte| **byte == 0);
        let bits = significant_bytes.count() * u8::BITS as usize;
        return format!("RSA of {bits} bits");
    }

    match curve.as_str() {
        OID_P256 => "ECDSA P-256".into(),
        OID_P384 => "ECDSA P-384".into(),
        OID_P521 => "ECDSA P-521".into(),
        _ if algorithm == OID_ED25519 => "Ed25519".into(),
        _ => format!("of the kind {algorithm}"),
    }
}

/// Escapes and truncates text from a file, so that it cannot control the reader's terminal.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars().take(DISPLAY_LEN_MAX) {
        if c == ' ' || c.is_ascii_graphic() {
            escaped.push(c);
        } else {
            escaped.extend(c.escape_default());
        }
    }
    escaped
}

fn sha256(bytes: &[u8]) -> String {
    x509::hex(&digest(bytes))
}

/// Converts a Unix timestamp. One that is negative, or beyond the range of X.509, becomes the
/// epoch.
fn from_unix_seconds(seconds: i64) -> SystemTime {
    let Ok(time) = ASN1Time::from_timestamp(seconds) else {
        return UNIX_EPOCH;
    };

    let seconds_since_epoch = u64::try_from(time.timestamp()).unwrap_or(0);
    UNIX_EPOCH + Duration::from_secs(seconds_since_epoch)
}
