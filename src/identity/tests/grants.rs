//! Tests of grants: how chains carry them, and how an authority gives and ends them.

use rcgen::{DnValue, Issuer as Signing, date_time_ymd};

use super::*;
use crate::{Grants, types::grants::SignerRights};

const OPERATOR: &str = "phalanx:operator";

fn grants(text: &str) -> Grants {
    text.parse().unwrap()
}

fn rights(trust: &Trust, node: &str, chain: &[CertificateDer<'_>]) -> Option<SignerRights> {
    trust.judge_signer(&id(node), &signer::encode_chain(chain))
}

fn with_unit(unit: impl Into<DnValue>) -> impl FnOnce(&mut CertificateParams) {
    |params| {
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, unit);
    }
}

fn expired() -> Validity {
    Validity::between(clock::wall_now() - HOUR * 2, clock::wall_now() - HOUR)
}

/// The parameters of an intermediate, whose serial number is its name.
fn intermediate(name: &str, unit: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    with_unit(unit)(&mut params);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.serial_number = Some(name.as_bytes().to_vec().into());
    params
}

fn below(parent: &Anything, params: CertificateParams) -> Anything {
    Anything(CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &parent.0).unwrap())
}

fn list_of(issuer: &Signing<'_, KeyPair>, serial: &str) -> String {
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
    list.signed_by(issuer).unwrap().pem().unwrap()
}

#[test]
fn only_an_exact_unit_grants_whatever_its_type_of_string() {
    let root = Anything::new("root");
    for unit in [
        DnValue::Utf8String(OPERATOR.into()),
        DnValue::PrintableString(OPERATOR.try_into().unwrap()),
        DnValue::TeletexString(OPERATOR.try_into().unwrap()),
        DnValue::BmpString(OPERATOR.try_into().unwrap()),
        DnValue::UniversalString(OPERATOR.try_into().unwrap()),
    ] {
        assert!(
            root.identity(with_unit(unit.clone()))
                .grants()
                .is_operator(),
            "{unit:?}"
        );
    }
    for unit in [
        "operator",
        "Phalanx:operator",
        "phalanx:operator\0",
        "phalanx:admin",
        "phalanx:writes:a,operator",
    ] {
        assert!(root.identity(with_unit(unit)).grants().is_empty(), "{unit}");
    }
    assert!(
        root.identity(|it| it.distinguished_name.push(DnType::CommonName, OPERATOR))
            .grants()
            .is_empty()
    );
}

#[test]
fn every_intermediate_limits_the_grants_and_the_node_warns_of_a_lost_one() {
    let (root, writes) = (Anything::new("root"), "phalanx:writes:a");
    for (upper, lower, leaf, effective, warnings) in [
        (OPERATOR, OPERATOR, OPERATOR, "operator", 0),
        (OPERATOR, OPERATOR, "sales", "none", 0),
        (OPERATOR, "sales", OPERATOR, "none", 1),
        ("sales", OPERATOR, OPERATOR, "none", 1),
        (writes, OPERATOR, OPERATOR, "writes:a", 1),
        (OPERATOR, writes, writes, "writes:a", 0),
    ] {
        let upper = below(&root, intermediate("upper", upper));
        let lower = below(&upper, intermediate("lower", lower));
        let (leaf, key) = lower.leaf_and_key(with_unit(leaf));
        let chain = [leaf, lower.0.der().clone(), upper.0.der().clone()];
        // An intermediate that acts as a root limits them too.
        for ca in [root.0.pem(), upper.0.pem()] {
            let (cert, key) = (pem::certificates_pem(&chain), key.serialize_pem());
            let node = Identity::from_pem(ca.as_bytes(), &cert, key.as_bytes()).unwrap();
            assert_eq!(
                (node.grants(), node.warnings().len()),
                (grants(effective), warnings)
            );
            assert_eq!(
                rights(&trust(&node), "a", &chain).unwrap().grants,
                grants(effective)
            );
        }
    }
}

#[test]
fn several_paths_grant_alike_in_any_order_and_an_ungranted_one_hides_no_revocation() {
    let root = Anything::new("root");
    let mut later = intermediate("granted", OPERATOR);
    later.not_before = date_time_ymd(2020, 1, 1);
    let (granted, plain) = (
        below(&root, later),
        below(&root, intermediate("plain", "sales")),
    );
    let lower = below(&granted, intermediate("lower", OPERATOR));
    let crossed = intermediate("lower", OPERATOR)
        .signed_by(lower.0.key(), &plain.0)
        .unwrap();
    let leaf = lower.leaf(with_unit(OPERATOR));
    let mut chain = [
        &leaf,
        crossed.der(),
        plain.0.der(),
        granted.0.der(),
        lower.0.der(),
    ]
    .map(Clone::clone);
    assert!(
        rights(&root.trust(), "a", &chain[..4])
            .unwrap()
            .grants
            .is_empty()
    );
    for (revoked, is_revoked) in [("other", false), ("plain", false), ("granted", true)] {
        let local = root
            .identity(|_| {})
            .with_crl_pem(list_of(&root.0, revoked).as_bytes())
            .unwrap();
        for _ in 1..chain.len() {
            chain[1..].rotate_left(1);
            let signer = rights(&trust(&local), "a", &chain).unwrap();
            assert_eq!(
                (signer.grants, signer.is_revoked),
                (Grants::operator(), is_revoked),
                "{revoked}"
            );
        }
    }
}

#[test]
fn a_stranger_another_node_and_a_shared_certificate_have_no_rights() {
    let root = Anything::new("root");
    let (operator, local) = (
        root.identity(with_unit(OPERATOR)),
        Trust::new(&root.identity(|_| {}), SHARED).unwrap(),
    );
    assert!(rights(&local, "b", operator.chain()).is_none());
    assert!(rights(&Anything::new("root").trust(), "a", operator.chain()).is_none());
    let name = SpiffeName {
        cluster: "edge".into(),
        zone: None,
        node: None,
    }
    .to_string();
    let shared = root.identity(|params| {
        params.subject_alt_names = vec![uri(&name)];
        with_unit(OPERATOR)(params);
    });
    assert!(rights(&local, "a", shared.chain()).is_none() && shared.grants().is_empty());
    assert!(shared.warnings()[0].contains("a shared certificate grants nothing"));
}

#[test]
fn an_expired_certificate_keeps_its_grants_until_its_id_is_revoked() {
    let (authority, ops) = (authority(), id("ops"));
    authority.issue_for(&ops, expired()).unwrap();
    authority.grant_next(&ops, &Grants::operator());
    let (old, local) = (
        authority.issue_for(&ops, expired()).unwrap(),
        authority.issue(&id("b")).unwrap(),
    );
    let without_list = Trust::new(
        &local,
        Policy {
            crl_required: true,
            ..Policy::default()
        },
    )
    .unwrap();
    let signer = rights(&without_list, "ops", old.chain()).unwrap();
    assert!(signer.grants.is_operator() && !signer.is_revoked);
    assert_eq!(
        (
            &*signer.serial,
            UNIX_EPOCH + Duration::from_millis(signer.end_ms)
        ),
        (old.serial(), old.not_after())
    );

    assert_eq!(authority.revoke_node(&ops).unwrap().len(), 1);
    let local = local
        .with_crl_pem(&authority.refresh_crl().unwrap())
        .unwrap();
    let signer = rights(&trust(&local), "ops", old.chain()).unwrap();
    assert!(signer.grants.is_operator() && signer.is_revoked);
}

#[test]
fn renewals_and_a_rotation_keep_grants_and_a_revocation_ends_them() {
    let (dir, first, ops) = (tempfile::tempdir().unwrap(), authority(), id("ops"));
    let (granted, request) = (
        grants("writes:a, writes:b, writes:ü"),
        SigningRequest::generate(&ops).unwrap().csr_pem(),
    );
    first.issue_granted(&ops, &granted).unwrap();
    first.write_to(dir.path()).unwrap();
    let mut authority = Authority::load(dir.path()).unwrap();
    authority
        .renew_certificate(&ops, Validity::days(9))
        .unwrap();
    authority.sign_csr(&request, &ops).unwrap();
    authority.begin_rotation().unwrap();
    assert_eq!(authority.renew(&ops).unwrap().grants(), granted);
    assert!(
        authority
            .revoke_node(&ops)
            .unwrap()
            .iter()
            .all(|leaf| leaf.grants == granted)
    );
    authority.sign_csr(&request, &ops).unwrap();
    assert!(authority.renew(&ops).unwrap().grants().is_empty());
}

#[test]
fn a_signing_request_cannot_ask_for_a_grant() {
    let (authority, mut params) = (authority(), CertificateParams::default());
    with_unit(OPERATOR)(&mut params);
    let request = params
        .serialize_request(&KeyPair::generate().unwrap())
        .unwrap()
        .pem()
        .unwrap();
    authority.sign_csr(request.as_bytes(), &id("a")).unwrap();
    assert!(authority.issued()[0].grants.is_empty());
}

#[test]
fn a_demotion_is_refused_until_the_earlier_certificates_and_tokens_are_revoked() {
    let (authority, all, fewer) = (authority(), Grants::operator(), grants("writes:a"));
    authority
        .create_issuer_granted("fra", "fra.example:7947", Validity::days(9), &all)
        .unwrap();
    let token = |terms: TokenTerms, grants: &Grants| {
        authority.create_token(&terms.with_grants(grants.clone()))
    };
    authority.grant_next(&id("issued"), &all);
    authority.issue_for(&id("issued"), expired()).unwrap();
    // Its node outlives a revoked token.
    authority
        .revoke_token(
            &token(TokenTerms::for_node(id("enrolled")), &all)
                .unwrap()
                .info()
                .serial,
        )
        .unwrap();
    let group_token = token(TokenTerms::for_group(id("ops"), 2), &all).unwrap();
    for node in ["issued", "enrolled", "ops-0123456789abcdef0123"].map(id) {
        let demote = || {
            let (plain, granted) = (
                authority.issue(&node),
                authority.issue_granted(&node, &fewer),
            );
            [
                plain.map(drop),
                granted.map(drop),
                token(TokenTerms::for_node(node.clone()), &fewer).map(drop),
            ]
        };
        for error in demote().map(|result| result.unwrap_err().to_string()) {
            assert!(
                error.ends_with(&format!("phalanx node revoke {node}")),
                "{error}"
            );
        }
        authority.revoke_node(&node).unwrap();
        assert!(demote().iter().all(Result::is_ok));
    }
    let demote = || token(TokenTerms::for_group(id("ops"), 2), &fewer);
    assert!(
        demote()
            .unwrap_err()
            .to_string()
            .ends_with("phalanx token revoke ops --with-nodes")
    );
    authority
        .revoke_token_with_nodes(&group_token.info().serial)
        .unwrap();
    demote().unwrap();
}

#[test]
fn a_certificate_has_at_most_32_grants() {
    let many = |count| {
        (0..count)
            .map(|at| grants(&format!("writes:{at:064}")))
            .collect::<Grants>()
    };
    assert_eq!(
        authority()
            .issue_granted(&id("a"), &many(32))
            .unwrap()
            .grants(),
        many(32)
    );
    assert!(
        authority()
            .issue_granted(&id("a"), &many(33))
            .unwrap_err()
            .to_string()
            .contains("at most 32")
    );
}
