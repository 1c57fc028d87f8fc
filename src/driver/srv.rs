//! Resolves seeds from DNS SRV records (RFC 2782). Answers need not be trusted, since every peer authenticates itself.
//! Caches nothing, and a dropped lookup leaves no task behind.

#[cfg(feature = "agent")]
pub mod records;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Error, ErrorKind, Result},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE, header_buffer, rdata::RData,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    task::{JoinSet, spawn_blocking},
    time::timeout,
};

use crate::{config::read_bounded, util::clock};

/// Time limit of one query. Two in sequence, for the records and then their hosts, fit a seed's limit.
const ASK_MAX: Duration = Duration::from_secs(2);
/// The most system name servers queried, as in resolver(5).
const SERVERS_MAX: usize = 3;
/// The most targets resolved. One that answers is enough, since it knows all members.
const HOSTS_MAX: usize = 16;
/// How many addresses of one host are taken, of each family.
const ADDRESSES_MAX: usize = 8;
/// The longest answer by datagram, in bytes: nothing longer is asked for (RFC 1035 §4.2.1).
const DATAGRAM_MAX: usize = 512;
const FILE_LEN_MAX: u64 = 1 << 16;

/// Name servers, in the order in which they are asked.
#[derive(Clone)]
pub(super) struct Resolver {
    servers: Arc<[SocketAddr]>,
    /// Some servers shorten a datagram without marking it as truncated.
    over_tcp: bool,
    /// An answer that is truncated even over TCP is an error.
    needs_all: bool,
}

struct Target {
    priority: u16,
    weight: u16,
    port: u16,
    host: String,
}

struct Query<'a> {
    id: u16,
    name: &'a str,
    kind: TYPE,
}

impl Resolver {
    pub(super) fn new(servers: &[SocketAddr]) -> Self {
        Self { servers: servers.into(), over_tcp: false, needs_all: false }
    }

    /// The system's name servers, read again for each lookup because they change with the network.
    pub(super) async fn of_the_system() -> Self {
        let read = spawn_blocking(|| read_bounded(Path::new("/etc/resolv.conf"), FILE_LEN_MAX)).await;
        let bytes = read.ok().and_then(std::result::Result::ok).unwrap_or_default();
        Self::new(&servers_in(&String::from_utf8_lossy(&bytes)))
    }

    /// The addresses of a service, those of the first priority first.
    pub(super) async fn service(&self, service: &str) -> Result<Vec<BTreeSet<SocketAddr>>> {
        let mut targets = self.ask(service, TYPE::SRV, target).await?;
        if targets.is_empty() {
            return Err(Error::other("it has no service records"));
        }
        targets.retain(|target| !target.host.is_empty() && target.port > 0);
        if targets.is_empty() {
            return Err(Error::other("its record says that there is no such service"));
        }
        let mut hosts = JoinSet::new();
        for Target { priority, port, host, .. } in chosen(targets) {
            let resolver = self.clone();
            hosts.spawn(async move { (priority, port, resolver.addresses(&host).await) });
        }
        let (mut found, mut fault) = (BTreeMap::<u16, BTreeSet<_>>::new(), None);
        while let Some(looked_up) = hosts.join_next().await {
            match looked_up {
                Ok((priority, port, Ok(ips))) => {
                    let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, port));
                    found.entry(priority).or_default().extend(addresses);
                }
                Ok((_, _, Err(error))) => fault = Some(error),
                Err(_) => {} // aborted: the node stops
            }
        }
        match fault {
            Some(fault) if found.is_empty() => Err(fault),
            _ => Ok(found.into_values().collect()),
        }
    }

    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>> {
        let (v4, v6) = tokio::join!(self.ask(host, TYPE::A, ip), self.ask(host, TYPE::AAAA, ip));
        let (v4, v6) = match (v4, v6) {
            (Err(error), Err(_)) => return Err(error),
            (v4, v6) => (v4.unwrap_or_default(), v6.unwrap_or_default()),
        };
        let ips: Vec<_> =
            v4.into_iter().take(ADDRESSES_MAX).chain(v6.into_iter().take(ADDRESSES_MAX)).collect();
        if ips.is_empty() {
            return Err(Error::other(format!("its host {host:?} has no address")));
        }
        Ok(ips)
    }

    /// Queries the servers in turn and maps the first answer's records with `read`. Owner names are not checked: a
    /// CNAME may intervene, and a lying server could use the right name anyway.
    async fn ask<T>(&self, name: &str, kind: TYPE, read: fn(&RData<'_>) -> Option<T>) -> Result<Vec<T>> {
        let tries = self.servers.len().max(2); // a datagram may be lost
        let wait = ASK_MAX / u32::try_from(tries).unwrap_or(u32::MAX);
        let mut fault = Error::other("no name server is known");
        for server in self.servers.iter().cycle().take(tries) {
            let id = fastrand::Rng::with_seed(clock::entropy()).u16(..);
            let query = Query { id, name, kind };
            let answer = match timeout(wait, query.put_to(*server, self.over_tcp)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => {
                    fault = Error::new(error.kind(), format!("name server {server}: {error}"));
                    continue;
                }
                Err(_) => {
                    fault = Error::new(ErrorKind::TimedOut, format!("name server {server} does not answer"));
                    continue;
                }
            };
            let packet = query.read(&answer)?;
            match packet.rcode() {
                RCODE::NoError if self.needs_all && packet.has_flags(PacketFlag::TRUNCATION) => {
                    fault =
                        Error::other(format!("name server {server} has more records than fit one answer"));
                }
                RCODE::NoError => return Ok(packet.answers.iter().filter_map(|r| read(&r.rdata)).collect()),
                RCODE::NameError => return Err(Error::other(format!("{name:?} does not exist"))),
                code => fault = Error::other(format!("name server {server} has no answer: {code:?}")),
            }
        }
        Err(fault)
    }
}

impl Query<'_> {
    async fn put_to(&self, server: SocketAddr, over_tcp: bool) -> Result<Vec<u8>> {
        let question = self.write()?;
        if over_tcp {
            return self.put_over_tcp(server, &question).await;
        }
        let any = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
        socket.connect(server).await?;
        socket.send(&question).await?;
        let mut answer = vec![0; DATAGRAM_MAX];
        loop {
            let length = socket.recv(&mut answer).await?;
            let bytes = &answer[..length];
            // Checked first, since a record cut in the middle cannot be parsed.
            if header_buffer::id(bytes) == Ok(self.id)
                && header_buffer::has_flags(bytes, PacketFlag::RESPONSE | PacketFlag::TRUNCATION) == Ok(true)
            {
                return self.put_over_tcp(server, &question).await;
            }
            if self.read(bytes).is_ok() {
                answer.truncate(length);
                return Ok(answer);
            } // else spoofed or late: keep waiting
        }
    }

    async fn put_over_tcp(&self, server: SocketAddr, question: &[u8]) -> Result<Vec<u8>> {
        let mut stream = TcpStream::connect(server).await?;
        let length = u16::try_from(question.len()).map_err(Error::other)?;
        stream.write_all(&[&length.to_be_bytes(), question].concat()).await?;
        let mut answer = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut answer).await?;
        self.read(&answer).map(drop)?;
        Ok(answer)
    }

    fn question(&self) -> Result<Question<'_>> {
        let name = Name::new(self.name).map_err(unreadable)?;
        Ok(Question::new(name, QTYPE::TYPE(self.kind), QCLASS::CLASS(CLASS::IN), false))
    }

    fn write(&self) -> Result<Vec<u8>> {
        let mut packet = Packet::new_query(self.id);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        packet.questions.push(self.question()?);
        packet.build_bytes_vec().map_err(unreadable)
    }

    /// Parses a response, and fails unless it answers this query.
    fn read<'b>(&self, bytes: &'b [u8]) -> Result<Packet<'b>> {
        let packet = Packet::parse(bytes).map_err(unreadable)?;
        let asked = self.question()?;
        let is_ours = packet.id() == self.id
            && packet.has_flags(PacketFlag::RESPONSE)
            && matches!(packet.questions.as_slice(), [one] if one.qname == asked.qname && one.qtype == asked.qtype);
        if is_ours {
            Ok(packet)
        } else {
            Err(Error::new(ErrorKind::InvalidData, "it answers another question"))
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "so `map_err` hands it over")]
fn unreadable(error: simple_dns::SimpleDnsError) -> Error {
    Error::new(ErrorKind::InvalidData, format!("its answer cannot be read ({error})"))
}

fn target(data: &RData<'_>) -> Option<Target> {
    let RData::SRV(record) = data else { return None };
    let host = record.target.to_string();
    Some(Target { priority: record.priority, weight: record.weight, port: record.port, host })
}

fn ip(data: &RData<'_>) -> Option<IpAddr> {
    match data {
        RData::A(record) => Some(Ipv4Addr::from(record.address).into()),
        RData::AAAA(record) => Some(Ipv6Addr::from(record.address).into()),
        _ => None,
    }
}

/// Selects targets by priority, and within a priority at random in proportion to weight.
fn chosen(targets: Vec<Target>) -> impl Iterator<Item = Target> {
    let mut random = fastrand::Rng::with_seed(clock::entropy());
    // Each exponential draw is the smallest with a probability proportional to its rate. Weight 0 gets a small rate.
    let mut draw = |target: &Target| -random.f64().ln() / (f64::from(target.weight) + 0.01);
    let mut drawn: Vec<_> = targets.into_iter().map(|target| (draw(&target), target)).collect();
    drawn.sort_by(|(a, one), (b, other)| one.priority.cmp(&other.priority).then(a.total_cmp(b)));
    drawn.into_iter().map(|(_, target)| target).take(HOSTS_MAX)
}

/// The name servers in a resolv.conf, or localhost if there are none.
fn servers_in(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        let ip = words.next().filter(|word| *word == "nameserver").and_then(|_| words.next())?;
        // Accepts numeric scope ids, but not interface names.
        ip.parse().map(|ip| SocketAddr::new(ip, 53)).or_else(|_| format!("[{ip}]:53").parse()).ok()
    };
    let servers: Vec<_> = text.lines().filter_map(address).take(SERVERS_MAX).collect();
    if servers.is_empty() { vec![(Ipv4Addr::LOCALHOST, 53).into()] } else { servers }
}

#[cfg(all(test, feature = "authority"))]
mod tests;
