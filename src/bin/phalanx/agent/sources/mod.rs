//! Runs the `[[source]]` tables: queries DNS or a command at intervals, and lets the elected agent
//! write the answer to the fleet's backend list.
//!
//! An error is never an empty list: the agent then changes nothing, and lets another agent take
//! over.

mod command;
mod output;
mod settings;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use metrics::{describe_gauge, gauge};
use phalanx_lb::control::{SourceCandidate, SourceFollower};
use phalanx_node::driver::discovery::srv::records::{self as dns, DnsAnswer};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout},
};

use self::settings::SourceKind;
pub(super) use self::settings::{SourceSettings, check_names};
use crate::{
    agent::{Service, clock},
    client::protocol::{BACKENDS_MAX, DeclaredBackend},
};

/// The interval at which the election and the drains are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which a persistent error is logged again.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// Answers over UDP are followed once TCP has failed in this many lookups in a row. Some name
/// servers shorten a datagram without saying so, and one failure must not drain what it omits.
const TCP_FAILURES_MAX: u8 = 3;

struct FetchResult {
    started_at: Instant,
    backends: Result<Vec<DeclaredBackend>, String>,
    /// The error of a query for IPv4 addresses, if IPv6 addresses were found in their place.
    v4_error: Option<String>,
    /// The answer is a datagram that the name server may have shortened.
    may_be_shortened: bool,
}

pub(super) async fn run(service: Service, settings: SourceSettings) {
    let (result_sender, results) = watch::channel(None);
    let refetch = Notify::new();

    let fetching = async {
        let mut tcp_failures = 0;
        loop {
            let fetched = fetch(&settings, &mut tcp_failures).await;
            result_sender.send_replace(Some(Arc::new(fetched)));
            // The next fetch follows the interval or a notification, whichever comes first.
            let _ = timeout(settings.interval, refetch.notified()).await;
        }
    };

    tokio::select! {
        () = fetching => {}
        () = follow(&service, &settings, results, &refetch) => {}
        () = service.stopped() => {}
    }
}

async fn fetch(settings: &SourceSettings, tcp_failures: &mut u8) -> FetchResult {
    let mut fetched = FetchResult {
        started_at: clock::now(),
        backends: Ok(Vec::new()),
        v4_error: None,
        may_be_shortened: false,
    };

    match &settings.kind {
        SourceKind::Command(line) => {
            let output = command::run(line, &settings.dir, settings.timeout).await;
            fetched.backends = output.and_then(|output| output::read(&output, settings));
        }
        SourceKind::Dns {
            name,
            records,
            servers,
            tcp,
        } => match dns::look_up(name, *records, servers, *tcp, settings.timeout).await {
            Ok(answer) => {
                fetched.backends = backends_from_dns(&answer, settings);
                *tcp_failures = if answer.is_fallback {
                    tcp_failures.saturating_add(1)
                } else {
                    0
                };
                fetched.may_be_shortened = answer.is_fallback && *tcp_failures < TCP_FAILURES_MAX;
                fetched.v4_error = answer.v4_error;
            }
            Err(error) if *tcp => fetched.backends = Err(format!("{error} (over TCP)")),
            Err(error) => fetched.backends = Err(error.to_string()),
        },
    }

    fetched
}

fn backends_from_dns(
    answer: &DnsAnswer,
    settings: &SourceSettings,
) -> Result<Vec<DeclaredBackend>, String> {
    if answer.targets.len() > BACKENDS_MAX {
        return Err(format!(
            "DNS has more than {BACKENDS_MAX} addresses, which is the limit"
        ));
    }

    // In DNS, a weight of 0 means "seldom", or "equal" if all records have it. In the backend list
    // it would switch the backend off.
    let has_weights = answer.targets.values().any(|weight| *weight > 0);
    let mut backends = Vec::new();
    for (record_address, weight) in &answer.targets {
        let port = settings.port.unwrap_or(record_address.port());
        let address = SocketAddr::new(record_address.ip(), port);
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

impl FetchResult {
    /// The backends that were found. Fails if an address of the fleet's backend list is missing,
    /// and a failed query may be the cause.
    fn complete_backends(&self, follower: &SourceFollower) -> Result<&[DeclaredBackend], String> {
        let backends = self.backends.as_ref()?;
        if self.v4_error.is_none() && !self.may_be_shortened {
            return Ok(backends);
        }

        let answered: BTreeSet<SocketAddr> = backends
            .iter()
            .filter_map(|backend| backend.address.as_ref())
            .filter_map(|address| address.parse().ok())
            .collect();
        let mut missing = follower.listed_addresses();
        missing.retain(|address| !answered.contains(address));

        if let Some(error) = &self.v4_error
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

/// Applies each result to the backend list while this agent has the claim: the elected agent's
/// right to write the source's backends, identified by the time at which it began.
async fn follow(
    service: &Service,
    settings: &SourceSettings,
    mut results: watch::Receiver<Option<Arc<FetchResult>>>,
    refetch: &Notify,
) {
    let mut candidate = SourceCandidate::new(&service.control, &settings.name);
    let follower = SourceFollower::new(&service.control, &settings.name, settings.drain_timeout);
    let mut follower = follower.with_hold(settings.hold_obsolete);
    let mut log = SourceLog {
        service,
        source: &settings.name,
        failure_warned_at: None,
        difference_warned_at: None,
        last_claim: None,
    };

    let _ = results.changed().await; // the sender lives as long as this future
    loop {
        let Some(fetched) = results.borrow_and_update().clone() else {
            return;
        };
        let backends = fetched.complete_backends(&follower);

        // Each step moves the list towards the answer, and returns whether another must follow.
        let mut needs_step = true;
        loop {
            let backend_count = match &backends {
                Ok(backends) => Ok(backends.len()),
                Err(error) => Err(error.as_str()),
            };

            // The reasons why the backend list differs from the source; empty if it does not.
            let difference = follower.trouble();
            let claim = candidate.update(backend_count, &difference);

            // An answer from before the claim may be older than the previous writer's.
            let predates_claim = claim.is_some_and(|claimed_at| fetched.started_at < claimed_at);
            let is_new_claim = claim != log.last_claim;
            if predates_claim && is_new_claim {
                refetch.notify_one();
            }

            log.report_state(claim, backend_count.err(), &difference);

            let should_step = needs_step && !predates_claim;
            if claim.is_none() {
                follower.stand_by();
            } else if should_step && let Ok(backends) = &backends {
                needs_step = follower.step(backends).await;
            }

            let next_result = timeout(POLL_INTERVAL, results.changed()).await;
            if next_result.is_ok() {
                break;
            }
        }
    }
}

/// Reports a source's condition to the operator, in the log and in gauges.
struct SourceLog<'a> {
    service: &'a Service,
    source: &'a str,
    /// The time of the last warning that the source fails, while it does.
    failure_warned_at: Option<Instant>,
    /// The time of the last warning that the list differs from the source, while it does.
    difference_warned_at: Option<Instant>,
    /// The start of this agent's claim at the last report; `None` if it had none.
    last_claim: Option<Instant>,
}

impl SourceLog<'_> {
    fn report_state(&mut self, claim: Option<Instant>, error: Option<&str>, difference: &str) {
        let source = self.source;

        if error.is_none() && self.failure_warned_at.is_some() {
            tracing::info!(source, "the source answers again");
        }

        let should_warn = track_warning(&mut self.failure_warned_at, error.is_some());
        if should_warn {
            tracing::warn!(
                source,
                fault = error,
                advice = "repair the name server or the command; `phalanx sources` shows whether another agent has taken \
                          over",
                "a source fails; this agent leaves its backends as they are"
            );
        }

        let should_warn = track_warning(&mut self.difference_warned_at, !difference.is_empty());
        if should_warn {
            tracing::warn!(
                source,
                reason = difference,
                advice = "the floor keeps a backend that has gone, another writer has its name, or the list is full; see \
                          docs/backends.md",
                "the list differs from a source"
            );
        }

        let was_writer = self.last_claim.is_some();
        let is_writer = claim.is_some();
        if is_writer && !was_writer {
            tracing::info!(source, "this agent now writes the source's backends");
        } else if was_writer && !is_writer {
            tracing::info!(source, "this agent no longer writes the source's backends");
        }
        self.last_claim = claim;

        let description = "1 while a source fails at this agent";
        self.set_gauge("phalanx_source_failing", description, error.is_some());
        let description = "1 while this agent writes a source's backends";
        self.set_gauge("phalanx_source_writing", description, is_writer);
    }

    fn set_gauge(&self, name: &'static str, description: &'static str, value: bool) {
        describe_gauge!(name, description);

        let node = self.service.cluster.node_id().to_string();
        let gauge = gauge!(name, "node_id" => node, "source" => self.source.to_owned());
        gauge.set(u32::from(value));
    }
}

/// Tracks whether a condition is active. Returns whether to warn of it now.
fn track_warning(warned_at: &mut Option<Instant>, is_active: bool) -> bool {
    if !is_active {
        *warned_at = None;
        return false;
    }

    let is_due = warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL);
    if is_due {
        *warned_at = Some(clock::now());
    }
    is_due
}
