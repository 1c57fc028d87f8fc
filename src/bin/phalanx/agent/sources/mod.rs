//! Runs the `[[source]]` tables: asks DNS or a command at intervals, and lets the elected agent
//! follow the answer.
//!
//! An error is never an empty list: the agent then changes nothing, and lets another agent take
//! over.

mod command;
mod output;
mod settings;
mod tcp_history;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use metrics::{describe_gauge, gauge};
use phalanx::{
    control::{SourceCandidate, SourceFollower},
    for_command::dns::{self, DnsAnswer},
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

pub(super) use self::settings::{SourceSettings, check_names};
use self::{settings::SourceKind, tcp_history::TcpHistory};
use crate::{
    agent::{Service, clock},
    client::protocol::{BACKENDS_MAX, DeclaredBackend},
};

/// The interval at which the election and the drains are looked at.
const TICK: Duration = Duration::from_millis(500);
/// A lasting fault is logged again after this long.
const WARN_AGAIN: Duration = Duration::from_secs(600);

struct Fetched {
    began: Instant,
    found: Result<Vec<DeclaredBackend>, String>,
    /// The fault of a question for IPv4 addresses, if IPv6 addresses were found in their place.
    v4_fault: Option<String>,
    /// The answer is a datagram that the name server may have shortened.
    may_be_shortened: bool,
}

pub(super) async fn run(service: Service, settings: SourceSettings) {
    let (result_sender, results) = watch::channel(None);
    let refetch = Notify::new();
    let fetching = async {
        let mut tcp_history = TcpHistory::NEW;
        loop {
            let fetched = fetch(&settings, &mut tcp_history).await;
            result_sender.send_replace(Some(Arc::new(fetched)));
            let _ = timeout(settings.interval, refetch.notified()).await; // either is a reason to ask
        }
    };
    tokio::select! {
        () = fetching => {}
        () = follow(&service, &settings, results, &refetch) => {}
        () = service.stopped() => {}
    }
}

async fn fetch(settings: &SourceSettings, tcp_history: &mut TcpHistory) -> Fetched {
    let mut fetched = Fetched {
        began: clock::now(),
        found: Ok(Vec::new()),
        v4_fault: None,
        may_be_shortened: false,
    };

    match &settings.kind {
        SourceKind::Command(line) => {
            let output = command::run(line, &settings.dir, settings.timeout).await;
            fetched.found = output.and_then(|output| output::read(&output, settings));
        }
        SourceKind::Dns {
            name,
            records,
            servers,
            tcp,
        } => {
            let only_tcp = *tcp || *tcp_history == TcpHistory::Worked;
            match dns::look_up(name, *records, servers, only_tcp, settings.timeout).await {
                Ok(answer) => {
                    fetched.found = of_dns(&answer, settings);
                    fetched.may_be_shortened = !tcp_history.on_answer(answer.is_fallback);
                    fetched.v4_fault = answer.v4_fault;
                }
                Err(error) if only_tcp => fetched.found = Err(format!("{error} (over TCP)")),
                Err(error) => fetched.found = Err(error.to_string()),
            }
        }
    }

    fetched
}

fn of_dns(answer: &DnsAnswer, settings: &SourceSettings) -> Result<Vec<DeclaredBackend>, String> {
    if answer.found.len() > BACKENDS_MAX {
        return Err(format!(
            "DNS has more than {BACKENDS_MAX} addresses, which is the limit"
        ));
    }
    // In DNS, a weight of 0 means "seldom", or "alike" if all have it. In the list it would switch
    // the backend off.
    let has_weights = answer.found.values().any(|weight| *weight > 0);
    let mut backends = Vec::new();
    for (record_address, weight) in &answer.found {
        let address = SocketAddr::new(
            record_address.ip(),
            settings.port.unwrap_or(record_address.port()),
        );
        let mut backend = settings.backend_at(address.to_string());
        if has_weights && backend.weight.is_none() {
            backend.weight = Some(u32::from(*weight).max(1));
        }
        backends.push(backend);
    }
    // `port` can make two records one backend.
    backends.dedup_by(|later, first| later.name == first.name);
    Ok(backends)
}

impl Fetched {
    /// The backends that were found. Fails if a listed address is missing, and a failed query may
    /// be the cause.
    fn whole(&self, follower: &SourceFollower) -> Result<&[DeclaredBackend], String> {
        let backends = self.found.as_ref()?;
        if self.v4_fault.is_none() && !self.may_be_shortened {
            return Ok(backends);
        }

        let answered: BTreeSet<SocketAddr> = backends
            .iter()
            .filter_map(|backend| backend.address.as_ref()?.parse().ok())
            .collect();
        let mut missing = follower.listed_addresses();
        missing.retain(|address| !answered.contains(address));

        if let Some(error) = &self.v4_fault
            && missing.iter().any(SocketAddr::is_ipv4)
        {
            return Err(format!("only one of A and AAAA was answered: {error}"));
        }
        if self.may_be_shortened && !missing.is_empty() {
            return Err(
                "the query over TCP has failed, and the answer over UDP may be shortened".into(),
            );
        }
        Ok(backends)
    }
}

async fn follow(
    service: &Service,
    settings: &SourceSettings,
    mut results: watch::Receiver<Option<Arc<Fetched>>>,
    refetch: &Notify,
) {
    let mut candidate = SourceCandidate::new(&service.control, &settings.name);
    let mut follower =
        SourceFollower::new(&service.control, &settings.name, settings.drain_timeout)
            .with_hold(settings.hold_obsolete);
    let mut log = SourceLog {
        service,
        source: &settings.name,
        of_fault: None,
        of_trouble: None,
        of_returns: None,
        claim: None,
    };
    let _ = results.changed().await; // the sender lives as long as this future
    loop {
        let Some(fetched) = results.borrow_and_update().clone() else {
            return;
        };
        let backends = fetched.whole(&follower);
        let mut needs_step = true;
        loop {
            let size = backends
                .as_ref()
                .map(|backends| backends.len())
                .map_err(String::as_str);
            let difference = follower.trouble();
            let claim = candidate.update(size, &difference);
            if claim.is_some_and(|claimed_at| fetched.began < claimed_at) && claim != log.claim {
                refetch.notify_one();
            }
            log.note(claim, size.err(), &difference);
            match (claim, &backends) {
                // An answer from before the claim may be older than the previous writer's.
                (Some(claimed_at), Ok(backends)) if needs_step && fetched.began >= claimed_at => {
                    needs_step = follower.step(backends).await;
                    log.warn_of_returns(follower.returning());
                }
                (None, _) => follower.stand_by(),
                _ => {}
            }
            if timeout(TICK, results.changed()).await.is_ok() {
                break;
            }
        }
    }
}

/// Tells the operator of a source's condition, by the log and by gauges.
struct SourceLog<'a> {
    service: &'a Service,
    source: &'a str,
    /// The last warning that the source fails, while it does.
    of_fault: Option<Instant>,
    /// The last warning that the list differs from the source, while it does.
    of_trouble: Option<Instant>,
    /// The last warning that backends keep returning, while they do.
    of_returns: Option<Instant>,
    claim: Option<Instant>,
}

impl SourceLog<'_> {
    fn warn_of_returns(&mut self, backend: Option<&str>) {
        if renew_warning(&mut self.of_returns, backend.is_some()) {
            tracing::warn!(
                source = self.source,
                backend,
                advice = "if each answer has only some of the backends, set or raise the source's hold-obsolete; see \
                          docs/sources.md",
                "a backend keeps vanishing from its source and returning"
            );
        }
    }

    fn note(&mut self, claim: Option<Instant>, error: Option<&str>, difference: &str) {
        let source = self.source;
        if error.is_none() && self.of_fault.is_some() {
            tracing::info!(source, "the source answers again");
        }
        if renew_warning(&mut self.of_fault, error.is_some()) {
            tracing::warn!(
                source,
                fault = error,
                advice = "repair the name server or the command; `phalanx sources` shows whether another agent has taken \
                          over",
                "a source fails; this agent leaves its backends as they are"
            );
        }
        if renew_warning(&mut self.of_trouble, !difference.is_empty()) {
            tracing::warn!(
                source,
                reason = difference,
                advice = "the floor keeps a backend that has gone, another writer has its name, or the list is full; see \
                          docs/backends.md",
                "the list differs from a source"
            );
        }
        match (self.claim, claim) {
            (None, Some(_)) => {
                tracing::info!(source, "this agent now writes the source's backends");
            }
            (Some(_), None) => {
                tracing::info!(source, "this agent no longer writes the source's backends");
            }
            _ => {}
        }
        self.claim = claim;
        for (name, meaning, value) in [
            (
                "phalanx_source_failing",
                "1 while a source fails at this agent",
                error.is_some(),
            ),
            (
                "phalanx_source_writing",
                "1 while this agent writes a source's backends",
                claim.is_some(),
            ),
        ] {
            describe_gauge!(name, meaning);
            let node = self.service.cluster.node_id().to_string();
            gauge!(name, "node_id" => node, "source" => source.to_owned()).set(u32::from(value));
        }
    }
}

/// Notes whether a condition holds. Returns whether to warn of it now.
fn renew_warning(warned_at: &mut Option<Instant>, is_active: bool) -> bool {
    if !is_active {
        *warned_at = None;
        return false;
    }
    let is_due = warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARN_AGAIN);
    if is_due {
        *warned_at = Some(clock::now());
    }
    is_due
}
