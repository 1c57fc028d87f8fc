//! The QUIC transport: carries bytes to and from a `NodeId`. It knows no protocol rule, decodes
//! only the hello, and passes on nothing from a peer before admitting it.
//!
//! Set-up: `shared` (the state of all tasks), `socket`, `endpoint`, `tls`, `sessions`,
//! `initial_filter` (Initial packets), `accept` (rate limits), `dial`, `handshake` and
//! `client_hello` (keys in a device), `hello` and `hello_turns` (admission), `self_dials` (dials that
//! reach this node), `far_dials` (dials to other sites), `reachability` (failed dials).
//!
//! Connections: `conn` (one), `pool` (all), `serve` (from admission to close), `close`, `expiry`
//! (of certificates), `own_certificate` and `renewal` (after a new one), `ack_timeout`, `path`,
//! `port_probe`.
//!
//! Traffic: `datagram`, `stream` and `direct`, built on `frame` and `progress`, limited by
//! `budget`, `channel_limits`, `congestion` and `shaper`, and counted in `stats`.
//!
//! `enrolment` is an issuer's port and its client, independent of all of these.

mod accept;
mod ack_timeout;
mod budget;
mod channel_limits;
mod client_hello;
pub(crate) mod close;
mod congestion;
mod conn;
mod datagram;
mod dial;
mod direct;
mod endpoint;
#[cfg(feature = "authority")]
pub(crate) mod enrolment;
mod expiry;
mod far_dials;
mod frame;
mod handshake;
mod hello;
mod hello_turns;
mod initial_filter;
#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod own_certificate;
mod path;
mod pool;
mod port_probe;
mod progress;
pub(crate) mod reachability;
mod renewal;
mod self_dials;
mod serve;
mod sessions;
mod shaper;
mod shared;
mod silence_detector;
mod socket;
mod stats;
mod stream;
#[cfg(test)]
mod tests;
mod timer;
mod tls;

use std::{
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use phalanx_proto::{
    DirectFault, Error, NodeId,
    wire::{
        AdmissionDecision, CloseCode, StreamEvent, StreamId, hello::Introduction, path::PathReport,
    },
};
use quinn::{AsyncUdpSocket, Endpoint};
use rustls::pki_types::UnixTime;
use serde::Serialize;
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
    task::JoinSet,
};

pub use self::stats::NetStats;
pub(crate) use self::stats::Peak;
use self::{
    budget::{Bans, HandshakeGate, PeerBudgets},
    conn::Conn,
    far_dials::FarDials,
    hello_turns::HelloTurns,
    pool::ConnectionPool,
    self_dials::SelfDialDetector,
    serve::HostEvents,
    sessions::Sessions,
    socket::ClosableSocket,
    stats::NetCounters,
    stream::Streams,
    tls::Tls,
};
pub(crate) use self::{
    channel_limits::ChannelPermits,
    direct::{BodyHandler, OutgoingDirect, Reply},
};
pub use self::{
    close::Closed,
    frame::{FrameError, read_frame},
    hello::decode as decode_hello,
};
use crate::{
    identity::CurrentCredentials,
    util::{
        clock,
        log_backoff::{KeyedLogBackoff, LogBackoff},
        process::Process,
        sync::lock,
    },
};

/// How long a shutdown waits for connections to drain.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct NetConfig {
    pub(crate) bind: SocketAddr,
    pub(crate) cluster: String,
    pub(crate) node_id: NodeId,
    pub(crate) max_connections: usize,
    pub(crate) has_zone: bool,
}

/// The host's work on a message or frame, which may yield. The transport awaits it before it reads
/// the next one.
pub(crate) type HostWork<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Receives the transport's events, on the transport's tasks. Methods must not block. They may call
/// the transport, which holds no lock meanwhile and never calls back from its own methods.
pub(crate) trait TransportHost: Send + Sync + 'static {
    /// Announces that an authenticated peer at `remote` is about to get this node's introduction.
    fn before_hello(&self, _remote: SocketAddr) {}

    /// This node's current introduction for `peer`; `None` is a seed whose id is not known yet.
    fn introduce(&self, peer: Option<&NodeId>) -> Introduction;

    /// Decides whether to admit a peer whose identity has been verified.
    fn decide_admission(&self, peer: &Introduction) -> AdmissionDecision;

    fn connected(&self, peer: &NodeId, introduction: Introduction, info: ConnectionInfo);

    /// The last connection to the peer is gone.
    fn disconnected(&self, peer: &NodeId, closed: &Closed);

    fn dial_failed(&self, peer: &NodeId, address: SocketAddr, error: &Error);

    /// Reports the shortest round trip that QUIC has seen on a new connection.
    fn round_trip(&self, _peer: &NodeId, _min_rtt: Duration) {}

    /// Reports the answer to a `Transport::probe_port`.
    fn port_probed(&self, _peer: &NodeId, _probe: u64, _is_open: bool) {}

    /// Returns the number of records in the message.
    fn message<'a>(&'a self, from: &'a NodeId, bytes: Bytes, mode: SendMode)
    -> HostWork<'a, usize>;

    /// Reports that more bytes of a slowly arriving message have been received.
    fn message_progress(&self, _from: &NodeId) {}

    fn frame<'a>(&'a self, peer: &'a NodeId, stream: StreamId, bytes: Bytes) -> HostWork<'a, ()>;

    /// Reports an event of an exchange other than a frame.
    fn stream(&self, peer: &NodeId, stream: StreamId, event: StreamEvent);

    /// Accepts or refuses a direct message before its body of `size` bytes is read.
    fn direct(&self, peer: &NodeId, head: &[u8], size: usize) -> Result<BodyHandler, Reply>;

    /// A fresh number for a stream that a peer opened.
    fn stream_id(&self) -> StreamId;

    /// Reports that two live processes have the same id.
    fn conflict(&self, node: &NodeId, reason: &str);

    /// Reports the result of a handshake, including hello and welcome.
    #[cfg(feature = "metrics")]
    fn handshake(&self, _dialled: bool, _result: &'static str, _elapsed: Duration) {}
}

/// How a message travels on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendMode {
    Datagram,
    Stream,
}

/// A connection to a peer, as it is now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ConnectionInfo {
    /// The peer's address.
    pub remote: SocketAddr,
    /// Whether this node dialled.
    pub dialled: bool,
    /// QUIC's own smoothed round-trip time.
    pub rtt: Duration,
    /// Packets sent.
    pub packets_sent: u64,
    /// Sent packets that were lost.
    pub packets_lost: u64,
    /// Bytes sent.
    pub bytes_sent: u64,
    /// Bytes received.
    pub bytes_received: u64,
    /// When the peer's certificate expires.
    pub certificate_end: SystemTime,
}

/// A cheap handle to the transport. Dropping the last one aborts all tasks and closes the socket,
/// like a crash.
#[derive(Clone)]
pub(crate) struct Transport {
    shared: Arc<Shared>,
    _halt_guard: Arc<HaltGuard>,
}

/// The state shared by all tasks. They keep it alive, so `HaltGuard` ends the transport.
pub(crate) struct Shared {
    config: NetConfig,
    host: Arc<dyn TransportHost>,
    tls: Arc<Tls>,
    sessions: Sessions,
    runtime: Handle,
    process: Process,
    local_address: SocketAddr,
    /// Set to `None` when the transport stops, or quinn's own task would never end.
    endpoint: Mutex<Option<Endpoint>>,
    /// `None` on an in-memory network.
    socket: Option<Arc<ClosableSocket>>,
    /// `None` once the transport has stopped: nothing starts any more.
    tasks: Mutex<Option<JoinSet<()>>>,
    pool: Mutex<ConnectionPool>,
    self_dials: SelfDialDetector,
    far_dials: FarDials,
    hello_turns: HelloTurns,
    connections_max: AtomicUsize,
    events: HostEvents,
    streams: Streams,
    counters: NetCounters,
    handshake_gate: Mutex<HandshakeGate>,
    bans: Mutex<Bans>,
    peer_budgets: Mutex<PeerBudgets>,
    /// Log back-off for refusals, by cause and refused address.
    refusal_log: Mutex<KeyedLogBackoff<(&'static str, Option<IpAddr>)>>,
    /// Log back-off for slow links.
    slow_link_log: Mutex<LogBackoff>,
    /// Limits the incoming connections that have not been admitted yet.
    admission_permits: Arc<Semaphore>,
    /// Limits the incoming handshakes from addresses that have not been validated.
    unvalidated_permits: Arc<Semaphore>,
    port_probe_permits: Arc<Semaphore>,
    /// Counts identity reloads. A connection verified under an earlier generation is verified
    /// again.
    generation: AtomicU64,
    /// Wakes `expire`: a new connection's certificate may be the next to expire.
    admitted: Notify,
}

/// Halts the transport when its last handle is dropped.
struct HaltGuard(Arc<Shared>);

impl Drop for HaltGuard {
    fn drop(&mut self) {
        self.0.halt();
    }
}

pub(crate) fn unix_now() -> UnixTime {
    let since_epoch = clock::wall_now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    UnixTime::since_unix_epoch(since_epoch)
}

impl Transport {
    /// Binds the socket and serves. Must be called inside a tokio runtime.
    pub(crate) fn bind(
        config: NetConfig,
        credentials: CurrentCredentials,
        host: Arc<dyn TransportHost>,
    ) -> Result<Self, Error> {
        #[cfg(any(test, feature = "testing"))]
        if let Some(network) = memory::current() {
            return Self::bind_on(network.socket(config.bind), config, credentials, host);
        }

        let runtime = Handle::try_current().map_err(|_| Error::NoRuntime)?;
        let socket = ClosableSocket::bind(config.bind)?;
        let quinn_socket = Arc::clone(&socket) as _;
        Self::serve(
            config,
            credentials,
            host,
            runtime,
            quinn_socket,
            Some(socket),
        )
    }

    /// Like `bind`, on a test's socket.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn bind_on(
        socket: Arc<dyn AsyncUdpSocket>,
        config: NetConfig,
        credentials: CurrentCredentials,
        host: Arc<dyn TransportHost>,
    ) -> Result<Self, Error> {
        let runtime = Handle::try_current().map_err(|_| Error::NoRuntime)?;
        let closable_socket = None;
        Self::serve(config, credentials, host, runtime, socket, closable_socket)
    }

    fn serve(
        config: NetConfig,
        credentials: CurrentCredentials,
        host: Arc<dyn TransportHost>,
        runtime: Handle,
        socket: Arc<dyn AsyncUdpSocket>,
        closable_socket: Option<Arc<ClosableSocket>>,
    ) -> Result<Self, Error> {
        let (shared, endpoint) =
            Shared::new(config, credentials, host, runtime, socket, closable_socket)?;

        shared.spawn(accept::accept(Arc::clone(&shared), endpoint));
        shared.spawn(expiry::expire(Arc::clone(&shared)));
        shared.spawn(ack_timeout::watch(Arc::clone(&shared)));

        Ok(Self {
            _halt_guard: Arc::new(HaltGuard(Arc::clone(&shared))),
            shared,
        })
    }

    pub(crate) fn local_address(&self) -> SocketAddr {
        self.shared.local_address
    }

    /// Dials in the background, unless connected or dialling already. Ends in `connected` or
    /// `dial_failed`.
    pub(crate) fn dial(&self, peer: &NodeId, address: SocketAddr) {
        let is_registered = lock(&self.shared.pool).begin_dial(peer);
        if is_registered {
            self.shared.dial(peer, address);
        }
    }

    /// Dials although a silent connection exists. The new one replaces it; a failure changes
    /// nothing.
    ///
    /// If packets still arrive on the connection, it first gets time to show that it works in both
    /// directions. Its acks may wait behind the peer's transfer, which a new connection would end.
    pub(crate) fn redial(&self, peer: &NodeId, address: SocketAddr) {
        let is_registered = lock(&self.shared.pool).begin_redial(peer);
        if !is_registered {
            return;
        }

        let task = dial::redial_if_silent(Arc::clone(&self.shared), peer.clone(), address);
        self.shared.spawn(task);
    }

    /// Dials with a short timeout to see whether a member that has gone missing is back, regardless
    /// of other connections and dials. Ends in `connected`, or in `dial_failed` if the peer
    /// refuses.
    pub(crate) fn reconnect(&self, peer: &NodeId, address: SocketAddr) {
        let is_registered = lock(&self.shared.pool).begin_reconnect(peer);
        if !is_registered {
            return;
        }

        let task = dial::dial_with_retries(Arc::clone(&self.shared), peer.clone(), address);
        self.shared.spawn(task);
    }

    #[cfg(test)]
    pub(crate) async fn dial_seed(&self, address: SocketAddr) -> Result<NodeId, Error> {
        let timeout = phalanx_proto::wire::limits::HANDSHAKE_TIMEOUT;
        let outcome = self.dial_seed_within(address, timeout).await;
        outcome.map_err(|closed| closed.into_dial_error(address))
    }

    /// Dials an unknown node. Returns its id once welcomed, or this node's id if the address leads
    /// here.
    pub(crate) async fn dial_seed_within(
        &self,
        address: SocketAddr,
        answer_timeout: Duration,
    ) -> Result<NodeId, Closed> {
        let expected_peer = None;
        dial::try_dial(&self.shared, address, expected_peer, answer_timeout).await
    }

    /// Sends a message, as a datagram if it fits the path. Never blocks. Returns `false` if the
    /// message was dropped, which is counted.
    pub(crate) fn send(&self, peer: &NodeId, bytes: Bytes) -> bool {
        self.send_by(datagram::send, peer, bytes)
    }

    fn send_by(
        &self,
        send: fn(&Arc<Shared>, &Arc<Conn>, Bytes) -> bool,
        peer: &NodeId,
        bytes: Bytes,
    ) -> bool {
        let shared = &self.shared;
        // The pool is unlocked before the message is sent.
        let routed = match lock(&shared.pool).route(peer) {
            pool::Route::Connection(conn) => Some((conn, bytes)),
            pool::Route::Queue(queue) => {
                let queue_len = queue.push(bytes); // `None` if the queue is full
                if let Some(count) = queue_len {
                    shared.counters.messages_queued.increment();
                    shared.counters.messages_waiting.track(count);
                    return true;
                }
                None
            }
            pool::Route::Unreachable => None,
        };

        if let Some((conn, bytes)) = routed {
            let is_sent = send(shared, &conn, bytes);
            if is_sent {
                return true;
            }
        }

        shared.counters.messages_dropped.increment();
        false
    }

    /// Sends a message on the peer's message stream whatever its size, behind a backlog that `send`
    /// would not wait for.
    pub(crate) fn send_on_stream(&self, peer: &NodeId, bytes: Bytes) -> bool {
        self.send_by(stream::send_behind_backlog, peer, bytes)
    }

    /// The recent activity on the peer's connection, if it has one.
    pub(crate) fn path(&self, peer: &NodeId) -> Option<PathReport> {
        self.shared.path(peer)
    }

    /// Sends a direct message and waits for the reply: see `direct::request`.
    pub(crate) fn send_direct(
        &self,
        peer: NodeId,
        address: SocketAddr,
        message: OutgoingDirect,
        is_sent: Arc<AtomicBool>,
    ) -> impl Future<Output = Result<Reply, DirectFault>> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        async move { direct::request(&shared, &peer, address, message, &is_sent).await }
    }

    /// Opens a stream for an exchange. On failure `StreamEvent::Lost` follows.
    pub(crate) fn open_stream(&self, peer: &NodeId, stream: StreamId) {
        stream::open(&self.shared, peer, stream);
    }

    pub(crate) fn send_frame(&self, stream: StreamId, bytes: Bytes) {
        self.shared.streams.enqueue(stream, Some(bytes));
    }

    pub(crate) fn finish(&self, stream: StreamId) {
        let end_of_stream = None;
        self.shared.streams.enqueue(stream, end_of_stream);
    }

    /// Resets a stream. No further events are reported for it.
    pub(crate) fn reset(&self, stream: StreamId) {
        self.shared.streams.forget(stream);
    }

    /// Closes the connections to a peer; `disconnected` follows.
    pub(crate) fn close(&self, peer: &NodeId, code: CloseCode, reason: &str) {
        let conns = lock(&self.shared.pool).connections_to(peer);
        for conn in conns {
            conn.close(Closed::local(code, reason));
        }
    }

    /// Closes a connection that this node dialled, unless it is busy or has carried direct
    /// messages. A peer closes its own, so that nodes with different needs do not undo each other's
    /// dials.
    pub(crate) fn release(&self, peer: &NodeId) {
        let Some(conn) = lock(&self.shared.pool).current(peer) else {
            return;
        };

        if conn.dialled && conn.directs.is_unused() {
            let closed = Closed::local(CloseCode::TOO_MANY_CONNECTIONS, "no longer needed");
            conn.close(closed);
        }
    }

    /// Changes the connection limit and evicts the surplus.
    pub(crate) fn set_connections_max(&self, max: usize) {
        self.shared.connections_max.store(max, Relaxed);
        let newest_conn_id = None;
        let surplus = lock(&self.shared.pool).surplus(max, newest_conn_id);
        self.shared.evict(&surplus);
    }

    /// Verifies all peers again after an identity reload. Returns the number of connections closed.
    pub(crate) fn reverify_peers(&self) -> usize {
        let shared = &self.shared;
        shared.generation.fetch_add(1, Relaxed);

        let conns = lock(&shared.pool).all();
        let mut closed_count = 0;
        for conn in &conns {
            let is_trusted = shared.verify_or_close(conn);
            if !is_trusted {
                closed_count += 1;
            }
        }
        closed_count
    }

    pub(crate) fn connection_info(&self, peer: &NodeId) -> Option<ConnectionInfo> {
        let conn = lock(&self.shared.pool).current(peer)?;
        Some(conn.info())
    }

    pub(crate) fn counters(&self) -> NetStats {
        let mut stats = self.shared.counters.read();
        let socket = self.shared.socket.as_ref();
        stats.socket_errors = socket.map_or(0, |socket| socket.errors());
        stats
    }

    /// The addresses of up to `max` connected peers.
    pub(crate) fn remote_addresses(&self, max: usize) -> Vec<SocketAddr> {
        let conns = lock(&self.shared.pool).all();
        conns
            .iter()
            .take(max)
            .map(|conn| conn.connection.remote_address())
            .collect()
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn connections(&self) -> usize {
        lock(&self.shared.pool).all().len()
    }

    /// The name, length and peak since the last call of the longest per-peer queues.
    #[cfg(feature = "metrics")]
    pub(crate) fn queues(&self) -> [(&'static str, usize, usize); 2] {
        let (messages, directs) = lock(&self.shared.pool).longest_queues();
        let counters = &self.shared.counters;
        let message_peak = counters.messages_waiting.take();
        let direct_peak = counters.directs_waiting.take();

        [
            ("messages to a peer", messages, message_peak),
            ("direct messages to a peer", directs, direct_peak),
        ]
    }

    /// Whether a peer still waits for the reply to a direct message.
    pub(crate) fn is_answering(&self) -> bool {
        let conns = lock(&self.shared.pool).all();
        conns.iter().any(|conn| conn.directs.is_answering())
    }

    /// Stops immediately, like a crash, even if other handles exist.
    pub(crate) fn halt(&self) {
        self.shared.halt();
    }

    /// Closes every connection without reporting `disconnected`, drains them, ends all tasks and
    /// frees the port.
    pub(crate) async fn shutdown(&self, code: CloseCode, reason: &str) {
        let shared = &self.shared;
        let conns = lock(&shared.pool).stop();

        let closed = Closed::local(code, reason);
        for conn in &conns {
            conn.close(closed.clone());
        }
        drop(conns);

        let endpoint = lock(&shared.endpoint).take();
        if let Some(endpoint) = endpoint {
            endpoint.close(close::varint(code), closed.reason.as_bytes());
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, endpoint.wait_idle()).await;
        }

        let tasks = lock(&shared.tasks).take();
        if let Some(mut tasks) = tasks {
            tasks.shutdown().await;
        }

        shared.halt();
    }
}
