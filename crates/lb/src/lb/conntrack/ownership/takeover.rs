//! Resolves competing claims, takes over the flows of nodes that are gone, and runs each flow's
//! timers.
//!
//! An *orphan* is a flow whose owner is gone. Its *successors* are the live nodes, in the order of
//! their rendezvous ranks for the flow.

use std::{sync::Arc, time::Duration};

use phalanx_proto::NodeId;

use super::entry::{FlowEntry, NodeClaim, RevokedLease};
use super::{Flows, REFRESHES_PER_TTL};
use crate::lb::conntrack::{Claim, ConntrackRules, FlowKey, FlowView, Handover};
use crate::lb::live_nodes::{LiveNode, MonoTime, rank};
use crate::lb::table::Changes;

/// The delay before the first successor takes over an orphan, so that a node that returns from a
/// partition sees earlier takeovers.
const FIRST_TAKEOVER_DELAY: Duration = Duration::from_millis(250);
/// The time for which each successor waits for the one before it, which may have no table or be
/// dead itself. The wait restarts while that node's claims keep arriving: a million claims take
/// seconds.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);
/// The retention of an unresponsive node's expired claim, as a multiple of the time to live.
/// Confirming the node's death may take that long.
const EXPIRED_RETENTION_TTLS: u32 = 2;
/// The retention of a live node's expired claim. Its next write may be on its way, as when that node
/// has restarted or this one was paused.
const EXPIRED_GRACE: Duration = Duration::from_secs(3);
/// The time for which the record of a yielded claim stays. Its removal could otherwise reach a third
/// node before the higher claim does, and that node would give the next packet another backend.
const YIELDED_RETENTION: Duration = Duration::from_secs(3);
/// The minimum difference at which one claim's last packet counts as earlier than another's. Times
/// are shared in whole seconds, and by different clocks.
const LAST_SEEN_TOLERANCE: Duration = Duration::from_secs(2);
/// The maximum number of handovers published in one batch.
const HANDOVERS_MAX: usize = 1_024;

impl Flows {
    /// Changes a flow's claims and records the change of view. Removes an entry without claims.
    pub(super) fn update_entry(
        &mut self,
        key: &FlowKey,
        changes: &mut Changes<FlowView>,
        change: impl FnOnce(&mut FlowEntry),
    ) {
        let entry = self.entries.get_or_insert(key, FlowEntry::default);
        entry.revoke_lease(key, &self.live.local_node, &self.leases);
        let old_backend = entry.backend(key);
        let old = entry.view_for_subscribers(key, &self.live, changes);

        change(entry);

        self.backends.on_change(old_backend, entry.backend(key));
        let new = entry.view_for_subscribers(key, &self.live, changes);

        if entry.claims.is_empty() {
            self.entries.remove(key);
        }
        if old != new {
            changes.push(&key.to_string(), old.map(Arc::new), new.map(Arc::new));
        }
    }

    /// Yields to a higher claim, or takes over an orphan if this node is the next successor.
    pub(super) fn resolve_owner(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        if let Some(claim) = self.contesting_claim(key) {
            self.claim_flow(*key, claim, now, changes);
            return;
        }

        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        let Some(highest) = entry.highest(key) else {
            return;
        };
        let owner = &highest.node;

        // An expired claim is only retained for a takeover. After that it would revive the flow
        // when its successor ends.
        if let Some(superseded) = entry.superseded_claim(owner) {
            let node = superseded.node.clone();
            self.drop_claim(key, &node, now, changes);
            return;
        }

        if *owner == self.live.local_node {
            entry.orphaned_since = None;
            return;
        }

        // Another node's claim is valid if it has ended the flow, or if that node may be alive.
        let is_valid =
            highest.claim.closed || self.live.get(owner).is_some_and(LiveNode::may_be_alive);
        if is_valid {
            let must_yield = entry.own.is_some();
            let was_orphaned = entry.orphaned_since.is_some();
            if !must_yield && !was_orphaned {
                return;
            }

            let owner = owner.clone();
            entry.orphaned_since = None;
            if was_orphaned {
                self.successors.insert(owner.clone(), now);
            }
            if must_yield {
                entry.yielded_at = Some(now.into());
                self.counts.yielded += 1;
                self.withdraw(key, now + YIELDED_RETENTION, changes);
                self.queue_handover(*key, Handover::Yielded { to: owner });
            }
            return;
        }

        // The flow is an orphan.
        let claim = highest.claim.next_generation();
        let orphaned_since = entry.orphaned_since.unwrap_or_else(|| now.into());
        entry.orphaned_since = Some(orphaned_since);

        let takeover_at = self.takeover_time(key, orphaned_since.get());
        if takeover_at > now {
            self.schedule_review(*key, takeover_at);
        } else {
            self.promote(*key, claim, now, changes);
        }
    }

    /// The claim with which this node keeps its flow against an outdated copy.
    ///
    /// The other side of a partition takes this node's flows over, and so has the higher claims
    /// afterwards. A claim that has had no packets since must not change the backend, nor end the
    /// flow, nor let it expire early. Among nodes that have been connected all along, the higher
    /// claim is the later decision, regardless of their clocks.
    fn contesting_claim(&self, key: &FlowKey) -> Option<Claim> {
        let entry = self.entries.get(key)?;
        if entry.claims.len() <= 1 {
            return None;
        }

        let own = entry.claim_by(&self.live.local_node)?;
        if own.closed {
            return None;
        }

        let highest = entry.highest(key)?;
        let rival = &highest.claim;

        let rival_lag = own.flow.last_seen.duration_since(rival.flow.last_seen);
        let is_outdated = rival_lag.is_ok_and(|rival_lag| rival_lag >= LAST_SEEN_TOLERANCE);

        let rival_node = self.live.get(&highest.node);
        let has_new_status = rival_node.is_some_and(|node| node.is_recent);
        let was_absent = !self.is_alive(&highest.node) || has_new_status;

        let must_contest = is_outdated && was_absent;
        if !must_contest {
            return None;
        }

        let generation = rival.generation.checked_add(1)?;
        Some(Claim {
            generation,
            ..own.clone()
        })
    }

    /// The time at which this node takes over an orphaned flow, unless a higher-ranked node has
    /// done so.
    fn takeover_time(&self, key: &FlowKey, orphaned_since: MonoTime) -> MonoTime {
        let local_node = &self.live.local_node;
        let key = key.packed();
        let bytes = key.as_bytes();
        let position = self.live.position_of(local_node, bytes);
        let position = u32::try_from(position).unwrap_or(u32::MAX);

        // The wait restarts whenever a higher-ranked node takes over a flow.
        let last_takeover_at = self
            .successors
            .iter()
            .filter(|(successor, _)| rank(successor, bytes) > rank(local_node, bytes))
            .map(|(_, takeover_at)| *takeover_at)
            .max()
            .unwrap_or_default();

        let wait_starts_at = last_takeover_at.max(orphaned_since + FIRST_TAKEOVER_DELAY);
        wait_starts_at + SUCCESSOR_TIMEOUT.saturating_mul(position)
    }

    /// Takes a flow over from an unresponsive node.
    pub(super) fn promote(
        &mut self,
        key: FlowKey,
        claim: Claim,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        self.counts.promoted += 1;
        self.take_over(key, claim, now, changes);
    }

    pub(super) fn take_over(
        &mut self,
        key: FlowKey,
        claim: Claim,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let flow = claim.flow.clone();
        self.queue_handover(key, Handover::Taken { flow });
        self.claim_flow(key, claim, now, changes);
    }

    /// Retains another node's expired claim for a while, in which a packet still finds the flow.
    pub(super) fn retain_expired(&mut self, key: &FlowKey, node: &NodeId, now: MonoTime) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };

        if let Some(stored) = entry.claims.iter_mut().find(|stored| stored.node == *node) {
            stored.changed_at = now.into();
            stored.is_expired = true;
            self.schedule_review(*key, now + EXPIRED_GRACE);
        }
    }

    /// Drops the expired claims whose retention is over.
    pub(super) fn drop_expired(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let Some(entry) = self.entries.get(key) else {
            return;
        };

        let expired: Vec<_> = entry
            .claims
            .iter()
            .filter(|stored| stored.is_expired)
            .map(|stored| (stored.node.clone(), self.retention_end(stored)))
            .collect();
        for (node, retained_until) in expired {
            if now >= retained_until {
                self.drop_claim(key, &node, now, changes);
            } else {
                self.schedule_review(*key, retained_until);
            }
        }
    }

    fn retention_end(&self, expired: &NodeClaim) -> MonoTime {
        let retention = if self.is_alive(&expired.node) {
            EXPIRED_GRACE
        } else {
            self.rules.ttl * EXPIRED_RETENTION_TTLS
        };
        expired.changed_at.get() + retention
    }

    pub(super) fn queue_handover(&mut self, key: FlowKey, handover: Handover) {
        self.handovers.push((key, handover));
        if self.handovers.len() >= HANDOVERS_MAX {
            self.publish_handovers();
        }
    }

    pub(super) fn publish_handovers(&mut self) {
        if !self.handovers.is_empty() {
            let batch = std::mem::take(&mut self.handovers);
            (self.sink)(batch);
        }
    }

    /// Runs a flow's timers.
    pub(super) fn run_timers(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let lease = self.revoke_lease(key);
        self.drop_expired(key, now, changes);
        self.take_over_if_needed(key, now, changes);
        self.resolve_owner(key, now, changes);

        let Some(own) = self.local_claim(key) else {
            return;
        };
        let ConntrackRules { ttl, min_age, .. } = self.rules;
        let last_packet_at = own.last_packet_at.get();

        let expires_at = last_packet_at + ttl;
        if now >= expires_at {
            self.expire(key, changes);
            return;
        }

        let refresh_interval = ttl / REFRESHES_PER_TTL;
        let shared_at = own.shared_at();
        let write_at = match shared_at {
            Some(shared_at) => shared_at + refresh_interval,
            None => own.claimed_at.get() + min_age,
        };

        // A claim is written when it is due, but only if its flow has had packets since the last
        // write.
        let has_unshared_packets = shared_at.is_none_or(|shared_at| last_packet_at > shared_at);
        if now >= write_at && has_unshared_packets {
            self.queue_write(*key, now);
        }

        let review_at = if write_at > now {
            write_at
        } else {
            now + refresh_interval
        };
        self.schedule_review(*key, review_at.min(expires_at));

        // Renew a lease that was in use, unless a subscriber must be notified of each packet.
        if lease == RevokedLease::Used && !changes.is_collecting() {
            self.grant_lease(key, now);
        }
    }

    /// Forgets this node's claim to a flow that has had no packets, and notifies the data path.
    pub(super) fn expire(&mut self, key: &FlowKey, changes: &mut Changes<FlowView>) {
        let entry = self.entries.get(key);
        if entry.is_some_and(|entry| entry.is_owned_by(&self.live.local_node, key)) {
            self.queue_handover(*key, Handover::Expired);
        }
        self.forget_own_claim(key, changes);
    }
}
