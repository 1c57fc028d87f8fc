//! Tests of revocation lists: their effect, scope and precedence.

use std::collections::BTreeSet;

use bytes::Bytes;
use rcgen::{CrlIssuingDistributionPoint, CrlScope};

use super::*;

/// A copy of `identity` with the revocation lists in `text` added.
fn with_lists(identity: &Identity, text: impl AsRef<[u8]>) -> Identity {
    identity.clone().with_crl_pem(text.as_ref()).unwrap()
}

#[test]
fn a_revoked_certificate_is_refused_in_every_role() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("b")).unwrap();
    let c = authority.issue(&id("c")).unwrap();
    assert!(judged(&trust(&a), b.chain()).is_ok());

    authority.revoke(&b).unwrap();
    assert!(judged(&trust(&a), b.chain()).is_ok(), "a has no list");

    let a = a.with_crl_pem(&authority.crl_pem()).unwrap();
    refused(
        judged(&trust(&a), b.chain()),
        RejectionKind::Revoked,
        CERTIFICATE_REVOKED,
        &["spiffe://edge/node/b", "revoked"],
    );
    refused(
        trust(&a).judge(b.chain(), Role::Signer, unix_time(clock::wall_now())),
        RejectionKind::Revoked,
        CERTIFICATE_REVOKED,
        &[],
    );
    assert!(judged(&trust(&a), c.chain()).is_ok());

    let d = authority.issue(&id("d")).unwrap();
    // A new identity includes the current list.
    assert_revoked(&trust(&d), b.chain());
}

#[test]
fn an_older_list_never_takes_the_place_of_a_newer_one() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("b")).unwrap();
    let old = authority.crl_pem();
    authority.revoke(&b).unwrap();
    let new = authority.crl_pem();

    let error = error_text(with_lists(&a, &new).with_crl_pem(&old));
    assert!(error.contains("is older than"), "{error}");

    for both in [[&old[..], &new].concat(), [&new[..], &old].concat()] {
        let a = a.clone().with_crl_pem(&both).unwrap();
        assert_eq!(a.crls().len(), 1);
        assert_revoked(&trust(&a), b.chain());
    }

    let mut a_new = a.clone();
    for list in [&old, &new, &new] {
        a_new = with_lists(&a_new, list);
    }
    assert_revoked(&trust(&a_new), b.chain());

    let error = error_text(with_lists(&a, &old).check_successor(&a_new));
    assert!(error.contains("is older than"), "{error}");
    assert!(a_new.check_successor(&a).is_ok());
}

#[test]
fn an_authority_without_a_list_revokes_nothing_while_another_has_one() {
    let old = authority();
    let new = authority();
    let ca = [old.ca_pem(), new.ca_pem()].concat();
    let node = old.issue(&id("a")).unwrap();
    let revoked = old.issue(&id("bad")).unwrap();
    let valid = new.issue(&id("good")).unwrap();
    old.revoke(&revoked).unwrap();

    let bundle = with_ca_file(&node, &ca);
    let local = trust(&bundle.with_crl_pem(&old.crl_pem()).unwrap());

    assert_revoked(&local, revoked.chain());
    assert!(judged(&local, valid.chain()).is_ok());
}

/// An intermediate authority below `root`, with the serial number 5.
fn below(root: &Anything) -> Anything {
    let mut params = ca_params("below");
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(vec![5].into());
    root.certify(params, new_key())
}

#[test]
fn a_list_counts_whichever_authorities_the_ca_file_has() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let (leaf, key) = root.leaf_and_key(serial(1));
    let chain = [leaf];

    for ca in [
        [root.pem(), intermediate.pem()],
        [intermediate.pem(), root.pem()],
    ] {
        let node = load_identity(&ca.concat(), &chain, &key);
        let local = trust(&with_lists(&node, list(&intermediate, &[2])));

        assert_revoked(&local, &intermediate.chain(serial(2)));
        assert!(judged(&local, &intermediate.chain(serial(3))).is_ok());
    }
}

#[test]
fn nobody_is_let_in_by_an_authority_that_was_revoked() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let chain = intermediate.chain(serial(3));
    let local = root.identity(|_| {});
    assert!(judged(&trust(&local), &chain).is_ok());

    let local = local.with_crl_pem(list(&root, &[5]).as_bytes()).unwrap();
    assert_revoked(&trust(&local), &chain);

    // Only the leaf's issuer is required to have a list.
    let local = root.identity_with_lists(&list(&root, &[9]));
    let strict = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();
    assert!(judged(&strict, &chain).is_err());
}

#[test]
fn a_list_about_authorities_alone_stands_beside_that_about_nodes() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let via_intermediate = intermediate.chain(serial(3));
    let node_list = list(&root, &[2]);
    let scope = point("http://ca.example/cas", Some(CrlScope::CaCertsOnly));
    let authority_list = made(&root, 9, &[5, 7], Some(scope));

    for lists in [[&node_list, &authority_list], [&authority_list, &node_list]] {
        let local = root.identity_with_lists(&lists.map(String::as_str).concat());

        assert_eq!(local.lists().len(), 2);
        assert_revoked(&trust(&local), &[root.leaf(serial(2))]);
        assert_revoked(&trust(&local), &via_intermediate);
        assert!(
            judged(&trust(&local), &[root.leaf(serial(7))]).is_ok(),
            "that number is an authority's"
        );
    }

    // A list that covers only authorities does not satisfy the requirement.
    let local = root.identity_with_lists(&authority_list);
    let strict = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();
    refused(
        judged(&strict, &[root.leaf(serial(8))]),
        RejectionKind::NoList,
        UNKNOWN_CA,
        &[],
    );
}

/// A leaf with the given serial number, and with a CRL distribution point if there is a `uri`.
fn leaf_with_point(ca: &Anything, number: u8, uri: Option<&str>) -> CertificateDer<'static> {
    ca.leaf(|leaf| {
        serial(number)(leaf);
        if let Some(uri) = uri {
            let uris = vec![uri.into()];
            leaf.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris }];
        }
    })
}

#[test]
fn a_list_counts_wherever_it_and_a_certificate_say_that_lists_are_published() {
    let ca = Anything::new("one");

    for list_point in [
        None,
        Some("https://ca.example/1.0/crl"),
        Some("ldap://dir.example/cn=edge"),
    ] {
        let list = made(&ca, 7, &[2], list_point.map(|uri| point(uri, None)));
        let local = ca.identity_with_lists(&list);

        for leaf_point in [
            None,
            Some("http://ca.example/1.0/crl"),
            Some("https://ca.example/1.0/crl"),
        ] {
            for policy in [Policy::default(), CRL_REQUIRED_POLICY] {
                let local = Trust::new(&local, policy).unwrap();
                let revoked = leaf_with_point(&ca, 2, leaf_point);
                let valid = leaf_with_point(&ca, 3, leaf_point);

                assert_revoked(&local, &[revoked]);
                assert!(
                    judged(&local, &[valid]).is_ok(),
                    "{list_point:?} {leaf_point:?} {policy:?}"
                );
            }
        }
    }
}

/// A list whose scope is the distribution point `uri`.
fn scoped_list(ca: &Anything, uri: &str, number: u64, serials: &[u8]) -> String {
    made(ca, number, serials, Some(point(uri, None)))
}

/// Whether `local` admits each of the serial numbers 1 to 6.
fn admitted_serials(local: &Identity, ca: &Anything) -> [bool; 6] {
    let trust = trust(local);
    [1, 2, 3, 4, 5, 6].map(|number| judged(&trust, &[ca.leaf(serial(number))]).is_ok())
}

#[test]
fn each_of_several_lists_of_one_authority_counts_in_its_newest_edition() {
    let ca = Anything::new("one");
    let lists = [
        scoped_list(&ca, "http://ca/1", 5, &[1]),
        scoped_list(&ca, "http://ca/2", 900, &[2]),
        made(&ca, 70, &[3], None),
    ];
    let local = ca.identity_with_lists(&lists.concat());
    let admitted = admitted_serials(&local, &ca);
    assert_eq!(admitted, [false, false, false, true, true, true]);

    let newer = scoped_list(&ca, "http://ca/1", 6, &[4]);
    let local = with_lists(&local, &newer);
    let admitted = admitted_serials(&local, &ca);
    assert_eq!(
        admitted,
        [true, false, false, false, true, true],
        "the first part alone was replaced"
    );

    let result = local.clone().with_crl_pem(lists[0].as_bytes());
    assert!(result.is_err(), "it is older");

    // A reload with only one of the lists keeps the others.
    let reloaded = ca.identity_with_lists(&newer).with_lists_of(&local);
    assert_eq!(admitted_serials(&reloaded, &ca), admitted);

    // Each list is announced, and the newest also under the id that version 0.1 knows.
    let scope_ids: BTreeSet<_> = local.lists().iter().map(|list| list.part).collect();
    assert_eq!(scope_ids.len(), 3);
    assert!(scope_ids.iter().all(|id| trust(&local).trusts_issuer(*id)));
}

/// Loads a list in which `field` has replaced the scope's `onlyContainsUserCerts`.
fn load_with_scope_field(ca: &Anything, field: [u8; 3]) -> Result<Identity, Error> {
    const ONLY_USER_CERTS: [u8; 3] = [0x81, 0x01, 0xff];

    let scope = point("http://x/", Some(CrlScope::UserCertsOnly));
    let mut der = first_crl(made(ca, 7, &[], Some(scope)).as_bytes());
    let offset = der
        .windows(3)
        .position(|part| part == ONLY_USER_CERTS)
        .unwrap();
    der[offset..offset + 3].copy_from_slice(&field);

    let text = pem::encode("X509 CRL", &der);
    ca.identity(|_| {}).with_crl_pem(text.as_bytes())
}

#[test]
fn a_list_that_is_not_a_whole_one_about_certificates_is_refused_with_its_reason() {
    let ca = Anything::new("one");

    for (field, expected) in [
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
        let error = error_text(load_with_scope_field(&ca, field));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_list_of_an_issuer_below_the_root_counts() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let (leaf, key) = intermediate.leaf_and_key(serial(1));
    let chain = [leaf, intermediate.der(), root.der()];

    let local = load_identity(&root.pem(), &chain, &key);
    assert_eq!(local.chain(), &chain[..2], "the root is not sent");
    assert_usable(&local);

    let local = trust(&with_lists(&local, list(&intermediate, &[2])));
    assert_revoked(&local, &intermediate.chain(serial(2)));
    assert!(judged(&local, &intermediate.chain(serial(3))).is_ok());
    assert!(
        judged(&local, &[root.leaf(serial(2))]).is_ok(),
        "another issuer's number"
    );
}

fn identity_below(root: &Anything, intermediate: &Anything) -> Identity {
    let (leaf, key) = intermediate.leaf_and_key(serial(1));
    load_identity(&root.pem(), &[leaf, intermediate.der()], &key)
}

#[test]
fn the_list_of_the_former_intermediate_stays_in_force_after_renewals_under_another() {
    let root = Anything::new("root");
    let former = below(&root);
    let next = below(&root);
    let first = with_lists(&identity_below(&root, &former), list(&former, &[2]));

    let renewed_once = identity_below(&root, &next).with_lists_of(&first);
    let renewed = identity_below(&root, &next).with_lists_of(&renewed_once);

    assert_eq!(renewed.lists(), first.lists(), "it is still passed on");
    assert_revoked(&trust(&renewed), &former.chain(serial(2)));

    let updated = with_lists(&first, made(&former, 8, &[3], None));
    let newer = &updated.lists()[0];
    let outcome = renewed.with_list_of_peer(&newer.der, &newer.age);
    assert!(matches!(outcome, ListOutcome::News(_)));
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
    let params = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2026, 1, 1),
        next_update: rcgen::date_time_ymd(2027, 1, 1),
        crl_number: number.into(),
        issuing_distribution_point: point,
        revoked_certs: serials.iter().copied().map(list_entry).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    params.signed_by(&ca.issuer).unwrap().pem().unwrap()
}

fn list_entry(serial: u8) -> rcgen::RevokedCertParams {
    rcgen::RevokedCertParams {
        serial_number: rcgen::SerialNumber::from_slice(&[serial]),
        revocation_time: rcgen::date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    }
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
    let old = Anything::new("one");
    let new = Anything::new("one");
    let (leaf, key) = old.leaf_and_key(serial(9));
    let ca = [old.pem(), new.pem()].concat();
    let local = load_identity(&ca, &[leaf], &key);

    let lists = [list(&old, &[1]), list(&new, &[2])];
    for lists in [lists.concat(), lists.iter().rev().cloned().collect()] {
        let local = local.clone().with_crl_pem(lists.as_bytes()).unwrap();
        assert_eq!(local.crls().len(), 2);
        let local = trust(&local);

        for (ca, revoked, accepted) in [(&old, 1, 2), (&new, 2, 1)] {
            assert_revoked(&local, &[ca.leaf(serial(revoked))]);
            assert!(judged(&local, &[ca.leaf(serial(accepted))]).is_ok());
        }
    }
}

#[test]
fn an_identity_may_follow_where_a_new_key_of_its_authority_has_begun_to_count_again() {
    let old = Anything::new("one");
    let new = Anything::new("one");
    let (leaf, key) = new.leaf_and_key(serial(9));
    let ca = [old.pem(), new.pem()].concat();
    let local = load_identity(&ca, &[leaf], &key);
    let lists = [numbered(&old, 500), numbered(&new, 1)].concat();
    let local = local.with_crl_pem(lists.as_bytes()).unwrap();

    local.check_successor(&local).unwrap();
}

#[test]
fn a_list_of_an_authority_that_is_not_known_here_counts_for_nobody_and_is_named() {
    let key = new_key();
    let same_key = copy_key(&key);
    // Certificates and lists are matched by the issuer's name: the same key is not enough.
    let ca = Anything::with_key("one", key);
    let renamed = Anything::with_key("two", same_key);
    let renewed = Anything::new("one");

    for (other, name) in [(&renamed, "CN=two"), (&renewed, "CN=one")] {
        let local = ca.identity_with_lists(&list(other, &[1]));

        assert!(judged(&trust(&local), &[ca.leaf(serial(1))]).is_ok());
        assert_eq!(local.lists().len(), 0);
        assert_eq!(local.warnings().len(), 1);
        let expected = format!("list of {name:?} has an unknown issuer");
        assert!(local.warnings()[0].contains(&expected));
    }
}

#[test]
fn the_list_of_an_authority_below_the_root_counts_once_a_peer_shows_that_authority() {
    let root = Anything::new("root");
    let intermediate = below(&root);
    let local = root.identity_with_lists(&list(&intermediate, &[2]));
    assert_eq!(local.lists().len(), 0);
    assert_eq!(local.warnings().len(), 1);

    for policy in [Policy::default(), CRL_REQUIRED_POLICY] {
        let local = Trust::new(&local, policy).unwrap();
        assert_revoked(&local, &intermediate.chain(serial(2)));
        assert!(judged(&local, &intermediate.chain(serial(3))).is_ok());
    }
}

fn load_der(identity: &Identity, der: &[u8]) -> Result<Identity, Error> {
    let text = pem::encode("X509 CRL", der);
    identity.clone().with_crl_pem(text.as_bytes())
}

#[test]
fn a_list_that_cannot_be_used_is_refused_at_loading() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let valid = first_crl(&authority.crl_pem());
    let load = |der: &[u8]| load_der(&a, der);

    for offset in 0..valid.len() {
        assert!(load(&valid[..offset]).is_err(), "cut at {offset}");

        let mut changed = valid.clone();
        changed[offset] ^= 0x04;
        // If the change hits the issuer's name or key identifier, the list seems to come from
        // another authority.
        if let Ok(identity) = load(&changed) {
            assert_eq!(identity.lists().len(), 0, "changed at {offset}");
            assert_eq!(identity.warnings().len(), 1, "changed at {offset}");
        }
    }

    // The last digit of the first UTCTime. With its lowest bit changed, it is a valid time on any
    // day.
    let time_offset = valid
        .windows(2)
        .position(|head| head == [0x17, 13])
        .unwrap();
    let mut changed = valid.clone();
    changed[time_offset + 13] ^= 1;
    let error = error_text(load(&changed));
    assert!(
        error.contains("it was changed since its authority signed it"),
        "{error}"
    );

    assert!(load(&valid).is_ok());

    let oversized = vec![b' '; (16 << 20) + 1];
    let error = error_text(a.clone().with_crl_pem(&oversized));
    assert!(error.contains("more than 16777216 bytes"), "{error}");
}

#[test]
fn a_list_with_empty_reasons_is_refused_without_panic() {
    // onlySomeReasons [3] as an empty BIT STRING has made parsers panic.
    let ca = Anything::new("one");

    for reasons in [[0x83, 0x01, 0x00], [0x83, 0x01, 0xff], [0xa3, 0x01, 0x00]] {
        assert!(load_with_scope_field(&ca, reasons).is_err());
    }
}

#[test]
fn where_a_list_is_required_an_authority_without_one_is_not_trusted() {
    let first = authority();
    let second = authority();
    let ca = [first.ca_pem(), second.ca_pem()].concat();
    let local = with_ca_file(&first.issue(&id("a")).unwrap(), &ca);

    let error = error_text(local.check_usable(CRL_REQUIRED_POLICY, clock::wall_now()));
    assert!(
        error.contains("tls.crl-required is on, and there is none"),
        "{error}"
    );

    let without_lists = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();
    let peer = first.issue(&id("b")).unwrap();
    refused(
        judged(&without_lists, peer.chain()),
        RejectionKind::NoList,
        UNKNOWN_CA,
        &["has no revocation list here"],
    );

    let local = local.with_crl_pem(&first.crl_pem()).unwrap();
    local
        .check_usable(CRL_REQUIRED_POLICY, clock::wall_now())
        .unwrap();
    let local_trust = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();
    assert!(judged(&local_trust, peer.chain()).is_ok());

    let other_peer = second.issue(&id("c")).unwrap();
    refused(
        judged(&local_trust, other_peer.chain()),
        RejectionKind::NoList,
        UNKNOWN_CA,
        &[],
    );

    let both = local.with_crl_pem(&second.crl_pem()).unwrap();
    assert!(
        judged(
            &Trust::new(&both, CRL_REQUIRED_POLICY).unwrap(),
            other_peer.chain()
        )
        .is_ok()
    );
}

/// Hands `identity` a list from a peer that has announced no sort key.
fn receive(identity: &Identity, der: &[u8]) -> ListOutcome {
    identity.with_list_of_peer(der, &[])
}

fn is_invalid(identity: &Identity, der: &[u8]) -> bool {
    matches!(receive(identity, der), ListOutcome::Bad(_))
}

#[test]
fn a_list_of_a_peer_is_taken_only_if_it_is_newer_and_good() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("b")).unwrap();
    let first = first_crl(&authority.crl_pem());
    authority.revoke(&b).unwrap();
    let second = first_crl(&authority.crl_pem());

    let ListOutcome::News(with_first) = receive(&a, &first) else {
        panic!("a had none")
    };
    let ListOutcome::News(with_second) = receive(&with_first, &second) else {
        panic!("it is newer")
    };
    assert_revoked(&trust(&with_second), b.chain());

    for list in [&first, &second] {
        let outcome = receive(&with_second, list);
        assert!(matches!(outcome, ListOutcome::Known));
    }

    let announced = with_second.lists()[0].age.clone();
    let outcome = with_first.with_list_of_peer(&second, &announced);
    assert!(matches!(outcome, ListOutcome::News(_)));
    let outcome = a.with_list_of_peer(&first, &announced);
    assert!(
        matches!(outcome, ListOutcome::Bad(_)),
        "a newer one was promised"
    );

    let foreign = first_crl(&Authority::generate("edge").unwrap().crl_pem());
    assert!(is_invalid(&a, &foreign));

    for offset in 0..second.len() {
        let mut changed = second.clone();
        changed[offset] ^= 0x04;
        assert!(is_invalid(&with_first, &changed), "changed at {offset}");
        assert!(
            is_invalid(&with_first, &second[..offset]),
            "cut at {offset}"
        );
    }

    proptest!(|(bytes: Vec<u8>)| prop_assert!(is_invalid(&a, &bytes)));
}

#[test]
fn ages_are_ordered_as_numbers_and_all_nodes_name_an_authority_alike() {
    let ca = Anything::new("one");
    let local = ca.identity(|_| {});
    let remote = ca.identity(|_| {});

    let mut previous = Bytes::new();
    for number in [0, 1, 9, 255, 256, 65_535, 1 << 40, u64::MAX] {
        let list = numbered(&ca, number);
        let local = with_lists(&local, &list).lists().remove(0);
        let remote = with_lists(&remote, &list).lists().remove(0);

        assert_eq!(local.issuer, remote.issuer);
        assert_eq!(local.age, remote.age);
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
    let identity = ca.identity_with_lists(&list(ca, &[1]));
    identity.lists()[0].issuer
}

fn numbered(ca: &Anything, number: u64) -> String {
    made(ca, number, &[], None)
}
