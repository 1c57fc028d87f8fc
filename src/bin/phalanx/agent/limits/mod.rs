//! The ports at which balancers ask whether a request is within the fleet's rate limits.

#[cfg(feature = "envoy-limits")]
mod envoy;
mod http;
mod key;
mod limiter;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use phalanx::{
    Cluster,
    lb::{
        IpNetwork,
        limits::{LimitRules, Limits},
    },
};
use phalanx_lb::lb::limit_meter::LimitMeter;
use phalanx_node::util::task::boxed;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
    time::sleep,
};

use self::limiter::Limiter;

/// Connections per port. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 8_192;
const BACKLOG: u32 = 4_096;
/// How long the first checks after a start wait for the rules to arrive. Without rules, everything
/// is allowed.
const RULES_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The settings of `[agent]` that affect a check.
pub(super) struct LimitSettings {
    /// The longest wait for other nodes. With `None`, it is derived from the round-trip time.
    pub(super) wait: Option<Duration>,
    pub(super) trusted_proxies: Vec<IpNetwork>,
}

/// The protocol of a port.
#[derive(Clone, Copy, Debug)]
pub(super) enum LimitProtocol {
    Http,
    Envoy,
}

impl LimitProtocol {
    /// Binds a port without listening, so that balancers are refused instead of kept waiting while
    /// the node starts.
    pub(super) fn bind(self, address: SocketAddr) -> Result<TcpSocket, String> {
        bound_socket(address).map_err(|error| self.cannot_listen(address, &error))
    }

    fn cannot_listen(self, address: SocketAddr, error: &io::Error) -> String {
        format!(
            "{}: cannot listen on {address} ({error}); free the port, or choose another",
            self.setting()
        )
    }

    pub(super) fn setting(self) -> &'static str {
        match self {
            Self::Http => "limits-http",
            Self::Envoy => "limits-envoy",
        }
    }

    async fn serve(self, stream: TcpStream, limiter: Arc<Limiter>, proxies: Arc<[IpNetwork]>) {
        let _ = stream.set_nodelay(true); // best effort
        let result = match self {
            Self::Http => http::serve(stream, &limiter, &proxies).await,
            #[cfg(feature = "envoy-limits")]
            Self::Envoy => envoy::serve(stream, limiter).await,
            #[cfg(not(feature = "envoy-limits"))]
            Self::Envoy => Ok(()), // the settings refuse this port
        };

        if let Err(error) = result {
            tracing::debug!(%error, port = self.setting(), "a balancer's connection failed");
        }
    }
}

fn bound_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// The bound ports, and this node's part in the limits.
pub(super) struct LimitPorts {
    cluster: Cluster,
    rules: LimitRules,
    limits: Limits,
    settings: LimitSettings,
    sockets: Vec<BoundSocket>,
}

/// A socket that does not listen yet.
struct BoundSocket {
    protocol: LimitProtocol,
    address: SocketAddr,
    socket: TcpSocket,
}

impl LimitPorts {
    /// Returns `None` without ports: an agent that no balancer queries must not take a share of any
    /// rate.
    pub(super) fn bind(
        cluster: &Cluster,
        rules: &LimitRules,
        ports: impl Iterator<Item = (LimitProtocol, SocketAddr)>,
        settings: LimitSettings,
    ) -> Result<Option<Self>, String> {
        let mut sockets = Vec::new();
        for (protocol, address) in ports {
            let socket = protocol.bind(address)?;
            sockets.push(BoundSocket {
                protocol,
                address,
                socket,
            });
        }

        if sockets.is_empty() {
            return Ok(None);
        }

        let limits = Limits::attach(cluster).map_err(|error| error.to_string())?;
        Ok(Some(Self {
            cluster: cluster.clone(),
            rules: rules.clone(),
            limits,
            settings,
            sockets,
        }))
    }

    pub(super) fn limits(&self) -> Limits {
        self.limits.clone()
    }

    /// Listens on all ports. Shutting the returned tasks down closes the ports and their
    /// connections.
    pub(super) fn listen(self) -> Result<JoinSet<()>, String> {
        let Self {
            cluster,
            rules,
            limits,
            settings,
            sockets,
        } = self;
        let meter = LimitMeter::new(&cluster.node_id());
        let limiter = Arc::new(Limiter::new(limits, rules, meter, settings.wait));
        let proxies: Arc<[IpNetwork]> = settings.trusted_proxies.into();

        let mut tasks = JoinSet::new();
        for bound in sockets {
            let BoundSocket {
                protocol,
                address,
                socket,
            } = bound;
            let listener = socket
                .listen(BACKLOG)
                .map_err(|error| protocol.cannot_listen(address, &error))?;
            let bound_address = listener.local_addr().unwrap_or(address);
            tracing::info!("{} at {}", protocol.setting(), bound_address);

            let cluster = cluster.clone();
            let limiter = Arc::clone(&limiter);
            let proxies = Arc::clone(&proxies);
            tasks.spawn(boxed(async move {
                // The result is ignored, because a node that is alone answers too.
                let _ = cluster.wait_synced(RULES_SYNC_TIMEOUT).await;
                accept(&listener, protocol, &limiter, &proxies).await;
            }));
        }

        Ok(tasks)
    }
}

async fn accept(
    listener: &TcpListener,
    protocol: LimitProtocol,
    limiter: &Arc<Limiter>,
    proxies: &Arc<[IpNetwork]>,
) {
    let mut connections = JoinSet::new();
    loop {
        let has_capacity = connections.len() < CONNECTIONS_MAX;
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if has_capacity => match accepted {
                Ok((stream, _)) => {
                    let serving = protocol.serve(stream, Arc::clone(limiter), Arc::clone(proxies));
                    connections.spawn(boxed(serving));
                }
                Err(error) => {
                    tracing::debug!(%error, "a balancer's connection could not be accepted");
                    sleep(ACCEPT_RETRY_DELAY).await; // probably out of file descriptors
                }
            },
        }
    }
}
