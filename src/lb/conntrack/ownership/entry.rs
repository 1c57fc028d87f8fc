//! One flow's claims, and the state of this node's own.

use std::net::SocketAddr;

use crate::NodeId;
use crate::lb::conntrack::{
    Claim, FlowKey, FlowView, leases::FlowLeases, short_moment::ShortMoment,
};
use crate::lb::live_nodes::{Live, LiveNode, Moment, rank};

/// A node stores one for every flow of the cluster, so each byte counts.
#[derive(Debug, Default)]
pub(super) struct FlowEntry {
    /// Each node's claim, including this node's. Never empty while the entry is in the table.
    pub(super) claims: Box<[NodeClaim]>,
    /// Present exactly if this node has a claim.
    pub(super) own: Option<Box<LocalClaim>>,
    /// Since when the highest claim has belonged to a node that is gone.
    pub(super) orphaned: Option<ShortMoment>,
    /// The next review; queue entries with other times are stale.
    pub(super) due: Option<ShortMoment>,
    /// A packet has come here while another node carried the flow.
    pub(super) wants_flow: bool,
}

#[derive(Debug)]
pub(super) struct NodeClaim {
    pub(super) node: NodeId,
    pub(super) claim: Claim,
    /// The full read of the store in which the claim was last seen.
    pub(super) reading: u32,
    /// When it arrived, or expired.
    pub(super) changed_at: ShortMoment,
    /// It expired while its node could not be heard: the node may still carry the flow.
    pub(super) is_expired: bool,
}

/// The use that the packet path has made of a flow's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevokedLease {
    Absent,
    Unused,
    Used,
}

/// Local state of a flow that this node claims.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalClaim {
    pub(super) since: ShortMoment,
    /// When a packet was seen last.
    pub(super) seen: ShortMoment,
    pub(super) sharing: Sharing,
    /// A lease may have counted further packets.
    pub(super) has_lease: bool,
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
    Written(ShortMoment),
    /// Read back after a restart, with no packet since: the claim ends when its record does.
    Resumed(ShortMoment),
}

impl LocalClaim {
    pub(super) fn new(now: Moment, sharing: Sharing) -> Self {
        Self {
            since: now.into(),
            seen: now.into(),
            sharing,
            has_lease: false,
        }
    }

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
            Some(at.get())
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
            .find(|stored| stored.node == *node)
            .map(|stored| &stored.claim)
    }

    pub(super) fn claim_of_mut(&mut self, node: &NodeId) -> Option<&mut Claim> {
        self.claims
            .iter_mut()
            .find(|stored| stored.node == *node)
            .map(|stored| &mut stored.claim)
    }

    /// Adds a claim, or replaces that of its node.
    pub(super) fn put(&mut self, new: NodeClaim) {
        if let Some(stored) = self
            .claims
            .iter_mut()
            .find(|stored| stored.node == new.node)
        {
            *stored = new;
            return;
        }

        let mut claims = Vec::from(std::mem::take(&mut self.claims));
        claims.reserve_exact(1);
        claims.push(new);
        self.claims = claims.into();
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        let mut claims = Vec::from(std::mem::take(&mut self.claims));
        claims.retain(|stored| stored.node != *node);
        self.claims = claims.into();
    }

    pub(super) fn highest(&self, key: &FlowKey) -> Option<&NodeClaim> {
        if let [only] = &self.claims[..] {
            return Some(only);
        }

        let key = key.packed();
        self.claims
            .iter()
            .max_by_key(|stored| (stored.claim.generation, rank(&stored.node, key.as_bytes())))
    }

    /// The backend of the flow, unless it has ended.
    pub(super) fn backend(&self, key: &FlowKey) -> Option<SocketAddr> {
        let claim = &self.highest(key)?.claim;
        claim.flow.nat.filter(|_| !claim.closed)
    }

    /// Whether this node, whose id is `me`, has the highest claim, and the flow has not ended.
    pub(super) fn is_carried_by(&self, local_node: &NodeId, key: &FlowKey) -> bool {
        self.own.is_some()
            && self
                .highest(key)
                .is_some_and(|stored| stored.node == *local_node && !stored.claim.closed)
    }

    pub(super) fn has_lease(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.has_lease)
    }

    /// Ends the lease, and adds the packets that it has counted.
    pub(super) fn revoke_lease(
        &mut self,
        key: &FlowKey,
        local_node: &NodeId,
        leases: &FlowLeases,
    ) -> RevokedLease {
        if !self.has_lease() {
            return RevokedLease::Absent;
        }

        let lease = leases.revoke(key);
        let claim = self.claim_of_mut(local_node);
        let last_packet_at = lease
            .zip(claim)
            .and_then(|(lease, claim)| lease.add_to(&mut claim.flow));

        if let Some(own) = &mut self.own {
            own.has_lease = false;
            own.seen = own.seen.max(last_packet_at.unwrap_or_default().into());
        }
        last_packet_at.map_or(RevokedLease::Unused, |_| RevokedLease::Used)
    }

    /// The flow without the packets that a lease has counted.
    pub(super) fn view(&self, key: &FlowKey, live: &Live) -> Option<FlowView> {
        let NodeClaim { node, claim, .. } =
            self.highest(key).filter(|stored| !stored.claim.closed)?;
        Some(FlowView {
            flow: claim.flow.clone(),
            owner: node.clone(),
            generation: claim.generation,
            is_own: *node == live.me,
            is_orphaned: !live.get(node).is_some_and(LiveNode::is_here),
        })
    }
}
