//! Lets ownership follow a flow's packets, and grants the leases by which they are counted.

use std::net::SocketAddr;

use phalanx_node::util::clock;

use super::{
    Flows, REFRESHES_PER_TTL,
    entry::{RevokedLease, ShareState},
};
use crate::lb::{
    conntrack::{Flow, FlowKey, FlowView, leases::FlowLease},
    live_nodes::MonoTime,
    table::Changes,
};

/// A node that has yielded a flow takes it back only after the time to live divided by this number.
/// Otherwise a flow whose packets alternate between two nodes would cost a write for each packet.
const TAKEOVER_DELAY_DIVISOR: u32 = 10;

impl Flows {
    /// Handles a packet of any node's flow, and returns its backend.
    pub fn route(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
        count_packet: impl FnOnce(&mut Flow),
    ) -> Option<SocketAddr> {
        let entry = self.entries.get_mut(key)?;
        let highest = entry.highest_open(key)?;
        let backend = highest.claim.flow.nat;

        if highest.node != self.live.local_node {
            entry.needs_takeover = true;
            self.take_over_if_needed(key, now, changes);
        }

        let is_own = self.update_own(key, now, changes, count_packet);
        // A subscriber is notified of each packet, so no lease is granted while there is one.
        if is_own && !changes.is_collecting() {
            self.grant_lease(key, now);
        }
        backend
    }

    /// Takes over a flow whose packets have come here, now or some time after this node yielded it.
    /// No further packet is needed for that, so even a single one keeps the flow from expiring.
    pub(super) fn take_over_if_needed(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        let needs_takeover = std::mem::take(&mut entry.needs_takeover);
        if !needs_takeover {
            return;
        }

        let Some(highest) = entry.highest_open(key) else {
            return;
        };
        if highest.node == self.live.local_node {
            return;
        }

        // The owner's last record can be many seconds old, and the owner would contest its copy.
        let mut claim = highest.claim.next_generation();
        claim.flow.last_seen = claim.flow.last_seen.max(clock::wall_now());

        let owner = highest.node.clone();
        let is_expired = highest.is_expired;
        let takeover_delay = self.rules.ttl / TAKEOVER_DELAY_DIVISOR;
        let takeover_at = entry
            .yielded_at
            .map_or(now, |yielded_at| yielded_at.get() + takeover_delay);

        if !self.is_alive(&owner) {
            self.promote(*key, claim, now, changes);
        } else if is_expired || now >= takeover_at {
            self.take_over(*key, claim, now, changes);
        } else if let Some(entry) = self.entries.get_mut(key) {
            // This node has just yielded the flow, so the takeover waits for the next review.
            entry.needs_takeover = true;
            self.schedule_review(*key, takeover_at);
        }
    }

    /// Ends a flow whose takeover is still delayed; `false` if there is none. A flow ends only
    /// once, so this cannot cost a write for each packet.
    pub(super) fn close_pending_takeover(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(key) else {
            return false;
        };
        let needs_takeover = std::mem::take(&mut entry.needs_takeover);
        if !needs_takeover {
            return false;
        }

        let Some(highest) = entry.highest_open(key) else {
            return false;
        };
        let mut claim = highest.claim.next_generation();
        claim.closed = true;
        claim.flow.last_seen = clock::wall_now(); // or the owner would contest the end as outdated
        self.claim_flow(*key, claim, now, changes);
        true
    }

    /// Lets packets be counted without this state machine, if this node owns the flow.
    pub(super) fn grant_lease(&mut self, key: &FlowKey, now: MonoTime) {
        let local_node = &self.live.local_node;
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        if !entry.is_owned_by(local_node, key) {
            return;
        }

        let Some(flow) = entry.claim_by(local_node).map(|claim| &claim.flow) else {
            return;
        };
        let backend = flow.nat;
        let packets_until_busy = self.rules.min_packets.saturating_sub(flow.packets);
        let Some(own) = &mut entry.own else { return };

        // Every refresh collects the lease's packets. So if a flow has packets during the lease,
        // its record is written again before it expires.
        let refresh_interval = self.rules.ttl / REFRESHES_PER_TTL;
        let shared_at = own.shared_at().unwrap_or(now);
        let next_refresh_at = shared_at + refresh_interval;
        let margin = refresh_interval / 2;
        let expires_at = next_refresh_at + margin;

        // The packet that makes an unshared flow busy must reach the state machine, which then
        // shares the flow.
        let packets_max = match own.sharing {
            ShareState::Local { .. } => packets_until_busy.saturating_sub(1),
            _ => u64::MAX,
        };

        own.has_lease = true;
        let lease = FlowLease::new(backend, expires_at, packets_max);
        self.leases.grant(key, lease);
    }

    /// Ends a flow's lease, and adds the packets that it has counted.
    pub(super) fn revoke_lease(&mut self, key: &FlowKey) -> RevokedLease {
        match self.entries.get_mut(key) {
            Some(entry) => entry.revoke_lease(key, &self.live.local_node, &self.leases),
            None => RevokedLease::Absent,
        }
    }
}
