//! Parses the seeds file.

use super::Seed;
use crate::util::display;

/// The longest file that is read, in bytes.
pub(crate) const SEEDS_FILE_LEN_MAX: u64 = 1 << 20;
/// The DER tag of an integer, which precedes a private key's version.
const DER_INTEGER_TAG: char = '\u{2}';
const NO_BREAK_SPACE: char = '\u{a0}';
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Parses seeds separated by newlines, commas or spaces. `#` starts a comment. Each error names its
/// line.
pub(crate) fn parse_seeds_file(bytes: &[u8]) -> Vec<Result<Seed, String>> {
    let text = decode(bytes).replace("\r\n", "\n");

    // If the file may be a private key, no line of it is quoted.
    let may_be_key = display::may_be_key(&text) || text.contains(DER_INTEGER_TAG);

    let mut seeds = Vec::new();
    for (line_number, line) in (1_usize..).zip(text.split(['\n', '\r'])) {
        let line = line.split('#').next().unwrap_or(line);
        for entry in line.split([',', ';', ' ', '\t']) {
            let entry = entry.trim_matches(['"', '\'', NO_BREAK_SPACE]);
            // A dash is the bullet of a YAML list.
            if matches!(entry, "" | "-") {
                continue;
            }
            seeds.push(parse_entry(entry, line_number, may_be_key));
        }
    }

    seeds
}

fn parse_entry(entry: &str, line_number: usize, may_be_key: bool) -> Result<Seed, String> {
    match Seed::parse(entry) {
        Ok(seed) => Ok(seed),
        Err(_) if may_be_key => Err(format!(
            "line {line_number}: it is not an address, and may be a part of a key"
        )),
        Err((reason, remedy)) => {
            let entry = display::quoted(entry);
            Err(format!("line {line_number}, {entry}: {reason}; {remedy}"))
        }
    }
}

fn decode_utf16(bytes: &[u8], unit_from_bytes: fn([u8; 2]) -> u16) -> String {
    let units = bytes
        .chunks_exact(2)
        .map(|pair| unit_from_bytes([pair[0], pair[1]]));
    String::from_utf16_lossy(&units.collect::<Vec<_>>())
}

/// Decodes UTF-8 or UTF-16, dropping byte order marks.
fn decode(bytes: &[u8]) -> String {
    // The byte order mark identifies UTF-16.
    let text = match bytes {
        [0xff, 0xfe, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    text.replace(BYTE_ORDER_MARK, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_read_with_any_separator_and_encoding() {
        let expected: Vec<_> = ["a:1", "b:2", "[::1]:3"]
            .iter()
            .map(|seed| Ok(Seed::parse(seed).unwrap()))
            .collect();

        for text in [
            "a:1\nb:2\n[::1]:3\n",
            "\u{feff}a:1\r\nb:2\r\n\u{feff}[::1]:3",
            "a:1\rb:2\r[::1]:3\r",
            "# all\n\n  a:1 # the first\n\tb:2\t\n[::1]:3 ",
            "a:1, b:2\n[::1]:3,",
            "- a:1\n- \"b:2\"\n- '[::1]:3'\n",
        ] {
            assert_eq!(parse_seeds_file(text.as_bytes()), expected, "{text:?}");

            let with_bom = encode_utf16(&format!("\u{feff}{text}"));
            assert_eq!(parse_seeds_file(&with_bom), expected, "{text:?} in UTF-16");
        }

        assert_eq!(parse_seeds_file(b""), []);
    }

    fn encode_utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn an_invalid_line_is_reported_and_the_others_are_used() {
        let entries = parse_seeds_file(b"\n127.0.0.1:1796l\n127.0.0.1:17961\n");

        let [Err(error), Ok(_)] = &entries[..] else {
            panic!("expected one error and one seed")
        };
        assert_eq!(
            error,
            "line 2, \"127.0.0.1:1796l\": \"1796l\" is not a port; use a port from 1 to 65535"
        );
    }

    #[test]
    fn a_key_in_der_or_as_a_text_dump_is_not_quoted() {
        for key in [
            "0w\x02\x01\x01\x04 5e:c4:e7",
            "Private-Key: (256 bit)\npriv:\n    5e:c4:e7",
        ] {
            let output = format!("{:?}", parse_seeds_file(key.as_bytes()));
            assert!(!output.contains("5e:c4"));
        }
    }
}
