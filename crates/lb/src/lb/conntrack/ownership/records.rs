//! Applies the store's records of flows: other nodes' claims, and this node's from an earlier run.

use phalanx_proto::{Error, NodeId, types::state::SyncableState};

use super::entry::{NodeClaim, ShareState};
use super::{Flows, REFRESHES_PER_TTL};
use crate::lb::conntrack::{Claim, FlowKey, FlowView, Handover};
use crate::lb::{live_nodes::MonoTime, table::Changes};

impl Flows {
    pub(super) fn apply_put(
        &mut self,
        record: &SyncableState,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let node = &record.source_node;
        let Some(key) = FlowKey::from_key(&record.key) else {
            let error = Error::Decode {
                source: "its key is not a flow key".into(),
            };
            self.on_unreadable(record, error, changes);
            return;
        };

        match Claim::from_value(&record.value) {
            Ok(claim) if *node == self.live.local_node => {
                self.resume_own_claim(key, claim, now, changes);
            }
            Ok(claim) => {
                let is_stored = self.put_claim(key, node, claim, now, changes);
                if is_stored {
                    self.resolve_owner(&key, now, changes);
                }
            }
            Err(error) => {
                self.on_unreadable(record, error, changes);
                if *node != self.live.local_node {
                    // The unreadable value still replaces the node's earlier claim.
                    self.drop_claim(&key, node, now, changes);
                }
            }
        }
    }

    fn on_unreadable(
        &mut self,
        record: &SyncableState,
        error: Error,
        changes: &mut Changes<FlowView>,
    ) {
        let after_unlock = &mut changes.after_unlock;
        self.unreadable.track(record, error, after_unlock);
    }

    /// Handles the removal or the expiry of this node's own record of a flow.
    pub(super) fn on_own_record_ended(
        &mut self,
        key: &FlowKey,
        has_expired: bool,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        self.withdrawn.remove(key);
        let Some(own) = self.local_claim_mut(key) else {
            return;
        };

        let was_resumed = own.is_resumed();
        own.mark_record_lost();

        // Any other claim stays: its record expired while the flow was idle, and the next packets
        // write it again.
        if was_resumed && has_expired {
            // The earlier run may have counted packets after its last write.
            self.queue_write(*key, now);
        } else if was_resumed {
            self.expire(key, changes);
            self.resolve_owner(key, now, changes);
        }
    }

    /// Resumes a claim that this node made before it restarted or attached the table.
    fn resume_own_claim(
        &mut self,
        key: FlowKey,
        claim: Claim,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let own = self.local_claim(&key);
        // Several old claims may come back; the store delivers the latest last.
        let has_newer_claim = own.is_some_and(|own| !own.is_resumed());
        if has_newer_claim || self.withdrawn.contains(&key) {
            return;
        }

        let sharing = ShareState::Resumed(now.into());
        self.put_own(&key, claim, sharing, now, changes);

        let refresh_interval = self.rules.ttl / REFRESHES_PER_TTL;
        self.schedule_review(key, now + refresh_interval);
        self.resolve_owner(&key, now, changes);

        // A restarted process does not forward the flow yet, so it is notified as after a takeover.
        let is_first_resumption = own.is_none();
        if is_first_resumption && let Some(claim) = self.winning_own_claim(&key) {
            let flow = claim.flow.clone();
            self.queue_handover(key, Handover::Taken { flow });
        }
    }

    /// This node's claim on a flow, if this node owns the flow.
    fn winning_own_claim(&self, key: &FlowKey) -> Option<&Claim> {
        let local_node = &self.live.local_node;
        let entry = self.entries.get(key)?;
        if !entry.is_owned_by(local_node, key) {
            return None;
        }

        entry.claim_by(local_node)
    }

    /// Stores another node's claim; `false` if that node is over its limit.
    fn put_claim(
        &mut self,
        key: FlowKey,
        node: &NodeId,
        claim: Claim,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        if !self.has_claim(&key, node) {
            let count = self.claim_counts.get(node).copied().unwrap_or(0);
            if count >= self.rules.max_per_source {
                self.count_over_cap(node, changes);
                return false;
            }
            self.claim_counts.insert(node.clone(), count + 1);
        }

        let node_claim = NodeClaim {
            node: node.clone(),
            claim,
            last_seen_read: self.read_number,
            changed_at: now.into(),
            is_expired: false,
        };
        self.update_entry(&key, changes, |entry| entry.put(node_claim));
        true
    }

    fn has_claim(&self, key: &FlowKey, node: &NodeId) -> bool {
        let entry = self.entries.get(key);
        entry.is_some_and(|entry| entry.claim_by(node).is_some())
    }

    /// Counts a claim that is skipped, and warns at each power of ten.
    fn count_over_cap(&mut self, node: &NodeId, changes: &mut Changes<FlowView>) {
        self.counts.over_cap += 1;
        let times = self.counts.over_cap;
        let is_power_of_ten = 10_u64.pow(times.ilog10()) == times;
        if !is_power_of_ten {
            return;
        }

        let peer = node.clone();
        let max_per_source = self.rules.max_per_source;
        changes.after_unlock.push(move || {
            tracing::warn!(
                target: "phalanx::lb::conntrack::ownership::records",
                %peer,
                max_per_source,
                times,
                advice = "raise `ConntrackRules::max_per_source` on all nodes",
                "a peer has more flows than this node tracks; the others would be lost with that peer"
            );
        });
    }

    pub(super) fn drop_claim(
        &mut self,
        key: &FlowKey,
        node: &NodeId,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        if !self.has_claim(key, node) {
            return;
        }

        if let Some(count) = self.claim_counts.get_mut(node) {
            *count -= 1;
            if *count == 0 {
                self.claim_counts.remove(node);
            }
        }

        self.update_entry(key, changes, |entry| entry.remove_claim(node));
        self.resolve_owner(key, now, changes);
    }
}
