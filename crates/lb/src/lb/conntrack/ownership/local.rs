//! The application's operations on its own flows.

use std::sync::Arc;

use phalanx_proto::NodeId;

use super::entry::{LocalClaim, NodeClaim, ShareState};
use super::{Flows, REFRESHES_PER_TTL};
use crate::lb::conntrack::work::{FlowTask, round_up_to_batch};
use crate::lb::conntrack::{Claim, Flow, FlowKey, FlowView};
use crate::lb::live_nodes::{Liveness, MonoTime};
use crate::lb::table::Changes;

impl Flows {
    /// Claims a flow for this node; `false` if it was already the owner.
    pub fn insert(
        &mut self,
        key: FlowKey,
        mut flow: Flow,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        let entry = self.entries.get(&key);
        if entry.is_some_and(|entry| entry.is_owned_by(&self.live.local_node, &key)) {
            self.update_own(&key, now, changes, |stored| stored.replace(flow));
            return false;
        }

        let highest = entry.and_then(|entry| entry.highest(&key));
        let mut generation = 0;
        if let Some(previous) = highest.map(|highest| &highest.claim) {
            generation = previous.generation.saturating_add(1);
            if !previous.closed {
                flow.keep_extra(&previous.flow);
            }
        }

        let claim = Claim {
            generation,
            closed: false,
            flow,
        };
        self.claim_flow(key, claim, now, changes);
        true
    }

    /// Whether inserting `flow` would give another node's flow a new backend.
    pub(crate) fn would_redirect(&self, key: &FlowKey, flow: &Flow) -> bool {
        let Some(highest) = self.entries.get(key).and_then(|entry| entry.highest(key)) else {
            return false;
        };
        highest.node != self.live.local_node && highest.claim.flow.nat != flow.nat
    }

    /// Updates a flow after packets, taking it over if its owner is unresponsive; `false` if this
    /// node does not own it.
    pub(crate) fn update(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
        change: impl FnOnce(&mut Flow),
    ) -> bool {
        let entry = self.entries.get(key);
        let highest = entry.and_then(|entry| entry.highest_open(key));
        if let Some(highest) = highest
            && self.is_unresponsive_peer(&highest.node)
        {
            let claim = highest.claim.next_generation();
            self.promote(*key, claim, now, changes);
        }

        self.update_own(key, now, changes, change)
    }

    fn is_unresponsive_peer(&self, node: &NodeId) -> bool {
        // A node with the `ONLOOKER` tag is not among the live nodes, so this node must be
        // excluded explicitly.
        *node != self.live.local_node && !self.is_alive(node)
    }

    pub(super) fn is_alive(&self, node: &NodeId) -> bool {
        let peer = self.live.get(node);
        peer.is_some_and(|peer| peer.liveness == Liveness::Alive)
    }

    /// Changes the data of a flow; `false` if this node does not own it.
    pub(super) fn update_own(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
        change: impl FnOnce(&mut Flow),
    ) -> bool {
        let live = Arc::clone(&self.live);
        let Some(entry) = self.entries.get_mut(key) else {
            return false;
        };
        if !entry.is_owned_by(&live.local_node, key) {
            return false;
        }

        entry.revoke_lease(key, &live.local_node, &self.leases);

        let old = entry.view_for_subscribers(key, &live, changes);
        let Some(Claim { flow, .. }) = entry.claim_by_mut(&live.local_node) else {
            return false;
        };

        let old_backend = flow.nat;
        change(flow);
        let has_new_backend = flow.nat != old_backend;
        let is_busy = flow.packets >= self.rules.min_packets;
        self.backends.on_change(old_backend, flow.nat);

        let new = entry.view_for_subscribers(key, &live, changes);
        if old != new {
            changes.push(&key.to_string(), old.map(Arc::new), new.map(Arc::new));
        }

        let Some(own) = &mut entry.own else {
            return false;
        };
        own.last_packet_at = now.into();
        if let ShareState::Resumed(shared_at) = own.sharing {
            own.sharing = ShareState::Written(shared_at);
        }

        let refresh_interval = self.rules.ttl / REFRESHES_PER_TTL;
        let needs_write = match own.shared_at() {
            Some(shared_at) => has_new_backend || now >= shared_at + refresh_interval,
            None => is_busy,
        };
        if needs_write {
            self.queue_write(*key, now);
        }
        true
    }

    /// Queues every flow and every closed claim that the peers are missing, because the node is
    /// about to stop or pass to another process.
    pub(crate) fn share_all(&mut self, now: MonoTime) {
        for (key, entry) in self.entries.iter_mut() {
            if let Some(own) = &mut entry.own
                && matches!(own.sharing, ShareState::Local { .. })
            {
                own.mark_queued();
                self.work.push(FlowTask::Batch, now, key.unpacked());
            }
        }

        let end_of_time = MonoTime::MAX;
        self.work.release_batches(end_of_time);
    }

    /// Ends a flow; `false` if this node neither owns it nor waits to take it over.
    pub fn remove(
        &mut self,
        key: &FlowKey,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        let local_node = self.live.local_node.clone();
        let Some(entry) = self.entries.get(key) else {
            return false;
        };
        if !entry.is_owned_by(&local_node, key) {
            return self.close_pending_takeover(key, now, changes);
        }

        let own_claim = entry.claim_by(&local_node);
        let is_first_owner = own_claim.is_some_and(|claim| claim.generation == 0);
        let is_only_claim = entry.claims.len() == 1;
        if is_only_claim && is_first_owner {
            self.withdraw(key, now, changes);
            return true;
        }

        // Earlier owners' claims may still exist, and must not win again.
        self.update_entry(key, changes, |entry| {
            if let Some(claim) = entry.claim_by_mut(&local_node) {
                claim.closed = true;
            }
            if let Some(own) = &mut entry.own {
                own.last_packet_at = now.into();
            }
        });
        self.queue_write(*key, now);
        true
    }

    pub(super) fn claim_flow(
        &mut self,
        key: FlowKey,
        claim: Claim,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let previous = self.local_claim(&key);
        let had_pending_removal = self.withdrawn.remove(&key);
        // A pending removal means that the store still has a record.
        let is_stored = had_pending_removal || previous.is_some_and(|own| own.is_stored());

        // A takeover is shared immediately, and so is a flow that replaces one that the peers still
        // have. Any other flow waits until it is old or busy enough.
        let is_takeover = claim.generation > 0;
        let is_busy = claim.flow.packets >= self.rules.min_packets;
        let is_urgent = is_takeover || is_stored || is_busy;

        self.put_own(&key, claim, ShareState::Local { is_stored }, now, changes);
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.orphaned_since = None;
        }
        if is_urgent {
            self.queue_write(key, now);
        }

        let review_delay = self.rules.min_age.min(self.rules.ttl);
        self.schedule_review(key, now + review_delay);
    }

    /// Stores this node's claim, replacing any earlier one.
    pub(super) fn put_own(
        &mut self,
        key: &FlowKey,
        claim: Claim,
        sharing: ShareState,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let node_claim = NodeClaim {
            node: self.live.local_node.clone(),
            claim,
            last_seen_read: self.read_number,
            changed_at: now.into(),
            is_expired: false,
        };

        let mut is_new = false;
        self.update_entry(key, changes, |entry| {
            entry.put(node_claim);
            is_new = entry.own.is_none();
            entry.own = Some(LocalClaim::new(now, sharing).into());
        });
        if is_new {
            self.counts.own += 1;
        }
    }

    /// Forgets this node's claim now, and removes its record at `remove_at`.
    pub(super) fn withdraw(
        &mut self,
        key: &FlowKey,
        remove_at: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let is_stored = self.forget_own_claim(key, changes);
        if is_stored {
            self.work.push(FlowTask::Batch, remove_at, *key);
        }
    }

    /// Forgets this node's claim. Returns whether the store has a record of it, which expires
    /// unless it is removed.
    pub(super) fn forget_own_claim(
        &mut self,
        key: &FlowKey,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        let local_node = self.live.local_node.clone();
        let Some(own) = self.local_claim(key) else {
            return false;
        };

        self.update_entry(key, changes, |entry| {
            entry.remove_claim(&local_node);
            entry.own = None;
        });
        self.counts.own -= 1;

        let is_stored = own.is_stored() && self.has_store;
        if is_stored {
            self.withdrawn.insert(key);
        }
        is_stored
    }

    pub(super) fn queue_write(&mut self, key: FlowKey, now: MonoTime) {
        let Some(own) = self.local_claim_mut(&key) else {
            return;
        };

        let is_newly_queued = own.mark_queued();
        if is_newly_queued {
            self.work.push(FlowTask::Batch, now, key);
        }
    }

    /// Schedules a check of the flow's timers, unless an earlier one is scheduled.
    pub(super) fn schedule_review(&mut self, key: FlowKey, review_at: MonoTime) {
        let review_at = round_up_to_batch(review_at);
        let Some(entry) = self.entries.get_mut(&key) else {
            return;
        };

        let scheduled_at = entry.review_at;
        if scheduled_at.is_none_or(|scheduled_at| review_at < scheduled_at.get()) {
            entry.review_at = Some(review_at.into());
            self.work.push(FlowTask::Review, review_at, key);
        }
    }
}
