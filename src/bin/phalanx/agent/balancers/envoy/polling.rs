//! Decides what to ask Envoy, and when.
//!
//! Envoy takes 22 µs to describe an endpoint, on the thread that also loads its files. So an idle agent reads only a few
//! gauges, and asks for the endpoints of a pool when those move, when it has written the file, or when a drain waits.

use std::{collections::BTreeSet, io, time::Duration};

use super::{
    Envoy,
    admin::{self, ClusterGauges},
    pool::PoolFile,
};
use crate::agent::{
    balancers::{bridge::polling_pause, inbox::times},
    clock,
};

/// The pause between two reads of the gauges: a base, and an increment per cluster. They cost Envoy 0.3 % of a core.
const GAUGES: Duration = Duration::from_millis(500);
const GAUGES_EACH: Duration = Duration::from_millis(5);
/// The pause between two reads of everything: a base, and increments per endpoint and per cluster. They cost as much.
const ALL: Duration = Duration::from_secs(3);
const ALL_EACH_ENDPOINT: Duration = Duration::from_millis(8);
const ALL_EACH_CLUSTER: Duration = Duration::from_millis(100);
/// The panic thresholds that a drain relies on are at most this old.
const THRESHOLDS: Duration = Duration::from_secs(10);

impl Envoy {
    /// Reads the pools that are due, and those of the `awaited` backends. Returns whether it has read all.
    pub(super) async fn read(&mut self, awaited: &BTreeSet<String>, is_asked: bool) -> io::Result<bool> {
        let admin = &self.settings.admin;
        let before = std::mem::replace(&mut self.gauges, ClusterGauges::read(admin).await?);
        let is_due = |pool: &PoolFile| {
            pool.backoff().is_some_and(|pause| pool.read_at.elapsed() >= pause)
                || awaited.iter().any(|name| pool.may_have(name))
                || pool.loaded.clusters.iter().any(|cluster| self.gauges.of(cluster) != before.of(cluster))
        };
        let due: Vec<_> = self.pools.values().map(is_due).collect();
        let idle =
            ALL + times(ALL_EACH_ENDPOINT, self.size) + times(ALL_EACH_CLUSTER, self.gauges.clusters());
        let reads_all = self.read_at.is_none_or(|at| at.elapsed() >= if is_asked { polling_pause(self.size) } else { idle })
            || !self.gauges.continues(&before)
            // Without the gauges, a new cluster of the pool would go unnoticed.
            || (self.gauges.clusters() == 0 && due.contains(&true));
        let pools = self.pools.values_mut().zip(due).filter(|(_, is_due)| reads_all || *is_due);
        let pools: Vec<_> = pools.map(|(pool, _)| pool).collect();
        let mut loaded = if reads_all {
            self.checked = admin::checked_clusters(admin).await?;
            let loaded = admin::pools(admin, &self.checked).await?;
            (self.size, self.read_at) =
                (loaded.values().map(|pool| pool.endpoints.len()).sum(), Some(clock::now()));
            loaded
        } else {
            admin::pools_of(admin, pools.iter().flat_map(|pool| &pool.loaded.clusters), &self.checked).await?
        };
        for pool in pools {
            pool.set_loaded(loaded.remove(&pool.name).unwrap_or_default());
        }
        if reads_all || !awaited.is_empty() {
            self.read_thresholds().await;
        }
        Ok(reads_all)
    }

    async fn read_thresholds(&mut self) {
        let is_due = self.calm.as_ref().is_none_or(|(_, at)| at.elapsed() >= THRESHOLDS);
        if is_due && self.pools.values().flat_map(|pool| &pool.listed).any(|target| target.is_ordered()) {
            let calm = admin::clusters_without_panic(&self.settings.admin).await;
            self.calm = Some((calm.unwrap_or_default(), clock::now()));
        }
        if let Some((calm, _)) = &self.calm {
            self.pools.values_mut().for_each(|pool| pool.set_calm(calm));
        }
    }

    /// The pause until the next poll.
    pub(super) fn pause(&self) -> Duration {
        if self.read_at.is_none() {
            return polling_pause(self.size);
        }
        if !self.is_steered {
            return polling_pause(0) * 4;
        }
        let awaited = self.bridge.awaited_drains();
        let (mut pause, mut size) = (GAUGES + times(GAUGES_EACH, self.gauges.clusters()), 0);
        for pool in self.pools.values() {
            let is_awaited = awaited.iter().any(|name| pool.may_have(name));
            if let Some(own) = is_awaited.then_some(Duration::ZERO).or_else(|| pool.backoff()) {
                (pause, size) = (pause.min(own), size + pool.addresses.len());
            }
        }
        pause.max(polling_pause(size))
    }
}
