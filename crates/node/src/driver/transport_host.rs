//! Adapts the transport's callbacks to inputs of the core.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    Error, NodeId,
    proto::{Now, Protocol, SignedRecords, VerifiedSignatures},
    types::error::OneLine,
    wire::{
        AdmissionDecision, CloseCode, StreamEvent, StreamId,
        hello::{Introduction, VERSION_MAX, VERSION_MIN},
    },
};

use crate::{
    driver::{
        CloseInfo,
        delivery::direct,
        running::{Running, last_writes},
    },
    net::{BodyHandler, Closed, ConnectionInfo, HostWork, Reply, SendMode, TransportHost},
    util::{clock, sync::lock},
};

/// The length from which a packet counts as a step of a long job, and lets other threads take the
/// core's lock first. For a shorter packet, waking another thread is not worth the wait.
const BULK_LEN_MIN: usize = 2 * 1024;
/// The distance between the ids that the transport gets. They are even, and the core's are odd.
const STREAM_ID_STEP: u64 = 2;

/// The transport's reference to the run; weak, because the run owns the transport.
struct RunHost {
    slot: Mutex<Option<Weak<Running>>>,
}

/// Opens a run with a host that refers to it.
pub(super) fn attach(
    open: impl FnOnce(Arc<dyn TransportHost>) -> Result<Arc<Running>, Error>,
) -> Result<Arc<Running>, Error> {
    let host = Arc::new(RunHost {
        slot: Mutex::new(None),
    });

    // Peers that connect before the run exists wait at this lock.
    let mut slot = lock(&host.slot);
    let run = open(Arc::clone(&host) as _)?;
    *slot = Some(Arc::downgrade(&run));
    Ok(run)
}

impl RunHost {
    fn run(&self) -> Option<Arc<Running>> {
        let run = lock(&self.slot).as_ref().and_then(Weak::upgrade);
        run.filter(|run| !run.has_retired())
    }

    /// Verifies the signatures in a peer's packet, and then calls `input`, which passes the packet
    /// to the core. Returns the number of records in it.
    async fn receive(
        &self,
        metric_label: &'static str,
        from: &NodeId,
        packet: &Bytes,
        input: impl FnOnce(&mut Protocol, Now),
    ) -> u64 {
        let Some(run) = self.run() else { return 0 };
        let mut verified = verify_unlocked(&run, from, packet).await;

        if packet.len() >= BULK_LEN_MIN {
            run.yield_core_lock();
        }
        // The hand-over may have happened during the verification.
        if run.has_retired() {
            return 0;
        }

        let record_count = run.receive(metric_label, |protocol, now| {
            verified.run_with(protocol, |protocol| input(protocol, now));
        });

        run.work_budget.yield_if_exhausted().await;
        record_count
    }
}

/// Verifies the signatures of a packet's new records, up to the first forgery, without the core's
/// lock.
pub(super) async fn verify_unlocked(
    run: &Running,
    from: &NodeId,
    packet: &Bytes,
) -> VerifiedSignatures {
    let mut verified = VerifiedSignatures::default();
    if run.signs_nothing {
        return verified;
    }
    let Some(records) = SignedRecords::find(packet) else {
        return verified;
    };

    let checks = run.step(|protocol, now| records.select(protocol, from, now));
    let checks = checks.unwrap_or_default();
    for check in checks {
        run.work_budget.yield_if_exhausted().await;
        run.work_budget.charge_verification();

        let is_valid = verified.verify(&*run.crypto, &run.cluster, check);
        if !is_valid {
            break;
        }
    }
    verified
}

impl TransportHost for RunHost {
    fn before_hello(&self, remote: SocketAddr) {
        if let Some(run) = self.run() {
            run.prepare_address_for(remote);
        }
    }

    fn introduce(&self, peer: Option<&NodeId>) -> Introduction {
        // The transport briefly outlives its run. No peer admits this introduction.
        let Some(run) = self.run() else {
            let cluster = "";
            let epoch = 0;
            return minimal_introduction(cluster, NodeId::random(), epoch);
        };

        // A stopping node has no core. Its socket closes before a peer can act on the minimal
        // introduction.
        run.read_core(|protocol| protocol.introduction(peer))
            .unwrap_or_else(|| minimal_introduction(&run.cluster, run.node_id.clone(), run.epoch))
    }

    fn decide_admission(&self, peer: &Introduction) -> AdmissionDecision {
        let Some(run) = self.run() else {
            // Not `LEFT`: a peer that has just accepted our dial would conclude that the node is
            // gone.
            let reason = "another process has this node".into();
            return AdmissionDecision::Refuse(CloseCode::RESTARTING, reason);
        };

        let has_signed_claim = run.read_core(Protocol::has_signed_claim);
        if has_signed_claim == Some(false) {
            let reason = "this node waits for its signing key".into();
            return AdmissionDecision::Refuse(CloseCode::RESTARTING, reason);
        }

        let now = run.clock.now();
        match run.read_core(|protocol| protocol.evaluate_admission(peer, now)) {
            Some(decision) => decision,
            None => AdmissionDecision::Refuse(CloseCode::LEFT, "this node is stopping".into()),
        }
    }

    fn connected(&self, peer: &NodeId, introduction: Introduction, connection: ConnectionInfo) {
        let Some(run) = self.run() else { return };

        run.update_link_history(peer, |history| {
            history.dial_error = None;
            history.unanswered_at = None;
        });
        run.is_connected.send_replace(true);

        let inbound_from = if connection.dialled {
            None
        } else {
            Some(connection.remote)
        };
        run.step(|protocol, now| {
            protocol.handle_connected(peer, &introduction, inbound_from, connection.rtt, now);
        });
    }

    fn disconnected(&self, peer: &NodeId, closed: &Closed) {
        let Some(run) = self.run() else { return };

        let close = CloseInfo {
            code: closed.cause.number(),
            name: closed.cause.name(),
            reason: closed.reason.clone(),
            by_peer: closed.by_peer,
            at: clock::wall_now(),
        };
        run.update_link_history(peer, |history| history.close = Some(close));

        #[cfg(feature = "authority")]
        if closed.by_peer {
            run.on_connection_refused(closed.cause.number());
        }

        run.step(|protocol, now| {
            protocol.handle_disconnected(peer, closed.cause.code(), closed.by_peer, now);
        });
    }

    fn dial_failed(&self, peer: &NodeId, address: SocketAddr, error: &Error) {
        let Some(run) = self.run() else { return };

        tracing::debug!(
            target: "phalanx::driver::transport_host",
            %peer,
            %address,
            error = %OneLine(error),
            "dialling failed"
        );

        let is_unanswered = matches!(error, Error::Unreachable { .. });
        run.update_link_history(peer, |history| {
            history.dial_error = Some(error.to_string());
            history.unanswered_at = is_unanswered.then(clock::wall_now);
        });
        run.warn_if_unreachable(peer);

        let refusal_code = match error {
            Error::Refused { code, .. } => Some(CloseCode(*code)),
            _ => None,
        };
        #[cfg(feature = "authority")]
        if let Some(CloseCode(code)) = refusal_code {
            run.on_connection_refused(code);
        }

        run.step(|protocol, now| protocol.handle_dial_failed(peer, refusal_code, now));
    }

    fn round_trip(&self, peer: &NodeId, min_rtt: Duration) {
        if let Some(run) = self.run() {
            run.step(|protocol, _| protocol.handle_round_trip(peer, min_rtt));
        }
    }

    fn port_probed(&self, peer: &NodeId, probe: u64, is_open: bool) {
        if let Some(run) = self.run() {
            run.step(|protocol, now| protocol.handle_port(peer, probe, is_open, now));
        }
    }

    fn message<'a>(
        &'a self,
        from: &'a NodeId,
        bytes: Bytes,
        send_mode: SendMode,
    ) -> HostWork<'a, usize> {
        Box::pin(async move {
            let input = |core: &mut Protocol, now| dispatch(core, from, &bytes, send_mode, now);
            let record_count = self.receive("message", from, &bytes, input).await;
            usize::try_from(record_count).unwrap_or(usize::MAX)
        })
    }

    fn frame<'a>(&'a self, peer: &'a NodeId, stream: StreamId, bytes: Bytes) -> HostWork<'a, ()> {
        Box::pin(async move {
            let event = StreamEvent::Frame(bytes.clone());
            let input =
                |protocol: &mut Protocol, now| protocol.handle_stream(peer, stream, event, now);
            self.receive("exchange", peer, &bytes, input).await;
        })
    }

    fn message_progress(&self, from: &NodeId) {
        if let Some(run) = self.run() {
            run.step(|protocol, now| protocol.handle_part_of_message(from, now));
        }
    }

    fn stream(&self, peer: &NodeId, stream: StreamId, event: StreamEvent) {
        if let Some(run) = self.run() {
            run.yield_core_lock(); // each frame that is sent makes the core build the next
            run.receive("exchange", |protocol, now| {
                protocol.handle_stream(peer, stream, event, now);
            });
        }
    }

    fn direct(&self, peer: &NodeId, head: &[u8], size: usize) -> Result<BodyHandler, Reply> {
        let run = self.run().filter(|run| !run.is_leave_disseminated());
        let Some(run) = run else {
            return Err(direct::no_handler());
        };
        if last_writes::is_poll(head, size) {
            let peer = peer.clone();
            let head = head.to_vec();
            return Ok(Box::new(move |body| run.answer_poll(&peer, &head, &body)));
        }

        let driver = run.driver().ok_or_else(direct::no_handler)?;
        driver.channels.reserve_for_message(peer, head, size)
    }

    fn stream_id(&self) -> StreamId {
        // Without a run the id is never used.
        let Some(run) = self.run() else {
            return StreamId(0);
        };

        let previous_id = run.last_stream_id.fetch_add(STREAM_ID_STEP, Relaxed);
        StreamId(previous_id + STREAM_ID_STEP)
    }

    fn conflict(&self, node: &NodeId, reason: &str) {
        let Some(run) = self.run() else { return };

        let is_first_report =
            run.step(|protocol, now| protocol.report_duplicate_id(node, reason, now));
        if is_first_report == Some(true) {
            tracing::warn!(
                target: "phalanx::driver::transport_host",
                %node,
                reason,
                advice = "stop one; if you started only one, revoke its certificate",
                "two live processes have one node id"
            );
        }
    }

    #[cfg(feature = "metrics")]
    fn handshake(&self, dialled: bool, result: &'static str, elapsed: Duration) {
        if let Some(run) = self.run() {
            run.meter.record_handshake(dialled, result, elapsed);
        }
    }
}

/// Passes a peer's packet to the core's handler for the mode in which it was sent.
fn dispatch(protocol: &mut Protocol, from: &NodeId, packet: &Bytes, mode: SendMode, now: Now) {
    match mode {
        SendMode::Datagram => protocol.handle_datagram(from, packet, now),
        SendMode::Stream => protocol.handle_message(from, packet, now),
    }
}

fn minimal_introduction(cluster: &str, node_id: NodeId, epoch: u64) -> Introduction {
    Introduction {
        versions: (VERSION_MIN, VERSION_MAX),
        cluster: cluster.into(),
        node_id,
        epoch,
        incarnation: 0,
        zone: None,
        listen: None,
        your_epoch: 0,
        core: Bytes::new(),
    }
}
