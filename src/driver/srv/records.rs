//! Looks up all addresses of a name or service, for the agent's sources. Unlike a seed's lookup, it never leaves one out
//! silently: a missing address would be drained.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Error, Result},
    net::{IpAddr, SocketAddr},
};

use simple_dns::TYPE;
use tokio::task::JoinSet;

use super::{Resolver, ip, target};

/// The hosts of a service that are looked up at once.
const AT_ONCE: usize = 16;

/// The records to ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DnsRecords {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// Addresses of both families.
    Addresses,
    /// The hosts of a service's first priority.
    Srv,
}

/// The addresses that DNS has for a name.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct DnsAnswer {
    /// The addresses, with their weights in a service. The port is 0 unless a service's record names one.
    pub found: BTreeMap<SocketAddr, u16>,
    /// The fault of a question for IPv4 addresses, if only IPv6 addresses were found in their place.
    pub v4_fault: Option<String>,
    /// The fault of the question for IPv6 addresses, if only IPv4 addresses were found.
    pub v6_fault: Option<String>,
}

/// Asks `servers`, or the system's if there are none.
///
/// # Errors
/// If a name does not exist or has no address, or if no server gives a whole answer.
pub async fn look_up(
    name: &str,
    records: DnsRecords,
    servers: &[SocketAddr],
    over_tcp: bool,
) -> Result<DnsAnswer> {
    let resolver = if servers.is_empty() { Resolver::of_the_system().await } else { Resolver::new(servers) };
    let resolver = Resolver { needs_all: true, ..resolver };
    let first = Resolver { over_tcp, ..resolver.clone() };
    let (v4, v6) = match records {
        DnsRecords::A => (first.ask(name, TYPE::A, ip).await, Ok(Vec::new())),
        DnsRecords::Aaaa => (Ok(Vec::new()), first.ask(name, TYPE::AAAA, ip).await),
        DnsRecords::Addresses => tokio::join!(first.ask(name, TYPE::A, ip), first.ask(name, TYPE::AAAA, ip)),
        DnsRecords::Srv => return service(name, &first, &resolver).await,
    };
    joined(name, v4, v6)
}

/// Some servers refuse the question for a family that they lack, so the caller decides whether one fault matters.
fn joined(name: &str, v4: Result<Vec<IpAddr>>, v6: Result<Vec<IpAddr>>) -> Result<DnsAnswer> {
    let found: BTreeMap<_, _> =
        v4.iter().chain(&v6).flatten().map(|ip| (SocketAddr::new(*ip, 0), 0)).collect();
    if found.is_empty() {
        return v4.and(v6).and_then(|_| Err(Error::other(format!("{name:?} has no address"))));
    }
    let [v4_fault, v6_fault] = [v4, v6].map(|family| family.err().map(|error| error.to_string()));
    Ok(DnsAnswer { found, v4_fault, v6_fault })
}

async fn service(name: &str, first: &Resolver, resolver: &Resolver) -> Result<DnsAnswer> {
    let mut targets = first.ask(name, TYPE::SRV, target).await?;
    targets.retain(|target| !target.host.is_empty() && target.port > 0);
    let priority = targets.iter().map(|target| target.priority).min();
    let priority = priority.ok_or_else(|| Error::other(format!("{name:?} has no service records")))?;
    let mut hosts = BTreeMap::<String, BTreeSet<(u16, u16)>>::new();
    for target in targets.into_iter().filter(|target| target.priority == priority) {
        hosts.entry(target.host).or_default().insert((target.port, target.weight));
    }
    let (mut answer, mut asking) = (DnsAnswer::default(), JoinSet::new());
    loop {
        while asking.len() < AT_ONCE
            && let Some((name, ports)) = hosts.pop_first()
        {
            let resolver = resolver.clone();
            asking.spawn(async move { host(&name, &resolver).await.map(|of_host| (of_host, ports)) });
        }
        let Some(asked) = asking.join_next().await else { return Ok(answer) };
        let (of_host, ports) = asked??;
        answer.v4_fault = answer.v4_fault.or(of_host.v4_fault);
        for (port, weight) in ports {
            for address in of_host.found.keys() {
                let known = answer.found.entry(SocketAddr::new(address.ip(), port)).or_default();
                *known = weight.max(*known);
            }
        }
    }
}

/// A host's IPv4 addresses, or else its IPv6 addresses. With both, it would get twice its weight.
async fn host(name: &str, resolver: &Resolver) -> Result<DnsAnswer> {
    let v4 = resolver.ask(name, TYPE::A, ip).await;
    let has_v4 = v4.as_ref().is_ok_and(|found| !found.is_empty());
    let v6 = if has_v4 { Ok(Vec::new()) } else { resolver.ask(name, TYPE::AAAA, ip).await };
    joined(name, v4, v6).map_err(|error| Error::other(format!("the host {name:?}: {error}")))
}
