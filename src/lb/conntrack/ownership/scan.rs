//! Work on many flows, as after a death. It is done one page per call, so that readers get the lock
//! in between.

use std::collections::BTreeSet;

use super::Flows;
use super::entry::{FlowEntry, LocalClaim, NodeClaim, Sharing};
use crate::lb::conntrack::{FlowKey, FlowView, shards::SHARDS, work::FlowTask, work::PAGE};
use crate::{NodeId, lb::live_nodes::Moment, lb::table::Changes};

/// A pass over all flows, shard by shard.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The next shard. Wraps around, so that a scan can be extended halfway through.
    pub(super) place: usize,
    /// The number of shards that remain.
    pub(super) left: usize,
    pub(super) since: Moment,
    /// Nodes whose liveness changed; their flows are resolved again.
    pub(super) changed: BTreeSet<NodeId>,
    /// Drop other nodes' claims that the last full read did not include.
    pub(super) sweeps: bool,
    /// Write this node's claims again.
    pub(super) rewrites: bool,
}

impl Scan {
    /// Whether the changes of liveness may give a flow another owner.
    fn affects_owner(&self, entry: &FlowEntry) -> bool {
        if self.changed.is_empty() {
            return false;
        }

        let mut claimants = entry.claims.iter().map(|stored| &stored.node);
        entry.orphaned.is_some() || claimants.any(|node| self.changed.contains(node))
    }
}

impl Flows {
    /// Starts or extends a scan; the caller sets its purpose.
    pub(super) fn begin_scan(&mut self, now: Moment) {
        if self.scan.left == 0 {
            self.scan.since = now;
        }
        self.scan.left = SHARDS;
    }

    pub(super) fn process_page(&mut self, now: Moment, changes: &mut Changes<FlowView>) {
        let mut visited = 0;
        while self.scan.left > 0 && visited < PAGE {
            let shard = self.entries.shard(self.scan.place);
            visited += shard.len();

            let mut keys: Vec<_> = shard
                .filter(|(_, entry)| self.is_concerned(entry, now))
                .map(|(key, _)| key.unpacked())
                .collect();
            keys.sort_unstable(); // the same order in every run
            for key in &keys {
                self.revise(key, now, changes);
            }

            self.scan.place = (self.scan.place + 1) % SHARDS;
            self.scan.left -= 1;
        }

        if self.scan.left == 0 {
            self.scan = Scan {
                place: self.scan.place,
                ..Scan::default()
            };
        }
    }

    fn is_concerned(&self, entry: &FlowEntry, now: Moment) -> bool {
        if self.scan.affects_owner(entry) {
            return true;
        }

        if self.scan.sweeps && entry.claims.iter().any(|stored| self.is_stale(stored)) {
            return true;
        }

        let own = entry.own.as_deref();
        self.scan.rewrites && own.is_some_and(|own| self.should_share(own, now))
    }

    fn is_stale(&self, stored: &NodeClaim) -> bool {
        stored.node != self.live.me && stored.reading != self.reading
    }

    fn should_share(&self, own: &LocalClaim, now: Moment) -> bool {
        let is_local = matches!(own.sharing, Sharing::Local { .. });
        !is_local || now >= own.since.get() + self.rules.min_age
    }

    fn revise(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        if self.scan.sweeps {
            self.drop_stale(key, now, changes);
        }
        self.drop_expired(key, now, changes);

        let own = self.own_of(key);
        if self.scan.rewrites && own.is_some_and(|own| self.should_share(&own, now)) {
            self.queue_write(*key, now);
        }

        self.resolve(key, now, changes);
    }

    /// Drops other nodes' claims on a flow that the last full read did not include.
    fn drop_stale(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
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

    pub(super) fn review_due(&mut self, now: Moment, changes: &mut Changes<FlowView>) {
        for _ in 0..PAGE {
            let Some((review_at, key)) = self.work.pop(FlowTask::Review, now) else {
                return;
            };

            if let Some(entry) = self.entries.get_mut(&key)
                && entry.due == Some(review_at.into())
            {
                entry.due = None;
                self.run_timers(&key, now, changes);
            }
        }
    }
}
