//! Holds a booting balancer back until its files have the fleet's state.
//!
//! The files on disk are missing the drains that were ordered while the host was down. systemd
//! starts the balancer once the agent is ready, so the agent reports that only after this wait. An
//! agent without a balancer waits for the state too, or a restart of the next agent could lose it.

use std::time::Duration;

use phalanx::Cluster;
use phalanx_node::internals::ClusterInternals;
use tokio::{sync::watch, time::sleep};

use crate::agent::clock;

/// The timeout for finding a first peer. The balancer serves no requests meanwhile.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The total timeout, which applies while a peer is sending the state. systemd gives a start 90 s.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns once the node is synced and every driver has dropped its receiver of `files_pending`, or
/// the wait has timed out.
pub(super) async fn files_written(cluster: &Cluster, files_pending: &watch::Sender<()>) {
    let started_at = clock::now();
    let mut deadline = started_at + PEER_TIMEOUT;

    while !files_pending.is_closed() || !cluster.is_synced() {
        sleep(POLL_INTERVAL).await;

        let now = clock::now();
        if cluster.driver().is_expecting_state() {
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
