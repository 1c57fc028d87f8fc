//! Replaces a node's connections after it has loaded a new certificate.
//!
//! A connection keeps the certificates of its handshake, and is closed when one of them expires. So
//! a node that has renewed dials each peer again. The rule for duplicate connections then closes
//! the old one, once its requests have finished.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use phalanx_proto::wire::limits::HANDSHAKE_TIMEOUT;
use tokio::time::{sleep, sleep_until};

use crate::{
    net::{Shared, conn::Conn, dial, own_certificate::OwnCertificate, pool::DIAL_DURATION_MAX},
    util::{clock, sync::lock},
};

/// The shortest wait before a dial. If the peer renews meanwhile, one handshake serves both.
const INITIAL_DELAY: Duration = Duration::from_secs(1);
/// The mean time between two of a node's dials, unless its old certificate expires too soon for
/// that.
const DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time over which the dials to far peers are spread. The nodes of a site often renew
/// together, and all their handshakes share one link.
const FAR_JITTER_MIN: Duration = Duration::from_secs(60);
/// The longest delay after a failed dial, not counting the jitter.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// The shortest delay. If the certificate's expiry would call for a shorter one, the expiry is
/// ignored.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// The two ends of a connection admit it at most this far apart.
const ADMISSION_DELAY_MAX: Duration = Duration::from_secs(1);
/// A wait may take at most the certificate's remaining lifetime divided by this number.
const REMAINING_LIFETIME_DIVISOR: u32 = 4;

/// Starts to replace those connections that present an earlier certificate of this node.
pub(super) fn replace_outdated(shared: &Arc<Shared>, conns: &[Arc<Conn>]) {
    let current = OwnCertificate::current(shared);
    let conn_count = u32::try_from(conns.len()).unwrap_or(u32::MAX);
    let near_jitter_max = DIAL_INTERVAL.saturating_mul(conn_count);

    for conn in conns {
        if conn.own_certificate.is_same(current) {
            continue;
        }

        let was_outdated = conn.is_outdated.swap(true, Relaxed);
        if was_outdated {
            continue;
        }

        let address = conn.connection.remote_address();
        let jitter_max = if shared.far_dials.is_known_near(address) {
            near_jitter_max
        } else {
            near_jitter_max.max(FAR_JITTER_MIN)
        };
        shared.spawn(replace(Arc::clone(shared), Arc::clone(conn), jitter_max));
    }
}

/// Dials the peer at a random time within `jitter_max`, and again until the connection has ended. A
/// failure changes nothing: the peer may not trust the new certificate yet.
async fn replace(shared: Arc<Shared>, conn: Arc<Conn>, jitter_max: Duration) {
    // The pool takes two recent connections in opposite directions for simultaneous dials. If it
    // would then keep the peer's, wait until that one is too old for this rule.
    let would_keep_old_conn = !conn.dialled && !shared.keeps_own_dial(&conn.peer);
    if would_keep_old_conn {
        sleep_until(conn.admitted_at + DIAL_DURATION_MAX + ADMISSION_DELAY_MAX).await;
    }

    let mut rng = fastrand::Rng::with_seed(clock::entropy());
    let mut backoff = INITIAL_DELAY;
    loop {
        let limit = delay_limit(conn.own_certificate);
        let jitter = jitter_max.min(limit).mul_f64(rng.f64());
        let delay = backoff.min(limit) + jitter;
        tokio::select! {
            biased;
            _ = conn.connection.closed() => return,
            () = sleep(delay) => {}
        }

        dial_if_in_use(&shared, &conn).await;
        backoff = RETRY_DELAY_MAX.min(backoff * 2);
    }
}

async fn dial_if_in_use(shared: &Arc<Shared>, conn: &Conn) {
    let peer = &conn.peer;

    {
        let mut pool = lock(&shared.pool);
        let is_in_use = pool.open(peer).is_some_and(|open| open.id == conn.id);
        if !is_in_use {
            return;
        }

        let is_registered = pool.begin_redial(peer);
        if !is_registered {
            return;
        }
    }

    // A NAT or a stateful firewall passes packets to this address, whichever end has dialled.
    let address = conn.connection.remote_address();
    let outcome = dial::dial(shared, address, Some(peer), HANDSHAKE_TIMEOUT).await;
    shared.on_dial_ended(peer, address, outcome.err());
}

/// The longest wait that leaves time for more dials before a certificate expires.
fn delay_limit(certificate: OwnCertificate) -> Duration {
    let Ok(remaining) = certificate.not_after.duration_since(clock::wall_now()) else {
        return Duration::MAX; // expired already
    };

    let limit = remaining / REMAINING_LIFETIME_DIVISOR;
    if limit < RETRY_DELAY_MIN {
        return Duration::MAX;
    }

    limit
}
