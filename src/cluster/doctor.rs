//! Diagnoses a configuration file without starting a node. Binds the node's port briefly, and
//! contacts only issuers.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, SystemTime},
};

use crate::{
    Config, ConfigFault, Error, Identity, NodeId,
    config::{
        Advertise, Checked, Host, SEEDS_FILE_LEN_MAX, Seed, add_unreported, is_loopback,
        read_bounded, seeds_in,
    },
    identity::{Phase, examine},
    net::reachability,
    util::{clock, files::Replacement, shown},
};
#[cfg(feature = "authority")]
use crate::{driver::identity::enrolment::trial, identity::enrolment::contacts::Contacts};

/// The most seeds checked, and the time allowed for it.
const SEEDS_MAX: usize = 32;
const SEEDS_LOOK: Duration = Duration::from_secs(3);

/// The faults and warnings of a configuration file.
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
    /// The faults that would prevent a start.
    pub faults: Vec<ConfigFault>,
    /// Settings that are valid but probably unintended, or about to become faults.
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
    /// It asks a node's issuers whether they would take its token or renew its certificate, which
    /// can take five seconds. Only a real start shows whether seeds answer, and whether another
    /// node uses the same id.
    ///
    /// # Examples
    /// See [`Diagnosis`].
    #[must_use]
    pub fn of_file(path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        let (config, mut errors) = match Config::load_leniently(path, std::env::vars_os()) {
            Ok(read) => read,
            Err(error) => return Self::unreadable(path, &error),
        };
        let is_readable = errors.is_empty();
        let config = config.with_default_files();
        let (
            mut more,
            Checked {
                identity,
                enrolment,
                mut warnings,
                advertise,
                seeds,
                ..
            },
        ) = config.examine();
        if !is_readable {
            more.retain(|fault| fault.value != "none"); // a missing key may be the misspelt one
        }
        add_unreported(&mut errors, more);
        if config.enabled
            && let Some(dir) = &config.state_dir
        {
            warnings.extend(unwritable(dir));
        }
        if let Some(file) = &config.seeds_file {
            warnings.extend(seeds_file_warnings(file));
        }
        if !config.enabled && is_readable {
            warnings.push("enabled = false: a start does nothing, and returns None".into());
        }
        #[cfg(feature = "authority")]
        if let Some(pending) = &enrolment {
            let (key, value) = config.token_setting();
            errors.extend(
                trial::refusal_of_token(&pending.newcomer)
                    .map(|error| as_fault(key, &value, &error)),
            );
        }
        if enrolment.is_some() {
            warnings.push(
                "the node has no valid certificate yet, and enrols with its token when it starts"
                    .into(),
            );
        } else if identity.is_none()
            && config.enabled
            && errors.iter().all(|fault| !is_of_token(fault))
        {
            add_faults_in_files(&config, &mut errors);
        }
        if let Some(identity) = &identity {
            add_findings_of_identity(&config, identity, &mut errors, &mut warnings);
        }
        if config.enabled {
            errors.extend(unbindable(SocketAddr::new(
                config.bind_address,
                config.bind_port,
            )));
            warnings.extend(out_of_reach(&config));
            warnings.extend(
                advertise.and_then(|advertise| advertised_loopback(&config, advertise, seeds)),
            );
        }
        let node_id = identity.as_ref().and_then(Identity::node_id);
        let cluster = identity
            .as_ref()
            .map(|identity| identity.cluster_name().to_owned());
        let not_after = identity.as_ref().map(Identity::not_after);
        Self {
            faults: errors,
            warnings,
            node_id,
            cluster,
            not_after,
            anchors: identity.as_ref().map(Identity::anchors).unwrap_or_default(),
        }
    }

    fn unreadable(path: &Path, error: &Error) -> Self {
        let errors = vec![as_fault(
            "configuration",
            &path.display().to_string(),
            error,
        )];
        Self {
            faults: errors,
            warnings: Vec::new(),
            node_id: None,
            cluster: None,
            not_after: None,
            anchors: Vec::new(),
        }
    }
}

/// Checks that the node can start with its certificate, and that it can renew it in time.
fn add_findings_of_identity(
    config: &Config,
    identity: &Identity,
    errors: &mut Vec<ConfigFault>,
    warnings: &mut Vec<String>,
) {
    let cert = config
        .tls
        .cert
        .as_deref()
        .unwrap_or(Path::new("none"))
        .display()
        .to_string();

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
    errors.extend(refusal.map(|error| as_fault("tls.cert", &cert, &error)));

    warnings.extend(expiry_warnings(identity));
    if identity.is_enrolled()
        && let Some(file) = &config.tls.cert
    {
        warnings.extend(unrenewable(file));
    }
    #[cfg(feature = "authority")]
    if identity.is_enrolled() {
        add_findings_of_issuers(config, identity, errors, warnings);
    }
}

/// Checks each file that has no reported fault yet.
fn add_faults_in_files(config: &Config, errors: &mut Vec<ConfigFault>) {
    type Look<'a> = &'a dyn Fn(&Path) -> Option<Error>;
    let tls = &config.tls;
    let rule = config.name_rule();
    let files: [(&str, &Option<PathBuf>, Look<'_>); 4] = [
        ("tls.ca", &tls.ca, &examine::fault_in_ca),
        ("tls.cert", &tls.cert, &|path| {
            examine::fault_in_certificate(path, rule.as_ref())
        }),
        ("tls.key", &tls.key, &examine::fault_in_key),
        ("tls.crl", &tls.crl, &examine::fault_in_lists),
    ];
    for (key, path, check) in files {
        let Some(path) = path.as_deref() else {
            continue;
        };
        if errors.iter().any(|error| error.key == key) {
            continue;
        }
        errors.extend(check(path).map(|error| as_fault(key, &path.display().to_string(), &error)));
    }
}

/// Reports what an enrolled node's issuers have said, or say now.
#[cfg(feature = "authority")]
fn add_findings_of_issuers(
    config: &Config,
    identity: &Identity,
    errors: &mut Vec<ConfigFault>,
    warnings: &mut Vec<String>,
) {
    let Some(cert) = &config.tls.cert else { return };
    let roles = Contacts::beside(cert).check_roles(config.roles).err();
    errors.extend(roles.map(|error| as_fault("roles", "\"off\"", &error)));
    let Some(refusal) = trial::refusal_of_certificate(identity, cert, &config.new_token_remedy())
    else {
        return;
    };
    if identity.not_after() < clock::wall_now() && !config.has_valid_token() {
        errors.push(as_fault("tls.cert", &cert.display().to_string(), &refusal));
    } else {
        warnings.push(refusal.to_string());
    }
}

/// The expiry warnings that a running node would give.
fn expiry_warnings(identity: &Identity) -> Vec<String> {
    let now = clock::wall_now();
    let due = identity
        .endings()
        .iter()
        .filter(|ending| ending.term.phase(now).0 != Phase::Good);
    due.map(|ending| ending.explain(identity, now)).collect()
}

/// Whether a fault is that of a token, so that the node's files are not expected to exist.
fn is_of_token(error: &ConfigFault) -> bool {
    matches!(error.key.as_str(), "tls.token-file" | "PHALANX_TOKEN")
}

/// Warns if an enrolled node could not replace its certificate's file.
fn unrenewable(cert: &Path) -> Option<String> {
    let error = try_writing(&cert.with_file_name("doctor.new")).err()?;
    Some(format!(
        "tls.cert = {}: the node cannot save its renewals there ({error})",
        shown::path(cert)
    ))
}

/// Warns if the state directory exists but is not writable.
fn unwritable(dir: &Path) -> Option<String> {
    let error = try_writing(&dir.join("doctor.new")).err()?;
    if !dir.exists() {
        return None;
    }
    Some(format!(
        "state-dir = {}: nothing can be written there ({error}), so nothing is saved for the next start",
        shown::path(dir)
    ))
}

/// Creates an empty file of a new name beside `probe`, and removes it.
fn try_writing(probe: &Path) -> std::io::Result<()> {
    Replacement::anew(probe, 0o600).map(drop)
}

/// Warns of invalid entries in the seeds file. A missing file is only a warning too: it may be
/// written later.
fn seeds_file_warnings(path: &Path) -> Vec<String> {
    let name = shown::path(path);
    let lines = match read_bounded(path, SEEDS_FILE_LEN_MAX) {
        Ok(bytes) => seeds_in(&bytes),
        Err(Error::File { source, .. }) => return vec![format!("seeds-file = {name}: {source}")],
        Err(error) => return vec![error.to_string()],
    };
    let fault = |line: Result<_, String>| line.err().map(|fault| format!("{name} {fault}"));
    lines.into_iter().filter_map(fault).collect()
}

fn unbindable(address: SocketAddr) -> Option<ConfigFault> {
    let source = UdpSocket::bind(address).err()?;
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
fn out_of_reach(config: &Config) -> Vec<String> {
    let (told, found) = mpsc::channel();
    for seed in config.seeds.iter().take(SEEDS_MAX) {
        let seed = seed.clone();
        let bind_address = config.bind_address;
        let told = told.clone();
        // On a thread, because name resolution has no timeout.
        thread::spawn(move || told.send(seed_out_of_reach(&seed, bind_address)));
    }
    drop(told);
    let end = clock::monotonic() + SEEDS_LOOK;
    let next = || {
        found
            .recv_timeout(end.saturating_duration_since(clock::monotonic()))
            .ok()
    };
    std::iter::from_fn(next).flatten().collect()
}

/// Warns of a seed if each of its addresses has a lasting obstacle. A closed port is none.
fn seed_out_of_reach(seed: &str, bind_address: IpAddr) -> Option<String> {
    let addresses = seed.to_socket_addrs().ok()?;
    let obstacles: Vec<_> = addresses
        .map(|to| reachability::obstacle_now(bind_address, to))
        .collect();
    if obstacles
        .iter()
        .any(|obstacle| obstacle.as_ref().is_none_or(|obstacle| obstacle.is_absence))
    {
        return None;
    }
    let last = obstacles.last()?.as_ref()?;
    Some(format!("seeds = {}: {}", shown::quoted(seed), last.text))
}

/// Warns if `advertise-address` gives a loopback, unless the cluster is meant for one host.
fn advertised_loopback(config: &Config, advertise: Advertise, seeds: Vec<Seed>) -> Option<String> {
    let bind_address = config.bind_address;
    let is_elsewhere = |seed: &Seed| matches!(seed, Seed::Address(seed) if !is_loopback(seed.ip()));
    // By `Config::warnings`.
    let is_reported = matches!(advertise.host, Host::Ip(_)) && seeds.iter().any(is_elsewhere);
    if is_loopback(bind_address) || is_reported {
        return None;
    }
    let has_seeds_file = config.seeds_file.is_some();
    let (sender, found) = mpsc::channel();
    // On a thread, because name resolution has no timeout.
    thread::spawn(move || {
        let (ip, is_deliberate) = match &advertise.host {
            Host::Ip(ip) => (Some(*ip), true),
            Host::Name(name) => (
                Advertise::best_of(ips_of(name), bind_address, None),
                name == "localhost",
            ),
        };
        let is_one_host = || is_deliberate && !has_seeds_file && seeds.iter().all(is_loopback_seed);
        sender.send(ip.filter(|ip| is_loopback(*ip) && !is_one_host()))
    });
    let setting = format!(
        "advertise-address = {}",
        shown::quoted(config.advertise_address.as_deref()?)
    );
    let Ok(loopback) = found.recv_timeout(SEEDS_LOOK) else {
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

fn is_loopback_seed(seed: &Seed) -> bool {
    match seed {
        Seed::Address(address) => is_loopback(address.ip()),
        Seed::Host(name, _) => {
            let ips: Vec<_> = ips_of(name).collect();
            !ips.is_empty() && ips.into_iter().all(is_loopback)
        }
        #[cfg(feature = "srv")]
        Seed::Service { .. } => false,
    }
}

fn ips_of(name: &str) -> impl Iterator<Item = IpAddr> {
    (name, 0)
        .to_socket_addrs()
        .into_iter()
        .flatten()
        .map(|address| address.ip())
}

/// Converts an error into a fault of `key`.
fn as_fault(key: &str, value: &str, error: &Error) -> ConfigFault {
    let (reason, remedy) = match error {
        Error::Identity {
            what,
            fault,
            remedy,
            ..
        } => (format!("{what}: {fault}"), remedy.clone()),
        Error::File { source, remedy, .. } => (source.to_string(), remedy.clone()),
        other => (other.to_string(), "correct it".into()),
    };
    ConfigFault::new(key, value, reason, remedy)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn the_probe_of_a_directory_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        std::fs::write(&target, "kept").unwrap();
        std::os::unix::fs::symlink(&target, dir.path().join("doctor.new")).unwrap();
        assert_eq!(unwritable(dir.path()), None);
        assert_eq!(std::fs::read_to_string(&target).unwrap(), "kept");
        assert_eq!(
            std::fs::read_dir(dir.path()).unwrap().count(),
            2,
            "nothing else is left"
        );
    }
}
