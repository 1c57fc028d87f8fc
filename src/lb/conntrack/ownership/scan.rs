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
    /// How many shards are left.
    pub(super) left: usize,
    pub(super) since: Moment,
    /// Nodes whose liveness changed; their flows are resolved again.
    pub(super) changed: BTreeSet<NodeId>,
    /// Drop other nodes' claims that the last full read did not include.
    pub(super) sweeps: bool,
    /// Write this node's claims again.
    pub(super) rewrites: bool,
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
            let concerned = shard.filter(|(_, entry)| self.is_concerned(entry, now));
            let mut keys: Vec<_> = concerned.map(|(key, _)| key.unpacked()).collect();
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
        let Scan {
            changed,
            sweeps,
            rewrites,
            ..
        } = &self.scan;
        let has_changed = |known: &NodeClaim| changed.contains(&known.node);
        (!changed.is_empty() && (entry.orphaned.is_some() || entry.claims.iter().any(has_changed)))
            || (*sweeps && entry.claims.iter().any(|known| self.is_stale(known)))
            || (*rewrites
                && entry
                    .own
                    .as_ref()
                    .is_some_and(|own| self.should_share(own, now)))
    }

    fn is_stale(&self, stored: &NodeClaim) -> bool {
        stored.node != self.live.me && stored.reading != self.reading
    }

    fn should_share(&self, own: &LocalClaim, now: Moment) -> bool {
        !matches!(own.sharing, Sharing::Local { .. }) || now >= own.since.get() + self.rules.min_age
    }

    fn revise(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        if self.scan.sweeps
            && let Some(entry) = self.entries.get(key)
        {
            let stale = entry.claims.iter().filter(|known| self.is_stale(known));
            let mut stale: Vec<_> = stale.map(|known| known.node.clone()).collect();
            stale.sort_unstable();
            for node in &stale {
                self.drop_claim(key, node, now, changes);
            }
        }
        self.drop_expired(key, now, changes);
        let own = self.own_of(key);
        if self.scan.rewrites && own.is_some_and(|own| self.should_share(&own, now)) {
            self.queue_write(*key, now);
        }
        self.resolve(key, now, changes);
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
