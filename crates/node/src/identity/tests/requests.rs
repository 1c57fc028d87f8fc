//! Tests of signing requests: proof of possession, and malformed input.

use std::ops::Range;

use x509_parser::{certification_request::X509CertificationRequest, prelude::FromDer};

use super::*;

fn request(change: impl FnOnce(&mut CertificateParams), key: &KeyPair) -> Vec<u8> {
    let mut params = CertificateParams::default();
    change(&mut params);
    params.serialize_request(key).unwrap().der().to_vec()
}

fn request_pem(der: &[u8]) -> Vec<u8> {
    pem::encode("CERTIFICATE REQUEST", der).into_bytes()
}

#[test]
fn every_supported_kind_of_key_is_certified() {
    let authority = authority();

    for algorithm in [
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_ED25519,
    ] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let request = request_pem(&request(|_| {}, &key));

        let certificate = authority.sign_csr(&request, &id("a")).unwrap();

        let ca = authority.ca_pem();
        let key = key.serialize_pem();
        let identity = Identity::from_pem(&ca, &certificate.pem(), key.as_bytes()).unwrap();
        assert_usable(&identity);
        assert_eq!(identity.serial(), certificate.serial());
    }
}

#[test]
fn a_request_with_unknown_extensions_is_signed_without_them() {
    let unknown_oid = [1, 3, 6, 1, 4, 1, 99999, 1];
    let der_null = vec![5, 0];
    let mut unknown_extension = CustomExtension::from_oid_content(&unknown_oid, der_null);
    unknown_extension.set_criticality(true);

    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![uri("spiffe://other/node/b")];
    params.custom_extensions = vec![unknown_extension];
    let request = params.serialize_request(&new_key()).unwrap();

    let certificate = authority().sign_csr(&request_pem(request.der()), &id("a"));

    let der = first_certificate(&certificate.unwrap().pem());
    let leaf = x509::parse_certificate(&der).unwrap();
    assert!(!leaf.is_ca);
    assert!(leaf.may_sign);
    assert!(leaf.has_purposes);
    assert_eq!(
        SpiffeName::from_certificate(&der).unwrap().to_string(),
        "spiffe://edge/node/a"
    );
    assert_eq!(
        x509::decode(&der).unwrap().extensions().len(),
        4,
        "two usages, the name, and the authority's key identifier"
    );
}

#[test]
fn a_changed_or_truncated_request_is_refused_and_never_panics() {
    let authority = authority();
    let key = new_key();
    let sign = |der: &[u8]| authority.sign_csr(&request_pem(der), &id("a"));
    let valid = request(|params| params.subject_alt_names = vec![uri("x:y")], &key);
    assert!(sign(&valid).is_ok());

    let signed_range = signed_range(&valid);
    for offset in 0..valid.len() {
        assert!(sign(&valid[..offset]).is_err(), "cut at {offset}");

        for bit in [0x01, 0x04, 0x80] {
            let mut changed = valid.clone();
            changed[offset] ^= bit;
            // A change in the unsigned framing may still parse.
            let Ok(certificate) = sign(&changed) else {
                continue;
            };

            assert!(!signed_range.contains(&offset), "changed at {offset}");
            let leaf = x509::parse_certificate(&first_certificate(&certificate.pem())).unwrap();
            assert_eq!(leaf.key, key.public_key_raw(), "changed at {offset}");
        }
    }

    proptest!(|(bytes in proptest::collection::vec(any::<u8>(), 0..300))| {
        prop_assert!(authority.sign_csr(&bytes, &id("a")).is_err());
        prop_assert!(sign(&bytes).is_err());
    });

    let len_max = 1 << 20;
    let oversized = vec![b' '; len_max + 1];
    let error = error_text(authority.sign_csr(&oversized, &id("a")));
    assert!(error.contains("more than 1048576 bytes"), "{error}");
}

/// The offsets of a request that its signature covers.
fn signed_range(der: &[u8]) -> Range<usize> {
    let (_, request) = X509CertificationRequest::from_der(der).unwrap();
    let signed_part = request.certification_request_info.raw;
    let start = der
        .windows(signed_part.len())
        .position(|part| part == signed_part)
        .unwrap();
    start..start + signed_part.len()
}

#[test]
#[cfg(unix)]
fn a_weak_key_is_refused_despite_its_proof_of_possession() {
    use std::process::Command;

    if !skip::require_openssl() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    for (arguments, expected) in [
        ("-newkey rsa:1024", "its key is RSA of 1024 bits"),
        (
            "-newkey ec -pkeyopt ec_paramgen_curve:secp224r1",
            "its key is the curve P-224",
        ),
    ] {
        let csr = dir.path().join("weak.csr");
        let output = Command::new("openssl")
            .args("req -new -nodes -subj /CN=x -keyout /dev/null".split(' '))
            .args(arguments.split(' '))
            .arg("-out")
            .arg(&csr)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");

        let error = error_text(authority().sign_csr_file(&csr, &id("a"), Validity::days(1)));

        assert!(error.contains(expected), "{error}");
        assert!(error.contains("weak.csr"), "{error}");
    }
}

#[test]
fn a_serial_number_is_accepted_in_several_spellings() {
    let authority = authority();
    authority.issue(&id("a")).unwrap();
    let serial = authority.issued()[0].serial.clone();
    let bytes: Vec<_> = serial
        .as_bytes()
        .chunks(2)
        .map(|pair| String::from_utf8_lossy(pair).into_owned())
        .collect();

    for spelling in [
        serial.clone(),
        serial.to_uppercase(),
        format!("0x00{serial}"),
        bytes.join(":"),
        format!(" {serial}\n"),
    ] {
        let revoked = authority.revoke_serial(&spelling).unwrap();
        assert_eq!(revoked.serial, serial, "{spelling}");
    }

    for input in [
        "",
        "0",
        "0x",
        "lb-1",
        "4f0g",
        &"f".repeat(41),
        &"f".repeat(100_000),
    ] {
        let error = error_text(authority.revoke_serial(input));
        assert!(error.contains("it is not a serial number"), "{error}");
        assert!(error.len() < 300, "{error}");
    }
}

#[test]
fn expiries_are_spread_over_the_last_tenth_of_the_lifetime() {
    let authority = authority();
    let expiries: Vec<_> = (0..20)
        .map(|index| id(&format!("n{index}")))
        .map(|node| authority.issue(&node).unwrap().not_after())
        .collect();

    let now = clock::wall_now();
    let earliest = expiries.iter().min().unwrap();
    let latest = expiries.iter().max().unwrap();
    let lifetime = 90 * DAY;
    let shortest_lifetime = lifetime * 9 / 10;
    assert!(*earliest >= now + shortest_lifetime - HOUR);
    assert!(*latest <= now + lifetime);
    assert!(
        latest.duration_since(*earliest).unwrap() > HOUR,
        "twenty random expiries are spread over nine days"
    );
}

#[test]
fn a_renewal_uses_the_newest_key_even_among_certificates_of_the_same_second() {
    let authority = authority();

    for _ in 0..8 {
        authority.issue(&id("b")).unwrap();
        let identity = authority.issue(&id("a")).unwrap();
        let renewed = authority
            .renew_certificate(&id("a"), Validity::days(90))
            .unwrap();

        let key_of = |der: &CertificateDer<'_>| x509::parse_certificate(der).unwrap().key;
        let der = first_certificate(&renewed.pem());
        assert_eq!(key_of(&der), key_of(&identity.chain()[0]));
    }

    let now = clock::wall_now();
    for leaf in authority.issued() {
        assert!(leaf.not_before < now, "valid immediately");
    }
}

#[test]
fn issued_certificates_are_restored_from_the_directory_and_a_damaged_file_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let authority = authority();
    for node in ["a", "b"] {
        authority.issue(&id(node)).unwrap();
    }
    authority.issue_shared().unwrap();
    authority.write_to(dir.path()).unwrap();

    let loaded = Authority::load(dir.path()).unwrap();
    assert_eq!(loaded.issued(), authority.issued());
    assert_eq!(loaded.revoke_node(&id("a")).unwrap().len(), 1);
    assert_eq!(loaded.revoke_node(&id("a")).unwrap(), []);

    fs::write(dir.path().join("issued/x.tmp"), "left by a killed process").unwrap();
    assert!(Authority::load(dir.path()).is_ok());

    fs::write(dir.path().join("issued/x.pem"), authority.ca_pem()).unwrap();
    let error = error_text(Authority::load(dir.path()));
    let name = Path::new("issued").join("x.pem").display().to_string();
    assert!(error.contains(&name), "{error}");
    assert!(error.contains("counts as never issued"), "{error}");
}
