//! Tests of path validation: expiry and limits of authorities, including those made by other tools.

use rcgen::{PKCS_ECDSA_P256_SHA256, SigningKey as _, date_time_ymd};

use super::*;

// The DER tags of a bit string and of a sequence.
const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;

/// A customised root with the given key.
fn root_with_key(key: &KeyPair, name: &str, change: impl FnOnce(&mut CertificateParams)) -> TestCa {
    TestCa::root(customised_params(name, change), copy_key(key))
}

fn intermediate_below(
    root: &TestCa,
    name: &str,
    change: impl FnOnce(&mut CertificateParams),
) -> TestCa {
    root.certify(customised_params(name, change), new_key())
}

fn customised_params(name: &str, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = ca_params(name);
    change(&mut params);
    params
}

/// The `Trust` of a node with these authorities in its CA file.
fn trusting(authorities: &[&TestCa]) -> Trust {
    let (leaf, key) = authorities[0].leaf_and_key(|_| {});
    let ca: String = authorities.iter().map(|ca| ca.pem()).collect();
    trust(&load_identity(&ca, &[leaf], &key))
}

fn valid_until(year: i32) -> impl FnOnce(&mut CertificateParams) {
    move |authority| {
        authority.not_before = date_time_ymd(2016, 1, 1);
        authority.not_after = date_time_ymd(year, 1, 1);
    }
}

fn start_of_year(year: i32) -> SystemTime {
    date_time_ymd(year, 1, 1).into()
}

#[test]
fn no_forged_or_revoked_intermediate_is_learned_from_a_signature() {
    let root = TestCa::new("root");
    let list = revocation::list(&root, &[2]);
    let identity = root.identity_with_lists(&list);

    let forged = intermediate_below(&TestCa::new("root"), "invented", |_| {});
    let revoked = intermediate_below(&root, "revoked", |authority| {
        authority.serial_number = Some(vec![2].into());
    });
    let current = intermediate_below(&root, "current", |_| {});

    let new_authorities = std::sync::Arc::new(authorities::NewAuthorities::default());
    let policy = CRL_REQUIRED_POLICY;
    let local = Trust::reporting_to(&identity, policy, new_authorities.clone()).unwrap();
    for issuer in [&forged, &revoked, &current] {
        let chain = signer::encode_chain(&issuer.chain(|_| {}));
        // Only the effect matters: checking the chain reports its intermediate.
        local.verify_claim((&id("a"), None), &chain, b"claim", b"");
    }

    let learned = futures_util::FutureExt::now_or_never(new_authorities.next());
    assert_eq!(learned, Some(vec![current.der()]));
}

#[test]
fn expired_and_repeated_intermediates_do_not_displace_a_current_one() {
    let root = TestCa::new("root");
    let identity = root.identity(|_| {});
    let current = intermediate_below(&root, "current", |_| {}).der();

    let mut presented: Vec<_> = (0..authorities::PEER_INTERMEDIATES_MAX)
        .map(|number| intermediate_below(&root, &format!("old-{number}"), valid_until(2020)))
        .map(|expired| expired.der())
        .collect();
    presented.extend([current.clone(), current.clone()]);

    let now = start_of_year(2021);
    let learned = identity.new_authorities(presented.clone(), now);
    assert_eq!(learned, [current]);

    let identity = identity.with_authorities(learned);
    assert!(identity.new_authorities(presented, now).is_empty());
}

#[test]
fn a_chain_expires_with_its_earliest_certificate() {
    let root = TestCa::root(customised_params("r", valid_until(3000)), new_key());
    let long_lived = intermediate_below(&root, "long", valid_until(3100));
    let short_lived = intermediate_below(&root, "short", valid_until(2500));
    let local = trusting(&[&root]);

    for (issuer, end) in [(&long_lived, 3000), (&short_lived, 2500)] {
        let chain = issuer.chain(|_| {});
        let peer = authenticate(&local, &chain).unwrap();
        assert_eq!(peer.not_after, start_of_year(end));
    }

    let peer = authenticate(&local, &[root.leaf(valid_until(2100))]).unwrap();
    assert_eq!(peer.not_after, start_of_year(2100));
}

#[test]
fn no_peer_is_admitted_below_a_root_outside_its_validity_unless_it_was_renewed() {
    let key = new_key();
    let old = root_with_key(&key, "root", valid_until(2026));
    let not_yet_valid = root_with_key(&key, "root", |root| {
        root.not_before = date_time_ymd(3000, 1, 1);
    });
    let renewed = root_with_key(&key, "root", valid_until(3000));
    let other = TestCa::new("other");
    let peer = [old.leaf(|_| {})];

    assert_refused(
        authenticate(&trusting(&[&other, &old]), &peer),
        RejectionKind::Expired,
        CERTIFICATE_EXPIRED,
        &["or an issuer of it, expired"],
    );
    assert_refused(
        authenticate(&trusting(&[&not_yet_valid]), &peer),
        RejectionKind::NotYetValid,
        CERTIFICATE_EXPIRED,
        &["or an issuer of it, is valid from"],
    );

    for roots in [[&old, &renewed], [&renewed, &old]] {
        let authenticated = authenticate(&trusting(&roots), &peer).unwrap();
        assert_eq!(authenticated.not_after, start_of_year(3000));
    }
}

#[test]
fn an_intermediate_in_the_ca_file_expires_with_its_root_only_if_that_is_listed_too() {
    let root = TestCa::root(customised_params("r", valid_until(2026)), new_key());
    let intermediate = intermediate_below(&root, "below", |_| {});
    let peer = [intermediate.leaf(|_| {})];

    for both in [[&root, &intermediate], [&intermediate, &root]] {
        assert_refused(
            authenticate(&trusting(&both), &peer),
            RejectionKind::Expired,
            CERTIFICATE_EXPIRED,
            &[],
        );
    }
    assert!(authenticate(&trusting(&[&intermediate]), &peer).is_ok());
}

#[test]
fn two_cross_signed_authorities_are_both_trusted() {
    let first_key = new_key();
    let second_key = new_key();
    let first = root_with_key(&first_key, "one", |_| {});
    let second = root_with_key(&second_key, "two", |_| {});
    let first_by_second = second.certify(ca_params("one"), first_key);
    let second_by_first = first.certify(ca_params("two"), second_key);

    let local = trusting(&[&first_by_second, &second_by_first]);

    assert!(authenticate(&local, &[first.leaf(|_| {})]).is_ok());
    assert!(authenticate(&local, &[second.leaf(|_| {})]).is_ok());
}

#[test]
fn path_length_and_key_usage_limit_what_an_intermediate_may_issue() {
    let mut params = ca_params("r");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let root = TestCa::root(params, new_key());
    let local = trusting(&[&root]);
    assert!(authenticate(&local, &[root.leaf(|_| {})]).is_ok());

    let chain = intermediate_below(&root, "beyond", |_| {}).chain(|_| {});
    assert_refused(
        authenticate(&local, &chain),
        RejectionKind::Malformed,
        CERTIFICATE_UNKNOWN,
        &["pathlen"],
    );

    let root = TestCa::new("root");
    let signer = intermediate_below(&root, "signer", |signer| {
        signer.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    });
    let chain = signer.chain(|_| {});
    assert_refused(
        authenticate(&trusting(&[&root]), &chain),
        RejectionKind::Malformed,
        CERTIFICATE_UNKNOWN,
        &["keyCertSign"],
    );
}

#[test]
fn a_claim_outlives_its_root_unless_its_certificate_starts_after_the_root_expired() {
    let key = new_key();
    let valid = root_with_key(&key, "root", |_| {});
    let expired = root_with_key(&key, "root", valid_until(2020));
    let local = trusting(&[&expired]);

    for (year, is_valid) in [(2019, true), (2021, false)] {
        let writer = valid.identity(|leaf| leaf.not_before = date_time_ymd(year, 1, 1));
        let signer = Signer::new(&writer);
        let chain = signer.chain();
        let signature = signer.sign(b"m").unwrap();

        let is_accepted = accepts_claim(&local, "a", &chain, b"m", &signature);
        assert_eq!(is_accepted, is_valid, "{year}");
        assert_eq!(local.has_issued(&id("a"), &chain), is_valid, "{year}");

        let has_unknown_root = local.has_unknown_root(&id("a"), &chain);
        assert_eq!(has_unknown_root, !is_valid, "not forged: {year}");
    }
}

/// The lengths of a DER element's header and of its contents.
fn element_lengths(der: &[u8]) -> (usize, usize) {
    /// Marks a length of the long form, whose first byte counts the bytes that follow.
    const LONG_FORM: u8 = 0x80;
    /// The tag and the first byte of the length.
    const SHORT_HEADER_LEN: usize = 2;

    let length_byte = der[1];
    if length_byte < LONG_FORM {
        return (SHORT_HEADER_LEN, usize::from(length_byte));
    }

    let header_len = SHORT_HEADER_LEN + usize::from(length_byte - LONG_FORM);
    let content_len = der[SHORT_HEADER_LEN..header_len]
        .iter()
        .fold(0, |length, byte| length << 8 | usize::from(*byte));
    (header_len, content_len)
}

/// The elements that a DER element contains.
fn child_elements(der: &[u8]) -> Vec<Vec<u8>> {
    let (header_len, _) = element_lengths(der);
    let mut rest = &der[header_len..];

    let mut children = Vec::new();
    while !rest.is_empty() {
        let (header_len, content_len) = element_lengths(rest);
        let (child, after) = rest.split_at(header_len + content_len);
        children.push(child.to_vec());
        rest = after;
    }
    children
}

/// Signs a structure again, with only the elements at `field_indices`.
fn sign_subset(der: &[u8], field_indices: &[usize], key: &KeyPair) -> Vec<u8> {
    assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
    let [signed_part, algorithm, _] = <[Vec<u8>; 3]>::try_from(child_elements(der)).unwrap();

    let fields = child_elements(&signed_part);
    let subset: Vec<_> = field_indices
        .iter()
        .flat_map(|index| fields[*index].clone())
        .collect();
    let signed_part = x509::encode_der(SEQUENCE, &subset);

    let unused_bit_count = [0];
    let signature = key.sign(&signed_part).unwrap();
    let bit_string = x509::encode_der(BIT_STRING, &[&unused_bit_count[..], &signature].concat());
    x509::encode_der(SEQUENCE, &[signed_part, algorithm, bit_string].concat())
}

#[test]
fn a_root_of_version_1_is_an_authority() {
    let ca = TestCa::new("one");
    // Drop the version and the extensions: the first and the last of eight fields.
    let v1_root = sign_subset(&ca.der(), &[1, 2, 3, 4, 5, 6], ca.issuer.key());
    let (leaf, key) = ca.leaf_and_key(|_| {});

    let local = load_identity(&pem::encode("CERTIFICATE", &v1_root), &[leaf], &key);

    assert!(authenticate(&trust(&local), &[ca.leaf(|_| {})]).is_ok());
}

#[test]
fn a_list_applies_without_a_number_or_a_next_update() {
    let ca = TestCa::new("one");
    let revoked = ca.leaf(|leaf| leaf.serial_number = Some(vec![2].into()));
    let params = rcgen::CertificateRevocationListParams {
        this_update: date_time_ymd(2026, 1, 1),
        next_update: date_time_ymd(2027, 1, 1),
        crl_number: 7_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![rcgen::RevokedCertParams {
            serial_number: rcgen::SerialNumber::from_slice(&[2]),
            revocation_time: date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let signed = params.signed_by(&ca.issuer).unwrap();

    // The fields are: version, algorithm, issuer, this update, next update, entries, extensions.
    for (field_indices, number) in [(&[0, 1, 2, 3, 5, 6][..], "0x07"), (&[1, 2, 3, 5], "none")] {
        let der = sign_subset(signed.der(), field_indices, ca.issuer.key());
        let local = ca.identity_with_lists(&pem::encode("X509 CRL", &der));

        let list = &local.lists()[0];
        assert_eq!(list.next_update, None);
        assert_eq!(list.number, number);
        assert_revoked(&trust(&local), std::slice::from_ref(&revoked));
    }
}

#[test]
fn the_current_certificate_of_a_renewed_intermediate_is_sent() {
    let root = TestCa::new("root");
    let key = new_key();
    let [old, new] = [2026, 3000].map(|year| {
        let params = customised_params("below", valid_until(year));
        root.certify(params, copy_key(&key))
    });

    for file in [[&root, &old, &new], [&root, &new, &old]] {
        let ca_file = file.map(TestCa::der);
        let sent = authorities::chain_to_send(vec![new.leaf(|_| {})], &ca_file);
        authenticate(&trusting(&[&root]), &sent).unwrap();
    }
}

#[test]
fn a_chain_below_a_former_root_of_the_same_name_is_unknown_and_verifies_nothing() {
    let former = root_with_key(&new_key(), "root", |_| {});
    let signer = Signer::new(&former.identity(|_| {}));
    let chain = signer.chain();
    let signature = signer.sign(b"m").unwrap();

    for algorithm in [&PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ED25519] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let local = trusting(&[&root_with_key(&key, "root", |_| {})]);

        assert!(local.has_unknown_root(&id("a"), &chain), "{algorithm:?}");
        assert!(!local.has_unknown_root(&id("b"), &chain));
        assert!(!local.has_issued(&id("a"), &chain));
        assert!(!local.verify_claim((&id("a"), None), &chain, b"m", &signature));
    }
}
