//! Keeps a node that has not synced from presenting its saved records as the fleet's.

use std::time::Duration;

use phalanx_node::{
    Cluster,
    internals::ClusterInternals,
    util::{clock, utc::utc},
};

use super::messages::protocol::Request;

/// How long an edit waits for the first sync of a node that has just started.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The age of the saved records, while they are all that the node knows of its cluster.
pub(super) fn age(cluster: &Cluster) -> Option<Duration> {
    if cluster.is_synced() {
        return None;
    }
    cluster.driver().saved_state_age()
}

/// Says that the node has only saved records, and from when; `None` once it is synced.
pub(super) fn describe(cluster: &Cluster) -> Option<String> {
    let saved_at = clock::wall_now().checked_sub(age(cluster)?)?;
    Some(format!(
        "this node has not synced with its cluster yet, and has only its saved state of {}",
        utc(saved_at)
    ))
}

/// Refuses an edit of the list that would be based on saved records. A drain needs none.
pub(super) async fn check_request(cluster: &Cluster, request: &Request) -> Result<(), String> {
    let edits_list = matches!(
        request,
        Request::AddBackend { .. }
            | Request::RemoveBackend { .. }
            | Request::Enable { .. }
            | Request::Disable { .. }
            | Request::Weight { .. }
    );
    if !edits_list || age(cluster).is_none() {
        return Ok(());
    }

    let _ = cluster.wait_synced(SYNC_TIMEOUT).await; // the next call tells the result
    match describe(cluster) {
        None => Ok(()),
        Some(state) => Err(format!(
            "{state}; nothing was changed: check that its seeds answer, or ask another agent; a drain works here too"
        )),
    }
}
