//! Holds a booting balancer back until its files have the fleet's state.
//!
//! The files on disk are missing the drains that were ordered while the host was down. systemd
//! starts the balancer once the agent is ready, so the agent reports that only after this wait.

use std::time::Duration;

use phalanx::Cluster;
use tokio::{sync::watch, time::timeout};

use crate::agent::clock;

/// The timeout for finding a first peer. The balancer serves no requests meanwhile.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The total timeout, which applies while a peer is sending the state. systemd gives a start 90 s.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns once every driver has dropped its receiver of `files_pending`, or the wait has timed
/// out.
pub(super) async fn files_written(cluster: &Cluster, files_pending: &watch::Sender<()>) {
    let started_at = clock::now();
    let mut deadline = started_at + PEER_TIMEOUT;

    loop {
        let are_files_written = timeout(POLL_INTERVAL, files_pending.closed()).await.is_ok();
        if are_files_written {
            return;
        }

        let now = clock::now();
        if is_syncing(cluster) {
            deadline = (now + PEER_TIMEOUT).min(started_at + SYNC_TIMEOUT);
        }

        if now >= deadline {
            tracing::warn!(
                advice = "check that the seeds answer; the balancer follows the fleet as soon as they do",
                "the agent does not have the fleet's state yet, so a balancer that starts now lacks the latest drains"
            );
            return;
        }
    }
}

fn is_syncing(cluster: &Cluster) -> bool {
    // The count of alive members includes this node.
    let has_peer = || cluster.stats().membership.alive_count > 1;
    !cluster.is_synced() && has_peer()
}
