//! Marks the bytes of a value that must be percent-encoded, and encodes them only when the file is
//! complete.
//!
//! Jinja escapes a value as soon as it is joined with one of the template's strings. Marks can be
//! undone, so the result can still be compared or written as JSON. A mark is a private-use
//! character that represents one byte.

use std::{borrow::Cow, fmt::Write as _};

/// The mark of the byte 0, in Unicode's last private-use plane. The marks of the other bytes
/// follow.
const FIRST_MARK: u32 = 0x0010_fe00;
const UTF8_CHAR_LEN_MAX: usize = 4;

/// Marks each byte that could keep a value from being a single word that is inert in a
/// configuration file, shell command or path.
pub(super) fn add_marks(value: &str) -> String {
    let mut word = String::with_capacity(value.len());
    for byte in value.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b':' | b'[' | b']' => {
                word.push(byte.into());
            }
            // A leading dot or dash could begin a relative path or an option.
            b'.' | b'-' if !word.is_empty() => word.push(byte.into()),
            _ => word.extend(char::from_u32(FIRST_MARK + u32::from(byte))),
        }
    }

    word
}

/// Replaces each mark with its byte.
pub(super) fn undo_marks(text: &str) -> Cow<'_, str> {
    // No mark is ASCII.
    if text.is_ascii() {
        return text.into();
    }

    let mut bytes = Vec::with_capacity(text.len());
    for c in text.chars() {
        if let Some(byte) = marked_byte(c) {
            bytes.push(byte);
        } else {
            let mut buffer = [0; UTF8_CHAR_LEN_MAX];
            let encoded = c.encode_utf8(&mut buffer);
            bytes.extend_from_slice(encoded.as_bytes());
        }
    }

    String::from_utf8_lossy(&bytes).into_owned().into()
}

/// Splits a marked string after `len` bytes of its plain form, in which each mark is one byte.
pub(super) fn split_at_plain(text: &str, mut len: usize) -> (&str, &str) {
    for (offset, c) in text.char_indices() {
        if len == 0 {
            return text.split_at(offset);
        }

        let plain_len = if marked_byte(c).is_some() {
            1
        } else {
            c.len_utf8()
        };
        len = len.saturating_sub(plain_len);
    }

    (text, "")
}

/// Percent-encodes the marks of a string. A marked dot or dash that continues a word needs no
/// encoding.
pub(super) fn encode_marks(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for c in text.chars() {
        match marked_byte(c) {
            None => encoded.push(c),
            Some(byte @ (b'.' | b'-')) if ends_in_word(&encoded) => encoded.push(byte.into()),
            Some(byte) => {
                let _ = write!(encoded, "%{byte:02X}");
            }
        }
    }

    encoded
}

fn ends_in_word(text: &str) -> bool {
    text.ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
}

fn marked_byte(mark: char) -> Option<u8> {
    let offset = u32::from(mark).checked_sub(FIRST_MARK)?;
    u8::try_from(offset).ok()
}
