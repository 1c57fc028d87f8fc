//! Logs at `debug` where each drain waits, and why. A mere change in the number of connections is
//! not logged.
//!
//! A *strict* wait for a drain also waits for the balancers' old worker processes.

use std::collections::BTreeMap;

use phalanx_proto::NodeId;

use super::{
    DrainState, DrainView, NodeProgress, balancer_report::DrainAnswer,
    open_counts::LocalDrainInputs,
};

const OPEN_REASON: &str = "requests or connections are open";

/// The state of a drain, and the reasons why it waits.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct DrainWaits {
    state: DrainState,
    /// The reason for the wait at each node, and at each `node/balancer` of this node.
    waits: BTreeMap<String, String>,
}

impl DrainWaits {
    pub(super) fn new(
        local_node: &NodeId,
        target: &str,
        view: &DrainView,
        inputs: &LocalDrainInputs,
    ) -> Self {
        let mut waits = BTreeMap::new();
        for (node, progress) in &view.nodes {
            if view.waiting_for.contains(node) {
                waits.insert(node.to_string(), node_wait_reason(progress));
            } else if let Some(worker) = &progress.old_worker {
                let reason = format!("only a strict wait goes on: {worker}");
                waits.insert(node.to_string(), reason);
            }
        }

        let waits_for_no_node = view.waiting_for.is_empty();
        if view.state == DrainState::Draining && waits_for_no_node {
            let reason = "the node has not synced, so it does not know all members";
            waits.insert(local_node.to_string(), reason.into());
        }

        if view.waiting_for.contains(local_node)
            && let Some(order) = view.orders.last()
        {
            for (balancer, report) in &inputs.balancers {
                let answer = report.answer_for_order(target, order);
                if let Some(reason) = answer.and_then(balancer_wait_reason) {
                    waits.insert(format!("{local_node}/{balancer}"), reason);
                }
            }

            let is_order_saved = inputs.disk_answer(&order.id) == DrainAnswer::Drained;
            if !is_order_saved {
                let reason = "the order is not saved yet";
                waits.insert(format!("the state file of {local_node}"), reason.into());
            }
        }

        Self {
            state: view.state,
            waits,
        }
    }

    pub(super) fn log_changes(&self, old: &Self, node: &NodeId, backend: &str, open_in_fleet: u64) {
        // `Active` is the state of a backend that has no drain.
        if self.state == DrainState::Active {
            tracing::debug!(
                target: "phalanx::lb::drain",
                %node,
                backend,
                "a drain was cancelled or has expired"
            );
            return;
        }

        for location in old.waits.keys() {
            if !self.waits.contains_key(location) {
                tracing::debug!(
                    target: "phalanx::lb::drain",
                    %node,
                    backend,
                    at = location,
                    "a drain no longer waits"
                );
            }
        }

        for (location, reason) in &self.waits {
            if old.waits.get(location) != Some(reason) {
                tracing::debug!(
                    target: "phalanx::lb::drain",
                    %node,
                    backend,
                    at = location,
                    why = reason,
                    open_in_fleet,
                    "a drain waits"
                );
            }
        }

        if self.state == DrainState::Drained && old.state != DrainState::Drained {
            tracing::debug!(target: "phalanx::lb::drain", %node, backend, "a drain is complete");
        }
    }
}

fn node_wait_reason(progress: &NodeProgress) -> String {
    if progress.is_missing {
        return "the node is gone, and its balancers may still serve".into();
    }
    if let Some(reason) = &progress.held {
        return reason.clone();
    }
    if let Some(because) = &progress.unknown {
        return format!("unknown, because {because}");
    }

    match progress.open {
        None => "the node has not reported on this order".into(),
        Some(0) => "nothing is open, but the node has not confirmed that nothing can begin".into(),
        Some(_) => OPEN_REASON.into(),
    }
}

fn balancer_wait_reason(answer: DrainAnswer) -> Option<String> {
    match answer {
        DrainAnswer::Drained => None,
        DrainAnswer::Unknown { .. } => Some(answer.to_string()),
        DrainAnswer::Open {
            why: Some(reason), ..
        } => Some(reason),
        DrainAnswer::Open { count: 0, .. } => {
            Some("the balancer has not shown that it obeys the order".into())
        }
        DrainAnswer::Open { .. } => Some(OPEN_REASON.into()),
    }
}

/// Logs why each active drain waits, after the log level was raised. A drain that a node does not
/// apply may not change for hours.
pub fn log_active_drains(drains: &super::Drains) {
    let table = drains.table();
    table.update(|logic, _, changes| logic.log_all_waits(changes));
}
