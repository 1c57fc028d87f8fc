//! Parses the fields of certificates and revocation lists that webpki does not expose. Apart from
//! its name, a peer's chain is parsed here only after webpki has verified a trusted signature on
//! its leaf.
//!
//! A "list" is a certificate revocation list (CRL).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use phalanx_proto::types::grants::Grants;
use rustls::pki_types::{CertificateDer, UnixTime};
use time::ext::SystemTimeExt as _;
use x509_parser::{
    asn1_rs::{Any, Class, Tag},
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
    public_key::PublicKey,
    revocation_list::{CertificateRevocationList, RevokedCertificate},
    time::ASN1Time,
    x509::{SubjectPublicKeyInfo, X509Name, X509Version},
};

use super::{subject_attributes::SubjectAttributes, subject_grants::grants_in};

/// The parsed fields of a certificate.
#[derive(Clone, Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is what one extension says"
)]
pub(super) struct ParsedCertificate {
    pub(super) not_before: SystemTime,
    pub(super) not_after: SystemTime,
    /// In hexadecimal, without leading zeros.
    pub(super) serial: String,
    /// The serial number's bytes, without leading zeros.
    pub(super) serial_number: Vec<u8>,
    pub(super) is_ca: bool,
    /// The `pathLenConstraint`.
    pub(super) path_len: Option<u32>,
    /// Key usage is absent or includes `digitalSignature`.
    pub(super) may_sign: bool,
    /// Key usage is absent or includes `keyCertSign`.
    pub(super) may_issue: bool,
    /// Extended key usage is present.
    pub(super) has_purposes: bool,
    /// The key's description, if it is too weak.
    pub(super) weakness: Option<String>,
    /// The public key, in the form that verifies signatures.
    pub(super) key: Vec<u8>,
    /// The subject key identifier.
    pub(super) key_id: Option<Vec<u8>>,
    /// The subject's name in DER.
    pub(super) subject: Vec<u8>,
    /// The issuer's name in DER.
    pub(super) issuer: Vec<u8>,
    /// The signed part and the signature.
    pub(super) signed_part: Vec<u8>,
    pub(super) signature: Vec<u8>,
    pub(super) attributes: SubjectAttributes,
    /// The grants that the subject names, whether or not the issuers have them.
    pub(super) grants: Grants,
}

pub(super) fn parse_certificate(der: &CertificateDer<'_>) -> Result<ParsedCertificate, String> {
    let certificate = decode(der)?;
    let unreadable = |error| format!("it has an unreadable extension ({error})");
    let constraints = certificate.basic_constraints().map_err(unreadable)?;
    let usage = certificate.key_usage().map_err(unreadable)?;
    let purposes = certificate.extended_key_usage().map_err(unreadable)?;

    // Version 1 has no `basicConstraints`.
    let is_v1_root =
        certificate.version == X509Version::V1 && certificate.subject() == certificate.issuer();
    let is_marked_ca = constraints
        .as_ref()
        .is_some_and(|constraints| constraints.value.ca);
    let may_sign = usage
        .as_ref()
        .is_none_or(|usage| usage.value.digital_signature());

    Ok(ParsedCertificate {
        not_before: system_time(certificate.validity().not_before),
        not_after: system_time(certificate.validity().not_after),
        serial: certificate.serial.to_str_radix(16),
        serial_number: strip_leading_zeros(certificate.raw_serial()).to_vec(),
        is_ca: is_v1_root || is_marked_ca,
        path_len: constraints.and_then(|constraints| constraints.value.path_len_constraint),
        may_sign,
        may_issue: usage.is_none_or(|usage| usage.value.key_cert_sign()),
        has_purposes: purposes.is_some(),
        weakness: key_weakness(certificate.public_key()),
        key: certificate.public_key().subject_public_key.data.to_vec(),
        key_id: subject_key_id(&certificate),
        subject: certificate.subject().as_raw().to_vec(),
        issuer: certificate.issuer().as_raw().to_vec(),
        signed_part: certificate.tbs_certificate.as_ref().to_vec(),
        signature: certificate.signature_value.data.to_vec(),
        attributes: SubjectAttributes::from_subject(certificate.subject()),
        grants: grants_in(certificate.subject()),
    })
}

fn subject_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    for extension in certificate.iter_extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
            return Some(id.0.to_vec());
        }
    }
    None
}

/// Strips leading zeros from a big-endian number. Issuers differ in writing them in serial numbers.
pub(super) fn strip_leading_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}

/// A certificate's public key with its algorithm, in DER (`SubjectPublicKeyInfo`).
#[cfg(feature = "authority")]
pub(super) fn key_info(der: &CertificateDer<'_>) -> Result<Vec<u8>, String> {
    let certificate = decode(der)?;
    Ok(certificate.public_key().raw.to_vec())
}

/// The URIs among a certificate's names, and whether any name is of a form that cannot be read.
///
/// webpki skips names that are not UTF-8 and stops at unreadable ones, which could hide a second
/// name.
pub(super) fn uris(der: &CertificateDer<'_>) -> Result<(Vec<String>, bool), String> {
    let certificate = decode(der)?;
    let names = certificate
        .subject_alternative_name()
        .map_err(|error| format!("its alternative names cannot be read ({error})"))?;
    let names: &[_] = match names {
        Some(extension) => &extension.value.general_names,
        None => &[],
    };

    let mut uris = Vec::new();
    let mut has_unreadable_name = false;
    for name in names {
        match name {
            GeneralName::URI(uri) => uris.push((*uri).to_owned()),
            GeneralName::Invalid(..) => has_unreadable_name = true,
            _ => {}
        }
    }
    Ok((uris, has_unreadable_name))
}

/// The only URI among a certificate's names. `Err` is a one-line reason.
pub(super) fn only_uri(der: &CertificateDer<'_>) -> Result<String, String> {
    let certificate = webpki::EndEntityCert::try_from(der)
        .map_err(|error| format!("it is not a readable certificate ({error})"))?;

    let (uris, has_unreadable_name) = uris(der)?;
    if has_unreadable_name {
        return Err("one of its alternative names cannot be read".into());
    }

    let uri = match uris.as_slice() {
        [uri] => uri,
        [] => return Err("it has no URI among its alternative names".into()),
        several => {
            let count = several.len();
            return Err(format!("it has {count} URIs among its alternative names"));
        }
    };

    // Two parsers read these untrusted bytes, and must agree.
    let webpki_uris: Vec<_> = certificate.valid_uri_names().collect();
    if webpki_uris != [uri.as_str()] {
        return Err("its alternative names read differently by two parsers".into());
    }

    Ok(uri.clone())
}

pub(super) fn decode<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err("more bytes follow the certificate".into()),
        Err(error) => Err(format!("it cannot be read ({error})")),
    }
}

/// Describes a key that is too weak or unsupported.
pub(super) fn key_weakness(info: &SubjectPublicKeyInfo<'_>) -> Option<String> {
    const P224: &str = "1.3.132.0.33";
    const P192: &str = "1.2.840.10045.3.1.1";
    const RSA_BITS_MIN: usize = 2048;

    let parameters = info.algorithm.parameters.as_ref();
    let curve = parameters
        .and_then(|curve| curve.as_oid().ok())
        .map(|oid| oid.to_id_string());

    match (info.parsed(), curve.as_deref()) {
        (Ok(PublicKey::RSA(key)), _) => {
            let bits = strip_leading_zeros(key.modulus).len() * 8;
            if bits >= RSA_BITS_MIN {
                return None;
            }
            Some(format!("RSA of {bits} bits; at least 2048 are needed"))
        }
        (Ok(PublicKey::EC(_)), Some(P224)) => Some("the curve P-224; use P-256".into()),
        (Ok(PublicKey::EC(_)), Some(P192)) => Some("the curve P-192; use P-256".into()),
        (Ok(PublicKey::DSA(_)), _) => Some("DSA; use ECDSA on P-256".into()),
        _ => None,
    }
}

/// The parsed fields of a revocation list.
pub(super) struct ParsedCrl {
    /// The issuer's name in DER.
    pub(super) issuer: Vec<u8>,
    /// Orders lists by CRL number (length, then bytes), then by time of issue.
    pub(super) recency: (usize, Vec<u8>, i64),
    pub(super) next_update: Option<SystemTime>,
    pub(super) scope: Scope,
    /// The authority key identifier.
    pub(super) key_id: Option<Vec<u8>>,
    /// The signed part, the signature, and its algorithm in DER.
    pub(super) signed_part: Vec<u8>,
    pub(super) signature: Vec<u8>,
    pub(super) algorithm: Vec<u8>,
    /// The serial numbers as they are encoded, each with the time of its revocation.
    pub(super) revoked: Vec<(Vec<u8>, i64)>,
}

impl ParsedCrl {
    /// The CRL number, for messages.
    pub(super) fn number_string(&self) -> String {
        let (_, number, _) = &self.recency;
        if number.is_empty() {
            "none".into()
        } else {
            format!("0x{}", hex(number))
        }
    }

    /// The CRL number, if it fits into 64 bits.
    #[cfg(feature = "authority")]
    pub(super) fn number_u64(&self) -> Option<u64> {
        let (len, bytes, _) = &self.recency;
        if *len > size_of::<u64>() {
            return None;
        }

        let number = bytes
            .iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte));
        Some(number)
    }
}

/// The certificates that a list covers (RFC 5280 §5.2.5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    /// The raw extension, or empty. Lists that differ in it do not supersede each other.
    pub(super) distribution_point: Vec<u8>,
    pub(super) covers_nodes: bool,
    pub(super) covers_authorities: bool,
}

/// Parses a revocation list. `Err` explains why it is malformed or unsupported.
pub(super) fn parse_crl(der: &[u8]) -> Result<ParsedCrl, String> {
    let list = match CertificateRevocationList::from_der(der) {
        Ok(([], list)) => list,
        Ok(_) => return Err("more bytes follow the list".into()),
        Err(error) => return Err(format!("it cannot be read ({error})")),
    };

    // Unsigned fields are checked too, or a relaying peer could alter a list so that others refuse
    // it.
    let mismatch = "its signature is not described as in the signed part";
    let [outside, inside] = signature_algorithms(der).ok_or(mismatch)?;
    let has_unused_bits = list.signature_value.unused_bits != 0;
    if outside != inside || has_unused_bits {
        return Err(mismatch.into());
    }

    let mut scope = Scope {
        distribution_point: Vec::new(),
        covers_nodes: true,
        covers_authorities: true,
    };
    let mut key_id = None;
    let mut number = Vec::new();
    for extension in list.extensions() {
        let oid = extension.oid.to_id_string();
        match (oid.as_str(), extension.parsed_extension()) {
            (OID_ISSUING_DISTRIBUTION_POINT, _) => scope = Scope::parse(extension.value)?,
            (OID_DELTA_CRL_INDICATOR, _) => {
                let reason = "it only has what has changed since another list (a delta list)";
                return Err(reason.into());
            }
            (OID_CRL_NUMBER, parsed) => number = crl_number(parsed)?,
            (_, ParsedExtension::AuthorityKeyIdentifier(value)) => {
                key_id = value.key_identifier.as_ref().map(|id| id.0.to_vec());
            }
            (name, _) if extension.critical => {
                return Err(format!(
                    "it has the critical extension {name}, which is not known here"
                ));
            }
            _ => {} // an extension that is not critical may be ignored
        }
    }

    let mut revoked = Vec::with_capacity(list.tbs_cert_list.revoked_certificates.len());
    for entry in list.iter_revoked_certificates() {
        check_entry_extensions(entry)?;
        let revoked_at = entry.revocation_date.timestamp();
        revoked.push((entry.raw_serial().to_vec(), revoked_at));
    }

    Ok(ParsedCrl {
        issuer: list.issuer().as_raw().to_vec(),
        recency: (number.len(), number, list.last_update().timestamp()),
        next_update: list.next_update().map(system_time),
        scope,
        key_id,
        signed_part: list.tbs_cert_list.as_ref().to_vec(),
        signature: list.signature_value.data.to_vec(),
        algorithm: inside.to_vec(),
        revoked,
    })
}

/// The big-endian bytes of a CRL number.
fn crl_number(extension: &ParsedExtension<'_>) -> Result<Vec<u8>, String> {
    if let ParsedExtension::CRLNumber(number) = extension
        && number.bits() <= CRL_NUMBER_BITS_MAX
    {
        return Ok(number.to_bytes_be());
    }

    Err("its number cannot be read, or has more than 20 bytes".into())
}

/// Refuses a list entry with a critical extension that is not supported.
fn check_entry_extensions(entry: &RevokedCertificate<'_>) -> Result<(), String> {
    for extension in entry.extensions() {
        if !extension.critical {
            continue;
        }

        match extension.oid.to_id_string().as_str() {
            OID_REASON_CODE | OID_INVALIDITY_DATE => {} // irrelevant here
            OID_CERTIFICATE_ISSUER => return Err(INDIRECT_LIST_REASON.into()),
            name => {
                let reason = "an entry of it has the critical extension";
                return Err(format!("{reason} {name}, which is not known here"));
            }
        }
    }
    Ok(())
}

/// The list's signature algorithm, as stated outside and inside the signed part.
fn signature_algorithms(list: &[u8]) -> Option<[&[u8]; 2]> {
    let next_element = |bytes| Any::from_der(bytes).ok();

    let (_, list) = next_element(list)?;
    let (rest, signed_part) = next_element(list.data)?;
    let (_, outside) = next_element(rest)?;

    // The version comes first, if there is one.
    let (rest, first) = next_element(signed_part.data)?;
    let inside = if first.tag() == Tag::Integer {
        let (_, second) = next_element(rest)?;
        second
    } else {
        first
    };

    Some([outside.data, inside.data])
}

const OID_CRL_NUMBER: &str = "2.5.29.20";
const OID_REASON_CODE: &str = "2.5.29.21";
const OID_INVALIDITY_DATE: &str = "2.5.29.24";
const OID_DELTA_CRL_INDICATOR: &str = "2.5.29.27";
const OID_ISSUING_DISTRIBUTION_POINT: &str = "2.5.29.28";
const OID_CERTIFICATE_ISSUER: &str = "2.5.29.29";

/// The maximum size of a CRL number (RFC 5280 §5.2.3).
const CRL_NUMBER_BITS_MAX: u64 = 20 * 8;
/// The reason for refusing an indirect list.
const INDIRECT_LIST_REASON: &str =
    "it revokes certificates of several authorities (an indirect list)";

// The tags of the fields of `issuingDistributionPoint` (RFC 5280 §5.2.5).
const TAG_DISTRIBUTION_POINT: u32 = 0;
const TAG_ONLY_USER_CERTS: u32 = 1;
const TAG_ONLY_CA_CERTS: u32 = 2;
const TAG_ONLY_SOME_REASONS: u32 = 3;
const TAG_INDIRECT_CRL: u32 = 4;
const TAG_ONLY_ATTRIBUTE_CERTS: u32 = 5;

impl Scope {
    /// Parses `issuingDistributionPoint`, since `x509_parser` skips what it does not understand.
    /// The distribution point and the revocation reasons do not limit the scope.
    fn parse(extension: &[u8]) -> Result<Self, String> {
        let unreadable = || "its scope (issuingDistributionPoint) cannot be read".to_owned();
        let Ok(([], sequence)) = Any::from_der(extension) else {
            return Err(unreadable());
        };
        if sequence.tag() != Tag::Sequence {
            return Err(unreadable());
        }

        // Every field is optional. Those present must come in the order of their tags.
        let mut rest = sequence.data;
        let mut is_set = [false; 6];
        let mut last_tag = None;
        while !rest.is_empty() {
            let (after, field) = Any::from_der(rest).map_err(|_| unreadable())?;
            let tag = field.tag().0;
            if last_tag.is_some_and(|last_tag| last_tag >= tag) {
                return Err(unreadable());
            }

            let value = scope_field_value(&field).ok_or_else(unreadable)?;
            is_set[tag as usize] = value;
            rest = after;
            last_tag = Some(tag);
        }

        let only_nodes = is_set[TAG_ONLY_USER_CERTS as usize];
        let only_authorities = is_set[TAG_ONLY_CA_CERTS as usize];
        let only_attributes = is_set[TAG_ONLY_ATTRIBUTE_CERTS as usize];
        let is_indirect = is_set[TAG_INDIRECT_CRL as usize];

        if is_indirect {
            return Err(INDIRECT_LIST_REASON.into());
        }
        if only_attributes || (only_nodes && only_authorities) {
            return Err("it is about no certificate of a node or an authority".into());
        }

        Ok(Self {
            distribution_point: extension.to_vec(),
            covers_nodes: !only_authorities,
            covers_authorities: !only_nodes,
        })
    }
}

/// Reads a field of `issuingDistributionPoint`: the value of a boolean, or `true` for any other
/// field. Returns `None` if the field is unknown or malformed.
fn scope_field_value(field: &Any<'_>) -> Option<bool> {
    if field.class() != Class::ContextSpecific {
        return None;
    }

    let tag = field.tag().0;
    let must_be_constructed = tag == TAG_DISTRIBUTION_POINT;
    if field.header.is_constructed() != must_be_constructed {
        return None;
    }

    match tag {
        TAG_DISTRIBUTION_POINT => Some(true),
        // A bit string has the count of unused bits, then at least one byte of reasons.
        TAG_ONLY_SOME_REASONS => matches!(field.data, [0..=7, _, ..]).then_some(true),
        TAG_ONLY_USER_CERTS | TAG_ONLY_CA_CERTS | TAG_INDIRECT_CRL | TAG_ONLY_ATTRIBUTE_CERTS => {
            der_boolean(field.data)
        }
        _ => None,
    }
}

fn der_boolean(content: &[u8]) -> Option<bool> {
    match content {
        [0] => Some(false),
        [0xff] => Some(true),
        _ => None,
    }
}

/// Encodes one DER element: the tag, the length and the content.
pub(super) fn encode_der(tag: u8, content: &[u8]) -> Vec<u8> {
    /// Marks a length of the long form, whose first byte counts the bytes that follow.
    const LONG_FORM: u8 = 0x80;

    let mut der = vec![tag];
    if let Ok(length) = u8::try_from(content.len())
        && length < LONG_FORM
    {
        der.push(length);
    } else {
        let padded_length = content.len().to_be_bytes();
        let length_bytes = strip_leading_zeros(&padded_length);
        let byte_count = u8::try_from(length_bytes.len()).unwrap_or(0); // eight at most
        der.push(LONG_FORM | byte_count);
        der.extend(length_bytes);
    }

    der.extend(content);
    der
}

/// Formats a DER name.
pub(super) fn format_name(der: &[u8]) -> String {
    match X509Name::from_der(der) {
        Ok((_, name)) => name.to_string(),
        Err(_) => hex(der),
    }
}

/// Compares DER names regardless of string type and case (RFC 5280 §7.1).
pub(super) fn is_same_name(first: &[u8], second: &[u8]) -> bool {
    first == second || format_name(first).eq_ignore_ascii_case(&format_name(second))
}

pub(super) fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// Formats a time in UTC.
pub(crate) fn format_time(time: SystemTime) -> String {
    let seconds = time.signed_duration_since(UNIX_EPOCH).whole_seconds();
    match ASN1Time::from_timestamp(seconds) {
        Ok(time) => time.to_string(),
        Err(_) => format!("{seconds} s after 1970"),
    }
}

pub(super) fn format_unix_time(time: UnixTime) -> String {
    let since_epoch = Duration::from_secs(time.as_secs());
    match UNIX_EPOCH.checked_add(since_epoch) {
        Some(time) => format_time(time),
        None => format!("{since_epoch:?} after 1970"),
    }
}

fn system_time(time: ASN1Time) -> SystemTime {
    let seconds = time.timestamp();
    let offset = Duration::from_secs(seconds.unsigned_abs());
    let converted = if seconds < 0 {
        UNIX_EPOCH.checked_sub(offset)
    } else {
        UNIX_EPOCH.checked_add(offset)
    };
    converted.unwrap_or(UNIX_EPOCH)
}

pub fn unix_time(time: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO))
}
