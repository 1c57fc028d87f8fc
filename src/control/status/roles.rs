//! Finds the places where members' settings of `roles` do not fit together, so that an order or a
//! report is lost.

use std::time::{Duration, UNIX_EPOCH};

use crate::{
    Cluster, Error, MemberRole, NodeId, Roles, RolesStatus,
    control::sources,
    types::built_in::BuiltIn,
    util::{clock, shown::listed},
};

/// A member's setting has arrived within this time after its start.
const SETTING_ARRIVES: Duration = Duration::from_secs(10);

/// The node's account of roles, with the sources that `enforce` would stop.
pub(in crate::control) fn status(cluster: &Cluster) -> Result<RolesStatus, Error> {
    let mut status = cluster.roles()?;
    for source in sources::without_grant(cluster, &status) {
        status.obstacles.push(format!(
            "source {source}: no node that runs it has the grants for backend and drain; run it at an operator"
        ));
    }
    Ok(status)
}

/// Refuses an order that enforcing members would ignore. A node that enforces has refused it by
/// itself.
pub(in crate::control) fn check_obeyed(cluster: &Cluster, state_type: &str) -> Result<(), String> {
    let Some(status) = where_enforced(cluster).filter(|status| status.roles != Roles::Enforce)
    else {
        return Ok(());
    };
    // Such a node signs its own orders, and adopts those of others.
    let signs = |member: &MemberRole| {
        member.roles == Some(Roles::Report) && member.grants.may_write(state_type)
    };
    if status
        .members
        .values()
        .any(|member| member.is_live && signs(member))
    {
        return Ok(());
    }
    Err(format!(
        "this node lacks the grant or has roles off, so the nodes that enforce roles would ignore the order: {}; give \
         it at an operator; nothing was changed",
        listed(with_setting(&status, |roles| roles == Some(Roles::Enforce)).map(NodeId::as_str))
    ))
}

/// The live members that have roles off while others enforce them. They obey anybody, and drains
/// wait for them in vain.
pub(super) fn unguarded(cluster: &Cluster) -> Vec<NodeId> {
    let Some(status) = where_enforced(cluster) else {
        return Vec::new();
    };
    if !cluster.driver().is_synced() {
        return Vec::new(); // the settings may still be on their way
    }
    let started_by = clock::wall_now() - SETTING_ARRIVES;
    let nodes = cluster.all_nodes();
    let is_known = |node: &&NodeId| {
        let start = nodes
            .get(*node)
            .map(|info| UNIX_EPOCH + Duration::from_millis(info.epoch));
        **node == cluster.node_id() || start.is_some_and(|start| start <= started_by)
    };
    with_setting(&status, |roles| roles <= Some(Roles::Off))
        .filter(is_known)
        .cloned()
        .collect()
}

/// The node's account of roles, if a live member enforces them.
fn where_enforced(cluster: &Cluster) -> Option<RolesStatus> {
    // The account costs a look at each member's certificate, which a cluster without roles is
    // spared.
    if cluster
        .states(&BuiltIn::RoleSetting.state_type())
        .is_empty()
    {
        return None;
    }
    let status = cluster.roles().ok()?;
    let is_enforced = with_setting(&status, |roles| roles == Some(Roles::Enforce))
        .next()
        .is_some();
    is_enforced.then_some(status)
}

fn with_setting(
    status: &RolesStatus,
    fits: fn(Option<Roles>) -> bool,
) -> impl Iterator<Item = &NodeId> {
    let members = status
        .members
        .iter()
        .filter(move |(_, member)| member.is_live && fits(member.roles));
    members.map(|(node, _)| node)
}
