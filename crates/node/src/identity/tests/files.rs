//! Tests of writing, reading and replacing identities.

use super::*;

#[test]
fn an_identity_is_unchanged_by_writing_and_reading_it() {
    let authority = authority();
    let revoked = authority.issue(&id("gone")).unwrap();
    authority.revoke(&revoked).unwrap();
    let identity = authority.issue(&id("lb-1")).unwrap();
    let dir = tempfile::tempdir().unwrap();

    let paths = identity.write_to(dir.path().join("new/dir")).unwrap();
    let loaded = Identity::from_pem_files(&paths.ca, &paths.cert, &paths.key).unwrap();
    let loaded = loaded.with_crl_file(paths.crl.unwrap()).unwrap();

    assert_eq!(loaded.key().secret_der(), identity.key().secret_der());
    assert_eq!(loaded.chain(), identity.chain());
    assert_eq!(loaded.roots(), identity.roots());
    assert_eq!(loaded.crls(), identity.crls());
    assert_eq!(loaded.node_id(), Some(id("lb-1")));
}

/// Issues an identity whose node id comes from a DNS name.
fn identity_named_by_rule(ca: &TestCa) -> Identity {
    let name = SanType::DnsName("a.lb.example.com".try_into().unwrap());
    let (leaf, key) = ca.leaf_and_key(|params| params.subject_alt_names = vec![name]);

    let root = ca.pem();
    let cert = pem::encode("CERTIFICATE", &leaf);
    let key = key.serialize_pem();
    let rule = "*.lb.example.com";
    Identity::from_pem_named(root.as_bytes(), cert.as_bytes(), key.as_bytes(), rule).unwrap()
}

#[test]
fn a_write_finds_the_old_key_of_an_identity_that_is_named_by_a_rule() {
    let ca = TestCa::new("one");
    let dir = tempfile::tempdir().unwrap();
    let old = identity_named_by_rule(&ca);
    let paths = old.write_to(dir.path()).unwrap();

    let new = identity_named_by_rule(&ca);
    let previous = new.previous_identity(&paths.ca, &paths.cert, &paths.key);

    assert_eq!(previous.unwrap().key().secret_der(), old.key().secret_der());
}

fn cert_and_key_pem(identity: &Identity) -> (Vec<u8>, Vec<u8>) {
    let cert = pem::encode("CERTIFICATE", &identity.chain()[0]);
    let key = pem::encode_key(identity.key());
    (cert.into_bytes(), key.into_bytes())
}

#[test]
fn parts_that_do_not_belong_together_are_refused() {
    let authority = authority();
    let (cert_a, key_a) = cert_and_key_pem(&authority.issue(&id("a")).unwrap());
    let (cert_b, _) = cert_and_key_pem(&authority.issue(&id("b")).unwrap());
    let ca = authority.ca_pem();

    let other_ca = TestCa::new("one");
    let (no_name_cert, no_name_key) = other_ca.leaf_and_key(|leaf| leaf.subject_alt_names.clear());
    let no_name_cert = pem::encode("CERTIFICATE", &no_name_cert).into_bytes();

    for (ca, cert, key, expected) in [
        (
            &ca,
            &cert_b,
            &key_a,
            "private key: it does not belong to the certificate",
        ),
        (
            &cert_a,
            &cert_a,
            &key_a,
            "CA file: certificate 1 in it: it is not a certificate authority's",
        ),
        (
            &[&ca[..], &cert_a].concat(),
            &cert_a,
            &key_a,
            "CA file: certificate 2 in it: it is not",
        ),
        (
            &key_a,
            &cert_a,
            &key_a,
            "CA file: it holds no certificate, but a private key",
        ),
        (
            &ca,
            &key_a,
            &key_a,
            "certificate: it holds no certificate, but a private key",
        ),
        (
            &ca,
            &cert_a,
            &cert_a,
            "private key: it holds no private key, but a certificate",
        ),
        (
            &ca,
            &no_name_cert,
            &no_name_key.serialize_pem().into_bytes(),
            "certificate: it has no URI",
        ),
        (
            &ca,
            &pem::encode("CERTIFICATE", b"x").into_bytes(),
            &key_a,
            "certificate: it is not a readable certificate",
        ),
        (
            &pem::encode("CERTIFICATE", b"x").into_bytes(),
            &cert_a,
            &key_a,
            "CA file: certificate 1 in it: it cannot",
        ),
        (
            &ca,
            &cert_a,
            &pem::encode("PRIVATE KEY", b"x").into_bytes(),
            "private key: it cannot be used",
        ),
    ] {
        let error = error_text(Identity::from_pem(ca, cert, key));
        assert!(error.starts_with(expected), "{expected}: {error}");
        assert!(error.contains("; "), "no remedy in: {error}");
    }
}

#[cfg(unix)]
fn assert_key_refused(paths: &Paths, expected: &str) {
    let error = error_text(Identity::from_pem_files(&paths.ca, &paths.cert, &paths.key));
    let key_path = paths.key.display().to_string();
    assert!(error.contains(expected), "{expected}: {error}");
    assert!(error.contains(&key_path), "{expected}: {error}");
}

#[test]
#[cfg(unix)]
fn a_key_file_that_is_invalid_or_readable_by_others_is_refused() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let identity = authority().issue(&id("a")).unwrap();
    let paths = identity.write_to(dir.path()).unwrap();
    let mode = fs::metadata(&paths.key).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    fs::set_permissions(&paths.key, fs::Permissions::from_mode(0o644)).unwrap();
    assert_key_refused(&paths, &format!("run: chmod 600 {}", paths.key.display()));

    fs::set_permissions(&paths.key, fs::Permissions::from_mode(0o600)).unwrap();
    Identity::from_pem_files(&paths.ca, &paths.cert, &paths.key).unwrap();

    fs::write(&paths.key, "").unwrap();
    assert_key_refused(&paths, "it is empty");

    fs::write(&paths.key, pem::encode("ENCRYPTED PRIVATE KEY", b"x")).unwrap();
    assert_key_refused(&paths, "it is encrypted; decrypt it: openssl pkey");

    let der_sequence_header = [0x30, 0x82, 0x01, 0x00];
    fs::write(&paths.key, der_sequence_header).unwrap();
    assert_key_refused(&paths, "it is not PEM");

    fs::write(&paths.key, pem::encode("PUBLIC KEY", b"x")).unwrap();
    assert_key_refused(&paths, "it holds no private key, but a public key");

    fs::remove_file(&paths.key).unwrap();
    assert_key_refused(&paths, "cannot read");

    fs::create_dir(&paths.key).unwrap();
    assert_key_refused(&paths, "it is a directory");

    fs::remove_dir(&paths.key).unwrap();
    let status = std::process::Command::new("mkfifo")
        .arg(&paths.key)
        .status();
    assert!(status.unwrap().success());
    assert_key_refused(&paths, "it is not a regular file");
}

#[test]
fn a_node_does_not_start_where_its_own_roots_refuse_it() {
    let node = authority().issue(&id("a")).unwrap();
    let mismatched = with_ca_file(&node, &authority().ca_pem());
    let error = startup_error(&mismatched);
    assert!(
        error.contains("no certificate authority trusted here issued it"),
        "{error}"
    );

    // Other authorities may issue certificates that outlive them.
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired_ca = TestCa::root(params, new_key());
    let error = startup_error(&expired_ca.identity(|_| {}));
    assert!(error.starts_with("certificate authority"), "{error}");
    assert!(error.contains("it expired at Jan"), "{error}");
}

#[test]
fn an_identity_of_another_node_or_cluster_cannot_replace_the_current_one() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();

    let renewed = authority.issue(&id("a")).unwrap();
    assert!(renewed.check_replacement(&a).is_ok());

    let other = Authority::generate("core").unwrap();
    for replacement in [
        authority.issue(&id("b")),
        authority.issue_shared(),
        other.issue(&id("a")),
    ] {
        let error = error_text(replacement.unwrap().check_replacement(&a));
        assert!(error.contains("runs as spiffe://edge/node/a"), "{error}");
    }
}

#[test]
fn no_debug_output_contains_a_key() {
    let authority = authority();
    let identity = authority.issue(&id("a")).unwrap();
    let key_pem = pem::encode_key(identity.key());
    let error = Identity::from_pem(&authority.ca_pem(), b"x", key_pem.as_bytes());

    let texts = format!(
        "{identity:?} {identity:#?} {authority:?} {error:?} {:?} {:?}",
        Signer::new(&identity),
        trust(&identity)
    );

    let base64 = key_pem.lines().nth(1).unwrap();
    assert!(!texts.contains(&base64[20..40]), "{texts}");

    let secret = identity.key().secret_der();
    let decimal = format!("{:?}", &secret[40..48]);
    assert!(!texts.contains(decimal.trim_matches(['[', ']'])), "{texts}");
    assert!(texts.contains("spiffe://edge/node/a"));
}

fn replacement_error(current: &CurrentCredentials, identity: &Identity, now: SystemTime) -> String {
    match current.prepare_replacement(identity, Policy::default(), now) {
        Ok(_) => panic!("{identity:?}"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn credentials_are_replaced_only_by_a_usable_identity_of_the_same_node() {
    let authority = authority();
    let now = clock::wall_now();
    let identity = authority.issue(&id("a")).unwrap();
    let current = CurrentCredentials::new(&identity, Policy::default()).unwrap();

    let other_node = authority.issue(&id("b")).unwrap();
    let error = replacement_error(&current, &other_node, now);
    assert!(
        error.contains("names spiffe://edge/node/b, but this node runs as spiffe://edge/node/a"),
        "{error}"
    );

    authority.revoke(&identity).unwrap();
    let revoked = identity.clone().with_crl_pem(&authority.crl_pem()).unwrap();
    let error = replacement_error(&current, &revoked, now);
    assert!(error.contains("its authority has revoked it"), "{error}");

    let renewed = authority.issue(&id("a")).unwrap();
    let handle = current.clone();
    let replacement = current.prepare_replacement(&renewed, Policy::default(), now);
    current.replace(replacement.unwrap());

    let credentials = handle.get();
    assert_eq!(
        credentials.certified_key.cert,
        renewed.chain(),
        "clones share the credentials"
    );
    assert_revoked(&credentials.trust, identity.chain());
}
