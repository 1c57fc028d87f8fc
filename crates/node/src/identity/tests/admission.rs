//! Tests of peer admission, with the text of each refusal.

use std::assert_matches;

use super::*;

// The DER tags of a sequence, and of the kinds of `GeneralName` (RFC 5280 §4.2.1.6).
const SEQUENCE: u8 = 0x30;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const DIRECTORY_NAME: u8 = 0xa4;
const UNKNOWN_NAME_KIND: u8 = 0xa9;

const OID_SUBJECT_ALT_NAME: &[u64] = &[2, 5, 29, 17];
const OID_NAME_CONSTRAINTS: &[u64] = &[2, 5, 29, 30];

#[test]
fn an_issued_certificate_is_admitted_in_both_roles() {
    let authority = authority();
    let a = authority.issue(&id("lb-1")).unwrap();
    let b = authority.issue(&id("lb-2.fra")).unwrap();

    let peer = authenticate(&trust(&a), b.chain()).unwrap();

    assert_eq!(peer.cluster.as_str(), "edge");
    assert_eq!(peer.node, Some(id("lb-2.fra")));
    assert_eq!(peer.not_after, b.not_after());
    assert_eq!(peer.serial.len(), 32);
    assert_usable(&a);
}

#[test]
fn serial_numbers_and_keys_are_never_used_twice() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("a")).unwrap();

    assert_ne!(a.certificate.serial, b.certificate.serial);
    assert_ne!(a.key().secret_der(), b.key().secret_der());
}

#[test]
fn a_peer_without_a_certificate_is_refused() {
    let node = authority().issue(&id("a")).unwrap();

    let rejection = authenticate(&trust(&node), &[]).unwrap_err();

    assert_eq!(rejection.kind, RejectionKind::NoCertificate);
    assert_matches!(rejection.error, rustls::Error::NoCertificatesPresented);
}

#[test]
fn expired_and_not_yet_valid_certificates_are_refused_with_their_validity_and_the_time() {
    let authority = authority();
    let now = clock::wall_now();
    let local = trust(&authority.issue(&id("a")).unwrap());

    let expired = issue_between(&authority, "b", now - 2 * DAY, now - DAY);
    let expiry_text = x509::format_time(now - DAY);
    let clock_text = x509::format_time(now);
    assert_refused(
        authenticate_at(&local, expired.chain(), now),
        RejectionKind::Expired,
        CERTIFICATE_EXPIRED,
        &[
            "spiffe://edge/node/b",
            "expired at",
            &expiry_text,
            "the clock here says",
            &clock_text,
        ],
    );

    let not_yet_valid = issue_between(&authority, "b", now + HOUR, now + DAY);
    assert_refused(
        authenticate(&local, not_yet_valid.chain()),
        RejectionKind::NotYetValid,
        CERTIFICATE_EXPIRED,
        &["is valid from", "the clock here says"],
    );

    let error = error_text(expired.check_usable(Policy::default(), now));
    assert!(error.contains("it expired at"), "{error}");
    assert!(error.contains("the clock says"), "{error}");

    let error = error_text(not_yet_valid.check_usable(Policy::default(), now));
    assert!(error.contains("valid from"), "{error}");
}

#[test]
fn an_expired_issuer_below_the_root_is_refused() {
    let root = TestCa::new("root");
    let mut params = ca_params("below");
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let intermediate = root.certify(params, new_key());
    let leaf = intermediate.leaf(|_| {});

    assert_refused(
        authenticate(&root.trust(), &[leaf.clone(), intermediate.der()]),
        RejectionKind::Expired,
        CERTIFICATE_EXPIRED,
        &["or an issuer of it"],
    );
    assert_unknown_issuer(&root.trust(), &[leaf]);
}

#[test]
fn another_authority_is_refused_even_under_the_same_name() {
    let a = TestCa::new("one");
    let b = TestCa::new("two");
    assert_refused(
        authenticate(&a.trust(), &[b.leaf(|_| {})]),
        RejectionKind::UnknownIssuer,
        UNKNOWN_CA,
        &[
            "certificate of spiffe://edge/node/a",
            "no certificate authority trusted here",
        ],
    );

    let same_name = TestCa::new("one");
    assert_refused(
        authenticate(&a.trust(), &[same_name.leaf(|_| {})]),
        RejectionKind::UnknownIssuer,
        DECRYPT_ERROR,
        &["did not sign it"],
    );

    let foreign = authority().issue(&id("b")).unwrap();
    let local = trust(&authority().issue(&id("a")).unwrap());
    assert_unknown_issuer(&local, foreign.chain());
}

#[test]
fn a_self_signed_certificate_is_refused() {
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![uri("spiffe://edge/node/a")];
    params.extended_key_usages = vec![Eku::ServerAuth, Eku::ClientAuth];
    let certificate = params.self_signed(&new_key()).unwrap();

    assert_unknown_issuer(&TestCa::new("one").trust(), &[certificate.der().clone()]);
}

#[test]
fn another_cluster_is_refused_with_both_cluster_names_in_the_reason() {
    let ca = TestCa::new("one");

    for other in ["core", "edge2", "edg", "edge.", "e"] {
        let name = uri(&format!("spiffe://{other}/node/a"));
        let leaf = ca.leaf(|leaf| leaf.subject_alt_names = vec![name]);
        let other = format!("{other:?}");

        assert_refused(
            authenticate(&ca.trust(), &[leaf]),
            RejectionKind::Cluster,
            ACCESS_DENIED,
            &[&other, "this node of \"edge\""],
        );
    }
}

#[test]
fn exactly_one_readable_uri_names_a_node() {
    let ca = TestCa::new("one");
    let leaf_with = |names: Vec<SanType>| ca.leaf(|leaf| leaf.subject_alt_names = names);
    let dns = || SanType::DnsName("phalanx.cluster".try_into().unwrap());
    let node = || uri("spiffe://edge/node/a");

    assert!(authenticate(&ca.trust(), &[leaf_with(vec![dns(), node()])]).is_ok());

    for (leaf, expected) in [
        (leaf_with(vec![]), "no URI"),
        (leaf_with(vec![dns()]), "no URI"),
        (leaf_with(vec![node(), node()]), "2 URIs"),
        (
            leaf_with(vec![node(), uri("https://example.com/")]),
            "2 URIs",
        ),
        (
            leaf_with(vec![uri("SPIFFE://edge/node/a")]),
            "does not begin with spiffe://",
        ),
        (leaf_with(vec![uri("spiffe://edge/node/")]), "node id"),
        (leaf_with(vec![uri("spiffe://edge/node/..")]), "node id"),
        (
            leaf_with(vec![uri("spiffe://EDGE/node/a")]),
            "'E' is not allowed",
        ),
        (
            leaf_with(vec![uri("spiffe://edge/node/a\n\u{7f}")]),
            r"\n\u{7f}",
        ),
        (leaf_with(vec![uri("spiffe://edge")]), "names no node"),
    ] {
        assert_refused(
            authenticate(&ca.trust(), &[leaf]),
            RejectionKind::Name,
            ACCESS_DENIED,
            &[expected],
        );
    }
}

#[test]
fn a_second_name_cannot_hide_behind_bytes_that_one_parser_skips() {
    let ca = TestCa::new("one");
    let hidden = b"spiffe://edge/node/\xff".to_vec();

    for (tag, expected) in [
        (URI, "cannot be read"),
        (DNS, "cannot be read"),
        (UNKNOWN_NAME_KIND, ""),
    ] {
        let mut names = x509::encode_der(URI, b"spiffe://edge/node/a");
        names.extend(x509::encode_der(tag, &hidden));
        let content = x509::encode_der(SEQUENCE, &names);
        let extension = CustomExtension::from_oid_content(OID_SUBJECT_ALT_NAME, content);
        let leaf = ca.leaf(|leaf| {
            leaf.subject_alt_names.clear();
            leaf.custom_extensions = vec![extension];
        });

        let error = SpiffeName::from_certificate(&leaf).unwrap_err();
        assert!(error.contains(expected), "{tag:x}");
        assert!(authenticate(&ca.trust(), &[leaf]).is_err(), "{tag:x}");
    }
}

#[test]
fn a_shared_certificate_is_admitted_only_where_that_is_enabled() {
    let authority = authority();
    let shared = authority.issue_shared().unwrap();
    assert_eq!(shared.node_id(), None);
    assert_eq!(shared.cluster_name(), "edge");

    let node = authority.issue(&id("a")).unwrap();
    assert_refused(
        authenticate(&trust(&node), shared.chain()),
        RejectionKind::Name,
        ACCESS_DENIED,
        &["tls.shared-certificate is off here"],
    );

    let permissive = Trust::new(&node, SHARED_POLICY).unwrap();
    let peer = authenticate(&permissive, shared.chain()).unwrap();
    assert_eq!(peer.node, None);

    let now = clock::wall_now();
    assert!(shared.check_usable(SHARED_POLICY, now).is_ok());
    let error = startup_error(&shared);
    assert!(error.contains("tls.shared-certificate"), "{error}");
}

#[test]
fn a_certificate_serves_only_the_purposes_it_names() {
    let ca = TestCa::new("one");
    let local = ca.trust();
    let now = unix_time(clock::wall_now());
    let chain_with = |purposes: Vec<Eku>| [ca.leaf(|leaf| leaf.extended_key_usages = purposes)];

    let server = chain_with(vec![Eku::ServerAuth]);
    assert!(local.authenticate(&server, Role::Dialled, now).is_ok());
    assert!(local.authenticate(&server, Role::Signer, now).is_ok());
    assert_refused(
        local.authenticate(&server, Role::Dialler, now),
        RejectionKind::Purpose,
        UNSUPPORTED_CERTIFICATE,
        &["lacks clientAuth"],
    );

    let client = chain_with(vec![Eku::ClientAuth]);
    assert!(local.authenticate(&client, Role::Dialler, now).is_ok());
    assert!(local.authenticate(&client, Role::Signer, now).is_ok());
    assert_refused(
        local.authenticate(&client, Role::Dialled, now),
        RejectionKind::Purpose,
        UNSUPPORTED_CERTIFICATE,
        &["lacks serverAuth"],
    );

    for purposes in [vec![], vec![Eku::CodeSigning], vec![Eku::Any]] {
        let leaf = chain_with(purposes);
        for role in [Role::Dialled, Role::Dialler, Role::Signer] {
            assert_refused(
                local.authenticate(&leaf, role, now),
                RejectionKind::Purpose,
                UNSUPPORTED_CERTIFICATE,
                &["extended key usage"],
            );
        }
    }

    let cannot_sign = ca.leaf(|leaf| leaf.key_usages = vec![KeyUsagePurpose::KeyAgreement]);
    assert_refused(
        authenticate(&local, &[cannot_sign]),
        RejectionKind::Purpose,
        UNSUPPORTED_CERTIFICATE,
        &["digitalSignature"],
    );
}

#[test]
fn a_ca_certificate_is_refused_as_a_leaf() {
    let ca = TestCa::new("one");
    let leaf = ca.leaf(|leaf| leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));

    assert_refused(
        authenticate(&ca.trust(), &[leaf]),
        RejectionKind::Malformed,
        CERTIFICATE_UNKNOWN,
        &["breaks a rule of X.509"],
    );
}

/// An authority whose name constraints are these subtrees, each a tag and its contents.
fn constrained_ca(list_tag: u8, subtrees: &[(u8, &[u8])]) -> TestCa {
    let subtrees: Vec<_> = subtrees
        .iter()
        .map(|(tag, base)| wrap(SEQUENCE, &wrap(*tag, base)))
        .collect();
    let content = wrap(SEQUENCE, &wrap(list_tag, &subtrees.concat()));

    let mut params = ca_params("limited");
    params.custom_extensions = vec![CustomExtension::from_oid_content(
        OID_NAME_CONSTRAINTS,
        content,
    )];
    TestCa::root(params, new_key())
}

/// Encodes a DER element whose length is written as a single byte.
fn wrap(tag: u8, content: &[u8]) -> Vec<u8> {
    let len = u8::try_from(content.len()).unwrap();
    [&[tag, len], content].concat()
}

#[test]
fn a_name_constraint_violation_is_refused_with_its_cause() {
    const PERMITTED: u8 = 0xa0;
    const EXCLUDED: u8 = 0xa1;

    for (authority, expected) in [
        (
            constrained_ca(PERMITTED, &[(URI, b"core")]),
            r#"may certify URIs of ["core"] only (name constraints), not of "edge""#,
        ),
        (
            constrained_ca(EXCLUDED, &[(URI, b"edge")]),
            r#"may certify no URIs of ["edge"]"#,
        ),
        (
            constrained_ca(PERMITTED, &[(DIRECTORY_NAME, &[SEQUENCE, 0])]),
            "on directory names, which cannot be checked",
        ),
    ] {
        let node = authority.identity(|_| {});
        assert_refused(
            authenticate(&trust(&node), node.chain()),
            RejectionKind::Constraints,
            CERTIFICATE_UNKNOWN,
            &[expected],
        );

        let error = startup_error(&node);
        assert!(error.contains(expected), "{error}");
        assert!(error.contains("an authority that may issue it"), "{error}");
    }

    // Constraints that permit the name.
    let long_host = vec![b'x'; 100]; // its length takes two bytes
    for authority in [
        constrained_ca(PERMITTED, &[(URI, b"core"), (URI, b"edge")]),
        constrained_ca(EXCLUDED, &[(URI, b"core"), (URI, &long_host)]),
    ] {
        let node = authority.identity(|_| {});
        assert!(authenticate(&trust(&node), node.chain()).is_ok());
    }

    // Constraints on other kinds of names do not matter.
    let node = constrained_ca(PERMITTED, &[(DNS, b"example.com")]).identity(|_| {});
    assert!(authenticate(&trust(&node), node.chain()).is_ok());

    let other_name = SanType::DnsName("example.org".try_into().unwrap());
    let ca = constrained_ca(PERMITTED, &[(DNS, b"example.com")]);
    let violating = ca.identity(|leaf| leaf.subject_alt_names.push(other_name));
    assert_refused(
        authenticate(&trust(&violating), violating.chain()),
        RejectionKind::Constraints,
        CERTIFICATE_UNKNOWN,
        &["that one of its names breaks"],
    );
}

#[test]
fn weak_keys_and_signatures_are_refused_and_named() {
    use super::weak_certificates::{CA, P224, RSA1024, SHA1};

    let node = TestCa::new("one").identity(|_| {});
    let local = trust(&with_ca_file(&node, CA));

    for (pem_text, alert, expected) in [
        (RSA1024, CERTIFICATE_UNKNOWN, "RSA of 1024 bits"),
        (P224, CERTIFICATE_UNKNOWN, "P-224"),
        (SHA1, DECRYPT_ERROR, "SHA-1 and ECDSA"),
    ] {
        let chain = pem::certificates(pem_text, "x").unwrap();
        assert_refused(
            authenticate(&local, &chain),
            RejectionKind::Algorithm,
            alert,
            &[expected],
        );
    }

    let key = pem::encode_key(node.key());
    let error = error_text(Identity::from_pem(CA, RSA1024, key.as_bytes()));
    assert!(error.contains("RSA of 1024 bits"), "{error}");
}

#[test]
fn a_chain_that_is_too_long_is_refused() {
    let ca = TestCa::new("one");
    let leaf = ca.leaf(|_| {});

    assert_refused(
        authenticate(&ca.trust(), &vec![leaf; 1000]),
        RejectionKind::Malformed,
        UNKNOWN_CA,
        &["more than 7"],
    );
}
