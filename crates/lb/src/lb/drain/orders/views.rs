//! Combines a target's orders and all nodes' reports into its view, and logs why its drain waits.
//!
//! A node has one report for each target, and a *report on itself*, which states whether its load
//! would continue after it has left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use phalanx_node::util::debug_log;
use phalanx_proto::NodeId;

use super::{DrainLogic, NODE_REPORT_KEY, Progress, StoredOrder};
use crate::lb::drain::balancer_report::are_disjoint;
use crate::lb::drain::log::DrainWaits;
use crate::lb::drain::{DrainState, DrainView, NodeProgress, Order};
use crate::lb::live_nodes::{LiveNode, Liveness, SyncPhase};
use crate::lb::registers::NodeReports;
use crate::lb::table::Changes;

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
        // An unsynced node does not know all balancers.
        let state = match self.live.phase {
            SyncPhase::Joining | SyncPhase::Unsynced => DrainState::Draining,
            SyncPhase::Synced | SyncPhase::Stopped => DrainState::Drained,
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

            let order_report = target_report.filter(|report| is_for_active_order(report, orders));
            let reports = [node_report, order_report];
            if self.is_gone(node, peer) && !may_be_finishing_requests(peer, reports) {
                continue;
            }

            let served_pools = node_report.and_then(|report| report.pools.as_ref());
            add_node(&mut view, orders, (node, peer), target_report, served_pools);
        }

        for (node, record) in self.former_members() {
            let peer = LiveNode {
                liveness: Liveness::Dead,
                // The node may be a member that this one has yet to learn of.
                is_recent: state == DrainState::Draining,
                epoch: record.epoch,
                ..LiveNode::alive(record.zone.clone())
            };
            let target_report = current_report(target_reports, node, &peer);
            let served_pools = record.pools.as_ref();
            add_node(
                &mut view,
                orders,
                (node, &peer),
                target_report,
                served_pools,
            );
        }

        view
    }

    /// Logs the waits that began while debug lines were off.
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
    sorted.sort_by_key(|(name, stored)| (stored.version, *name));

    sorted
        .into_iter()
        .map(|(_, stored)| stored.order.clone())
        .collect()
}

/// A node's report, unless it is from an earlier epoch.
pub(super) fn current_report<'a>(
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

fn is_for_active_order(report: &Progress, orders: &BTreeMap<String, StoredOrder>) -> bool {
    let reported_order = report.order.as_ref();
    reported_order.is_some_and(|name| orders.contains_key(name))
}

/// Whether a node has just left with requests open. It cannot report their end any more.
fn may_be_finishing_requests(peer: &LiveNode, reports: [Option<&Progress>; 2]) -> bool {
    let has_just_left = peer.liveness == Liveness::Left && peer.is_recent;
    let mut reports = reports.into_iter().flatten();
    has_just_left && reports.any(|report| report.load_outlives_node)
}

/// Adds the progress of a node that may have connections to a drain's view. If the node is not
/// done, the drain waits for it.
fn add_node(
    view: &mut DrainView,
    orders: &BTreeMap<String, StoredOrder>,
    (node, peer): (&NodeId, &LiveNode),
    report: Option<&Progress>,
    served_pools: Option<&BTreeSet<String>>,
) {
    let progress = report.cloned().unwrap_or_default();
    let is_for_active_order = is_for_active_order(&progress, orders);

    let is_missing_without_report = !peer.is_present() && !is_for_active_order;
    let is_for_other_pools =
        |stored: &StoredOrder| are_disjoint(&stored.order.drain.pools, served_pools);
    if is_missing_without_report && orders.values().all(is_for_other_pools) {
        return;
    }

    let done = is_for_active_order && progress.done;
    let is_pending = !done && !progress.is_unused;
    if !peer.is_present() && !peer.is_recent {
        if !is_pending {
            return;
        }
        view.unconfirmed.insert(node.clone());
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
