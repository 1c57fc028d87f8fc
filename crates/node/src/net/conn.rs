//! An admitted connection, with its queues and limits.

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::SystemTime,
};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    wire::{
        hello::Introduction,
        limits::{self, DIRECT_BYTES_SENT, DIRECT_OPEN_MAX},
        path::PathReport,
    },
};
use rustls::pki_types::CertificateDer;
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    time::{Instant, sleep_until},
};

use crate::{
    net::{
        ChannelPermits, Closed, ConnectionInfo, Shared, budget::Budgets, close,
        congestion::Congestion, own_certificate::OwnCertificate, path::FrameArrivals,
        silence_detector::SilenceDetector,
    },
    util::{clock, sync::lock},
};

/// An admitted connection.
pub(crate) struct Conn {
    /// Unique, unlike quinn's stable id, which can be reused.
    pub(crate) id: u64,
    pub(crate) peer: NodeId,
    pub(crate) zone: Option<String>,
    pub(crate) epoch: u64,
    pub(crate) dialled: bool,
    pub(super) admitted_at: Instant,
    pub(crate) connection: quinn::Connection,
    /// When the chain expires, given the current roots.
    pub(super) not_after: Mutex<SystemTime>,
    /// The generation of this node's credentials (each reload begins a new one) under which the
    /// chain was verified.
    pub(crate) generation: u64,
    /// The certificate that was current when the handshake began.
    pub(super) own_certificate: OwnCertificate,
    /// This node has a newer certificate, and `renewal` is replacing the connection.
    pub(super) is_outdated: AtomicBool,
    pub(crate) messages: MessageQueue,
    pub(crate) directs: DirectState,
    /// Limits the peer's concurrent streams, other than direct messages.
    pub(crate) stream_permits: Semaphore,
    /// Shared by all connections of the peer.
    pub(crate) budgets: Arc<Mutex<Budgets>>,
    /// The pool's use count when the connection was last used, which decides the order of eviction.
    pub(super) last_used: AtomicU64,
    pub(super) silence: Mutex<SilenceDetector>,
    arrivals: Mutex<FrameArrivals>,
    /// Whether `shaper::watch`, which looks for a rate limit on the path, is running for this
    /// connection.
    pub(super) is_watched: Arc<AtomicBool>,
    /// The cause of a local close, which quinn does not keep.
    pub(super) local_close: Mutex<Option<Closed>>,
}

impl Conn {
    pub(super) fn new(
        shared: &Shared,
        admission: Admission,
        own_certificate: OwnCertificate,
        introduction: &Introduction,
        dialled: bool,
        connection: quinn::Connection,
    ) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let now = clock::monotonic();

        Arc::new(Self {
            id: NEXT_ID.fetch_add(1, Relaxed),
            budgets: lock(&shared.peer_budgets).get_or_insert(&introduction.node_id, now),
            peer: introduction.node_id.clone(),
            zone: introduction.zone.clone(),
            epoch: introduction.epoch,
            dialled,
            admitted_at: now,
            connection,
            not_after: Mutex::new(admission.not_after),
            generation: admission.generation,
            own_certificate,
            is_outdated: AtomicBool::new(false),
            messages: MessageQueue::default(),
            directs: DirectState::new(),
            stream_permits: Semaphore::new(limits::STREAMS_OPEN_MAX as usize),
            last_used: AtomicU64::new(0),
            silence: Mutex::default(),
            arrivals: Mutex::new(FrameArrivals::new(now.into_std())),
            is_watched: Arc::default(),
            local_close: Mutex::default(),
        })
    }

    /// Closes the connection; the first cause wins. The connection's task notifies the host.
    pub(crate) fn close(&self, closed: Closed) {
        let closed = lock(&self.local_close).get_or_insert(closed).clone();
        close::close(&self.connection, &closed);
    }

    /// Charges a datagram to the budget for sending. Returns `false` if that is used up.
    pub(crate) fn charge_datagram(&self) -> bool {
        lock(&self.budgets).datagrams_sent.take(clock::monotonic())
    }

    /// Waits while the peer opens streams too fast.
    pub(crate) async fn pace_stream(&self, shared: &Shared) {
        loop {
            let retry_at = lock(&self.budgets)
                .exchanges
                .take_or_retry_at(clock::monotonic());
            let Some(until) = retry_at else {
                return;
            };

            shared.counters.streams_paused.increment();
            sleep_until(until).await;
        }
    }

    /// Whether either node has renewed its certificate between the handshakes of the two
    /// connections.
    pub(super) fn has_other_certificates(&self, other: &Self) -> bool {
        let peer_expiry = *lock(&self.not_after);
        let other_peer_expiry = *lock(&other.not_after);
        let has_peer_renewed = peer_expiry != other_peer_expiry;
        let has_self_renewed = !self.own_certificate.is_same(other.own_certificate);
        has_self_renewed || has_peer_renewed
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    pub(super) fn path(&self) -> Option<PathReport> {
        let now = clock::monotonic().into_std();
        let controller = self.connection.congestion_state().into_any();
        let congestion = controller.downcast::<Congestion>().ok()?;
        let stats = self.connection.stats();

        let arrived_at = lock(&self.arrivals).sample(&stats.frame_rx, now);
        Some(
            congestion
                .ack_history
                .report(arrived_at, stats.path.rtt, now),
        )
    }

    pub(super) fn info(&self) -> ConnectionInfo {
        let stats = self.connection.stats();
        ConnectionInfo {
            remote: self.connection.remote_address(),
            dialled: self.dialled,
            rtt: self.connection.rtt(),
            packets_sent: stats.path.sent_packets,
            packets_lost: stats.path.lost_packets,
            bytes_sent: stats.udp_tx.bytes,
            bytes_received: stats.udp_rx.bytes,
            certificate_end: *lock(&self.not_after),
        }
    }
}

/// The peer's certificate chain. TLS keeps it for as long as the connection, so no copy is stored.
pub(super) fn peer_chain(connection: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    let identity = connection.peer_identity()?;
    let chain = identity.downcast().ok()?;
    Some(*chain)
}

/// The result of verifying a peer's certificate chain.
#[derive(Clone, Copy)]
pub(crate) struct Admission {
    pub(crate) not_after: SystemTime,
    pub(crate) generation: u64,
}

/// The queue of the peer's message stream, which is opened at the first message.
#[derive(Default)]
pub(crate) struct MessageQueue {
    pub(super) sender: OnceLock<mpsc::Sender<Bytes>>,
    pub(super) bytes: AtomicUsize,
    /// The peer has its one message stream open.
    pub(super) is_receiving: AtomicBool,
}

impl MessageQueue {
    pub(crate) fn len(&self) -> usize {
        let Some(sender) = self.sender.get() else {
            return 0;
        };

        sender.max_capacity() - sender.capacity()
    }
}

/// The direct-message state of one connection.
pub(crate) struct DirectState {
    pub(super) channel_permits: ChannelPermits,
    /// Limits the outgoing messages of all channels, so that the peer's stream limit leaves
    /// capacity for exchanges.
    pub(super) stream_permits: Semaphore,
    /// This node has requested a higher stream limit from the peer.
    pub(super) has_requested_more_streams: AtomicBool,
    /// Limits unacknowledged bytes, which would otherwise fill the connection's send window.
    window_permits: Semaphore,
    /// This node has chosen the connection for a direct message.
    pub(super) was_chosen: AtomicBool,
    /// The peer's stream limit; 0 until it has been raised.
    pub(super) granted_streams: Mutex<u32>,
    /// Messages and exchanges, in both directions, that a close would interrupt.
    in_progress: AtomicUsize,
    /// Outgoing messages that await a reply.
    pub(super) sending: AtomicUsize,
    /// Incoming messages whose replies the peer does not have yet.
    pub(super) answering: AtomicUsize,
}

impl DirectState {
    pub(crate) fn new() -> Self {
        Self {
            channel_permits: ChannelPermits::default(),
            has_requested_more_streams: AtomicBool::new(false),
            stream_permits: Semaphore::new(DIRECT_OPEN_MAX as usize),
            window_permits: Semaphore::new(DIRECT_BYTES_SENT),
            was_chosen: AtomicBool::new(false),
            granted_streams: Mutex::new(0),
            in_progress: AtomicUsize::new(0),
            sending: AtomicUsize::new(0),
            answering: AtomicUsize::new(0),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_progress.load(Relaxed) == 0
    }

    /// Whether the connection is idle, and no direct message has passed in either direction.
    pub(super) fn is_unused(&self) -> bool {
        if !self.is_idle() || self.was_chosen.load(Relaxed) {
            return false;
        }

        // The peer's first direct message raises its stream limit.
        *lock(&self.granted_streams) == 0
    }

    /// Counts a message or an exchange as in progress until the result is dropped.
    pub(super) fn track_in_progress(&self) -> InFlight<'_> {
        InFlight::begin(&self.in_progress)
    }

    pub(super) fn is_answering(&self) -> bool {
        self.answering.load(Relaxed) > 0
    }

    pub(super) fn sending(&self) -> usize {
        self.sending.load(Relaxed)
    }

    /// Reserves send window for a frame. Hold the permit until the frame is acknowledged.
    pub(super) async fn reserve_window(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let bytes = u32::try_from(bytes.clamp(1, DIRECT_BYTES_SENT)).ok()?;
        self.window_permits.acquire_many(bytes).await.ok()
    }
}

/// Adds one to a counter until it is dropped.
pub(super) struct InFlight<'a>(&'a AtomicUsize);

impl<'a> InFlight<'a> {
    pub(super) fn begin(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Relaxed);
        Self(count)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
