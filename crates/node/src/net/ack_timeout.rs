//! Closes connections on which sent data stays unacknowledged. A short idle timeout would do the
//! same, but needs frequent keep-alives on every connection. Never changes a member's status.

use std::{sync::Arc, time::Duration};

use phalanx_proto::wire::CloseCode;
use quinn::ConnectionStats;
use tokio::time::Instant;

use crate::{
    net::{Closed, Shared, conn::Conn, endpoint, silence_detector::SILENCE_TIMEOUT},
    util::{clock, sync::lock},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A longer time between two checks shows that the process was suspended.
const CHECK_GAP_MAX: Duration = CHECK_INTERVAL.saturating_mul(2);

/// The ages at which a connection counts as new: its NAT entry is extended with
/// `endpoint::establish_flow`, and its round trip is reported.
const NEW_CONNECTION_AGES: std::ops::Range<Duration> =
    Duration::from_secs(3)..Duration::from_secs(20);

/// Counts ack-eliciting frames, except MTU probes, which many paths drop.
fn ack_eliciting_frames(stats: &ConnectionStats) -> u64 {
    let sent = &stats.frame_tx;
    let frames_with_probes = sent.datagram + sent.stream + sent.ping;
    frames_with_probes.saturating_sub(stats.path.sent_plpmtud_probes)
}

/// Closes silent connections, and forgets the budgets of former peers. For new connections, it
/// extends the NAT entry and reports the round trip.
pub(super) async fn watch(shared: Arc<Shared>) {
    let mut last_check = clock::monotonic();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        let now = clock::monotonic();
        // If this process was suspended, answers may be waiting unread.
        let was_suspended = now.saturating_duration_since(last_check) > CHECK_GAP_MAX;
        last_check = now;

        lock(&shared.peer_budgets).sweep(now);
        lock(&shared.bans).sweep(now);
        lock(&shared.handshake_gate).sweep(now);

        let conns = lock(&shared.pool).all();
        for conn in conns {
            check_connection(&shared, &conn, now, was_suspended);
        }
    }
}

fn check_connection(shared: &Shared, conn: &Conn, now: Instant, was_suspended: bool) {
    let age = now.saturating_duration_since(conn.admitted_at);
    if conn.dialled && NEW_CONNECTION_AGES.contains(&age) {
        endpoint::establish_flow(&conn.connection); // a repeated call does nothing
    }

    let stats = conn.connection.stats();
    let remote = conn.connection.remote_address();
    shared
        .far_dials
        .on_connected(remote, stats.path.min_rtt, stats.path.rtt);
    if age < NEW_CONNECTION_AGES.end {
        shared.host.round_trip(&conn.peer, stats.path.min_rtt);
    }

    if was_suspended {
        lock(&conn.silence).reset();
        return;
    }

    let frames_sent = ack_eliciting_frames(&stats);
    let is_silent = lock(&conn.silence).sample(stats.udp_rx.datagrams, frames_sent, now);
    if is_silent {
        let reason = format!("no answer for {} s", SILENCE_TIMEOUT.as_secs());
        conn.close(Closed::local(CloseCode::UNSPECIFIED, reason));
    }
}
