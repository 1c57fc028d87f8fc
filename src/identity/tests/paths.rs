//! Tests of path validation: expiry and limits of authorities, including those made by other tools.

use rcgen::{PKCS_ECDSA_P256_SHA256, SigningKey as _, date_time_ymd};

use super::*;

/// A customised root with the given key.
fn edition(of: &KeyPair, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Anything {
    let key = KeyPair::try_from(of.serialize_der()).unwrap();
    Anything(CertifiedIssuer::self_signed(authority_named(name, change), key).unwrap())
}

fn below(root: &Anything, name: &str, change: impl FnOnce(&mut CertificateParams)) -> Anything {
    let params = authority_named(name, change);
    Anything(CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &root.0).unwrap())
}

fn authority_named(name: &str, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    params
}

/// The trust of a node with these authorities in its CA file.
fn trusting(authorities: &[&Anything]) -> Trust {
    let (own, key) = authorities[0].leaf_and_key(|_| {});
    let ca: String = authorities
        .iter()
        .map(|authority| authority.0.pem())
        .collect();
    let cert = pem::encode("CERTIFICATE", &own);
    trust(
        &Identity::from_pem(
            ca.as_bytes(),
            cert.as_bytes(),
            key.serialize_pem().as_bytes(),
        )
        .unwrap(),
    )
}

fn until(year: i32) -> impl FnOnce(&mut CertificateParams) {
    move |authority| {
        authority.not_before = date_time_ymd(2016, 1, 1);
        authority.not_after = date_time_ymd(year, 1, 1);
    }
}

fn end_of(year: i32) -> SystemTime {
    date_time_ymd(year, 1, 1).into()
}

#[test]
fn a_signature_teaches_no_intermediate_that_is_invented_or_revoked() {
    let root = Anything::new("root");
    let list = revocation::list(&root, &[2]);
    let identity = root.identity(|_| {}).with_crl_pem(list.as_bytes()).unwrap();

    let invented = below(&Anything::new("root"), "invented", |_| {});
    let revoked = below(&root, "revoked", |authority| {
        authority.serial_number = Some(vec![2].into());
    });
    let current = below(&root, "current", |_| {});

    let new_authorities = std::sync::Arc::new(authorities::NewAuthorities::default());
    let policy = Policy {
        crl_required: true,
        ..Policy::default()
    };
    let local = Trust::reporting_to(&identity, policy, new_authorities.clone()).unwrap();
    for issuer in [&invented, &revoked, &current] {
        let chain = signer::encode_chain(&[issuer.leaf(|_| {}), issuer.0.der().clone()]);
        local.verify_claim((&id("a"), None), &chain, b"claim", b"");
    }

    let learned = futures_util::FutureExt::now_or_never(new_authorities.next());
    assert_eq!(learned, Some(vec![current.0.der().clone()]));
}

#[test]
fn expired_and_repeated_intermediates_take_no_place_from_a_current_one() {
    let root = Anything::new("root");
    let identity = root.identity(|_| {});
    let current = below(&root, "current", |_| {}).0.der().clone();

    let mut presented: Vec<_> = (0..authorities::SHOWN_MAX)
        .map(|number| below(&root, &format!("old-{number}"), until(2020)))
        .map(|expired| expired.0.der().clone())
        .collect();
    presented.extend([current.clone(), current.clone()]);

    let new = identity.new_authorities(presented.clone(), end_of(2021));
    assert_eq!(new, [current]);

    let identity = identity.with_authorities(new);
    assert!(identity.new_authorities(presented, end_of(2021)).is_empty());
}

#[test]
fn a_certificate_ends_with_the_first_authority_above_it() {
    let root = Anything(
        CertifiedIssuer::self_signed(
            authority_named("r", until(3000)),
            KeyPair::generate().unwrap(),
        )
        .unwrap(),
    );
    let (long, short) = (
        below(&root, "long", until(3100)),
        below(&root, "short", until(2500)),
    );
    let local = trusting(&[&root]);
    for (issuer, end) in [(&long, 3000), (&short, 2500)] {
        let chain = [issuer.leaf(|_| {}), issuer.0.der().clone()];
        assert_eq!(judged(&local, &chain).unwrap().not_after, end_of(end));
    }
    assert_eq!(
        judged(&local, &[root.leaf(until(2100))]).unwrap().not_after,
        end_of(2100)
    );
}

#[test]
fn nobody_is_let_in_below_a_root_outside_its_time_unless_that_was_renewed() {
    let key = KeyPair::generate().unwrap();
    let old = edition(&key, "root", until(2026));
    let early = edition(&key, "root", |root| {
        root.not_before = date_time_ymd(3000, 1, 1);
    });
    let renewed = edition(&key, "root", until(3000));
    let other = Anything::new("other");
    let peer = [old.leaf(|_| {})];
    refused(
        judged(&trusting(&[&other, &old]), &peer),
        RejectionKind::Expired,
        45,
        &["or an issuer of it, expired"],
    );
    refused(
        judged(&trusting(&[&early]), &peer),
        RejectionKind::NotYetValid,
        45,
        &["or an issuer of it, is valid from"],
    );
    for roots in [[&old, &renewed], [&renewed, &old]] {
        assert_eq!(
            judged(&trusting(&roots), &peer).unwrap().not_after,
            end_of(3000)
        );
    }
}

#[test]
fn an_authority_in_the_ca_file_ends_with_its_root_there_and_alone_counts_by_itself() {
    let root = Anything(
        CertifiedIssuer::self_signed(
            authority_named("r", until(2026)),
            KeyPair::generate().unwrap(),
        )
        .unwrap(),
    );
    let below = below(&root, "below", |_| {});
    let peer = [below.leaf(|_| {})];
    for both in [[&root, &below], [&below, &root]] {
        refused(
            judged(&trusting(&both), &peer),
            RejectionKind::Expired,
            45,
            &[],
        );
    }
    assert!(judged(&trusting(&[&below]), &peer).is_ok());
}

#[test]
fn two_authorities_that_certified_each_other_both_count() {
    let keys = [KeyPair::generate().unwrap(), KeyPair::generate().unwrap()];
    let (one, two) = (
        edition(&keys[0], "one", |_| {}),
        edition(&keys[1], "two", |_| {}),
    );
    let by = |issuer: &Anything, key: &KeyPair, name: &str| {
        let key = KeyPair::try_from(key.serialize_der()).unwrap();
        Anything(CertifiedIssuer::signed_by(authority_named(name, |_| {}), key, &issuer.0).unwrap())
    };
    let local = trusting(&[&by(&two, &keys[0], "one"), &by(&one, &keys[1], "two")]);
    assert!(
        judged(&local, &[one.leaf(|_| {})]).is_ok() && judged(&local, &[two.leaf(|_| {})]).is_ok()
    );
}

#[test]
fn an_authority_issues_no_more_than_those_above_it_allow() {
    let strict = |authority: &mut CertificateParams| {
        authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    };
    let root = Anything(
        CertifiedIssuer::self_signed(authority_named("r", strict), KeyPair::generate().unwrap())
            .unwrap(),
    );
    let local = trusting(&[&root]);
    assert!(judged(&local, &[root.leaf(|_| {})]).is_ok());
    let beyond = below(&root, "beyond", |_| {});
    let chain = [beyond.leaf(|_| {}), beyond.0.der().clone()];
    refused(
        judged(&local, &chain),
        RejectionKind::Malformed,
        46,
        &["pathlen"],
    );
    let root = Anything::new("root");
    let signer = below(&root, "signer", |signer| {
        signer.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    });
    let chain = [signer.leaf(|_| {}), signer.0.der().clone()];
    refused(
        judged(&trusting(&[&root]), &chain),
        RejectionKind::Malformed,
        46,
        &["keyCertSign"],
    );
}

#[test]
fn a_claim_outlives_its_root_but_none_was_signed_below_one_that_had_ended() {
    let key = KeyPair::generate().unwrap();
    let (valid, expired) = (
        edition(&key, "root", |_| {}),
        edition(&key, "root", until(2020)),
    );
    let local = trusting(&[&expired]);
    for (year, is_valid) in [(2019, true), (2021, false)] {
        let writer = valid.identity(|leaf| leaf.not_before = date_time_ymd(year, 1, 1));
        let signer = Signer::new(&writer);
        let (chain, signature) = (signer.chain(), signer.sign(b"m").unwrap());
        assert_eq!(
            local.verify_claim((&id("a"), None), &chain, b"m", &signature),
            is_valid,
            "{year}"
        );
        assert_eq!(local.has_issued(&id("a"), &chain), is_valid, "{year}");
        assert_eq!(
            local.is_of_unknown_root(&id("a"), &chain),
            !is_valid,
            "not forged: {year}"
        );
    }
}

/// An element in DER.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content
        .len()
        .to_be_bytes()
        .into_iter()
        .skip_while(|byte| *byte == 0)
        .collect::<Vec<_>>();
    let head = if content.len() < 0x80 {
        length
    } else {
        [&[0x80 | u8::try_from(length.len()).unwrap()], &length[..]].concat()
    };
    [&[tag], &head[..], content].concat()
}

/// The elements within one in DER.
fn within(der: &[u8]) -> Vec<Vec<u8>> {
    let header = |der: &[u8]| match der[1] {
        short @ ..0x80 => (2, usize::from(short)),
        long => {
            let size = usize::from(long & 0x7f);
            (
                2 + size,
                der[2..2 + size]
                    .iter()
                    .fold(0, |length, byte| length << 8 | usize::from(*byte)),
            )
        }
    };
    let (mut rest, mut parts) = (&der[header(der).0..], Vec::new());
    while !rest.is_empty() {
        let (start, length) = header(rest);
        parts.push(rest[..start + length].to_vec());
        rest = &rest[start + length..];
    }
    parts
}

/// Signs a structure again, with only the elements that `keep` selects.
fn signed_again(der: &[u8], keep: &[usize], key: &KeyPair) -> Vec<u8> {
    assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
    let [signed, algorithm, _] = <[Vec<u8>; 3]>::try_from(within(der)).unwrap();
    let parts = within(&signed);
    let signed = element(
        0x30,
        &keep
            .iter()
            .flat_map(|at| parts[*at].clone())
            .collect::<Vec<_>>(),
    );
    let signature = [&[0][..], &key.sign(&signed).unwrap()].concat();
    element(
        0x30,
        &[signed, algorithm, element(0x03, &signature)].concat(),
    )
}

#[test]
fn a_root_of_version_1_is_an_authority() {
    let ca = Anything::new("one");
    // Version and extensions go, the first and the last of eight.
    let old = signed_again(ca.0.der(), &[1, 2, 3, 4, 5, 6], ca.0.key());
    let (own, key) = ca.leaf_and_key(|_| {});
    let [root, own] = [&old[..], &own].map(|der| pem::encode("CERTIFICATE", der));
    let local = Identity::from_pem(
        root.as_bytes(),
        own.as_bytes(),
        key.serialize_pem().as_bytes(),
    )
    .unwrap();
    assert!(judged(&trust(&local), &[ca.leaf(|_| {})]).is_ok());
}

#[test]
fn a_list_counts_without_a_number_and_a_next_one_announced() {
    let ca = Anything::new("one");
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
    let signed = params.signed_by(&ca.0).unwrap();
    // Version, algorithm, issuer, this update, the next, what is revoked, extensions.
    for (keep, number) in [(&[0, 1, 2, 3, 5, 6][..], "0x07"), (&[1, 2, 3, 5], "none")] {
        let text = pem::encode("X509 CRL", &signed_again(signed.der(), keep, ca.0.key()));
        let local = ca.identity(|_| {}).with_crl_pem(text.as_bytes()).unwrap();
        assert_eq!(
            (local.lists()[0].next_update, &local.lists()[0].number[..]),
            (None, number)
        );
        refused(
            judged(&trust(&local), std::slice::from_ref(&revoked)),
            RejectionKind::Revoked,
            44,
            &[],
        );
    }
}

#[test]
fn the_current_certificate_of_a_renewed_intermediate_is_sent() {
    let (root, key) = (Anything::new("root"), KeyPair::generate().unwrap());
    let [old, new] = [2026, 3000].map(|year| {
        let key = KeyPair::try_from(key.serialize_der()).unwrap();
        Anything(
            CertifiedIssuer::signed_by(authority_named("below", until(year)), key, &root.0)
                .unwrap(),
        )
    });
    for file in [[&root, &old, &new], [&root, &new, &old]] {
        let sent = authorities::as_sent(vec![new.leaf(|_| {})], &file.map(|ca| ca.0.der().clone()));
        judged(&trusting(&[&root]), &sent).unwrap();
    }
}

#[test]
fn a_chain_below_a_former_root_of_the_same_name_is_unknown_and_verifies_nothing() {
    let former = edition(&KeyPair::generate().unwrap(), "root", |_| {});
    let signer = Signer::new(&former.identity(|_| {}));
    let chain = signer.chain();
    let signature = signer.sign(b"m").unwrap();

    for algorithm in [&PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ED25519] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let local = trusting(&[&edition(&key, "root", |_| {})]);

        assert!(local.is_of_unknown_root(&id("a"), &chain), "{algorithm:?}");
        assert!(!local.is_of_unknown_root(&id("b"), &chain));
        assert!(!local.has_issued(&id("a"), &chain));
        assert!(!local.verify_claim((&id("a"), None), &chain, b"m", &signature));
    }
}
