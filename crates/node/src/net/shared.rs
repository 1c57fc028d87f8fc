//! Creates and stops the state that all tasks of the transport share, and holds the operations on
//! it that belong to no single topic.
//!
//! The parent defines `Shared` itself. Its fields have the types of files that use it, and those
//! files would otherwise import this one in turn.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize},
    },
    time::Duration,
};

use phalanx_proto::{
    Error, NodeId,
    wire::{CloseCode, limits, path::PathReport},
};
use quinn::{AsyncUdpSocket, Endpoint};
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
    task::JoinSet,
};

use crate::{
    identity::{CurrentCredentials, Role},
    net::{
        Closed, NetConfig, Shared, TransportHost,
        budget::HandshakeGate,
        close,
        conn::{Conn, peer_chain},
        dial, endpoint,
        far_dials::FarDials,
        handshake,
        hello_turns::HelloTurns,
        port_probe,
        self_dials::SelfDialDetector,
        serve::HostEvents,
        sessions::Sessions,
        socket::ClosableSocket,
        stats::NetCounters,
        stream::Streams,
        tls::Tls,
    },
    util::{clock, process::Process, sync::lock, task::boxed},
};

impl Shared {
    /// Opens an endpoint on `socket`, and returns it with the new state.
    ///
    /// `closable_socket` is the same socket, or `None` if that is a test's.
    pub(super) fn new(
        config: NetConfig,
        credentials: CurrentCredentials,
        host: Arc<dyn TransportHost>,
        runtime: Handle,
        socket: Arc<dyn AsyncUdpSocket>,
        closable_socket: Option<Arc<ClosableSocket>>,
    ) -> Result<(Arc<Self>, Endpoint), Error> {
        let local_address = socket.local_addr().map_err(socket_error)?;
        let endpoint_config = endpoint::endpoint_config(&credentials.get().identity);
        let tls = Tls::new(credentials);
        let sessions = Sessions::new(&tls)?;

        let server_config = (*sessions.configs().server).clone();
        let endpoint = Endpoint::new_with_abstract_socket(
            endpoint_config,
            Some(server_config),
            socket,
            Arc::new(handshake::InterceptingRuntime),
        )
        .map_err(socket_error)?;

        let now = clock::monotonic();
        let gate = HandshakeGate::new(limits::HANDSHAKES, limits::HANDSHAKES_ALL, now);
        let shared = Arc::new(Self {
            connections_max: AtomicUsize::new(config.max_connections),
            far_dials: FarDials::new(config.has_zone),
            hello_turns: HelloTurns::default(),
            config,
            host,
            tls,
            sessions,
            runtime,
            process: Process::current(),
            local_address,
            endpoint: Mutex::new(Some(endpoint.clone())),
            socket: closable_socket,
            tasks: Mutex::new(Some(JoinSet::new())),
            pool: Mutex::default(),
            self_dials: SelfDialDetector::default(),
            events: HostEvents::default(),
            streams: Streams::default(),
            counters: NetCounters::default(),
            handshake_gate: Mutex::new(gate),
            bans: Mutex::default(),
            peer_budgets: Mutex::default(),
            refusal_log: Mutex::default(),
            slow_link_log: Mutex::default(),
            admission_permits: Arc::new(Semaphore::new(limits::UNWELCOMED_MAX)),
            unvalidated_permits: Arc::new(Semaphore::new(limits::UNVALIDATED_MAX)),
            port_probe_permits: Arc::new(Semaphore::new(port_probe::IN_FLIGHT_MAX)),
            generation: AtomicU64::new(0),
            admitted: Notify::new(),
        });

        Ok((shared, endpoint))
    }

    /// Runs a task that ends with the transport.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = lock(&self.tasks).as_mut() {
            // A finished task stays in the set until it is joined.
            while tasks.try_join_next().is_some() {}

            let _process = self.process.enter();
            tasks.spawn_on(boxed(task), &self.runtime);
        }
    }

    /// Spawns a dial that the pool has registered.
    pub(super) fn dial(self: &Arc<Self>, peer: &NodeId, address: SocketAddr) {
        let shared = Arc::clone(self);
        let peer = peer.clone();

        self.spawn(async move {
            let failure = if let Some(closed) = shared.refusal_if_banned(&peer) {
                Some(closed.into_dial_error(address))
            } else {
                let result =
                    dial::dial(&shared, address, Some(&peer), limits::HANDSHAKE_TIMEOUT).await;
                result.err()
            };

            shared.on_dial_ended(&peer, address, failure);
        });
    }

    /// Whether the peer has acknowledged a packet during the last `period`.
    pub(super) fn has_acknowledged(&self, peer: &NodeId, period: Duration) -> bool {
        self.path(peer).is_some_and(|path| path.since_ack < period)
    }

    pub(super) fn path(&self, peer: &NodeId) -> Option<PathReport> {
        let conn = lock(&self.pool).open(peer)?;
        conn.path()
    }

    /// Whether this node's connection stays if both nodes have dialled simultaneously.
    pub(super) fn keeps_own_dial(&self, peer: &NodeId) -> bool {
        self.config.node_id < *peer
    }

    pub(super) fn endpoint(&self) -> Option<Endpoint> {
        lock(&self.endpoint).clone()
    }

    /// Stops everything without waiting for peers to be notified.
    pub(super) fn halt(&self) {
        let tasks = lock(&self.tasks).take();
        drop(tasks); // aborts them

        self.streams.clear();
        let conns = lock(&self.pool).stop();
        drop(conns);

        if let Some(endpoint) = lock(&self.endpoint).take() {
            endpoint.close(close::varint(CloseCode::UNSPECIFIED), b"");
        }
        if let Some(socket) = &self.socket {
            socket.close();
        }
    }

    /// Verifies a peer against the current identity. If that fails, closes the connection and
    /// returns `false`.
    pub(super) fn verify_or_close(&self, conn: &Conn) -> bool {
        let peer_role = if conn.dialled {
            Role::Dialled
        } else {
            Role::Dialler
        };
        let chain = peer_chain(&conn.connection).unwrap_or_default();

        let reason = match self.tls.verify_chain(&chain, peer_role) {
            Ok(peer) if peer.cluster == self.config.cluster => {
                // The expiry depends on the roots, and one may have been added or removed.
                *lock(&conn.not_after) = peer.not_after;
                return true;
            }
            Ok(peer) => format!(
                "the certificate is of cluster {}, ours is {}",
                peer.cluster, self.config.cluster
            ),
            Err(rejection) => rejection.reason,
        };

        conn.close(Closed::local(CloseCode::NO_LONGER_TRUSTED, reason));
        false
    }

    /// The refusal for a peer that is banned for exceeding its budget.
    pub(super) fn refusal_if_banned(&self, peer: &NodeId) -> Option<Closed> {
        let remaining = lock(&self.bans).remaining(peer, clock::monotonic())?;

        let reason = format!(
            "{peer} was over its budget a moment ago; it may come back in {:.1} s",
            remaining.as_secs_f64()
        );
        Some(Closed::local(CloseCode::RATE_LIMITED, reason))
    }

    /// Disconnects a peer that exceeds its budget, and bans it for a while.
    pub(super) fn close_and_ban(&self, conn: &Conn, reason: String) {
        if !conn.is_open() {
            return; // buffered datagrams must not extend the ban
        }

        lock(&self.bans).ban(&conn.peer, clock::monotonic());
        conn.close(Closed::local(CloseCode::RATE_LIMITED, reason));
    }
}

fn socket_error(source: std::io::Error) -> Error {
    Error::System {
        action: "serve on the socket",
        source,
    }
}
