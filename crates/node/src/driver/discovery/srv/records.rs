//! Looks up all addresses of a name or service, for the agent's sources. Unlike a seed's lookup, it
//! never leaves one out silently: a missing address would be drained.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Error, Result},
    net::{IpAddr, SocketAddr},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use hickory_resolver::proto::{
    op::Message,
    rr::{RData, RecordType},
};
use phalanx_proto::util::small_map::SmallMap;
use tokio::task::JoinSet;

use super::{
    Resolver, Target, host_name, parse_target,
    query::DnsTransport,
    search::{AfterError, not_found},
};
use crate::util::{clock, task::inherit};

/// The maximum number of a service's hosts that are looked up concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 16;
/// TCP gets the lookup's timeout divided by this, which leaves time to fall back on a datagram.
const TCP_TIMEOUT_DIVISOR: u32 = 3;

type PortsAndWeights = BTreeSet<(u16, u16)>;

/// The records to query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DnsRecords {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// IPv4 addresses, or else IPv6 addresses. With both, a machine would be listed twice.
    Addresses,
    /// The hosts of a service's first priority.
    Srv,
}

/// The addresses that DNS has for a name.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct DnsAnswer {
    /// The addresses, with their weights in a service. The port is 0 unless a service's record
    /// names one.
    pub targets: BTreeMap<SocketAddr, u16>,
    /// The error of the query for IPv4 addresses, if only IPv6 addresses were found in their
    /// place.
    pub v4_error: Option<String>,
    /// TCP has failed, and the answer is a datagram, which the server may have shortened.
    pub is_fallback: bool,
}

/// Queries `servers`, or the system's if there are none. With `only_tcp`, all questions go over
/// TCP. Otherwise the first does, and goes by datagram if that fails. With the system's servers, its
/// search domains complete a name that does not end in a dot.
///
/// # Errors
/// If a name does not exist or has no address, or if no server gives a complete answer within
/// `timeout`.
pub async fn look_up(
    name: &str,
    records: DnsRecords,
    servers: &[SocketAddr],
    only_tcp: bool,
    timeout: Duration,
) -> Result<DnsAnswer> {
    let deadline = Some(clock::monotonic() + timeout);
    let resolver = if servers.is_empty() {
        Resolver::from_system().await
    } else {
        Resolver::new(servers)
    };
    let mut host_resolver = Resolver {
        deadline,
        ..resolver
    };

    let transport = if only_tcp {
        DnsTransport::Tcp
    } else {
        DnsTransport::TcpFirst(timeout / TCP_TIMEOUT_DIVISOR)
    };
    let name_resolver = Resolver {
        transport,
        ..host_resolver.clone()
    };

    // TCP costs a connection for each host of a service, so only its users pay that.
    if only_tcp {
        host_resolver.transport = DnsTransport::Tcp;
    }

    let answer = find(name, records, &name_resolver, &host_resolver).await?;
    Ok(DnsAnswer {
        is_fallback: name_resolver.has_fallen_back.load(Relaxed),
        ..answer
    })
}

/// Queries `name_resolver` for the name, and `host_resolver` for the hosts of a service.
async fn find(
    name: &str,
    records: DnsRecords,
    name_resolver: &Resolver,
    host_resolver: &Resolver,
) -> Result<DnsAnswer> {
    let search = &name_resolver.search;
    let kind = match records {
        DnsRecords::A => RecordType::A,
        DnsRecords::Aaaa => RecordType::AAAA,
        DnsRecords::Addresses => {
            let query = |name: String| async move { look_up_host(&name, name_resolver).await };
            return search.find(name, AfterError::NoFurtherDomain, query).await;
        }
        DnsRecords::Srv => return look_up_service(name, name_resolver, host_resolver).await,
    };

    let query = |name: String| async move {
        let ips = name_resolver
            .query_records(&name, kind, RData::ip_addr)
            .await?;
        answer_from_ips(&name, ips)
    };
    search.find(name, AfterError::NoFurtherDomain, query).await
}

fn answer_from_ips(name: &str, ips: Vec<IpAddr>) -> Result<DnsAnswer> {
    if ips.is_empty() {
        return Err(not_found(format!("{name:?} has no address")));
    }

    // Only service records have these.
    let port = 0;
    let weight = 0;
    let addresses = ips
        .into_iter()
        .map(|ip| (SocketAddr::new(ip, port), weight));
    Ok(DnsAnswer {
        targets: addresses.collect(),
        ..DnsAnswer::default()
    })
}

/// A host's IPv4 addresses, or else its IPv6 addresses.
async fn look_up_host(name: &str, resolver: &Resolver) -> Result<DnsAnswer> {
    let v4_error = match resolver
        .query_records(name, RecordType::A, RData::ip_addr)
        .await
    {
        Ok(ips) if !ips.is_empty() => return answer_from_ips(name, ips),
        Ok(_) => None,
        Err(error) => Some(error),
    };

    // Some servers refuse the query for a family that they have no records of, so the caller
    // decides whether that error matters.
    let v6_ips = resolver
        .query_records(name, RecordType::AAAA, RData::ip_addr)
        .await;
    match v6_ips.and_then(|ips| answer_from_ips(name, ips)) {
        Ok(answer) => Ok(DnsAnswer {
            v4_error: v4_error.map(|error| error.to_string()),
            ..answer
        }),
        Err(error) => Err(v4_error.unwrap_or(error)),
    }
}

/// The targets of a service, and the IPv4 addresses that the server has added for their hosts (RFC
/// 2782).
fn parse_service(message: &Message) -> (Vec<Target>, BTreeMap<String, Vec<IpAddr>>) {
    let mut additional = BTreeMap::<_, Vec<_>>::new();
    for record in &message.additionals {
        if let Some(address) = record.data.ip_addr().filter(IpAddr::is_ipv4) {
            let host = host_name(&record.name);
            additional.entry(host).or_default().push(address);
        }
    }

    let targets = message
        .answers
        .iter()
        .filter_map(|record| parse_target(&record.data))
        .collect();
    (targets, additional)
}

async fn query_targets(
    name: String,
    resolver: &Resolver,
) -> Result<(Vec<Target>, BTreeMap<String, Vec<IpAddr>>)> {
    let (targets, additional) = resolver
        .query_servers(&name, RecordType::SRV, parse_service)
        .await?;
    if targets.is_empty() {
        return Err(not_found(format!("{name:?} has no service records")));
    }
    Ok((targets, additional))
}

async fn look_up_service(
    name: &str,
    name_resolver: &Resolver,
    host_resolver: &Resolver,
) -> Result<DnsAnswer> {
    let search = &name_resolver.search;
    let query = |name| query_targets(name, name_resolver);
    let (targets, mut additional) = search
        .find(name, AfterError::NoFurtherDomain, query)
        .await?;

    let Some(mut hosts) = first_priority_hosts(targets) else {
        return Err(Error::other(format!("{name:?} has no service records")));
    };

    let mut answer = DnsAnswer::default();
    let mut lookups = JoinSet::new();
    loop {
        while lookups.len() < CONCURRENT_LOOKUPS_MAX
            && let Some((name, ports)) = hosts.pop_first()
        {
            let resolver = host_resolver.clone();
            let additional_ips = additional.remove(&name);
            lookups.spawn(inherit(async move {
                let host_answer = look_up_target(&name, additional_ips, &resolver).await?;
                Ok::<_, Error>((host_answer, ports))
            }));
        }

        let Some(joined) = lookups.join_next().await else {
            return Ok(answer);
        };
        let host_result = joined?;
        let (host_answer, ports) = host_result?;
        add_host(&mut answer, host_answer, ports);
    }
}

/// The addresses of a service's host: `additional_ips` if the server has sent any, or else the
/// result of a lookup.
async fn look_up_target(
    host: &str,
    additional_ips: Option<Vec<IpAddr>>,
    resolver: &Resolver,
) -> Result<DnsAnswer> {
    let result = match additional_ips {
        Some(ips) => answer_from_ips(host, ips),
        None => look_up_host(host, resolver).await,
    };
    result.map_err(|error| Error::other(format!("the host {host:?}: {error}")))
}

/// The ports and weights of each host of the first priority. `None` if no target is usable.
fn first_priority_hosts(mut targets: Vec<Target>) -> Option<SmallMap<String, PortsAndWeights>> {
    targets.retain(Target::is_usable);
    let first_priority = targets.iter().map(|target| target.priority).min()?;

    let mut hosts = SmallMap::<String, PortsAndWeights>::new();
    for target in targets {
        if target.priority == first_priority {
            let ports = hosts.entry(target.host).or_default();
            ports.insert((target.port, target.weight));
        }
    }
    Some(hosts)
}

/// Adds a host's addresses with each of its ports. A repeated address gets its greatest weight.
fn add_host(answer: &mut DnsAnswer, host_answer: DnsAnswer, ports: PortsAndWeights) {
    if answer.v4_error.is_none() {
        answer.v4_error = host_answer.v4_error;
    }

    for (port, weight) in ports {
        for host_address in host_answer.targets.keys() {
            let address = SocketAddr::new(host_address.ip(), port);
            let max_weight = answer.targets.entry(address).or_default();
            *max_weight = weight.max(*max_weight);
        }
    }
}
