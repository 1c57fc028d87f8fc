//! Drives an Envoy through endpoint (EDS) files, and reads back its endpoints, checks and
//! connections.
//!
//! `pool` decides the contents of a file, `endpoints_file` writes it, `polling` queries Envoy, and
//! `evidence` reports which backends Envoy may still use.
//!
//! A verdict is the fleet's decision that a backend is unhealthy. To lift the verdicts is to write
//! the files as they would be without any. An order, such as a drain, excludes a backend regardless
//! of its health.
//!
//! A backend is *listed* if it is in the fleet's shared list of backends. The `Bridge` is the
//! driver's link to the fleet: it supplies the desired state, and takes the reports.

mod admin;
mod diagnose;
mod eds;
mod endpoints_file;
mod evidence;
mod polling;
mod pool;
mod processes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
};

use phalanx::lb::external::BalancerCondition;
use phalanx_node::util::files;
use serde::Deserialize;
use tokio::time::Instant;

pub(super) use self::diagnose::diagnose;
use self::{
    admin::ClusterGauges,
    eds::{DrainingEndpoints, EdsPool},
    endpoints_file::PoolFile,
    polling::CheckedClusters,
    processes::EnvoyProcesses,
};
use crate::agent::{
    balancers::{bridge::Bridge, desired_backend::DesiredBackend},
    clock,
};

/// An `[[envoy]]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::agent) struct EnvoySettings {
    /// The name shown by `phalanx backends`.
    #[serde(default = "default_name")]
    pub(in crate::agent) name: String,
    /// The directory of the EDS files, one per cluster: `web.json`.
    pub(in crate::agent) endpoints: PathBuf,
    /// The pools of the shared list. A cluster reads the pool of its `service_name`, or else of its
    /// name.
    pools: Vec<String>,
    /// The address of the admin port.
    admin: String,
}

fn default_name() -> String {
    "envoy".into()
}

impl EnvoySettings {
    /// The pool of a listed backend. A backend that names no pool has one only if there is a single
    /// pool.
    fn pool_of<'a>(&'a self, backend: &'a DesiredBackend) -> Option<&'a String> {
        if !backend.is_listed {
            return None;
        }

        let only_pool = match self.pools.as_slice() {
            [pool] => Some(pool),
            _ => None,
        };
        backend.pool.as_ref().or(only_pool)
    }
}

struct Envoy {
    bridge: Bridge,
    settings: EnvoySettings,
    pools: BTreeMap<String, PoolFile>,
    /// Whether the pools have received the fleet's state.
    has_fleet_state: bool,
    /// Whether the list or Envoy's endpoints may have changed since the files were rendered.
    needs_render: bool,
    gauges: ClusterGauges,
    checked_clusters: CheckedClusters,
    /// When the endpoints were last read; `None` after an error.
    read_at: Option<Instant>,
    /// The number of endpoints at the last read.
    endpoint_count: usize,
    /// The gauges that count each cluster's endpoints, as of the last read. A query for the
    /// backends' open requests clears them, which makes the next read due sooner.
    membership_at_read: String,
    /// When Envoy last started, or the status of a pool's file last changed.
    changed_at: Instant,
    /// Whether Envoy has responded since the agent started or saw it stop. If so, it may have open
    /// requests.
    has_responded: bool,
    processes: EnvoyProcesses,
    /// The addresses that an order takes out of one pool and leaves in another. A socket does not
    /// show its pool.
    partly_excluded_addresses: BTreeSet<SocketAddr>,
}

/// The state that decides whether the sockets or Envoy's counter show an endpoint's open requests.
struct RequestCounting<'a> {
    has_responded: bool,
    sees_sockets: bool,
    partly_excluded_addresses: &'a BTreeSet<SocketAddr>,
}

impl RequestCounting<'_> {
    /// Whether Envoy's own counter is needed, because the sockets cannot show the requests to an
    /// address.
    fn needs_envoy_counter(&self, address: SocketAddr) -> bool {
        // An Envoy that has not responded has no requests to count.
        if !self.has_responded {
            return false;
        }

        !self.sees_sockets || self.partly_excluded_addresses.contains(&address)
    }
}

/// Drives one Envoy until the agent stops, and then lifts the verdicts from its files.
pub(super) async fn run(bridge: Bridge, settings: EnvoySettings) {
    let mut envoy = Envoy::new(bridge, settings);
    let write_result = envoy.create_missing_files();
    let write_error = write_result.err().map(describe_write_error);
    envoy.bridge.log_error(write_error);

    // Envoy is read before the first write. Otherwise a restart of the agent would briefly lift the
    // verdicts. If this read fails, the first poll reports the error.
    let has_query = false;
    let first_read = envoy.read_admin_port(has_query).await;
    envoy.has_responded = first_read.is_ok();
    for file in envoy.pools.values_mut() {
        file.pool.adopt_loaded();
    }

    loop {
        envoy.poll().await;

        let is_running = envoy.bridge.wait(envoy.poll_delay()).await;
        if !is_running {
            break;
        }
    }

    let write_result = envoy.lift_verdicts();
    let write_error = write_result.err().map(describe_write_error);
    envoy.bridge.log_error(write_error);
}

fn describe_write_error(error: impl Display) -> String {
    format!("cannot write the endpoint files: {error}")
}

impl Envoy {
    fn new(mut bridge: Bridge, settings: EnvoySettings) -> Self {
        let pool_names = settings.pools.iter().cloned().collect();
        bridge.mark_uses_only_shared_list(Some(pool_names));

        let pools = settings
            .pools
            .iter()
            .map(|name| (name.clone(), PoolFile::new(name, &settings.endpoints)))
            .collect();

        Self {
            bridge,
            pools,
            settings,
            has_fleet_state: false,
            needs_render: true,
            gauges: ClusterGauges::default(),
            checked_clusters: CheckedClusters::default(),
            read_at: None,
            membership_at_read: String::new(),
            changed_at: clock::now(),
            endpoint_count: 0,
            has_responded: false,
            processes: EnvoyProcesses::default(),
            partly_excluded_addresses: BTreeSet::new(),
        }
    }

    /// Creates the missing files, without which Envoy does not start.
    fn create_missing_files(&mut self) -> io::Result<()> {
        if self.bridge.is_observing() {
            return Ok(());
        }

        files::create_dir(&self.settings.endpoints)?;
        for (name, pool_file) in &mut self.pools {
            if !pool_file.generated.path().exists() {
                let prefers_zone = self.bridge.node.zone_pools.contains(name);
                let pool = EdsPool { name, prefers_zone };
                let contents = eds::format_file(pool, &[], &DrainingEndpoints::new());
                pool_file.generated.reconcile(contents.as_bytes())?;
            }
        }

        Ok(())
    }

    /// Updates the files and reads Envoy. Reports to the fleet if anything has changed, or a drain
    /// waits.
    async fn poll(&mut self) {
        // These queries for the backends' open requests are completed when they are dropped, after
        // the report.
        let queries = self.bridge.take_queries();

        // This is `None` while the fleet's state is unknown.
        let has_fleet_changed = self.bridge.refresh();
        let write_result = self.write_files(has_fleet_changed);

        let is_fleet_unchanged = has_fleet_changed == Some(false);
        let are_files_unchanged = matches!(write_result, Ok(false));
        let is_unchanged = is_fleet_unchanged && are_files_unchanged;
        let write_error = write_result.err().map(describe_write_error);

        let has_query = !queries.is_empty() || self.bridge.is_report_overdue();
        let read_error = match self.read_admin_port(has_query).await {
            Ok(has_read_endpoints) => {
                self.has_responded = true;

                let has_changed = !is_unchanged || has_read_endpoints;
                let needs_report = has_changed || self.bridge.drain_poll_delay().is_some();
                if needs_report {
                    self.report(write_error.as_deref());
                }
                None
            }
            Err(error) => Some(self.on_no_response(&error, write_error.as_deref())),
        };

        self.bridge.log_error(write_error.or(read_error));
    }

    /// Follows the fleet's state if it is known, and lifts the verdicts if it has long been
    /// unknown. Returns whether the status of a file has changed.
    fn write_files(&mut self, has_fleet_changed: Option<bool>) -> io::Result<bool> {
        if let Some(has_changed) = has_fleet_changed {
            return self.update_files(has_changed);
        }

        if self.bridge.is_stale() {
            self.lift_verdicts()?;
        }
        Ok(false)
    }

    /// Renders the files that are out of date, and returns whether the status of one has changed:
    /// its difference from the desired state, or whether Envoy has loaded it.
    fn update_files(&mut self, has_fleet_changed: bool) -> io::Result<bool> {
        if has_fleet_changed {
            self.assign_backends();
        }

        // This flag stays set if a write fails, so that the next poll tries again.
        let needed_render = self.needs_render;
        self.needs_render = true;

        let counting = RequestCounting {
            has_responded: self.has_responded,
            sees_sockets: matches!(self.processes, EnvoyProcesses::Visible(_)),
            partly_excluded_addresses: &self.partly_excluded_addresses,
        };
        let needs_counter = |address: &SocketAddr| counting.needs_envoy_counter(*address);

        let mut has_status_changed = false;
        for file in self.pools.values_mut() {
            let was_modified = file.generated.take_modified();
            if !was_modified && !needed_render {
                continue;
            }

            let was_loaded = file.pool.is_loaded();
            let difference = file.write(&self.bridge.node, needs_counter)?;
            if difference != file.difference || was_loaded != file.pool.is_loaded() {
                has_status_changed = true;
            }
            file.difference = difference;
        }

        self.needs_render = false;
        if has_status_changed {
            self.changed_at = clock::now();
        }

        Ok(has_status_changed)
    }

    /// Assigns each listed backend to its pool.
    fn assign_backends(&mut self) {
        let is_in_own_pool =
            |backend: &DesiredBackend| has_file(&self.settings, &self.pools, backend);
        // The predicate only selects the backends that get the orders on their pool or address. The
        // result has the other backends too, so it is filtered afterwards.
        let mut backends = self.bridge.listed_backends(is_in_own_pool);
        backends.retain(|backend| is_in_own_pool(backend));

        self.track_addresses(&backends);

        for file in self.pools.values_mut() {
            file.pool.listed.clear();
        }
        for backend in backends {
            if let Some(pool) = self.settings.pool_of(&backend)
                && let Some(file) = self.pools.get_mut(pool)
            {
                file.pool.listed.push(backend);
            }
        }

        self.needs_render = true;
        self.has_fleet_state = true;
    }

    /// Passes the backends' addresses to the drain tracker, which assigns connections to backends
    /// by them. Also records the addresses that have an order in only some of their pools.
    fn track_addresses(&mut self, backends: &[Arc<DesiredBackend>]) {
        let mut listed = BTreeSet::new();
        let mut with_order = BTreeSet::new();
        let mut without_order = BTreeSet::new();
        for backend in backends {
            let Some(address) = backend.address else {
                continue;
            };

            listed.insert((address, backend.name.clone()));
            if backend.is_ordered() {
                with_order.insert(address);
            } else {
                without_order.insert(address);
            }
        }

        self.bridge.drain_tracker.ledger.set_listed(listed);
        self.partly_excluded_addresses = with_order.intersection(&without_order).copied().collect();
    }

    /// Reports an Envoy that has not responded, and returns the message for the log. `write_error`
    /// says why the files cannot be written.
    fn on_no_response(&mut self, error: &io::Error, write_error: Option<&str>) -> String {
        self.read_at = None;
        if !self.processes.is_any_alive() {
            self.processes.refresh(&self.settings.endpoints);
        }

        if self.processes != EnvoyProcesses::Exited {
            let reason = format!("Envoy does not answer at {}: {error}", self.settings.admin);
            self.bridge
                .report_unknown_state(BalancerCondition::Unreachable, reason);
            return format!("Envoy does not answer, and drains wait for it: {error}");
        }

        // A stopped Envoy has no connections and reads the files when it starts.
        if self.has_responded {
            self.has_responded = false;
            for file in self.pools.values_mut() {
                file.pool.forget_endpoints();
            }
            self.needs_render = true;
        }

        match write_error {
            Some(reason) => {
                let condition = BalancerCondition::Outdated;
                self.bridge.report_unknown_state(condition, reason);
            }
            None if self.has_fleet_state => self.bridge.report_stopped("Envoy does not run"),
            None => self.bridge.report_no_desired_state(),
        }

        format!("Envoy does not run: {error}")
    }

    fn lift_verdicts(&mut self) -> io::Result<()> {
        if self.bridge.is_observing() {
            return Ok(());
        }

        for file in self.pools.values_mut() {
            file.lift_verdicts()?;
        }

        Ok(())
    }
}

/// Whether a backend is in one of the pools that have a file.
fn has_file(
    settings: &EnvoySettings,
    files: &BTreeMap<String, PoolFile>,
    backend: &DesiredBackend,
) -> bool {
    let pool = settings.pool_of(backend);
    pool.is_some_and(|pool| files.contains_key(pool))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use phalanx::{Cluster, Config, lb::Fleet};
    use tokio::sync::watch;

    use super::*;
    use crate::agent::{
        Names,
        balancers::{health_reports::BalancerChecks, shared_handles::LocalNode},
    };

    #[tokio::test]
    async fn a_file_that_cannot_be_restored_is_tried_at_every_poll() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::new(Config::default()).unwrap();
        let fleet = Fleet::attach(&cluster).unwrap();
        let names = Names::new(&fleet);
        let (_, shutdown) = watch::channel(false);
        let node = LocalNode {
            files_pending: watch::Sender::default(),
            final_poll: watch::Sender::default(),
            cluster,
            fleet,
            check_results: BalancerChecks::default(),
            dns_changes: names.changes(),
            names,
            checks: Vec::new().into(),
            zone_pools: Arc::default(),
            shared_pools: Arc::default(),
            inboxes: Arc::default(),
            health_changes: Arc::default(),
            shutdown,
        };

        let settings = EnvoySettings {
            name: default_name(),
            endpoints: dir.path().into(),
            pools: vec!["web".into()],
            admin: String::new(),
        };

        let mut envoy = Envoy::new(Bridge::new(&node, "envoy", None), settings);
        envoy.create_missing_files().unwrap();
        let has_fleet_changed = false;
        envoy.update_files(has_fleet_changed).unwrap();

        let path = dir.path().join(eds::file_name("web"));
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();

        assert!(envoy.update_files(has_fleet_changed).is_err());
        assert!(
            envoy.update_files(has_fleet_changed).is_err(),
            "the next poll tries again"
        );
    }
}
