//! Decides when to ask Envoy for its endpoints.
//!
//! Envoy takes 22 µs to describe one, on the thread that also loads its files. So an idle agent
//! reads only a few gauges, and asks for the endpoints when those move, when it has written a file,
//! or when a drain waits for Envoy's counters.

use std::{io, time::Duration};

use super::{
    Envoy,
    admin::{self, ClusterGauges},
};
use crate::agent::{
    balancers::{bridge::polling_pause, inbox::times},
    clock,
};

/// The pause between two reads of the gauges: a base, and an increment per cluster. They cost Envoy
/// 0.3 % of a core.
const GAUGES: Duration = Duration::from_millis(500);
const GAUGES_EACH: Duration = Duration::from_millis(5);
/// The pause between two reads of the endpoints: a base, and increments per endpoint and per
/// cluster. Those cost 0.3 % too.
const ALL: Duration = Duration::from_secs(3);
const ALL_EACH_ENDPOINT: Duration = Duration::from_millis(8);
const ALL_EACH_CLUSTER: Duration = Duration::from_millis(100);
/// The pause after which news of the gauges is followed up, per endpoint. Flapping checks then cost
/// Envoy 10 % at most.
const NEWS_EACH: Duration = Duration::from_micros(220);

impl Envoy {
    /// Reads the gauges, and the endpoints if they are due. Returns whether they were.
    pub(super) async fn read(&mut self, has_query: bool) -> io::Result<bool> {
        let admin = &self.settings.admin;
        let gauges = ClusterGauges::read(admin).await?;
        let is_same_process = gauges.continues(&self.gauges);
        self.gauges = gauges;
        if has_query {
            self.members_read.clear();
        }
        if self.read_at.is_none() || !is_same_process {
            self.processes.search(&self.settings.endpoints);
            self.changed_at = clock::now();
        } else if self
            .read_at
            .is_some_and(|at| at.elapsed() < self.read_pause())
        {
            return Ok(false);
        }
        let mut loaded_pools = admin::pools(admin).await?;
        self.size = loaded_pools.values().map(|pool| pool.endpoints.len()).sum();
        self.read_at = Some(clock::now());
        self.members_read.clone_from(&self.gauges.members);
        self.is_stale = true;
        for file in self.pools.values_mut() {
            file.pool
                .set_loaded(loaded_pools.remove(&file.name).unwrap_or_default());
        }
        Ok(true)
    }

    /// The time after which the endpoints are read again.
    fn read_pause(&self) -> Duration {
        let mut pause =
            ALL + times(ALL_EACH_ENDPOINT, self.size) + times(ALL_EACH_CLUSTER, self.pools.len());
        let is_awaited = self.bridge.awaited_after().is_some()
            && self.pools.values().any(|it| it.pool.is_counted());
        if is_awaited || self.members_read != self.gauges.members {
            pause = times(NEWS_EACH, self.size);
        }
        // The pause grows with the wait, because a last request may take days.
        if self.pools.values().any(|file| !file.pool.is_settled()) {
            pause = pause.min(self.changed_at.elapsed() / 8);
        }
        pause
    }

    /// The pause until the next poll.
    pub(super) fn pause(&self) -> Duration {
        if self.read_at.is_none() || !self.is_steered {
            return polling_pause(self.size).max(GAUGES / 4);
        }
        let idle = GAUGES + times(GAUGES_EACH, self.pools.len());
        self.bridge
            .awaited_after()
            .unwrap_or(idle)
            .min(self.read_pause())
            .max(polling_pause(0))
    }
}
