//! Watches the certificates of all connections, since TLS checks them only in the handshake.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use phalanx_proto::wire::CloseCode;

use crate::{
    net::{Closed, Shared, conn::Conn, renewal},
    util::{clock, sync::lock},
};

/// The longest time between checks for expired certificates: the wall clock may jump.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The time between the expiry of a certificate and the check that is scheduled for it.
const CHECK_DELAY: Duration = Duration::from_millis(10);

/// Closes connections whose certificates have expired, and replaces those with an outdated one.
pub(super) async fn expire(shared: Arc<Shared>) {
    loop {
        let now = clock::wall_now();
        let conns = lock(&shared.pool).all();
        renewal::replace_outdated(&shared, &conns);
        let next_check_in = close_expired(conns, now);

        tokio::select! {
            biased;
            () = tokio::time::sleep(next_check_in) => {}
            () = shared.admitted.notified() => {}
        }
    }
}

/// Closes the connections whose peer's certificate has expired. Returns the time until the next
/// check.
fn close_expired(conns: Vec<Arc<Conn>>, now: SystemTime) -> Duration {
    let mut next_check_in = CHECK_INTERVAL_MAX;

    for conn in conns {
        let expires_at = *lock(&conn.not_after);
        if let Ok(remaining) = expires_at.duration_since(now) {
            next_check_in = next_check_in.min(remaining + CHECK_DELAY);
        } else {
            let reason = format!("the certificate of {} has expired", conn.peer);
            conn.close(Closed::local(CloseCode::NO_LONGER_TRUSTED, reason));
        }
    }

    next_check_in
}
