//! Benchmarks the cost of connections with a bare transport, whose host runs no protocol.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;

use crate::{
    Authority, Error, NodeId,
    identity::{InForce, Policy},
    net::{Closed, ConnectionInfo, NetConfig, Reply, Taker, Transport, TransportHost, Way},
    wire::{Judgement, StreamEvent, StreamId, hello::Introduction},
};

/// A connection limit that is never reached.
const MOST: usize = 65_536;

/// A listening transport.
pub struct Port {
    transport: Transport,
    host: Arc<CountingHost>,
}

struct CountingHost {
    me: NodeId,
    connected: AtomicU64,
    heard: AtomicU64,
}

impl Port {
    /// Binds a transport. Must be called inside a tokio runtime.
    ///
    /// # Errors
    ///
    /// If the address is in use, or the system has no more sockets.
    pub fn open(authority: &Authority, name: &NodeId, bind: SocketAddr) -> Result<Self, Error> {
        let identity = authority.issue(name)?;
        let host = Arc::new(CountingHost {
            me: name.clone(),
            connected: AtomicU64::new(0),
            heard: AtomicU64::new(0),
        });
        let config =
            NetConfig { bind, cluster: "bench".into(), node_id: name.clone(), max_connections: MOST };
        let in_force = InForce::new(&identity, Policy::default())?;
        let transport = Transport::bind(config, in_force, Arc::clone(&host) as _)?;
        Ok(Self { transport, host })
    }

    /// The bound address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.transport.local_address()
    }

    /// Connects to `address`, and returns the peer's id.
    ///
    /// # Errors
    ///
    /// If the peer is unreachable or refuses the connection.
    pub async fn dial(&self, address: SocketAddr) -> Result<NodeId, Error> {
        self.transport.dial_seed(address).await
    }

    /// The number of connections established so far.
    #[must_use]
    pub fn connected(&self) -> u64 {
        self.host.connected.load(Relaxed)
    }

    /// The number of messages received.
    #[must_use]
    pub fn heard(&self) -> u64 {
        self.host.heard.load(Relaxed)
    }

    /// Sends a message, and returns whether the transport accepted it.
    #[must_use]
    pub fn send(&self, to: &NodeId, message: &Bytes) -> bool {
        self.transport.send(to, message.clone())
    }
}

impl TransportHost for CountingHost {
    fn introduce(&self, _: Option<&NodeId>) -> Introduction {
        Introduction {
            versions: (1, 1),
            cluster: "bench".into(),
            node_id: self.me.clone(),
            epoch: 1,
            incarnation: 0,
            zone: None,
            listen: None,
            your_epoch: 0,
            core: Bytes::new(),
        }
    }

    fn judge(&self, _: &Introduction) -> Judgement {
        Judgement::Admit
    }

    fn connected(&self, _: &NodeId, _: Introduction, _: ConnectionInfo) {
        self.connected.fetch_add(1, Relaxed);
    }

    fn disconnected(&self, _: &NodeId, _: &Closed) {}

    fn dial_failed(&self, _: &NodeId, _: SocketAddr, _: &Error) {}

    fn message(&self, _: &NodeId, _: Bytes, _: Way) -> usize {
        self.heard.fetch_add(1, Relaxed);
        0
    }

    fn stream(&self, _: &NodeId, _: StreamId, _: StreamEvent) {}

    fn direct(&self, _: &NodeId, _: &[u8], _: usize) -> Result<Taker, Reply> {
        Err((0, Bytes::new()))
    }

    fn stream_id(&self) -> StreamId {
        StreamId(0)
    }

    fn conflict(&self, _: &NodeId, _: &str) {}
}
