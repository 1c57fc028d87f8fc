//! A node's record: the condition of its balancers, its floors, and its exceptions to the shared
//! list. Healthy backends take no space in it.
//!
//! This data is a record, and not the answer to a query. So a command tests an order without a
//! query, a status summary has the data without waiting, and the data outlives an agent whose
//! balancer keeps serving.
//!
//! The *steering* decides, from all tables and the floors, which backends take requests at this
//! node. Its *exceptions* are the backends that do not work, are backups, or are in a pool for
//! which the list does not have them. A *step* applies one input to the fleet's state under its
//! lock. An *onlooker* is a node with the tag `ONLOOKER`, which serves no traffic. The *gate* is
//! the set of backends that take no requests. A backend's *row* holds the tables' views of it, and
//! this node's decision on it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use phalanx_node::{Cluster, internals::ClusterInternals, util::clock};
use phalanx_proto::{
    NodeInfo,
    internals::ValueInternals,
    types::{
        built_in::BuiltIn,
        state::{SyncableState, Value, WriteOptions},
    },
};
use serde::{Deserialize, Serialize};

use super::{BackendState, Fleet};
use crate::lb::drain::APPLICATION_NAME;
use crate::lb::drain::balancer_report::{
    BalancerCondition, BalancerStatus, BalancerView, PoolRoutes, Unused, UnusedCause,
};
use crate::lb::steering::{BackendCounts, StateInPool, Steering};
use crate::lb::{HoldCause, MinReady, backends::POOLS_MAX, live_nodes::is_not_onlooker};

/// The bounds of the time after which an unchanged record is written again.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(5);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_hours(1);
/// The number of refresh intervals by which a record outlives the time for which a dead node is
/// remembered.
const TTL_EXTRA_INTERVALS: u32 = 2;
const RECORD_KEY: &str = "all";
/// The maximum number of exceptions in a record. With more, a command queries the node. Each change
/// sends the entire record to all nodes.
const EXCEPTIONS_MAX: usize = 1_000;
/// The maximum number of unused backends that a record names. The failing ones come first.
const UNUSED_MAX: usize = 100;

/// A node's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BalancerRecord {
    pub(crate) balancers: BTreeMap<String, BalancerStatus>,
    /// The pools from which the balancers can take backends; `None` if that is not known.
    pub(super) pools: Option<BTreeSet<String>>,
    /// The pools in which no backend takes requests.
    pub(crate) empty: Vec<String>,
    /// The node's epoch. A later process may have no control socket, and leave the record as it is.
    pub(super) epoch: u64,
    /// The node has balancers, or is an application that may send requests.
    pub(crate) has_balancer: bool,
    /// A balancer has servers that are not on the shared list.
    pub(super) has_own_servers: bool,
    floor: MinReady,
    pool_floors: BTreeMap<String, MinReady>,
    /// The listed pools that no balancer of the node has.
    #[serde(rename = "lacks")]
    pub(super) missing_pools: BTreeSet<String>,
    /// The differences from the shared list; `None` if there are too many.
    pub(super) exceptions: Option<Exceptions>,
    /// The backends that get no requests from a balancer.
    pub(super) unused: BTreeMap<String, Unused>,
    /// More backends fail than `unused` has space for.
    pub(crate) omits_failing: bool,
    /// Some of the failing backends that the floor keeps in use.
    #[serde(rename = "kept")]
    pub(crate) kept_by_floor: BTreeSet<String>,
    /// The routes of the pools that prefer their zone, by balancer.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) routes: BTreeMap<String, PoolRoutes>,
    /// The reason why the node's records do not reach its disk.
    #[serde(rename = "save_fault")]
    pub(crate) save_error: Option<String>,
}

/// The differences between a node's pools and those of the shared list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Exceptions {
    /// The listed backends that do not work, by pool.
    pub(super) idle: BTreeMap<String, BTreeSet<String>>,
    /// The servers that a balancer's configuration adds to each listed pool.
    pub(super) unlisted: BTreeMap<String, BackendCounts>,
    /// The listed backends that are backups, or that a balancer also has in another pool. An order
    /// on one needs a query.
    #[serde(rename = "special")]
    pub(super) needs_query: BTreeSet<String>,
}

impl Exceptions {
    /// Collects the steering's exceptions; `None` if there are too many.
    fn from_steering(steering: &Steering) -> Option<Self> {
        let has_too_many = steering.exceptions().nth(EXCEPTIONS_MAX).is_some();
        if has_too_many {
            return None;
        }

        let mut exceptions = Self::default();
        for (name, pool_entries) in steering.exceptions() {
            for pool_entry in pool_entries {
                if !pool_entry.is_listed || pool_entry.state == StateInPool::Backup {
                    exceptions.needs_query.insert(name.to_string());
                }
                if pool_entry.is_listed && pool_entry.state != StateInPool::Working {
                    let idle_backends = exceptions.idle.entry(pool_entry.pool.clone()).or_default();
                    idle_backends.insert(name.to_string());
                }
            }
        }

        for (name, pool) in &steering.pools {
            let has_listed = pool.unlisted != pool.total;
            let has_unlisted = pool.unlisted != BackendCounts::default();
            if has_listed && has_unlisted {
                exceptions.unlisted.insert(name.clone(), pool.unlisted);
            }
        }

        Some(exceptions)
    }
}

impl BalancerRecord {
    pub(super) fn pool_floor(&self, pool: &str) -> MinReady {
        self.pool_floors.get(pool).copied().unwrap_or(self.floor)
    }

    /// The backends that fail at a balancer of the node, each with the reason.
    pub(crate) fn failing_backends(&self) -> impl Iterator<Item = (&String, &str)> {
        self.unused
            .iter()
            .filter(|(_, unused)| unused.cause == UnusedCause::Failing)
            .map(|(name, unused)| (name, unused.why.as_str()))
    }

    /// Whether the floor may keep more failing backends in use than `kept_by_floor` can list.
    pub(super) fn may_omit_retained(&self) -> bool {
        let may_be_truncated = self.exceptions.is_none() || self.kept_by_floor.len() >= UNUSED_MAX;
        self.has_balancer && may_be_truncated
    }

    /// Whether the record contains all that the node knows of a listed backend.
    pub(super) fn fully_describes(&self, name: &str) -> bool {
        if !self.has_balancer {
            return true;
        }

        let exceptions = self.exceptions.as_ref();
        exceptions.is_some_and(|exceptions| !exceptions.needs_query.contains(name))
    }
}

impl Fleet {
    /// Waits until the fleet has taken a step since the last call.
    pub(crate) async fn wait_for_step(&self) {
        let step_finished = self
            .0
            .host
            .with_state(|fleet| Arc::clone(&fleet.step_finished));
        step_finished.notified().await;
    }

    /// Writes this node's record, unless it is up to date. An onlooker with nothing to report
    /// removes its record instead. A failed write is repeated with the next call.
    pub(crate) fn share_record(&self, cluster: &Cluster) {
        let state_type = BuiltIn::Balancers.state_type();
        let mut record = self.compute_record(cluster);
        let stored = cluster.get(&state_type, RECORD_KEY);

        let has_data_to_report = !record.balancers.is_empty() || record.save_error.is_some();
        let needs_record = is_not_onlooker(&cluster.local_node().tags) || has_data_to_report;
        if !needs_record {
            if stored.is_some() {
                let _ = cluster.remove(&state_type, RECORD_KEY);
            }
            return;
        }

        // A record that is too large for a value omits its longest fields.
        if Value::encode(&record).is_err() {
            record.exceptions = None;
            record.missing_pools.clear();
            record.routes.clear();
        }

        // The record lasts for as long as a dead node is remembered, and expires soon after.
        let dead_node_ttl = cluster.driver().dead_node_reclaim();
        let refresh_interval = dead_node_ttl.clamp(REFRESH_INTERVAL_MIN, REFRESH_INTERVAL_MAX);
        let is_up_to_date = match stored {
            Some(stored) if is_younger_than(&stored, refresh_interval) => {
                let decoded = stored.value.decode_compact::<BalancerRecord>();
                decoded.is_ok_and(|decoded| decoded == record)
            }
            _ => false,
        };

        if !is_up_to_date {
            let extra_ttl = TTL_EXTRA_INTERVALS * refresh_interval;
            let options = WriteOptions::new().with_ttl(dead_node_ttl.saturating_add(extra_ttl));
            let _ = cluster.write(&state_type, RECORD_KEY, &record, options);
        }
    }

    pub(super) fn compute_record(&self, cluster: &Cluster) -> BalancerRecord {
        let NodeInfo { epoch, tags, .. } = cluster.local_node();
        let mut record = BalancerRecord {
            epoch,
            save_error: cluster.driver().save_error(),
            ..BalancerRecord::default()
        };
        record.has_balancer = !self.has_no_balancer() && is_not_onlooker(&tags);
        if !record.has_balancer {
            return record;
        }

        let floors = &self.0.local_rules.floors;
        record.floor = floors.orders;
        record.pool_floors.clone_from(&floors.pools);
        record.missing_pools = self.missing_pools();
        self.add_balancers(&mut record);
        record.routes = self.routes();

        self.0.with_steering(|steering| {
            record.exceptions = Exceptions::from_steering(steering);

            let mut pools = steering.pools.values();
            record.has_own_servers = pools.any(|pool| pool.unlisted != BackendCounts::default());
        });

        let mut unused = Vec::from_iter(self.unused_at_balancers());
        // Failing backends sort first, so the first omitted one shows whether any of them is
        // omitted.
        unused.sort_by_key(|(_, unused)| unused.cause);
        let first_omitted = unused.get(UNUSED_MAX);
        record.omits_failing =
            first_omitted.is_some_and(|(_, unused)| unused.cause == UnusedCause::Failing);
        record.unused = unused.into_iter().take(UNUSED_MAX).collect();
        record.kept_by_floor = self.retained_by_floor(&record);

        record
    }

    /// Fills in the record's `balancers`, `pools` and `empty`.
    fn add_balancers(&self, record: &mut BalancerRecord) {
        let mut pools = Some(BTreeSet::new());
        for (name, report) in self.0.balancer_reports() {
            let status = report
                .fault
                .clone()
                .or_else(|| self.frozen_or_observing_status())
                .unwrap_or_else(|| report.status());
            record.balancers.insert(name, status);

            // The node's pools are unknown if those of any balancer are.
            pools = match (&pools, &report.pools) {
                (Some(pools), Some(balancer_pools)) => Some(pools | balancer_pools),
                _ => None,
            };
        }

        if record.balancers.is_empty() {
            return;
        }

        record.pools = pools.filter(|pools| pools.len() <= POOLS_MAX);
        record.empty = self
            .empty_pools()
            .into_iter()
            .filter(|pool| !record.missing_pools.contains(pool))
            .take(POOLS_MAX)
            .collect();
    }

    fn routes(&self) -> BTreeMap<String, PoolRoutes> {
        let mut application = BalancerView::default();
        for backend_set in self.0.requests.backend_sets.all() {
            backend_set.report_zones(&mut application);
        }

        let mut routes = BTreeMap::from([(APPLICATION_NAME.into(), application.known_routes())]);
        for (name, report) in self.0.balancer_reports() {
            routes.insert(name, report.known_routes());
        }

        routes.retain(|_, pools| !pools.is_empty());
        routes
    }

    /// The backends that a balancer of this node uses in none of its pools, although no order
    /// excludes them.
    pub(super) fn unused_at_balancers(&self) -> BTreeMap<String, Unused> {
        let application_load = &self.0.requests.application_load;
        let mut entries = Vec::new();

        for report in self.0.balancer_reports().values() {
            for (name, reasons) in report.unused.clone() {
                if let Some(unused) = reasons.into_iter().min_by_key(|unused| unused.cause) {
                    entries.push((name, unused));
                }
            }
        }

        if application_load.is_counting() {
            let mut failing_backends = self.0.requests.gate.excluded_as(BackendState::Down);
            failing_backends.extend(self.0.requests.gate.excluded_as(BackendState::Broken));
            for name in failing_backends {
                let is_used_by_application = application_load.open_count(&name).is_some();
                if !is_used_by_application {
                    continue;
                }

                if let Some(unused) = self.application_unused_reason(&name) {
                    entries.push((name.to_string(), unused));
                }
            }
        }

        entries.retain(|(_, unused)| {
            let is_transient = matches!(unused.cause, UnusedCause::Pending | UnusedCause::New);
            !unused.is_used_elsewhere && !is_transient
        });
        entries.into_iter().collect()
    }

    /// The failing backends that the floor keeps in use, up to the record's limit.
    fn retained_by_floor(&self, record: &BalancerRecord) -> BTreeSet<String> {
        let Some(exceptions) = &record.exceptions else {
            return BTreeSet::new();
        };

        let idle_backends = exceptions
            .idle
            .iter()
            .filter(|(pool, _)| !record.missing_pools.contains(*pool))
            .flat_map(|(_, names)| names);

        // One balancer may use a backend that another's own checks have taken out.
        let is_kept = |name: &&String| {
            if record.unused.contains_key(*name) {
                self.is_kept_in_use(name)
            } else {
                self.is_retained_by_floor(name)
            }
        };

        idle_backends
            .filter(is_kept)
            .take(UNUSED_MAX)
            .cloned()
            .collect()
    }

    /// Whether the floor keeps a backend in use although it fails. A standby is not in use.
    fn is_retained_by_floor(&self, name: &str) -> bool {
        let row = self.0.with_state(|state| state.row(name));
        let decision = &row.decision;

        let hold = decision.hold.as_ref();
        let is_held = hold.is_some_and(|hold| hold.cause == HoldCause::Health);
        let pool_count = decision
            .entry
            .as_ref()
            .map_or(0, |entry| entry.pools().count());
        let stands_by = pool_count > 0 && decision.standby_in.len() == pool_count;
        is_held && !stands_by
    }

    /// Whether the floor keeps a failing backend in use at one of this node's own balancers.
    pub(crate) fn is_kept_in_use(&self, name: &str) -> bool {
        if self.has_no_balancer() || !self.is_retained_by_floor(name) {
            return false;
        }

        let reports = self.0.balancer_reports();
        let uses_backend = |report: &Arc<BalancerView>| {
            let is_running = report.status().condition != BalancerCondition::Stopped;
            is_running && report.carried.contains_key(name) && !report.unused.contains_key(name)
        };
        reports.is_empty() || reports.values().any(uses_backend)
    }
}

fn is_younger_than(record: &SyncableState, max_age: Duration) -> bool {
    let age = clock::wall_now().duration_since(record.timestamp);
    age.is_ok_and(|age| age < max_age)
}
