//! Tests of signed claims and malformed input.

use proptest::sample::Index;

use super::*;

#[test]
fn a_claim_is_accepted_only_from_the_node_that_signed_it() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("b")).unwrap();
    let local = trust(&b);
    let signer = Signer::new(&a);
    let message = b"I am here";
    let chain = signer.chain();
    let signature = signer.sign(message).unwrap();
    let accepts =
        |chain: &[u8], signature: &[u8]| accepts_claim(&local, "a", chain, message, signature);

    let ecdsa_p256_sha256 = [0x04, 0x03];
    assert_eq!(signature[..2], ecdsa_p256_sha256);
    assert!(accepts(&chain, &signature));

    // Another node, message or chain.
    assert!(!accepts_claim(&local, "b", &chain, message, &signature));
    let altered = b"I am gone";
    assert!(!accepts_claim(&local, "a", &chain, altered, &signature));
    assert!(!accepts(&Signer::new(&b).chain(), &signature));

    for len in 0..chain.len() {
        assert!(!accepts(&chain[..len], &signature));
    }
    for len in 0..signature.len() {
        assert!(!accepts(&chain, &signature[..len]));
    }

    let ed25519 = [0x08, 0x07];
    let other_scheme = [&ed25519, &signature[2..]].concat();
    assert!(!accepts(&chain, &other_scheme));

    let foreign = foreign_trust();
    assert!(!accepts_claim(&foreign, "a", &chain, message, &signature));

    // Surplus certificates are ignored, but count towards the length.
    assert!(accepts(&with_surplus(&chain, 10), &signature));
    let too_long = u16::try_from(CHAIN_LEN_MAX).unwrap();
    assert!(!accepts(&with_surplus(&chain, too_long), &signature));
    assert!(!accepts(&vec![0; 20_000], &signature));
}

/// The `Trust` of a node of another authority, in a cluster of the same name.
fn foreign_trust() -> Trust {
    trust(&authority().issue(&id("b")).unwrap())
}

/// Appends an entry of `length` zeros to an encoded chain.
fn with_surplus(chain: &[u8], length: u16) -> Vec<u8> {
    let zeros = vec![0; usize::from(length)];
    [chain, &length.to_be_bytes(), &zeros].concat()
}

#[test]
#[cfg(feature = "aws-lc-rs")] // ring makes no RSA keys
fn a_claim_is_accepted_only_with_a_signature_scheme_of_tls_1_3() {
    use rustls::SignatureScheme;

    let ca = TestCa::new("one");
    let key = KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, rcgen::RsaKeySize::_2048).unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![uri("spiffe://edge/node/a")];
    params.extended_key_usages = vec![Eku::ServerAuth, Eku::ClientAuth];
    let leaf = params.signed_by(&key, &ca.issuer).unwrap();
    let identity = load_identity(&ca.pem(), &[leaf.der().clone()], &key);
    let signer = Signer::new(&identity);
    let chain = signer.chain();
    let local = ca.trust();

    let signature = signer.sign(b"m").unwrap();
    assert!(accepts_claim(&local, "a", &chain, b"m", &signature));

    let legacy_scheme = SignatureScheme::RSA_PKCS1_SHA256;
    let legacy_signer = identity
        .signing_key()
        .choose_scheme(&[legacy_scheme])
        .unwrap();
    let signature = legacy_signer.sign(b"m").unwrap();
    let scheme_bytes = u16::from(legacy_scheme).to_be_bytes();
    let signature = [&scheme_bytes[..], &signature].concat();
    assert!(!accepts_claim(&local, "a", &chain, b"m", &signature));
}

#[test]
fn a_claim_outlives_its_certificate_but_not_its_revocation() {
    let authority = authority();
    let now = clock::wall_now();
    let local = authority.issue(&id("b")).unwrap();

    for (from, to) in [(now - 2 * DAY, now - DAY), (now + DAY, now + 2 * DAY)] {
        let other = issue_between(&authority, "a", from, to);
        let signer = Signer::new(&other);
        let chain = signer.chain();
        let signature = signer.sign(b"m").unwrap();
        let accepts = |verifier| accepts_claim(&trust(verifier), "a", &chain, b"m", &signature);
        assert!(accepts(&local));

        authority.revoke(&other).unwrap();
        let with_list = local.clone().with_crl_pem(&authority.crl_pem()).unwrap();
        assert!(!accepts(&with_list));
    }
}

#[test]
fn a_shared_certificate_signs_for_any_node_only_where_that_is_enabled() {
    let authority = authority();
    let node = authority.issue(&id("b")).unwrap();
    let signer = Signer::new(&authority.issue_shared().unwrap());
    let signature = signer.sign(b"m").unwrap();
    let chain = signer.chain();

    assert!(!accepts_claim(&trust(&node), "x", &chain, b"m", &signature));

    let permissive = Trust::new(&node, SHARED_POLICY).unwrap();
    assert!(accepts_claim(&permissive, "x", &chain, b"m", &signature));
    assert!(accepts_claim(&permissive, "y", &chain, b"m", &signature));
}

#[test]
fn a_claim_outside_the_pinned_zone_is_refused() {
    let authority = authority();
    let local = trust(&authority.issue(&id("b")).unwrap());
    authority.pin_zone(&id("a"), Some("fra")).unwrap();
    let signer = Signer::new(&authority.issue(&id("a")).unwrap());
    let signature = signer.sign(b"m").unwrap();

    for (zone, is_accepted) in [(Some("fra"), true), (Some("ams"), false), (None, false)] {
        let actual = local.verify_claim((&id("a"), zone), &signer.chain(), b"m", &signature);
        assert_eq!(actual, is_accepted, "{zone:?}");
    }
}

#[test]
fn a_claim_of_another_cluster_is_refused() {
    let ca = TestCa::new("one");
    let other = ca.identity(|leaf| leaf.subject_alt_names = vec![uri("spiffe://core/node/a")]);
    let signer = Signer::new(&other);
    let chain = signer.chain();
    let signature = signer.sign(b"m").unwrap();

    assert!(!accepts_claim(&ca.trust(), "a", &chain, b"m", &signature));
}

/// Up to three bytes to overwrite, each with its position.
fn edits() -> impl Strategy<Value = Vec<(Index, u8)>> {
    proptest::collection::vec((any::<Index>(), any::<u8>()), 0..4)
}

fn apply_edits(bytes: &[u8], edits: &[(Index, u8)]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for (position, byte) in edits {
        let index = position.index(bytes.len());
        bytes[index] = *byte;
    }
    bytes
}

#[test]
fn no_bytes_make_parsing_or_validation_panic() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("b")).unwrap();
    authority.revoke(&b).unwrap();
    let local = trust(&b.with_crl_pem(&authority.crl_pem()).unwrap());
    let signer = Signer::new(&a);
    let chain = signer.chain();
    let signature = signer.sign(b"m").unwrap();
    let leaf = a.chain()[0].to_vec();
    let now = unix_time(clock::wall_now());
    let accepts =
        |chain: &[u8], signature: &[u8]| accepts_claim(&local, "a", chain, b"m", signature);

    let config = ProptestConfig::with_cases(512);
    proptest!(config, |(cert_edits in edits(), signature_edits in edits(), junk: Vec<u8>)| {
        let edited_leaf = apply_edits(&leaf, &cert_edits);
        let is_unchanged = edited_leaf == leaf;
        let certificate = CertificateDer::from(edited_leaf);
        let _ = SpiffeName::from_certificate(&certificate);
        let _ = x509::parse_certificate(&certificate);

        let result = local.authenticate(std::slice::from_ref(&certificate), Role::Dialler, now);
        prop_assert_eq!(result.is_ok(), is_unchanged);
        if let Err(rejection) = result {
            prop_assert!(!rejection.reason.contains(char::is_control));
            prop_assert!(rejection.reason.len() < 2_000);
        }

        let edited_chain = apply_edits(&chain, &cert_edits);
        let edited_signature = apply_edits(&signature, &signature_edits);
        let is_unchanged = edited_chain == chain[..] && edited_signature == signature[..];
        prop_assert_eq!(accepts(&edited_chain, &edited_signature), is_unchanged);

        prop_assert!(!accepts(&junk, &signature));
        prop_assert!(!accepts(&chain, &junk));
        let _ = SpiffeName::from_certificate(&CertificateDer::from(junk.clone()));
        let _ = x509::parse_crl(&junk);
        let _ = Identity::from_pem(&junk, &junk, &junk);
    });
}

#[test]
#[cfg(feature = "aws-lc-rs")]
fn the_post_quantum_key_exchange_group_is_offered_first() {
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
    let foreign = foreign_trust();

    for (from, to) in [
        (now - 2 * DAY, now - DAY),
        (now - DAY, now + DAY),
        (now + DAY, now + 2 * DAY),
    ] {
        let writer = issue_between(&authority, "a", from, to);
        let chain = Signer::new(&writer).chain();

        authority.revoke(&writer).unwrap();
        let with_list = local.clone().with_crl_pem(&authority.crl_pem()).unwrap();

        for trust in [
            trust(&local),
            trust(&with_list),
            Trust::new(&local, CRL_REQUIRED_POLICY).unwrap(),
        ] {
            assert!(trust.has_issued(&id("a"), &chain));
            assert!(!trust.has_issued(&id("b"), &chain));
            assert!(!trust.has_issued(&id("a"), &chain[..chain.len() - 1]));
        }
        assert!(!foreign.has_issued(&id("a"), &chain));
    }

    let shared = Signer::new(&authority.issue_shared().unwrap()).chain();
    let permissive = Trust::new(&local, SHARED_POLICY).unwrap();
    assert!(
        !permissive.has_issued(&id("a"), &shared),
        "a shared certificate names no node"
    );
}

#[test]
fn a_signature_verifies_only_with_the_key_of_its_chain() {
    let authority = authority();
    let [a, b] = ["a", "b"].map(|name| Signer::new(&authority.issue(&id(name)).unwrap()));
    let signature = a.sign(b"m").unwrap();

    assert!(is_signed_by_chain(&a.chain(), b"m", &signature));
    assert!(!is_signed_by_chain(&a.chain(), b"n", &signature));
    assert!(!is_signed_by_chain(&b.chain(), b"m", &signature));
    assert!(!is_signed_by_chain(b"", b"m", &signature));
    assert!(!is_signed_by_chain(&a.chain(), b"m", &[]));
}

#[test]
fn the_digest_is_sha_256() {
    // FIPS 180-2, appendix B.1.
    let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(x509::hex(&digest(b"abc")), expected);
}
