//! Tests of signed claims and malformed input.

use super::*;

#[test]
fn a_claim_is_accepted_only_from_the_node_that_signed_it() {
    let authority = authority();
    let (a, b) = (
        authority.issue(&id("a")).unwrap(),
        authority.issue(&id("b")).unwrap(),
    );
    let local = trust(&b);
    let signer = Signer::new(&a);
    let (chain, signature) = (signer.chain(), signer.sign(b"I am here").unwrap());
    assert_eq!(signature[..2], [0x04, 0x03]); // ecdsa_secp256r1_sha256
    assert!(local.verify_claim((&id("a"), None), &chain, b"I am here", &signature));
    assert!(!local.verify_claim((&id("b"), None), &chain, b"I am here", &signature));
    assert!(!local.verify_claim((&id("a"), None), &chain, b"I am gone", &signature));
    assert!(!local.verify_claim(
        (&id("a"), None),
        &Signer::new(&b).chain(),
        b"I am here",
        &signature
    ));
    for cut in 0..chain.len() {
        assert!(!local.verify_claim((&id("a"), None), &chain[..cut], b"I am here", &signature));
    }
    for cut in 0..signature.len() {
        assert!(!local.verify_claim((&id("a"), None), &chain, b"I am here", &signature[..cut]));
    }
    let other_scheme = [&[0x08, 0x07], &signature[2..]].concat();
    assert!(!local.verify_claim((&id("a"), None), &chain, b"I am here", &other_scheme));
    let stranger = trust(
        &Authority::generate("edge")
            .unwrap()
            .issue(&id("b"))
            .unwrap(),
    );
    assert!(!stranger.verify_claim((&id("a"), None), &chain, b"I am here", &signature));
    // Surplus certificates are ignored, but count towards the length.
    let longer = |length: u16| {
        let zeros = vec![0; usize::from(length)];
        [&chain[..], &length.to_be_bytes(), &zeros].concat()
    };
    assert!(local.verify_claim((&id("a"), None), &longer(10), b"I am here", &signature));
    assert!(!local.verify_claim(
        (&id("a"), None),
        &longer(16 * 1024),
        b"I am here",
        &signature
    ));
    assert!(!local.verify_claim((&id("a"), None), &vec![0; 20_000], b"I am here", &signature));
}

#[test]
#[cfg(feature = "aws-lc-rs")] // ring makes no RSA keys
fn a_claim_is_signed_as_tls_1_3_signs() {
    use rustls::SignatureScheme;

    let ca = Anything::new("one");
    let key = KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, rcgen::RsaKeySize::_2048).unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![uri("spiffe://edge/node/a")];
    params.extended_key_usages = vec![Eku::ServerAuth, Eku::ClientAuth];
    let leaf = params.signed_by(&key, &ca.0).unwrap();
    let (cert, key) = (leaf.pem(), key.serialize_pem());
    let identity =
        Identity::from_pem(ca.0.pem().as_bytes(), cert.as_bytes(), key.as_bytes()).unwrap();
    let signer = Signer::new(&identity);
    let local = ca.trust();
    assert!(local.verify_claim(
        (&id("a"), None),
        &signer.chain(),
        b"m",
        &signer.sign(b"m").unwrap()
    ));

    let old = SignatureScheme::RSA_PKCS1_SHA256;
    let signature = identity
        .signing()
        .choose_scheme(&[old])
        .unwrap()
        .sign(b"m")
        .unwrap();
    let signature = [&u16::from(old).to_be_bytes()[..], &signature].concat();
    assert!(!local.verify_claim((&id("a"), None), &signer.chain(), b"m", &signature));
}

#[test]
fn a_claim_outlives_its_certificate_but_not_its_revocation() {
    let authority = authority();
    let now = clock::wall_now();
    let local = authority.issue(&id("b")).unwrap();
    for (from, to) in [(now - 2 * DAY, now - DAY), (now + DAY, now + 2 * DAY)] {
        let other = authority
            .issue_for(&id("a"), Validity::between(from, to))
            .unwrap();
        let signer = Signer::new(&other);
        let signature = signer.sign(b"m").unwrap();
        assert!(trust(&local).verify_claim((&id("a"), None), &signer.chain(), b"m", &signature));
        authority.revoke(&other).unwrap();
        let warned = local.clone().with_crl_pem(&authority.crl_pem()).unwrap();
        assert!(!trust(&warned).verify_claim((&id("a"), None), &signer.chain(), b"m", &signature));
    }
}

#[test]
fn a_shared_certificate_speaks_for_any_node_only_where_that_is_on() {
    let authority = authority();
    let node = authority.issue(&id("b")).unwrap();
    let signer = Signer::new(&authority.issue_shared().unwrap());
    let signature = signer.sign(b"m").unwrap();
    assert!(!trust(&node).verify_claim((&id("x"), None), &signer.chain(), b"m", &signature));
    let permissive = Trust::new(&node, SHARED).unwrap();
    assert!(permissive.verify_claim((&id("x"), None), &signer.chain(), b"m", &signature));
    assert!(permissive.verify_claim((&id("y"), None), &signer.chain(), b"m", &signature));
}

#[test]
fn a_claim_of_another_zone_than_the_certificate_pins_is_refused() {
    let authority = authority();
    let local = trust(&authority.issue(&id("b")).unwrap());
    authority.pin_zone(&id("a"), Some("fra")).unwrap();
    let signer = Signer::new(&authority.issue(&id("a")).unwrap());
    let signature = signer.sign(b"m").unwrap();
    for (zone, is_accepted) in [(Some("fra"), true), (Some("ams"), false), (None, false)] {
        assert_eq!(
            local.verify_claim((&id("a"), zone), &signer.chain(), b"m", &signature),
            is_accepted,
            "{zone:?}"
        );
    }
}

#[test]
fn a_claim_of_another_cluster_is_refused() {
    let ca = Anything::new("one");
    let other = ca.identity(|leaf| leaf.subject_alt_names = vec![uri("spiffe://core/node/a")]);
    let signer = Signer::new(&other);
    assert!(!ca.trust().verify_claim(
        (&id("a"), None),
        &signer.chain(),
        b"m",
        &signer.sign(b"m").unwrap()
    ));
}

#[test]
fn no_bytes_make_a_parser_or_a_judge_panic() {
    let authority = authority();
    let (a, b) = (
        authority.issue(&id("a")).unwrap(),
        authority.issue(&id("b")).unwrap(),
    );
    authority.revoke(&b).unwrap();
    let local = trust(&b.with_crl_pem(&authority.crl_pem()).unwrap());
    let signer = Signer::new(&a);
    let (chain, signature) = (signer.chain(), signer.sign(b"m").unwrap());
    let leaf = a.chain()[0].to_vec();
    let now = unix_time(clock::wall_now());
    let edits = || proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4);
    let edited = |bytes: &[u8], edits: &[(prop::sample::Index, u8)]| {
        let mut bytes = bytes.to_vec();
        for (at, byte) in edits {
            let at = at.index(bytes.len());
            bytes[at] = *byte;
        }
        bytes
    };
    proptest!(ProptestConfig::with_cases(512), |(e in edits(), f in edits(), junk: Vec<u8>)| {
        let changed = edited(&leaf, &e);
        let untouched = changed == leaf;
        let certificate = CertificateDer::from(changed);
        let _ = SpiffeName::from_certificate(&certificate);
        let _ = x509::facts(&certificate);
        let verdict = local.judge(std::slice::from_ref(&certificate), Role::Dialler, now);
        prop_assert_eq!(verdict.is_ok(), untouched);
        if let Err(rejection) = verdict {
            prop_assert!(!rejection.reason.contains(char::is_control) && rejection.reason.len() < 2_000);
        }
        let (c, s) = (edited(&chain, &e), edited(&signature, &f));
        let same = c == chain[..] && s == signature[..];
        prop_assert_eq!(local.verify_claim((&id("a"), None), &c, b"m", &s), same);
        prop_assert!(!local.verify_claim((&id("a"), None), &junk, b"m", &signature));
        prop_assert!(!local.verify_claim((&id("a"), None), &chain, b"m", &junk));
        let _ = SpiffeName::from_certificate(&CertificateDer::from(junk.clone()));
        let _ = x509::list_facts(&junk);
        let _ = Identity::from_pem(&junk, &junk, &junk);
    });
}

#[test]
#[cfg(feature = "aws-lc-rs")]
fn the_first_group_offered_is_the_post_quantum_one() {
    assert_eq!(
        provider().kx_groups[0].name(),
        rustls::NamedGroup::X25519MLKEM768
    );
}

#[test]
fn a_record_outlives_its_writers_certificate_and_its_revocation() {
    let authority = authority();
    let now = clock::wall_now();
    let local = authority.issue(&id("b")).unwrap();
    let foreign = trust(
        &Authority::generate("edge")
            .unwrap()
            .issue(&id("b"))
            .unwrap(),
    );
    let strict = Policy {
        crl_required: true,
        ..Policy::default()
    };
    for (from, to) in [
        (now - 2 * DAY, now - DAY),
        (now - DAY, now + DAY),
        (now + DAY, now + 2 * DAY),
    ] {
        let writer = authority
            .issue_for(&id("a"), Validity::between(from, to))
            .unwrap();
        let chain = Signer::new(&writer).chain();
        authority.revoke(&writer).unwrap();
        let with_list = local.clone().with_crl_pem(&authority.crl_pem()).unwrap();
        for trust in [
            trust(&local),
            trust(&with_list),
            Trust::new(&local, strict).unwrap(),
        ] {
            assert!(trust.has_issued(&id("a"), &chain));
            assert!(!trust.has_issued(&id("b"), &chain));
            assert!(!trust.has_issued(&id("a"), &chain[..chain.len() - 1]));
        }
        assert!(!foreign.has_issued(&id("a"), &chain));
    }
    let shared = Signer::new(&authority.issue_shared().unwrap()).chain();
    assert!(
        !Trust::new(&local, SHARED)
            .unwrap()
            .has_issued(&id("a"), &shared),
        "it names nobody"
    );
}

#[test]
fn a_signature_is_by_the_key_of_its_chain() {
    let authority = authority();
    let [a, b] = ["a", "b"].map(|name| Signer::new(&authority.issue(&id(name)).unwrap()));
    let signature = a.sign(b"m").unwrap();
    assert!(is_by(&a.chain(), b"m", &signature));
    assert!(!is_by(&a.chain(), b"n", &signature) && !is_by(&b.chain(), b"m", &signature));
    assert!(!is_by(b"", b"m", &signature) && !is_by(&a.chain(), b"m", &[]));
}

#[test]
fn the_digest_is_sha_256() {
    // FIPS 180-2, appendix B.1.
    let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(x509::hex(&digest(b"abc")), expected);
}
