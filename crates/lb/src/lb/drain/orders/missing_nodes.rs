//! Lists the missing nodes, so that every command judges them as a drain does. `known_nodes`
//! defines the terms.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::{NodeId, types::known_node::KnownNode};

use super::DrainLogic;
use crate::lb::live_nodes::SyncPhase;

#[derive(Default)]
pub(crate) struct MissingNodes {
    pub(crate) gone: BTreeSet<NodeId>,
    pub(crate) lost: BTreeMap<NodeId, LostBalancers>,
}

/// The last facts about the balancers of a lost node.
#[derive(Default)]
pub(crate) struct LostBalancers {
    /// The default if the node has left no record. It may then serve any pool.
    pub(crate) record: KnownNode,
    /// The node is missing for longer than a restart of its agent takes.
    pub(crate) is_overdue: bool,
    /// The targets whose drains the node has applied. It cannot learn of their end.
    pub(crate) drained: BTreeSet<String>,
}

impl DrainLogic {
    pub(crate) fn missing_nodes(&self) -> MissingNodes {
        let mut missing = MissingNodes::default();

        for (node, peer) in &self.live.nodes {
            if self.is_gone(node, peer) {
                missing.gone.insert(node.clone());
            } else if !peer.is_present() {
                let balancers = LostBalancers {
                    record: self.record_of(node, peer).cloned().unwrap_or_default(),
                    is_overdue: !peer.is_recent,
                    ..LostBalancers::default()
                };
                missing.lost.insert(node.clone(), balancers);
            }
        }

        for (node, record) in self.former_members() {
            let balancers = LostBalancers {
                record: record.clone(),
                // Until then, the node may be a member that this one has yet to learn of.
                is_overdue: self.live.phase == SyncPhase::Synced,
                ..LostBalancers::default()
            };
            missing.lost.insert(node.clone(), balancers);
        }

        if !missing.lost.is_empty() {
            self.add_drained_targets(&mut missing.lost);
        }
        missing
    }

    fn add_drained_targets(&self, lost: &mut BTreeMap<NodeId, LostBalancers>) {
        for (target, node, report) in self.progress.all() {
            let is_applied =
                report.order.is_some() && !report.is_unused && report.hold_reason.is_none();
            if is_applied && let Some(balancers) = lost.get_mut(node) {
                balancers.drained.insert(target.to_string());
            }
        }
    }
}
