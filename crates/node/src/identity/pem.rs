//! Decodes and encodes PEM certificates, keys and revocation lists. Errors never quote a file's
//! contents. This is the only user of rustls-pemfile, an unmaintained (RUSTSEC-2025-0134) wrapper
//! around rustls-pki-types.

mod blocks;

use data_encoding::BASE64;
use phalanx_proto::Error;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls_pemfile::Item;
use x509_parser::asn1_rs::{FromDer as _, Header, Tag};
use zeroize::Zeroizing;

use self::blocks::{Damage, RawBlock};
use super::file::identity_error;

/// The bytes that fill a line of 64 digits.
const BYTES_PER_LINE: usize = 48;
/// An upper bound for the length of a BEGIN or END line without its label.
const BOUNDARY_OVERHEAD_MAX: usize = 20;

/// The kind of a block, according to its label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Certificate,
    /// A certificate with OpenSSL's trust settings.
    TrustedCertificate,
    RevocationList,
    Request,
    Key,
    /// A key that a password protects.
    EncryptedKey,
    SshKey,
    PublicKey,
    /// Certificates and revocation lists in one structure.
    Pkcs7,
    /// The curve of a key, and the like.
    Parameters,
    Other,
}

const KEEP_ONE_REMEDY: &str = "leave the one that belongs to the certificate";
const LABELS: [(&str, Kind); 24] = [
    ("CERTIFICATE", Kind::Certificate),
    ("X509 CERTIFICATE", Kind::Certificate),
    ("X.509 CERTIFICATE", Kind::Certificate),
    ("TRUSTED CERTIFICATE", Kind::TrustedCertificate),
    ("X509 CRL", Kind::RevocationList),
    ("CRL", Kind::RevocationList),
    ("CERTIFICATE REQUEST", Kind::Request),
    ("NEW CERTIFICATE REQUEST", Kind::Request),
    ("PRIVATE KEY", Kind::Key),
    ("RSA PRIVATE KEY", Kind::Key),
    ("EC PRIVATE KEY", Kind::Key),
    ("DSA PRIVATE KEY", Kind::Key),
    ("ENCRYPTED PRIVATE KEY", Kind::EncryptedKey),
    ("OPENSSH PRIVATE KEY", Kind::SshKey),
    ("SSH2 ENCRYPTED PRIVATE KEY", Kind::SshKey),
    ("PUBLIC KEY", Kind::PublicKey),
    ("RSA PUBLIC KEY", Kind::PublicKey),
    ("PKCS7", Kind::Pkcs7),
    ("PKCS #7 SIGNED DATA", Kind::Pkcs7),
    ("CMS", Kind::Pkcs7),
    ("EC PARAMETERS", Kind::Parameters),
    ("DH PARAMETERS", Kind::Parameters),
    ("X9.42 DH PARAMETERS", Kind::Parameters),
    ("DSA PARAMETERS", Kind::Parameters),
];

/// The blocks expected in a file, and the wording of its errors.
pub(super) struct ExpectedBlocks {
    /// The start of the error for a file that has only other blocks.
    missing_message: &'static str,
    kinds: &'static [Kind],
    /// Unsupported kinds that may contain an expected item, and so must not be skipped.
    unreadable: &'static [Kind],
    remedy: &'static str,
    /// The openssl command that reads such an item in DER.
    command: &'static str,
    /// The openssl options that extract it from PKCS#12.
    pkcs12_options: &'static str,
}

pub(super) const CERTIFICATES: ExpectedBlocks = ExpectedBlocks {
    missing_message: "it holds no certificate, but",
    kinds: &[Kind::Certificate, Kind::TrustedCertificate],
    unreadable: &[Kind::Pkcs7],
    remedy: "name a PEM certificate file",
    command: "openssl x509",
    pkcs12_options: "-nokeys",
};
pub(super) const KEYS: ExpectedBlocks = ExpectedBlocks {
    missing_message: "it holds no private key, but",
    kinds: &[Kind::Key],
    unreadable: &[Kind::EncryptedKey],
    remedy: "name the PEM file of the private key",
    command: "openssl pkey",
    pkcs12_options: "-nocerts -nodes",
};
pub(super) const CRLS: ExpectedBlocks = ExpectedBlocks {
    missing_message: "it holds no revocation list, but",
    kinds: &[Kind::RevocationList],
    unreadable: &[Kind::Pkcs7],
    remedy: "name a PEM file of CRLs",
    command: "openssl crl",
    pkcs12_options: "-nokeys",
};
#[cfg(feature = "authority")]
const REQUESTS: ExpectedBlocks = ExpectedBlocks {
    missing_message: "it holds no signing request, but",
    kinds: &[Kind::Request],
    unreadable: &[],
    remedy: "name the PEM file of the request; phalanx node csr writes node.csr",
    command: "openssl req",
    pkcs12_options: "-nokeys",
};
#[cfg(feature = "authority")]
const ANY_BLOCKS: ExpectedBlocks = ExpectedBlocks {
    missing_message: "nothing in it can be shown, it holds",
    kinds: &[
        Kind::Certificate,
        Kind::TrustedCertificate,
        Kind::RevocationList,
        Kind::Request,
        Kind::Key,
    ],
    unreadable: &[],
    remedy: "name a file with a certificate, revocation list, signing request or unencrypted key",
    command: "openssl x509",
    pkcs12_options: "-nodes",
};

impl ExpectedBlocks {
    fn includes(&self, block: &RawBlock) -> bool {
        self.kinds.contains(&block.kind())
    }
}

/// All certificates in a file that must hold at least one.
pub(super) fn certificates(pem: &[u8], label: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let items = read(pem, label, &CERTIFICATES)?;
    Ok(items.into_iter().filter_map(into_certificate).collect())
}

fn into_certificate(item: Item) -> Option<CertificateDer<'static>> {
    match item {
        Item::X509Certificate(der) => Some(der),
        _ => None,
    }
}

/// Whether a file contains a certificate, even a damaged one.
#[cfg(feature = "authority")]
pub(super) fn may_hold_certificate(pem: &[u8]) -> bool {
    const MARKER: &[u8] = b"CERTIFICATE";

    match blocks::find(pem, is_known_label) {
        Ok(raw_blocks) => raw_blocks.iter().any(|block| CERTIFICATES.includes(block)),
        Err(_) => pem.windows(MARKER.len()).any(|part| part == MARKER),
    }
}

/// The line and description of each block that is not expected.
pub(super) fn unexpected_blocks(
    pem: &[u8],
    expectations: &[&ExpectedBlocks],
) -> Vec<(usize, &'static str)> {
    let raw_blocks = blocks::find(pem, is_known_label).unwrap_or_default();
    raw_blocks
        .iter()
        .filter(|block| block.kind() != Kind::Parameters)
        .filter(|block| !expectations.iter().any(|expected| expected.includes(block)))
        .map(|block| (block.line, block.kind().name()))
        .collect()
}

/// The one private key in a file.
#[cfg(any(test, feature = "authority"))]
pub(super) fn private_key(pem: &[u8], label: &str) -> Result<PrivateKeyDer<'static>, Error> {
    let (key, second_key) = private_keys(pem, label)?;
    if second_key.is_some() {
        let reason = "it holds more than one private key";
        return Err(identity_error(label, reason, KEEP_ONE_REMEDY));
    }

    Ok(key)
}

/// The private key in a file, or the two that are in it while an identity is replaced by another.
pub(super) fn private_keys(
    pem: &[u8],
    label: &str,
) -> Result<(PrivateKeyDer<'static>, Option<PrivateKeyDer<'static>>), Error> {
    let items = read(pem, label, &KEYS)?;
    let mut keys = items.into_iter().filter_map(into_key);
    let first = keys.next();
    let second = keys.next();
    let has_too_many_keys = keys.next().is_some();

    let too_many_keys_error = || {
        let reason = "it holds more than two private keys";
        identity_error(label, reason, KEEP_ONE_REMEDY)
    };
    if has_too_many_keys {
        return Err(too_many_keys_error());
    }

    // `read` has refused a file without a key, so this does not fail.
    let first = first.ok_or_else(too_many_keys_error)?;

    Ok((first, second))
}

fn into_key(item: Item) -> Option<PrivateKeyDer<'static>> {
    match item {
        Item::Pkcs1Key(key) => Some(key.into()),
        Item::Pkcs8Key(key) => Some(key.into()),
        Item::Sec1Key(key) => Some(key.into()),
        _ => None,
    }
}

/// All revocation lists in a file that must hold at least one.
pub(super) fn revocation_lists(
    pem: &[u8],
    label: &str,
) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let items = read(pem, label, &CRLS)?;
    Ok(items.into_iter().filter_map(into_crl).collect())
}

fn into_crl(item: Item) -> Option<CertificateRevocationListDer<'static>> {
    match item {
        Item::Crl(der) => Some(der),
        _ => None,
    }
}

/// The one signing request in a file.
#[cfg(feature = "authority")]
pub(super) fn signing_request(pem: &[u8], label: &str) -> Result<Vec<u8>, Error> {
    let items = read(pem, label, &REQUESTS)?;
    let [Item::Csr(request)] = items.as_slice() else {
        let reason = "it holds more than one signing request";
        return Err(identity_error(label, reason, "sign one at a time"));
    };

    Ok(request.to_vec())
}

#[cfg(feature = "authority")]
pub(super) enum Block {
    Certificate(CertificateDer<'static>),
    Crl(CertificateRevocationListDer<'static>),
    Request(Vec<u8>),
    Key(PrivateKeyDer<'static>),
}

/// All blocks of these kinds in a file that must hold at least one.
#[cfg(feature = "authority")]
pub(super) fn blocks(pem: &[u8], label: &str) -> Result<Vec<Block>, Error> {
    let items = read(pem, label, &ANY_BLOCKS)?;
    Ok(items.into_iter().filter_map(into_block).collect())
}

#[cfg(feature = "authority")]
fn into_block(item: Item) -> Option<Block> {
    match item {
        Item::X509Certificate(der) => Some(Block::Certificate(der)),
        Item::Crl(der) => Some(Block::Crl(der)),
        Item::Csr(der) => Some(Block::Request(der.to_vec())),
        item => into_key(item).map(Block::Key),
    }
}

/// Decodes the expected blocks. Fails if there is none, or if a block that may contain an expected
/// item is unreadable.
fn read(pem: &[u8], label: &str, expected: &ExpectedBlocks) -> Result<Vec<Item>, Error> {
    if pem.iter().all(u8::is_ascii_whitespace) {
        return Err(identity_error(label, "it is empty", "name the right file"));
    }

    let raw_blocks = blocks::find(pem, is_known_label).map_err(|Damage { line, reason }| {
        let reason = format!("its PEM is damaged in line {line}: {reason}");
        identity_error(label, reason, "copy the file again")
    })?;
    if raw_blocks.is_empty() {
        let ExpectedBlocks {
            command,
            pkcs12_options,
            ..
        } = expected;
        let remedy = format!(
            "convert DER with `{command} -inform DER -in FILE -out FILE.pem`, and PKCS#12 with \
             `openssl pkcs12 -in FILE {pkcs12_options} -out FILE.pem`"
        );
        return Err(identity_error(label, "it is not PEM", remedy));
    }

    if let Some(block) = find_unusable_block(&raw_blocks, expected) {
        let (reason, remedy) = explain_unusable_block(block, expected);
        return Err(identity_error(label, reason, remedy));
    }

    let mut items = Vec::new();
    for block in raw_blocks.iter().filter(|block| expected.includes(block)) {
        let item = decode(block).map_err(|(cause, remedy)| {
            let line = block.line;
            let reason = format!("it cannot be read: {cause} in the block of line {line}");
            identity_error(label, reason, remedy)
        })?;
        items.push(item);
    }
    Ok(items)
}

/// The reason and remedy for a block that makes its file unusable.
fn explain_unusable_block(block: &RawBlock, expected: &ExpectedBlocks) -> (String, &'static str) {
    let line = block.line;
    let expects_key = expected.kinds.contains(&Kind::Key);

    match block.kind() {
        Kind::EncryptedKey if expects_key => (
            "it is encrypted".into(),
            "decrypt it: openssl pkey -in KEY -out key.pem && chmod 600 key.pem",
        ),
        Kind::SshKey if expects_key => (
            format!("the key in line {line} is in SSH format"),
            "convert it in place: ssh-keygen -p -m PKCS8 -f KEY",
        ),
        Kind::Pkcs7 => (
            format!("the block in line {line} is PKCS#7, which is not read"),
            "take the certificates out of it: openssl pkcs7 -print_certs -in FILE -out FILE.pem",
        ),
        kind => (
            format!("{} {}", expected.missing_message, kind.name()),
            expected.remedy,
        ),
    }
}

/// The block to name in the error, if the file is unusable: one that may contain an expected item
/// but is unreadable, or another one if the file has no expected block.
fn find_unusable_block<'a>(
    raw_blocks: &'a [RawBlock],
    expected: &ExpectedBlocks,
) -> Option<&'a RawBlock> {
    let unreadable = raw_blocks
        .iter()
        .find(|block| expected.unreadable.contains(&block.kind()));
    if unreadable.is_some() {
        return unreadable;
    }

    if raw_blocks.iter().any(|block| expected.includes(block)) {
        return None;
    }

    // A key's parameters are named only if the file has nothing else.
    raw_blocks
        .iter()
        .find(|block| block.kind() != Kind::Parameters)
        .or(raw_blocks.first())
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Self::Certificate | Self::TrustedCertificate => "a certificate",
            Self::RevocationList => "a revocation list",
            Self::Request => "a signing request",
            Self::Key => "a private key",
            Self::EncryptedKey => "an encrypted private key",
            Self::SshKey => "an SSH key",
            Self::PublicKey => "a public key",
            Self::Pkcs7 => "PKCS#7",
            Self::Parameters => "only parameters of a key",
            Self::Other => "a block of another kind",
        }
    }
}

fn is_known_label(label: &str) -> bool {
    LABELS.iter().any(|(known_label, _)| *known_label == label)
}

impl RawBlock {
    fn kind(&self) -> Kind {
        match LABELS.iter().find(|(label, _)| *label == self.label) {
            Some((_, Kind::Key)) if self.is_encrypted => Kind::EncryptedKey,
            Some((_, kind)) => *kind,
            None => Kind::Other,
        }
    }
}

/// Decodes a block, or returns a reason and remedy. The decoder's own errors are dropped: they may
/// quote a key.
fn decode(block: &RawBlock) -> Result<Item, (&'static str, &'static str)> {
    const COPY_AGAIN: &str = "copy the file again";

    let label = match block.kind() {
        Kind::Certificate | Kind::TrustedCertificate => "CERTIFICATE",
        Kind::RevocationList => "X509 CRL",
        Kind::Request => "CERTIFICATE REQUEST",
        _ if matches!(block.label.as_str(), "RSA PRIVATE KEY" | "EC PRIVATE KEY") => &block.label,
        _ => "PRIVATE KEY",
    };

    let begin = format!("-----BEGIN {label}-----\n");
    let end = format!("\n-----END {label}-----\n");
    let text = Zeroizing::new([begin.as_bytes(), &block.base64, end.as_bytes()].concat());
    let Ok(Some((item, _))) = rustls_pemfile::read_one_from_slice(&text) else {
        return Err(("characters are missing", COPY_AGAIN));
    };

    let der = match &item {
        Item::X509Certificate(der) => &der[..],
        Item::Crl(der) => der,
        Item::Csr(der) => der,
        _ => return Ok(item), // a key, which is checked when it is loaded
    };

    let Some((header_len, content_len)) = sequence_lengths(der) else {
        return Ok(item);
    };
    let item_len = header_len + content_len;
    let Some(trailing) = der.get(item_len..) else {
        return Err(("lines are missing", COPY_AGAIN));
    };
    if trailing.is_empty() {
        return Ok(item);
    }

    if block.kind() != Kind::TrustedCertificate {
        return Err(("extra data follows the first item", COPY_AGAIN));
    }

    if has_trust_limits(trailing) {
        let reason =
            "OpenSSL limits what the certificate is trusted for, and such limits are not followed";
        let remedy = "write the certificate without them: openssl x509 -in FILE -out FILE.pem";
        return Err((reason, remedy));
    }

    let certificate = der[..item_len].to_vec();
    Ok(Item::X509Certificate(certificate.into()))
}

/// The header and content lengths of the DER sequence at the start of `der`.
fn sequence_lengths(der: &[u8]) -> Option<(usize, usize)> {
    let (contents, header) = Header::from_der(der).ok()?;
    header.assert_tag(Tag::Sequence).ok()?;
    header.assert_constructed().ok()?;

    let content_len = header.length().definite().ok()?;
    Some((der.len() - contents.len(), content_len))
}

/// Whether OpenSSL's auxiliary data after a certificate lists trusted or rejected uses.
fn has_trust_limits(auxiliary: &[u8]) -> bool {
    // The DER tags of the two fields.
    const TRUSTED_USES_TAG: u8 = 0x30;
    const REJECTED_USES_TAG: u8 = 0xa0;

    let Some((header_len, _)) = sequence_lengths(auxiliary) else {
        return false;
    };

    // Trusted and rejected uses precede the alias and other auxiliary fields.
    let first_tag = auxiliary.get(header_len).copied();
    matches!(first_tag, Some(TRUSTED_USES_TAG | REJECTED_USES_TAG))
}

/// Encodes a private key in the format in which it was read. The caller wipes the result.
pub fn encode_key(key: &PrivateKeyDer<'_>) -> String {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    encode(label, key.secret_der())
}

pub(super) fn crls_pem<'a>(crls: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    crls.into_iter()
        .flat_map(|der| encode("X509 CRL", der).into_bytes())
        .collect()
}

pub(super) fn certificates_pem<'a>(
    certificates: impl IntoIterator<Item = &'a CertificateDer<'a>>,
) -> Vec<u8> {
    certificates
        .into_iter()
        .flat_map(|der| encode("CERTIFICATE", der).into_bytes())
        .collect()
}

/// One PEM block (RFC 7468).
pub fn encode(label: &str, der: &[u8]) -> String {
    // The buffer is allocated in full: a growing one would leave copies of a secret behind.
    let boundary_len = label.len() + BOUNDARY_OVERHEAD_MAX;
    let boundaries_len = 2 * boundary_len; // BEGIN and END
    let base64_len = BASE64.encode_len(der.len());
    let line_count = der.len() / BYTES_PER_LINE + 1;
    let mut text = String::with_capacity(boundaries_len + base64_len + line_count);
    let capacity = text.capacity();

    text += "-----BEGIN ";
    text += label;
    text += "-----\n";

    for line in der.chunks(BYTES_PER_LINE) {
        BASE64.encode_append(line, &mut text);
        text.push('\n');
    }

    text += "-----END ";
    text += label;
    text += "-----\n";

    debug_assert_eq!(text.capacity(), capacity, "it was moved");
    text
}

#[cfg(test)]
mod tests;
