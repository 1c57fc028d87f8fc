//! Lets ownership follow a flow's packets, and grants the leases by which they are counted.

use std::net::SocketAddr;

use super::{
    Flows, REFRESHES,
    entry::{RevokedLease, Sharing},
};
use crate::lb::{
    conntrack::{Flow, FlowKey, FlowView, leases::FlowLease},
    live_nodes::Moment,
    table::Changes,
};

/// After each claim, a live owner keeps its flow for the time to live divided by this number.
/// Otherwise a flow whose packets alternate between two nodes would cost a write for each packet.
const KEEPS_FOR_PART: u32 = 10;

impl Flows {
    /// Handles a packet of any node's flow, and returns its backend.
    pub(crate) fn route(
        &mut self,
        key: &FlowKey,
        now: Moment,
        changes: &mut Changes<FlowView>,
        count: impl FnOnce(&mut Flow),
    ) -> Option<SocketAddr> {
        let entry = self.entries.get_mut(key)?;
        let highest = entry.highest_open(key)?;
        let backend = highest.claim.flow.nat;

        if highest.node != self.live.me {
            entry.wants_flow = true;
            self.take_if_wanted(key, now, changes);
        }

        let is_own = self.update_own(key, now, changes, count);
        // A subscriber is notified of each packet, so no lease is granted while there is one.
        if is_own && !changes.wanted() {
            self.grant_lease(key, now);
        }
        backend
    }

    /// Takes over a flow whose packets have come here, now or once its owner's claim is old enough.
    /// No further packet is needed for that, so even a single one keeps the flow from expiring.
    pub(super) fn take_if_wanted(
        &mut self,
        key: &FlowKey,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        let needs_takeover = std::mem::take(&mut entry.wants_flow);
        if !needs_takeover {
            return;
        }

        let Some(highest) = entry.highest_open(key) else {
            return;
        };
        if highest.node == self.live.me {
            return;
        }

        let claim = highest.claim.succeeding();
        let owner = highest.node.clone();
        let is_expired = highest.is_expired;
        let takeover_at = highest.changed_at.get() + self.rules.ttl / KEEPS_FOR_PART;

        if !self.is_alive(&owner) {
            self.promote(*key, claim, now, changes);
        } else if is_expired || now >= takeover_at {
            self.take_over(*key, claim, now, changes);
        } else if let Some(entry) = self.entries.get_mut(key) {
            entry.wants_flow = true;
            self.schedule(*key, takeover_at);
        }
    }

    /// Lets packets be counted without this state machine, if this node carries the flow.
    pub(super) fn grant_lease(&mut self, key: &FlowKey, now: Moment) {
        let local_node = &self.live.me;
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        if !entry.is_carried_by(local_node, key) {
            return;
        }

        let Some(flow) = entry.claim_of(local_node).map(|claim| &claim.flow) else {
            return;
        };
        let backend = flow.nat;
        let packets_until_busy = self.rules.min_packets.saturating_sub(flow.packets);
        let Some(own) = &mut entry.own else { return };

        // A review collects the packets at every refresh. So the record of a flow that has any
        // within the lease is written again before it expires.
        let refresh_interval = self.rules.ttl / REFRESHES;
        let shared_at = own.shared().unwrap_or(now);
        let expires_at = shared_at + refresh_interval + refresh_interval / 2;
        let packets_max = match own.sharing {
            Sharing::Local { .. } => packets_until_busy.saturating_sub(1),
            _ => u64::MAX,
        };

        own.has_lease = true;
        let lease = FlowLease::new(backend, expires_at, packets_max);
        self.leases.grant(key, lease);
    }

    /// Ends a flow's lease, and adds the packets that it has counted.
    pub(super) fn revoke_lease(&mut self, key: &FlowKey) -> RevokedLease {
        match self.entries.get_mut(key) {
            Some(entry) => entry.revoke_lease(key, &self.live.me, &self.leases),
            None => RevokedLease::Absent,
        }
    }
}
