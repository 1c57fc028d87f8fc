//! Turns the files that people write into text.

/// A file is in an encoding that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: it is not UTF-8; save it as UTF-8")]
pub struct EncodingError {
    pub(crate) line: usize,
}

/// Decodes UTF-8, or the UTF-16 that a byte order mark announces.
///
/// # Errors
/// For any other encoding.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);

    // No text has a NUL. UTF-16 without the mark is full of them.
    let is_invalid = |c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER);
    let Some(offset) = text.find(is_invalid) else {
        // An editor that does not know the mark keeps it, and may add another.
        return Ok(text.trim_start_matches('\u{feff}').into());
    };

    let line = line_number_at(&text, offset);
    Err(EncodingError { line })
}

/// The number of the line that has this byte, counted from 1.
#[must_use]
pub fn line_number_at(text: &str, offset: usize) -> usize {
    let before = text.bytes().take(offset);
    before.filter(|byte| *byte == b'\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn a_byte_order_mark_is_followed() {
        let marked = "\u{feff}\u{feff}é\r\n\u{fffd}";

        for bytes in [
            marked.into(),
            utf16(marked, u16::to_le_bytes),
            utf16(marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), "é\r\n\u{fffd}");
        }
    }

    #[test]
    fn another_encoding_is_refused_with_its_line() {
        let latin1 = b"a\n\xe9".to_vec();
        let appended = [b"a\n".to_vec(), utf16("b", u16::to_le_bytes)].concat();
        let utf32 = b"\xff\xfe\0\0a\0\0\0".to_vec();

        for (bytes, line) in [(latin1, 2), (appended, 2), (utf32, 1)] {
            assert_eq!(decode(&bytes).unwrap_err().line, line);
        }
    }
}
