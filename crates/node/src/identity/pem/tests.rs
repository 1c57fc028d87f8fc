//! Tests of untidy PEM files: every block is read, or the error names its line.

use std::{assert_matches, fmt::Write as _};

use proptest::prelude::*;

use super::*;

/// The DER tag of a sequence.
const SEQUENCE: u8 = 0x30;
/// The content length of most blocks in these tests.
const CONTENT_LEN: usize = 400;
/// The maximum length of a line of base64 in PEM.
const LINE_LEN_MAX: usize = 64;

// OpenSSL's auxiliary data after a certificate, each a sequence with one field.
const AUX_TRUSTED_USES: &[u8] = &[SEQUENCE, 4, SEQUENCE, 2, 6, 0];
const AUX_REJECTED_USES: &[u8] = &[SEQUENCE, 4, 0xa0, 2, 6, 0];
const AUX_ALIAS: &[u8] = &[SEQUENCE, 3, 0x0c, 1, b'x'];

/// A DER sequence with `len` bytes of content, which begins as every certificate does. Each `seed`
/// gives other content.
fn der(seed: u8, len: usize) -> Vec<u8> {
    // Arbitrary primes, which make the content look random.
    const STRIDE: usize = 97;
    const MODULUS: usize = 251;
    const SEED_FACTOR: u8 = 31;
    /// Announces a length of two bytes.
    const TWO_LEN_BYTES: u8 = 0x82;

    let bytes = (0..len).map(|index| {
        let step = u8::try_from(index * STRIDE % MODULUS).unwrap();
        seed.wrapping_mul(SEED_FACTOR).wrapping_add(step)
    });
    let [.., high, low] = len.to_be_bytes();
    [SEQUENCE, TWO_LEN_BYTES, high, low]
        .into_iter()
        .chain(bytes)
        .collect()
}

fn pem_block(label: &str, seed: u8) -> String {
    encode(label, &der(seed, CONTENT_LEN))
}

/// Counts the certificates read from a file, after checking that the first has seed 1 and the
/// others seed 2.
fn count_certificates(text: impl AsRef<[u8]>) -> Result<usize, String> {
    let ders = certificates(text.as_ref(), "CA file").map_err(|error| error.to_string())?;

    assert_eq!(ders[0].as_ref(), der(1, CONTENT_LEN));
    for certificate in &ders[1..] {
        assert_eq!(certificate.as_ref(), der(2, CONTENT_LEN));
    }

    Ok(ders.len())
}

#[test]
fn encoding_round_trips() {
    proptest!(|(bytes in proptest::collection::vec(any::<u8>(), 0..200))| {
        let text = encode("PRIVATE KEY", &bytes);
        prop_assert!(text.lines().all(|line| line.len() <= LINE_LEN_MAX));

        let decoded = private_key(text.as_bytes(), "x").unwrap();
        prop_assert_eq!(decoded.secret_der(), &bytes[..]);
    });
}

#[test]
fn a_block_is_read_however_it_was_saved() {
    let pem1 = pem_block("CERTIFICATE", 1);
    let pem2 = pem_block("CERTIFICATE", 2);

    for (variant, text) in untidy_files(&pem1, &pem2) {
        assert_eq!(count_certificates(&text), Ok(2), "{variant}:\n{text}");

        let mut commented = pem1.clone();
        for line in text.split(['\r', '\n']) {
            writeln!(commented, "# {line}").unwrap();
        }
        let count = count_certificates(commented);
        assert_eq!(count, Ok(1), "{variant}, commented out");
    }

    let with_crlf = format!("{pem1}{pem2}").replace('\n', "\r\n");
    for byte_order_mark in ["\u{feff}", ""] {
        let all_utf16 = utf16(&with_crlf, byte_order_mark);
        assert_eq!(count_certificates(all_utf16), Ok(2), "UTF-16");

        let appended = [pem1.as_bytes(), &utf16(&pem2, byte_order_mark)].concat();
        let count = count_certificates(appended);
        assert_eq!(count, Ok(2), "UTF-16 appended by a shell");
    }
}

fn utf16(text: &str, byte_order_mark: &str) -> Vec<u8> {
    format!("{byte_order_mark}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect()
}

/// Files that contain both blocks, each with a description of how it was saved.
fn untidy_files(pem1: &str, pem2: &str) -> Vec<(&'static str, String)> {
    let both = format!("{pem1}{pem2}");
    let after_pem1 = |text: String| format!("{pem1}{text}");
    let each_line = |edit: fn(&str) -> String| after_pem1(pem2.lines().map(edit).collect());
    let replaced = |from: &str, to: &str| after_pem1(pem2.replace(from, to));

    vec![
        ("well-formed", both.clone()),
        ("joined", pem1.trim_end().to_owned() + pem2),
        (
            "a second byte order mark",
            format!("\u{feff}{pem1}\u{feff}{pem2}"),
        ),
        ("indented", each_line(|line| format!("    {line}\n"))),
        (
            "indented with tabs, trailing blanks",
            each_line(|line| format!("\t{line} \t\n")),
        ),
        (
            "non-ASCII spaces",
            each_line(|line| format!("\u{a0}{line}\u{200b}\n")),
        ),
        ("blank lines", replaced("\n", "\n\n")),
        ("line ends of Windows", both.replace('\n', "\r\n")),
        ("line ends of old Macs", both.replace('\n', "\r")),
        ("on one line", replaced("\n", " ")),
        (
            "escaped line ends",
            format!("{pem1}cert = \"{}\"", pem2.replace('\n', "\\n")),
        ),
        ("doubly escaped line ends", replaced("\n", "\\\\n")),
        (
            "escaped as in PHP's JSON",
            after_pem1(pem2.replace('/', "\\/").replace('\n', "\\n")),
        ),
        (
            "text around",
            format!("# roots\nsubject=CN = a\n{pem1}\n======\n  Serial: 5f:00\n{pem2}trailing\n"),
        ),
        (
            "headers",
            replaced("-----\nM", "-----\nComment: of the old site\n\nM"),
        ),
        ("other labels", replaced("CERTIFICATE", "X509 CERTIFICATE")),
        (
            "trusted by OpenSSL",
            replaced("CERTIFICATE", "TRUSTED CERTIFICATE"),
        ),
        (
            "lower case",
            replaced("BEGIN CERTIFICATE", "Begin Certificate"),
        ),
        (
            "dashes of a word processor",
            replaced("-----", "\u{2014}\u{2013}"),
        ),
        (
            "a dash too few",
            after_pem1(pem2.replacen("-----", "----", 1)),
        ),
        (
            "a heading that looks like a block",
            format!("--- Begin certificate ---\n{pem1}{pem2}"),
        ),
        (
            "the end without its dashes",
            both.trim_end_matches(['-', '\n']).to_owned(),
        ),
        ("no last line end", both.trim_end().to_owned()),
    ]
}

#[test]
fn a_truncated_file_is_refused_or_has_lost_nothing() {
    let text = pem_block("CERTIFICATE", 1) + &pem_block("CERTIFICATE", 2);
    let first_len = pem_block("CERTIFICATE", 1).len();

    // A block is complete even without the end of its END line.
    let optional_len = "-----\n".len();
    let first_complete_lens = first_len - optional_len..=first_len;
    let begin_len = "-----BEGIN ".len();

    for len in 1..text.len() {
        match count_certificates(&text[..len]) {
            Ok(1) => assert!(first_complete_lens.contains(&len), "cut at {len}"),
            Ok(_) => assert!(len >= text.len() - optional_len, "cut at {len}"),
            Err(error) if len < begin_len => {
                assert!(error.contains("not PEM"), "cut at {len}: {error}");
            }
            Err(error) => {
                assert!(error.contains("in line "), "cut at {len}: {error}");
                let has_remedy = error.contains("copy the file again");
                assert!(has_remedy, "cut at {len}: {error}");
            }
        }
    }

    // Removes each range of lines from two blocks of different lengths.
    let blocks = [der(1, CONTENT_LEN), der(2, CONTENT_LEN + 100)];
    let text = encode("CERTIFICATE", &blocks[0]) + &encode("CERTIFICATE", &blocks[1]);
    let lines: Vec<_> = text.lines().collect();

    for from in 0..lines.len() {
        for to in from + 1..=lines.len() {
            let remaining_lines = [&lines[..from], &lines[to..]].concat();
            let remaining = remaining_lines.join("\n") + "\n";
            let Ok(ders) = certificates(remaining.as_bytes(), "x") else {
                continue;
            };

            // The certificate parser later refuses anything that is not a DER sequence.
            if ders.iter().any(|der| der.first() != Some(&SEQUENCE)) {
                continue;
            }

            for der in &ders {
                let is_complete = blocks.iter().any(|block| der[..] == block[..]);
                assert!(is_complete, "without lines {from} to {to}");
            }

            let removed_blocks = lines[from..to]
                .iter()
                .filter(|line| line.starts_with("-----BEGIN"))
                .count();
            let accounted_for = ders.len() + removed_blocks;
            assert_eq!(accounted_for, 2, "without lines {from} to {to}");
        }
    }
}

#[test]
fn an_unreadable_block_is_refused_with_its_line() {
    let pem1 = pem_block("CERTIFICATE", 1);
    let second_block_line = pem1.lines().count() + 1;
    let pem2 = pem_block("CERTIFICATE", 2);
    let body_line_offset = 3;
    let body = pem2.lines().nth(body_line_offset).unwrap();
    let body_with_asterisk = format!("{}*{}", &body[..9], &body[10..]);
    let trusted = |aux: &[u8]| encode("TRUSTED CERTIFICATE", &[&der(2, CONTENT_LEN), aux].concat());
    let (_, without_begin_line) = pem2.split_once('\n').unwrap();
    let end_line_offset = without_begin_line.lines().count() - 1;

    // Each case has the damaged second block, the offset of the reported line in it, and a part of
    // the error.
    for (damaged, line_offset, expected) in [
        (
            pem2.replace(body, &body_with_asterisk),
            body_line_offset,
            "not base64",
        ),
        (pem2.replace(body, &body[1..]), 0, "missing"),
        (pem2.replace(body, ""), 0, "lines are missing"),
        (
            pem2.replacen("CERTIFICATE", "X509 CRL", 1),
            0,
            "no END line of its kind",
        ),
        (
            without_begin_line.to_owned(),
            end_line_offset,
            "no BEGIN line",
        ),
        (trusted(AUX_TRUSTED_USES), 0, "such limits are not followed"),
        (
            trusted(AUX_REJECTED_USES),
            0,
            "such limits are not followed",
        ),
        (encode("PKCS7", &der(2, 40)), 0, "PKCS#7"),
        (
            format!("# the end of the first file{pem2}"),
            0,
            "a comment hides the BEGIN line",
        ),
        ("0\x09\x06\x03U\x04\x03\x0c\x02ca".into(), 0, "there is DER"),
        (format!("> {}", pem2.replace('\n', "\n> ")), 1, "not base64"),
    ] {
        let text = format!("{pem1}{damaged}");
        let error = certificates(text.as_bytes(), "CA file")
            .unwrap_err()
            .to_string();

        let location = format!("line {}", second_block_line + line_offset);
        assert!(error.contains(&location), "{expected}: {error}\n{damaged}");
        assert!(error.contains(expected), "{expected}: {error}\n{damaged}");
    }

    let with_alias = trusted(AUX_ALIAS);
    let count = count_certificates(format!("{pem1}{with_alias}"));
    assert_eq!(count, Ok(2), "an alias alone does not limit trust");
}

#[test]
fn the_error_for_a_wrong_file_says_what_it_contains() {
    let certificate = encode("CERTIFICATE", b"abc");
    let key = encode("PRIVATE KEY", b"abc");
    let base64: String = pem_block("PRIVATE KEY", 1)
        .lines()
        .filter(|line| !line.starts_with('-'))
        .collect();

    let cases: [(&[u8], &str); 13] = [
        (b"", "it is empty"),
        (b" \n", "it is empty"),
        (b"\x30\x82\x01\x00", "convert DER with `openssl pkey -inform DER"),
        (b"\x30\x82\x05\x46\x02\x01\x03\x30\x82", "PKCS#12 with `openssl pkcs12 -in FILE -nocerts"),
        (base64.as_bytes(), "it is not PEM"),
        (b"hello", "it is not PEM"),
        (certificate.as_bytes(), "holds no private key, but a certificate"),
        (&encode("PUBLIC KEY", b"abc").into_bytes(), "holds no private key, but a public key"),
        (
            &encode("ENCRYPTED PRIVATE KEY", b"abc").into_bytes(),
            "it is encrypted; decrypt it: openssl pkey",
        ),
        (
            b"-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----",
            "it is encrypted; decrypt it: openssl pkey",
        ),
        (&encode("OPENSSH PRIVATE KEY", b"abc").into_bytes(), "in SSH format; convert it in place: ssh-keygen"),
        (&key.as_bytes()[..key.len() - 20], "its PEM is damaged in line 1"),
        (&key.repeat(2).into_bytes(), "more than one private key"),
    ];

    for (pem, expected) in cases {
        let error = private_key(pem, "private key k.pem")
            .unwrap_err()
            .to_string();
        let has_label = error.starts_with("private key k.pem: ");
        assert!(has_label, "{expected}: {error}");
        assert!(error.contains(expected), "{expected}: {error}");
    }

    let error = certificates(key.as_bytes(), "CA file")
        .unwrap_err()
        .to_string();
    let expected = "holds no certificate, but a private key";
    assert!(error.contains(expected), "{error}");

    let error = revocation_lists(certificate.as_bytes(), "CRL")
        .unwrap_err()
        .to_string();
    let expected = "holds no revocation list, but a certificate";
    assert!(error.contains(expected), "{error}");
}

#[test]
fn a_key_may_share_a_file_with_its_parameters_and_certificate() {
    let text = encode("EC PARAMETERS", b"abc")
        + &encode("EC PRIVATE KEY", b"abc")
        + &pem_block("CERTIFICATE", 1);

    let key = private_key(text.as_bytes(), "x").unwrap();
    assert_matches!(key, PrivateKeyDer::Sec1(_));
    assert_eq!(certificates(text.as_bytes(), "x").unwrap().len(), 1);
}
