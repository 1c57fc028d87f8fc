//! Reports the progress of a drain, and decides whether it has succeeded.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_node::internals::ClusterInternals;
use phalanx_proto::{ClusterView, NodeId, util::display::short_list};

use super::{
    balancers::{absence_reason, is_behind_hub},
    targets::{self, OrderTarget},
};
use crate::{
    control::{
        Service, lost_nodes,
        messages::{
            answers::{AtBalancer, DrainProgress, DrainReport},
            json::readable_as,
        },
        status::balancer_reports::BalancerReports,
    },
    lb::{
        Fleet,
        drain::{DrainState, DrainView, NodeProgress, balancer_report::DrainAnswer},
    },
};

/// The uncertainties that keep a drain from succeeding, instead of only being reported.
#[derive(Clone, Copy)]
pub(super) struct Strictness {
    /// The flag `--skip-lost`: a node is skipped once it has been missing for a minute. Until then,
    /// its agent may only be restarting, while its balancer uses the backend.
    pub(super) skips_lost: bool,
    /// The flag `--strict`: idle old workers, and seeds that have not answered since a restart.
    pub(super) is_strict: bool,
}

/// The view of a target's drain. The lost nodes that it skips are only `unconfirmed`.
pub(super) fn status(
    service: &Service,
    fleet: &Fleet,
    strict: Strictness,
    target: &str,
) -> DrainView {
    let view = fleet.drains().status(target);
    if strict.skips_lost {
        lost_nodes::without_overdue(service, view)
    } else {
        view
    }
}

pub(super) async fn build(
    service: &Service,
    strict: Strictness,
    target: &OrderTarget,
    view: &DrainView,
    reports: Option<&BalancerReports>,
) -> DrainReport {
    let mut progress = progress(service, &target.key, view);
    if let Some(reports) = reports {
        mark_silent_nodes(service, &mut progress, view, reports);
    }
    if strict.is_strict {
        progress.unknown.append(&mut progress.old_workers);
    }

    let is_drained = view.state == DrainState::Drained;
    let uncertainty = match progress.unknown.first_key_value() {
        Some((node, reason)) => Some(format!("at {node}, {reason}")),
        None if is_drained => unproven_reason(service, strict, target, view).await,
        None => None,
    };
    let answer = match uncertainty {
        Some(because) => DrainAnswer::Unknown { because },
        None if is_drained => DrainAnswer::Drained,
        None => DrainAnswer::Open {
            count: view.open,
            why: None,
        },
    };
    // A drain with an uncertain answer is not reported as drained.
    if answer != DrainAnswer::Drained && progress.state == DrainState::Drained {
        progress.state = DrainState::Draining;
    }

    let balancers = match reports {
        Some(reports) if !view.waiting_for.is_empty() => {
            Some(pending_balancers(reports, &target.key, view))
        }
        _ => None,
    };
    let served_by = view.nodes.values().filter(|node| node.serves).count();
    let earlier_orders = view.orders.iter().rev().skip(1);

    DrainReport {
        progress,
        answer: Some(answer),
        order: view.orders.last().map(readable_as),
        other_orders: earlier_orders.map(readable_as).collect(),
        served_by,
        may_keep_idle: view.nodes.values().any(|node| node.counts_requests),
        departed: BTreeSet::new(),
        balancers,
    }
}

pub(super) fn progress(service: &Service, backend: &str, view: &DrainView) -> DrainProgress {
    let mut held_by = BTreeMap::new();
    let mut unknown = BTreeMap::new();
    for (node, progress) in &view.nodes {
        if !view.waiting_for.contains(node) {
            continue;
        }

        if let Some(reason) = &progress.held {
            held_by.insert(node.clone(), reason.clone());
        }

        if progress.is_missing {
            let members = service.cluster().all_nodes();
            unknown.insert(node.clone(), absence_reason(node, members.get(node)));
        } else if let Some(reason) = &progress.unknown {
            unknown.insert(node.clone(), reason.clone());
        }
    }

    let mut caveats = notes_by_node(view, |progress| &progress.caveat);
    for warning in service.cluster().driver().visibility_warnings() {
        let caveat = caveats.entry(service.cluster().node_id()).or_default();
        let separator = if caveat.is_empty() { "agent: " } else { "; " };
        caveat.extend([separator, &warning]);
    }

    DrainProgress {
        backend: backend.into(),
        state: view.state,
        open: view.open,
        waiting_for: view.waiting_for.clone(),
        held_by,
        unknown,
        lost: awaited_lost_nodes(view),
        unconfirmed: &view.unconfirmed - &view.waiting_for,
        old_workers: notes_by_node(view, |progress| &progress.old_worker),
        caveats,
    }
}

/// The missing nodes that a drain waits for.
fn awaited_lost_nodes(view: &DrainView) -> BTreeSet<NodeId> {
    let nodes = view.nodes.iter();
    nodes
        .filter(|(node, progress)| progress.is_missing && view.waiting_for.contains(*node))
        .map(|(node, _)| node.clone())
        .collect()
}

/// Collects one optional field from each node's progress.
fn notes_by_node(
    view: &DrainView,
    field: fn(&NodeProgress) -> &Option<String>,
) -> BTreeMap<NodeId, String> {
    view.nodes
        .iter()
        .filter_map(|(node, progress)| {
            let note = field(progress).as_ref()?;
            Some((node.clone(), note.clone()))
        })
        .collect()
}

/// Marks as unknown the progress of each pending node that did not answer the query.
fn mark_silent_nodes(
    service: &Service,
    progress: &mut DrainProgress,
    view: &DrainView,
    reports: &BalancerReports,
) {
    let nodes = service.cluster().all_nodes();
    for node in &reports.silent {
        if !view.waiting_for.contains(node) {
            continue;
        }

        // A node behind a hub answers no query, but its records are current.
        if nodes.get(node).is_some_and(is_behind_hub) {
            continue;
        }

        let reason = progress.unknown.entry(node.clone());
        reason.or_insert_with(|| "it does not answer".into());
    }
}

/// The reason why a drain that waits for no node is still not a success.
async fn unproven_reason(
    service: &Service,
    strict: Strictness,
    target: &OrderTarget,
    view: &DrainView,
) -> Option<String> {
    if service.is_joining() {
        return Some(not_joined_reason(service));
    }

    if !strict.skips_lost
        && let Some(reason) = reason_for_unknown_balancers(service, strict)
    {
        return Some(format!("{reason}; --skip-lost goes on without them"));
    }

    // The other side of a partition may be the whole fleet.
    let is_isolated = service.cluster().view() != ClusterView::Connected;
    if is_isolated && !view.unconfirmed.is_empty() {
        return Some(format!(
            "this node is cut off from most of its cluster, and {} never confirmed; phalanx forget \
             removes a node whose balancer is gone",
            short_list(view.unconfirmed.iter().map(NodeId::as_str))
        ));
    }

    targets::find_scope_unaware_balancer(service, target).await
}

pub(super) fn not_joined_reason(service: &Service) -> String {
    let warnings = service.cluster().driver().visibility_warnings();
    let cause = warnings.first().map(String::as_str);
    let advice = cause.unwrap_or("check its seeds and its log");
    format!("this node has not joined its cluster; {advice}")
}

fn reason_for_unknown_balancers(service: &Service, strict: Strictness) -> Option<String> {
    let driver = service.cluster().driver();
    if !strict.is_strict {
        return driver.reason_for_unknown_balancers();
    }

    // Saved records lack the hosts that had departed, and those may be running again.
    driver.visibility_warnings().into_iter().next()
}

/// The balancers of the pending nodes at which a backend is not drained.
pub(super) fn pending_balancers(
    reports: &BalancerReports,
    backend: &str,
    view: &DrainView,
) -> Vec<AtBalancer> {
    let mut balancers = reports.for_backend(backend, Some(view));
    balancers.retain(|balancer| {
        let mut pending_nodes = view.waiting_for.iter();
        let is_drained = balancer.answer == Some(DrainAnswer::Drained);
        !is_drained && pending_nodes.any(|node| node.as_str() == balancer.node_id)
    });
    balancers
}
