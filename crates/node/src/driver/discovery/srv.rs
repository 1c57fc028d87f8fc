//! Resolves seeds from DNS SRV records (RFC 2782). Answers need not be trusted, since every peer
//! authenticates itself. Caches nothing, and a dropped lookup leaves no task behind.

mod query;
pub mod records;
mod search;

use std::{
    collections::BTreeSet,
    io::{Error, ErrorKind, Result},
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use hickory_resolver::proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, RecordType},
};
use phalanx_proto::util::small_map::SmallMap;
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, timeout_at},
};

use self::{
    query::DnsTransport,
    search::{AfterError, SearchList, not_found},
};
use crate::util::clock;
use crate::{
    config::read_bounded,
    util::task::{inherit, spawn_blocking},
};

/// Time limit of a seed's query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before the next server is queried; the earlier ones may still answer. Three servers
/// fit within [`QUERY_TIMEOUT`].
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(600);
/// The maximum number of system name servers queried, as in resolver(5).
const SERVERS_MAX: usize = 3;
/// The maximum number of targets that are resolved concurrently, and the size of a sample.
pub(super) const HOSTS_MAX: usize = 16;
/// The maximum number of targets that a complete lookup resolves.
pub(super) const ALL_HOSTS_MAX: usize = 256;
/// The number of targets that are drawn without regard to priority and weight, so that every target
/// is tried eventually.
const RANDOM_HOSTS: usize = 4;
/// The maximum number of addresses of one host, for each family.
const ADDRESSES_MAX: usize = 8;
const FILE_LEN_MAX: u64 = 1 << 16;
const DNS_PORT: u16 = 53;
/// Added to every weight in a draw, so that a target of weight 0 has a small chance.
const WEIGHT_OFFSET: f64 = 0.01;

/// Name servers, in the order in which they are queried.
#[derive(Clone)]
pub(in crate::driver) struct Resolver {
    servers: Arc<[SocketAddr]>,
    /// The position of the server that has answered last. It is queried first, so that a silent one
    /// costs time only once.
    preferred_index: Arc<AtomicUsize>,
    /// Only the system's name servers have search domains. No domain is ever appended to the hosts
    /// in service records.
    search: Arc<SearchList>,
    transport: DnsTransport,
    /// An accepted answer has come by datagram after TCP had failed.
    has_fallen_back: Arc<AtomicBool>,
    /// The deadline of the entire lookup, which only the agent's sources set. With a deadline, an
    /// answer that is truncated even over TCP is an error.
    deadline: Option<Instant>,
}

struct Target {
    priority: u16,
    weight: u16,
    port: u16,
    host: String,
}

impl Target {
    /// Whether the record names a host and a port. The host "." means that there is no such service
    /// (RFC 2782).
    fn is_usable(&self) -> bool {
        !self.host.is_empty() && self.port > 0
    }
}

impl Resolver {
    pub(in crate::driver) fn new(servers: &[SocketAddr]) -> Self {
        Self {
            servers: servers.into(),
            preferred_index: Arc::default(),
            search: Arc::default(),
            transport: DnsTransport::Datagram,
            has_fallen_back: Arc::default(),
            deadline: None,
        }
    }

    /// The system's name servers and search domains, read again for each lookup because they change
    /// with the network.
    pub(super) async fn from_system() -> Self {
        let reading = spawn_blocking(|| read_bounded(Path::new("/etc/resolv.conf"), FILE_LEN_MAX));
        match reading.await {
            Ok(Ok(bytes)) => Self::from_resolv_conf(&bytes),
            _ => Self::from_resolv_conf(b""),
        }
    }

    /// Skips the lines that it does not understand, as the system's resolver does.
    fn from_resolv_conf(bytes: &[u8]) -> Self {
        let (config, _errors) = resolv_conf::Config::parse_with_errors(bytes);

        let servers = config
            .get_nameservers_or_local()
            .into_iter()
            .take(SERVERS_MAX);
        let servers: Vec<_> = servers
            .map(|ip| SocketAddr::new(ip.into(), DNS_PORT))
            .collect();
        let domains = config.get_last_search_or_domain();
        let search = SearchList {
            domains: domains
                .map(|domain| domain.trim_matches('.').into())
                .collect(),
            ndots: config.ndots as usize,
        };

        Self {
            search: Arc::new(search),
            ..Self::new(&servers)
        }
    }

    /// The addresses of up to `count` targets of a service, those of the first priority first.
    pub(super) async fn service(
        &self,
        service: &str,
        count: usize,
    ) -> Result<Vec<BTreeSet<SocketAddr>>> {
        let mut targets = self
            .search
            .find(service, AfterError::NextDomain, |name| self.targets(name))
            .await?;
        targets.retain(Target::is_usable);
        if targets.is_empty() {
            return Err(Error::other(
                "its record says that there is no such service",
            ));
        }

        let mut lookups = JoinSet::new();
        let permits = Arc::new(Semaphore::new(HOSTS_MAX));
        for target in select_targets(targets, count) {
            let resolver = self.clone();
            let permits = Arc::clone(&permits);
            lookups.spawn(inherit(async move {
                let _permit = permits.acquire().await;
                let ips = resolver.addresses(&target.host).await;
                (target.priority, target.port, ips)
            }));
        }

        let mut by_priority = SmallMap::<u16, BTreeSet<_>>::new();
        let mut last_error = None;
        while let Some(result) = lookups.join_next().await {
            match result {
                Ok((priority, port, Ok(ips))) => {
                    let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, port));
                    by_priority.entry(priority).or_default().extend(addresses);
                }
                Ok((_, _, Err(error))) => last_error = Some(error),
                Err(_) => {} // aborted: the node stops
            }
        }

        match last_error {
            Some(error) if by_priority.is_empty() => Err(error),
            _ => Ok(by_priority.into_values().collect()),
        }
    }

    async fn targets(&self, name: String) -> Result<Vec<Target>> {
        let targets = self
            .query_records(&name, RecordType::SRV, parse_target)
            .await?;
        if targets.is_empty() {
            return Err(not_found(format!("{name:?} has no service records")));
        }

        Ok(targets)
    }

    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>> {
        let (v4, v6) = tokio::join!(
            self.query_records(host, RecordType::A, RData::ip_addr),
            self.query_records(host, RecordType::AAAA, RData::ip_addr)
        );
        // One IP version suffices, so only the failure of both queries is an error.
        let (v4, v6) = match (v4, v6) {
            (Err(error), Err(_)) => return Err(error),
            (v4, v6) => (v4.unwrap_or_default(), v6.unwrap_or_default()),
        };

        let v4 = v4.into_iter().take(ADDRESSES_MAX);
        let v6 = v6.into_iter().take(ADDRESSES_MAX);
        let ips: Vec<_> = v4.chain(v6).collect();

        if ips.is_empty() {
            return Err(Error::other(format!("its host {host:?} has no address")));
        }
        Ok(ips)
    }

    /// Maps the records of the first answer with `read`. Owner names are not checked: a CNAME may
    /// intervene, and a malicious server could use the right name anyway.
    async fn query_records<T>(
        &self,
        name: &str,
        kind: RecordType,
        read: fn(&RData) -> Option<T>,
    ) -> Result<Vec<T>> {
        self.query_servers(name, kind, |message| {
            let records = message.answers.iter();
            records.filter_map(|record| read(&record.data)).collect()
        })
        .await
    }

    /// Queries the servers in turn, and reads the first answer.
    async fn query_servers<T>(
        &self,
        name: &str,
        kind: RecordType,
        read: impl Fn(&Message) -> T,
    ) -> Result<T> {
        let deadline = self
            .deadline
            .unwrap_or_else(|| clock::monotonic() + QUERY_TIMEOUT);
        let mut full_name = Name::from_ascii(name).map_err(Error::other)?;
        full_name.set_fqdn(true);

        let count = self.servers.len();
        let preferred_index = self.preferred_index.load(Relaxed);
        let mut untried = (0..count).cycle().skip(preferred_index).take(count);

        let mut queries = JoinSet::new();
        let mut reasons = SmallMap::new();
        loop {
            let mut wait_until = deadline;
            if let Some(index) = untried.next() {
                let query = Query::query(full_name.clone(), kind);
                let server = self.servers[index];
                let transport = self.transport;
                queries.spawn(inherit(async move {
                    (index, query::send(query, server, transport).await)
                }));
                reasons.insert(index, format!("name server {server} does not answer"));
                wait_until = deadline.min(clock::monotonic() + NEXT_SERVER_DELAY);
            }

            let (index, answer) = match timeout_at(wait_until, queries.join_next()).await {
                Ok(Some(Ok(answered))) => answered,
                // Only the delay before the next server is over.
                Err(_) if wait_until < deadline => continue,
                result => {
                    // The deadline has passed, or every server has failed.
                    let kind = if result.is_err() {
                        ErrorKind::TimedOut
                    } else {
                        ErrorKind::Other
                    };
                    let reasons: Vec<_> = reasons.into_values().collect();
                    return Err(Error::new(kind, reasons.join("; ")));
                }
            };

            let server = self.servers[index];
            let answer = match answer {
                Ok(answer) => answer,
                Err(error) => {
                    reasons.insert(index, format!("name server {server}: {error}"));
                    continue;
                }
            };

            if let Some(reason) = self.rejection_reason(&answer.response) {
                reasons.insert(index, format!("name server {server} {reason}"));
                continue;
            }

            self.preferred_index.store(index, Relaxed);
            if answer.is_fallback {
                self.has_fallen_back.store(true, Relaxed);
            }

            return match answer.response.response_code {
                ResponseCode::NXDomain => Err(not_found(format!("{name:?} does not exist"))),
                _ => Ok(read(&answer.response)),
            };
        }
    }

    /// The reason why a response is inconclusive, so that another server must be queried.
    fn rejection_reason(&self, message: &Message) -> Option<String> {
        let is_incomplete = self.deadline.is_some() && message.truncation;
        match message.response_code {
            ResponseCode::NoError if is_incomplete => {
                Some("has more records than fit one answer".into())
            }
            ResponseCode::NoError if is_referral(message) => {
                Some("does not resolve this name".into())
            }
            ResponseCode::NoError | ResponseCode::NXDomain => None,
            code => Some(format!("has no answer: {code:?}")),
        }
    }
}

/// Whether an empty response only points to other servers, and so does not say that there is no
/// record (RFC 2308 §2.2).
fn is_referral(message: &Message) -> bool {
    let has_recursed = message.recursion_available && !has_authority(message, RecordType::NS);
    if message.authoritative || has_recursed {
        return false;
    }

    // An SOA record marks a negative answer.
    message.answers.is_empty() && !has_authority(message, RecordType::SOA)
}

/// Whether the response's authority section has a record of this type.
fn has_authority(message: &Message, kind: RecordType) -> bool {
    message
        .authorities
        .iter()
        .any(|record| record.record_type() == kind)
}

fn parse_target(data: &RData) -> Option<Target> {
    let RData::SRV(record) = data else {
        return None;
    };

    Some(Target {
        priority: record.priority,
        weight: record.weight,
        port: record.port,
        host: host_name(&record.target),
    })
}

/// A name in lower case, without its last dot.
fn host_name(name: &Name) -> String {
    name.to_lowercase().to_ascii().trim_end_matches('.').into()
}

/// Selects targets by priority, and within a priority at random in proportion to weight.
fn select_targets(targets: Vec<Target>, count: usize) -> impl Iterator<Item = Target> {
    let mut random = fastrand::Rng::with_seed(clock::entropy());

    // Each exponential draw is the smallest with a probability proportional to its rate.
    let mut draw = |target: &Target| {
        let rate = f64::from(target.weight) + WEIGHT_OFFSET;
        -random.f64().ln() / rate
    };
    let mut drawn: Vec<_> = targets
        .into_iter()
        .map(|target| (draw(&target), target))
        .collect();
    drawn.sort_by(|(left_draw, left), (right_draw, right)| {
        let by_priority = left.priority.cmp(&right.priority);
        by_priority.then(left_draw.total_cmp(right_draw))
    });

    if drawn.len() > count {
        // The last places of the selection go to any of the remaining targets.
        let ranked_count = count - RANDOM_HOSTS;
        random.shuffle(&mut drawn[ranked_count..]);
    }
    drawn.into_iter().map(|(_, target)| target).take(count)
}

#[cfg(all(test, feature = "authority"))]
mod tests;
