//! Recognises formats other than PEM, to suggest the command that converts them.

use super::ExpectedBlocks;

/// The DER tag of a sequence.
const SEQUENCE: u8 = 0x30;
/// The version 3 in DER, and the tag of the sequence that follows it in PKCS#12.
const PKCS12_VERSION: &[u8] = &[2, 1, 3, SEQUENCE];
/// The identifier 1.2.840.113549.1.7.2 in DER.
const PKCS7_SIGNED_DATA: &[u8] = &[6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7, 2];
const JKS_MAGIC: &[u8] = &[0xfe, 0xed, 0xfe, 0xed];
const JCEKS_MAGIC: &[u8] = &[0xce, 0xce, 0xce, 0xce];
/// The start of `-----BEGIN` in base64.
const BEGIN_IN_BASE64: &[u8] = b"LS0tLS1CRUdJTi";
/// The number of leading bytes in which the marker of a format is searched.
const HEADER_LEN_MAX: usize = 64;
/// A shorter file may consist of base64 characters by chance.
const BASE64_LEN_MIN: usize = 61;

/// The reason and remedy for a file without PEM blocks. Quotes nothing from it.
pub(super) fn explain(bytes: &[u8], expected: &ExpectedBlocks) -> (String, String) {
    let command = expected.command;
    let pkcs12_options = expected.pkcs12_options;
    let is_sequence = bytes[0] == SEQUENCE;
    let starts_with = |prefix: &[u8]| bytes.trim_ascii_start().starts_with(prefix);

    let (format, remedy) = if is_sequence && header_contains(bytes, PKCS12_VERSION) {
        (
            "PKCS#12, not PEM",
            format!("convert it: openssl pkcs12 -in FILE {pkcs12_options} -out FILE.pem"),
        )
    } else if is_sequence && header_contains(bytes, PKCS7_SIGNED_DATA) {
        (
            "PKCS#7, not PEM",
            "convert it: openssl pkcs7 -inform DER -print_certs -in FILE -out FILE.pem".into(),
        )
    } else if is_sequence && !bytes.is_ascii() {
        (
            "DER, not PEM",
            format!("convert it: {command} -inform DER -in FILE -out FILE.pem"),
        )
    } else if starts_with(JKS_MAGIC) || starts_with(JCEKS_MAGIC) {
        (
            "a Java key store, not PEM",
            "convert it: keytool -importkeystore -srckeystore FILE -destkeystore FILE.p12 -deststoretype PKCS12, and \
             that with openssl pkcs12"
                .into(),
        )
    } else if starts_with(BEGIN_IN_BASE64) {
        (
            "PEM in base64 once more, as Kubernetes shows secrets",
            "decode it: base64 -d <FILE >FILE.pem".into(),
        )
    } else if is_base64(bytes) {
        (
            "base64 without BEGIN and END lines",
            format!("convert it: base64 -d <FILE | {command} -inform DER -out FILE.pem"),
        )
    } else if starts_with(b"<") {
        (
            "a web page, not PEM",
            "fetch the file again; a server has sent something else".into(),
        )
    } else {
        ("not PEM", "name a file that has a BEGIN line".into())
    };

    (format!("it is {format}"), remedy)
}

/// Whether `pattern` occurs in the first `HEADER_LEN_MAX` bytes.
fn header_contains(bytes: &[u8], pattern: &[u8]) -> bool {
    let header = &bytes[..bytes.len().min(HEADER_LEN_MAX)];
    header
        .windows(pattern.len())
        .any(|window| window == pattern)
}

fn is_base64(bytes: &[u8]) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'=');
    let mut digits = bytes.iter().filter(|byte| !byte.is_ascii_whitespace());
    bytes.len() >= BASE64_LEN_MIN && digits.all(is_digit)
}

/// The header and content lengths of the DER sequence at the start of `der`.
pub(super) fn sequence_lengths(der: &[u8]) -> Option<(usize, usize)> {
    /// The tag and the first length byte.
    const SHORT_HEADER_LEN: usize = 2;
    /// If the first length byte has this bit, its other bits count the length bytes that follow.
    const LONG_FORM_BIT: u8 = 0x80;
    const LEN_BYTES_MAX: usize = 4;

    let [SEQUENCE, first_len_byte, rest @ ..] = der else {
        return None;
    };
    if first_len_byte & LONG_FORM_BIT == 0 {
        return Some((SHORT_HEADER_LEN, usize::from(*first_len_byte)));
    }

    let len_byte_count = usize::from(first_len_byte & !LONG_FORM_BIT);
    if !(1..=LEN_BYTES_MAX).contains(&len_byte_count) {
        return None;
    }

    let len_bytes = rest.get(..len_byte_count)?;
    let content_len = len_bytes
        .iter()
        .fold(0, |len, byte| (len << u8::BITS) | usize::from(*byte));
    Some((SHORT_HEADER_LEN + len_byte_count, content_len))
}
