//! Scans all flows, for example after a node has died. Each call processes one page, so that
//! readers get the lock in between.

use std::collections::BTreeSet;

use phalanx_proto::NodeId;

use super::Flows;
use super::entry::{FlowEntry, LocalClaim, NodeClaim, ShareState};
use crate::lb::conntrack::{
    FlowKey, FlowView, shards::SHARDS, work::FLOWS_PER_PAGE, work::FlowTask,
};
use crate::lb::{live_nodes::MonoTime, table::Changes};

/// A pass over all flows, shard by shard.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The next shard. Wraps around, so that a scan can be extended halfway through.
    pub(super) next_shard: usize,
    /// The number of shards that remain.
    pub(super) remaining_shards: usize,
    pub(super) started_at: MonoTime,
    /// Nodes whose liveness changed; their flows are resolved again.
    pub(super) changed_nodes: BTreeSet<NodeId>,
    /// Drop other nodes' claims that the last full read did not include.
    pub(super) drops_stale_claims: bool,
    /// Write this node's claims again.
    pub(super) rewrites_own_claims: bool,
}

impl Scan {
    /// The time since which the next page is due, or `None` if no scan is in progress.
    pub(super) const fn due_at(&self) -> Option<MonoTime> {
        if self.remaining_shards == 0 {
            return None;
        }
        Some(self.started_at)
    }

    /// Whether the changes of liveness may give a flow another owner.
    fn affects_owner(&self, entry: &FlowEntry) -> bool {
        if self.changed_nodes.is_empty() {
            return false;
        }

        let mut claimants = entry.claims.iter().map(|stored| &stored.node);
        entry.orphaned_since.is_some() || claimants.any(|node| self.changed_nodes.contains(node))
    }
}

impl Flows {
    /// Starts or extends a scan; the caller sets its purpose.
    pub(super) fn begin_scan(&mut self, now: MonoTime) {
        if self.scan.remaining_shards == 0 {
            self.scan.started_at = now;
        }
        self.scan.remaining_shards = SHARDS;
    }

    pub(super) fn process_page(&mut self, now: MonoTime, changes: &mut Changes<FlowView>) {
        let mut visited_flows = 0;
        while self.scan.remaining_shards > 0 && visited_flows < FLOWS_PER_PAGE {
            let shard = self.entries.shard(self.scan.next_shard);
            visited_flows += shard.len();

            let mut keys: Vec<_> = shard
                .filter(|(_, entry)| self.needs_reconciling(entry, now))
                .map(|(key, _)| key.unpacked())
                .collect();
            keys.sort_unstable(); // the same order in every run
            for key in &keys {
                self.reconcile(key, now, changes);
            }

            self.scan.next_shard = (self.scan.next_shard + 1) % SHARDS;
            self.scan.remaining_shards -= 1;
        }

        if self.scan.remaining_shards == 0 {
            self.scan = Scan {
                next_shard: self.scan.next_shard,
                ..Scan::default()
            };
        }
    }

    fn needs_reconciling(&self, entry: &FlowEntry, now: MonoTime) -> bool {
        if self.scan.affects_owner(entry) {
            return true;
        }

        if self.scan.drops_stale_claims && entry.claims.iter().any(|stored| self.is_stale(stored)) {
            return true;
        }

        let own = entry.own.as_deref();
        self.scan.rewrites_own_claims && own.is_some_and(|own| self.should_share(own, now))
    }

    /// Whether this is another node's claim that the last full read did not include.
    fn is_stale(&self, stored: &NodeClaim) -> bool {
        stored.node != self.live.local_node && stored.last_seen_read != self.read_number
    }

    /// Whether this node's claim has been shared before, or is old enough to be shared.
    fn should_share(&self, own: &LocalClaim, now: MonoTime) -> bool {
        let is_local = matches!(own.sharing, ShareState::Local { .. });
        !is_local || now >= own.claimed_at.get() + self.rules.min_age
    }

    fn reconcile(&mut self, key: &FlowKey, now: MonoTime, changes: &mut Changes<FlowView>) {
        if self.scan.drops_stale_claims {
            self.drop_stale(key, now, changes);
        }
        self.drop_expired(key, now, changes);

        let own = self.local_claim(key);
        if self.scan.rewrites_own_claims && own.is_some_and(|own| self.should_share(&own, now)) {
            self.queue_write(*key, now);
        }

        self.resolve_owner(key, now, changes);
    }

    /// Drops other nodes' claims on a flow that the last full read did not include.
    fn drop_stale(&mut self, key: &FlowKey, now: MonoTime, changes: &mut Changes<FlowView>) {
        let Some(entry) = self.entries.get(key) else {
            return;
        };

        let stale = entry.claims.iter().filter(|stored| self.is_stale(stored));
        let mut nodes: Vec<_> = stale.map(|stored| stored.node.clone()).collect();
        nodes.sort_unstable();

        for node in &nodes {
            self.drop_claim(key, node, now, changes);
        }
    }

    /// Checks the timers of one page of the flows that are due for it.
    pub(super) fn run_due_reviews(&mut self, now: MonoTime, changes: &mut Changes<FlowView>) {
        for _ in 0..FLOWS_PER_PAGE {
            let Some((review_at, key)) = self.work.pop(FlowTask::Review, now) else {
                return;
            };

            // A queue entry with another time than the flow's next review is stale.
            if let Some(entry) = self.entries.get_mut(&key)
                && entry.review_at == Some(review_at.into())
            {
                entry.review_at = None;
                self.run_timers(&key, now, changes);
            }
        }
    }
}
