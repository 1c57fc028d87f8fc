//! Tests of grants: how chains carry them, and how an authority gives and ends them.

use phalanx_proto::types::grants::{Grants, SignerRights};
use rcgen::{DnValue, date_time_ymd};

use super::*;

const OPERATOR: &str = "phalanx:operator";

fn grants(text: &str) -> Grants {
    text.parse().unwrap()
}

fn rights(trust: &Trust, node: &str, chain: &[CertificateDer<'_>]) -> Option<SignerRights> {
    trust.signer_rights(&id(node), &signer::encode_chain(chain))
}

fn with_organisational_unit(unit: impl Into<DnValue>) -> impl FnOnce(&mut CertificateParams) {
    |params| {
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationalUnitName, unit);
    }
}

fn expired_validity() -> Validity {
    Validity::between(clock::wall_now() - HOUR * 2, clock::wall_now() - HOUR)
}

/// The parameters of an intermediate, whose serial number is its name.
fn intermediate_params(name: &str, unit: &str) -> CertificateParams {
    let mut params = ca_params(name);
    with_organisational_unit(unit)(&mut params);
    params.serial_number = Some(name.as_bytes().to_vec().into());
    params
}

fn list_revoking(ca: &TestCa, serial: &str) -> String {
    let list = rcgen::CertificateRevocationListParams {
        this_update: date_time_ymd(2024, 1, 1),
        next_update: date_time_ymd(2025, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![rcgen::RevokedCertParams {
            serial_number: serial.as_bytes().to_vec().into(),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(&ca.issuer).unwrap().pem().unwrap()
}

#[test]
fn only_an_exact_organisational_unit_gives_a_grant_in_any_string_type() {
    let root = TestCa::new("root");

    for unit in [
        DnValue::Utf8String(OPERATOR.into()),
        DnValue::PrintableString(OPERATOR.try_into().unwrap()),
        DnValue::TeletexString(OPERATOR.try_into().unwrap()),
        DnValue::BmpString(OPERATOR.try_into().unwrap()),
        DnValue::UniversalString(OPERATOR.try_into().unwrap()),
    ] {
        let node = root.identity(with_organisational_unit(unit.clone()));
        assert!(node.grants().is_operator(), "{unit:?}");
    }

    for unit in [
        "operator",
        "Phalanx:operator",
        "phalanx:operator\0",
        "phalanx:admin",
        "phalanx:writes:a,operator",
    ] {
        let node = root.identity(with_organisational_unit(unit));
        assert!(node.grants().is_empty(), "{unit}");
    }

    let node = root.identity(|leaf| leaf.distinguished_name.push(DnType::CommonName, OPERATOR));
    assert!(node.grants().is_empty());
}

#[test]
fn every_intermediate_limits_the_grants_and_the_node_warns_of_a_lost_one() {
    let root = TestCa::new("root");
    let writes = "phalanx:writes:a";

    for (upper_unit, lower_unit, leaf_unit, effective, warning_count) in [
        (OPERATOR, OPERATOR, OPERATOR, "operator", 0),
        (OPERATOR, OPERATOR, "sales", "none", 0),
        (OPERATOR, "sales", OPERATOR, "none", 1),
        ("sales", OPERATOR, OPERATOR, "none", 1),
        (writes, OPERATOR, OPERATOR, "writes:a", 1),
        (OPERATOR, writes, writes, "writes:a", 0),
    ] {
        let upper = root.certify(intermediate_params("upper", upper_unit), new_key());
        let lower = upper.certify(intermediate_params("lower", lower_unit), new_key());
        let (leaf, key) = lower.leaf_and_key(with_organisational_unit(leaf_unit));
        let chain = [leaf, lower.der(), upper.der()];

        // An intermediate that acts as a root limits them too.
        for ca in [root.pem(), upper.pem()] {
            let node = load_identity(&ca, &chain, &key);
            assert_eq!(node.grants(), grants(effective));
            assert_eq!(node.warnings().len(), warning_count);

            let signer = rights(&trust(&node), "a", &chain).unwrap();
            assert_eq!(signer.grants, grants(effective));
        }
    }
}

#[test]
fn chain_order_does_not_affect_grants_and_a_path_without_grants_hides_no_revocation() {
    let root = TestCa::new("root");
    let mut granted_params = intermediate_params("granted", OPERATOR);
    granted_params.not_before = date_time_ymd(2020, 1, 1);
    let granted = root.certify(granted_params, new_key());
    let plain = root.certify(intermediate_params("plain", "sales"), new_key());

    // Both of them certify the same lower intermediate.
    let lower = granted.certify(intermediate_params("lower", OPERATOR), new_key());
    let lower_key = copy_key(lower.issuer.key());
    let cross_signed = plain.certify(intermediate_params("lower", OPERATOR), lower_key);
    let leaf = lower.leaf(with_organisational_unit(OPERATOR));
    let mut chain = [
        leaf,
        cross_signed.der(),
        plain.der(),
        granted.der(),
        lower.der(),
    ];

    // Without the last certificate, the only path leads through `plain`.
    let through_plain = rights(&root.trust(), "a", &chain[..4]).unwrap();
    assert!(through_plain.grants.is_empty());

    for (revoked, is_revoked) in [("other", false), ("plain", false), ("granted", true)] {
        let local = root.identity_with_lists(&list_revoking(&root, revoked));

        for _ in 1..chain.len() {
            chain[1..].rotate_left(1);
            let signer = rights(&trust(&local), "a", &chain).unwrap();
            assert_eq!(signer.grants, Grants::operator(), "{revoked}");
            assert_eq!(signer.is_revoked, is_revoked, "{revoked}");
        }
    }
}

#[test]
fn a_foreign_chain_another_node_and_a_shared_certificate_have_no_rights() {
    let root = TestCa::new("root");
    let operator = root.identity(with_organisational_unit(OPERATOR));
    let local = Trust::new(&root.identity(|_| {}), SHARED_POLICY).unwrap();

    assert!(rights(&local, "b", operator.chain()).is_none());
    assert!(rights(&TestCa::new("root").trust(), "a", operator.chain()).is_none());

    let name = SpiffeName {
        cluster: "edge".into(),
        zone: None,
        node: None,
    };
    let shared = root.identity(|params| {
        params.subject_alt_names = vec![uri(&name.to_string())];
        with_organisational_unit(OPERATOR)(params);
    });
    assert!(rights(&local, "a", shared.chain()).is_none());
    assert!(shared.grants().is_empty());
    assert!(shared.warnings()[0].contains("a shared certificate grants nothing"));
}

#[test]
fn an_expired_certificate_keeps_its_grants_until_its_id_is_revoked() {
    let authority = authority();
    let ops = id("ops");
    authority.issue_for(&ops, expired_validity()).unwrap();
    authority.grant_next(&ops, &Grants::operator());
    let old = authority.issue_for(&ops, expired_validity()).unwrap();
    let local = authority.issue(&id("b")).unwrap();
    let without_list = Trust::new(&local, CRL_REQUIRED_POLICY).unwrap();

    let signer = rights(&without_list, "ops", old.chain()).unwrap();
    assert!(signer.grants.is_operator());
    assert!(!signer.is_revoked);
    let end = UNIX_EPOCH + Duration::from_millis(signer.not_after_ms);
    assert_eq!(signer.serial, old.serial());
    assert_eq!(end, old.not_after());

    assert_eq!(authority.revoke_node(&ops).unwrap().len(), 1);
    let list = authority.refresh_crl().unwrap();
    let local = local.with_crl_pem(&list).unwrap();
    let signer = rights(&trust(&local), "ops", old.chain()).unwrap();
    assert!(signer.grants.is_operator());
    assert!(signer.is_revoked);
}

#[test]
fn renewals_and_a_rotation_keep_grants_and_a_revocation_ends_them() {
    let dir = tempfile::tempdir().unwrap();
    let first = authority();
    let ops = id("ops");
    let granted = grants("writes:a, writes:b, writes:ü");
    let request = SigningRequest::generate(&ops).unwrap().csr_pem();
    first.issue_granted(&ops, &granted).unwrap();
    first.write_to(dir.path()).unwrap();

    let mut authority = Authority::load(dir.path()).unwrap();
    authority
        .renew_certificate(&ops, Validity::days(9))
        .unwrap();
    authority.sign_csr(&request, &ops).unwrap();
    authority.begin_rotation().unwrap();

    assert_eq!(authority.renew(&ops).unwrap().grants(), granted);

    let revoked = authority.revoke_node(&ops).unwrap();
    assert!(revoked.iter().all(|leaf| leaf.grants == granted));

    authority.sign_csr(&request, &ops).unwrap();
    assert!(authority.renew(&ops).unwrap().grants().is_empty());
}

#[test]
fn a_signing_request_cannot_obtain_a_grant() {
    let authority = authority();
    let mut params = CertificateParams::default();
    with_organisational_unit(OPERATOR)(&mut params);
    let request = params.serialize_request(&new_key()).unwrap();
    let request = request.pem().unwrap();

    authority.sign_csr(request.as_bytes(), &id("a")).unwrap();
    assert!(authority.issued()[0].grants.is_empty());
}

fn create_token(
    authority: &Authority,
    params: TokenTerms,
    grants: &Grants,
) -> Result<Token, Error> {
    authority.create_token(&params.with_grants(grants.clone()))
}

/// Tries each way of giving `node` fewer grants than it has.
fn demote(authority: &Authority, node: &NodeId, fewer: &Grants) -> [Result<(), Error>; 3] {
    let plain = authority.issue(node);
    let granted = authority.issue_granted(node, fewer);
    let token = create_token(authority, TokenTerms::for_node(node.clone()), fewer);
    [plain.map(drop), granted.map(drop), token.map(drop)]
}

#[test]
fn a_demotion_is_refused_until_the_earlier_certificates_and_tokens_are_revoked() {
    let authority = authority();
    let all_grants = Grants::operator();
    let fewer = grants("writes:a");
    let validity = Validity::days(9);
    authority
        .create_issuer_granted("fra", "fra.example:7947", validity, &all_grants)
        .unwrap();

    authority.grant_next(&id("issued"), &all_grants);
    authority
        .issue_for(&id("issued"), expired_validity())
        .unwrap();

    // The node outlives its revoked token.
    let node_params = TokenTerms::for_node(id("enrolled"));
    let node_token = create_token(&authority, node_params, &all_grants).unwrap();
    authority.revoke_token(&node_token.info().serial).unwrap();

    let group_params = || TokenTerms::for_group(id("ops"), 2);
    let group_token = create_token(&authority, group_params(), &all_grants).unwrap();

    for node in ["issued", "enrolled", "ops-0123456789abcdef0123"].map(id) {
        let remedy = format!("phalanx node revoke {node}");
        for error in demote(&authority, &node, &fewer).map(error_text) {
            assert!(error.ends_with(&remedy), "{error}");
        }

        authority.revoke_node(&node).unwrap();
        assert!(demote(&authority, &node, &fewer).iter().all(Result::is_ok));
    }

    let error = error_text(create_token(&authority, group_params(), &fewer));
    assert!(error.ends_with("phalanx token revoke ops --with-nodes"));

    let serial = &group_token.info().serial;
    authority.revoke_token_with_nodes(serial).unwrap();
    create_token(&authority, group_params(), &fewer).unwrap();
}

fn many_grants(count: usize) -> Grants {
    (0..count)
        .map(|index| grants(&format!("writes:{index:064}")))
        .collect()
}

#[test]
fn a_certificate_has_at_most_32_grants() {
    let node = authority().issue_granted(&id("a"), &many_grants(32));
    assert_eq!(node.unwrap().grants(), many_grants(32));

    let error = error_text(authority().issue_granted(&id("a"), &many_grants(33)));
    assert!(error.contains("at most 32"));
}
