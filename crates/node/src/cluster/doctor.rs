//! Diagnoses a configuration file without starting a node. Binds the node's port briefly, and
//! contacts only issuers.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, SystemTime},
};

use phalanx_proto::{ConfigFault, Error, NodeId, internals::ConfigFaultInternals, util::display};

use crate::{
    Config,
    config::{
        Advertise, CheckedConfig, Host, SEEDS_FILE_LEN_MAX, Seed, add_unreported, is_loopback,
        parse_seeds_file, read_bounded,
    },
    identity::{ExpiryPhase, Identity, diagnose},
    net::reachability,
    util::{clock, files::Replacement},
};
#[cfg(feature = "authority")]
use crate::{driver::identity::enrolment::dry_run, identity::enrolment::contacts::Contacts};

/// The maximum number of seeds that are checked.
const SEEDS_MAX: usize = 32;
/// The time limit of each check that resolves names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The permissions of the file that tests whether a directory is writable.
const OWNER_ONLY_MODE: u32 = 0o600;

/// The errors and warnings of a configuration file.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let path = dir.path().join("lb.toml");
/// std::fs::write(&path, "[cluster]\nenabled = true\nbind-port = 0\ngossip-fanout = 0")?;
/// let diagnosis = phalanx::Diagnosis::of_file(&path);
/// let keys: Vec<_> = diagnosis.faults.iter().map(|fault| fault.key.as_str()).collect();
/// assert_eq!(keys, ["gossip-fanout", "tls"]); // both at once
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The errors that would prevent a start.
    pub faults: Vec<ConfigFault>,
    /// Settings that are valid but probably unintended, or about to become errors.
    pub warnings: Vec<String>,
    /// The node that the certificate names.
    pub node_id: Option<NodeId>,
    /// The cluster that the certificate names.
    pub cluster: Option<String>,
    /// The certificate's expiry.
    pub not_after: Option<SystemTime>,
    /// The subject and the expiry of each trust anchor in `tls.ca`. Whoever gets a node's name from
    /// one of them, or from any authority below it, can join.
    pub anchors: Vec<(String, SystemTime)>,
}

impl Diagnosis {
    /// Runs the checks of [`Config::load`], `Cluster::new` and `Cluster::start` on a file and the
    /// `PHALANX_*` environment variables, continuing past the first failure.
    ///
    /// This method checks with a node's issuers whether they would accept its token or renew its
    /// certificate, which can take five seconds. Only a real start shows whether seeds answer, and
    /// whether another node uses the same id.
    ///
    /// # Examples
    /// See [`Diagnosis`].
    #[must_use]
    pub fn of_file(path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        let (config, mut errors) = match Config::load_leniently(path, std::env::vars_os()) {
            Ok(loaded) => loaded,
            Err(error) => return Self::unreadable(path, &error),
        };
        let is_fully_parsed = errors.is_empty();

        let config = config.with_default_files();
        let (mut setting_errors, checked) = config.diagnose();
        let CheckedConfig {
            identity,
            enrolment,
            mut warnings,
            advertise,
            seeds,
            ..
        } = checked;

        if !is_fully_parsed {
            // A key whose value is reported as "none" is missing, perhaps only because it is
            // misspelt.
            setting_errors.retain(|error| error.value != "none");
        }
        add_unreported(&mut errors, setting_errors);

        if config.enabled
            && let Some(dir) = &config.state_dir
        {
            warnings.extend(state_dir_warning(dir));
        }
        if let Some(file) = &config.seeds_file {
            warnings.extend(seeds_file_warnings(file));
        }
        if !config.enabled && is_fully_parsed {
            warnings.push("enabled = false: a start does nothing, and returns None".into());
        }

        #[cfg(feature = "authority")]
        if let Some(enrolment) = &enrolment {
            let (key, value) = config.token_setting();
            if let Some(refusal) = dry_run::refusal_of_token(&enrolment.enrollee) {
                errors.push(config_error(key, &value, &refusal));
            }
        }

        if enrolment.is_some() {
            warnings.push(
                "the node has no valid certificate yet, and enrols with its token when it starts"
                    .into(),
            );
        } else if identity.is_none() && config.enabled && !errors.iter().any(is_token_error) {
            // No token error explains the missing identity, so look for the cause in the files.
            diagnose_tls_files(&config, &mut errors);
        }
        if let Some(identity) = &identity {
            diagnose_identity(&config, identity, &mut errors, &mut warnings);
        }

        if config.enabled {
            let address = SocketAddr::new(config.bind_address, config.bind_port);
            errors.extend(bind_error(address));
            warnings.extend(seed_route_warnings(&config));
            if let Some(advertise) = advertise {
                warnings.extend(loopback_warning(&config, advertise, seeds));
            }
        }

        let identity = identity.as_ref();
        Self {
            faults: errors,
            warnings,
            node_id: identity.and_then(Identity::node_id),
            cluster: identity.map(|identity| identity.cluster_name().to_owned()),
            not_after: identity.map(Identity::not_after),
            anchors: identity.map_or_default(Identity::anchors),
        }
    }

    fn unreadable(path: &Path, error: &Error) -> Self {
        let path = path.display().to_string();
        Self {
            faults: vec![config_error("configuration", &path, error)],
            warnings: Vec::new(),
            node_id: None,
            cluster: None,
            not_after: None,
            anchors: Vec::new(),
        }
    }
}

/// Checks that the node can start with its certificate, and that it can renew it in time.
fn diagnose_identity(
    config: &Config,
    identity: &Identity,
    errors: &mut Vec<ConfigFault>,
    warnings: &mut Vec<String>,
) {
    let cert_path = config.tls.cert.as_deref().unwrap_or(Path::new("none"));
    let cert = cert_path.display().to_string();

    // An enrolled node renews an expired certificate when it starts.
    let now = if identity.is_enrolled() {
        clock::wall_now().min(identity.not_after())
    } else {
        clock::wall_now()
    };
    let refusal = identity.check_usable(config.tls.policy(), now).err();

    // A revoked node enrols again when it starts.
    #[cfg(feature = "authority")]
    let refusal = if identity.is_revoked(now) && config.has_valid_token() {
        None
    } else {
        refusal
    };
    if let Some(refusal) = refusal {
        errors.push(config_error("tls.cert", &cert, &refusal));
    }

    warnings.extend(expiry_warnings(identity));
    if identity.is_enrolled()
        && let Some(file) = &config.tls.cert
    {
        warnings.extend(renewal_warning(file));
    }
    #[cfg(feature = "authority")]
    if identity.is_enrolled() {
        diagnose_issuers(config, identity, errors, warnings);
    }
}

/// Checks each file that has no reported error yet.
fn diagnose_tls_files(config: &Config, errors: &mut Vec<ConfigFault>) {
    type FileCheck<'a> = &'a dyn Fn(&Path) -> Option<Error>;

    let tls = &config.tls;
    let rule = config.name_rule();
    let check_certificate = |path: &Path| diagnose::diagnose_certificate(path, rule.as_ref());
    let files: [(&str, &Option<PathBuf>, FileCheck<'_>); 4] = [
        ("tls.ca", &tls.ca, &diagnose::diagnose_ca),
        ("tls.cert", &tls.cert, &check_certificate),
        ("tls.key", &tls.key, &diagnose::diagnose_key),
        ("tls.crl", &tls.crl, &diagnose::diagnose_lists),
    ];

    for (key, path, check) in files {
        let Some(path) = path.as_deref() else {
            continue;
        };

        if errors.iter().any(|error| error.key == key) {
            continue;
        }

        if let Some(error) = check(path) {
            errors.push(config_error(key, &path.display().to_string(), &error));
        }
    }
}

/// Checks an enrolled node against its issuers' saved answers, and checks whether they would
/// renew its certificate.
#[cfg(feature = "authority")]
fn diagnose_issuers(
    config: &Config,
    identity: &Identity,
    errors: &mut Vec<ConfigFault>,
    warnings: &mut Vec<String>,
) {
    let Some(cert) = &config.tls.cert else { return };

    if let Err(error) = Contacts::read_beside(cert).check_roles(config.roles) {
        errors.push(config_error("roles", "\"off\"", &error));
    }

    let remedy = config.new_token_remedy();
    let Some(refusal) = dry_run::refusal_of_certificate(identity, cert, &remedy) else {
        return;
    };

    let has_expired = identity.not_after() < clock::wall_now();
    if has_expired && !config.has_valid_token() {
        let cert = cert.display().to_string();
        errors.push(config_error("tls.cert", &cert, &refusal));
    } else {
        warnings.push(refusal.to_string());
    }
}

/// The expiry warnings that a running node would give.
fn expiry_warnings(identity: &Identity) -> Vec<String> {
    let now = clock::wall_now();
    identity
        .expiries()
        .iter()
        .filter(|expiry| {
            let (phase, _) = expiry.validity.phase(now);
            phase != ExpiryPhase::Valid
        })
        .map(|expiry| expiry.explain(identity, now))
        .collect()
}

/// Whether an error concerns the token, in which case the node's files are not expected to exist.
fn is_token_error(error: &ConfigFault) -> bool {
    matches!(error.key.as_str(), "tls.token-file" | "PHALANX_TOKEN")
}

/// Warns if an enrolled node could not replace its certificate's file.
fn renewal_warning(cert: &Path) -> Option<String> {
    let Err(error) = try_writing(&cert.with_file_name("doctor.new")) else {
        return None;
    };

    Some(format!(
        "tls.cert = {}: the node cannot save its renewals there ({error})",
        display::path(cert)
    ))
}

/// Warns if the state directory exists but is not writable.
fn state_dir_warning(dir: &Path) -> Option<String> {
    let Err(error) = try_writing(&dir.join("doctor.new")) else {
        return None;
    };
    if !dir.exists() {
        return None;
    }

    Some(format!(
        "state-dir = {}: nothing can be written there ({error}), so nothing is saved for the next start",
        display::path(dir)
    ))
}

/// Creates an empty file with a new name beside `path`, and removes it.
fn try_writing(path: &Path) -> std::io::Result<()> {
    Replacement::without_inheriting(path, OWNER_ONLY_MODE).map(drop)
}

/// Warns of invalid entries in the seeds file. A missing file is only a warning too: it may be
/// written later.
fn seeds_file_warnings(path: &Path) -> Vec<String> {
    let name = display::path(path);
    let lines = match read_bounded(path, SEEDS_FILE_LEN_MAX) {
        Ok(bytes) => parse_seeds_file(&bytes),
        Err(Error::File { source, .. }) => return vec![format!("seeds-file = {name}: {source}")],
        Err(error) => return vec![error.to_string()],
    };

    lines
        .into_iter()
        .filter_map(Result::err)
        .map(|reason| format!("{name} {reason}"))
        .collect()
}

/// Binds the address briefly, and returns the error if that fails.
fn bind_error(address: SocketAddr) -> Option<ConfigFault> {
    let Err(source) = UdpSocket::bind(address) else {
        return None;
    };

    let (key, value, remedy) = match source.kind() {
        std::io::ErrorKind::AddrInUse => (
            "bind-port",
            address.port().to_string(),
            "stop the process that uses it, which may be this node, or use another port",
        ),
        std::io::ErrorKind::PermissionDenied => (
            "bind-port",
            address.port().to_string(),
            "take a port above 1023, or give the process the right",
        ),
        std::io::ErrorKind::AddrNotAvailable => (
            "bind-address",
            address.ip().to_string(),
            "take an address that this machine has",
        ),
        _ => (
            "bind-address",
            address.ip().to_string(),
            "check address and port",
        ),
    };

    let reason = format!("cannot listen on {address}: {source}");
    Some(ConfigFault::new(key, value, reason, remedy))
}

/// Warns of seeds to which this host has no route.
fn seed_route_warnings(config: &Config) -> Vec<String> {
    let (sender, results) = mpsc::channel();
    for seed in config.seeds.iter().take(SEEDS_MAX) {
        let seed = seed.clone();
        let advertised = config
            .advertise_address
            .as_ref()
            .and_then(|text| text.parse().ok());
        let bind_address = reachability::bind_ip(config.bind_address, advertised);
        let sender = sender.clone();
        // Each seed gets a thread, because name resolution has no timeout.
        thread::spawn(move || sender.send(seed_route_warning(&seed, bind_address)));
    }
    drop(sender);

    let deadline = clock::monotonic() + RESOLVE_TIMEOUT;
    let mut warnings = Vec::new();
    loop {
        let remaining = deadline.saturating_duration_since(clock::monotonic());
        let Ok(warning) = results.recv_timeout(remaining) else {
            return warnings;
        };
        warnings.extend(warning);
    }
}

/// Warns of a seed if each of its addresses has a lasting blocker. A closed port does not count as
/// a blocker.
fn seed_route_warning(seed: &str, bind_address: IpAddr) -> Option<String> {
    let addresses = seed.to_socket_addrs().ok()?;
    let blockers: Vec<_> = addresses
        .map(|address| reachability::diagnose_blocking(bind_address, address))
        .collect();

    let may_be_reachable = blockers.iter().any(|blocker| match blocker {
        Some(blocker) => blocker.is_port_closed,
        None => true,
    });
    if may_be_reachable {
        return None;
    }

    let last = blockers.last()?.as_ref()?;
    Some(format!("seeds = {}: {}", display::quoted(seed), last.text))
}

/// Warns if `advertise-address` resolves to a loopback address, unless the cluster is meant for one
/// host.
fn loopback_warning(config: &Config, advertise: Advertise, seeds: Vec<Seed>) -> Option<String> {
    let bind_address = config.bind_address;

    // `Config::warnings` already reports this case.
    let is_reported = matches!(advertise.host, Host::Ip(_)) && seeds.iter().any(is_remote_address);
    if is_loopback(bind_address) || is_reported {
        return None;
    }

    // The check runs on a thread, because name resolution has no timeout.
    let has_seeds_file = config.seeds_file.is_some();
    let (sender, result) = mpsc::channel();
    thread::spawn(move || {
        let loopback = unintended_loopback(&advertise.host, bind_address, &seeds, has_seeds_file);
        sender.send(loopback)
    });

    let address = config.advertise_address.as_deref()?;
    let setting = format!("advertise-address = {}", display::quoted(address));
    let Ok(loopback) = result.recv_timeout(RESOLVE_TIMEOUT) else {
        return Some(format!(
            "{setting}: it was not checked, since DNS does not answer"
        ));
    };

    Some(format!(
        "{setting}: other hosts cannot reach the loopback {}, so the node advertises a detected address to them; remove \
         the setting, or give it an address that they can reach",
        loopback?
    ))
}

/// Returns the loopback address to which `host` resolves, unless the cluster is meant for one host.
fn unintended_loopback(
    host: &Host,
    bind_address: IpAddr,
    seeds: &[Seed],
    has_seeds_file: bool,
) -> Option<IpAddr> {
    // An address or "localhost" is a loopback on purpose. Another name may be one by accident.
    let (ip, is_deliberate) = match host {
        Host::Ip(ip) => (*ip, true),
        Host::Name(name) => {
            let ip = Advertise::choose_address(resolve(name), bind_address, None)?;
            (ip, name == "localhost")
        }
    };

    if !is_loopback(ip) {
        return None;
    }

    let is_single_host = is_deliberate && !has_seeds_file && seeds.iter().all(is_loopback_seed);
    if is_single_host { None } else { Some(ip) }
}

fn is_remote_address(seed: &Seed) -> bool {
    matches!(seed, Seed::Address(address) if !is_loopback(address.ip()))
}

fn is_loopback_seed(seed: &Seed) -> bool {
    match seed {
        Seed::Address(address) => is_loopback(address.ip()),
        Seed::Host(name, _) => {
            let ips: Vec<_> = resolve(name).collect();
            !ips.is_empty() && ips.into_iter().all(is_loopback)
        }
        #[cfg(feature = "srv")]
        Seed::Service { .. } => false,
    }
}

fn resolve(name: &str) -> impl Iterator<Item = IpAddr> {
    let any_port = 0;
    (name, any_port)
        .to_socket_addrs()
        .into_iter()
        .flatten()
        .map(|address| address.ip())
}

/// Converts an error into a configuration error of `key`.
fn config_error(key: &str, value: &str, error: &Error) -> ConfigFault {
    let (reason, remedy) = match error {
        Error::Identity {
            what: subject,
            fault: defect,
            remedy,
            ..
        } => (format!("{subject}: {defect}"), remedy.clone()),
        Error::File { source, remedy, .. } => (source.to_string(), remedy.clone()),
        other => (other.to_string(), "correct it".into()),
    };
    ConfigFault::new(key, value, reason, remedy)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn the_write_check_of_a_directory_follows_no_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        std::fs::write(&target, "kept").unwrap();
        std::os::unix::fs::symlink(&target, dir.path().join("doctor.new")).unwrap();

        assert_eq!(state_dir_warning(dir.path()), None);
        assert_eq!(std::fs::read_to_string(&target).unwrap(), "kept");
        let file_count = std::fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(file_count, 2, "the check removes its temporary file");
    }
}
