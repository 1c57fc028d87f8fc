//! Keeps a restarted agent from applying an empty cluster state to its balancer.
//!
//! Agents that restart behind a partition, or all together, can found a cluster that is synced but
//! has no orders (listed backends and drains). Two markers distinguish that from an operator having
//! removed the last order: a file that exists while the balancer has orders, and a record that
//! exists once the cluster has had any.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use phalanx::Cluster;
use phalanx_node::util::files::{self, hidden_sibling};
use phalanx_proto::types::built_in::BuiltIn;
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::Instant,
};

use crate::agent::clock;

/// After a partition heals, records arrive in any order: a backend may come before its drain. This
/// delay lets the remaining records arrive.
const MERGE_DELAY: Duration = Duration::from_secs(3);

pub(super) struct EmptyStateGuard {
    marker: PathBuf,
    /// Whether the marker file is from a previous run and the cluster's state has not been accepted
    /// yet.
    is_inherited: bool,
    /// Whether this run has seen the cluster with neither orders nor the record.
    was_empty: bool,
    /// When a cluster that was empty first had orders or the record.
    merging_since: Option<Instant>,
    /// The last creation or removal of the marker file.
    update: Option<JoinHandle<()>>,
}

impl EmptyStateGuard {
    pub(super) fn new(file: &Path) -> Self {
        let marker = hidden_sibling(file, "in-use");
        Self {
            is_inherited: marker.exists(),
            marker,
            was_empty: false,
            merging_since: None,
            update: None,
        }
    }

    /// Updates the markers, and returns whether the state of the synced `cluster` may be applied.
    /// After it has returned true once, it always does.
    pub(super) fn admit(&mut self, cluster: &Cluster, has_orders: bool) -> bool {
        let state_type = BuiltIn::AgentMarker.state_type();
        let key = "had-orders";
        let has_marker_record = cluster.get(&state_type, key).is_some();
        let has_marker_file = self.marker.exists();

        if self.is_inherited && has_marker_file {
            if !has_orders && !has_marker_record {
                self.on_empty_cluster();
                return false;
            }

            if self.was_empty {
                let merging_since = self.merging_since.get_or_insert_with(clock::now);
                if merging_since.elapsed() < MERGE_DELAY {
                    return false;
                }
            }
        }
        self.is_inherited = false;

        // Failed writes are repeated at the next poll.
        if has_orders && !has_marker_record {
            let _ = cluster.broadcast(state_type, key, &true);
        }
        if has_orders != has_marker_file {
            self.update_marker(has_orders);
        }

        true
    }

    /// Creates or removes the marker file on another thread, since the disk may hang.
    fn update_marker(&mut self, has_orders: bool) {
        if self.update.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }

        let marker = self.marker.clone();
        self.update = Some(spawn_blocking(move || {
            if has_orders {
                let _ = files::create_marker(&marker);
            } else {
                let _ = files::remove(&marker);
            }
        }));
    }

    fn on_empty_cluster(&mut self) {
        if !self.was_empty {
            let marker = self.marker.display();
            tracing::warn!(
                %marker,
                advice = "list all backends and repeat all drains in one script, or delete the marker to accept the empty \
                          state; a state-dir that lasts prevents this",
                "the cluster lacks its backends and drains; the balancer stays as it is"
            );
        }

        self.was_empty = true;
    }
}
