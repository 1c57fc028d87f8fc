//! Finds the members whose `roles` settings conflict, so that an order or a report would be
//! ignored.

use std::time::{Duration, UNIX_EPOCH};

use phalanx_node::{Cluster, internals::ClusterInternals, util::clock};
use phalanx_proto::{
    Error, NodeId,
    types::{
        built_in::BuiltIn,
        roles::{MemberRole, Roles, RolesStatus},
    },
    util::display::short_list,
};

use crate::control::sources;

/// A member's setting is expected to arrive within this time after its start.
const SETTING_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's status of roles, with the sources that `enforce` would stop.
pub(in crate::control) fn status(cluster: &Cluster) -> Result<RolesStatus, Error> {
    let mut status = cluster.roles()?;
    for source in sources::without_grant(cluster, &status) {
        status.obstacles.push(format!(
            "source {source}: no node that runs it has the grants for backend and drain; run it at an operator"
        ));
    }
    Ok(status)
}

/// Refuses an order that enforcing members would ignore. A node that enforces roles needs no such
/// check, since it refuses the write itself.
pub(in crate::control) fn check_order_is_accepted(
    cluster: &Cluster,
    state_type: &str,
) -> Result<(), String> {
    let Some(status) = status_if_enforced(cluster) else {
        return Ok(());
    };
    if status.roles == Roles::Enforce {
        return Ok(());
    }

    let mut members = status.members.values();
    if members.any(|member| member.is_live && signs_orders(member, state_type)) {
        return Ok(());
    }

    let enforcing = short_list(enforcing_members(&status).map(NodeId::as_str));
    Err(format!(
        "this node lacks the grant or has roles off, so the nodes that enforce roles would ignore the order: {enforcing}; give \
         it at an operator; nothing was changed"
    ))
}

/// Whether a member has `roles = "report"` and the grant for this type. Such a member signs its own
/// orders, and adopts those of others.
fn signs_orders(member: &MemberRole, state_type: &str) -> bool {
    member.roles == Some(Roles::Report) && member.grants.may_write(state_type)
}

/// The live members that have roles off while others enforce them. Such members apply orders from
/// any node, and drains wait for them without ever getting a confirmation.
pub(super) fn nodes_without_roles(cluster: &Cluster) -> Vec<NodeId> {
    let Some(status) = status_if_enforced(cluster) else {
        return Vec::new();
    };
    if !cluster.driver().is_synced() {
        // The settings may still be in flight.
        return Vec::new();
    }

    let start_cutoff = clock::wall_now() - SETTING_ARRIVAL_TIMEOUT;
    let nodes = cluster.all_nodes();

    // The setting of a member that has just started may not have arrived yet.
    let mut members = Vec::new();
    for node in live_members_with(&status, is_off_or_unknown) {
        // A node's epoch is the time of its start, in Unix milliseconds.
        let started_at = nodes
            .get(node)
            .map(|info| UNIX_EPOCH + Duration::from_millis(info.epoch));
        let had_time_to_arrive = started_at.is_some_and(|time| time <= start_cutoff);
        if *node == cluster.node_id() || had_time_to_arrive {
            members.push(node.clone());
        }
    }
    members
}

fn is_off_or_unknown(roles: Option<Roles>) -> bool {
    roles.is_none_or(|roles| roles <= Roles::Off)
}

/// The node's status of roles, if a live member enforces them.
fn status_if_enforced(cluster: &Cluster) -> Option<RolesStatus> {
    // Computing the status reads each member's certificate. A cluster without roles avoids that
    // cost.
    let settings = cluster.states(&BuiltIn::RoleSetting.state_type());
    if settings.is_empty() {
        return None;
    }

    let status = cluster.roles().ok()?;
    let is_enforced = enforcing_members(&status).next().is_some();
    is_enforced.then_some(status)
}

fn enforcing_members(status: &RolesStatus) -> impl Iterator<Item = &NodeId> {
    live_members_with(status, |roles| roles == Some(Roles::Enforce))
}

fn live_members_with(
    status: &RolesStatus,
    is_selected: fn(Option<Roles>) -> bool,
) -> impl Iterator<Item = &NodeId> {
    status
        .members
        .iter()
        .filter(move |(_, member)| member.is_live && is_selected(member.roles))
        .map(|(node, _)| node)
}
