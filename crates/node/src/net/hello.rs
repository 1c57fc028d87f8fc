//! Admits connections: the TLS handshake, then a hello and a welcome on the first stream.
//!
//! A TLS 1.3 client finishes before the server has verified its certificate, so a connection only
//! counts after the welcome. Hello and welcome are both an `Introduction`; a refusal is a close
//! with a code and a reason. `dial` opens outgoing connections, and passes them to `greet`.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    wire::{
        AdmissionDecision, CloseCode,
        codec::{self, Malformed},
        hello::Introduction,
        limits::{CHAIN_LEN_MAX, HANDSHAKE_TIMEOUT, HEADER_TIMEOUT, HELLO_LEN_MAX, HELLO_TIMEOUT},
    },
};
use quinn::{Connection, Incoming, RecvStream, SendStream};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};
use tracing::{
    Span,
    field::{Empty, display},
};

use crate::{
    identity::{self, RejectionKind, Role},
    net::{
        Closed, Shared, close,
        conn::{Admission, Conn, peer_chain},
        frame::{self, FrameError},
        handshake,
        own_certificate::OwnCertificate,
        progress::with_recovery_time,
        stream,
    },
    util::{clock, sync::lock},
};

/// How long the incumbent, an earlier process with the id of a connecting peer, has to prove that
/// it is alive.
const INCUMBENT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for the welcome, including the peer's check for an incumbent.
const WELCOME_TIMEOUT: Duration = HELLO_TIMEOUT.saturating_add(INCUMBENT_TIMEOUT);
/// The maximum number of echo requests allowed before the hello.
const ECHOES_MAX: usize = 4;
const REFUSAL_ADVICE: &str = "if the refused node is yours, check its CA, cluster name, zone and clock; otherwise close the \
                              port to strangers";

/// Serves one handshake to its welcome or refusal.
pub(crate) async fn accept(
    shared: Arc<Shared>,
    incoming: Incoming,
    unvalidated_permit: Option<OwnedSemaphorePermit>,
) {
    let remote = incoming.remote_address();
    let started_at = clock::monotonic();
    let dialled = false;
    let span = handshake_span(&shared, remote, dialled);

    let outcome = admit(&shared, incoming, unvalidated_permit).await;
    close_span(&shared, &span, &outcome);
    #[cfg(feature = "metrics")]
    shared
        .host
        .handshake(dialled, outcome_label(&outcome), started_at.elapsed());

    if let Err(closed) = outcome {
        shared
            .far_dials
            .on_failed_accept(remote, started_at.elapsed());
        shared.on_not_admitted(remote, &closed);
    } else {
        shared.far_dials.on_answer(remote);
    }
}

async fn admit(
    shared: &Arc<Shared>,
    incoming: Incoming,
    unvalidated_permit: Option<OwnedSemaphorePermit>,
) -> Result<NodeId, Closed> {
    let own_certificate = OwnCertificate::current(shared);
    let Ok(handshake_outcome) = handshake::accept(shared, incoming).await else {
        let reason = "the handshake did not end within 5 s";
        return Err(Closed::local(CloseCode::TOO_SLOW, reason));
    };
    let connection = handshake_outcome.map_err(|error| Closed::from_quinn(&error))?;

    // The completed handshake has validated the address, which can now be charged.
    if unvalidated_permit.is_some() {
        lock(&shared.handshake_gate)
            .charge_validated(connection.remote_address().ip(), clock::monotonic());
    }
    drop(unvalidated_permit);

    let welcome_outcome = welcome(shared, &connection, own_certificate).await;
    if let Err(closed) = &welcome_outcome {
        close::close(&connection, closed);
    }
    welcome_outcome
}

/// The span of a handshake, including hello and welcome. Never entered: quinn would keep it for the
/// lifetime of the connection.
pub(super) fn handshake_span(shared: &Shared, remote: SocketAddr, dialled: bool) -> Span {
    let node = &shared.config.node_id;
    tracing::debug_span!(
        target: "phalanx::net",
        "handshake", %node, peer = Empty, zone = Empty, %remote, dialled, result = Empty
    )
}

pub(super) fn close_span(shared: &Shared, span: &Span, outcome: &Result<NodeId, Closed>) {
    if span.is_disabled() {
        return;
    }

    if let Ok(peer) = outcome {
        span.record("peer", display(peer));
        let conn = lock(&shared.pool).current(peer);
        let zone = conn.and_then(|conn| conn.zone.clone());
        span.record("zone", zone);
    }
    span.record("result", outcome_label(outcome));
}

/// How a handshake ended, as one of a fixed set of names.
pub(super) fn outcome_label<T>(outcome: &Result<T, Closed>) -> &'static str {
    match outcome {
        Ok(_) => "admitted",
        Err(closed) => closed.cause.label(),
    }
}

/// Reads the hello of an incoming connection, admits the peer, and sends the welcome.
async fn welcome(
    shared: &Arc<Shared>,
    connection: &Connection,
    own_certificate: OwnCertificate,
) -> Result<NodeId, Closed> {
    let (certificate, admission) = identify(shared, connection, Role::Dialler)?;

    let hello_timeout = with_recovery_time(HELLO_TIMEOUT, connection);
    let Ok(hello) = timeout(hello_timeout, read_hello(shared, connection)).await else {
        return Err(Closed::local(CloseCode::TOO_SLOW, "no hello within 2 s"));
    };
    let (mut send, introduction) = hello?;

    let node = certificate.node.as_ref().unwrap_or(&introduction.node_id);
    if let Some(closed) = shared.refusal_if_banned(node) {
        return Err(closed);
    }
    validate_introduction(shared, &certificate, &introduction, connection).await?;

    if has_sent_early_data(connection).await {
        return Err(protocol_violation("it did not wait for the welcome"));
    }

    shared.host.before_hello(connection.remote_address());
    let answer = encode(&shared.host.introduce(Some(&introduction.node_id)))?;

    let dialled = false;
    let conn = Conn::new(
        shared,
        admission,
        own_certificate,
        &introduction,
        dialled,
        connection.clone(),
    );
    shared.admit(&conn, introduction)?;
    shared.counters.accepted.increment();

    // A shared certificate names no node, and can claim any number of them.
    if let Some(node) = &certificate.node {
        let address = connection.remote_address().ip();
        lock(&shared.handshake_gate).refund_once(node, address, clock::monotonic());
    }

    // The welcome comes last, so that the peer never takes a refused connection for an admitted
    // one.
    send_welcome(&mut send, answer).await;

    shared.notify_host();
    Ok(conn.peer.clone())
}

async fn send_welcome(send: &mut SendStream, welcome: Bytes) {
    // A failed write means that the connection is gone, which its next reader will notice.
    let _ = timeout(HELLO_TIMEOUT, frame::write_frame(send, welcome)).await;
    let _ = send.finish();
}

/// Whether the peer sent anything but its hello before the welcome. None of that may reach the
/// core.
async fn has_sent_early_data(connection: &Connection) -> bool {
    let has_opened_stream = tokio::select! {
        biased;
        stream = connection.accept_bi() => stream.is_ok(),
        () = std::future::ready(()) => false,
    };

    has_opened_stream || connection.stats().frame_rx.datagram > 0
}

/// Reads the hello, answering a few echo requests first: a peer may only be checking that this node
/// is alive.
async fn read_hello(
    shared: &Shared,
    connection: &Connection,
) -> Result<(SendStream, Introduction), Closed> {
    let mut echoes = 0;
    loop {
        let stream = connection.accept_bi().await;
        let (mut send, mut recv) = stream.map_err(|error| Closed::from_quinn(&error))?;

        let header_timeout = with_recovery_time(HEADER_TIMEOUT, connection);
        match frame::read_kind(&mut recv, header_timeout).await {
            Ok(frame::HELLO) => {
                let introduction = read_introduction(connection, &mut recv).await?;
                return Ok((send, introduction));
            }
            Ok(frame::ECHO) if echoes == ECHOES_MAX => {
                return Err(protocol_violation("it asks and asks, and says no hello"));
            }
            Ok(frame::ECHO) => {
                echoes += 1;
                stream::answer_echo(shared, None, &mut send).await;
            }
            Ok(_) => return Err(protocol_violation("the first stream is no hello")),
            Err(error) => return Err(closed_for_stream_error(connection, &error, "hello")),
        }
    }
}

async fn read_introduction(
    connection: &Connection,
    recv: &mut RecvStream,
) -> Result<Introduction, Closed> {
    let start_timeout = with_recovery_time(WELCOME_TIMEOUT, connection);
    let frame = frame::read_frame(recv, start_timeout, HELLO_LEN_MAX)
        .await
        .map_err(|error| closed_for_stream_error(connection, &error, "hello or welcome"))?;

    match frame {
        Some(bytes) => decode(&bytes),
        None => Err(protocol_violation("an empty hello")),
    }
}

fn protocol_violation(reason: impl AsRef<str>) -> Closed {
    Closed::local(CloseCode::PROTOCOL_VIOLATION, reason)
}

/// Converts a stream's error to the cause of a close. `label` names the frame.
fn closed_for_stream_error(connection: &Connection, error: &FrameError, label: &str) -> Closed {
    match (error, connection.close_reason()) {
        // A stream that was lost with its connection has the connection's cause.
        (FrameError::Lost, Some(error)) => Closed::from_quinn(&error),
        (FrameError::Lost, None) => protocol_violation(format!("the {label} was cut")),
        (FrameError::TooLarge(size), _) => {
            let reason = format!("a {label} of {size} bytes; the limit is {HELLO_LEN_MAX}");
            Closed::local(CloseCode::TOO_LARGE, reason)
        }
        (FrameError::TooSlow | FrameError::Silent, _) => {
            let reason = format!("the {label} was not complete in time");
            Closed::local(CloseCode::TOO_SLOW, reason)
        }
    }
}

fn encode(introduction: &Introduction) -> Result<Bytes, Closed> {
    let bytes = rmp_serde::to_vec(introduction).map_err(|error| {
        let reason = format!("no introduction: {error}");
        Closed::local(CloseCode::INTERNAL_ERROR, reason)
    })?;

    if bytes.len() > HELLO_LEN_MAX {
        let reason = format!(
            "our own introduction has {} bytes; the limit is {HELLO_LEN_MAX}",
            bytes.len()
        );
        return Err(Closed::local(CloseCode::INTERNAL_ERROR, reason));
    }

    Ok(bytes.into())
}

pub fn decode(bytes: &[u8]) -> Result<Introduction, Closed> {
    codec::decode(bytes)
        .map_err(|Malformed(reason)| protocol_violation(format!("a malformed hello: {reason}")))
}

/// Verifies the peer's chain again: the session may be resumed, or the identity reloaded during the
/// handshake.
fn identify(
    shared: &Shared,
    connection: &Connection,
    role: Role,
) -> Result<(identity::Peer, Admission), Closed> {
    let generation = shared.generation.load(std::sync::atomic::Ordering::Relaxed);
    let chain = peer_chain(connection)
        .ok_or_else(|| Closed::local(CloseCode::IDENTITY_MISMATCH, "no certificate"))?;

    let chain_len: usize = chain.iter().map(|certificate| certificate.len()).sum();
    if chain_len > CHAIN_LEN_MAX {
        let reason = format!("a certificate chain over {CHAIN_LEN_MAX} bytes");
        return Err(Closed::local(CloseCode::TOO_LARGE, reason));
    }

    let peer = shared.tls.verify_chain(&chain, role).map_err(|rejection| {
        let code = match rejection.kind {
            RejectionKind::Cluster => CloseCode::WRONG_CLUSTER,
            _ => CloseCode::NO_LONGER_TRUSTED,
        };
        Closed::local(code, rejection.reason)
    })?;

    let admission = Admission {
        not_after: peer.not_after,
        generation,
    };
    Ok((peer, admission))
}

/// Checks a peer's introduction against its certificate and this node, then lets the host decide.
async fn validate_introduction(
    shared: &Arc<Shared>,
    certificate: &identity::Peer,
    remote: &Introduction,
    connection: &Connection,
) -> Result<(), Closed> {
    let node = &remote.node_id;
    let local = shared.host.introduce(Some(node));
    check_versions(remote, &local)?;
    check_against_certificate(remote, certificate)?;

    if *node == shared.config.node_id {
        let is_own_dial = shared.self_dials.mark_if_self_dial(connection);
        if is_own_dial {
            let reason = "this node has dialled itself";
            return Err(Closed::local(CloseCode::DUPLICATE_CONNECTION, reason));
        }

        let own_address = local.listen.unwrap_or(shared.local_address);
        return Err(report_conflict(shared, node, own_address));
    }

    match shared.host.decide_admission(remote) {
        AdmissionDecision::Admit => Ok(()),
        AdmissionDecision::Refuse(code, reason) => Err(Closed::local(code, reason)),
        AdmissionDecision::Incumbent { epoch, address } => {
            check_incumbent(shared, connection, node, epoch, address).await
        }
    }
}

/// Checks that the two nodes have a wire version in common.
fn check_versions(remote: &Introduction, local: &Introduction) -> Result<(), Closed> {
    let (min, max) = remote.versions;
    let (local_min, local_max) = local.versions;

    // Only the releases before 0.2.0 offer version 1. Most of them offer version 2 as well, but
    // would only half work: some split rate limits by other rules.
    if min == 1 {
        let node = &remote.node_id;
        let reason = format!("the release of {node} is too old; upgrade it to 0.2.0 first");
        return Err(Closed::local(CloseCode::VERSION_UNSUPPORTED, reason));
    }

    let is_range_empty = min > max;
    let are_disjoint = max < local_min || min > local_max;
    if is_range_empty || are_disjoint {
        let reason = format!(
            "wire versions {min} to {max} of the one, {local_min} to {local_max} of the other"
        );
        return Err(Closed::local(CloseCode::VERSION_UNSUPPORTED, reason));
    }

    Ok(())
}

/// Checks that a peer's certificate allows the cluster, node id and zone that the peer claims.
fn check_against_certificate(
    remote: &Introduction,
    certificate: &identity::Peer,
) -> Result<(), Closed> {
    if remote.cluster != certificate.cluster {
        let claimed = &remote.cluster;
        let certified = &certificate.cluster;
        let reason = format!("said to be of cluster {claimed}, the certificate is of {certified}");
        return Err(Closed::local(CloseCode::WRONG_CLUSTER, reason));
    }

    // A certificate without a node name only gets here if shared certificates are allowed.
    let node = &remote.node_id;
    if let Some(certified) = &certificate.node
        && certified != node
    {
        let reason = format!("said to be {node}, the certificate is of {certified}");
        return Err(Closed::local(CloseCode::IDENTITY_MISMATCH, reason));
    }

    if !certificate.may_be_in(remote.zone.as_deref()) {
        let claimed = remote.zone.as_deref().unwrap_or("none");
        let pinned = certificate.zone.as_deref().unwrap_or("none");
        let reason =
            format!("{node} is said to be in zone {claimed}, its certificate is for {pinned}");
        return Err(Closed::local(CloseCode::IDENTITY_MISMATCH, reason));
    }

    Ok(())
}

/// Refuses a new connection if the node's earlier process, known by its `epoch` and `address`, is
/// still alive.
async fn check_incumbent(
    shared: &Arc<Shared>,
    connection: &Connection,
    node: &NodeId,
    epoch: u64,
    address: SocketAddr,
) -> Result<(), Closed> {
    let old_conn = lock(&shared.pool).open(node);
    let last_address = match &old_conn {
        Some(old) if old.epoch == epoch => old.connection.remote_address(),
        _ => address,
    };

    // Two processes cannot share an address, so the earlier one is gone.
    if canonical(last_address) == canonical(connection.remote_address()) {
        return Ok(());
    }

    let probe = probe_incumbent(shared, node, epoch, address, old_conn);
    match timeout(INCUMBENT_TIMEOUT, probe).await {
        Ok(Some(live_address)) => Err(report_conflict(shared, node, live_address)),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Reports to the host that a live process at `address` has the node's id. Returns the refusal.
fn report_conflict(shared: &Shared, node: &NodeId, address: SocketAddr) -> Closed {
    let reason = format!("{node} is in use by a live process at {address}");
    shared.host.conflict(node, &reason);
    Closed::local(CloseCode::DUPLICATE_ID, reason)
}

/// Makes IPv4 and IPv4-mapped addresses compare equal.
fn canonical(address: SocketAddr) -> (IpAddr, u16) {
    (address.ip().to_canonical(), address.port())
}

/// The address at which a node's earlier epoch still answers, on its connection or on a new one.
async fn probe_incumbent(
    shared: &Arc<Shared>,
    node: &NodeId,
    epoch: u64,
    address: SocketAddr,
    old_conn: Option<Arc<Conn>>,
) -> Option<SocketAddr> {
    // The node may have raised its epoch since it connected, or the connection may belong to an
    // older process.
    let is_incumbents_conn = old_conn.as_ref().is_some_and(|old| old.epoch == epoch);

    let probe_connection = async {
        let old = old_conn?;
        let answer = stream::request_echo(&old.connection).await?;
        if !is_answer_from(&answer, node, epoch) {
            return None;
        }
        Some(old.connection.remote_address())
    };
    let probe_address = async {
        let answer = echo_on_new_connection(shared, node, address).await?;
        is_answer_from(&answer, node, epoch).then_some(address)
    };

    // If the connection is the incumbent's, no second one is needed.
    tokio::select! {
        biased;
        Some(live_address) = probe_connection => Some(live_address),
        Some(live_address) = probe_address, if !is_incumbents_conn => Some(live_address),
        else => None,
    }
}

fn is_answer_from(answer: &(NodeId, u64), node: &NodeId, epoch: u64) -> bool {
    let (answered_node, answered_epoch) = answer;
    answered_node == node && *answered_epoch == epoch
}

/// Queries the process at `address` for its node id and epoch.
async fn echo_on_new_connection(
    shared: &Arc<Shared>,
    node: &NodeId,
    address: SocketAddr,
) -> Option<(NodeId, u64)> {
    let endpoint = shared.endpoint()?;
    let connecting = handshake::connect(shared, &endpoint, address, HANDSHAKE_TIMEOUT).ok()?;
    drop(endpoint);

    let Ok(Ok(connection)) = connecting.await else {
        return None;
    };

    // A shared certificate names no node, so it may be this one's.
    let may_be_node = match identify(shared, &connection, Role::Dialled) {
        Ok((peer, _)) => peer.node.is_none_or(|certified| certified == *node),
        Err(_) => false,
    };
    let answer = if may_be_node {
        stream::request_echo(&connection).await
    } else {
        None
    };

    let closed = Closed::local(CloseCode::DUPLICATE_CONNECTION, "only asked");
    close::close(&connection, &closed);
    answer
}

/// Sends the hello of an outgoing connection, reads the welcome, and admits the peer.
pub(super) async fn greet(
    shared: &Arc<Shared>,
    connection: &Connection,
    own_certificate: OwnCertificate,
    expected: Option<&NodeId>,
) -> Result<NodeId, Closed> {
    let (certificate, admission) = identify(shared, connection, Role::Dialled)?;
    if let Some(expected) = expected
        && let Some(certified) = &certificate.node
        && expected != certified
    {
        return Err(wrong_peer(expected, certified));
    }

    let known_id = certificate.node.as_ref().or(expected);
    let address = connection.remote_address();
    let _turn = shared.hello_turns.take(known_id, address).await;

    // A dial without an expected id goes to a seed. If that seed is another node and is already
    // connected, its certificate is all that is needed.
    if expected.is_none()
        && let Some(node) = &certificate.node
        && *node != shared.config.node_id
        && lock(&shared.pool).open(node).is_some()
    {
        let closed = Closed::local(CloseCode::DUPLICATE_CONNECTION, "connected already");
        close::close(connection, &closed);
        return Ok(node.clone());
    }

    let welcome_timeout = with_recovery_time(WELCOME_TIMEOUT, connection);
    let exchange = exchange_hello(shared, connection, known_id);
    let Ok(welcome) = timeout(welcome_timeout, exchange).await else {
        return Err(Closed::local(
            CloseCode::TOO_SLOW,
            "no welcome within 2.5 s",
        ));
    };
    let introduction = welcome?;

    let peer = introduction.node_id.clone();
    if let Some(expected) = expected
        && *expected != peer
    {
        return Err(wrong_peer(expected, &peer));
    }

    validate_introduction(shared, &certificate, &introduction, connection).await?;

    let dialled = true;
    let conn = Conn::new(
        shared,
        admission,
        own_certificate,
        &introduction,
        dialled,
        connection.clone(),
    );

    shared.admit(&conn, introduction)?;
    shared.notify_host();
    Ok(peer)
}

fn wrong_peer(expected: &NodeId, answered: &NodeId) -> Closed {
    let reason = format!("{expected} was dialled, {answered} answered");
    Closed::local(CloseCode::IDENTITY_MISMATCH, reason)
}

async fn exchange_hello(
    shared: &Shared,
    connection: &Connection,
    peer: Option<&NodeId>,
) -> Result<Introduction, Closed> {
    shared.host.before_hello(connection.remote_address());
    let hello = encode(&shared.host.introduce(peer))?;

    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|error| Closed::from_quinn(&error))?;

    let to_closed = |error| closed_for_stream_error(connection, &error, "hello");
    frame::write_kind(&mut send, frame::HELLO)
        .await
        .map_err(to_closed)?;
    frame::write_frame(&mut send, hello)
        .await
        .map_err(to_closed)?;
    let _ = send.finish();

    read_introduction(connection, &mut recv).await
}

impl Shared {
    /// Counts a connection that was not admitted, and logs refusals with back-off.
    pub(super) fn on_not_admitted(&self, remote: SocketAddr, closed: &Closed) {
        if closed.cause.code() == CloseCode::DUPLICATE_CONNECTION {
            return; // an echo or a duplicate
        }

        let name = closed.cause.label();
        self.counters.count_refused(name);
        if !closed.is_refusal() {
            return;
        }

        let code = closed.cause.number();
        let by_peer = closed.by_peer;
        // If one peer refuses this node, all will: log that as one problem.
        let refused_ip = if by_peer {
            None
        } else {
            Some(remote.ip().to_canonical())
        };

        let times = lock(&self.refusal_log).record((name, refused_ip), clock::monotonic());
        if let Some(times) = times {
            tracing::warn!(
                target: "phalanx::net::hello",
                %remote,
                code,
                name,
                reason = closed.reason,
                by_peer,
                times,
                advice = closed.cause.code().advice().unwrap_or(REFUSAL_ADVICE),
                "connection refused"
            );
        }
    }
}
