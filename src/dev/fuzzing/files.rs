//! Fuzz targets for configuration, PEM, revocation lists and SPIFFE names. They read no files.

use std::{ffi::OsString, sync::LazyLock, time::Duration};

use rustls::pki_types::CertificateDer;

use crate::{
    Authority, Config, Error, Identity, NodeId,
    identity::{Policy, Role, SpiffeName, Trust, armour, armour_key, unix_time},
};

/// The longest error text. One that grew with its input would flood a log.
const ERROR_LEN_MAX: usize = 64 * 1024;

/// Parses a TOML file, or environment variables with one per line.
pub(super) fn config(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    let text = String::from_utf8_lossy(bytes);
    let parsed = if selector & 1 == 0 {
        Config::from_toml(&text)
    } else {
        let variables = text.lines().map(|line| {
            let (name, value) = line.split_once('=').unwrap_or((line, ""));
            (OsString::from(name), OsString::from(value))
        });
        Config::default().with_variables(variables)
    };
    let mut config = match parsed {
        Ok(config) => config,
        Err(error) => return check_error(&error),
    };
    // The input may name any path, and no file must be read.
    config.tls = crate::TlsConfig::default();
    config.enabled = false;
    match config.check() {
        Ok(checked) => {
            assert!(
                config.ping_timeout < config.ping_interval && !config.gossip_interval.is_zero()
            );
            assert!(config.tombstone_ttl <= Duration::from_secs(31_536_000));
            assert!(checked.seeds.len() <= config.seeds.len());
        }
        Err(error) => check_error(&error),
    }
}

/// Parses CA certificates, a chain and a key, or verifies a peer's chain.
pub(super) fn pem(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    match selector % 4 {
        0 => {
            let text = String::from_utf8_lossy(bytes);
            let filled = filled(&text);
            let mut parts = filled.split('\x1c').map(str::as_bytes);
            let mut part = || parts.next().unwrap_or_default();
            assembled(part(), part(), part());
        }
        1 => assembled(
            &armoured("CERTIFICATE", bytes),
            &text_of("@CERT@"),
            &text_of("@KEY@"),
        ),
        2 => assembled(
            &text_of("@CA@"),
            &armoured("CERTIFICATE", bytes),
            &text_of("@KEY@"),
        ),
        _ => verify_chain(bytes),
    }
}

fn assembled(ca: &[u8], cert: &[u8], key: &[u8]) {
    match Identity::from_pem(ca, cert, key) {
        Ok(identity) => {
            let name =
                SpiffeName::from_certificate(&identity.chain()[0]).expect("it was read before");
            assert_eq!(identity.cluster_name(), name.cluster);
            if let Err(error) = identity.check_usable(Policy::default(), OWN.now()) {
                check_error(&error);
            }
        }
        Err(error) => check_error(&error),
    }
}

/// Verifies a chain of length-prefixed certificates as a handshake does. Only the fixture's
/// certificate may pass.
fn verify_chain(bytes: &[u8]) {
    let mut chain = Vec::new();
    let mut rest = bytes;
    while let Some((len, after)) = rest.split_first_chunk::<2>() {
        let (certificate, after) =
            after.split_at(usize::from(u16::from_be_bytes(*len)).min(after.len()));
        chain.push(CertificateDer::from(certificate));
        rest = after;
    }
    for role in [Role::Dialler, Role::Dialled] {
        match OWN.trust.judge(&chain, role, unix_time(OWN.now())) {
            Ok(_) => assert!(
                chain.contains(&OWN.identity.chain()[0]),
                "a stranger got in"
            ),
            Err(rejection) => assert!(rejection.reason.len() <= ERROR_LEN_MAX),
        }
    }
    if let Some(Ok(name)) = chain.first().map(SpiffeName::from_certificate) {
        assert_eq!(SpiffeName::parse(&name.to_string()), Ok(name));
    }
}

/// Parses a revocation list, given as PEM or DER.
pub(super) fn crl(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    let pem = match selector % 2 {
        0 => filled(&String::from_utf8_lossy(bytes)).into_bytes(),
        _ => armoured("X509 CRL", bytes),
    };
    match OWN.identity.clone().with_crl_pem(&pem) {
        Ok(identity) => {
            // Lists of other issuers are ignored.
            assert!(identity.lists().len() <= 1, "one list of one authority");
            assert!(
                Trust::new(&identity, Policy::default()).is_ok(),
                "a list that was taken cannot be used"
            );
            // Loading a list again changes nothing.
            let reloaded = identity.clone().with_crl_pem(&pem);
            assert!(reloaded.is_ok_and(|again| again.crls() == identity.crls()));
        }
        Err(error) => check_error(&error),
    }
}

/// Parses a SPIFFE name, from text or from a certificate.
pub(super) fn spiffe(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    if selector & 1 == 1 {
        return match SpiffeName::from_certificate(&CertificateDer::from(bytes)) {
            Ok(name) => assert_eq!(SpiffeName::parse(&name.to_string()), Ok(name)),
            Err(reason) => is_one_line(&reason),
        };
    }
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    match SpiffeName::parse(text) {
        Ok(name) => assert_eq!(name.to_string(), text, "one name has one spelling"),
        Err(reason) => is_one_line(&reason),
    }
}

/// Checks an error that quotes untrusted text: at most 80 characters, each escaped to at most ten.
fn is_one_line(reason: &str) {
    assert!(
        reason.len() < 1_000 && !reason.contains(char::is_control),
        "{reason:?}"
    );
}

/// Checks that an error's text is neither empty nor too long.
fn check_error(error: &Error) {
    let text = error.to_string();
    assert!(
        !text.is_empty() && text.len() <= ERROR_LEN_MAX,
        "an error of {} bytes",
        text.len()
    );
}

/// Replaces placeholders such as `@KEY@` with the fixture's files, so that the corpus needs no
/// private key.
fn filled(text: &str) -> String {
    let mut expanded = text.to_owned();
    for placeholder in ["@CA@", "@CERT@", "@KEY@", "@CRL@"] {
        if expanded.contains(placeholder) {
            expanded = expanded.replacen(
                placeholder,
                &String::from_utf8_lossy(&text_of(placeholder)),
                2,
            );
        }
    }
    expanded
}

fn armoured(label: &str, der: &[u8]) -> Vec<u8> {
    armour(label, der).into_bytes()
}

fn text_of(placeholder: &str) -> Vec<u8> {
    match placeholder {
        "@CA@" => OWN.ca.clone(),
        "@CERT@" => OWN.cert.clone(),
        "@KEY@" => OWN.key.clone(),
        _ => OWN.crl.clone(),
    }
}

/// A CA and a node identity, generated by each process. Signatures differ between runs; an input's
/// outcome does not.
pub(super) struct Own {
    pub(super) identity: Identity,
    trust: Trust,
    ca: Vec<u8>,
    cert: Vec<u8>,
    key: Vec<u8>,
    pub(super) crl: Vec<u8>,
}

pub(super) static OWN: LazyLock<Own> = LazyLock::new(|| own().expect("an authority can be made"));

impl Own {
    /// A day before the node's certificate expires.
    fn now(&self) -> std::time::SystemTime {
        self.identity.not_after() - Duration::from_secs(86_400)
    }
}

fn own() -> Result<Own, Error> {
    let authority = Authority::generate("edge")?;
    let identity = authority.issue(&NodeId::new("a")?)?;
    authority.revoke(&authority.issue(&NodeId::new("lost")?)?)?;
    let cert = identity
        .chain()
        .iter()
        .flat_map(|der| armoured("CERTIFICATE", der))
        .collect();
    Ok(Own {
        trust: Trust::new(&identity, Policy::default())?,
        ca: authority.ca_pem(),
        cert,
        key: identity
            .secret()
            .map(armour_key)
            .unwrap_or_default()
            .into_bytes(),
        crl: authority.crl_pem(),
        identity,
    })
}
