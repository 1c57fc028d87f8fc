//! Formats user-supplied values and paths for messages: on one line, truncated, and hidden if they
//! may be a private key.

use std::{collections::HashSet, path::Path};

/// The maximum number of characters of a value that a message shows.
const DISPLAY_LEN_MAX: usize = 120;
/// The placeholder for a string that may be a key.
pub(crate) const HIDDEN: &str = "(not shown: it may be a key)";
/// The shortest run of base64 that is examined. The shortest private key, Ed25519 in PKCS#8, has 64
/// characters.
const BASE64_RUN_LEN_MIN: usize = 32;
/// The number of hexadecimal digits in the shortest raw key, which has 32 bytes.
const HEX_RUN_LEN_MIN: usize = 64;
/// The number of bytes in the shortest raw key, and in a SHA-256 hash.
const RAW_KEY_LEN_MIN: usize = HEX_RUN_LEN_MIN / 2;
/// The prefix of every token.
pub(crate) const TOKEN_PREFIX: &str = "phalanx-token-";
/// The length in bytes, after escaping, at which a reason that is sent or stored is truncated. The
/// last character and the ellipsis may exceed it.
pub(crate) const REASON_LEN_MAX: usize = 256;

// The tags of DER.
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OBJECT_IDENTIFIER: u8 = 0x06;
const SEQUENCE: u8 = 0x30;

/// Escapes and truncates `text`, so that a peer cannot inject lines or terminal sequences into a
/// log.
pub(crate) fn one_line(text: &str) -> String {
    let mut line = String::new();

    for character in text.chars() {
        if line.len() >= REASON_LEN_MAX {
            line.push('…');
            break;
        }

        match character {
            '"' | '\'' => line.push(character),
            other => line.extend(other.escape_debug()),
        }
    }

    line
}

/// Quotes and escapes a value.
#[must_use]
pub fn quoted(text: &str) -> String {
    redact_and_truncate(text, DISPLAY_LEN_MAX, |text| format!("{text:?}"))
}

/// Escapes a value without quoting it, for use in a suggested command or line.
#[must_use]
pub fn escaped(text: &str) -> String {
    redact_and_truncate(text, DISPLAY_LEN_MAX, |text| {
        text.escape_debug().to_string()
    })
}

/// Formats the first `max_len` characters of `text`, or returns a placeholder if it may be a key.
fn redact_and_truncate(text: &str, max_len: usize, format: impl Fn(&str) -> String) -> String {
    if may_be_key(text) {
        return HIDDEN.into();
    }

    match text.char_indices().nth(max_len) {
        Some((offset, _)) => format!("{}…", format(&text[..offset])),
        None => format(text),
    }
}

/// Returns the first `max_len` characters of a name, unescaped.
pub(crate) fn truncated(text: &str, max_len: usize) -> String {
    redact_and_truncate(text, max_len, str::to_owned)
}

/// Returns `text` at full length, or a placeholder if it may be a key.
#[must_use]
pub fn redacted(text: String) -> String {
    if may_be_key(&text) {
        HIDDEN.into()
    } else {
        text
    }
}

/// Formats a path with its control characters escaped, or returns a placeholder if it may be a
/// pasted key.
pub fn path(path: &Path) -> String {
    let text = path.display().to_string();
    if may_be_key(&text) {
        return HIDDEN.into();
    }

    if !text.contains(char::is_control) {
        return text;
    }

    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Whether a string certainly contains a private key, as PEM, in a token, as a JWK, or as DER in
/// base64 or hexadecimal.
pub(crate) fn is_key(text: &str) -> bool {
    // Either test for PEM matches truncated PEM too.
    let has_pem_label = text.contains("PRIVATE KEY-");
    if has_pem_label || has_pem_key_header(text) || is_token(text) {
        return true;
    }

    if text.contains('{') && is_jwk(text) {
        return true;
    }

    if base64_runs(text).any(|run| starts_like_key(&decode_base64_prefix(run))) {
        return true;
    }

    // A hash may begin like DER by chance, but is shorter.
    hex_runs(text)
        .iter()
        .any(|bytes| bytes.len() > RAW_KEY_LEN_MIN && starts_like_key(bytes))
}

fn has_pem_key_header(text: &str) -> bool {
    text.contains("-BEGIN ") && text.contains("PRIVATE KEY")
}

/// Whether a string contains at least the beginning of a token. A file's name such as
/// `phalanx-token-1.txt` does not count.
#[must_use]
pub fn is_token(text: &str) -> bool {
    text.split(TOKEN_PREFIX).skip(1).any(is_token_body)
}

/// Whether the text after a token's prefix starts with a version number and a payload.
fn is_token_body(body: &str) -> bool {
    if !body.starts_with(|c: char| c.is_ascii_digit()) {
        return false;
    }

    let payload = base64url_words(body).nth(1);
    payload.is_some_and(|payload| payload.len() >= BASE64_RUN_LEN_MIN)
}

/// Whether a string has the members of a private JSON Web Key (RFC 7518 §6), however they are
/// quoted.
fn is_jwk(text: &str) -> bool {
    ["kty", "d"]
        .iter()
        .all(|name| base64url_words(text).any(|word| word == *name))
}

/// The runs of base64url characters.
fn base64url_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_'))
}

/// Decodes the runs of at least `HEX_RUN_LEN_MIN` hexadecimal digits, which may be grouped as in a
/// dump. Skips those that are labelled as a hash or a container's id.
fn hex_runs(text: &str) -> Vec<Vec<u8>> {
    // Escaped newlines and `0x` only separate groups. A label becomes an `x` that sticks to the
    // digits after it, which are then no longer hexadecimal.
    let text = text
        .replace("\\n", " ")
        .replace("0x", " ")
        .replace("sha256:", "x")
        .replace("containers/", "x");

    let mut runs = Vec::new();
    for segment in text.split(ends_hex_dump) {
        let groups: Vec<_> = segment.split(is_group_separator).collect();
        for run in groups.split(|group| !is_hex(group)) {
            let digits = run.concat();
            if digits.len() >= HEX_RUN_LEN_MIN {
                runs.push(decode_hex(&digits));
            }
        }
    }

    runs
}

/// Whether `c` can be part of neither a word nor the gap between two groups of digits.
fn ends_hex_dump(c: char) -> bool {
    !c.is_ascii_alphanumeric() && !is_group_separator(c)
}

fn is_group_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, ':' | ',')
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Decodes pairs of hexadecimal digits, and ignores an odd digit at the end.
fn decode_hex(digits: &str) -> Vec<u8> {
    (0..digits.len())
        .step_by(2)
        .filter_map(|offset| digits.get(offset..offset + 2))
        .filter_map(|pair| u8::from_str_radix(pair, 16).ok())
        .collect()
}

/// Whether a string is PEM of any kind, or a private key in another encoding.
#[must_use]
pub fn is_pem(text: &str) -> bool {
    text.contains("-----BEGIN ") || is_key(text)
}

/// Whether a string may be all or part of a key: any PEM, or random-looking base64 or hexadecimal.
/// A false positive only hides a value.
pub fn may_be_key(text: &str) -> bool {
    let is_dump = text.contains("Private-Key:"); // the output of `openssl pkey -text`
    if is_dump || text.contains("-BEGIN ") || is_key(text) || is_jwk(text) {
        return true;
    }

    if base64_runs(text).any(is_random) || base64url_words(text).any(is_jwk_scalar) {
        return true;
    }

    hex_runs(text).iter().any(|bytes| has_varied_bytes(bytes))
}

/// Whether `word` looks like the `d` of a JWK for a curve of 256, 384 or 521 bits.
fn is_jwk_scalar(word: &str) -> bool {
    /// The lengths of those scalars in base64url.
    const SCALAR_LENS: [usize; 3] = [43, 64, 88];

    SCALAR_LENS.contains(&word.len()) && is_random(word.as_bytes())
}

fn has_varied_bytes(bytes: &[u8]) -> bool {
    const DISTINCT_BYTES_MIN: usize = 8;

    let distinct_bytes: HashSet<_> = bytes.iter().collect();
    distinct_bytes.len() >= DISTINCT_BYTES_MIN
}

/// The runs of at least `BASE64_RUN_LEN_MIN` base64 characters.
fn base64_runs(text: &str) -> impl Iterator<Item = &[u8]> {
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    text.as_bytes()
        .split(move |byte| !is_base64(byte))
        .filter(|run| run.len() >= BASE64_RUN_LEN_MIN)
}

/// Whether base64 looks like random bytes, in which the character class changes at two of three
/// positions. The class changes far less often in words and paths, and hexadecimal has letters of
/// only one case.
pub(crate) fn is_random(run: &[u8]) -> bool {
    /// The class must change at two of five positions or more.
    const CLASS_CHANGES_PERCENT_MIN: usize = 40;

    if run.len() < BASE64_RUN_LEN_MIN {
        return false;
    }

    // One capital is not enough: the temporary folder of macOS has a random name in lower case, and
    // then `/T/`.
    let capitals = run.iter().filter(|byte| byte.is_ascii_uppercase()).count();
    let has_lowercase = run.iter().any(u8::is_ascii_lowercase);
    let has_digit = run.iter().any(u8::is_ascii_digit);
    let has_all_classes = capitals > 1 && has_lowercase && has_digit;

    let class_changes = run
        .windows(2)
        .filter(|pair| character_class(pair[0]) != character_class(pair[1]))
        .count();
    let changes_often = class_changes * 100 >= run.len() * CLASS_CHANGES_PERCENT_MIN;

    has_all_classes && changes_often
}

#[derive(PartialEq)]
enum CharacterClass {
    Uppercase,
    Lowercase,
    Digit,
    Other,
}

fn character_class(byte: u8) -> CharacterClass {
    match byte {
        b'A'..=b'Z' => CharacterClass::Uppercase,
        b'a'..=b'z' => CharacterClass::Lowercase,
        b'0'..=b'9' => CharacterClass::Digit,
        _ => CharacterClass::Other,
    }
}

/// Whether bytes begin as a private key does.
fn starts_like_key(bytes: &[u8]) -> bool {
    const PEM_LABEL: &[u8] = b"PRIVATE KEY";

    // Kubernetes shows secrets as base64-encoded PEM.
    let is_pem = bytes.starts_with(b"-----BEGIN ")
        && bytes.windows(PEM_LABEL.len()).any(|part| part == PEM_LABEL);
    if is_pem || bytes.starts_with(b"openssh-key-v1") {
        return true;
    }

    let Some(inner) = sequence_contents(bytes) else {
        return false;
    };

    match inner {
        // A version, which is one byte long; then an algorithm (PKCS#8), the key (SEC1), or a
        // modulus (PKCS#1).
        [INTEGER, 1, 0 | 1, SEQUENCE | OCTET_STRING, ..] | [INTEGER, 1, 0, INTEGER, ..] => true,
        // Encrypted: the algorithm comes first, one of PKCS#5 or PKCS#12.
        [SEQUENCE, ..] => sequence_contents(inner).is_some_and(starts_with_encryption_oid),
        _ => false,
    }
}

/// Whether DER starts with the object identifier of an algorithm of PKCS#5 or PKCS#12.
fn starts_with_encryption_oid(der: &[u8]) -> bool {
    /// The encoding of 1.2.840.113549.1, which the number of the standard follows.
    const PKCS_PREFIX: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1];

    let [OBJECT_IDENTIFIER, _len, oid @ ..] = der else {
        return false;
    };

    let standard_number = oid.strip_prefix(PKCS_PREFIX).and_then(<[u8]>::first);
    matches!(standard_number, Some(5 | 12))
}

/// The contents of a possibly truncated DER sequence.
fn sequence_contents(der: &[u8]) -> Option<&[u8]> {
    /// The tag and the first byte of the length.
    const HEADER_LEN: usize = 2;
    /// If the first byte of a length has this bit, its other bits count the bytes that follow.
    const LONG_FORM: u8 = 0x80;

    let extra_length_bytes = match der {
        [SEQUENCE, len, ..] if len & LONG_FORM != 0 => usize::from(len & !LONG_FORM),
        [SEQUENCE, ..] => 0,
        _ => return None,
    };

    der.get(HEADER_LEN + extra_length_bytes..)
}

/// Decodes the start of a run of base64.
fn decode_base64_prefix(run: &[u8]) -> Vec<u8> {
    const PREFIX_LEN: usize = 64;

    let mut bytes = Vec::new();
    let prefix = &run[..run.len().min(PREFIX_LEN)];
    // Four digits of six bits each make three bytes.
    for group in prefix.chunks_exact(4) {
        let mut bits = 0_u32;
        for digit in group {
            bits = bits << 6 | u32::from(base64_value(*digit));
        }
        bytes.extend_from_slice(&bits.to_be_bytes()[1..]);
    }

    bytes
}

fn base64_value(digit: u8) -> u8 {
    match digit {
        b'A'..=b'Z' => digit - b'A',
        b'a'..=b'z' => digit - b'a' + 26,
        b'0'..=b'9' => digit - b'0' + 52,
        b'+' => 62,
        _ => 63,
    }
}

/// Joins the first five names, and appends the number of the others.
pub(crate) fn short_list(names: impl IntoIterator<Item: AsRef<str>>) -> String {
    const LISTED_NAMES_MAX: usize = 5;

    let mut names = names.into_iter();
    let listed_names: Vec<_> = names
        .by_ref()
        .take(LISTED_NAMES_MAX)
        .map(|name| name.as_ref().to_owned())
        .collect();

    match names.count() {
        0 => listed_names.join(", "),
        other_count => format!("{} and {other_count} more", listed_names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first bytes of keys as `openssl genpkey` and `openssl ecparam` write them, without the
    /// secret itself.
    const KEY_PREFIXES: [(&str, &[u8]); 7] = [
        (
            "P-256 in PKCS#8",
            &[
                0x30, 0x81, 0x87, 2, 1, 0, 0x30, 0x13, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1,
            ],
        ),
        (
            "Ed25519 in PKCS#8",
            &[
                0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
            ],
        ),
        (
            "RSA in PKCS#8",
            &[
                0x30, 0x82, 4, 0xbe, 2, 1, 0, 0x30, 0x0d, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d,
            ],
        ),
        (
            "RSA in PKCS#1",
            &[0x30, 0x82, 4, 0xa4, 2, 1, 0, 2, 0x82, 1, 1, 0],
        ),
        ("P-256 in SEC1", &[0x30, 0x77, 2, 1, 1, 4, 0x20]),
        (
            "encrypted",
            &[
                0x30, 0x81, 0xec, 0x30, 0x57, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 5, 0x0d,
                0x30,
            ],
        ),
        ("OpenSSH", b"openssh-key-v1\0\0\0\0\x04none"),
    ];

    fn base64(bytes: &[u8]) -> String {
        const ALPHABET: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        const DIGIT_MASK: usize = 0b11_1111;

        let mut text = String::new();
        for group in bytes.chunks_exact(3) {
            let bits = u32::from_be_bytes([0, group[0], group[1], group[2]]) as usize;
            // Three bytes make four digits of six bits each.
            for shift in [18, 12, 6, 0] {
                let digit = (bits >> shift) & DIGIT_MASK;
                text.push(char::from(ALPHABET[digit]));
            }
        }
        text
    }

    fn hex(bytes: &[u8], separator: &str) -> String {
        let pairs: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        pairs.join(separator)
    }

    #[test]
    fn a_key_in_hexadecimal_or_as_a_jwk_is_redacted() {
        let mut rng = fastrand::Rng::with_seed(2);

        for (_, prefix) in KEY_PREFIXES.iter().cycle().take(70) {
            let secret: [u8; 32] = std::array::from_fn(|_| rng.u8(..));
            let der = [prefix, &secret[..]].concat();
            let scalar = base64(&secret).replace('+', "-").replace('/', "_");
            let jwk = format!(r#"{{"kty":"OKP","crv":"Ed25519","d":"{scalar}"}}"#);

            let certain_keys = [hex(&der, ""), format!("{jwk:?}"), jwk];
            assert!(
                certain_keys.iter().all(|key| is_key(key)),
                "{certain_keys:?}"
            );

            let separators = ["", ":", " ", ", 0x", "\n", "\\n"];
            let raw_keys = separators.map(|separator| hex(&secret, separator));
            assert!(!is_key(&raw_keys[0]), "a tag may contain a hash");

            let uppercase_key = raw_keys[0].to_uppercase();
            for key in certain_keys.iter().chain(&raw_keys).chain([&uppercase_key]) {
                let values = [
                    key.clone(),
                    format!("0x{key}"),
                    format!("/etc/{key}/a"),
                    format!("{key}:7946"),
                ];
                for value in values {
                    assert_eq!(quoted(&value), HIDDEN);
                }
            }
        }

        assert!(
            may_be_key("q7Zr1Kx9Tb4Wm2_Ld8Vf3Hs6Jn0Pc-5Yg7Ra1Ue4Xo9"),
            "the member `d` of a JWK"
        );
    }

    #[test]
    fn names_and_paths_are_not_redacted() {
        let texts = [
            "/nix/store/3l1zmxyvs7r1hvqs3cf1qkxbyw3ysbqk-phalanx-0.1.0/bin/phalanx",
            "/var/lib/kubelet/pods/0f1f5fbc-5c1e-4d5e-8a54-2d0e2ac1c9a4/volumes/kubernetes.io~secret/tls/..2026_12_22/tls.key",
            "/var/lib/docker/containers/4c01db0b339c0a9c4c1f3c0b7a2f1f0f5f0a5e0f4c6b3d2e1a0f9e8d7c6b5a49/resolv.conf",
            "/private/var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T/.tmpAbCdEf/key.pem",
            "/var/folders/7k/q3x9d1ln5bz2m8wv04hfjt6r0000gn/T/.tmpAbCdEf/key.pem",
            "/Users/Administrator/Documents/LoadBalancerCertificates2026/Production/Frankfurt1/PrivateKey.pem",
            "C:\\Program Files\\Load Balancer\\certs\\ca.pem",
            "ip-10-0-12-7.eu-west-1.compute.internal:7946",
            "sha256:9F86D081884C7D659A2FEAA0C55AD015A3BF4F1B2B0B822CD15D6C15B0F00A08",
            "the private key of lb-1",
        ];

        for text in texts {
            assert!(!may_be_key(text), "{text}");
        }
    }

    #[test]
    fn a_value_is_formatted_as_one_line_of_bounded_length() {
        assert_eq!(quoted("a\n\u{1b}[31m"), r#""a\n\u{1b}[31m""#);
        assert_eq!(path(Path::new("a\r\n/é")), "a\\r\\n/é");
        assert!(quoted(&"x".repeat(10_000)).len() < 200);
    }

    #[test]
    fn a_reason_ends_in_an_ellipsis_only_if_it_was_truncated() {
        let longest = "x".repeat(REASON_LEN_MAX);
        assert_eq!(one_line(&longest), longest);
        assert_eq!(one_line(&format!("{longest}y")), format!("{longest}…"));
    }

    mod slow {
        use super::*;

        #[test]
        fn a_key_is_redacted_in_every_encoding() {
            let mut rng = fastrand::Rng::with_seed(1);

            for (name, prefix) in KEY_PREFIXES.iter().cycle().take(1_000) {
                let secret: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(120).collect();
                let text = base64(&[prefix, &secret[..]].concat());
                let lines: Vec<_> = text
                    .as_bytes()
                    .chunks(64)
                    .map(|line| str::from_utf8(line).unwrap())
                    .collect();
                let body = lines.join("\n");
                let pem =
                    format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");

                let escaped_body = lines.join("\\n");
                let encoded_pem = base64(pem.as_bytes());
                for key in [&text, &body, &escaped_body, &pem, &encoded_pem] {
                    assert!(is_key(key), "{name}: {key}");
                    assert_hidden_in_any_value(name, key);
                }

                assert!(may_be_key(lines[1]), "one line of a key: {}", lines[1]);
            }
        }

        fn assert_hidden_in_any_value(name: &str, key: &str) {
            let values = [
                key.to_owned(),
                format!("/etc/lb/{key}"),
                format!("{key}:7946"),
                format!("{{{key:?}: 1}}"),
            ];

            for value in values {
                let outputs = [
                    quoted(&value),
                    escaped(&value),
                    truncated(&value, 64),
                    redacted(value.clone()),
                    path(Path::new(&value)),
                ];
                assert_eq!(outputs, [HIDDEN; 5], "{name}: {value}");
            }
        }
    }
}
