//! Decides what a lost node means for a command, and words the step that helps.
//!
//! A node is *lost* if it is dead, has left or cannot be reached, and a balancer of it may still
//! run. It is *overdue* after a minute. Until then its agent may only be restarting. `--skip-lost`
//! and the sources go on without overdue nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{NodeId, NodeStatus, util::display::short_list};

use super::{Service, handlers::balancers::absence_reason, messages::answers::LostNode};
use crate::lb::{
    Fleet, are_disjoint,
    drain::{DrainState, DrainView},
};

/// The most names in a suggested `phalanx forget`. The next refusal has the rest.
const FORGET_NAMES_MAX: usize = 30;

pub(super) fn all(service: &Service, fleet: &Fleet) -> Vec<LostNode> {
    let lost = fleet.drains().missing_nodes().lost;
    if lost.is_empty() {
        return Vec::new();
    }

    let members = service.cluster().all_nodes();
    lost.into_iter()
        .map(|(node_id, balancers)| LostNode {
            why: absence_reason(&node_id, members.get(&node_id)),
            node_id,
            is_overdue: balancers.is_overdue,
            pools: balancers.record.pools,
            drained: balancers.drained,
        })
        .collect()
}

/// How long each member that is not alive has been missing, whether it has a balancer or not.
pub(super) fn absences(cluster: &Cluster) -> BTreeMap<NodeId, Duration> {
    let members = cluster.driver().presences(|_| true).into_iter().flatten();
    members
        .filter(|(_, presence, _)| presence.status != NodeStatus::Alive)
        .map(|(node, _, since)| (node, since.elapsed()))
        .collect()
}

/// The view of a drain that does not wait for overdue nodes. They are only `unconfirmed`.
pub(super) fn without_overdue(service: &Service, mut view: DrainView) -> DrainView {
    // To a node that has not joined, every other one looks lost.
    if service.is_joining() {
        return view;
    }

    for node in &view.unconfirmed {
        if let Some(progress) = view.nodes.remove(node) {
            view.open = view.open.saturating_sub(progress.open.unwrap_or(0));
        }
        view.waiting_for.remove(node);
    }

    if view.waiting_for.is_empty() && !view.unconfirmed.is_empty() {
        view.state = DrainState::Drained;
    }
    view
}

/// Says that this node is not in sync. Names the members that it misses, since they may be why.
pub(super) fn out_of_sync_reason(service: &Service) -> String {
    let reason = "this node is not in sync with its cluster";

    let members = service.cluster().all_nodes();
    let missing: Vec<_> = members
        .values()
        .filter(|member| matches!(member.status, NodeStatus::Dead | NodeStatus::Suspect))
        .map(|member| &member.node_id)
        .collect();
    if missing.is_empty() {
        return reason.into();
    }

    format!("{reason}: it {}", missing_clause(&missing))
}

/// The `silent` nodes that a command for these `pools` waits for.
pub(super) fn awaited<'a>(
    silent: impl IntoIterator<Item = &'a NodeId>,
    lost: &[LostNode],
    pools: &BTreeSet<String>,
    skips_lost: bool,
) -> Vec<&'a NodeId> {
    let is_awaited = |node: &&NodeId| match lost.iter().find(|lost| lost.node_id == **node) {
        Some(lost) => lost.is_awaited(skips_lost) && !are_disjoint(pools, lost.pools.as_ref()),
        None => true,
    };
    silent.into_iter().filter(is_awaited).collect()
}

/// The reason why a roll waits for these `silent` nodes, of which some may be `lost`.
pub(super) fn silence_reason(silent: &[&NodeId], lost: &[LostNode]) -> String {
    let is_lost = |node: &&NodeId| lost.iter().any(|lost| lost.node_id == **node);
    let silent_and_lost: Vec<_> = silent.iter().copied().filter(is_lost).collect();

    let names = short_list(silent.iter().map(|node| node.as_str()));
    if silent_and_lost.is_empty() {
        return format!("{names} does not answer");
    }

    format!("{names} does not answer; {}", advice(&silent_and_lost))
}

/// The two ways around these lost nodes.
pub(super) fn advice(nodes: &[&NodeId]) -> String {
    format!(
        "--skip-lost goes on without a node that has been lost for a minute; for nodes that are gone for good, run `{}`",
        forget_command(nodes)
    )
}

fn missing_clause(nodes: &[&NodeId]) -> String {
    let names = short_list(nodes.iter().map(|node| node.as_str()));
    let command = forget_command(nodes);
    format!("cannot reach {names}; for nodes that are gone for good, run `{command}`")
}

fn forget_command(nodes: &[&NodeId]) -> String {
    let names = nodes.iter().take(FORGET_NAMES_MAX);
    let names: Vec<_> = names.map(|node| node.as_str()).collect();
    format!("phalanx forget {}", names.join(" "))
}
