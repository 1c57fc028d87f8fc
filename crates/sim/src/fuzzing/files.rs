//! Fuzz targets for configuration, PEM, revocation lists and SPIFFE names. They read no files.

use std::{ffi::OsString, sync::LazyLock, time::Duration};

use phalanx_node::{
    Config,
    identity::{
        Authority, Identity, Policy, Role, SpiffeName, Trust, encode_pem, encode_pem_key, unix_time,
    },
    internals::{ConfigInternals, IdentityInternals},
};
use phalanx_proto::{Error, NodeId};
use rustls::pki_types::CertificateDer;

/// The maximum length of an error message. A message that grew with its input would flood a log.
const ERROR_LEN_MAX: usize = 64 * 1024;
const DAY: Duration = Duration::from_hours(24);
const YEAR: Duration = Duration::from_hours(365 * 24);
/// The maximum number of times that one placeholder is replaced in an input.
const EXPANSIONS_MAX: usize = 2;
/// The length that an error which quotes untrusted text must stay below.
const ONE_LINE_LEN_BOUND: usize = 1_000;

/// Parses a TOML file, or environment variables with one per line.
pub(super) fn config(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };

    let text = String::from_utf8_lossy(bytes);
    let is_toml = selector & 1 == 0;
    let parsed = if is_toml {
        Config::from_toml(&text)
    } else {
        Config::default().with_variables(text.lines().map(parse_variable))
    };
    let mut config = match parsed {
        Ok(config) => config,
        Err(error) => return check_error(&error),
    };

    // The input may name any path, and no file must be read.
    config.tls = phalanx_node::TlsConfig::default();
    config.enabled = false;

    match config.check() {
        Ok(checked) => {
            assert!(config.ping_timeout < config.ping_interval);
            assert!(!config.gossip_interval.is_zero());
            assert!(config.tombstone_ttl <= YEAR);
            assert!(checked.seeds.len() <= config.seeds.len());
        }
        Err(error) => check_error(&error),
    }
}

fn parse_variable(line: &str) -> (OsString, OsString) {
    let (name, value) = line.split_once('=').unwrap_or((line, ""));
    (name.into(), value.into())
}

/// Parses CA certificates, a chain and a key, or verifies a peer's chain.
pub(super) fn pem(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };

    // The input is three PEM files, a CA's DER, a node certificate's DER, or a peer's chain.
    match selector % 4 {
        0 => check_pem_files(bytes),
        1 => {
            let ca = armoured("CERTIFICATE", bytes);
            check_identity(&ca, &fixture_file("@CERT@"), &fixture_file("@KEY@"));
        }
        2 => {
            let cert = armoured("CERTIFICATE", bytes);
            check_identity(&fixture_file("@CA@"), &cert, &fixture_file("@KEY@"));
        }
        _ => verify_chain(bytes),
    }
}

/// Loads an identity from three files, which are concatenated in `bytes` with the ASCII file
/// separator between them.
fn check_pem_files(bytes: &[u8]) {
    let text = expand_placeholders(&String::from_utf8_lossy(bytes));
    let mut files = text.split('\x1c').map(str::as_bytes);

    let ca = files.next().unwrap_or_default();
    let cert = files.next().unwrap_or_default();
    let key = files.next().unwrap_or_default();
    check_identity(ca, cert, key);
}

fn check_identity(ca: &[u8], cert: &[u8], key: &[u8]) {
    let identity = match Identity::from_pem(ca, cert, key) {
        Ok(identity) => identity,
        Err(error) => return check_error(&error),
    };

    let leaf = &identity.chain()[0];
    let name = SpiffeName::from_certificate(leaf).expect("loading has parsed the name");
    assert_eq!(identity.cluster_name(), name.cluster);

    if let Err(error) = identity.check_usable(Policy::default(), FIXTURE.now()) {
        check_error(&error);
    }
}

/// Verifies a chain of length-prefixed certificates as a handshake does. Only the fixture's
/// certificate may pass.
fn verify_chain(bytes: &[u8]) {
    let mut chain = Vec::new();
    let mut rest = bytes;
    while let Some((prefix, after_prefix)) = rest.split_first_chunk::<2>() {
        let declared_len = usize::from(u16::from_be_bytes(*prefix));
        let len = declared_len.min(after_prefix.len());
        let (certificate, after_certificate) = after_prefix.split_at(len);
        chain.push(CertificateDer::from(certificate));
        rest = after_certificate;
    }

    let fixture_leaf = &FIXTURE.identity.chain()[0];
    for role in [Role::Dialler, Role::Dialled] {
        let now = unix_time(FIXTURE.now());
        match FIXTURE.trust.authenticate(&chain, role, now) {
            Ok(_) => assert!(chain.contains(fixture_leaf), "a foreign chain was accepted"),
            Err(rejection) => assert!(rejection.reason.len() <= ERROR_LEN_MAX),
        }
    }

    if let Some(leaf) = chain.first()
        && let Ok(name) = SpiffeName::from_certificate(leaf)
    {
        assert_eq!(SpiffeName::parse(&name.to_string()), Ok(name));
    }
}

/// Parses a revocation list (CRL), given as PEM or DER.
pub(super) fn crl(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };

    let is_pem = selector & 1 == 0;
    let pem = if is_pem {
        expand_placeholders(&String::from_utf8_lossy(bytes)).into_bytes()
    } else {
        armoured("X509 CRL", bytes)
    };
    let identity = match FIXTURE.identity.clone().with_crl_pem(&pem) {
        Ok(identity) => identity,
        Err(error) => return check_error(&error),
    };

    // CRLs of other issuers are ignored.
    assert!(identity.lists().len() <= 1, "at most one list per issuer");
    let trust = Trust::new(&identity, Policy::default());
    assert!(trust.is_ok(), "an accepted list cannot be used");

    // Loading a CRL again changes nothing.
    let reloaded = identity.clone().with_crl_pem(&pem);
    assert!(reloaded.is_ok_and(|reloaded| reloaded.crls() == identity.crls()));
}

/// Parses a SPIFFE name, from text or from a certificate.
pub(super) fn spiffe(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };

    let is_certificate = selector & 1 == 1;
    if is_certificate {
        match SpiffeName::from_certificate(&CertificateDer::from(bytes)) {
            Ok(name) => assert_eq!(SpiffeName::parse(&name.to_string()), Ok(name)),
            Err(reason) => check_one_line(&reason),
        }
        return;
    }

    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    match SpiffeName::parse(text) {
        Ok(name) => assert_eq!(name.to_string(), text, "a name has only one spelling"),
        Err(reason) => check_one_line(&reason),
    }
}

/// Checks an error that quotes untrusted text: at most 80 characters, each escaped to at most ten.
fn check_one_line(reason: &str) {
    assert!(reason.len() < ONE_LINE_LEN_BOUND, "{reason:?}");
    assert!(!reason.contains(char::is_control), "{reason:?}");
}

/// Checks that an error's text is neither empty nor too long.
fn check_error(error: &Error) {
    let len = error.to_string().len();
    assert!(
        (1..=ERROR_LEN_MAX).contains(&len),
        "an error of {len} bytes"
    );
}

/// Replaces placeholders such as `@KEY@` with the fixture's files, so that the corpus needs no
/// private key.
fn expand_placeholders(text: &str) -> String {
    let mut expanded = text.to_owned();
    for placeholder in ["@CA@", "@CERT@", "@KEY@", "@CRL@"] {
        if expanded.contains(placeholder) {
            let file = fixture_file(placeholder);
            let contents = String::from_utf8_lossy(&file);
            expanded = expanded.replacen(placeholder, &contents, EXPANSIONS_MAX);
        }
    }
    expanded
}

/// Wraps DER in a PEM block.
fn armoured(label: &str, der: &[u8]) -> Vec<u8> {
    encode_pem(label, der).into_bytes()
}

fn fixture_file(placeholder: &str) -> Vec<u8> {
    match placeholder {
        "@CA@" => FIXTURE.ca.clone(),
        "@CERT@" => FIXTURE.cert.clone(),
        "@KEY@" => FIXTURE.key.clone(),
        _ => FIXTURE.crl.clone(),
    }
}

/// A CA and a node identity, generated by each process. Signatures differ between runs; an input's
/// outcome does not.
pub(super) struct IdentityFixture {
    pub(super) identity: Identity,
    trust: Trust,
    ca: Vec<u8>,
    cert: Vec<u8>,
    key: Vec<u8>,
    pub(super) crl: Vec<u8>,
}

pub(super) static FIXTURE: LazyLock<IdentityFixture> =
    LazyLock::new(|| generate_fixture().expect("the fixture can be generated"));

impl IdentityFixture {
    /// A day before the node's certificate expires.
    fn now(&self) -> std::time::SystemTime {
        self.identity.not_after() - DAY
    }
}

fn generate_fixture() -> Result<IdentityFixture, Error> {
    let authority = Authority::generate("edge")?;
    let identity = authority.issue(&NodeId::new("a")?)?;
    let revoked_identity = authority.issue(&NodeId::new("lost")?)?;
    authority.revoke(&revoked_identity)?;

    let cert = identity
        .chain()
        .iter()
        .flat_map(|der| armoured("CERTIFICATE", der))
        .collect();
    let key = identity.secret().map_or_default(encode_pem_key);

    Ok(IdentityFixture {
        trust: Trust::new(&identity, Policy::default())?,
        ca: authority.ca_pem(),
        cert,
        key: key.into_bytes(),
        crl: authority.crl_pem(),
        identity,
    })
}
