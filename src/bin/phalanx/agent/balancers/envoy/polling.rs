//! Decides when to query Envoy for its endpoints.
//!
//! Envoy takes 22 µs to describe one endpoint, on the thread that also loads its files. So an idle
//! agent reads only a few gauges. It queries the endpoints when the gauges change, when it has
//! written a file, or when a drain waits for Envoy's counters.
//!
//! A pool is *stable* once Envoy has loaded its file, and none of its endpoints is draining. The
//! *membership* gauges count each cluster's endpoints.

use std::{collections::BTreeSet, io, time::Duration};

use tokio::time::Instant;

use super::{
    Envoy,
    admin::{self, ClusterGauges},
};
use crate::agent::{
    balancers::{bridge::poll_interval, inbox::multiply},
    clock,
};

/// The interval between two reads of the gauges: a base, and an increment per cluster. These reads
/// cost Envoy 0.3 % of a core.
const GAUGES_INTERVAL_BASE: Duration = Duration::from_millis(500);
const GAUGES_INTERVAL_PER_CLUSTER: Duration = Duration::from_millis(5);

/// The interval between two reads of the endpoints: a base, and increments per endpoint and per
/// cluster. These reads cost 0.3 % too.
const READ_INTERVAL_BASE: Duration = Duration::from_secs(3);
const READ_INTERVAL_PER_ENDPOINT: Duration = Duration::from_millis(8);
const READ_INTERVAL_PER_CLUSTER: Duration = Duration::from_millis(100);

/// The interval between two reads of the endpoints when the gauges have changed, per endpoint.
/// Flapping checks then cost Envoy 10 % at most.
const FAST_READ_INTERVAL_PER_ENDPOINT: Duration = Duration::from_micros(220);

/// While a pool is not stable, the interval between two reads of the endpoints is at most the time
/// since the last change, divided by this number.
const UNSTABLE_WAIT_DIVISOR: u32 = 8;

/// Until the endpoints and the fleet's state are known, the interval between two reads of the
/// gauges is divided by this factor.
const STARTUP_POLL_SPEEDUP: u32 = 4;

/// The longest time for which a cluster's configuration is trusted. The gauges announce a change
/// sooner, unless Envoy's `stats_matcher` hides them.
const CONFIG_AGE_MAX: Duration = Duration::from_secs(30);

/// The clusters that have active health checks, by their configuration.
#[derive(Default)]
pub(super) struct CheckedClusters {
    names: BTreeSet<String>,
    read_at: Option<Instant>,
    /// The gauges of the clusters' updates, as of the last read.
    updates_at_read: String,
}

impl CheckedClusters {
    /// Reads the configuration, if it may have changed.
    async fn refresh(&mut self, admin: &str, gauges: &ClusterGauges) -> io::Result<()> {
        let is_recent = self.read_at.is_some_and(|at| at.elapsed() < CONFIG_AGE_MAX);
        if is_recent && self.updates_at_read == gauges.cluster_updates {
            return Ok(());
        }

        self.names = admin::read_checked_clusters(admin).await?;
        self.read_at = Some(clock::now());
        self.updates_at_read.clone_from(&gauges.cluster_updates);
        Ok(())
    }
}

impl Envoy {
    /// Reads the gauges, and the endpoints if their interval has passed. Returns whether it has
    /// read the endpoints. `has_query` is set if a query for the backends' open requests is
    /// waiting.
    pub(super) async fn read_admin_port(&mut self, has_query: bool) -> io::Result<bool> {
        let admin = &self.settings.admin;
        let gauges = ClusterGauges::read(admin).await?;
        let is_same_process = gauges.is_same_process_as(&self.gauges);
        self.gauges = gauges;

        // A query needs fresh counts. The gauges now appear changed, which shortens the interval.
        if has_query {
            self.membership_at_read.clear();
        }

        let is_first_read = self.read_at.is_none() || !is_same_process;
        if is_first_read {
            self.processes.refresh(&self.settings.endpoints);
            self.changed_at = clock::now();
            self.checked_clusters = CheckedClusters::default();
        } else if !self.is_read_due() {
            return Ok(false);
        }

        self.checked_clusters.refresh(admin, &self.gauges).await?;
        let mut loaded_pools = admin::read_pools(admin, &self.checked_clusters.names).await?;
        self.endpoint_count = loaded_pools.values().map(|pool| pool.endpoints.len()).sum();
        self.read_at = Some(clock::now());
        self.membership_at_read.clone_from(&self.gauges.membership);
        // A file depends on Envoy's state too: a draining endpoint leaves it after its last
        // request.
        self.needs_render = true;

        for file in self.pools.values_mut() {
            let loaded = loaded_pools.remove(&file.name).unwrap_or_default();
            file.pool.set_loaded(loaded);
        }

        Ok(true)
    }

    fn is_read_due(&self) -> bool {
        self.read_at
            .is_none_or(|read_at| read_at.elapsed() >= self.read_interval())
    }

    /// The time after which the endpoints are read again.
    fn read_interval(&self) -> Duration {
        let is_drain_waiting = self.bridge.drain_poll_delay().is_some();
        let drain_needs_counters = is_drain_waiting && self.has_draining_endpoint();
        let have_gauges_changed = self.membership_at_read != self.gauges.membership;

        let interval = if drain_needs_counters || have_gauges_changed {
            multiply(FAST_READ_INTERVAL_PER_ENDPOINT, self.endpoint_count)
        } else {
            let for_endpoints = multiply(READ_INTERVAL_PER_ENDPOINT, self.endpoint_count);
            let for_clusters = multiply(READ_INTERVAL_PER_CLUSTER, self.pools.len());
            READ_INTERVAL_BASE + for_endpoints + for_clusters
        };

        if self.pools.values().all(|file| file.pool.is_stable()) {
            return interval;
        }

        // The interval grows with the wait, because a last request may take days.
        interval.min(self.changed_at.elapsed() / UNSTABLE_WAIT_DIVISOR)
    }

    fn has_draining_endpoint(&self) -> bool {
        self.pools
            .values()
            .any(|file| file.pool.has_draining_endpoint())
    }

    /// The delay until the next poll.
    pub(super) fn poll_delay(&self) -> Duration {
        if self.read_at.is_none() || !self.has_fleet_state {
            let startup_interval = GAUGES_INTERVAL_BASE / STARTUP_POLL_SPEEDUP;
            return poll_interval(self.endpoint_count).max(startup_interval);
        }

        let idle_interval =
            GAUGES_INTERVAL_BASE + multiply(GAUGES_INTERVAL_PER_CLUSTER, self.pools.len());
        let delay = self.bridge.drain_poll_delay().unwrap_or(idle_interval);

        // `poll_interval` grows with the number of backends, so this is its minimum.
        let no_backends = 0;
        let delay_min = poll_interval(no_backends);
        delay.min(self.read_interval()).max(delay_min)
    }
}
