//! Logs at `debug` where each drain waits, and why. A mere change in the number of connections
//! makes no line.

use std::collections::BTreeMap;

use super::{DrainState, DrainView, NodeProgress, evidence::DrainAnswer, open_counts::Locals};
use crate::NodeId;

const OPEN: &str = "requests or connections are open";
const LOST: &str = "the node is lost and has never confirmed, which only fails a strict wait";

/// The explanation of a drain.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct DrainWaits {
    state: DrainState,
    /// The reason for the wait at each node, and at each `node/balancer` of this node.
    waits: BTreeMap<String, String>,
}

impl DrainWaits {
    pub(super) fn of(me: &NodeId, target: &str, view: &DrainView, locals: &Locals) -> Self {
        let mut waits = BTreeMap::new();
        for (node, progress) in &view.nodes {
            if view.waiting_for.contains(node) {
                waits.insert(node.to_string(), why_at_node(progress));
            } else if let Some(worker) = &progress.old_worker {
                waits.insert(
                    node.to_string(),
                    format!("only a strict wait goes on: {worker}"),
                );
            }
        }
        for node in &view.unconfirmed {
            waits.insert(node.to_string(), LOST.into());
        }
        if view.state == DrainState::Draining && view.waiting_for.is_empty() {
            waits.insert(
                me.to_string(),
                "the node has not synced, so it does not know all members".into(),
            );
        }
        if view.waiting_for.contains(me)
            && let Some(order) = view.orders.last()
        {
            for (balancer, report) in &locals.balancers {
                if let Some(reason) = report.answer_on(target, order).and_then(why_at_balancer) {
                    waits.insert(format!("{me}/{balancer}"), reason);
                }
            }
            if locals.answer_of_disk(&order.id) != DrainAnswer::Drained {
                waits.insert(
                    format!("the state file of {me}"),
                    "the order is not saved yet".into(),
                );
            }
        }
        Self {
            state: view.state,
            waits,
        }
    }

    pub(super) fn log_changes(&self, old: &Self, node: &NodeId, backend: &str, open: u64) {
        if self.state == DrainState::Active {
            tracing::debug!(target: "phalanx::lb::drain", %node, backend, "a drain was cancelled or has expired");
            return;
        }
        for at in old.waits.keys().filter(|at| !self.waits.contains_key(*at)) {
            tracing::debug!(target: "phalanx::lb::drain", %node, backend, at, "a drain no longer waits");
        }
        for (at, why) in self
            .waits
            .iter()
            .filter(|(at, why)| old.waits.get(*at) != Some(*why))
        {
            tracing::debug!(target: "phalanx::lb::drain", %node, backend, at, why, open_in_fleet = open, "a drain waits");
        }
        if self.state == DrainState::Drained && old.state != DrainState::Drained {
            tracing::debug!(target: "phalanx::lb::drain", %node, backend, "a drain is complete");
        }
    }
}

fn why_at_node(progress: &NodeProgress) -> String {
    match progress {
        NodeProgress {
            is_missing: true, ..
        } => "the node is gone, and its balancers may still serve".into(),
        NodeProgress {
            held: Some(why), ..
        } => why.clone(),
        NodeProgress {
            unknown: Some(because),
            ..
        } => format!("unknown, because {because}"),
        NodeProgress { open: None, .. } => "the node has not reported on this order".into(),
        NodeProgress { open: Some(0), .. } => {
            "nothing is open, but the node has not confirmed that nothing can begin".into()
        }
        NodeProgress { open: Some(_), .. } => OPEN.into(),
    }
}

fn why_at_balancer(answer: DrainAnswer) -> Option<String> {
    match answer {
        DrainAnswer::Drained => None,
        DrainAnswer::Unknown { .. } => Some(answer.to_string()),
        DrainAnswer::Open {
            why: Some(reason), ..
        } => Some(reason),
        DrainAnswer::Open { count: 0, .. } => {
            Some("the balancer has not shown that it obeys the order".into())
        }
        DrainAnswer::Open { .. } => Some(OPEN.into()),
    }
}

/// Logs why each standing drain waits, after the log level was raised. A held drain may not change
/// for hours.
#[cfg(feature = "agent")]
pub fn log_standing_drains(drains: &super::Drains) {
    drains
        .0
        .table
        .act(|logic, _, changes| logic.log_all_waits(changes));
}
