//! A complete UDP balancer for the pool `udp`. A flow keeps its backend whichever balancer of
//! the fleet gets its packets. The balancer reads `cluster.toml`, which names its certificate's
//! files, and on Unix accepts the commands of `phalanx` at `balancer.sock`.
//!
//! To upgrade it on Unix, start the new binary in the same directory. The old one then exits.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `LISTEN` | the address for clients | 127.0.0.1:5300 |
//! | `SERVICE` | the address that clients know, which must be the same at all balancers | `LISTEN` |
//! | `IDLE_SECONDS` | the time without packets after which a flow ends | 60 |
//! | `CHECK` | the datagram of the health check, which needs any answer within 2 s | ping |

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::{env, error::Error, io, sync::Arc, time::Duration};

use phalanx::lb::conntrack::{Conntrack, ConntrackRules, Flow, FlowKey};
use phalanx::lb::pool::{Picked, Pool};
use phalanx::lb::{BackendState, Fleet};
use phalanx::{Cluster, Config};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

type BoxError = Box<dyn Error + Send + Sync>;

const DATAGRAM_MAX: usize = 65_535;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::main]
pub(crate) async fn main() -> Result<(), BoxError> {
    let address: SocketAddr = env_or("LISTEN", "127.0.0.1:5300").parse()?;
    let service = env_or("SERVICE", &address.to_string()).parse()?;
    let idle_seconds = env_or("IDLE_SECONDS", "60").parse()?;
    let mut rules = ConntrackRules::default();
    rules.ttl = Duration::from_secs(idle_seconds);

    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let fleet = Fleet::attach(&cluster)?;
    let flows = Conntrack::attach_with(&cluster, rules)?;
    let flow_counter = fleet.count_flows(&flows);

    // Packets wait in this socket until the node knows their flows.
    let listener = Arc::new(listen(address)?);

    #[cfg(unix)]
    let _control = {
        cluster.take_over("balancer.upgrade").await?; // starts the node if no other process has it
        phalanx::control::serve(&cluster, Some(&fleet), "balancer.sock").await?
    };
    #[cfg(not(unix))]
    cluster.start().await?;

    let pool = fleet.pool("udp");
    tokio::spawn(pool.check_every(CHECK_INTERVAL, check_health));
    pool.wait_ready(SYNC_TIMEOUT).await?;
    println!("serving at {address}");

    let balancer = Balancer {
        service,
        listener,
        fleet,
        pool,
        flows,
        relays: HashMap::new(),
    };

    tokio::select! {
        result = balancer.serve() => result?,
        () = flow_counter => {}
        result = wait_for_exit(&cluster) => result?,
    }

    // Stopping also sends the peers those flows that are too new to have been shared.
    cluster.stop().await?;
    Ok(())
}

/// Returns at SIGTERM, or once the next process has taken over the node.
#[cfg(unix)]
async fn wait_for_exit(cluster: &Cluster) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        () = cluster.handed_over() => Ok(()),
    }
}

#[cfg(not(unix))]
async fn wait_for_exit(_: &Cluster) -> io::Result<()> {
    tokio::signal::ctrl_c().await
}

fn env_or(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.into())
}

/// Binds a port that the next process can bind too.
fn listen(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    #[cfg(unix)]
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

async fn connect(backend: SocketAddr) -> io::Result<UdpSocket> {
    let socket = match backend {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };

    socket.connect(backend).await?;
    Ok(socket)
}

async fn check_health(backend: SocketAddr) -> io::Result<usize> {
    let socket = connect(backend).await?;
    socket.send(env_or("CHECK", "ping").as_bytes()).await?;

    // Any answer passes the check, so its first byte is enough.
    let mut first_byte = [0; 1];
    socket.recv(&mut first_byte).await
}

struct Balancer {
    service: SocketAddr,
    listener: Arc<UdpSocket>,
    fleet: Fleet,
    pool: Pool,
    flows: Conntrack,
    /// The relay of each flow whose packets have arrived at this balancer.
    relays: HashMap<FlowKey, Relay>,
}

/// One flow's socket towards its backend, and the task that relays the replies.
struct Relay {
    backend: SocketAddr,
    socket: Arc<UdpSocket>,
    reply_task: JoinHandle<()>,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.reply_task.abort();
    }
}

impl Balancer {
    async fn serve(mut self) -> io::Result<()> {
        let mut packet = vec![0; DATAGRAM_MAX];
        let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);

        loop {
            tokio::select! {
                received = self.listener.recv_from(&mut packet) => {
                    let (len, client) = received?;
                    if let Err(error) = self.forward(client, &packet[..len]).await {
                        eprintln!("dropped a packet of {client}: {error}");
                    }
                }
                _ = sweeps.tick() => self.sweep(),
            }
        }
    }

    async fn forward(&mut self, client: SocketAddr, packet: &[u8]) -> Result<(), BoxError> {
        let key = FlowKey::udp(client, self.service);
        let (backend, picked) = self.choose_backend(key, packet)?;

        if !self.has_open_relay(&key, backend) {
            let relay = self.open_relay(key, backend, picked).await?;
            self.relays.insert(key, relay);
        }

        self.relays[&key].socket.send(packet).await?;
        Ok(())
    }

    fn has_open_relay(&self, key: &FlowKey, backend: SocketAddr) -> bool {
        let Some(relay) = self.relays.get(key) else {
            return false;
        };

        relay.backend == backend && !relay.reply_task.is_finished()
    }

    async fn open_relay(
        &self,
        key: FlowKey,
        backend: SocketAddr,
        picked: Option<Picked>,
    ) -> io::Result<Relay> {
        let socket = Arc::new(connect(backend).await?);

        let listener = self.listener.clone();
        let flows = self.flows.clone();
        let replies = relay_replies(key, socket.clone(), listener, flows, picked);

        Ok(Relay {
            backend,
            socket,
            reply_task: tokio::spawn(replies),
        })
    }

    /// Returns the backend of a packet. A new flow also gets the pool's `Picked`, through which the
    /// relay reports whether the backend has answered.
    fn choose_backend(
        &self,
        key: FlowKey,
        packet: &[u8],
    ) -> Result<(SocketAddr, Option<Picked>), BoxError> {
        if let Some(backend) = self.flows.route(&key, packet.len() as u64) {
            return Ok((backend, None));
        }

        // Every balancer picks the same backend, so a flow keeps its backend even if its packets
        // reach another balancer before the flow is shared.
        let picked = self.pool.pick_by(key.src.to_string())?;
        self.flows.insert(key, Flow::new(Some(picked.address())));
        Ok((picked.address(), Some(picked)))
    }

    /// Ends the flows to backends that fail their checks, and closes the relays of ended flows.
    fn sweep(&mut self) {
        let backends = self.fleet.all().into_values();
        let down_backends: HashSet<SocketAddr> = backends
            .filter(|view| view.state == BackendState::Down)
            .filter_map(|view| view.entry.address)
            .filter_map(|address| address.parse().ok())
            .collect();

        self.relays.retain(|key, relay| {
            if down_backends.contains(&relay.backend) {
                self.flows.remove(key);
            }
            self.flows.lookup(key).is_some()
        });
    }
}

/// Passes a backend's replies to the client. If the backend's port is closed, ends the flow, so
/// that its next packet picks again.
async fn relay_replies(
    key: FlowKey,
    socket: Arc<UdpSocket>,
    listener: Arc<UdpSocket>,
    flows: Conntrack,
    mut picked: Option<Picked>,
) {
    let mut reply = Vec::with_capacity(DATAGRAM_MAX);
    while socket.recv_buf(&mut reply).await.is_ok() {
        if let Some(picked) = picked.take() {
            picked.succeeded();
        }

        let packet_count = 1;
        flows.seen(&key, packet_count, reply.len() as u64);
        let _ = listener.send_to(&reply, key.src).await; // UDP may lose it anyway
        reply.clear();
    }

    if let Some(picked) = picked {
        picked.unreachable(); // a few of these open its circuit in the whole zone
    }
    flows.remove(&key);
}
