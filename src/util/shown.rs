//! Formats user-supplied values and paths for messages: on one line, truncated, and hidden if they
//! may be a private key.

use std::{collections::HashSet, path::Path};

/// The most characters of a value that a message shows.
const SHOWN_MAX: usize = 120;
/// The placeholder for a text that may be a key.
pub(crate) const HIDDEN: &str = "(not shown: it may be a key)";
/// The shortest run of base64 that is examined. The shortest private key, Ed25519 in PKCS#8, has 64
/// characters.
const RUN_MIN: usize = 32;
/// The digits of the shortest bare key, 32 bytes, in hexadecimal.
const HEX_MIN: usize = 64;
/// The beginning of every token.
pub(crate) const TOKEN_PREFIX: &str = "phalanx-token-";
/// The longest reason sent or kept, in characters.
pub(crate) const REASON_LEN_MAX: usize = 256;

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

/// A value, quoted and escaped.
#[must_use]
pub fn quoted(text: &str) -> String {
    brief(text, SHOWN_MAX, |text| format!("{text:?}"))
}

/// A value escaped but not quoted, for use in a suggested command or line.
#[must_use]
pub fn bare(text: &str) -> String {
    brief(text, SHOWN_MAX, |text| text.escape_debug().to_string())
}

fn brief(text: &str, max: usize, format: impl Fn(&str) -> String) -> String {
    if may_be_key(text) {
        return HIDDEN.into();
    }
    match text.char_indices().nth(max) {
        Some((offset, _)) => format!("{}…", format(&text[..offset])),
        None => format(text),
    }
}

/// The first `max` characters of a name, unescaped.
pub(crate) fn beginning(text: &str, max: usize) -> String {
    brief(text, max, str::to_owned)
}

/// The whole text, unless it may be a key.
#[must_use]
pub fn whole(text: String) -> String {
    if may_be_key(&text) {
        HIDDEN.into()
    } else {
        text
    }
}

/// A path, unless it may be a pasted key.
pub fn path(path: &Path) -> String {
    let text = path.display().to_string();
    if may_be_key(&text) {
        return HIDDEN.into();
    }
    if !text.contains(char::is_control) {
        return text;
    }
    text.chars()
        .map(|c| {
            if c.is_control() {
                c.escape_default().to_string()
            } else {
                c.into()
            }
        })
        .collect()
}

/// Whether a text certainly contains a private key, as PEM, in a token, as a JWK, or as DER in
/// base64 or hexadecimal.
pub(crate) fn is_key(text: &str) -> bool {
    // Matches truncated PEM too.
    let is_pem =
        text.contains("PRIVATE KEY-") || text.contains("-BEGIN ") && text.contains("PRIVATE KEY");
    is_pem
        || is_token(text)
        || text.contains('{') && is_jwk(text)
        || runs(text).any(|run| is_head_of_key(&decoded(run)))
        // A hash may begin like DER by chance, but is shorter.
        || hex_runs(text).iter().any(|bytes| bytes.len() > HEX_MIN / 2 && is_head_of_key(bytes))
}

/// Whether a text contains at least the beginning of a token. A file's name such as
/// `phalanx-token-1.txt` does not count.
#[must_use]
pub fn is_token(text: &str) -> bool {
    let is_payload = |rest: &str| {
        words(rest)
            .nth(1)
            .is_some_and(|payload| payload.len() >= RUN_MIN)
    };
    text.split(TOKEN_PREFIX)
        .skip(1)
        .any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()) && is_payload(rest))
}

/// Whether a text has the members of a private JSON Web Key (RFC 7518 §6), however they are quoted.
fn is_jwk(text: &str) -> bool {
    ["kty", "d"]
        .iter()
        .all(|name| words(text).any(|word| word == *name))
}

/// The runs of base64url characters.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_'))
}

/// Decodes the runs of at least `HEX_MIN` hexadecimal digits, which may be grouped as in a dump.
/// Skips those that are labelled as a hash or a container's id.
fn hex_runs(text: &str) -> Vec<Vec<u8>> {
    let text = text
        .replace("\\n", " ")
        .replace("0x", " ")
        .replace("sha256:", "x")
        .replace("containers/", "x");
    let is_gap = |c: char| c.is_whitespace() || matches!(c, ':' | ',');
    let mut runs = Vec::new();
    for stretch in text.split(|c: char| !c.is_ascii_alphanumeric() && !is_gap(c)) {
        let groups: Vec<_> = stretch.split(is_gap).collect();
        for run in groups.split(|group| !group.bytes().all(|byte| byte.is_ascii_hexdigit())) {
            let digits = run.concat();
            if digits.len() >= HEX_MIN {
                let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
                runs.push((0..digits.len()).step_by(2).filter_map(byte).collect());
            }
        }
    }
    runs
}

/// Whether a text is PEM of any kind, or a bare private key.
#[must_use]
pub fn is_pem(text: &str) -> bool {
    text.contains("-----BEGIN ") || is_key(text)
}

/// Whether a text may be all or part of a key: any PEM, or random-looking base64 or hexadecimal. A
/// false positive only hides a value.
pub fn may_be_key(text: &str) -> bool {
    let is_dump = text.contains("Private-Key:"); // the output of `openssl pkey -text`
    // The `d` of a JWK for a curve of 256, 384 or 521 bits.
    let is_scalar = |word: &str| matches!(word.len(), 43 | 64 | 88) && is_random(word.as_bytes());
    let is_varied = |bytes: &Vec<u8>| bytes.iter().collect::<HashSet<_>>().len() >= 8;
    is_dump
        || text.contains("-BEGIN ")
        || is_key(text)
        || is_jwk(text)
        || runs(text).any(is_random)
        || words(text).any(is_scalar)
        || hex_runs(text).iter().any(is_varied)
}

/// The runs of at least `RUN_MIN` base64 characters.
fn runs(text: &str) -> impl Iterator<Item = &[u8]> {
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    text.as_bytes()
        .split(move |byte| !is_base64(byte))
        .filter(|run| run.len() >= RUN_MIN)
}

/// Whether base64 looks like random bytes, where the character class changes at two of three
/// positions. It changes far less often in words and paths, and hexadecimal has letters of only one
/// case.
pub(crate) fn is_random(run: &[u8]) -> bool {
    let kind = |byte: u8| match byte {
        b'A'..=b'Z' => 1,
        b'a'..=b'z' => 2,
        b'0'..=b'9' => 3,
        _ => 4,
    };
    let has = |wanted| run.iter().any(|byte| kind(*byte) == wanted);
    let changes = run
        .windows(2)
        .filter(|pair| kind(pair[0]) != kind(pair[1]))
        .count();
    // The temporary folder of macOS has a random name in lower case, and then `/T/`.
    let capitals = run.iter().filter(|byte| byte.is_ascii_uppercase()).count();
    run.len() >= RUN_MIN && capitals > 1 && has(2) && has(3) && changes * 5 >= run.len() * 2
}

/// Whether bytes begin as a private key does.
fn is_head_of_key(bytes: &[u8]) -> bool {
    // Kubernetes shows secrets as base64-encoded PEM.
    let is_pem =
        bytes.starts_with(b"-----BEGIN ") && bytes.windows(11).any(|part| part == b"PRIVATE KEY");
    if is_pem || bytes.starts_with(b"openssh-key-v1") {
        return true;
    }
    let Some(inner) = contents(bytes) else {
        return false;
    };
    match inner {
        // A version; then an algorithm (PKCS#8), the key (SEC1), or a modulus (PKCS#1).
        [2, 1, 0 | 1, 0x30 | 4, ..] | [2, 1, 0, 2, ..] => true,
        // Encrypted: the algorithm comes first, one of PKCS#5 or PKCS#12.
        [0x30, ..] => contents(inner).is_some_and(|inner| {
            matches!(
                inner,
                [6, _, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 5 | 12, ..]
            )
        }),
        _ => false,
    }
}

/// The contents of a possibly truncated DER sequence.
fn contents(der: &[u8]) -> Option<&[u8]> {
    let length_bytes = match der {
        [0x30, len, ..] if len & 0x80 != 0 => usize::from(len & 0x7f),
        [0x30, ..] => 0,
        _ => return None,
    };
    der.get(2 + length_bytes..)
}

/// Decodes the start of a run of base64.
fn decoded(run: &[u8]) -> Vec<u8> {
    const HEAD: usize = 64;
    let mut bytes = Vec::new();
    for group in run[..run.len().min(HEAD)].chunks_exact(4) {
        let bits = group.iter().fold(0_u32, |bits, digit| {
            bits << 6 | u32::from(base64_value(*digit))
        });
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

/// The first five names, and the number of the others.
pub(crate) fn listed(names: impl IntoIterator<Item: AsRef<str>>) -> String {
    let mut names = names.into_iter();
    let first: Vec<_> = names
        .by_ref()
        .take(5)
        .map(|name| name.as_ref().to_owned())
        .collect();
    match names.count() {
        0 => first.join(", "),
        others => format!("{} and {others} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The heads of keys as `openssl genpkey` and `openssl ecparam` write them, without the secret
    /// itself.
    const HEADS: [(&str, &[u8]); 7] = [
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
        ("of OpenSSH", b"openssh-key-v1\0\0\0\0\x04none"),
    ];

    fn base64(bytes: &[u8]) -> String {
        const ALPHABET: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let digits = bytes.chunks_exact(3).flat_map(|group| {
            let bits = group
                .iter()
                .fold(0, |bits, byte| bits << 8 | usize::from(*byte));
            [18, 12, 6, 0].map(|shift| char::from(ALPHABET[bits >> shift & 63]))
        });
        digits.collect()
    }

    #[test]
    fn a_key_in_hexadecimal_or_as_a_jwk_is_never_shown() {
        let mut rng = fastrand::Rng::with_seed(2);
        let hex = |bytes: &[u8], gap| {
            bytes
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<Vec<_>>()
                .join(gap)
        };
        for (_, head) in HEADS.iter().cycle().take(70) {
            let secret: [u8; 32] = std::array::from_fn(|_| rng.u8(..));
            let d = base64(&secret).replace('+', "-").replace('/', "_");
            let jwk = format!(r#"{{"kty":"OKP","crv":"Ed25519","d":"{d}"}}"#);
            let certain = [
                hex(&[head, &secret[..]].concat(), ""),
                format!("{jwk:?}"),
                jwk,
            ];
            assert!(certain.iter().all(|key| is_key(key)), "{certain:?}");
            let bare = ["", ":", " ", ", 0x", "\n", "\\n"].map(|gap| hex(&secret, gap));
            assert!(!is_key(&bare[0]), "a tag may hold a hash");
            for key in certain.iter().chain(&bare).chain([&bare[0].to_uppercase()]) {
                for value in [
                    key.clone(),
                    format!("0x{key}"),
                    format!("/etc/{key}/a"),
                    format!("{key}:7946"),
                ] {
                    assert_eq!(quoted(&value), HIDDEN);
                }
            }
        }
        assert!(
            may_be_key("q7Zr1Kx9Tb4Wm2_Ld8Vf3Hs6Jn0Pc-5Yg7Ra1Ue4Xo9"),
            "the `d` alone"
        );
    }

    #[test]
    fn names_and_paths_are_shown() {
        for text in [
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
        ] {
            assert!(!may_be_key(text), "{text}");
        }
    }

    #[test]
    fn a_value_is_shown_on_one_line_of_bounded_length() {
        assert_eq!(quoted("a\n\u{1b}[31m"), r#""a\n\u{1b}[31m""#);
        assert_eq!(path(Path::new("a\r\n/é")), "a\\r\\n/é");
        assert!(quoted(&"x".repeat(10_000)).len() < 200);
    }

    #[test]
    fn a_reason_ends_in_an_ellipsis_only_if_it_was_cut() {
        let longest = "x".repeat(REASON_LEN_MAX);
        assert_eq!(one_line(&longest), longest);
        assert_eq!(one_line(&format!("{longest}y")), format!("{longest}…"));
    }

    mod slow {
        use super::*;

        #[test]
        fn a_key_is_never_shown_however_it_is_written() {
            let mut rng = fastrand::Rng::with_seed(1);
            for (name, head) in HEADS.iter().cycle().take(1_000) {
                let secret: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(120).collect();
                let text = base64(&[head, &secret[..]].concat());
                let lines: Vec<_> = text
                    .as_bytes()
                    .chunks(64)
                    .map(|line| str::from_utf8(line).unwrap())
                    .collect();
                let pem = format!(
                    "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n",
                    lines.join("\n")
                );
                for key in [
                    &text,
                    &lines.join("\n"),
                    &lines.join("\\n"),
                    &pem,
                    &base64(pem.as_bytes()),
                ] {
                    assert!(is_key(key), "{name}: {key}");
                    for value in [
                        key.clone(),
                        format!("/etc/lb/{key}"),
                        format!("{key}:7946"),
                        format!("{{{key:?}: 1}}"),
                    ] {
                        let outputs = [
                            quoted(&value),
                            bare(&value),
                            beginning(&value, 64),
                            whole(value.clone()),
                            path(Path::new(&value)),
                        ];
                        assert_eq!(outputs, [HIDDEN; 5], "{name}: {value}");
                    }
                }
                assert!(may_be_key(lines[1]), "a line of it: {}", lines[1]);
            }
        }
    }
}
