//! The claims on one flow, and the state of this node's claim.

use std::net::SocketAddr;

use phalanx_proto::NodeId;

use crate::lb::conntrack::{
    Claim, FlowKey, FlowView, compact_time::CompactTime, leases::FlowLeases,
};
use crate::lb::live_nodes::{LiveNode, LiveNodes, MonoTime, rank};
use crate::lb::table::Changes;

/// The claims on one flow. A node stores an entry for every flow of the cluster, so each byte
/// counts.
#[derive(Debug, Default)]
pub(super) struct FlowEntry {
    /// Each node's claim, including this node's. Never empty while the entry is in the table.
    pub(super) claims: Box<[NodeClaim]>,
    /// Present exactly if this node has a claim.
    pub(super) own: Option<Box<LocalClaim>>,
    /// The time since which the highest claim has belonged to a node that is gone.
    pub(super) orphaned_since: Option<CompactTime>,
    /// The time of the next review, which checks the flow's timers. Queue entries with other times
    /// are stale.
    pub(super) review_at: Option<CompactTime>,
    /// The time at which this node last gave the flow up.
    pub(super) yielded_at: Option<CompactTime>,
    /// A packet has come here while another node owned the flow.
    pub(super) needs_takeover: bool,
}

#[derive(Debug)]
pub(super) struct NodeClaim {
    pub(super) node: NodeId,
    pub(super) claim: Claim,
    /// The number of the last full read of the store that included the claim.
    pub(super) last_seen_read: u32,
    /// The time at which the claim arrived or expired.
    pub(super) changed_at: CompactTime,
    /// The claim's record has expired, but its node may still forward the flow.
    pub(super) is_expired: bool,
}

/// Whether a flow had a lease when it was revoked, and whether that lease had counted packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevokedLease {
    Absent,
    Unused,
    Used,
}

/// Local state of a flow that this node claims.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalClaim {
    pub(super) claimed_at: CompactTime,
    /// The time of the last packet.
    pub(super) last_packet_at: CompactTime,
    pub(super) sharing: ShareState,
    /// A lease, which counts packets without the table's lock, may have counted further ones.
    pub(super) has_lease: bool,
}

/// The state of this node's claim in the store.
#[derive(Clone, Copy, Debug)]
pub(super) enum ShareState {
    /// Not written yet. The store may hold an earlier claim.
    Local {
        is_stored: bool,
    },
    /// Waiting to be written.
    Queued {
        is_stored: bool,
    },
    Written(CompactTime),
    /// Read back after a restart, with no packet since: a later record of the earlier run replaces
    /// the claim, and a removal ends it.
    Resumed(CompactTime),
}

impl LocalClaim {
    pub(super) fn new(now: MonoTime, sharing: ShareState) -> Self {
        Self {
            claimed_at: now.into(),
            last_packet_at: now.into(),
            sharing,
            has_lease: false,
        }
    }

    pub(super) const fn is_stored(&self) -> bool {
        match self.sharing {
            ShareState::Local { is_stored } | ShareState::Queued { is_stored } => is_stored,
            ShareState::Written(_) | ShareState::Resumed(_) => true,
        }
    }

    pub(super) const fn is_resumed(&self) -> bool {
        matches!(self.sharing, ShareState::Resumed(_))
    }

    pub(super) const fn shared_at(&self) -> Option<MonoTime> {
        match self.sharing {
            ShareState::Written(time) | ShareState::Resumed(time) => Some(time.get()),
            ShareState::Local { .. } | ShareState::Queued { .. } => None,
        }
    }

    /// Marks the claim as queued; `false` if it already was.
    pub(super) const fn mark_queued(&mut self) -> bool {
        let was_queued = matches!(self.sharing, ShareState::Queued { .. });
        self.sharing = ShareState::Queued {
            is_stored: self.is_stored(),
        };
        !was_queued
    }

    pub(super) const fn mark_record_lost(&mut self) {
        self.sharing = match self.sharing {
            ShareState::Queued { .. } => ShareState::Queued { is_stored: false },
            _ => ShareState::Local { is_stored: false },
        };
    }
}

impl FlowEntry {
    pub(super) fn claim_by(&self, node: &NodeId) -> Option<&Claim> {
        self.claims
            .iter()
            .find(|stored| stored.node == *node)
            .map(|stored| &stored.claim)
    }

    pub(super) fn claim_by_mut(&mut self, node: &NodeId) -> Option<&mut Claim> {
        self.claims
            .iter_mut()
            .find(|stored| stored.node == *node)
            .map(|stored| &mut stored.claim)
    }

    /// Adds a claim, or replaces that of its node.
    pub(super) fn put(&mut self, new: NodeClaim) {
        let mut claims = self.claims.iter_mut();
        if let Some(stored) = claims.find(|stored| stored.node == new.node) {
            *stored = new;
            return;
        }

        let mut claims = Vec::from(std::mem::take(&mut self.claims));
        claims.reserve_exact(1);
        claims.push(new);
        self.claims = claims.into();
    }

    pub(super) fn remove_claim(&mut self, node: &NodeId) {
        let mut claims = Vec::from(std::mem::take(&mut self.claims));
        claims.retain(|stored| stored.node != *node);
        self.claims = claims.into();
    }

    /// The claim that wins: the latest generation, and among equals the highest rendezvous rank.
    pub(super) fn highest(&self, key: &FlowKey) -> Option<&NodeClaim> {
        if let [only] = &self.claims[..] {
            return Some(only);
        }

        let key = key.packed();
        self.claims.iter().max_by_key(|stored| {
            let node_rank = rank(&stored.node, key.as_bytes());
            (stored.claim.generation, node_rank)
        })
    }

    /// The highest claim, unless the flow has ended.
    #[inline]
    pub(super) fn highest_open(&self, key: &FlowKey) -> Option<&NodeClaim> {
        self.highest(key).filter(|highest| !highest.claim.closed)
    }

    /// The backend of the flow, unless it has ended.
    pub(super) fn backend(&self, key: &FlowKey) -> Option<SocketAddr> {
        let highest = self.highest_open(key)?;
        highest.claim.flow.nat
    }

    /// Whether this node has the highest claim, and the flow has not ended.
    pub(super) fn is_owned_by(&self, local_node: &NodeId, key: &FlowKey) -> bool {
        if self.own.is_none() {
            return false;
        }

        let highest = self.highest_open(key);
        highest.is_some_and(|highest| highest.node == *local_node)
    }

    /// An expired claim of another node than `owner`.
    pub(super) fn superseded_claim(&self, owner: &NodeId) -> Option<&NodeClaim> {
        self.claims
            .iter()
            .find(|stored| stored.is_expired && stored.node != *owner)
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
        let mut last_packet_at = None;
        if let Some(lease) = lease
            && let Some(claim) = self.claim_by_mut(local_node)
        {
            last_packet_at = lease.add_to(&mut claim.flow);
        }

        if let Some(own) = &mut self.own {
            let leased_packet_at = CompactTime::from(last_packet_at.unwrap_or_default());
            own.last_packet_at = own.last_packet_at.max(leased_packet_at);
            own.has_lease = false;
        }

        match last_packet_at {
            Some(_) => RevokedLease::Used,
            None => RevokedLease::Unused,
        }
    }

    /// Like `view`, but `None` if no subscriber needs the changes, which saves the copy.
    #[inline]
    pub(super) fn view_for_subscribers(
        &self,
        key: &FlowKey,
        live: &LiveNodes,
        changes: &Changes<FlowView>,
    ) -> Option<FlowView> {
        if !changes.is_collecting() {
            return None;
        }
        self.view(key, live)
    }

    /// The flow without the packets that a lease has counted.
    pub(super) fn view(&self, key: &FlowKey, live: &LiveNodes) -> Option<FlowView> {
        let NodeClaim { node, claim, .. } = self.highest_open(key)?;
        Some(FlowView {
            flow: claim.flow.clone(),
            owner: node.clone(),
            generation: claim.generation,
            is_own: *node == live.local_node,
            is_orphaned: !live.get(node).is_some_and(LiveNode::is_present),
        })
    }
}
