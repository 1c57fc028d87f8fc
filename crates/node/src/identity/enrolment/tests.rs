//! Tests of tokens, decisions and an enrolling host's files. The two sides meet without a network,
//! at any wall-clock time.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use phalanx_proto::{NodeId, types::grants::Grants, util::display};
use rustls::pki_types::CertificateDer;

use super::{
    decision::IssuerError,
    host_files::{EnrollingHost, EnrolmentAnswer, OldCertificate},
    token_uses::TokenUses,
};
use crate::{
    identity::{
        Authority, FilePaths, Identity, Issuer, Policy, Role, Shown, Signer, Token, TokenTerms,
        Trust, Validity,
        authority::builders::{DAY, base_params, key_pair, leaf_params, new_key},
        crl::serial_for_node,
        subject_attributes::SubjectAttributes,
        x509::{self, unix_time},
    },
    util::clock::wall_now,
};

// The positions of the two issuers in `Fixture::issuers`, by their names.
const FRA: usize = 0;
const LON: usize = 1;

/// The signing request of a client that needs none, or that is refused before it is read.
const NO_CSR: &[u8] = b"";

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn to_bytes(ders: &[CertificateDer<'_>]) -> Vec<Bytes> {
    ders.iter().map(|der| Bytes::copy_from_slice(der)).collect()
}

fn file_paths(dir: &Path) -> FilePaths {
    FilePaths {
        ca: dir.join("ca.pem"),
        cert: dir.join("cert.pem"),
        key: dir.join("key.pem"),
        crl: Some(dir.join("crl.pem")),
    }
}

/// An authority with two issuers, and a directory for all files.
struct Fixture {
    authority: Authority,
    issuers: [Issuer; 2],
    dir: PathBuf,
    _temp_dir: Option<tempfile::TempDir>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_grants(&Grants::default())
    }

    /// Only the first issuer has the grants.
    fn with_grants(grants: &Grants) -> Self {
        let authority = Authority::generate("edge").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let issuers = [
            create_issuer(&authority, "fra", grants),
            create_issuer(&authority, "lon", &Grants::default()),
        ];

        Self {
            authority,
            issuers,
            dir: dir.path().into(),
            _temp_dir: Some(dir),
        }
    }

    fn token(&self, node: &str) -> Token {
        let params = TokenTerms::for_node(id(node)).in_zone("fra");
        self.authority.create_token(&params).unwrap()
    }

    fn group_token(&self, uses: u32) -> Token {
        let params = TokenTerms::for_group(id("edge"), uses);
        self.authority.create_token(&params).unwrap()
    }

    fn try_token(&self, params: &TokenTerms) -> Result<Token, String> {
        self.authority
            .create_token(params)
            .map_err(|error| error.to_string())
    }

    /// A member that has the newest revocation list.
    fn member(&self) -> Identity {
        let identity = self.authority.issue(&id("member")).unwrap();
        identity.with_crl_pem(&self.authority.crl_pem()).unwrap()
    }

    fn admits(&self, node: &Identity) -> bool {
        let trust = Trust::new(&self.member(), Policy::default()).unwrap();
        trust
            .authenticate(node.chain(), Role::Dialler, unix_time(wall_now()))
            .is_ok()
    }

    /// Sends a request to an issuer. Each call opens the record of token uses again, as after a
    /// restart.
    fn request(
        &self,
        issuer: usize,
        chain: &[CertificateDer<'_>],
        csr: &[u8],
        now: SystemTime,
    ) -> Result<Vec<Bytes>, String> {
        let trust = Trust::new(&self.member(), Policy::default()).unwrap();
        let uses = TokenUses::open(&self.dir.join(format!("uses-{issuer}")), now).unwrap();

        match self.issuers[issuer].decide(&trust, &uses, (chain, csr), now) {
            Ok(granted) => Ok(to_bytes(&granted.chain)),
            Err(IssuerError::Final(reason)) => Err(reason.to_string()),
            Err(IssuerError::Failed(reason)) => panic!("{reason}"),
        }
    }

    fn enrol(&self, issuer: usize, token: &Token, host: &str) -> Result<Identity, String> {
        let paths = file_paths(&self.dir.join(host));
        let enrolling_host = EnrollingHost::new(token.clone(), paths, wall_now())
            .map_err(|error| error.to_string())?;
        let _created = enrolling_host.store_key().unwrap();

        let csr = enrolling_host.request().unwrap();
        let chain = self.request(issuer, &token.certified_key().cert, &csr, wall_now())?;

        let member = self.member();
        let roots = to_bytes(member.roots());
        let crls = member.crl_ders();
        let answer = EnrolmentAnswer {
            chain: &chain,
            roots: &roots,
            crls: &crls,
            seeds: &[],
            roles: None,
        };

        enrolling_host
            .complete(&answer, Policy::default(), wall_now())
            .map_err(|error| error.to_string())
    }

    fn enrol_operator(&self) -> (Token, Identity) {
        let params = TokenTerms::for_node(id("ops")).with_grants(Grants::operator());
        let token = self.authority.create_token(&params).unwrap();
        let node = self.enrol(FRA, &token, "ops").unwrap();
        (token, node)
    }

    /// Signs a node's certificate again with any grants, as the holder of an issuer's key can.
    fn recertify(&self, issuer: usize, node: &Identity, grants: &Grants) -> Vec<Bytes> {
        let key = key_pair(node.key(), "key").unwrap();
        let parsed = x509::parse_certificate(&node.chain()[0]).unwrap();
        let origin = parsed.attributes.enrolment_origin().unwrap();

        let chain = self.issuers[issuer]
            .certify(&key, &node.certificate.name, origin, grants, wall_now())
            .unwrap();
        to_bytes(&chain)
    }

    fn renew(&self, issuer: usize, node: &Identity, delay: Duration) -> Result<Identity, String> {
        let chain = self.request(issuer, node.chain(), NO_CSR, wall_now() + delay)?;
        Ok(node.with_chain(&chain).unwrap())
    }
}

fn create_issuer(authority: &Authority, name: &str, grants: &Grants) -> Issuer {
    let address = format!("{name}.example:7947");
    authority
        .create_issuer_granted(name, &address, Validity::days(400), grants)
        .unwrap()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let reason = result.unwrap_err();
    assert!(reason.contains(expected), "{reason}");
}

#[test]
fn a_damaged_token_is_refused_with_its_cause_and_never_quoted() {
    let line = Fixture::new().token("lb-4").reveal();
    let utf_16: Vec<_> = format!("\u{feff}{line}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let mime_line_len = 76;
    let chunks: Vec<_> = line.as_bytes().chunks(mime_line_len).collect();
    let wrapped = chunks.join(&b"\r\n"[..]);
    let with_prefix = format!("PHALANX_TOKEN={line}");
    let with_suffix = format!("{line}\nnext: copy it");
    // The offsets below are arbitrary: 16 is just after the prefix and the version, and the others
    // lie in the payload.
    let with_gap = format!("{}{}", &line[..300], &line[310..]);
    // A payload has a key, whose digits are those of plain base64 if its offset is a multiple of 3.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let from_its_key = data_encoding::BASE64URL_NOPAD.encode(key.serialized_der());
    let pem = key.serialize_pem();

    for (text, cause) in [
        (Vec::from(&line[..line.len() - 1]), "cut short"),
        (line[..300].into(), "cut short"),
        (line[..16].into(), "cut short"),
        (line[20..].into(), "its beginning is cut off"),
        (from_its_key.into(), "its beginning is cut off"),
        (pem.into(), "a key or a certificate"),
        (wrapped, "wrapped over lines"),
        (format!("\"{line}\"\n").into(), "in quotes"),
        (format!("'{line}'").into(), "in quotes"),
        (format!("“{line}”").into(), "in quotes"),
        (with_prefix.into(), "other text comes before"),
        (with_suffix.into(), "other text follows"),
        (format!("{line}\n{line}\n").into(), "several tokens"),
        (with_gap.into(), "missing or was changed"),
        (line.replacen("-1.", "-2.", 1).into(), "a newer version"),
        (utf_16[2..].into(), "it is not UTF-8"), // without its byte order mark
        (b" \n".into(), "empty"),
        (vec![b'x'; 70_000], "too long"),
    ] {
        let error = Token::parse(&text, "token").unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
        let is_too_short_to_quote_token = error.len() < 200;
        assert!(is_too_short_to_quote_token, "{cause}: {error}");
    }

    for text in [line.clone(), format!("\u{feff}  {line}\r\n\r\n")] {
        assert_eq!(text.parse::<Token>().unwrap().reveal(), line);
    }

    assert_eq!(Token::parse(&utf_16, "token").unwrap().reveal(), line);

    let token: Token = line.parse().unwrap();
    let part_of_payload = &line[100..120];
    assert!(!format!("{token:?}").contains(part_of_payload));
    assert_eq!(display::quoted(&line[..60]), display::HIDDEN);
    assert!(!display::is_token("phalanx-token-1.txt"));
}

#[test]
fn a_token_for_one_node_enrols_one_key_at_one_issuer() {
    let fixture = Fixture::new();
    let token = fixture.token("lb-4");
    assert_refused(fixture.enrol(LON, &token, "first"), "for another issuer");

    let node = fixture.enrol(FRA, &token, "first").unwrap();
    assert_eq!(node.node_id(), Some(id("lb-4")));
    assert_eq!(node.zone(), Some("fra"));
    assert!(fixture.admits(&node));

    assert_refused(fixture.enrol(FRA, &token, "second"), "used already");
    let enrolled_again = fixture.enrol(FRA, &token, "first").unwrap();
    assert_eq!(enrolled_again.key().secret_der(), node.key().secret_der());

    let next_day = fixture.request(FRA, &token.certified_key().cert, NO_CSR, wall_now() + DAY);
    assert_refused(next_day, "it expired at");
}

#[test]
fn each_issuer_counts_the_uses_of_a_group_token_and_ids_follow_from_keys() {
    let fixture = Fixture::new();
    let token = fixture.group_token(2);

    let first = fixture.enrol(FRA, &token, "a").unwrap().node_id().unwrap();
    let second = fixture.enrol(FRA, &token, "b").unwrap().node_id().unwrap();
    assert_ne!(first, second);
    assert!(token.info().may_enrol(&first), "{first}");

    assert_refused(fixture.enrol(FRA, &token, "c"), "used up");
    let enrolled_again = fixture.enrol(FRA, &token, "a").unwrap();
    assert_eq!(enrolled_again.node_id(), Some(first));

    fixture.enrol(LON, &token, "c").unwrap();
}

#[test]
fn a_renewal_keeps_key_name_and_origin_at_any_issuer() {
    let fixture = Fixture::new();
    let node = fixture.enrol(FRA, &fixture.token("lb-4"), "a").unwrap();

    let renewed = fixture.renew(LON, &node, Duration::ZERO).unwrap();
    assert_eq!(renewed.zone(), Some("fra"));
    assert_eq!(renewed.issuer().unwrap().address, "lon.example:7947");
    assert!(fixture.admits(&renewed));
    assert_ne!(renewed.serial(), node.serial());

    let other = fixture.enrol(FRA, &fixture.token("lb-5"), "b").unwrap();
    assert!(node.with_chain(&to_bytes(other.chain())).is_err());
    assert!(node.with_chain(&[]).is_err());

    // Of its 30 days, a certificate has between a half and a third left when it is renewed.
    for (jitter, days_remaining) in [(0, 15), (u16::MAX, 10)] {
        let renews_at = node.renewal_time(None, jitter);
        let remaining = node.not_after().duration_since(renews_at).unwrap();
        assert_eq!(remaining.as_secs() / DAY.as_secs(), days_remaining);
    }
}

#[test]
fn only_a_single_node_is_renewed_after_its_expiry_and_only_within_the_grace() {
    let fixture = Fixture::new();
    let single_node = fixture.enrol(FRA, &fixture.token("lb-4"), "a").unwrap();
    let group_node = fixture.enrol(FRA, &fixture.group_token(1), "b").unwrap();

    // A certificate lasts 30 days, and the grace period is 30 more.
    fixture.renew(LON, &single_node, DAY * 59).unwrap();
    let too_late = fixture.renew(LON, &single_node, DAY * 61);
    assert_refused(too_late, "the grace after that is over");

    fixture.renew(LON, &group_node, DAY * 29).unwrap();
    assert_refused(fixture.renew(LON, &group_node, DAY * 31), "get no grace");

    let issued_by_root = fixture.renew(FRA, &fixture.member(), Duration::ZERO);
    assert_refused(issued_by_root, "does not come from a token");
}

#[test]
fn revoking_an_id_invalidates_all_its_certificates_and_tokens_but_not_a_new_one() {
    let fixture = Fixture::new();

    // All rounds run within about a second, which is the resolution of the timestamps.
    for round in 0..3 {
        let token = fixture.token("lb-4");
        let unused_token = fixture.token("lb-4");
        let node = fixture.enrol(FRA, &token, "a").unwrap();
        let renewed = fixture.renew(LON, &node, Duration::ZERO).unwrap();
        assert!(fixture.admits(&renewed), "round {round}");

        fixture.authority.revoke_node(&id("lb-4")).unwrap();
        assert!(!fixture.admits(&node), "round {round}");
        assert!(!fixture.admits(&renewed), "round {round}");
        assert_refused(fixture.renew(FRA, &renewed, DAY * 31), "it was revoked");
        assert_refused(fixture.enrol(FRA, &token, "a"), "id was revoked");
        assert_refused(fixture.enrol(FRA, &unused_token, "b"), "id was revoked");
    }

    let misspelt = fixture.authority.revoke_node(&id("lb-5"));
    assert!(misspelt.is_err(), "an unknown id is refused");
}

#[test]
fn a_new_token_for_an_id_replaces_its_key_and_no_token_replaces_another_node() {
    let fixture = Fixture::new();
    let old = fixture.enrol(FRA, &fixture.token("lb-4"), "a").unwrap();
    let new = fixture.enrol(FRA, &fixture.token("lb-4"), "a").unwrap();
    assert_ne!(old.key().secret_der(), new.key().secret_der());

    let other_node = fixture.token("lb-5");
    assert_refused(fixture.enrol(FRA, &other_node, "a"), "a valid one of lb-4");

    let other_cluster = Fixture::new().token("lb-4");
    assert_refused(
        fixture.enrol(FRA, &other_cluster, "a"),
        "of another cluster",
    );
}

#[test]
fn no_issuer_gives_a_revoked_node_of_a_group_its_id_back() {
    let fixture = Fixture::new();
    let token = fixture.group_token(5);
    let revoked = fixture.enrol(FRA, &token, "a").unwrap();
    let valid = fixture.enrol(FRA, &token, "b").unwrap();

    let node_id = revoked.node_id().unwrap();
    fixture.authority.revoke_node(&node_id).unwrap();

    assert_refused(fixture.enrol(LON, &token, "a"), "id was revoked");
    assert!(!fixture.admits(&revoked));
    assert!(fixture.admits(&valid));
}

#[test]
fn a_group_token_readmits_a_host_only_if_it_follows_the_revocation_even_within_a_second() {
    let fixture = Fixture::new();
    let node = fixture.enrol(FRA, &fixture.group_token(5), "a").unwrap();
    let node_id = node.node_id().unwrap();

    let earlier = fixture.group_token(5);
    fixture.authority.revoke_node(&node_id).unwrap();
    let later = fixture.group_token(5);
    let crls = fixture.member().crl_ders();

    let with_earlier_token = revoked_host(&fixture, earlier);
    let error = with_earlier_token.check_readmitted(&crls).unwrap_err();
    assert!(error.to_string().contains("was revoked after it was made"));

    let with_later_token = revoked_host(&fixture, later);
    with_later_token.check_readmitted(&crls).unwrap();
}

/// The host `a`, about to enrol again after its revocation.
fn revoked_host(fixture: &Fixture, token: Token) -> EnrollingHost {
    let paths = file_paths(&fixture.dir.join("a"));
    EnrollingHost::replacing(OldCertificate::Revoked, token, paths, wall_now()).unwrap()
}

#[test]
fn only_a_list_of_the_root_that_names_the_node_proves_its_revocation() {
    let fixture = Fixture::new();
    let node_a = fixture.enrol(FRA, &fixture.token("a"), "a").unwrap();
    let node_b = fixture.enrol(FRA, &fixture.token("b"), "b").unwrap();
    let revoked_client = node_a.issuer_client();
    let valid_client = node_b.issuer_client();

    fixture.authority.revoke_node(&id("a")).unwrap();
    let other = Fixture::new();
    other.authority.revoke_id(&id("b")).unwrap();
    let crls = [fixture.member().crl_ders(), other.member().crl_ders()].concat();

    assert!(
        revoked_client
            .proof_of_revocation(&crls, wall_now())
            .is_some()
    );
    assert!(
        revoked_client
            .proof_of_revocation(&[], wall_now())
            .is_none()
    );
    assert!(
        valid_client
            .proof_of_revocation(&crls, wall_now())
            .is_none()
    );
}

#[test]
fn a_revoked_token_enrols_nobody_and_its_nodes_stay_unless_they_are_revoked_with_it() {
    let fixture = Fixture::new();
    let token = fixture.group_token(5);
    let serial = &token.info().serial;
    let enrolled = fixture.enrol(FRA, &token, "a").unwrap();
    let node = fixture.renew(LON, &enrolled, Duration::ZERO).unwrap();

    fixture.authority.revoke_token(serial).unwrap();
    assert_refused(fixture.enrol(FRA, &token, "b"), "it was revoked");
    let renewed = fixture.renew(FRA, &node, Duration::ZERO).unwrap();
    assert!(fixture.admits(&renewed));

    fixture.authority.revoke_token_with_nodes(serial).unwrap();
    assert!(!fixture.admits(&node));
}

#[test]
fn revoking_an_issuer_revokes_its_nodes_unless_they_renewed_elsewhere() {
    let fixture = Fixture::new();
    let node = fixture.enrol(FRA, &fixture.token("lb-4"), "a").unwrap();
    let moved = fixture.renew(LON, &node, Duration::ZERO).unwrap();

    let serial = &fixture.issuers[FRA].info().serial;
    fixture.authority.revoke_issuer(serial).unwrap();

    assert!(!fixture.admits(&node));
    assert!(fixture.admits(&moved));
    assert_refused(fixture.renew(LON, &node, Duration::ZERO), "it was revoked");
}

#[test]
fn a_token_signed_by_an_issuer_is_refused() {
    let fixture = Fixture::new();

    let mut params = base_params(Validity::days(1)).unwrap();
    params.serial_number = Some(0x4f0a.into());
    let attributes = [
        ("group", "edge".into()),
        ("uses", "5".into()),
        ("since", "1".into()),
    ];
    let mut subject = rcgen::DistinguishedName::new();
    SubjectAttributes::add_to(&mut subject, &attributes);
    let purposes = [rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    let params = leaf_params(params, "spiffe://edge/token/4f0a", subject, &purposes).unwrap();

    let issuer = &fixture.issuers[FRA];
    let token = issuer
        .signer()
        .certify(&params, &new_key().unwrap(), &Grants::default())
        .unwrap();
    let chain = [token, issuer.certificate().clone()];

    let answer = fixture.request(LON, &chain, NO_CSR, wall_now());
    assert_refused(answer, "the root did not make it");
}

#[test]
fn an_issuers_revocation_list_cannot_revoke_a_node_id() {
    let fixture = Fixture::new();
    let node = fixture.enrol(FRA, &fixture.token("lb-4"), "a").unwrap();

    let later = rcgen::date_time_ymd(2120, 1, 1);
    let entry = rcgen::RevokedCertParams {
        serial_number: serial_for_node("lb-4").into(),
        revocation_time: later,
        reason_code: None,
        invalidity_date: None,
    };
    let crl_params = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: later,
        crl_number: 2.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![entry],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let crl = crl_params
        .signed_by(fixture.issuers[FRA].signer().issuer)
        .unwrap();

    let node = node.with_lists(&[crl.der().clone()], "the list").unwrap();
    let has_crl = node.lists().iter().any(|crl| crl.entries == 1);
    assert!(has_crl, "the list was accepted");
    assert!(!node.is_revoked(wall_now()));
}

#[test]
fn neither_a_member_nor_another_clusters_issuer_passes_as_an_issuer() {
    let fixture = Fixture::new();
    let other = Fixture::new();
    let token = fixture.token("lb-4");
    let paths = file_paths(&fixture.dir.join("a"));
    let host = EnrollingHost::new(token.clone(), paths, wall_now()).unwrap();

    let member = fixture.member();
    let member_chain = [member.chain(), member.roots()].concat();
    let mut with_our_root = server_chain(&other);
    with_our_root.extend_from_slice(member.roots());

    let node = fixture.enrol(FRA, &token, "a").unwrap();
    for client in [host.issuer_client(), node.issuer_client()] {
        let check = |chain: &[_]| client.check_issuer(chain, unix_time(wall_now()));

        check(&server_chain(&fixture)).unwrap();
        assert_refused(check(&member_chain), "it is no issuer");
        assert!(check(&server_chain(&other)).is_err());
        assert!(check(&with_our_root).is_err());
        assert!(check(&[]).is_err());
    }
}

/// The chain that the second issuer presents on its port.
fn server_chain(fixture: &Fixture) -> Vec<CertificateDer<'static>> {
    let member = fixture.member();
    let key = fixture.issuers[LON].server_key(member.roots()).unwrap();
    key.cert.clone()
}

#[test]
fn no_member_admits_a_token_or_an_issuers_server_certificate_as_a_node() {
    let fixture = Fixture::new();
    let member = fixture.member();
    let token = fixture.token("lb-4");
    let server_key = fixture.issuers[FRA].server_key(member.roots()).unwrap();
    let policy = Policy {
        shared_certificate: true,
        crl_required: false,
    };
    let trust = Trust::new(&member, policy).unwrap();

    for presented in [token.certified_key(), server_key] {
        for role in [Role::Dialled, Role::Dialler, Role::Signer] {
            let result = trust.authenticate(&presented.cert, role, unix_time(wall_now()));
            assert!(result.is_err());
        }
    }
}

#[test]
fn issuers_and_tokens_are_stored_and_a_rotation_waits_for_the_old_roots_issuers() {
    let fixture = Fixture::new();
    let token = fixture.token("lb-4");
    let ca_dir = fixture.dir.join("ca");

    fixture.authority.write_to(&ca_dir).unwrap();
    let mut authority = Authority::load(&ca_dir).unwrap();
    assert_eq!(authority.issuers(), fixture.authority.issuers());
    assert_eq!(authority.tokens(), vec![token.info().clone()]);
    assert!(
        fs::read_dir(ca_dir.join("issued")).is_err(),
        "older versions would refuse these records there"
    );

    authority.begin_rotation().unwrap();
    let new_token = authority.create_token(&TokenTerms::for_node(id("lb-5")));
    assert!(new_token.is_err(), "the new root has no issuer");
    let error = authority.finish_rotation(&Shown::default()).unwrap_err();
    assert!(error.to_string().contains("issuer fra"));

    for issuer in authority.issuers() {
        authority.revoke_issuer(&issuer.serial).unwrap();
    }
    authority.finish_rotation(&Shown::default()).unwrap();
}

mod slow {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::identity::file::killed::{EXIT_CODE, exit_at_step};

    /// Loads the fixture from a directory, which a killed process and its parent share.
    fn load_fixture(dir: &Path) -> (Fixture, Token) {
        let issuer =
            Issuer::from_pem_files(dir.join("issuer.pem"), dir.join("issuer.key")).unwrap();
        let fixture = Fixture {
            authority: Authority::load(dir.join("ca")).unwrap(),
            issuers: [issuer.clone(), issuer],
            dir: dir.into(),
            _temp_dir: None,
        };
        let token = Token::read_file(dir.join("token")).unwrap();
        (fixture, token)
    }

    /// One process plays both sides, so killing it at a step simulates the crash of either side,
    /// with the answer lost.
    #[test]
    fn after_a_kill_at_any_step_the_retry_succeeds_and_the_token_yields_no_second_key() {
        const NAME: &str = "identity::enrolment::tests::slow::after_a_kill_at_any_step_the_retry_succeeds_and_the_token_yields_no_second_key";

        // The child process runs this branch.
        let killed_dir = std::env::var_os("TEST_KILLED_DIR");
        let killed_at = std::env::var("TEST_KILLED_AT");
        if let (Some(dir), Ok(step)) = (killed_dir, killed_at) {
            let (fixture, token) = load_fixture(Path::new(&dir));
            exit_at_step(step.parse().unwrap());
            fixture.enrol(FRA, &token, "host").unwrap();
            return;
        }

        for step in 1.. {
            let original = Fixture::new();
            let token = original.token("lb-4");
            let ca_dir = original.dir.join("ca");
            token.write_to(original.dir.join("token")).unwrap();
            original.authority.write_to(ca_dir).unwrap();
            original.issuers[FRA].write_to(&original.dir).unwrap();

            let mut child = Command::new(std::env::current_exe().unwrap());
            child
                .args(["--exact", NAME])
                .env("TEST_KILLED_DIR", &original.dir)
                .env("TEST_KILLED_AT", step.to_string());
            let status = child.stdout(Stdio::null()).status().unwrap();
            assert!(
                status.success() || status.code() == Some(EXIT_CODE),
                "{status}"
            );

            let (fixture, token) = load_fixture(&original.dir);
            let node = fixture.enrol(FRA, &token, "host").unwrap();
            assert!(fixture.admits(&node), "step {step}");
            assert_refused(fixture.enrol(FRA, &token, "thief"), "used already");

            if status.success() {
                let min_crash_points = 20;
                assert!(step > min_crash_points, "only {step} steps");
                return;
            }
        }
    }
}

#[test]
fn only_an_issuer_that_has_the_grants_enrols_and_renews_with_them() {
    let grant_count_max = 32;
    let grants: Grants = (0..grant_count_max)
        .map(|index| {
            let longest_type_name = format!("{index:064}");
            Grants::writes(&longest_type_name).unwrap()
        })
        .collect();
    let fixture = Fixture::with_grants(&grants);

    let params = TokenTerms::for_group(id("ops"), 2).with_grants(grants.clone());
    let token = fixture.authority.create_token(&params).unwrap();
    assert_eq!(token.addresses, ["fra.example:7947"]);

    assert_refused(fixture.enrol(LON, &token, "a"), "this one may grant none");
    let node = fixture.enrol(FRA, &token, "a").unwrap();

    assert_refused(fixture.renew(LON, &node, DAY), "this one may grant none");
    assert_eq!(fixture.renew(FRA, &node, DAY).unwrap().grants(), grants);

    let ungranted = fixture.enrol(FRA, &fixture.token("lb-4"), "b").unwrap();
    assert!(ungranted.grants().is_empty());
}

#[test]
fn a_token_is_refused_if_its_issuer_is_missing_the_grant() {
    let drains = Grants::writes("drain").unwrap();
    let fixture = Fixture::with_grants(&drains);
    let params = TokenTerms::for_node(id("ops")).with_grants(drains);

    let operator = fixture.try_token(&params.clone().with_grants(Grants::operator()));
    assert_refused(operator, "no valid issuer may grant operator");

    let at_other_issuer = fixture.try_token(&params.clone().at_issuer("lon"));
    assert_refused(at_other_issuer, "issuer lon may not grant writes:drain");

    let in_other_zone = fixture.try_token(&params.in_zone("lon")).unwrap();
    fixture.enrol(FRA, &in_other_zone, "a").unwrap();
}

#[test]
fn a_renewal_does_not_make_a_grant_effective_that_an_ungranted_issuer_wrote() {
    let fixture = Fixture::with_grants(&Grants::operator());
    let node = fixture.enrol(FRA, &fixture.token("lb-4"), "a").unwrap();

    let forged_chain = fixture.recertify(LON, &node, &Grants::operator());
    let forged = node.with_chain(&forged_chain).unwrap();
    assert!(fixture.admits(&forged));
    assert!(forged.grants().is_empty());

    let renewed = fixture.renew(FRA, &forged, DAY).unwrap();
    assert!(renewed.grants().is_empty());
}

#[test]
fn a_node_refuses_an_answer_that_drops_its_grants() {
    let fixture = Fixture::with_grants(&Grants::operator());
    let (token, node) = fixture.enrol_operator();
    let chain = fixture.recertify(FRA, &node, &Grants::default());

    let renewed = node.with_chain(&chain).map_err(|error| error.to_string());
    assert_refused(renewed, "changes the node's grants");

    let paths = file_paths(&fixture.dir.join("ops"));
    let host = EnrollingHost::new(token, paths, wall_now()).unwrap();
    let answer = EnrolmentAnswer {
        chain: &chain,
        roots: &[],
        crls: &[],
        seeds: &[],
        roles: None,
    };
    let completed = host
        .complete(&answer, Policy::default(), wall_now())
        .map_err(|error| error.to_string());
    assert_refused(completed, "other grants than the token");
}

#[test]
fn an_enrolled_signer_is_revoked_with_its_id_its_token_or_its_issuer() {
    let revocations: [fn(&Fixture, &Token) -> _; 3] = [
        |fixture, _| fixture.authority.revoke_id(&id("ops")),
        |fixture, token| {
            let serial = &token.info().serial;
            fixture.authority.revoke_token_with_nodes(serial)
        },
        |fixture, _| {
            let serial = &fixture.issuers[FRA].info().serial;
            fixture.authority.revoke_issuer(serial)
        },
    ];

    for revoke in revocations {
        let fixture = Fixture::with_grants(&Grants::operator());
        let (token, node) = fixture.enrol_operator();
        assert!(!is_operator_revoked(&fixture, &node));
        assert_eq!(fixture.authority.operators().len(), 1);

        revoke(&fixture, &token).unwrap();

        assert!(is_operator_revoked(&fixture, &node));
        assert_eq!(fixture.authority.operators().len(), 0);
    }
}

/// Whether a member sees the signer `ops` as revoked. Asserts that its grant is reported either
/// way.
#[track_caller]
fn is_operator_revoked(fixture: &Fixture, node: &Identity) -> bool {
    let trust = Trust::new(&fixture.member(), Policy::default()).unwrap();
    let chain = Signer::new(node).chain();
    let rights = trust.signer_rights(&id("ops"), &chain).unwrap();

    assert_eq!(rights.grants, Grants::operator());
    rights.is_revoked
}
