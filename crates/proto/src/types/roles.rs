//! The setting `roles`, and a node's view of who may give orders.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

use super::{grants::Grants, node::NodeId};

/// Whether only certificates with a [grant](Grants) may give orders.
///
/// An *order* is a record of a guarded type: `backend`, `drain`, `lb-limit-rule`, and those in
/// [`Config::guard_types`](../struct.Config.html#structfield.guard_types).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Roles {
    /// Every member may give orders.
    #[default]
    Off,
    /// Every member may give orders. The node signs its own orders, and counts the orders that
    /// `Enforce` would refuse. An operator's node writes such orders again in its own name.
    Report,
    /// The node accepts an order only if its signer has the grant, and a report only if the
    /// reporter has signed it.
    Enforce,
}

impl Roles {
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        [Self::Off, Self::Report, Self::Enforce]
            .into_iter()
            .find(|roles| roles.to_string() == name)
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Off => "off",
            Self::Report => "report",
            Self::Enforce => "enforce",
        })
    }
}

/// The settings `roles` and `guard-types` of an issuer's node, which a new host adopts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetRoles {
    pub mode: Roles,
    pub guard_types: BTreeSet<String>,
}

/// The roles in a cluster, as one node knows them.
/// [`Cluster::roles`](../struct.Cluster.html#method.roles) returns it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RolesStatus {
    /// This node's setting.
    pub roles: Roles,
    /// This node, and each member that has neither left nor been revoked.
    pub members: BTreeMap<NodeId, MemberRole>,
    /// The reasons why `enforce` would lose orders or reports now, each with its remedy. The list
    /// is empty if there is none.
    pub obstacles: Vec<String>,
    /// The latest 1,024 orders that this node has written again in its own name since its start,
    /// for review.
    pub adopted: Vec<ReviewedOrder>,
    /// Up to 1,024 orders that peers store and this node refuses. Only a node with the grant lists
    /// them.
    pub disputed: Vec<ReviewedOrder>,
}

/// A member's grants and its setting of `roles`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MemberRole {
    /// Whether the member is alive or suspect.
    pub is_live: bool,
    /// The grants that its certificate and all intermediates above it have.
    pub grants: Grants,
    /// The member's setting, or `None` if it has reported none. Roles are then off there.
    pub roles: Option<Roles>,
    /// Its setting `guard-types`.
    pub guard_types: BTreeSet<String>,
    /// The number of its orders and deletions that are not signed by a valid certificate with the
    /// grant.
    pub orphans: u64,
}

/// An order or deletion whose writer did not have the grant, did not sign, or was revoked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReviewedOrder {
    /// The name of the record's type.
    pub state_type: String,
    /// The record's key.
    pub key: String,
    /// The node that the record named as its writer.
    pub writer: NodeId,
    /// Whether the record is a deletion.
    pub deleted: bool,
    /// The peers that store it, if this node had refused it.
    pub holders: BTreeSet<NodeId>,
}

impl RolesStatus {
    /// Fills `obstacles` with the problems in the members' roles, as the node `local_id` sees them.
    pub(crate) fn find_blockers(&mut self, local_id: &NodeId, is_synced: bool) {
        let local_types = self.members.get(local_id).map(|local| &local.guard_types);
        let has_roles_on =
            |member: &MemberRole| member.roles.is_some_and(|roles| roles != Roles::Off);

        let mut blockers = Vec::new();
        if !is_synced {
            let blocker = "this node is not synced, so it may not know all members and orders";
            blockers.push(blocker.into());
        }

        let has_live_operator = self
            .members
            .values()
            .any(|member| member.is_live && member.grants.is_operator());
        if !has_live_operator {
            let blocker = "no operator is alive; start an agent whose certificate has that grant";
            blockers.push(blocker.into());
        }

        let live_without_roles = self.ids_where(|member| member.is_live && !has_roles_on(member));
        let dead_without_roles = self.ids_where(|member| !member.is_live && !has_roles_on(member));
        let has_other_types = |member: &MemberRole| Some(&member.guard_types) != local_types;
        let with_other_types =
            self.ids_where(|member| has_roles_on(member) && has_other_types(member));
        let with_orphans = self.ids_where(|member| member.is_live && member.orphans > 0);

        let by_member = [
            (
                live_without_roles,
                "roles are off; restart with roles = \"report\"",
            ),
            (
                dead_without_roles,
                "dead, and may return with roles off; restart with roles = \"report\", or forget the node",
            ),
            (
                with_other_types,
                "guard-types differs from this node's; use the same list on all nodes",
            ),
            (
                with_orphans,
                "some orders lack an operator's valid signature; wait until an operator has adopted them",
            ),
        ];
        for (ids, blocker) in by_member {
            if !ids.is_empty() {
                blockers.push(format!("{ids}: {blocker}"));
            }
        }

        self.obstacles = blockers;
    }

    /// The ids of the members that meet a condition, separated by commas.
    fn ids_where(&self, condition: impl Fn(&MemberRole) -> bool) -> String {
        let ids: Vec<_> = self
            .members
            .iter()
            .filter(|(_, member)| condition(member))
            .map(|(id, _)| id.as_str())
            .collect();
        ids.join(", ")
    }
}
