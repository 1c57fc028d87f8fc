//! Serves a connection from admission to close, and reports to the host in order and outside all
//! locks.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    Error, NodeId,
    wire::{CloseCode, hello::Introduction, limits},
};
use quinn::{AcceptBi, ConnectionError, RecvStream, SendStream};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    net::{
        Closed, SendMode, Shared, budget::BudgetStatus, conn::Conn, datagram, endpoint,
        pool::InsertOutcome, stream,
    },
    util::{clock, sync::lock, task::race},
};

/// How long the replaced one of two duplicate connections is still read.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// The linger time when the peer is the one that should close it.
const PEER_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of a peer's replaced connections that may linger at once. After restarts, each of two
/// nodes can dial the other three times: as a seed, as a peer of its last start, and as a member.
const LINGERING_MAX: usize = 5;
/// The longest extra wait for direct messages and exchanges in progress.
const IN_PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two checks of whether a replaced connection has become idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a replaced connection stays open.
#[derive(Clone, Copy)]
enum Linger {
    No,
    /// For the given time, and up to `IN_PROGRESS_TIMEOUT` more for its requests.
    For(Duration),
    /// Until its requests have finished, since it works and only a certificate was renewed.
    UntilIdle,
}

/// A connection that another one has replaced, and how to close it.
struct ReplacedConn {
    conn: Arc<Conn>,
    closed: Closed,
    linger: Linger,
}

/// The events queued for the host. Only one task at a time delivers them, which keeps them in
/// order.
#[derive(Default)]
pub(crate) struct HostEvents(Mutex<EventQueue>);

#[derive(Default)]
struct EventQueue {
    events: VecDeque<HostEvent>,
    is_delivering: bool,
}

enum HostEvent {
    Connected(Arc<Conn>, Box<Introduction>),
    /// A second connection of a peer that the host knows as connected.
    Serve(Arc<Conn>),
    Disconnected(NodeId, Closed),
    DialFailed(NodeId, SocketAddr, Error),
}

impl HostEvents {
    fn add(&self, event: HostEvent) {
        lock(&self.0).events.push_back(event);
    }

    /// Removes the next event. After `None`, the caller is no longer the delivering task.
    fn take_next(&self) -> Option<HostEvent> {
        let mut queue = lock(&self.0);
        let event = queue.events.pop_front();
        queue.is_delivering = event.is_some();
        event
    }

    /// Makes the caller the delivering task. Returns `false` if another task is delivering.
    fn begin_delivery(&self) -> bool {
        let mut queue = lock(&self.0);
        let was_free = !queue.is_delivering;
        queue.is_delivering = true;
        was_free
    }
}

impl Shared {
    /// Adds a verified connection to the pool. The host is notified at the next `notify_host`.
    pub(crate) fn admit(
        self: &Arc<Self>,
        conn: &Arc<Conn>,
        introduction: Introduction,
    ) -> Result<(), Closed> {
        endpoint::widen_window(&conn.connection);

        let mut pool = lock(&self.pool);
        let outcome = pool.insert(conn, self.keeps_own_dial(&conn.peer))?;
        let replaced = self.on_inserted(conn, introduction, outcome);
        let surplus = pool.surplus(self.connections_max.load(Relaxed), Some(conn.id));
        let current = pool.current(&conn.peer);
        let peer_conns = if replaced.is_some() {
            pool.connections_to(&conn.peer)
        } else {
            Vec::new()
        };
        drop(pool);

        if let Some(replaced) = replaced {
            close_older(&peer_conns, conn, current.as_deref(), &replaced.conn);
            self.close_later(replaced);
        }

        self.evict(&surplus);
        self.admitted.notify_one();

        // A reload between the handshake and now did not see this connection.
        if self.generation.load(Relaxed) != conn.generation {
            self.verify_or_close(conn);
        }

        Ok(())
    }

    /// Queues the host's events for a new connection. Returns the connection that must now close,
    /// if any.
    ///
    /// The caller holds the pool's lock, so the events have the order of the pool's changes.
    fn on_inserted(
        &self,
        conn: &Arc<Conn>,
        introduction: Introduction,
        outcome: InsertOutcome,
    ) -> Option<ReplacedConn> {
        let connected = HostEvent::Connected(Arc::clone(conn), Box::new(introduction));

        match outcome {
            InsertOutcome::First => {
                self.events.add(connected);
                None
            }
            InsertOutcome::Replaces(old) => {
                let reason = format!("{} has started anew", conn.peer);
                let closed = Closed::local(CloseCode::RESTARTING, reason);
                let disconnected = HostEvent::Disconnected(conn.peer.clone(), closed.clone());
                self.events.add(disconnected);
                self.events.add(connected);

                Some(ReplacedConn {
                    conn: old,
                    closed,
                    linger: Linger::No,
                })
            }
            InsertOutcome::Duplicate(loser) => {
                self.counters.duplicates.increment();
                let closed =
                    Closed::local(CloseCode::DUPLICATE_CONNECTION, "one connection is enough");
                // The node whose dial is kept closes the duplicate. The other node waits for that.
                let linger = if loser.has_other_certificates(conn) {
                    Linger::UntilIdle
                } else if self.keeps_own_dial(&conn.peer) {
                    Linger::For(LINGER_TIMEOUT)
                } else {
                    Linger::For(PEER_CLOSE_TIMEOUT)
                };
                self.events.add(HostEvent::Serve(Arc::clone(conn)));

                Some(ReplacedConn {
                    conn: loser,
                    closed,
                    linger,
                })
            }
        }
    }

    pub(crate) fn evict(&self, surplus: &[Arc<Conn>]) {
        for conn in surplus {
            self.counters.evicted.increment();
            let max = self.connections_max.load(Relaxed);
            let reason = format!("the least recently used of more than {max}");
            conn.close(Closed::local(CloseCode::TOO_MANY_CONNECTIONS, reason));
        }
    }

    /// Closes a connection that another has replaced, unless it is needed again by then.
    fn close_later(self: &Arc<Self>, replaced: ReplacedConn) {
        let ReplacedConn {
            conn,
            closed,
            linger,
        } = replaced;
        let shared = Arc::clone(self);

        self.spawn(async move {
            match linger {
                Linger::No => {}
                Linger::For(wait) => {
                    sleep(wait).await;
                    let _ = timeout(IN_PROGRESS_TIMEOUT, until_idle(&conn)).await;
                }
                Linger::UntilIdle => {
                    sleep(PEER_CLOSE_TIMEOUT).await;
                    until_idle(&conn).await;
                }
            }

            let is_needed = lock(&shared.pool)
                .current(&conn.peer)
                .is_some_and(|current| current.id == conn.id);
            if !is_needed {
                conn.close(closed);
            }
        });
    }

    /// Finishes a dial. A failure is ignored if the peer has connected meanwhile.
    pub(crate) fn on_dial_ended(
        self: &Arc<Self>,
        peer: &NodeId,
        address: SocketAddr,
        failure: Option<Error>,
    ) {
        let mut pool = lock(&self.pool);
        if let Some(error) = failure
            && pool.current(peer).is_none()
            && let Some(waiting) = pool.take_waiting(peer)
        {
            // The messages and callers that have waited for the dial fail with it.
            self.counters.messages_dropped.add(waiting.messages.len());
            for caller in waiting.callers {
                let _ = caller.send(Err(error.to_string())); // the caller may be gone
            }

            let event = HostEvent::DialFailed(peer.clone(), address, error);
            self.events.add(event);
        }

        pool.end_dial(peer);
        drop(pool);
        self.notify_host();
    }

    /// Finishes a `Transport::reconnect`. Only a refusal is reported, since silence is expected.
    pub(crate) fn on_reconnect_ended(
        self: &Arc<Self>,
        peer: &NodeId,
        address: SocketAddr,
        failure: Option<Error>,
    ) {
        lock(&self.pool).end_reconnect(peer);
        if let Some(error @ Error::Refused { .. }) = failure {
            let event = HostEvent::DialFailed(peer.clone(), address, error);
            self.events.add(event);
        }

        self.notify_host();
    }

    /// Delivers queued events to the host, unless another task is doing so.
    pub(crate) fn notify_host(self: &Arc<Self>) {
        let may_deliver = self.events.begin_delivery();
        if !may_deliver {
            return;
        }

        while let Some(event) = self.events.take_next() {
            if lock(&self.pool).is_stopped() {
                continue;
            }

            match event {
                HostEvent::Connected(conn, introduction) => {
                    self.host.connected(&conn.peer, *introduction, conn.info());
                    self.start_serving(&conn);
                }
                HostEvent::Serve(conn) => self.start_serving(&conn),
                HostEvent::Disconnected(peer, closed) => self.host.disconnected(&peer, &closed),
                HostEvent::DialFailed(peer, address, error) => {
                    self.host.dial_failed(&peer, address, &error);
                }
            }
        }
    }

    /// Sends the queued messages and starts reading.
    fn start_serving(self: &Arc<Self>, conn: &Arc<Conn>) {
        let waiting = lock(&self.pool)
            .take_waiting(&conn.peer)
            .unwrap_or_default();

        for caller in waiting.callers {
            let _ = caller.send(Ok(Arc::clone(conn))); // the caller may be gone
        }

        for bytes in waiting.messages {
            let is_sent = datagram::send(self, conn, bytes);
            if !is_sent {
                self.counters.messages_dropped.increment();
            }
        }

        self.spawn(serve(Arc::clone(self), Arc::clone(conn)));
    }

    /// Removes a closed connection, and notifies the host if it was the peer's last.
    fn on_closed(self: &Arc<Self>, conn: &Arc<Conn>, error: &ConnectionError) {
        let local_close = lock(&conn.local_close).clone();
        // quinn reports only that this node has closed the connection, so the cause is stored
        // separately.
        let closed = match (error, local_close) {
            (ConnectionError::LocallyClosed, Some(closed)) => closed,
            _ => Closed::from_quinn(error),
        };

        let mut pool = lock(&self.pool);
        let removed = pool.remove(conn);
        let Some(was_last) = removed else {
            return; // the pool has been stopped, or no longer has the connection
        };
        if was_last {
            let event = HostEvent::Disconnected(conn.peer.clone(), closed.clone());
            self.events.add(event);
        }
        drop(pool);

        self.counters.count_closed(closed.cause.label());

        let node = &self.config.node_id;
        let peer = &conn.peer;
        let name = closed.cause.label();
        let code = closed.cause.number();
        let reason = closed.reason;
        let by_peer = closed.by_peer;

        // Only `debug`: cluster events report a lost peer.
        tracing::debug!(
            target: "phalanx::net",
            %node, %peer, zone = conn.zone, code, name, reason, by_peer, "connection closed"
        );

        self.notify_host();
    }
}

/// Closes a peer's connections beyond the current one and `LINGERING_MAX` others, since they would
/// tie up resources. Those that carry no request go first, and among them the oldest.
fn close_older(peer_conns: &[Arc<Conn>], admitted: &Conn, current: Option<&Conn>, replaced: &Conn) {
    let open_conns: Vec<_> = peer_conns.iter().filter(|conn| conn.is_open()).collect();
    let surplus_count = open_conns.len().saturating_sub(1 + LINGERING_MAX);

    let mut closable = Vec::new();
    for conn in open_conns {
        let is_current = current.is_some_and(|current| current.id == conn.id);
        if is_current || conn.id == replaced.id {
            continue;
        }

        // A connection from before this node's renewal stays open: if both ends have dialled
        // simultaneously, it is still finishing its requests.
        if conn.own_certificate.is_same(admitted.own_certificate) {
            closable.push(conn);
        }
    }

    closable.sort_by_cached_key(|conn| (!conn.directs.is_idle(), conn.id));
    for conn in closable.into_iter().take(surplus_count) {
        let closed = Closed::local(CloseCode::DUPLICATE_CONNECTION, "newer ones stand");
        conn.close(closed);
    }
}

async fn until_idle(conn: &Conn) {
    while !conn.directs.is_idle() && conn.is_open() {
        sleep(IDLE_CHECK_INTERVAL).await;
    }
}

/// The next event of a connection.
enum ConnectionInput {
    Datagram(Result<Bytes, ConnectionError>),
    Stream(Result<(SendStream, RecvStream), ConnectionError>),
    DatagramsResumed,
    StreamsResumed,
}

/// Reads a connection to its end.
async fn serve(shared: Arc<Shared>, conn: Arc<Conn>) {
    let mut datagrams_resume_at = None;
    let mut streams_resume_at = None;
    let mut datagrams_read = 0;
    let mut was_over_budget = false;
    let mut rng = fastrand::Rng::with_seed(clock::entropy());

    // Kept across iterations, so that each datagram does not register the waiter again.
    let mut accepting = std::pin::pin!(conn.connection.accept_bi());

    let error = loop {
        let datagram = next_datagram(&conn, datagrams_resume_at);
        let stream = next_stream(accepting.as_mut(), streams_resume_at);
        match race(&mut rng, datagram, stream).await {
            ConnectionInput::DatagramsResumed => datagrams_resume_at = None,
            ConnectionInput::StreamsResumed => streams_resume_at = charge_stream(&conn),
            ConnectionInput::Datagram(Ok(bytes)) => {
                datagrams_read += 1;
                datagrams_resume_at = on_datagram(&shared, &conn, bytes).await;
                if datagrams_resume_at.is_some() {
                    was_over_budget = true;
                }
            }
            ConnectionInput::Stream(Ok((send, recv))) => {
                accepting.set(conn.connection.accept_bi());
                shared.counters.streams_accepted.increment();
                let task = stream::serve(Arc::clone(&shared), Arc::clone(&conn), send, recv);
                shared.spawn(task);

                streams_resume_at = charge_stream(&conn);
                if streams_resume_at.is_some() {
                    shared.counters.streams_paused.increment();
                }
            }
            ConnectionInput::Datagram(Err(error)) | ConnectionInput::Stream(Err(error)) => {
                break error;
            }
        }
    };

    // quinn silently drops the oldest unread datagrams.
    let arrived_count = conn.connection.stats().frame_rx.datagram;
    let datagrams_arrived = usize::try_from(arrived_count).unwrap_or(usize::MAX);
    if was_over_budget {
        let dropped = datagrams_arrived.saturating_sub(datagrams_read);
        shared.counters.datagrams_over_budget.add(dropped);
    }

    shared.on_closed(&conn, &error);
}

/// Charges an incoming stream. Returns when to try again, if the peer is over budget.
fn charge_stream(conn: &Conn) -> Option<Instant> {
    lock(&conn.budgets)
        .streams
        .take_or_retry_at(clock::monotonic())
}

/// Waits for a datagram, or for the end of the pause of a peer that is over budget.
async fn next_datagram(conn: &Conn, paused_until: Option<Instant>) -> ConnectionInput {
    if let Some(end) = paused_until {
        sleep_until(end).await;
        return ConnectionInput::DatagramsResumed;
    }

    ConnectionInput::Datagram(conn.connection.read_datagram().await)
}

/// Waits for a stream, or for the end of a pause. quinn limits how many streams the peer can open
/// meanwhile.
async fn next_stream(
    accepting: Pin<&mut AcceptBi<'_>>,
    paused_until: Option<Instant>,
) -> ConnectionInput {
    if let Some(end) = paused_until {
        sleep_until(end).await;
        return ConnectionInput::StreamsResumed;
    }

    ConnectionInput::Stream(accepting.await)
}

/// Passes a datagram to the host. Returns when to read the next, if the peer is over budget.
async fn on_datagram(shared: &Shared, conn: &Conn, bytes: Bytes) -> Option<Instant> {
    shared.counters.datagrams_received.increment();
    shared.counters.datagram_bytes_received.add(bytes.len());
    let records = shared
        .host
        .message(&conn.peer, bytes, SendMode::Datagram)
        .await;

    let mut budgets = lock(&conn.budgets);
    let now = clock::monotonic();
    let status = budgets.charge_datagram(now);
    let records_resume_at = budgets.charge_records(records, now);
    drop(budgets);

    if records_resume_at.is_some() {
        shared.counters.records_paused.increment();
    }

    match status {
        BudgetStatus::Available => records_resume_at,
        BudgetStatus::PausedUntil(datagrams_resume_at) => {
            shared.counters.reads_paused.increment();

            // Reading resumes once both budgets allow it.
            let records_resume_at = records_resume_at.unwrap_or(datagrams_resume_at);
            Some(records_resume_at.max(datagrams_resume_at))
        }
        BudgetStatus::Exceeded => {
            let rate = limits::DATAGRAMS.per_second;
            let seconds = limits::OVER_BUDGET_TIMEOUT.as_secs();
            let reason = format!("over {rate} datagrams a second for more than {seconds} s");
            shared.close_and_ban(conn, reason);
            None
        }
    }
}
