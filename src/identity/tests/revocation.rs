//! Tests of revocation lists: their effect, scope and precedence.

use bytes::Bytes;
use rcgen::{CrlIssuingDistributionPoint, CrlScope};

use super::*;

const REQUIRED: Policy = Policy {
    shared_certificate: false,
    crl_required: true,
};

#[test]
fn a_revoked_certificate_is_refused_in_every_role() {
    let authority = authority();
    let (a, b, c) = (
        authority.issue(&id("a")).unwrap(),
        authority.issue(&id("b")).unwrap(),
        authority.issue(&id("c")).unwrap(),
    );
    assert!(judged(&trust(&a), b.chain()).is_ok());
    authority.revoke(&b).unwrap();
    assert!(judged(&trust(&a), b.chain()).is_ok(), "a has no list");
    let a = a.with_crl_pem(&authority.crl_pem()).unwrap();
    refused(
        judged(&trust(&a), b.chain()),
        RejectionKind::Revoked,
        44,
        &["spiffe://edge/node/b", "revoked"],
    );
    refused(
        trust(&a).judge(b.chain(), Role::Signer, unix_time(clock::wall_now())),
        RejectionKind::Revoked,
        44,
        &[],
    );
    assert!(judged(&trust(&a), c.chain()).is_ok());
    let d = authority.issue(&id("d")).unwrap();
    refused(
        judged(&trust(&d), b.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    ); // its list came with it
}

#[test]
fn an_older_list_never_takes_the_place_of_a_newer_one() {
    let authority = authority();
    let (a, b) = (
        authority.issue(&id("a")).unwrap(),
        authority.issue(&id("b")).unwrap(),
    );
    let old = authority.crl_pem();
    authority.revoke(&b).unwrap();
    let new = authority.crl_pem();

    let error = a
        .clone()
        .with_crl_pem(&new)
        .unwrap()
        .with_crl_pem(&old)
        .unwrap_err()
        .to_string();
    assert!(error.contains("is older than"), "{error}");
    for both in [[&old[..], &new].concat(), [&new[..], &old].concat()] {
        let a = a.clone().with_crl_pem(&both).unwrap();
        assert_eq!(a.crls().len(), 1);
        refused(
            judged(&trust(&a), b.chain()),
            RejectionKind::Revoked,
            44,
            &[],
        );
    }
    let a_new = a
        .clone()
        .with_crl_pem(&old)
        .unwrap()
        .with_crl_pem(&new)
        .unwrap()
        .with_crl_pem(&new)
        .unwrap();
    refused(
        judged(&trust(&a_new), b.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    );

    let error = a
        .clone()
        .with_crl_pem(&old)
        .unwrap()
        .check_successor(&a_new)
        .unwrap_err()
        .to_string();
    assert!(error.contains("is older than"), "{error}");
    assert!(a_new.check_successor(&a).is_ok());
}

#[test]
fn an_authority_without_a_list_revokes_nothing_while_another_has_one() {
    let (old, new) = (authority(), authority());
    let ca = [old.ca_pem(), new.ca_pem()].concat();
    let mine = old.issue(&id("a")).unwrap();
    let (revoked, valid) = (
        old.issue(&id("bad")).unwrap(),
        new.issue(&id("good")).unwrap(),
    );
    old.revoke(&revoked).unwrap();
    let cert = pem::encode("CERTIFICATE", &mine.chain()[0]);
    let bundle =
        Identity::from_pem(&ca, cert.as_bytes(), pem::encode_key(mine.key()).as_bytes()).unwrap();
    let local = trust(&bundle.with_crl_pem(&old.crl_pem()).unwrap());
    refused(
        judged(&local, revoked.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    );
    assert!(judged(&local, valid.chain()).is_ok());
}

/// An authority under that one, with the serial number 5.
fn below(root: &Anything) -> Anything {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "below");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(vec![5].into());
    Anything(CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &root.0).unwrap())
}

#[test]
fn a_list_counts_whichever_authorities_the_ca_file_has() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let (own, key) = root.leaf_and_key(serial(1));
    let cert = pem::encode("CERTIFICATE", &own);
    for ca in [
        [root.0.pem(), intermediate.0.pem()],
        [intermediate.0.pem(), root.0.pem()],
    ] {
        let local = Identity::from_pem(
            ca.concat().as_bytes(),
            cert.as_bytes(),
            key.serialize_pem().as_bytes(),
        );
        let local = trust(
            &local
                .unwrap()
                .with_crl_pem(list(&intermediate, &[2]).as_bytes())
                .unwrap(),
        );
        let chain = |number| {
            [
                intermediate.leaf(serial(number)),
                intermediate.0.der().clone(),
            ]
        };
        refused(judged(&local, &chain(2)), RejectionKind::Revoked, 44, &[]);
        assert!(judged(&local, &chain(3)).is_ok());
    }
}

#[test]
fn nobody_is_let_in_by_an_authority_that_was_revoked() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let chain = [intermediate.leaf(serial(3)), intermediate.0.der().clone()];
    let local = root.identity(|_| {});
    assert!(judged(&trust(&local), &chain).is_ok());
    let local = local.with_crl_pem(list(&root, &[5]).as_bytes()).unwrap();
    refused(
        judged(&trust(&local), &chain),
        RejectionKind::Revoked,
        44,
        &[],
    );
    // Only the leaf's issuer is required to have a list.
    let strict = Policy {
        crl_required: true,
        ..Policy::default()
    };
    let strict = Trust::new(
        &root
            .identity(|_| {})
            .with_crl_pem(list(&root, &[9]).as_bytes())
            .unwrap(),
        strict,
    );
    assert!(judged(&strict.unwrap(), &chain).is_err());
}

#[test]
fn a_list_about_authorities_alone_stands_beside_that_about_nodes() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let via_intermediate = [intermediate.leaf(serial(3)), intermediate.0.der().clone()];
    let node_list = list(&root, &[2]);
    let authority_list = made(
        &root,
        9,
        &[5, 7],
        Some(point("http://ca.example/cas", Some(CrlScope::CaCertsOnly))),
    );
    for lists in [[&node_list, &authority_list], [&authority_list, &node_list]] {
        let local = root
            .identity(|_| {})
            .with_crl_pem(lists.map(|list| &list[..]).concat().as_bytes())
            .unwrap();
        assert_eq!(local.lists().len(), 2);
        refused(
            judged(&trust(&local), &[root.leaf(serial(2))]),
            RejectionKind::Revoked,
            44,
            &[],
        );
        refused(
            judged(&trust(&local), &via_intermediate),
            RejectionKind::Revoked,
            44,
            &[],
        );
        assert!(
            judged(&trust(&local), &[root.leaf(serial(7))]).is_ok(),
            "that number is an authority's"
        );
    }
    // A list that covers only authorities does not satisfy the requirement.
    let local = root
        .identity(|_| {})
        .with_crl_pem(authority_list.as_bytes())
        .unwrap();
    let strict = Trust::new(&local, REQUIRED).unwrap();
    refused(
        judged(&strict, &[root.leaf(serial(8))]),
        RejectionKind::NoList,
        48,
        &[],
    );
}

#[test]
fn a_list_counts_wherever_it_and_a_certificate_say_that_lists_are_published() {
    let ca = Anything::new("one");
    let leaf = |number, at: Option<&str>| {
        [ca.leaf(|leaf| {
            serial(number)(leaf);
            let at = at.map(|uri| rcgen::CrlDistributionPoint {
                uris: vec![uri.into()],
            });
            leaf.crl_distribution_points = at.into_iter().collect();
        })]
    };
    for list_point in [
        None,
        Some("https://ca.example/1.0/crl"),
        Some("ldap://dir.example/cn=edge"),
    ] {
        let list = made(&ca, 7, &[2], list_point.map(|uri| point(uri, None)));
        let local = ca.identity(|_| {}).with_crl_pem(list.as_bytes()).unwrap();
        for leaf_point in [
            None,
            Some("http://ca.example/1.0/crl"),
            Some("https://ca.example/1.0/crl"),
        ] {
            for policy in [Policy::default(), REQUIRED] {
                let local = Trust::new(&local, policy).unwrap();
                refused(
                    judged(&local, &leaf(2, leaf_point)),
                    RejectionKind::Revoked,
                    44,
                    &[],
                );
                assert!(
                    judged(&local, &leaf(3, leaf_point)).is_ok(),
                    "{list_point:?} {leaf_point:?} {policy:?}"
                );
            }
        }
    }
}

#[test]
fn each_of_several_lists_of_one_authority_counts_in_its_newest_edition() {
    let ca = Anything::new("one");
    let part =
        |name: &str, number, revoked: &[u8]| made(&ca, number, revoked, Some(point(name, None)));
    let lists = [
        part("http://ca/1", 5, &[1]),
        part("http://ca/2", 900, &[2]),
        made(&ca, 70, &[3], None),
    ];
    let local = ca
        .identity(|_| {})
        .with_crl_pem(lists.concat().as_bytes())
        .unwrap();
    let says = |local: &Identity| {
        (1..7)
            .map(|number| judged(&trust(local), &[ca.leaf(serial(number))]).is_ok())
            .collect::<Vec<_>>()
    };
    assert_eq!(says(&local), [false, false, false, true, true, true]);
    let newer = part("http://ca/1", 6, &[4]);
    let local = local.with_crl_pem(newer.as_bytes()).unwrap();
    assert_eq!(
        says(&local),
        [true, false, false, false, true, true],
        "the first part alone was replaced"
    );
    assert!(
        local.clone().with_crl_pem(lists[0].as_bytes()).is_err(),
        "it is older"
    );
    // A reload with one of them forgets none.
    let reloaded = ca
        .identity(|_| {})
        .with_crl_pem(newer.as_bytes())
        .unwrap()
        .with_lists_of(&local);
    assert_eq!(says(&reloaded), says(&local));
    // Each list is announced, and the newest also under the id that version 0.1 knows.
    let parts: Vec<_> = local.lists().iter().map(|list| list.part).collect();
    assert!(parts.iter().all(|part| trust(&local).trusts_issuer(*part)));
    assert_eq!(
        parts
            .iter()
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        3
    );
}

#[test]
fn a_list_that_is_not_a_whole_one_about_certificates_is_refused_with_its_reason() {
    let ca = Anything::new("one");
    let pem = made(
        &ca,
        7,
        &[],
        Some(point("http://x/", Some(CrlScope::UserCertsOnly))),
    );
    let der = pem::revocation_lists(pem.as_bytes(), "x")
        .unwrap()
        .remove(0)
        .to_vec();
    let scope = der
        .windows(3)
        .position(|part| part == [0x81, 0x01, 0xff])
        .unwrap();
    for (fields, says) in [
        ([0x84, 0x01, 0xff], "an indirect list"),
        ([0x85, 0x01, 0xff], "about no certificate of a node"),
        (
            [0x81, 0x01, 0x07],
            "its scope (issuingDistributionPoint) cannot be read",
        ),
        (
            [0x86, 0x01, 0xff],
            "its scope (issuingDistributionPoint) cannot be read",
        ),
    ] {
        let mut der = der.clone();
        der[scope..scope + 3].copy_from_slice(&fields);
        let error = ca
            .identity(|_| {})
            .with_crl_pem(pem::encode("X509 CRL", &der).as_bytes())
            .unwrap_err();
        assert!(error.to_string().contains(says), "{error}");
    }
}

#[test]
fn the_list_of_an_issuer_below_the_root_counts() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let below_der = intermediate.0.der().clone();
    let (leaf, key) = intermediate.leaf_and_key(serial(1));
    let cert: String = [&leaf, &below_der, root.0.der()]
        .map(|der| pem::encode("CERTIFICATE", der))
        .concat();
    let local = Identity::from_pem(
        root.0.pem().as_bytes(),
        cert.as_bytes(),
        key.serialize_pem().as_bytes(),
    )
    .unwrap();
    assert_eq!(
        local.chain(),
        [leaf, below_der.clone()],
        "the root is not sent"
    );
    local
        .check_usable(Policy::default(), clock::wall_now())
        .unwrap();
    let local = trust(
        &local
            .with_crl_pem(list(&intermediate, &[2]).as_bytes())
            .unwrap(),
    );
    let revoked = [intermediate.leaf(serial(2)), below_der.clone()];
    refused(judged(&local, &revoked), RejectionKind::Revoked, 44, &[]);
    assert!(judged(&local, &[intermediate.leaf(serial(3)), below_der]).is_ok());
    assert!(
        judged(&local, &[root.leaf(serial(2))]).is_ok(),
        "another issuer's number"
    );
}

#[test]
fn the_list_of_the_former_intermediate_stays_in_force_after_renewals_under_another() {
    let root = Anything::new("root");
    let under = |issuer: &Anything| {
        let (leaf, key) = issuer.leaf_and_key(serial(1));
        let cert = [&leaf, issuer.0.der()]
            .map(|der| pem::encode("CERTIFICATE", der))
            .concat();
        Identity::from_pem(
            root.0.pem().as_bytes(),
            cert.as_bytes(),
            key.serialize_pem().as_bytes(),
        )
        .unwrap()
    };
    let (former, next) = (below(&root), below(&root));
    let first = under(&former)
        .with_crl_pem(list(&former, &[2]).as_bytes())
        .unwrap();
    let renewed = under(&next).with_lists_of(&under(&next).with_lists_of(&first));
    assert_eq!(renewed.lists(), first.lists(), "it is still passed on");
    let revoked = [former.leaf(serial(2)), former.0.der().clone()];
    refused(
        judged(&trust(&renewed), &revoked),
        RejectionKind::Revoked,
        44,
        &[],
    );
    let newer = first
        .with_crl_pem(made(&former, 8, &[3], None).as_bytes())
        .unwrap()
        .lists()
        .remove(0);
    assert!(matches!(
        told(&renewed, &newer.der, &newer.age),
        ListOutcome::News(_)
    ));
}

fn serial(number: u8) -> impl FnOnce(&mut CertificateParams) {
    move |leaf| leaf.serial_number = Some(vec![number].into())
}

/// A revocation list with one entry.
pub(super) fn list(ca: &Anything, serial: &[u8]) -> String {
    made(ca, 7, serial, None)
}

fn made(
    ca: &Anything,
    number: u64,
    serials: &[u8],
    point: Option<CrlIssuingDistributionPoint>,
) -> String {
    let revoked = |serial: &u8| rcgen::RevokedCertParams {
        serial_number: rcgen::SerialNumber::from_slice(&[*serial]),
        revocation_time: rcgen::date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let params = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2026, 1, 1),
        next_update: rcgen::date_time_ymd(2027, 1, 1),
        crl_number: number.into(),
        issuing_distribution_point: point,
        revoked_certs: serials.iter().map(revoked).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    params.signed_by(&ca.0).unwrap().pem().unwrap()
}

fn point(uri: &str, scope: Option<CrlScope>) -> CrlIssuingDistributionPoint {
    let distribution_point = rcgen::CrlDistributionPoint {
        uris: vec![uri.into()],
    };
    CrlIssuingDistributionPoint {
        distribution_point,
        scope,
    }
}

#[test]
fn two_keys_of_one_authority_name_each_have_their_list() {
    let (old, new) = (Anything::new("one"), Anything::new("one"));
    let (own, key) = old.leaf_and_key(serial(9));
    let ca = [old.0.pem(), new.0.pem()].concat();
    let cert = pem::encode("CERTIFICATE", &own);
    let local = Identity::from_pem(
        ca.as_bytes(),
        cert.as_bytes(),
        key.serialize_pem().as_bytes(),
    )
    .unwrap();
    let lists = [list(&old, &[1]), list(&new, &[2])];
    for lists in [lists.concat(), lists.iter().rev().cloned().collect()] {
        let local = local.clone().with_crl_pem(lists.as_bytes()).unwrap();
        assert_eq!(local.crls().len(), 2);
        let local = trust(&local);
        for (ca, revoked, accepted) in [(&old, 1, 2), (&new, 2, 1)] {
            refused(
                judged(&local, &[ca.leaf(serial(revoked))]),
                RejectionKind::Revoked,
                44,
                &[],
            );
            assert!(judged(&local, &[ca.leaf(serial(accepted))]).is_ok());
        }
    }
}

#[test]
fn an_identity_may_follow_where_a_new_key_of_its_authority_has_begun_to_count_again() {
    let (old, new) = (Anything::new("one"), Anything::new("one"));
    let (own, key) = new.leaf_and_key(serial(9));
    let (ca, cert) = (
        [old.0.pem(), new.0.pem()].concat(),
        pem::encode("CERTIFICATE", &own),
    );
    let local = Identity::from_pem(
        ca.as_bytes(),
        cert.as_bytes(),
        key.serialize_pem().as_bytes(),
    )
    .unwrap();
    let lists = [numbered(&old, 500), numbered(&new, 1)].concat();
    let local = local.with_crl_pem(lists.as_bytes()).unwrap();
    local.check_successor(&local).unwrap();
}

#[test]
fn a_list_of_an_authority_that_is_not_known_here_counts_for_nobody_and_is_named() {
    let key = KeyPair::generate().unwrap();
    let twin = KeyPair::try_from(key.serialize_der()).unwrap();
    // A name is what certificates and lists have in common: the same key is not enough.
    let (ca, renamed) = (
        Anything::with_key("one", key),
        Anything::with_key("two", twin),
    );
    let renewed = Anything::new("one");
    for (other, name) in [(&renamed, "CN=two"), (&renewed, "CN=one")] {
        let local = ca
            .identity(|_| {})
            .with_crl_pem(list(other, &[1]).as_bytes())
            .unwrap();
        assert!(judged(&trust(&local), &[ca.leaf(serial(1))]).is_ok());
        assert_eq!((local.lists().len(), local.warnings().len()), (0, 1));
        assert!(local.warnings()[0].contains(&format!("list of {name:?} has an unknown issuer")));
    }
}

#[test]
fn the_list_of_an_authority_below_the_root_counts_once_a_peer_shows_that_authority() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let local = root
        .identity(|_| {})
        .with_crl_pem(list(&intermediate, &[2]).as_bytes())
        .unwrap();
    assert_eq!((local.lists().len(), local.warnings().len()), (0, 1));
    for policy in [Policy::default(), REQUIRED] {
        let local = Trust::new(&local, policy).unwrap();
        let chain = |number| {
            [
                intermediate.leaf(serial(number)),
                intermediate.0.der().clone(),
            ]
        };
        refused(judged(&local, &chain(2)), RejectionKind::Revoked, 44, &[]);
        assert!(judged(&local, &chain(3)).is_ok());
    }
}

#[test]
fn a_list_that_cannot_be_used_is_refused_at_loading() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let valid = pem::revocation_lists(&authority.crl_pem(), "x")
        .unwrap()
        .remove(0)
        .to_vec();
    let load = |der: &[u8]| {
        a.clone()
            .with_crl_pem(pem::encode("X509 CRL", der).as_bytes())
    };
    for offset in 0..valid.len() {
        assert!(load(&valid[..offset]).is_err(), "cut at {offset}");
        let mut changed = valid.clone();
        changed[offset] ^= 0x04;
        // Where the name of its issuer or of the key was changed it seems to be of another
        // authority.
        if let Ok(identity) = load(&changed) {
            assert_eq!(
                (identity.lists().len(), identity.warnings().len()),
                (0, 1),
                "changed at {offset}"
            );
        }
    }
    // The last digit of the first UTCTime. With its lowest bit changed, it is a valid time on any
    // day.
    let second = valid
        .windows(2)
        .position(|head| head == [0x17, 13])
        .unwrap()
        + 13;
    let changed = [&valid[..second], &[valid[second] ^ 1], &valid[second + 1..]].concat();
    let error = load(&changed).unwrap_err().to_string();
    assert!(
        error.contains("it was changed since its authority signed it"),
        "{error}"
    );
    assert!(load(&valid).is_ok());
    let error = a
        .clone()
        .with_crl_pem(&vec![b' '; (16 << 20) + 1])
        .unwrap_err()
        .to_string();
    assert!(error.contains("more than 16777216 bytes"), "{error}");
}

#[test]
fn a_list_with_empty_reasons_is_refused_without_panic() {
    // onlySomeReasons [3] as an empty BIT STRING has made parsers panic.
    let ca = Anything::new("one");
    let pem = made(
        &ca,
        7,
        &[],
        Some(point("http://x/", Some(CrlScope::UserCertsOnly))),
    );
    let der = pem::revocation_lists(pem.as_bytes(), "x")
        .unwrap()
        .remove(0)
        .to_vec();
    let scope = der
        .windows(3)
        .position(|part| part == [0x81, 0x01, 0xff])
        .unwrap();
    for reasons in [[0x83, 0x01, 0x00], [0x83, 0x01, 0xff], [0xa3, 0x01, 0x00]] {
        let mut der = der.clone();
        der[scope..scope + 3].copy_from_slice(&reasons);
        assert!(
            ca.identity(|_| {})
                .with_crl_pem(pem::encode("X509 CRL", &der).as_bytes())
                .is_err()
        );
    }
}

#[test]
fn where_a_list_is_required_an_authority_without_one_is_not_trusted() {
    let (first, second) = (authority(), authority());
    let ca = [first.ca_pem(), second.ca_pem()].concat();
    let own = first.issue(&id("a")).unwrap();
    let cert = pem::encode("CERTIFICATE", &own.chain()[0]);
    let local =
        Identity::from_pem(&ca, cert.as_bytes(), pem::encode_key(own.key()).as_bytes()).unwrap();
    let error = local
        .check_usable(REQUIRED, clock::wall_now())
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("tls.crl-required is on, and there is none"),
        "{error}"
    );
    let without_lists = Trust::new(&local, REQUIRED).unwrap();
    let peer = first.issue(&id("b")).unwrap();
    refused(
        judged(&without_lists, peer.chain()),
        RejectionKind::NoList,
        48,
        &["has no revocation list here"],
    );
    let local = local.with_crl_pem(&first.crl_pem()).unwrap();
    local.check_usable(REQUIRED, clock::wall_now()).unwrap();
    let local_trust = Trust::new(&local, REQUIRED).unwrap();
    assert!(judged(&local_trust, peer.chain()).is_ok());
    let other_peer = second.issue(&id("c")).unwrap();
    refused(
        judged(&local_trust, other_peer.chain()),
        RejectionKind::NoList,
        48,
        &[],
    );
    let both = local.with_crl_pem(&second.crl_pem()).unwrap();
    assert!(judged(&Trust::new(&both, REQUIRED).unwrap(), other_peer.chain()).is_ok());
}

/// Reads what a peer sent.
fn told(identity: &Identity, der: &[u8], promised: &[u8]) -> ListOutcome {
    identity.with_list_of_peer(der, promised)
}

#[test]
fn a_list_of_a_peer_is_taken_only_if_it_is_newer_and_good() {
    let authority = authority();
    let (a, b) = (
        authority.issue(&id("a")).unwrap(),
        authority.issue(&id("b")).unwrap(),
    );
    let first = pem::revocation_lists(&authority.crl_pem(), "x")
        .unwrap()
        .remove(0);
    authority.revoke(&b).unwrap();
    let second = pem::revocation_lists(&authority.crl_pem(), "x")
        .unwrap()
        .remove(0);
    let ListOutcome::News(with_first) = told(&a, &first, &[]) else {
        panic!("a had none")
    };
    let ListOutcome::News(with_second) = told(&with_first, &second, &[]) else {
        panic!("it is newer")
    };
    refused(
        judged(&trust(&with_second), b.chain()),
        RejectionKind::Revoked,
        44,
        &[],
    );
    assert!(matches!(
        told(&with_second, &first, &[]),
        ListOutcome::Known
    ));
    assert!(matches!(
        told(&with_second, &second, &[]),
        ListOutcome::Known
    ));
    let age = with_second.lists()[0].age.clone();
    assert!(matches!(
        told(&with_first, &second, &age),
        ListOutcome::News(_)
    ));
    assert!(
        matches!(told(&a, &first, &age), ListOutcome::Bad(_)),
        "a newer one was promised"
    );
    let foreign =
        pem::revocation_lists(&Authority::generate("edge").unwrap().crl_pem(), "x").unwrap();
    assert!(matches!(told(&a, &foreign[0], &[]), ListOutcome::Bad(_)));
    for offset in 0..second.len() {
        let mut changed = second.to_vec();
        changed[offset] ^= 0x04;
        assert!(
            matches!(told(&with_first, &changed, &[]), ListOutcome::Bad(_)),
            "changed at {offset}"
        );
        assert!(
            matches!(
                told(&with_first, &second[..offset], &[]),
                ListOutcome::Bad(_)
            ),
            "cut at {offset}"
        );
    }
    proptest!(|(bytes: Vec<u8>)| prop_assert!(matches!(told(&a, &bytes, &[]), ListOutcome::Bad(_))));
}

#[test]
fn ages_are_ordered_as_numbers_and_all_nodes_name_an_authority_alike() {
    let ca = Anything::new("one");
    let (local, remote) = (ca.identity(|_| {}), ca.identity(|_| {}));
    let mut previous = Bytes::new();
    for number in [0, 1, 9, 255, 256, 65_535, 1 << 40, u64::MAX] {
        let list = numbered(&ca, number);
        let local = local
            .clone()
            .with_crl_pem(list.as_bytes())
            .unwrap()
            .lists()
            .remove(0);
        let remote = remote
            .clone()
            .with_crl_pem(list.as_bytes())
            .unwrap()
            .lists()
            .remove(0);
        assert_eq!((local.issuer, &local.age), (remote.issuer, &remote.age));
        assert!(
            local.age > previous,
            "{number}: {:?} after {previous:?}",
            local.age
        );
        previous = local.age;
    }
    let other = Anything::new("one").identity(|_| {});
    assert!(
        !trust(&other).trusts_issuer(here_issuer(&ca)),
        "another key is another authority"
    );
    assert!(trust(&remote).trusts_issuer(here_issuer(&ca)));
}

fn here_issuer(ca: &Anything) -> u64 {
    ca.identity(|_| {})
        .with_crl_pem(list(ca, &[1]).as_bytes())
        .unwrap()
        .lists()[0]
        .issuer
}

fn numbered(ca: &Anything, number: u64) -> String {
    made(ca, number, &[], None)
}
