//! One flow's claims, and the state of this node's own.

use crate::NodeId;
use crate::lb::conntrack::{Claim, FlowKey, FlowView};
use crate::lb::live_nodes::{Live, LiveNode, Moment, rank};

#[derive(Debug, Default)]
pub(super) struct FlowEntry {
    /// Each node's claim, including this node's. Never empty while the entry is in the table.
    pub(super) claims: Vec<NodeClaim>,
    /// Present exactly if this node has a claim.
    pub(super) own: Option<LocalClaim>,
    /// Since when the highest claim has belonged to a node that is gone.
    pub(super) orphaned: Option<Moment>,
    /// The next review; queue entries with other times are stale.
    pub(super) due: Option<Moment>,
}

#[derive(Debug)]
pub(super) struct NodeClaim {
    pub(super) node: NodeId,
    pub(super) claim: Claim,
    /// The full read of the store in which the claim was last seen.
    pub(super) reading: u32,
    /// When it expired while its node could not be heard: the node may still carry the flow.
    pub(super) expired: Option<Moment>,
}

/// Local state of a flow that this node claims.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalClaim {
    pub(super) since: Moment,
    /// When a packet was seen last.
    pub(super) seen: Moment,
    pub(super) sharing: Sharing,
}

/// The state of this node's claim in the store.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sharing {
    /// Not written yet. The store may hold an earlier claim.
    Local {
        is_stored: bool,
    },
    /// Waiting to be written.
    Queued {
        is_stored: bool,
    },
    Written(Moment),
    /// Read back after a restart, with no packet since: the claim ends when its record does.
    Resumed(Moment),
}

impl LocalClaim {
    pub(super) const fn is_stored(&self) -> bool {
        !matches!(
            self.sharing,
            Sharing::Local { is_stored: false } | Sharing::Queued { is_stored: false }
        )
    }

    pub(super) const fn is_resumed(&self) -> bool {
        matches!(self.sharing, Sharing::Resumed(_))
    }

    pub(super) const fn shared(&self) -> Option<Moment> {
        if let Sharing::Written(at) | Sharing::Resumed(at) = self.sharing {
            Some(at)
        } else {
            None
        }
    }

    /// Marks the claim as queued; `false` if it already was.
    pub(super) const fn queue(&mut self) -> bool {
        let was_queued = matches!(self.sharing, Sharing::Queued { .. });
        self.sharing = Sharing::Queued {
            is_stored: self.is_stored(),
        };
        !was_queued
    }

    pub(super) const fn lose_record(&mut self) {
        self.sharing = match self.sharing {
            Sharing::Queued { .. } => Sharing::Queued { is_stored: false },
            _ => Sharing::Local { is_stored: false },
        };
    }
}

impl FlowEntry {
    pub(super) fn claim_of(&self, node: &NodeId) -> Option<&Claim> {
        self.claims
            .iter()
            .find(|known| known.node == *node)
            .map(|known| &known.claim)
    }

    pub(super) fn claim_of_mut(&mut self, node: &NodeId) -> Option<&mut Claim> {
        self.claims
            .iter_mut()
            .find(|known| known.node == *node)
            .map(|known| &mut known.claim)
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        self.claims.retain(|known| known.node != *node);
    }

    pub(super) fn highest(&self, key: &FlowKey) -> Option<(&NodeId, &Claim)> {
        let known = if let [only] = &self.claims[..] {
            only
        } else {
            let bytes = key.to_bytes();
            self.claims
                .iter()
                .max_by_key(|known| (known.claim.generation, rank(&known.node, &bytes)))?
        };
        Some((&known.node, &known.claim))
    }

    /// Whether this node, whose id is `me`, has the highest claim, and the flow has not ended.
    pub(super) fn is_carried_by(&self, me: &NodeId, key: &FlowKey) -> bool {
        self.own.is_some()
            && self
                .highest(key)
                .is_some_and(|(owner, claim)| owner == me && !claim.closed)
    }

    pub(super) fn view(&self, key: &FlowKey, live: &Live) -> Option<FlowView> {
        let (owner, claim) = self.highest(key).filter(|(_, claim)| !claim.closed)?;
        Some(FlowView {
            flow: claim.flow.clone(),
            owner: owner.clone(),
            generation: claim.generation,
            is_own: *owner == live.me,
            is_orphaned: !live.get(owner).is_some_and(LiveNode::is_here),
        })
    }
}
