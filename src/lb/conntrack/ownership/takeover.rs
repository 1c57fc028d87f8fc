//! Applies the claims from the store, and takes over the flows of nodes that are gone.

use std::{sync::Arc, time::Duration};

use super::entry::{FlowEntry, NodeClaim, RevokedLease, Sharing};
use super::{Flows, REFRESHES};
use crate::lb::conntrack::{Claim, ConntrackRules, FlowKey, FlowView, Handover};
use crate::lb::live_nodes::{LiveNode, Moment, rank};
use crate::{Error, NodeId, SyncableState, lb::table::Changes};

/// Delay before the first successor takes over an orphan, so that a node back from a partition sees
/// earlier takeovers.
const FIRST: Duration = Duration::from_millis(250);
/// How long each successor waits for the one before it, which may have no table or be dead itself.
/// The wait restarts while that node's claims keep arriving: a million take seconds.
const GRACE: Duration = Duration::from_secs(2);
/// A silent node's expired claim is kept for this many times to live: confirming its death may take
/// that long.
const EXPIRED_KEPT: u32 = 2;
/// A claim's last packet must be this much earlier than another's to count as earlier. Times are
/// shared in whole seconds, and by different clocks.
const LATER_BY: Duration = Duration::from_secs(2);
/// Handovers published in one batch.
const HANDOVERS_MAX: usize = 1_024;

impl Flows {
    /// Changes a flow's claims and records the change of view. Removes an entry without claims.
    pub(super) fn change(
        &mut self,
        key: &FlowKey,
        changes: &mut Changes<FlowView>,
        change: impl FnOnce(&mut FlowEntry),
    ) {
        let entry = self.entries.get_or_insert(key, FlowEntry::default);
        entry.revoke_lease(key, &self.live.me, &self.leases);
        let old_backend = entry.backend(key);
        let old = changes
            .wanted()
            .then(|| entry.view(key, &self.live))
            .flatten();

        change(entry);

        self.backends.on_change(old_backend, entry.backend(key));
        let new = changes
            .wanted()
            .then(|| entry.view(key, &self.live))
            .flatten();
        if entry.claims.is_empty() {
            self.entries.remove(key);
        }
        if old != new {
            changes.push(&key.to_string(), old.map(Arc::new), new.map(Arc::new));
        }
    }

    pub(super) fn apply_put(
        &mut self,
        record: &SyncableState,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        let node = &record.source_node;
        let Some(key) = FlowKey::from_key(&record.key) else {
            let error = Error::Decode {
                source: "its key is not a flow key".into(),
            };
            self.unreadable.note(record, error, &mut changes.lines);
            return;
        };
        match Claim::from_value(&record.value) {
            Ok(claim) if *node == self.live.me => self.resume(key, claim, now, changes),
            Ok(claim) => {
                let is_stored = self.put_claim(key, node, claim, now, changes);
                if is_stored {
                    self.resolve(&key, now, changes);
                }
            }
            Err(error) => {
                self.unreadable.note(record, error, &mut changes.lines);
                if *node != self.live.me {
                    // The value replaces its earlier claim.
                    self.drop_claim(&key, node, now, changes);
                }
            }
        }
    }

    /// Follows the removal or the expiry of this node's own record of a flow.
    pub(super) fn end_own_record(
        &mut self,
        key: &FlowKey,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        self.withdrawn.remove(key);
        let Some(own) = self.own_of_mut(key) else {
            return;
        };
        let was_resumed = own.is_resumed();
        own.lose_record();
        // Any other claim stays: its record expired while the flow was idle, and the next packets
        // write it again.
        if was_resumed {
            self.expire(key, changes);
            self.resolve(key, now, changes);
        }
    }

    /// Forgets this node's claim to a flow that has had no packets, and notifies the data path.
    fn expire(&mut self, key: &FlowKey, changes: &mut Changes<FlowView>) {
        let entry = self.entries.get(key);
        if entry.is_some_and(|entry| entry.is_carried_by(&self.live.me, key)) {
            self.note_handover(*key, Handover::Expired);
        }
        self.lapse(key, changes);
    }

    /// Resumes a claim that this node made before it restarted or attached the table.
    fn resume(&mut self, key: FlowKey, claim: Claim, now: Moment, changes: &mut Changes<FlowView>) {
        let own = self.own_of(&key);
        // Several old claims may come back; the store delivers the latest last.
        if own.is_some_and(|own| !own.is_resumed()) || self.withdrawn.contains(&key) {
            return;
        }
        self.put_own(&key, claim, Sharing::Resumed(now.into()), now, changes);
        self.schedule(key, now + self.rules.ttl / REFRESHES);
        self.resolve(&key, now, changes);
        // A restarted process does not forward the flow yet, so it is notified as after a takeover.
        if own.is_none()
            && let Some(entry) = self.entries.get(&key)
            && entry.is_carried_by(&self.live.me, &key)
            && let Some(claim) = entry.claim_of(&self.live.me)
        {
            let flow = claim.flow.clone();
            self.note_handover(key, Handover::Taken { flow });
        }
    }

    /// Stores another node's claim; `false` if that node is over its limit.
    fn put_claim(
        &mut self,
        key: FlowKey,
        node: &NodeId,
        claim: Claim,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        let is_known = self
            .entries
            .get(&key)
            .is_some_and(|entry| entry.claim_of(node).is_some());
        if !is_known {
            let count = self.claimed.get(node).copied().unwrap_or(0);
            if count >= self.rules.max_per_source {
                self.count_over_cap(node, changes);
                return false;
            }
            self.claimed.insert(node.clone(), count + 1);
        }
        let node_claim = NodeClaim {
            node: node.clone(),
            claim,
            reading: self.reading,
            changed_at: now.into(),
            is_expired: false,
        };
        self.change(&key, changes, |entry| entry.put(node_claim));
        true
    }

    /// Counts a claim that is left out, and warns at each power of ten.
    fn count_over_cap(&mut self, node: &NodeId, changes: &mut Changes<FlowView>) {
        self.counts.over_cap += 1;
        let times = self.counts.over_cap;
        if 10_u64.pow(times.ilog10()) != times {
            return;
        }

        let peer = node.clone();
        let max_per_source = self.rules.max_per_source;
        changes.lines.push(move || {
            tracing::warn!(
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
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        if self
            .entries
            .get(key)
            .is_none_or(|entry| entry.claim_of(node).is_none())
        {
            return;
        }
        if let Some(count) = self.claimed.get_mut(node) {
            *count -= 1;
            if *count == 0 {
                self.claimed.remove(node);
            }
        }
        self.change(key, changes, |entry| entry.forget(node));
        self.resolve(key, now, changes);
    }

    /// Yields to a higher claim, or takes over an orphan if it is this node's turn.
    pub(super) fn resolve(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        if let Some(claim) = self.contesting_claim(key) {
            self.claim(*key, claim, now, changes);
            return;
        }

        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        let Some(NodeClaim {
            node: owner, claim, ..
        }) = entry.highest(key)
        else {
            return;
        };
        // An expired claim is only kept for a takeover. After that it would revive the flow when
        // its successor ends.
        if let Some(superseded) = entry
            .claims
            .iter()
            .find(|known| known.is_expired && known.node != *owner)
        {
            let node = superseded.node.clone();
            self.drop_claim(key, &node, now, changes);
            return;
        }
        if *owner == self.live.me {
            entry.orphaned = None;
            return;
        }
        if claim.closed || self.live.get(owner).is_some_and(LiveNode::may_live) {
            let yields = entry.own.is_some();
            let was_orphaned = entry.orphaned.is_some();
            if !yields && !was_orphaned {
                return;
            }
            let to = owner.clone();
            entry.orphaned = None;
            if was_orphaned {
                self.successors.insert(to.clone(), now);
            }
            if yields {
                self.counts.yielded += 1;
                self.withdraw(key, now, changes);
                self.note_handover(*key, Handover::Yielded { to });
            }
            return;
        }
        let claim = claim.succeeding();
        let since = entry.orphaned.get_or_insert(now.into()).get();
        let at = self.takeover_time(key, since);
        if at > now {
            self.schedule(*key, at);
        } else {
            self.promote(*key, claim, now, changes);
        }
    }

    /// The claim with which this node keeps its flow against an outdated copy.
    ///
    /// The other side of a partition takes this node's flows over, and so has the higher claims
    /// afterwards. One that has had no packets since must not change the backend, nor end the flow.
    /// Among nodes that have heard each other all along, the higher claim is the later decision,
    /// whatever their clocks say.
    fn contesting_claim(&self, key: &FlowKey) -> Option<Claim> {
        let entry = self
            .entries
            .get(key)
            .filter(|entry| entry.claims.len() > 1)?;
        let own = entry.claim_of(&self.live.me).filter(|own| !own.closed)?;
        let highest = entry.highest(key)?;
        let other = &highest.claim;

        let differs = other.closed || other.flow.nat != own.flow.nat;
        let lead = own.flow.last_seen.duration_since(other.flow.last_seen);
        let is_outdated = lead.is_ok_and(|lead| lead >= LATER_BY);
        let was_absent = !self.is_alive(&highest.node) || self.live.get(&highest.node)?.is_recent;
        if !(differs && is_outdated && was_absent) {
            return None;
        }

        Some(Claim {
            generation: other.generation.checked_add(1)?,
            ..own.clone()
        })
    }

    /// The time at which it is this node's turn to take over a flow that has been an orphan `since`
    /// then.
    fn takeover_time(&self, key: &FlowKey, orphaned_since: Moment) -> Moment {
        let me = &self.live.me;
        let key = key.packed();
        let bytes = key.as_bytes();
        let turn = u32::try_from(self.live.turn_of(me, bytes)).unwrap_or(u32::MAX);
        let before = self
            .successors
            .iter()
            .filter(|(successor, _)| rank(successor, bytes) > rank(me, bytes));
        let last = before.map(|(_, heard)| *heard).max().unwrap_or_default();
        last.max(orphaned_since + FIRST) + GRACE.saturating_mul(turn)
    }

    /// Takes a flow over from a node that cannot be heard.
    pub(super) fn promote(
        &mut self,
        key: FlowKey,
        claim: Claim,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        self.counts.promoted += 1;
        self.take_over(key, claim, now, changes);
    }

    pub(super) fn take_over(
        &mut self,
        key: FlowKey,
        claim: Claim,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        self.note_handover(
            key,
            Handover::Taken {
                flow: claim.flow.clone(),
            },
        );
        self.claim(key, claim, now, changes);
    }

    /// Keeps a claim that expired while its node could not be heard: another node may still take
    /// the flow over.
    pub(super) fn keep_expired(&mut self, key: &FlowKey, node: &NodeId, now: Moment) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        if let Some(stored) = entry.claims.iter_mut().find(|stored| stored.node == *node) {
            stored.changed_at = now.into();
            stored.is_expired = true;
            self.schedule(*key, now + self.rules.ttl * EXPIRED_KEPT);
        }
    }

    /// Drops expired claims once their node is back without them, or after some time.
    pub(super) fn drop_expired(
        &mut self,
        key: &FlowKey,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        let Some(entry) = self.entries.get(key) else {
            return;
        };
        let over = entry.claims.iter().filter(|known| self.is_over(known, now));
        let over: Vec<_> = over.map(|known| known.node.clone()).collect();
        for node in &over {
            self.drop_claim(key, node, now, changes);
        }
    }

    fn is_over(&self, stored: &NodeClaim, now: Moment) -> bool {
        let kept_until = stored.changed_at.get() + self.rules.ttl * EXPIRED_KEPT;
        stored.is_expired && (self.is_alive(&stored.node) || now >= kept_until)
    }

    fn note_handover(&mut self, key: FlowKey, handover: Handover) {
        self.handovers.push((key, handover));
        if self.handovers.len() >= HANDOVERS_MAX {
            self.publish_handovers();
        }
    }

    pub(super) fn publish_handovers(&mut self) {
        if !self.handovers.is_empty() {
            (self.sink)(std::mem::take(&mut self.handovers));
        }
    }

    /// Runs a flow's timers.
    pub(super) fn run_timers(
        &mut self,
        key: &FlowKey,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) {
        let lease = self.revoke_lease(key);
        self.drop_expired(key, now, changes);
        self.take_if_wanted(key, now, changes);
        self.resolve(key, now, changes);

        let ConntrackRules { ttl, min_age, .. } = self.rules;
        let Some(own) = self.own_of(key) else { return };
        let expires_at = own.seen.get() + ttl;
        if now >= expires_at {
            self.expire(key, changes);
            return;
        }

        let refresh_interval = ttl / REFRESHES;
        let share_at = own.shared().map_or(own.since.get() + min_age, |shared| {
            shared + refresh_interval
        });
        if now >= share_at && own.shared().is_none_or(|shared| own.seen.get() > shared) {
            self.queue_write(*key, now);
        }
        let review_at = if share_at > now {
            share_at
        } else {
            now + refresh_interval
        };
        self.schedule(*key, review_at.min(expires_at));

        if lease == RevokedLease::Used && !changes.wanted() {
            self.grant_lease(key, now);
        }
    }
}
