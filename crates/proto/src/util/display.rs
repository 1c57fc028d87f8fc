//! Formats user-supplied values and paths for messages: on one line, truncated, and hidden if they
//! have the mark of a key or a token.

use std::path::Path;

use data_encoding::{BASE64, Encoding, HEXLOWER_PERMISSIVE};
use rustls_pki_types::PrivateKeyDer;

/// The maximum number of characters of a value that a message shows.
const DISPLAY_LEN_MAX: usize = 120;
/// The placeholder for a string that may be a key.
pub const HIDDEN: &str = "(not shown: it may be a key)";
/// The ends of PEM, its beginning in base64, and the marks of a JSON Web Key and of
/// `openssl pkey -text`.
const KEY_MARKS: [&str; 5] = [
    "-----BEGIN",
    "-----END",
    "LS0tLS1CRUdJTi",
    "\"kty",
    "Private-Key:",
];
/// The leading digits of base64 or hexadecimal that tell a private key, as DER or as PEM.
const HEAD_LEN: usize = 48;
/// The number of bytes in a bare key of Ed25519 or P-256.
const BARE_KEY_LEN: usize = 32;
/// With a shorter payload, a text that begins like a token is the name of a file.
const TOKEN_PAYLOAD_LEN_MIN: usize = 32;
/// The prefix of every token.
pub const TOKEN_PREFIX: &str = "phalanx-token-";
/// The length in bytes, after escaping, at which a reason that is sent or stored is truncated. The
/// last character and the ellipsis may exceed it.
pub const REASON_LEN_MAX: usize = 256;

/// Escapes and truncates `text`, so that a peer cannot inject lines or terminal sequences into a
/// log.
pub fn one_line(text: &str) -> String {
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
pub fn truncated(text: &str, max_len: usize) -> String {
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

/// Whether a string contains a private key: as PEM, in a token, in base64 or in hexadecimal.
pub fn is_key(text: &str) -> bool {
    // The first digit of DER and of PEM in base64, and of DER in hexadecimal.
    let starts = text.match_indices(['M', 'L', '3']);
    let heads = starts.filter_map(|(offset, _)| text.get(offset..offset + HEAD_LEN));

    has_key_label(text) || is_token(text) || heads.flat_map(decodings).any(|head| begins_key(&head))
}

/// The bytes that a text stands for, if it is base64 or hexadecimal.
fn decodings(text: &str) -> impl Iterator<Item = Vec<u8>> {
    static ENCODINGS: [Encoding; 2] = [BASE64, HEXLOWER_PERMISSIVE];

    let encodings = ENCODINGS.iter();
    encodings.filter_map(|encoding| encoding.decode(text.as_bytes()).ok())
}

fn has_key_label(text: &str) -> bool {
    text.contains("PRIVATE KEY-")
}

fn begins_key(bytes: &[u8]) -> bool {
    PrivateKeyDer::try_from(bytes).is_ok() || str::from_utf8(bytes).is_ok_and(has_key_label)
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

    let mut words = body.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_'));
    let payload = words.nth(1);
    payload.is_some_and(|payload| payload.len() >= TOKEN_PAYLOAD_LEN_MIN)
}

/// Whether a string is PEM of any kind, or a private key in another encoding.
#[must_use]
pub fn is_pem(text: &str) -> bool {
    text.contains("-----BEGIN ") || is_key(text)
}

/// Whether a string is a key, or has the mark or the length of one. No message shows such a string.
#[must_use]
pub fn may_be_key(text: &str) -> bool {
    let words = text.split(['"', '\'', '`', ' ', '\n']);
    let has_bare_key = words
        .flat_map(decodings)
        .any(|bytes| bytes.len() == BARE_KEY_LEN);

    has_bare_key || KEY_MARKS.iter().any(|mark| text.contains(mark)) || is_key(text)
}

/// Joins the first five names, and appends the number of the others.
pub fn short_list(names: impl IntoIterator<Item: AsRef<str>>) -> String {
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
    const KEY_PREFIXES: [(&str, &[u8]); 5] = [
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
    ];

    fn base64(bytes: &[u8]) -> String {
        BASE64.encode(bytes)
    }

    #[test]
    fn a_bare_key_and_one_in_hexadecimal_are_redacted() {
        let mut rng = fastrand::Rng::with_seed(2);
        let secret: [u8; 32] = std::array::from_fn(|_| rng.u8(..));
        let hex = |bytes: &[u8]| HEXLOWER_PERMISSIVE.encode(bytes);

        for (name, prefix) in KEY_PREFIXES {
            assert!(is_key(&hex(&[prefix, &secret].concat())), "{name}");
        }
        for key in [hex(&secret), hex(&secret).to_uppercase(), base64(&secret)] {
            assert!(!is_key(&key), "a tag may contain a hash");
            assert_eq!(quoted(&key), HIDDEN);
            assert_eq!(redacted(format!("{key:?}")), HIDDEN);
        }
    }

    #[test]
    fn a_jwk_is_redacted() {
        let jwk =
            r#"{"kty":"OKP","crv":"Ed25519","d":"q7Zr1Kx9Tb4Wm2_Ld8Vf3Hs6Jn0Pc-5Yg7Ra1Ue4Xo9"}"#;

        assert_eq!(quoted(jwk), HIDDEN);
        assert_eq!(redacted(format!("{jwk:?}")), HIDDEN);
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
