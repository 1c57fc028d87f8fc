//! Reads grants from the organisational units of a subject. Earlier releases ignore the subject,
//! whereas they refuse a longer or a second URI.

use phalanx_proto::{internals::GrantsInternals, types::grants::Grants};
use x509_parser::{
    asn1_rs::Tag,
    x509::{AttributeTypeAndValue, X509Name},
};

pub(super) const PREFIX: &str = "phalanx:";

/// The grants that a subject names. Each organisational unit may be a relative distinguished name
/// of its own, or all may share one, as Go writes them.
pub(super) fn grants_in(subject: &X509Name<'_>) -> Grants {
    let words = subject
        .iter_organizational_unit()
        .filter_map(decode_string)
        .filter_map(|unit| unit.strip_prefix(PREFIX).map(Into::into));
    Grants::from_words(words)
}

/// Decodes a `DirectoryString` (RFC 5280 §4.1.2.4).
fn decode_string(unit: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes_per_char = match unit.attr_value().tag() {
        Tag::T61String => 1, // Latin-1 in practice
        Tag::BmpString => 2,
        Tag::UniversalString => 4,
        _ => return unit.as_str().ok().map(Into::into),
    };

    let mut text = String::new();
    for bytes in unit.as_slice().chunks(bytes_per_char) {
        if bytes.len() != bytes_per_char {
            return None;
        }
        let code = bytes
            .iter()
            .fold(0, |code, byte| code << 8 | u32::from(*byte));
        let character = char::from_u32(code)?;
        text.push(character);
    }
    Some(text)
}
