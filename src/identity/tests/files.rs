//! Tests of writing, reading and replacing identities.

use super::*;

#[test]
fn an_identity_written_is_the_identity_read() {
    let authority = authority();
    authority
        .revoke(&authority.issue(&id("gone")).unwrap())
        .unwrap();
    let identity = authority.issue(&id("lb-1")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let paths = identity.write_to(dir.path().join("new/dir")).unwrap();
    let loaded = Identity::from_pem_files(&paths.ca, &paths.cert, &paths.key).unwrap();
    let loaded = loaded.with_crl_file(paths.crl.unwrap()).unwrap();
    assert_eq!(loaded.key().secret_der(), identity.key().secret_der());
    assert_eq!(
        (loaded.chain(), loaded.roots(), loaded.crls()),
        (identity.chain(), identity.roots(), identity.crls())
    );
    assert_eq!(loaded.node_id(), Some(id("lb-1")));
}

#[test]
fn a_write_finds_the_old_key_of_an_identity_that_is_named_by_a_rule() {
    let ca = Anything::new("one");
    let root = pem::encode("CERTIFICATE", ca.0.der());
    let issue = || {
        let name = SanType::DnsName("a.lb.example.com".try_into().unwrap());
        let (leaf, key) = ca.leaf_and_key(|params| params.subject_alt_names = vec![name]);
        let cert = pem::encode("CERTIFICATE", &leaf);
        let key = key.serialize_pem();
        Identity::from_pem_named(
            root.as_bytes(),
            cert.as_bytes(),
            key.as_bytes(),
            "*.lb.example.com",
        )
        .unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let old = issue();
    let paths = old.write_to(dir.path()).unwrap();
    let found = issue()
        .predecessor_in(&paths.ca, &paths.cert, &paths.key)
        .unwrap();
    assert_eq!(found.key().secret_der(), old.key().secret_der());
}

#[test]
fn parts_that_do_not_belong_together_are_refused() {
    let authority = authority();
    let parts = |identity: &Identity| {
        (
            pem::encode("CERTIFICATE", &identity.chain()[0]).into_bytes(),
            pem::encode_key(identity.key()).into_bytes(),
        )
    };
    let ((cert_a, key_a), (cert_b, _)) = (
        parts(&authority.issue(&id("a")).unwrap()),
        parts(&authority.issue(&id("b")).unwrap()),
    );
    let ca = authority.ca_pem();
    let no_name = Anything::new("one");
    let (no_name_cert, no_name_key) = no_name.leaf_and_key(|leaf| leaf.subject_alt_names.clear());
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
        let error = Identity::from_pem(ca, cert, key).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{expected}: {error}");
        assert!(error.contains("; "), "a remedy: {error}");
    }
}

#[test]
#[cfg(unix)]
fn a_key_file_that_is_none_or_open_to_others_is_refused() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let paths = authority()
        .issue(&id("a"))
        .unwrap()
        .write_to(dir.path())
        .unwrap();
    let load = || Identity::from_pem_files(&paths.ca, &paths.cert, &paths.key);
    let says = |text: &str| {
        let error = load().unwrap_err().to_string();
        assert!(
            error.contains(text) && error.contains(&paths.key.display().to_string()),
            "{text}: {error}"
        );
    };
    assert_eq!(
        fs::metadata(&paths.key).unwrap().permissions().mode() & 0o777,
        0o600
    );
    fs::set_permissions(&paths.key, fs::Permissions::from_mode(0o644)).unwrap();
    says(&format!("run: chmod 600 {}", paths.key.display()));
    fs::set_permissions(&paths.key, fs::Permissions::from_mode(0o600)).unwrap();
    load().unwrap();
    fs::write(&paths.key, "").unwrap();
    says("it is empty");
    fs::write(&paths.key, pem::encode("ENCRYPTED PRIVATE KEY", b"x")).unwrap();
    says("it is encrypted; decrypt it: openssl pkey");
    fs::write(&paths.key, [0x30, 0x82, 0x01, 0x00]).unwrap();
    says("it is DER, not PEM");
    fs::write(&paths.key, pem::encode("PUBLIC KEY", b"x")).unwrap();
    says("it holds no private key, but a public key");
    fs::remove_file(&paths.key).unwrap();
    says("cannot read");
    fs::create_dir(&paths.key).unwrap();
    says("it is a directory");
    fs::remove_dir(&paths.key).unwrap();
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&paths.key)
            .status()
            .unwrap()
            .success()
    );
    says("it is not a regular file");
}

#[test]
fn a_node_does_not_start_where_its_own_roots_refuse_it() {
    let (mine, theirs) = (authority(), authority());
    let own = mine.issue(&id("a")).unwrap();
    let cert = pem::encode("CERTIFICATE", &own.chain()[0]);
    let key = pem::encode_key(own.key());
    let torn = Identity::from_pem(&theirs.ca_pem(), cert.as_bytes(), key.as_bytes()).unwrap();
    let error = torn
        .check_usable(Policy::default(), clock::wall_now())
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("no certificate authority trusted here issued it"),
        "{error}"
    );
    // Other authorities may issue certificates that outlive them.
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let over =
        Anything(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap());
    let error = over
        .identity(|_| {})
        .check_usable(Policy::default(), clock::wall_now())
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("certificate authority") && error.contains("it expired at Jan"),
        "{error}"
    );
}

#[test]
fn another_node_or_cluster_is_no_successor() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    assert!(
        authority
            .issue(&id("a"))
            .unwrap()
            .check_successor(&a)
            .is_ok()
    );
    let other = Authority::generate("core").unwrap();
    for replacement in [
        authority.issue(&id("b")),
        authority.issue_shared(),
        other.issue(&id("a")),
    ] {
        let error = replacement
            .unwrap()
            .check_successor(&a)
            .unwrap_err()
            .to_string();
        assert!(error.contains("runs as spiffe://edge/node/a"), "{error}");
    }
}

#[test]
fn no_debug_text_holds_a_key() {
    let authority = authority();
    let identity = authority.issue(&id("a")).unwrap();
    let error = Identity::from_pem(
        &authority.ca_pem(),
        b"x",
        &pem::encode_key(identity.key()).into_bytes(),
    );
    let texts = format!(
        "{identity:?} {identity:#?} {authority:?} {error:?} {:?} {:?}",
        Signer::new(&identity),
        trust(&identity)
    );
    let secret = identity.key().secret_der();
    let base64: String = pem::encode_key(identity.key())
        .lines()
        .nth(1)
        .unwrap()
        .into();
    assert!(!texts.contains(&base64[20..40]), "{texts}");
    let decimal = format!("{:?}", &secret[40..48]);
    assert!(!texts.contains(decimal.trim_matches(['[', ']'])), "{texts}");
    assert!(texts.contains("spiffe://edge/node/a"));
}

#[test]
fn what_is_in_force_is_replaced_only_by_an_identity_of_the_node_that_its_own_roots_accept() {
    let authority = authority();
    let now = clock::wall_now();
    let identity = authority.issue(&id("a")).unwrap();
    let current = InForce::new(&identity, Policy::default()).unwrap();
    let refused = |identity: &Identity| match current.successor(identity, Policy::default(), now) {
        Ok(_) => panic!("{identity:?}"),
        Err(error) => error.to_string(),
    };
    let error = refused(&authority.issue(&id("b")).unwrap());
    assert!(
        error.contains("names spiffe://edge/node/b, but this node runs as spiffe://edge/node/a"),
        "{error}"
    );
    authority.revoke(&identity).unwrap();
    let error = refused(&identity.clone().with_crl_pem(&authority.crl_pem()).unwrap());
    assert!(error.contains("its authority has revoked it"), "{error}");
    let renewed = authority.issue(&id("a")).unwrap();
    let handshakes = current.clone();
    current.replace(current.successor(&renewed, Policy::default(), now).unwrap());
    assert_eq!(handshakes.get().certified.cert, renewed.chain(), "one copy");
    refused_by(&handshakes, &identity);
}

fn refused_by(in_force: &InForce, identity: &Identity) {
    let now = unix_time(clock::wall_now());
    refused(
        in_force
            .get()
            .trust
            .judge(identity.chain(), Role::Dialled, now),
        RejectionKind::Revoked,
        44,
        &[],
    );
}
