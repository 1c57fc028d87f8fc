//! Resolves and dials seeds from the configuration, a file or a `SeedSource`.
//!
//! Seeds are contacted for as long as the node runs, so that partitions merge, and are resolved
//! again at each attempt. The core decides when (`proto::membership::links::seeds`), and `dialling`
//! which addresses. `log` explains the results.

mod dialling;
mod log;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use phalanx_proto::{
    Error, NodeId,
    proto::{Protocol, membership::links::seeds::SeedAnswer},
    types::error::OneLine,
    util::display,
    wire::{CloseCode, limits},
};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
    time::{Instant, timeout},
};

use self::dialling::{CONCURRENT_DIALS_MAX, SeedDialler};
use self::log::SeedLog;
use super::known_peers::ABSENCE_TIMEOUT;
use crate::{
    SeedSource,
    config::{SEEDS_FILE_LEN_MAX, Seed, parse_seeds_file, read_bounded},
    driver::running::{Running, admission::duplicate_address},
    util::{
        clock,
        files::FileStamp,
        log_backoff::KeyedLogBackoff,
        sync::{call_user_code, lock},
        task::{inherit, spawn_blocking},
    },
};

#[cfg(feature = "srv")]
use super::srv::{ALL_HOSTS_MAX, HOSTS_MAX, Resolver};

/// How often a silent seed gets a thorough attempt: one with the full handshake timeout, which
/// suits slow paths and allows a diagnosis.
const THOROUGH_ATTEMPT_INTERVAL: Duration = Duration::from_secs(60);
/// Time limit for resolving a name. The system's resolver waits 5 s for each dead server, in each
/// search domain.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a seeds file is checked for changes.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of invalid lines of a seeds file that are logged.
const LOGGED_LINES_MAX: usize = 10;

/// Groups of addresses, in order of priority.
type AddressGroups = Vec<BTreeSet<SocketAddr>>;

/// How many of an SRV name's targets are resolved.
#[derive(Clone, Copy)]
enum LookupExtent {
    /// A node that is not synced must try every target before it founds a cluster.
    All,
    /// A sample spares the name servers of a large fleet.
    Sample,
}

#[derive(Clone)]
pub(in crate::driver) enum SeedOrigin {
    Seed(Seed),
    File(PathBuf),
    Source(Arc<dyn SeedSource>),
    /// The previous run's peers, through which a cluster finds itself after a full restart.
    KnownPeers(Vec<SocketAddr>),
}

pub(in crate::driver) enum SeedOutcome {
    Joined(NodeId),
    /// Every address belongs to a member already, or to this node.
    AlreadyKnown,
    /// Some addresses belong to members, and others do not. Contains the error of an address that
    /// this attempt has dialled.
    Partial(Option<Error>),
    Failed(Error),
}

impl SeedOutcome {
    /// The outcome for the core. A list of addresses is not identified with any one member.
    fn answer(&self, origin: &SeedOrigin) -> SeedAnswer {
        match self {
            Self::Joined(node) if matches!(origin, SeedOrigin::Seed(_)) => {
                SeedAnswer::Member(node.clone())
            }
            Self::Joined(_) | Self::AlreadyKnown => SeedAnswer::NoNewNodes,
            Self::Failed(Error::Refused { code, .. }) if *code != CloseCode::LEFT.0 => {
                SeedAnswer::Refused
            }
            // One address that refuses must not delay the retries of the others by its back-off.
            Self::Failed(_) | Self::Partial(_) => SeedAnswer::Silence,
        }
    }

    fn into_partial(self) -> Self {
        match self {
            Self::Failed(error) => Self::Partial(Some(error)),
            _ => Self::Partial(None),
        }
    }

    /// Merges in a failure. Success takes precedence, then a duplicate node id.
    fn merge_failure(self, error: Error) -> Self {
        match self {
            Self::Joined(_) => self,
            Self::Failed(earlier) if duplicate_address(&earlier).is_some() => Self::Failed(earlier),
            Self::Failed(_) | Self::AlreadyKnown | Self::Partial(_) => Self::Failed(error),
        }
    }
}

/// Registers a seed with the core until dropped.
struct Registration {
    run: Weak<Running>,
    seed_number: u64,
    wake_up: Arc<Notify>,
}

impl Registration {
    fn new(run: &Arc<Running>) -> Self {
        let wake_up = Arc::new(Notify::new());
        let seed_number = {
            let mut registry = lock(&run.seed_wakers);
            registry.last_id += 1;
            let seed_number = registry.last_id;
            registry.wakers.insert(seed_number, Arc::clone(&wake_up));
            seed_number
        };
        run.step(|protocol, now| protocol.add_seed(seed_number, now));

        Self {
            run: Arc::downgrade(run),
            seed_number,
            wake_up,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(run) = self.run.upgrade() {
            lock(&run.seed_wakers).wakers.remove(&self.seed_number);
            run.set_seed_count(self.seed_number, None);
            run.step(|protocol, _| protocol.drop_seed(self.seed_number));
        }
    }
}

/// Dials a seed whenever the core requests it. Sends the first outcome to `first_outcome`.
pub(in crate::driver) async fn contact(
    run: Weak<Running>,
    seed: SeedOrigin,
    first_outcome: mpsc::Sender<SeedOutcome>,
) {
    let mut failures = KeyedLogBackoff::default();
    let mut last_thorough: Option<Instant> = None;
    let mut invalid_lines = Vec::new();
    let started_at = clock::monotonic();
    let is_known_peers = matches!(seed, SeedOrigin::KnownPeers(_));

    let Some(registration) = run.upgrade().map(|run| Registration::new(&run)) else {
        return;
    };
    if let SeedOrigin::Seed(_) = seed
        && let Some(run) = run.upgrade()
    {
        // The seed's first lookup may take a long time.
        run.step(|protocol, _| protocol.mark_seed_searching(registration.seed_number));
    }

    let Some(node) = run.upgrade().map(|run| run.node_id.clone()) else {
        return;
    };
    let mut dialler = SeedDialler::new(node, registration.seed_number, &seed, first_outcome);
    if let Some(run) = run.upgrade() {
        dialler.publish_count(&run);
    }

    loop {
        seed.wait_until_due(&registration.wake_up).await;
        if let SeedOrigin::File(path) = &seed {
            log_invalid_lines(path, &mut invalid_lines).await;
        }

        let Some(running) = run.upgrade() else { return };
        let now = clock::monotonic();
        let is_thorough =
            last_thorough.is_none_or(|last| now.duration_since(last) >= THOROUGH_ATTEMPT_INTERVAL);
        let dial_timeout = if is_thorough {
            last_thorough = Some(now);
            limits::HANDSHAKE_TIMEOUT
        } else {
            limits::FIRST_RESPONSE_TIMEOUT
        };

        let outcome = try_seed(&running, &seed, &mut dialler, dial_timeout).await;
        dialler.publish_count(&running);
        running.repeat_seed_warning();

        // Overdue peers do not delay the initial sync, but a lone node keeps dialling them: it may
        // be the one that is disconnected.
        let is_overdue = is_known_peers
            && (started_at.elapsed() >= ABSENCE_TIMEOUT || running.peers.are_all_overdue());
        let is_abandoned = is_overdue && has_live_peers(&running);

        let is_awaited = !is_known_peers || awaits_known_peers(&running);
        let answer = if is_overdue || !is_awaited {
            SeedAnswer::NoNewNodes
        } else {
            outcome.answer(&seed)
        };
        running.step(|protocol, now| {
            protocol.handle_seed_answer(registration.seed_number, answer, now);
        });
        drop(running);

        if !is_known_peers
            && let SeedOutcome::Failed(error) | SeedOutcome::Partial(Some(error)) = &outcome
        {
            warn_of_failure(&seed, error, is_thorough, &mut failures);
        }

        let is_finished = matches!(outcome, SeedOutcome::AlreadyKnown) || is_abandoned;
        dialler.report(outcome);
        if is_finished && is_known_peers {
            let reason = if is_abandoned {
                "the missing peers have been absent for too long"
            } else {
                "all are members"
            };
            dialler.log.on_ended(reason);
            return;
        }
    }
}

/// Whether a lone node stays unsynced while the peers of its previous run are silent.
fn awaits_known_peers(run: &Running) -> bool {
    run.driver()
        .is_none_or(|driver| !driver.setup().config.is_state_dir_default)
}

fn has_live_peers(run: &Running) -> bool {
    run.read_core(Protocol::peer_addresses)
        .is_some_and(|live| !live.is_empty())
}

/// Warns of a refusal, or of the failure of a thorough attempt. `failures` limits the repeats.
fn warn_of_failure(
    seed: &SeedOrigin,
    error: &Error,
    is_thorough: bool,
    failures: &mut KeyedLogBackoff<Option<u64>>,
) {
    let refusal_code = match error {
        Error::Refused { code, .. } => Some(*code),
        _ => None,
    };
    if !is_thorough && refusal_code.is_none() {
        return;
    }

    let Some(times) = failures.record(refusal_code, clock::monotonic()) else {
        return;
    };

    let seed = seed.label();
    let advice = refusal_code.and_then(|code| CloseCode(code).advice());
    tracing::warn!(
        target: "phalanx::driver::seeds",
        seed,
        error = %OneLine(&error),
        times,
        advice = advice.unwrap_or("check the address, the certificates, and that UDP is open both ways"),
        "cannot join through a seed; retrying"
    );
}

/// Warns of the invalid lines of a seeds file, unless they are unchanged.
async fn log_invalid_lines(path: &Path, logged: &mut Vec<String>) {
    // The attempt itself reports a missing file.
    let lines = read_seeds(path).await.unwrap_or_default();
    let reasons: Vec<_> = lines.into_iter().filter_map(Result::err).collect();

    if reasons != *logged {
        for reason in reasons.iter().take(LOGGED_LINES_MAX) {
            tracing::warn!(
                target: "phalanx::driver::seeds",
                file = %display::path(path),
                fault = reason,
                advice = "correct that line",
                "skipping an invalid line of the seeds file"
            );
        }
        *logged = reasons;
    }
}

async fn read_seeds(path: &Path) -> Result<Vec<Result<Seed, String>>, Error> {
    let path = path.to_path_buf();
    let reading = spawn_blocking(move || read_bounded(&path, SEEDS_FILE_LEN_MAX));
    let Ok(contents) = reading.await else {
        return Err(Error::NotRunning);
    };

    let bytes = contents?;
    Ok(parse_seeds_file(&bytes))
}

/// Contacts each seed once. Returns how many admitted this node, and leaves their other addresses
/// to the background.
pub(in crate::driver) async fn join(run: &Arc<Running>, seeds: Vec<Seed>) -> usize {
    let (first_outcome, mut outcomes) = mpsc::channel(seeds.len().max(1));

    for seed in seeds {
        let origin = SeedOrigin::Seed(seed);
        run.spawn(contact_once(Arc::clone(run), origin, first_outcome.clone()));
    }
    drop(first_outcome);

    let mut admitted = 0;
    while let Some(outcome) = outcomes.recv().await {
        if matches!(outcome, SeedOutcome::Joined(_) | SeedOutcome::Partial(_)) {
            admitted += 1;
        }
    }
    admitted
}

async fn contact_once(
    run: Arc<Running>,
    seed: SeedOrigin,
    first_outcome: mpsc::Sender<SeedOutcome>,
) {
    let registration = Registration::new(&run);
    let node = run.node_id.clone();
    let mut dialler = SeedDialler::new(node, registration.seed_number, &seed, first_outcome);
    let outcome = try_seed(&run, &seed, &mut dialler, limits::HANDSHAKE_TIMEOUT).await;

    if let SeedOutcome::Failed(error) = &outcome {
        tracing::warn!(
            target: "phalanx::driver::seeds",
            seed = %seed.label(),
            error = %OneLine(&error),
            advice = "check the address, the certificates, and that UDP is open both ways",
            "joining through an address failed"
        );
    }

    dialler.report(outcome);
}

async fn try_seed(
    run: &Arc<Running>,
    seed: &SeedOrigin,
    dialler: &mut SeedDialler,
    dial_timeout: Duration,
) -> SeedOutcome {
    let is_synced = run.read_core(Protocol::is_synced) == Some(true);
    let extent = if is_synced {
        LookupExtent::Sample
    } else {
        LookupExtent::All
    };

    let (groups, unresolved_names) = match seed.resolve(extent, &mut dialler.log).await {
        Ok(resolved) => resolved,
        Err(error) => {
            dialler.log.on_unresolved(&error);
            return SeedOutcome::Failed(error);
        }
    };

    let address_count = groups.iter().map(BTreeSet::len).sum();
    dialler.log.on_resolved(address_count);
    run.on_seeds_resolved(groups.iter().flatten());

    if matches!(seed, SeedOrigin::Seed(_)) && groups.iter().all(BTreeSet::is_empty) {
        return SeedOutcome::Failed(unresolved_error(&seed.label(), "it has no address"));
    }

    let outcome = dialler.attempt(run, groups, dial_timeout).await;
    dialler.count_unresolved(unresolved_names);
    outcome
}

#[cfg_attr(
    not(feature = "srv"),
    expect(unused_variables, reason = "only SRV names have targets")
)]
async fn resolve(seed: &Seed, extent: LookupExtent) -> Result<AddressGroups, Error> {
    #[cfg(test)]
    if let Some(network) = crate::net::memory::current()
        && let Some(groups) = network.resolve(&seed_label(seed))
    {
        return Ok(groups);
    }

    match seed {
        Seed::Address(address) => Ok(vec![BTreeSet::from([canonical(*address)])]),
        Seed::Host(host, port) => {
            let lookup = tokio::net::lookup_host((host.as_str(), *port));
            match timeout(RESOLVE_TIMEOUT, lookup).await {
                Ok(Ok(addresses)) => Ok(vec![addresses.map(canonical).collect()]),
                Ok(Err(error)) => {
                    let reason = format!("it was not resolved: {error}");
                    Err(unresolved_error(&seed_label(seed), &reason))
                }
                Err(_) => {
                    let reason = "it was not resolved within 30 s";
                    Err(unresolved_error(&seed_label(seed), reason))
                }
            }
        }
        #[cfg(feature = "srv")]
        Seed::Service { name, server } => {
            let resolver = match server {
                Some(server) => Resolver::new(&[*server]),
                None => Resolver::from_system().await,
            };
            let count = match extent {
                LookupExtent::All => ALL_HOSTS_MAX,
                LookupExtent::Sample => HOSTS_MAX,
            };

            let groups = resolver
                .service(name, count)
                .await
                .map_err(|error| unresolved_error(&seed_label(seed), &error.to_string()))?;
            let canonical_group = |group: BTreeSet<_>| group.into_iter().map(canonical).collect();
            Ok(groups.into_iter().map(canonical_group).collect())
        }
    }
}

fn unresolved_error(seed: &str, reason: &str) -> Error {
    Error::Unreachable {
        address: seed.into(),
        reason: reason.into(),
    }
}

impl SeedOrigin {
    /// Returns the addresses, and the entries of a list that have none.
    async fn resolve(
        &self,
        extent: LookupExtent,
        log: &mut SeedLog,
    ) -> Result<(AddressGroups, Vec<String>), Error> {
        let seeds: Vec<_> = match self {
            Self::Seed(seed) => {
                let groups = resolve(seed, extent).await?;
                return Ok((groups, Vec::new()));
            }
            Self::KnownPeers(peers) => {
                let group = peers.iter().copied().collect();
                return Ok((vec![group], Vec::new()));
            }
            Self::File(path) => {
                let lines = read_seeds(path).await?;
                lines
                    .into_iter()
                    .map(|line| line.map_err(|reason| unresolved_error(&self.label(), &reason)))
                    .collect()
            }
            Self::Source(source) => {
                // A panic is not treated as an empty list: the source may know of peers.
                let Some(entries) = query_source(Arc::clone(source)).await else {
                    return Err(unresolved_error(&self.label(), "it panicked"));
                };
                entries.iter().map(|entry| parse_entry(entry)).collect()
            }
        };

        let (addresses, mut errors) = resolve_all(seeds, extent).await;
        log.on_unusable_entries(&errors);
        if addresses.is_empty()
            && let Some(error) = errors.pop()
        {
            return Err(error);
        }

        let unresolved_names = errors.into_iter().filter_map(|error| match error {
            Error::Unreachable { address, .. } => Some(address),
            _ => None,
        });
        Ok((vec![addresses], unresolved_names.collect()))
    }

    fn label(&self) -> String {
        match self {
            Self::Seed(seed) => seed_label(seed),
            Self::File(path) => display::path(path),
            Self::Source(_) => "the program's own source".into(),
            Self::KnownPeers(_) => "peers of the last start".into(),
        }
    }

    /// Waits until the seed is due, or its file changes.
    async fn wait_until_due(&self, wake_up: &Notify) {
        let Self::File(path) = self else {
            wake_up.notified().await;
            return;
        };

        let before = file_stamp(path.clone()).await;
        loop {
            let woken = timeout(FILE_POLL_INTERVAL, wake_up.notified()).await;
            if woken.is_ok() || file_stamp(path.clone()).await != before {
                return;
            }
        }
    }
}

/// The entries of an application's source, or `None` if it panics.
async fn query_source(source: Arc<dyn SeedSource>) -> Option<Vec<String>> {
    let query = spawn_blocking(move || call_user_code("a source of seeds", || source.seeds()));
    query.await.unwrap_or(None)
}

fn parse_entry(entry: &str) -> Result<Seed, Error> {
    Seed::parse(entry).map_err(|(reason, _)| unresolved_error(&display::escaped(entry), &reason))
}

/// Resolves a list in batches. Returns all addresses, and the errors of the unusable entries.
async fn resolve_all(
    seeds: Vec<Result<Seed, Error>>,
    extent: LookupExtent,
) -> (BTreeSet<SocketAddr>, Vec<Error>) {
    let mut addresses = BTreeSet::new();
    let mut errors = Vec::new();

    let mut seeds = seeds.into_iter().peekable();
    while seeds.peek().is_some() {
        let mut lookups = JoinSet::new();
        for seed in seeds.by_ref().take(CONCURRENT_DIALS_MAX) {
            match seed {
                Ok(seed) => {
                    lookups.spawn(inherit(async move { resolve(&seed, extent).await }));
                }
                Err(error) => errors.push(error),
            }
        }

        while let Some(resolved) = lookups.join_next().await {
            match resolved {
                Ok(Ok(groups)) => addresses.extend(groups.into_iter().flatten()),
                Ok(Err(error)) => errors.push(error),
                Err(_) => {} // aborted: the node stops
            }
        }
    }

    (addresses, errors)
}

async fn file_stamp(path: PathBuf) -> Option<FileStamp> {
    let reading = spawn_blocking(move || FileStamp::for_path(&path));
    reading.await.unwrap_or(None)
}

fn seed_label(seed: &Seed) -> String {
    match seed {
        Seed::Address(address) => address.to_string(),
        Seed::Host(host, port) => format!("{host}:{port}"),
        #[cfg(feature = "srv")]
        Seed::Service { name, server: None } => format!("dns+srv://{name}"),
        #[cfg(feature = "srv")]
        Seed::Service {
            name,
            server: Some(server),
        } => format!("dns+srv://{server}/{name}"),
    }
}

/// Normalises an address to the form in which the system reports a packet's source.
fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => address, // the scope id names the network
        ip => SocketAddr::new(ip.to_canonical(), address.port()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_spellings_of_an_address_are_normalised() {
        let canonical = |text: &str| canonical(text.parse().unwrap()).to_string();
        assert_eq!(canonical("[::ffff:10.0.0.1]:7"), "10.0.0.1:7");
        assert_eq!(canonical("[2001:db8::1%3]:7"), "[2001:db8::1]:7");
        assert_eq!(canonical("[fe80::1%3]:7"), "[fe80::1%3]:7");
    }
}
