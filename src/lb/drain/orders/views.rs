//! Combines a target's orders and all nodes' reports into its view, and logs why its drain waits.
//!
//! A node has one report for each target, and a *report on itself*, which states whether its load
//! would continue after it has left.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{DrainLogic, NODE_REPORT_KEY, Progress, StoredOrder};
use crate::NodeId;
use crate::lb::drain::balancer_report::are_disjoint;
use crate::lb::drain::log::DrainWaits;
use crate::lb::drain::{DrainState, DrainView, NodeProgress, Order};
use crate::lb::live_nodes::{LiveNode, Liveness, SyncPhase};
use crate::lb::registers::NodeReports;
use crate::lb::table::Changes;
use crate::util::{compact_sort::ColdSort as _, debug_log};

impl DrainLogic {
    pub(super) fn update_all_views(&mut self, changes: &mut Changes<DrainView>) {
        for target in self.targets() {
            self.update_view(&target, changes);
        }
    }

    /// Recomputes a target's view, and logs any change in why its drain waits.
    pub(super) fn update_view(&mut self, target: &Arc<str>, changes: &mut Changes<DrainView>) {
        let orders = self.orders.get(target);
        let view = orders.map(|orders| self.compute_view(target, orders));

        changes.set_view(&self.views, target, view);
        self.log_waits(target, changes);
    }

    /// The view of a drain: its orders, and the progress of each node that may have connections.
    fn compute_view(&self, target: &str, orders: &BTreeMap<String, StoredOrder>) -> DrainView {
        // A joining node does not know all members yet.
        let state = if self.live.phase == SyncPhase::Joining {
            DrainState::Draining
        } else {
            DrainState::Drained
        };
        let mut view = DrainView {
            state,
            orders: oldest_first(orders),
            ..DrainView::default()
        };

        let target_reports = self.progress.get(target);
        let node_reports = self.progress.get(NODE_REPORT_KEY);
        for (node, peer) in &self.live.nodes {
            let target_report = current_report(target_reports, node, peer);
            let node_report = current_report(node_reports, node, peer);

            let progress = target_report.cloned().unwrap_or_default();
            let reported_order = progress.order.as_ref();
            let is_for_active_order = reported_order.is_some_and(|name| orders.contains_key(name));

            // A node that has left matters only if its load may continue without it.
            let serves_after_leaving = match node_report {
                Some(report) => report.load_outlives_node,
                None => self.rules.doubts_leavers,
            };
            let load_may_continue =
                serves_after_leaving || (is_for_active_order && progress.load_outlives_node);
            if peer.liveness == Liveness::Left && !load_may_continue {
                continue;
            }

            let is_missing_without_report = !peer.is_present() && !is_for_active_order;
            if is_missing_without_report && serves_only_other_pools(node_report, orders) {
                continue;
            }

            add_node(&mut view, node, peer, progress, is_for_active_order);
        }

        view
    }

    /// Logs the waits that began while debug lines were off.
    #[cfg(feature = "agent")]
    pub(in crate::lb::drain) fn log_all_waits(&mut self, changes: &mut Changes<DrainView>) {
        for target in self.targets() {
            self.log_waits(&target, changes);
        }
    }

    /// Logs the changes in a target's drain since the last call, once the table is unlocked.
    /// Remembers what it has logged.
    pub(super) fn log_waits(&mut self, target: &Arc<str>, changes: &mut Changes<DrainView>) {
        let old = self.logged_waits.remove(target).unwrap_or_default();
        if !debug_log::is_on() {
            return;
        }

        let view = self.views.get(target).unwrap_or_default();
        let new = DrainWaits::new(&self.live.local_node, target, &view, &self.local_inputs);
        if view.state != DrainState::Active {
            self.logged_waits.insert(Arc::clone(target), new.clone());
        }

        if new != old {
            let local_node = self.live.local_node.clone();
            let target = Arc::clone(target);
            let log_changes = move || new.log_changes(&old, &local_node, &target, view.open);
            changes.after_unlock.push(log_changes);
        }
    }
}

/// The orders by version. The name breaks a tie.
fn oldest_first(orders: &BTreeMap<String, StoredOrder>) -> Vec<Order> {
    let mut sorted: Vec<_> = orders.iter().collect();
    sorted.cold_sort_by_key(|(name, stored)| (stored.version, *name));

    sorted
        .into_iter()
        .map(|(_, stored)| stored.order.clone())
        .collect()
}

/// A node's report, unless it is from an earlier epoch.
fn current_report<'a>(
    reports: Option<&'a NodeReports<Progress>>,
    node: &NodeId,
    peer: &LiveNode,
) -> Option<&'a Progress> {
    let reports = reports?;
    let register = reports.get(node)?;
    if !register.is_from_current_epoch(peer) {
        return None;
    }

    Some(&register.value)
}

/// Whether a node's report on itself shows that it serves none of the pools of these orders.
fn serves_only_other_pools(
    node_report: Option<&Progress>,
    orders: &BTreeMap<String, StoredOrder>,
) -> bool {
    let served_pools = node_report.and_then(|report| report.pools.as_ref());
    orders
        .values()
        .all(|stored| are_disjoint(&stored.order.drain.pools, served_pools))
}

/// Adds the progress of a node that may have connections to a drain's view. If the node is not
/// done, the drain waits for it or lists it as unconfirmed.
fn add_node(
    view: &mut DrainView,
    node: &NodeId,
    peer: &LiveNode,
    progress: Progress,
    is_for_active_order: bool,
) {
    let done = is_for_active_order && progress.done;
    let is_pending = !done && !progress.is_unused;

    // The drain has stopped waiting for a node that has been missing for too long.
    if !peer.is_present() && !peer.is_recent {
        if is_pending {
            view.unconfirmed.insert(node.clone());
        }
        return;
    }

    if is_pending {
        view.state = DrainState::Draining;
        view.waiting_for.insert(node.clone());
    }

    let mut node_progress = NodeProgress {
        zone: peer.zone.clone(),
        open: None,
        done,
        serves: !progress.is_unused,
        is_missing: !peer.is_present(),
        held: None,
        unknown: None,
        old_worker: None,
        caveat: None,
        counts_requests: done && progress.counts_requests,
    };
    if is_for_active_order {
        view.open = view.open.saturating_add(progress.open);
        node_progress.open = Some(progress.open);
        node_progress.held = progress.hold_reason;
        node_progress.unknown = progress.unknown;
    }
    if done {
        node_progress.old_worker = progress.old_worker;
        node_progress.caveat = progress.caveat;
    }

    view.nodes.insert(node.clone(), node_progress);
}
