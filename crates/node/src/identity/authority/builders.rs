//! Building blocks of an authority's certificates and revocation lists: validity, serial numbers,
//! names, keys and files.

use std::{
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use phalanx_proto::Error;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose, SanType, SerialNumber,
};
use rustls::pki_types::PrivateKeyDer;
use time::OffsetDateTime;

use crate::{
    identity::{
        crypto::provider,
        file::{self, PEM_LEN_MAX, PendingFile, file_label, identity_error},
        pem,
        spiffe::SpiffeName,
        x509,
    },
    util::clock,
};

pub(in crate::identity) const DAY: Duration = Duration::from_hours(24);
pub(super) const AUTHORITY_TTL: Duration = DAY.saturating_mul(AUTHORITY_TTL_DAYS);
const AUTHORITY_TTL_DAYS: u32 = 3_650;
/// A node certificate's lifetime: short enough to keep revocations few, long enough for a monthly
/// renewal to fail twice.
pub(super) const NODE_TTL_DAYS: u32 = 90;
/// The maximum lifetime in days. It reaches beyond the year 9999, which `to_date_time` refuses, but
/// overflows no system's clock.
const DAYS_MAX: u32 = 3_000_000;
/// The time by which validity is backdated, for hosts whose clocks run behind.
pub(in crate::identity) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);
/// A lifetime is shortened by up to itself divided by this number, so that a fleet issued together
/// does not expire together.
const JITTER_DIVISOR: u32 = 10;
const SERIAL_LEN: usize = 16;
/// The number of random bytes in the name of a root.
const ROOT_SUFFIX_LEN: usize = 8;
/// The highest bit of a DER integer's first byte, which makes the integer negative.
const SIGN_BIT: u8 = 0x80;
const HIGHEST_VALUE_BIT: u8 = 0x40;

/// The validity period of a certificate.
///
/// Needs the feature `authority`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Validity {
    /// The first moment at which the certificate is valid.
    pub not_before: SystemTime,
    /// The last moment at which the certificate is valid.
    pub not_after: SystemTime,
}

impl Validity {
    /// Returns a period that ends `days` from now. It starts five minutes ago, for hosts whose
    /// clocks run behind.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Validity}};
    /// let authority = Authority::generate("edge")?;
    /// let short = authority.issue_for(&NodeId::new("lb-1")?, Validity::days(7))?;
    /// # drop(short);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn days(days: u32) -> Self {
        let now = clock::wall_now();
        Self {
            not_before: now - CLOCK_SKEW_MAX,
            not_after: now + DAY * days.min(DAYS_MAX),
        }
    }

    /// Returns a period between two moments.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Validity}};
    /// # use std::time::{Duration, UNIX_EPOCH};
    /// let year = |year: u64| UNIX_EPOCH + Duration::from_secs((year - 1970) * 31_556_952);
    /// let authority = Authority::generate("edge")?;
    /// let past = authority.issue_for(&NodeId::new("lb-1")?, Validity::between(year(2000), year(2001)))?;
    /// assert!(past.not_after() < year(2002));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn between(not_before: SystemTime, not_after: SystemTime) -> Self {
        Self {
            not_before,
            not_after,
        }
    }

    /// Like [`Validity::days`], but randomly up to a tenth shorter.
    pub(in crate::identity) fn jittered_days(days: u32) -> Self {
        let validity = Self::days(days);
        let lifetime = DAY * days.min(DAYS_MAX);
        let jitter_max = lifetime / JITTER_DIVISOR;
        let jitter_seconds = clock::entropy() % (jitter_max.as_secs() + 1);
        let jitter = Duration::from_secs(jitter_seconds);

        Self {
            not_after: validity.not_after - jitter,
            ..validity
        }
    }
}

/// Overrides rcgen's defaults: validity from 1975 to 4096, and a serial number derived from the
/// public key.
pub(in crate::identity) fn base_params(validity: Validity) -> Result<CertificateParams, Error> {
    if validity.not_after < validity.not_before {
        let reason = "it ends before it begins";
        return Err(identity_error("validity", reason, "swap its start and end"));
    }

    let mut params = CertificateParams::default();
    params.not_before = to_date_time(validity.not_before)?;
    params.not_after = to_date_time(validity.not_after)?;

    // The serial number is positive and of fixed length: the highest bit is clear, the next is set.
    let mut serial = random::<SERIAL_LEN>()?;
    serial[0] &= !SIGN_BIT;
    serial[0] |= HIGHEST_VALUE_BIT;
    params.serial_number = Some(SerialNumber::from_slice(&serial));

    Ok(params)
}

/// Completes the parameters of a node's certificate.
pub(in crate::identity) fn node_params(
    mut params: CertificateParams,
    name: &SpiffeName,
    subject: DistinguishedName,
) -> Result<CertificateParams, Error> {
    params.use_authority_key_identifier_extension = true; // RFC 5280 §4.2.1.1
    let purposes = [
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    leaf_params(params, &name.to_string(), subject, &purposes)
}

/// Completes the parameters of a certificate that issues no others.
pub(in crate::identity) fn leaf_params(
    mut params: CertificateParams,
    name: &str,
    subject: DistinguishedName,
    purposes: &[ExtendedKeyUsagePurpose],
) -> Result<CertificateParams, Error> {
    params.distinguished_name = subject;
    let name_as_uri = uri(name)?;
    params.subject_alt_names = vec![name_as_uri];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = purposes.into();
    Ok(params)
}

/// The serial number that `base_params` has drawn, in hexadecimal.
pub(in crate::identity) fn serial_hex(params: &CertificateParams) -> String {
    params
        .serial_number
        .as_ref()
        .map_or_default(|serial| x509::hex(serial.as_ref()))
}

/// A unique name for a root. Issuers are found by name, so equal names would be confused during a
/// rotation.
pub(in crate::identity) fn unique_root_name() -> Result<DistinguishedName, Error> {
    let random_bytes = random::<ROOT_SUFFIX_LEN>()?;
    let suffix = x509::hex(&random_bytes);
    Ok(common_name(format!("phalanx CA {suffix}")))
}

pub(in crate::identity) fn common_name(text: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

pub(in crate::identity) fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed_to("make a key"))
}

/// Reads the only key of a file that only its owner may read. `kind` labels the file in errors.
pub(in crate::identity) fn read_key_pair(path: &Path, kind: &str) -> Result<KeyPair, Error> {
    let label = file_label(kind, path);
    let text = file::read_secret(path, kind, PEM_LEN_MAX)?;
    let secret = pem::private_key(&text, &label)?;
    drop(text);

    key_pair(&secret, &label)
}

pub(in crate::identity) fn key_pair(
    secret: &PrivateKeyDer<'_>,
    label: &str,
) -> Result<KeyPair, Error> {
    KeyPair::try_from(secret).map_err(|error| {
        let reason = format!("it cannot be used ({error})");
        let remedy = "use a P-256 key, or restore it from a backup";
        identity_error(label, reason, remedy)
    })
}

/// A key in the format in which it was read. rcgen would label every format as PKCS #8.
pub(in crate::identity) fn key_der(key: &KeyPair) -> PrivateKeyDer<'_> {
    let der = key.serialized_der();
    PrivateKeyDer::try_from(der).unwrap_or_else(|_| PrivateKeyDer::Pkcs8(der.into()))
}

pub(in crate::identity) fn key_pem(key: &KeyPair) -> Vec<u8> {
    pem::encode_key(&key_der(key)).into_bytes()
}

/// A file that other users may read.
pub(in crate::identity) fn public_file(name: &str, bytes: Vec<u8>) -> PendingFile<'_> {
    PendingFile {
        name,
        bytes,
        is_secret: false,
    }
}

/// A file that only its owner may read.
pub(in crate::identity) fn secret_file(name: &str, bytes: Vec<u8>) -> PendingFile<'_> {
    PendingFile {
        name,
        bytes,
        is_secret: true,
    }
}

fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    provider().secure_random.fill(&mut bytes).map_err(|_| {
        let remedy = "check the system's random source";
        identity_error("random number", "the system gives none", remedy)
    })?;
    Ok(bytes)
}

pub(in crate::identity) fn uri(name: &str) -> Result<SanType, Error> {
    name.try_into()
        .map(SanType::URI)
        .map_err(failed_to("put the name into a certificate"))
}

/// Converts a time for rcgen, truncated to seconds.
pub(in crate::identity) fn to_date_time(time: SystemTime) -> Result<OffsetDateTime, Error> {
    let Ok(since_epoch) = time.duration_since(UNIX_EPOCH) else {
        return Err(out_of_range());
    };

    let seconds = i64::try_from(since_epoch.as_secs()).map_err(|_| out_of_range())?;
    OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| out_of_range())
}

fn out_of_range() -> Error {
    let reason = "it leaves the years 1970 to 9999";
    identity_error("validity", reason, "choose a time in between")
}

pub(in crate::identity) fn unix_seconds(time: SystemTime) -> i64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}

/// Returns a function that wraps the cause of a failed `action` in an `Error`.
pub(in crate::identity) fn failed_to<E: std::error::Error + Send + Sync + 'static>(
    action: &'static str,
) -> impl Fn(E) -> Error {
    move |source| Error::Identity {
        what: "authority".into(),
        fault: format!("it cannot {action} ({source})"),
        remedy: "check its files".into(),
        source: Some(Box::new(source)),
    }
}
