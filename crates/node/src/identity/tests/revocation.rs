//! Tests of certificate revocation lists ("lists" below): their effect, scope and precedence.

use std::{assert_matches, collections::BTreeSet};

use bytes::Bytes;
use rcgen::{CrlIssuingDistributionPoint, CrlScope};

use super::*;

/// The serial number of the authority that `intermediate_below` creates.
const INTERMEDIATE_SERIAL: u8 = 5;
/// The CRL number of a list whose age does not matter.
const CRL_NUMBER: u64 = 7;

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
    assert!(authenticate(&trust(&a), b.chain()).is_ok());

    authority.revoke(&b).unwrap();
    assert!(authenticate(&trust(&a), b.chain()).is_ok(), "a has no list");

    let a = a.with_crl_pem(&authority.crl_pem()).unwrap();
    assert_refused(
        authenticate(&trust(&a), b.chain()),
        RejectionKind::Revoked,
        CERTIFICATE_REVOKED,
        &["spiffe://edge/node/b", "revoked"],
    );
    assert_refused(
        trust(&a).authenticate(b.chain(), Role::Signer, unix_time(clock::wall_now())),
        RejectionKind::Revoked,
        CERTIFICATE_REVOKED,
        &[],
    );
    assert!(authenticate(&trust(&a), c.chain()).is_ok());

    // A new identity includes the current list.
    let d = authority.issue(&id("d")).unwrap();
    assert_revoked(&trust(&d), b.chain());
}

#[test]
fn an_older_list_never_replaces_a_newer_one() {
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

    let error = error_text(with_lists(&a, &old).check_replacement(&a_new));
    assert!(error.contains("is older than"), "{error}");
    assert!(a_new.check_replacement(&a).is_ok());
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
    assert!(authenticate(&local, valid.chain()).is_ok());
}

/// An intermediate authority below `root`, with `INTERMEDIATE_SERIAL`.
fn intermediate_below(root: &TestCa) -> TestCa {
    let mut params = ca_params("below");
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(vec![INTERMEDIATE_SERIAL].into());
    root.certify(params, new_key())
}

#[test]
fn the_list_of_an_intermediate_in_the_ca_file_applies_in_any_order() {
    let root = TestCa::new("root");
    let intermediate = intermediate_below(&root);
    let (leaf, key) = root.leaf_and_key(with_serial(1));
    let chain = [leaf];

    for ca in [
        [root.pem(), intermediate.pem()],
        [intermediate.pem(), root.pem()],
    ] {
        let node = load_identity(&ca.concat(), &chain, &key);
        let local = trust(&with_lists(&node, list(&intermediate, &[2])));

        assert_revoked(&local, &intermediate.chain(with_serial(2)));
        assert!(authenticate(&local, &intermediate.chain(with_serial(3))).is_ok());
    }
}

#[test]
fn no_peer_is_admitted_below_a_revoked_authority() {
    let root = TestCa::new("root");
    let intermediate = intermediate_below(&root);
    let chain = intermediate.chain(with_serial(3));
    let local = root.identity(|_| {});
    assert!(authenticate(&trust(&local), &chain).is_ok());

    let local = local
        .with_crl_pem(list(&root, &[INTERMEDIATE_SERIAL]).as_bytes())
        .unwrap();
    assert_revoked(&trust(&local), &chain);

    // Only the leaf's issuer is required to have a list.
    let local = root.identity_with_lists(&list(&root, &[9]));
    let strict = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();
    assert!(authenticate(&strict, &chain).is_err());
}

#[test]
fn a_list_scoped_to_authorities_applies_alongside_the_list_for_nodes() {
    let root = TestCa::new("root");
    let intermediate = intermediate_below(&root);
    let via_intermediate = intermediate.chain(with_serial(3));
    let node_list = list(&root, &[2]);
    let scope = distribution_point("http://ca.example/cas", Some(CrlScope::CaCertsOnly));
    let authority_list = build_list(
        &root,
        CRL_NUMBER + 2,
        &[INTERMEDIATE_SERIAL, 7],
        Some(scope),
    );

    for lists in [[&node_list, &authority_list], [&authority_list, &node_list]] {
        let local = root.identity_with_lists(&lists.map(String::as_str).concat());

        assert_eq!(local.lists().len(), 2);
        assert_revoked(&trust(&local), &[root.leaf(with_serial(2))]);
        assert_revoked(&trust(&local), &via_intermediate);
        assert!(
            authenticate(&trust(&local), &[root.leaf(with_serial(7))]).is_ok(),
            "a list scoped to authorities revokes no leaf"
        );
    }

    // A list that covers only authorities does not satisfy the requirement.
    let local = root.identity_with_lists(&authority_list);
    let strict = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();
    assert_refused(
        authenticate(&strict, &[root.leaf(with_serial(8))]),
        RejectionKind::NoList,
        UNKNOWN_CA,
        &[],
    );
}

/// A leaf with the given serial number, and with a CRL distribution point if there is a `uri`.
fn leaf_with_point(ca: &TestCa, number: u8, uri: Option<&str>) -> CertificateDer<'static> {
    ca.leaf(|leaf| {
        with_serial(number)(leaf);
        if let Some(uri) = uri {
            let uris = vec![uri.into()];
            leaf.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris }];
        }
    })
}

#[test]
fn a_list_applies_regardless_of_distribution_points() {
    let ca = TestCa::new("one");

    for list_point in [
        None,
        Some("https://ca.example/1.0/crl"),
        Some("ldap://dir.example/cn=edge"),
    ] {
        let scope = list_point.map(|uri| distribution_point(uri, None));
        let list = build_list(&ca, CRL_NUMBER, &[2], scope);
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
                    authenticate(&local, &[valid]).is_ok(),
                    "{list_point:?} {leaf_point:?} {policy:?}"
                );
            }
        }
    }
}

/// A list whose scope is the distribution point `uri`.
fn scoped_list(ca: &TestCa, uri: &str, number: u64, serials: &[u8]) -> String {
    build_list(ca, number, serials, Some(distribution_point(uri, None)))
}

/// Whether `local` admits each of the serial numbers 1 to 6.
fn admitted_serials(local: &Identity, ca: &TestCa) -> [bool; 6] {
    let trust = trust(local);
    [1, 2, 3, 4, 5, 6].map(|number| authenticate(&trust, &[ca.leaf(with_serial(number))]).is_ok())
}

#[test]
fn the_newest_list_of_each_scope_of_an_authority_applies() {
    let ca = TestCa::new("one");
    let lists = [
        scoped_list(&ca, "http://ca/1", 5, &[1]),
        scoped_list(&ca, "http://ca/2", 900, &[2]),
        build_list(&ca, 70, &[3], None),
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
        "only the list of the first scope was replaced"
    );

    let result = local.clone().with_crl_pem(lists[0].as_bytes());
    assert!(result.is_err(), "an older list is refused");

    // A reload with only one of the lists keeps the others.
    let reloaded = ca.identity_with_lists(&newer).with_lists_of(&local);
    assert_eq!(admitted_serials(&reloaded, &ca), admitted);

    // Each list is announced, and the newest also under the id that version 0.1 knows.
    let scope_ids: BTreeSet<_> = local.lists().iter().map(|list| list.scope_id).collect();
    assert_eq!(scope_ids.len(), 3);
    assert!(scope_ids.iter().all(|id| trust(&local).trusts_issuer(*id)));
}

/// Loads a list in which `field` has replaced the scope's `onlyContainsUserCerts`.
fn load_with_scope_field(ca: &TestCa, field: [u8; 3]) -> Result<Identity, Error> {
    const ONLY_USER_CERTS: [u8; 3] = [0x81, 0x01, 0xff];

    let scope = distribution_point("http://x/", Some(CrlScope::UserCertsOnly));
    let mut der = first_crl(build_list(ca, CRL_NUMBER, &[], Some(scope)).as_bytes());
    let offset = der
        .windows(3)
        .position(|part| part == ONLY_USER_CERTS)
        .unwrap();
    der[offset..offset + 3].copy_from_slice(&field);

    let text = pem::encode("X509 CRL", &der);
    ca.identity(|_| {}).with_crl_pem(text.as_bytes())
}

#[test]
fn a_list_with_an_unsupported_scope_is_refused_with_its_reason() {
    let ca = TestCa::new("one");

    let indirect_crl = [0x84, 0x01, 0xff];
    let only_attribute_certs = [0x85, 0x01, 0xff];
    let invalid_boolean = [0x81, 0x01, 0x07];
    let unknown_field = [0x86, 0x01, 0xff];
    let unreadable = "its scope (issuingDistributionPoint) cannot be read";

    for (field, expected) in [
        (indirect_crl, "an indirect list"),
        (only_attribute_certs, "about no certificate of a node"),
        (invalid_boolean, unreadable),
        (unknown_field, unreadable),
    ] {
        let error = error_text(load_with_scope_field(&ca, field));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_list_of_an_intermediate_in_the_nodes_own_chain_applies() {
    let root = TestCa::new("root");
    let intermediate = intermediate_below(&root);
    let (leaf, key) = intermediate.leaf_and_key(with_serial(1));
    let chain = [leaf, intermediate.der(), root.der()];

    let local = load_identity(&root.pem(), &chain, &key);
    assert_eq!(local.chain(), &chain[..2], "the root is not sent");
    assert_usable(&local);

    let local = trust(&with_lists(&local, list(&intermediate, &[2])));
    assert_revoked(&local, &intermediate.chain(with_serial(2)));
    assert!(authenticate(&local, &intermediate.chain(with_serial(3))).is_ok());
    assert!(
        authenticate(&local, &[root.leaf(with_serial(2))]).is_ok(),
        "the same serial number of another issuer is not revoked"
    );
}

fn identity_below(root: &TestCa, intermediate: &TestCa) -> Identity {
    let (leaf, key) = intermediate.leaf_and_key(with_serial(1));
    load_identity(&root.pem(), &[leaf, intermediate.der()], &key)
}

#[test]
fn the_list_of_the_former_intermediate_stays_active_after_renewals_under_another() {
    let root = TestCa::new("root");
    let former = intermediate_below(&root);
    let next = intermediate_below(&root);
    let first = with_lists(&identity_below(&root, &former), list(&former, &[2]));

    let renewed_once = identity_below(&root, &next).with_lists_of(&first);
    let renewed = identity_below(&root, &next).with_lists_of(&renewed_once);

    assert_eq!(
        renewed.lists(),
        first.lists(),
        "the list is still forwarded"
    );
    assert_revoked(&trust(&renewed), &former.chain(with_serial(2)));

    let updated = with_lists(&first, build_list(&former, CRL_NUMBER + 1, &[3], None));
    let newer = &updated.lists()[0];
    let outcome = renewed.with_list_of_peer(&newer.der, &newer.recency);
    assert_matches!(outcome, ListOutcome::Newer(_));
}

#[test]
fn the_list_of_an_intermediate_stays_active_when_another_root_is_dropped() {
    let old_root = TestCa::new("old");
    let new_root = TestCa::new("new");
    let old_issuer = intermediate_below(&old_root);
    let new_issuer = intermediate_below(&new_root);
    let (leaf, key) = new_root.leaf_and_key(with_serial(1));
    let chain = [leaf];

    let both_roots = new_root.pem() + &old_root.pem();
    let rotating = load_identity(&both_roots, &chain, &key);
    let rotating = rotating.with_authorities(vec![old_issuer.der(), new_issuer.der()]);
    let rotating = with_lists(&rotating, list(&new_issuer, &[2]));
    let expected = rotating.lists();
    let rotating = with_lists(&rotating, list(&old_issuer, &[3]));
    assert_eq!(rotating.lists().len(), 2);

    let finished = load_identity(&new_root.pem(), &chain, &key).with_lists_of(&rotating);

    assert_eq!(finished.lists(), expected);
}

fn with_serial(number: u8) -> impl FnOnce(&mut CertificateParams) {
    move |leaf| leaf.serial_number = Some(vec![number].into())
}

/// A revocation list with one entry.
pub(super) fn list(ca: &TestCa, serial: &[u8]) -> String {
    build_list(ca, CRL_NUMBER, serial, None)
}

fn build_list(
    ca: &TestCa,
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

fn distribution_point(uri: &str, scope: Option<CrlScope>) -> CrlIssuingDistributionPoint {
    let distribution_point = rcgen::CrlDistributionPoint {
        uris: vec![uri.into()],
    };
    CrlIssuingDistributionPoint {
        distribution_point,
        scope,
    }
}

#[test]
fn authorities_with_the_same_name_and_different_keys_have_separate_lists() {
    let old = TestCa::new("one");
    let new = TestCa::new("one");
    let (leaf, key) = old.leaf_and_key(with_serial(9));
    let ca = [old.pem(), new.pem()].concat();
    let local = load_identity(&ca, &[leaf], &key);

    let old_first = [list(&old, &[1]), list(&new, &[2])];
    let new_first = [old_first[1].as_str(), &old_first[0]];
    for lists in [old_first.concat(), new_first.concat()] {
        let local = local.clone().with_crl_pem(lists.as_bytes()).unwrap();
        assert_eq!(local.crls().len(), 2);

        let local = trust(&local);

        for (ca, revoked, accepted) in [(&old, 1, 2), (&new, 2, 1)] {
            assert_revoked(&local, &[ca.leaf(with_serial(revoked))]);
            assert!(authenticate(&local, &[ca.leaf(with_serial(accepted))]).is_ok());
        }
    }
}

#[test]
fn a_replacement_is_accepted_if_a_new_key_of_its_authority_restarts_the_list_numbers() {
    let old = TestCa::new("one");
    let new = TestCa::new("one");
    let (leaf, key) = new.leaf_and_key(with_serial(9));
    let ca = [old.pem(), new.pem()].concat();
    let local = load_identity(&ca, &[leaf], &key);
    let lists = [empty_list(&old, 500), empty_list(&new, 1)].concat();
    let local = local.with_crl_pem(lists.as_bytes()).unwrap();

    local.check_replacement(&local).unwrap();
}

#[test]
fn a_list_of_an_unknown_authority_revokes_nothing_and_causes_a_warning() {
    let key = new_key();
    let same_key = copy_key(&key);
    // Certificates and lists are matched by the issuer's name: the same key is not enough.
    let ca = TestCa::with_key("one", key);
    let renamed = TestCa::with_key("two", same_key);
    let renewed = TestCa::new("one");

    for (other, name) in [(&renamed, "CN=two"), (&renewed, "CN=one")] {
        let local = ca.identity_with_lists(&list(other, &[1]));

        assert!(authenticate(&trust(&local), &[ca.leaf(with_serial(1))]).is_ok());
        assert_eq!(local.lists().len(), 0);
        assert_eq!(local.warnings().len(), 1);
        let expected = format!("list of {name:?} has an unknown issuer");
        assert!(local.warnings()[0].contains(&expected));
    }
}

#[test]
fn the_list_of_an_intermediate_applies_once_a_peer_presents_that_intermediate() {
    let root = TestCa::new("root");
    let intermediate = intermediate_below(&root);
    let local = root.identity_with_lists(&list(&intermediate, &[2]));
    assert_eq!(local.lists().len(), 0);
    assert_eq!(local.warnings().len(), 1);

    for policy in [Policy::default(), CRL_REQUIRED_POLICY] {
        let local = Trust::new(&local, policy).unwrap();
        assert_revoked(&local, &intermediate.chain(with_serial(2)));
        assert!(authenticate(&local, &intermediate.chain(with_serial(3))).is_ok());
    }
}

fn load_der(identity: &Identity, der: &[u8]) -> Result<Identity, Error> {
    let text = pem::encode("X509 CRL", der);
    identity.clone().with_crl_pem(text.as_bytes())
}

#[test]
fn a_list_that_cannot_be_used_is_refused_at_loading() {
    /// The tag and the length of a `UTCTime`: twelve digits and a `Z`.
    const UTC_TIME_HEADER: [u8; 2] = [0x17, 13];
    const DIGIT_COUNT: usize = 12;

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
        .position(|head| head == UTC_TIME_HEADER)
        .unwrap();
    let last_digit_offset = time_offset + UTC_TIME_HEADER.len() + DIGIT_COUNT - 1;
    let mut changed = valid.clone();
    changed[last_digit_offset] ^= 1;
    let error = error_text(load(&changed));
    assert!(
        error.contains("it was changed since its authority signed it"),
        "{error}"
    );

    assert!(load(&valid).is_ok());

    let len_max = usize::try_from(file::CRL_LEN_MAX).unwrap();
    let oversized = vec![b' '; len_max + 1];
    let error = error_text(a.clone().with_crl_pem(&oversized));
    assert!(error.contains("more than 16777216 bytes"), "{error}");
}

#[test]
fn a_list_with_empty_reasons_is_refused_without_panic() {
    // onlySomeReasons [3] as an empty BIT STRING has made parsers panic.
    let ca = TestCa::new("one");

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
    assert_refused(
        authenticate(&without_lists, peer.chain()),
        RejectionKind::NoList,
        UNKNOWN_CA,
        &["has no revocation list here"],
    );

    let local = local.with_crl_pem(&first.crl_pem()).unwrap();
    local
        .check_usable(CRL_REQUIRED_POLICY, clock::wall_now())
        .unwrap();
    let local_trust = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();
    assert!(authenticate(&local_trust, peer.chain()).is_ok());

    let other_peer = second.issue(&id("c")).unwrap();
    assert_refused(
        authenticate(&local_trust, other_peer.chain()),
        RejectionKind::NoList,
        UNKNOWN_CA,
        &[],
    );

    let both = local.with_crl_pem(&second.crl_pem()).unwrap();
    let both_trust = Trust::new(&both, CRL_REQUIRED_POLICY).unwrap();
    assert!(authenticate(&both_trust, other_peer.chain()).is_ok());
}

/// Gives `identity` a list from a peer that has announced no sort key.
fn receive(identity: &Identity, der: &[u8]) -> ListOutcome {
    identity.with_list_of_peer(der, &[])
}

fn is_invalid(identity: &Identity, der: &[u8]) -> bool {
    matches!(receive(identity, der), ListOutcome::Invalid(_))
}

#[test]
fn a_list_of_a_peer_is_accepted_only_if_it_is_newer_and_valid() {
    let authority = authority();
    let a = authority.issue(&id("a")).unwrap();
    let b = authority.issue(&id("b")).unwrap();
    let first = first_crl(&authority.crl_pem());
    authority.revoke(&b).unwrap();
    let second = first_crl(&authority.crl_pem());

    let ListOutcome::Newer(with_first) = receive(&a, &first) else {
        panic!("any list is newer than none")
    };
    let ListOutcome::Newer(with_second) = receive(&with_first, &second) else {
        panic!("the second list is newer")
    };
    assert_revoked(&trust(&with_second), b.chain());

    for list in [&first, &second] {
        let outcome = receive(&with_second, list);
        assert_matches!(outcome, ListOutcome::NotNewer);
    }

    let announced = with_second.lists()[0].recency.clone();
    let outcome = with_first.with_list_of_peer(&second, &announced);
    assert_matches!(outcome, ListOutcome::Newer(_));

    let outcome = a.with_list_of_peer(&first, &announced);
    assert!(
        matches!(outcome, ListOutcome::Invalid(_)),
        "the list is older than announced"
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
fn lists_are_ordered_by_number_and_all_nodes_agree_on_an_issuer_id() {
    let ca = TestCa::new("one");
    let local = ca.identity(|_| {});
    let remote = ca.identity(|_| {});

    let mut previous = Bytes::new();
    for number in [0, 1, 9, 255, 256, 65_535, 1 << 40, u64::MAX] {
        let list = empty_list(&ca, number);
        let local = with_lists(&local, &list).lists().remove(0);
        let remote = with_lists(&remote, &list).lists().remove(0);

        assert_eq!(local.issuer, remote.issuer);
        assert_eq!(local.recency, remote.recency);
        assert!(
            local.recency > previous,
            "{number}: {:?} after {previous:?}",
            local.recency
        );
        previous = local.recency;
    }

    let other = TestCa::new("one").identity(|_| {});
    assert!(
        !trust(&other).trusts_issuer(issuer_id_of(&ca)),
        "another key is another authority"
    );
    assert!(trust(&remote).trusts_issuer(issuer_id_of(&ca)));
}

fn issuer_id_of(ca: &TestCa) -> u64 {
    let identity = ca.identity_with_lists(&list(ca, &[1]));
    identity.lists()[0].issuer
}

fn empty_list(ca: &TestCa, number: u64) -> String {
    build_list(ca, number, &[], None)
}
