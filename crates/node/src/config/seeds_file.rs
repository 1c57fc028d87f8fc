//! Parses the seeds file.

use super::Seed;

/// The longest file that is read, in bytes.
pub(crate) const SEEDS_FILE_LEN_MAX: u64 = 1 << 20;
const NO_BREAK_SPACE: char = '\u{a0}';
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Parses seeds separated by newlines, commas or spaces. `#` starts a comment. Each error names its
/// line, and quotes nothing: the file may be a key.
pub(crate) fn parse_seeds_file(bytes: &[u8]) -> Vec<Result<Seed, String>> {
    // A comment may be in any encoding, so malformed bytes are no error by themselves.
    let (text, _, _) = encoding_rs::UTF_8.decode(bytes);
    let text = text.replace("\r\n", "\n");

    let mut seeds = Vec::new();
    for (line_number, line) in (1_usize..).zip(text.split(['\n', '\r'])) {
        let line = line.split('#').next().unwrap_or(line);
        for entry in line.split([',', ';', ' ', '\t']) {
            let entry = entry.trim_matches(['"', '\'', NO_BREAK_SPACE, BYTE_ORDER_MARK]);
            // A dash is the bullet of a YAML list.
            if matches!(entry, "" | "-") {
                continue;
            }
            seeds.push(parse_entry(entry, line_number));
        }
    }

    seeds
}

fn parse_entry(entry: &str, line_number: usize) -> Result<Seed, String> {
    let reason = if entry.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        "it is not UTF-8; save it as UTF-8"
    } else {
        "it is not an address; write HOST:PORT, such as lb-1:7946 or [fd00::1]:7946"
    };
    Seed::parse(entry).map_err(|_| format!("line {line_number}: {reason}"))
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
        assert!(error.starts_with("line 2: it is not an address"), "{error}");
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
