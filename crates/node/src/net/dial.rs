//! Opens outgoing connections: paces each dial, runs the TLS handshake, and diagnoses a missing
//! answer. `hello` then admits the peer.

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use phalanx_proto::{
    Error, NodeId,
    wire::{CloseCode, limits::FIRST_RESPONSE_TIMEOUT},
};
use tokio::time::{error::Elapsed, sleep, sleep_until};

use crate::{
    net::{Closed, Shared, close, handshake, hello, own_certificate::OwnCertificate, reachability},
    util::clock,
};

/// The time without an answer after which a dial is diagnosed with `reachability`.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(1);
/// A connection counts as receiving until this time has passed without a packet.
const RECEIVING_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that an ack may wait behind the first packets of a transfer on a low-bandwidth link.
const QUEUED_ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before `Transport::reconnect` tries again.
const RECONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The task of `Transport::redial`: dials again, unless the existing connection proves to work.
pub(super) async fn redial_if_silent(shared: Arc<Shared>, peer: NodeId, address: SocketAddr) {
    let path = shared.path(&peer);
    let is_receiving = path.is_some_and(|path| path.since_arrival < RECEIVING_TIMEOUT);
    if is_receiving {
        sleep(QUEUED_ACK_TIMEOUT).await;

        if shared.has_acknowledged(&peer, QUEUED_ACK_TIMEOUT) {
            let failure = None;
            shared.on_dial_ended(&peer, address, failure);
            return;
        }
    }

    shared.counters.dials_anew.increment();
    shared.dial(&peer, address);
}

/// The task of `Transport::reconnect`: dials until the peer is admitted, refuses for good, or
/// the time is up.
pub(super) async fn dial_with_retries(shared: Arc<Shared>, peer: NodeId, address: SocketAddr) {
    let deadline = clock::monotonic() + FIRST_RESPONSE_TIMEOUT;

    let failure = loop {
        let remaining = deadline.saturating_duration_since(clock::monotonic());
        let Err(error) = dial(&shared, address, Some(&peer), remaining).await else {
            break None;
        };

        // A stopping process refuses everybody until its successor serves.
        let is_temporary = match &error {
            Error::Refused { code, .. } => *code == CloseCode::LEFT.0,
            _ => true,
        };
        if !is_temporary {
            break Some(error);
        }

        let retry_at = clock::monotonic() + RECONNECT_RETRY_DELAY;
        if retry_at >= deadline {
            break Some(error);
        }

        sleep(RECONNECT_RETRY_DELAY).await;
    };

    shared.on_reconnect_ended(&peer, address, failure);
}

/// Dials an address. On success the peer is in the pool. Gives up if nobody answers within
/// `answer_timeout`.
pub(crate) async fn dial(
    shared: &Arc<Shared>,
    address: SocketAddr,
    expected: Option<&NodeId>,
    answer_timeout: Duration,
) -> Result<NodeId, Error> {
    let outcome = try_dial(shared, address, expected, answer_timeout).await;
    outcome.map_err(|closed| closed.into_dial_error(address))
}

/// Like `dial`, with the cause of a failure.
pub(super) async fn try_dial(
    shared: &Arc<Shared>,
    address: SocketAddr,
    expected: Option<&NodeId>,
    answer_timeout: Duration,
) -> Result<NodeId, Closed> {
    let requested_at = clock::monotonic();
    let delayed_start = shared.far_dials.reserve_start(address);
    if let Some(start) = delayed_start {
        sleep_until(start).await;
    }
    let permit = shared.far_dials.acquire_permit(address).await;

    let has_waited = delayed_start.is_some() || permit.is_some();
    if has_waited
        && let Some(peer) = expected
        && shared.has_acknowledged(peer, requested_at.elapsed())
    {
        return Ok(peer.clone()); // the peer has answered during the wait
    }

    shared.counters.dials.increment();
    #[cfg(feature = "metrics")]
    let started_at = clock::monotonic();
    let dialled = true;
    let span = hello::handshake_span(shared, address, dialled);

    shared.far_dials.on_dial(address);
    let outcome = dial_once(shared, address, expected, answer_timeout).await;
    let has_answered = match &outcome {
        Ok(_) => true,
        Err(closed) => closed.is_refusal(),
    };
    if has_answered {
        shared.far_dials.on_answer(address);
    }

    hello::close_span(shared, &span, &outcome);
    #[cfg(feature = "metrics")]
    shared.host.handshake(
        dialled,
        hello::outcome_label(&outcome),
        started_at.elapsed(),
    );

    match outcome {
        Ok(peer) => {
            if peer != shared.config.node_id {
                shared.counters.dials_admitted.increment();
            }
            Ok(peer)
        }
        Err(closed) => {
            shared.counters.dials_failed.increment();
            if closed.is_refusal() {
                shared.on_not_admitted(address, &closed);
            }
            Err(closed)
        }
    }
}

async fn dial_once(
    shared: &Arc<Shared>,
    address: SocketAddr,
    expected: Option<&NodeId>,
    answer_timeout: Duration,
) -> Result<NodeId, Closed> {
    let endpoint = shared
        .endpoint()
        .ok_or_else(|| Closed::lost("the node is stopping"))?;
    if let Some(blocker) = reachability::wrong_family(shared.local_address.ip(), address) {
        return Err(Closed::lost(blocker.text));
    }

    let answer_timeout = shared.far_dials.answer_timeout(address, answer_timeout);
    let own_certificate = OwnCertificate::current(shared);
    let handshake = handshake::connect(shared, &endpoint, address, answer_timeout)
        .map_err(|error| Closed::lost(error.to_string()))?;
    let answer = await_answer(shared, address, answer_timeout, handshake).await?;
    let connection = answer.map_err(|error| Closed::from_quinn(&error))?;

    // With no peer expected, the address is a seed's, which may be this node's own.
    let self_dial_check = if expected.is_none() {
        Some(shared.self_dials.begin(&connection))
    } else {
        None
    };
    let outcome = hello::greet(shared, &connection, own_certificate, expected).await;
    if self_dial_check.is_some_and(|dial| dial.has_reached_self()) {
        return Ok(shared.config.node_id.clone());
    }

    if let Err(closed) = &outcome {
        close::close(&connection, closed);
    }
    outcome
}

/// Awaits the answer to a dial. On a timeout, returns the diagnosed cause if there is one.
async fn await_answer<R>(
    shared: &Shared,
    address: SocketAddr,
    answer_timeout: Duration,
    dialling: impl Future<Output = Result<R, Elapsed>>,
) -> Result<R, Closed> {
    let mut blocker: Option<reachability::UnreachableReason> = None;
    let mut dialling = pin!(dialling);
    let mut diagnosis = pin!(diagnose(shared, address));

    let outcome = loop {
        tokio::select! {
            biased;
            outcome = &mut dialling => break outcome,
            diagnosed = &mut diagnosis, if blocker.is_none() => blocker = Some(diagnosed),
        }
    };

    outcome.map_err(|_| match blocker {
        Some(blocker) => Closed::lost(blocker.text),
        None => Closed::lost(format!("no handshake within {answer_timeout:?}")),
    })
}

/// Looks for the reason why a dial is unanswered. Completes only if it finds one.
async fn diagnose(shared: &Shared, address: SocketAddr) -> reachability::UnreachableReason {
    sleep(DIAGNOSIS_DELAY).await;

    match shared.socket {
        Some(_) => reachability::diagnose(shared.local_address.ip(), address).await,
        None => std::future::pending().await, // an in-memory network
    }
}
