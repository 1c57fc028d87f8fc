//! Tests of untidy PEM files: every block is read, or the error names its line.

use proptest::prelude::*;

use super::*;

/// DER of so many bytes, which begins as every certificate does.
fn der(seed: u8, len: usize) -> Vec<u8> {
    let bytes = (0..len).map(|at| {
        seed.wrapping_mul(31)
            .wrapping_add(u8::try_from(at * 97 % 251).unwrap())
    });
    let [.., high, low] = len.to_be_bytes();
    [0x30, 0x82, high, low].into_iter().chain(bytes).collect()
}

fn armour(label: &str, seed: u8) -> String {
    encode(label, &der(seed, 400))
}

/// Counts the certificates read from a text, checking their contents.
fn second(text: impl AsRef<[u8]>) -> Result<usize, String> {
    let read = certificates(text.as_ref(), "CA file");
    let read = read.map_err(|error| error.to_string())?;
    assert_eq!(read[0].as_ref(), der(1, 400));
    assert!(read[1..].iter().all(|one| one.as_ref() == der(2, 400)));
    Ok(read.len())
}

#[test]
fn what_is_encoded_decodes_to_itself() {
    proptest!(|(bytes in proptest::collection::vec(any::<u8>(), 0..200))| {
        let text = encode("PRIVATE KEY", &bytes);
        prop_assert!(text.lines().all(|line| line.len() <= 64));
        let back = private_key(text.as_bytes(), "x").unwrap();
        prop_assert_eq!(back.secret_der(), &bytes[..]);
    });
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table")]
fn a_block_is_read_however_it_was_saved() {
    let (first, second_pem) = (armour("CERTIFICATE", 1), armour("CERTIFICATE", 2));
    let each_line =
        |change: &dyn Fn(&str) -> String| second_pem.lines().map(change).collect::<String>();
    let utf16 = |text: &str, mark: &str| -> Vec<u8> {
        format!("{mark}{text}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect()
    };
    for (how, text) in [
        ("as it should be", first.clone() + &second_pem),
        ("joined", first.trim_end().to_owned() + &second_pem),
        (
            "a second byte order mark",
            format!("\u{feff}{first}\u{feff}{second_pem}"),
        ),
        (
            "indented",
            first.clone() + &each_line(&|line| format!("    {line}\n")),
        ),
        (
            "indented with tabs, trailing blanks",
            first.clone() + &each_line(&|line| format!("\t{line} \t\n")),
        ),
        (
            "blanks that are none in ASCII",
            first.clone() + &each_line(&|line| format!("\u{a0}{line}\u{200b}\n")),
        ),
        (
            "blank lines",
            first.clone() + &second_pem.replace('\n', "\n\n"),
        ),
        (
            "line ends of Windows",
            (first.clone() + &second_pem).replace('\n', "\r\n"),
        ),
        (
            "line ends of old Macs",
            (first.clone() + &second_pem).replace('\n', "\r"),
        ),
        (
            "on one line",
            first.clone() + &second_pem.replace('\n', " "),
        ),
        (
            "line ends written out",
            format!("{first}cert = \"{}\"", second_pem.replace('\n', "\\n")),
        ),
        (
            "line ends written out twice",
            first.clone() + &second_pem.replace('\n', "\\\\n"),
        ),
        (
            "as JSON of PHP",
            first.clone() + &second_pem.replace('/', "\\/").replace('\n', "\\n"),
        ),
        (
            "text around",
            format!(
                "# roots\nsubject=CN = a\n{first}\n======\n  Serial: 5f:00\n{second_pem}trailing\n"
            ),
        ),
        (
            "headers",
            first.clone() + &second_pem.replace("-----\nM", "-----\nComment: of the old site\n\nM"),
        ),
        (
            "other labels",
            first.clone() + &second_pem.replace("CERTIFICATE", "X509 CERTIFICATE"),
        ),
        (
            "trusted by OpenSSL",
            first.clone() + &second_pem.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
        ),
        (
            "small letters",
            first.clone() + &second_pem.replace("BEGIN CERTIFICATE", "Begin Certificate"),
        ),
        (
            "dashes of a text program",
            first.clone() + &second_pem.replace("-----", "\u{2014}\u{2013}"),
        ),
        (
            "a dash too few",
            first.clone() + &second_pem.replacen("-----", "----", 1),
        ),
        (
            "a heading that looks like a block",
            format!("--- Begin certificate ---\n{first}{second_pem}"),
        ),
        (
            "the end without its dashes",
            (first.clone() + &second_pem)
                .trim_end_matches(['-', '\n'])
                .to_owned(),
        ),
        (
            "no last line end",
            (first.clone() + &second_pem).trim_end().to_owned(),
        ),
    ] {
        assert_eq!(second(&text), Ok(2), "{how}:\n{text}");
        let commented = text
            .split(['\r', '\n'])
            .map(|line| format!("# {line}\n"))
            .collect::<Vec<_>>()
            .concat();
        assert_eq!(
            second(format!("{first}{commented}")),
            Ok(1),
            "{how}, commented out"
        );
    }
    for mark in ["\u{feff}", ""] {
        assert_eq!(
            second(utf16(
                &(first.clone() + &second_pem).replace('\n', "\r\n"),
                mark
            )),
            Ok(2),
            "UTF-16"
        );
        assert_eq!(
            second([first.as_bytes(), &utf16(&second_pem, mark)].concat()),
            Ok(2),
            "UTF-16 appended by a shell"
        );
    }
}

#[test]
fn a_file_that_was_cut_is_refused_or_has_lost_nothing() {
    let text = armour("CERTIFICATE", 1) + &armour("CERTIFICATE", 2);
    let first = armour("CERTIFICATE", 1).len();
    for at in 1..text.len() {
        match second(&text[..at]) {
            Ok(1) => assert!((first - 6..=first).contains(&at), "cut at {at}"),
            Ok(_) => assert!(at > text.len() - 7, "cut at {at}"),
            Err(error) if at < 11 => assert!(error.contains("not PEM"), "cut at {at}: {error}"),
            Err(error) => assert!(
                error.contains("in line ") && error.contains("copy the file again"),
                "cut at {at}: {error}"
            ),
        }
    }
    // Lines that are missing in the midst, of two blocks of different lengths.
    let blocks = [der(1, 400), der(2, 500)];
    let text = blocks
        .each_ref()
        .map(|der| encode("CERTIFICATE", der))
        .concat();
    let lines: Vec<_> = text.lines().collect();
    for from in 0..lines.len() {
        for to in from + 1..=lines.len() {
            let left = [&lines[..from], &lines[to..]].concat().join("\n") + "\n";
            let Ok(read) = certificates(left.as_bytes(), "x") else {
                continue;
            };
            // The certificate parser refuses anything else later.
            if read.iter().all(|der| der.first() == Some(&0x30)) {
                let lost = lines[from..to]
                    .iter()
                    .filter(|line| line.starts_with("-----BEGIN"))
                    .count();
                let is_whole =
                    |read: &CertificateDer<'_>| blocks.iter().any(|der| read[..] == der[..]);
                assert!(
                    read.iter().all(is_whole) && read.len() + lost == 2,
                    "without lines {from} to {to}"
                );
            }
        }
    }
}

#[test]
fn an_unreadable_block_is_refused_with_its_line() {
    let first = armour("CERTIFICATE", 1);
    let line = first.lines().count() + 1;
    let second_pem = armour("CERTIFICATE", 2);
    let body = second_pem.lines().nth(3).unwrap();
    let trusted = |aux: &[u8]| encode("TRUSTED CERTIFICATE", &[&der(2, 400), aux].concat());
    for (second, at, says) in [
        (
            second_pem.replace(body, &format!("{}*{}", &body[..9], &body[10..])),
            3,
            "not base64",
        ),
        (second_pem.replace(body, &body[1..]), 0, "missing"),
        (second_pem.replace(body, ""), 0, "lines are missing"),
        (
            second_pem.replacen("CERTIFICATE", "X509 CRL", 1),
            0,
            "no END line of its kind",
        ),
        (
            second_pem.split_once('\n').unwrap().1.to_owned(),
            line - 3,
            "no BEGIN line",
        ),
        (
            trusted(&[0x30, 4, 0x30, 2, 6, 0]),
            0,
            "such limits are not followed",
        ),
        (
            trusted(&[0x30, 4, 0xa0, 2, 6, 0]),
            0,
            "such limits are not followed",
        ),
        (encode("PKCS7", &der(2, 40)), 0, "PKCS#7"),
        (
            format!("# the end of the first file{second_pem}"),
            0,
            "a comment hides the BEGIN line",
        ),
        ("0\x09\x06\x03U\x04\x03\x0c\x02ca".into(), 0, "there is DER"),
        (
            format!("> {}", second_pem.replace('\n', "\n> ")),
            1,
            "not base64",
        ),
    ] {
        let error = certificates(format!("{first}{second}").as_bytes(), "CA file")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!("line {}", line + at)) && error.contains(says),
            "{says}: {error}\n{second}"
        );
    }
    let named = trusted(&[0x30, 3, 0x0c, 1, b'x']);
    assert_eq!(
        self::second(format!("{first}{named}")),
        Ok(2),
        "a name alone limits nothing"
    );
}

#[test]
fn each_wrong_file_is_refused_by_name() {
    let certificate = encode("CERTIFICATE", b"abc");
    let key = encode("PRIVATE KEY", b"abc");
    let base64: String = armour("PRIVATE KEY", 1)
        .lines()
        .filter(|line| !line.starts_with('-'))
        .collect();
    let cases: [(&[u8], &str); 17] = [
        (b"", "it is empty"),
        (b" \n", "it is empty"),
        (b"\x30\x82\x01\x00", "it is DER, not PEM; convert it: openssl pkey -inform DER"),
        (b"\x30\x82\x05\x46\x02\x01\x03\x30\x82", "it is PKCS#12, not PEM; convert it: openssl pkcs12 -in FILE -nocerts"),
        (b"\xfe\xed\xfe\xed\0\0\0\x02", "a Java key store"),
        (b"<!DOCTYPE html>\n<html>", "it is a web page"),
        (b"LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0t\n", "as Kubernetes shows secrets; decode it: base64 -d"),
        (base64.as_bytes(), "base64 without BEGIN"),
        (b"hello", "it is not PEM"),
        (b"0 is no DER", "it is not PEM"),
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
    for (pem, says) in cases {
        let error = private_key(pem, "private key k.pem")
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("private key k.pem: ") && error.contains(says),
            "{says}: {error}"
        );
    }
    let error = certificates(key.as_bytes(), "CA file")
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("holds no certificate, but a private key"),
        "{error}"
    );
    let error = revocation_lists(certificate.as_bytes(), "CRL")
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("holds no revocation list, but a certificate"),
        "{error}"
    );
}

#[test]
fn a_key_may_stand_beside_what_belongs_to_it() {
    let text = encode("EC PARAMETERS", b"abc")
        + &encode("EC PRIVATE KEY", b"abc")
        + &armour("CERTIFICATE", 1);
    assert!(matches!(
        private_key(text.as_bytes(), "x").unwrap(),
        PrivateKeyDer::Sec1(_)
    ));
    assert_eq!(certificates(text.as_bytes(), "x").unwrap().len(), 1);
}
