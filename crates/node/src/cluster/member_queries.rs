//! The methods of `Cluster` that answer single questions about members.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::{NodeId, NodeInfo, NodeStatus};

use super::Cluster;
use crate::driver::Core;

/// # Membership queries
///
/// Most of these methods are shorthands for a query of [`members`](Self::members). Only `all_nodes`
/// and `is_dead` also know the nodes that are no longer members.
impl Cluster {
    /// Returns every known node. Nodes that are dead or have left are included until they are
    /// forgotten.
    #[must_use]
    pub fn all_nodes(&self) -> BTreeMap<NodeId, NodeInfo> {
        self.read(Core::nodes)
    }

    /// Returns the nodes believed alive, this one included. Suspected ones are not among them.
    #[must_use]
    pub fn alive_nodes(&self) -> BTreeSet<NodeId> {
        self.members()
            .alive()
            .map(|member| member.node_id.clone())
            .collect()
    }

    /// Returns the alive nodes in one [zone](crate::Config::zone).
    #[must_use]
    pub fn alive_nodes_in(&self, zone: &str) -> BTreeSet<NodeId> {
        self.members()
            .alive()
            .filter(|member| member.zone.as_deref() == Some(zone))
            .map(|member| member.node_id.clone())
            .collect()
    }

    /// Returns how many nodes are believed alive, this one included.
    #[must_use]
    pub fn cluster_size(&self) -> usize {
        self.members().alive_count()
    }

    /// Returns whether a node is known and believed alive.
    #[must_use]
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.has_status(node, NodeStatus::Alive)
    }

    /// Returns whether a node is suspected of having died.
    #[must_use]
    pub fn is_suspected(&self, node: &NodeId) -> bool {
        self.has_status(node, NodeStatus::Suspect)
    }

    /// Returns whether a node has been declared dead. A node that left is not dead.
    #[must_use]
    pub fn is_dead(&self, node: &NodeId) -> bool {
        let status = self.read(|core| core.node(node).map(|info| info.status));
        status == Some(NodeStatus::Dead)
    }

    fn has_status(&self, node: &NodeId, status: NodeStatus) -> bool {
        self.members()
            .get(node)
            .is_some_and(|member| member.status == status)
    }
}
