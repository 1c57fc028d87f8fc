//! Gathers the evidence on each backend from Envoy's endpoints and its sockets.
//!
//! The result is the backend's `Gate`: whether a new request to it can begin. A backend is *listed*
//! if it is in the fleet's shared list of backends.
//!
//! The drain tracker decides whether a drain is done, from *snapshots* of Envoy's processes and
//! connections. Its *ledger* remembers the addresses at which Envoy may still know each backend.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use phalanx::lb::external::{BalancerCondition, Unused, UnusedCause};
use phalanx_lb::lb::route::RouteBuilder;

use super::{Envoy, endpoints_file::PoolFile, pool::EnvoyPool, processes::EnvoyProcesses};
use crate::agent::{
    balancers::{
        address_ledger::UpstreamConnection,
        desired_backend::DesiredBackend,
        drain_tracker::Gate,
        health_reports::BalancerCheck,
        report::{BalancerReport, UNCHECKED_MESSAGE},
    },
    clock,
};

/// Envoy loads a file within milliseconds. After this timeout, the agent assumes that Envoy does
/// not watch the file.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn no_cluster_message(pool: &str) -> String {
    format!("no cluster of Envoy has the name or the service_name {pool:?}")
}

pub(super) const COUNTERS_ONLY_MESSAGE: &str = "only Envoy's own counters were read, which miss a request that waits for its \
    connection or began before a change of its cluster or zone";

pub(super) const NO_PROCESS_MESSAGE: &str =
    "the agent sees no process of Envoy; run the agent in Envoy's PID namespace";

impl Envoy {
    /// Reports the evidence on each backend. `write_error` says why the files cannot be written.
    pub(super) fn report(&mut self, write_error: Option<&str>) {
        if !self.has_fleet_state {
            self.bridge.report_no_desired_state();
            return;
        }

        let is_drain_waiting = self.bridge.drain_poll_delay().is_some();
        let ledger_may_shrink = self.bridge.drain_tracker.ledger.has_forgettable_entries();
        if is_drain_waiting || ledger_may_shrink {
            self.take_snapshot();
        }

        let mut report = BalancerReport::default();
        report.view.pools = Some(self.pools.keys().cloned().collect());

        for file in self.pools.values() {
            let problem = match write_error {
                Some(error) => Some(error.into()),
                None => self.problem(file),
            };

            for backend in &file.pool.listed {
                self.report_listed(&mut report, file, backend, problem.as_ref());
            }

            let is_followed = problem.is_none() && !self.bridge.is_observing();
            if is_followed && self.bridge.node.zone_pools.contains(&file.name) {
                route_of(&file.pool).finish(&file.name, &mut report.view);
            }

            if file.pool.loaded.has_cluster {
                // The backends that have left their pools share one gate: the worst of any pool.
                let gate = self.gate(file, None, problem.as_ref());
                report.removed_backends_gate = report.removed_backends_gate.max(gate);
            }
            report.add_error(BalancerCondition::Outdated, problem);
        }

        self.bridge.report(report);
    }

    /// The reason why Envoy does not have a pool in its desired state. A pool without backends
    /// needs neither a cluster nor a current file.
    fn problem(&self, file: &PoolFile) -> Option<String> {
        let pool = &file.pool;
        if !pool.loaded.has_cluster {
            if pool.listed.is_empty() {
                return None;
            }
            return Some(no_cluster_message(&file.name));
        }

        if self.bridge.is_observing() {
            return None;
        }

        if let Some(difference) = &file.difference {
            if pool.listed.is_empty() {
                return None;
            }
            return Some(difference.clone());
        }

        if pool.is_loaded() || self.changed_at.elapsed() < LOAD_TIMEOUT {
            return None;
        }

        let path = file.generated.path();
        Some(format!("Envoy has not loaded {}", path.display()))
    }

    /// Passes Envoy's processes and connections to the drain tracker.
    fn take_snapshot(&mut self) {
        self.processes.refresh(&self.settings.endpoints);
        let mut snapshot = self.processes.snapshot().unwrap_or_default();
        if self.processes.has_no_candidate() {
            snapshot.hidden_reason = Some(NO_PROCESS_MESSAGE.into());
        }

        // Envoy keeps idle connections to its endpoints, so its own counters replace their sockets.
        let connections = &mut snapshot.open;
        connections.retain(|upstream| !self.has_endpoint(upstream.remote));
        for file in self.pools.values() {
            add_unlisted_requests(connections, &file.pool);
        }

        // A pool is stable once Envoy has loaded its file, and none of its endpoints is draining.
        let are_all_stable = self.pools.values().all(|file| file.pool.is_stable());
        self.bridge
            .drain_tracker
            .on_snapshot(snapshot, are_all_stable, clock::now());
    }

    fn has_endpoint(&self, address: SocketAddr) -> bool {
        self.pools
            .values()
            .any(|file| file.pool.loaded.endpoints.contains_key(&address))
    }

    /// Adds a listed backend to the report: its gate, its open requests, its check result, and any
    /// difference from its desired state.
    fn report_listed(
        &self,
        report: &mut BalancerReport,
        file: &PoolFile,
        backend: &DesiredBackend,
        problem: Option<&String>,
    ) {
        let open_requests = match backend.address {
            Some(address) => file.pool.open_requests(address),
            None => Some(0),
        };
        let (open_requests, gate) = match open_requests {
            Some(count) => (count, self.gate(file, Some(backend), problem)),
            None => (0, Gate::Unknown("Envoy does not show its requests".into())),
        };

        let server = backend.server_key();
        self.bridge
            .count_server(report, &server, open_requests, &gate);
        report.view.servers.push(backend.server());
        add_unused(report, file, backend);

        let Some(address) = backend.address else {
            let reason = format!("{} lacks it: its address is not known", file.name);
            report.view.differs.insert(backend.name.clone(), reason);
            return;
        };

        if let Some(difference) = file.difference.as_ref().or(problem) {
            self.bridge.add_difference(report, backend, difference);
        }

        add_ejection(report, file, backend);
        add_check_result(report, file, backend, address);
    }

    /// Whether a request can begin to a listed backend of a pool. Without a `backend`, the gate
    /// applies to the backends that have left the pool.
    fn gate(
        &self,
        file: &PoolFile,
        backend: Option<&DesiredBackend>,
        problem: Option<&String>,
    ) -> Gate {
        let is_closed = match backend {
            Some(backend) => file.pool.is_closed(backend),
            None => file.pool.is_loaded(),
        };
        if !is_closed {
            return match problem {
                Some(problem) => Gate::Unknown(problem.clone()),
                None => Gate::Open(None),
            };
        }

        // While Envoy has an endpoint at the address, its counters replace the sockets.
        let sees_sockets = matches!(self.processes, EnvoyProcesses::Visible(_));
        let address = backend.and_then(|backend| backend.address);
        let is_counted_by_sockets =
            sees_sockets && !address.is_some_and(|address| self.has_endpoint(address));
        if is_counted_by_sockets {
            Gate::Closed
        } else if self.gauges.may_have_parent() {
            // The counters are those of the new process.
            Gate::Unknown("the old process of a hot restart may still serve".into())
        } else {
            Gate::Unproven(COUNTERS_ONLY_MESSAGE.into())
        }
    }
}

/// The backends of a pool that Envoy chooses among. It turns to the standbys by itself.
fn route_of(pool: &EnvoyPool) -> RouteBuilder<'_> {
    let has_own_results = pool.loaded.has_health_checks;
    let mut near = Vec::new();
    let mut standbys = Vec::new();

    for backend in &pool.listed {
        let Some(endpoint) = pool.loaded_endpoint(backend) else {
            continue;
        };
        let has_passed = endpoint.is_up == Some(true) || !has_own_results;
        if endpoint.is_draining || endpoint.is_ejected || !has_passed {
            continue;
        }

        if backend.is_standby() {
            standbys.push(backend);
        } else {
            near.push(backend);
        }
    }

    let mut route = RouteBuilder::default();
    for backend in if near.is_empty() { standbys } else { near } {
        if backend.verdict.fails_for_fleet && !has_own_results {
            route.add_failing(backend.zone.as_deref());
        } else {
            route.add_working(backend.zone.as_deref());
        }
    }
    route
}

/// Adds one synthetic connection for each request to a draining endpoint that is no longer listed,
/// so that the drain tracker waits for these requests. The ids only keep them distinct in the set.
fn add_unlisted_requests(connections: &mut BTreeSet<UpstreamConnection>, pool: &EnvoyPool) {
    for (&remote, &is_serving) in &pool.written {
        if is_serving || pool.lists_address(remote) {
            continue;
        }

        // Requests that Envoy does not show hold up the drain as one would.
        let request_ids = 0..pool.open_requests(remote).unwrap_or(1);
        connections.extend(request_ids.map(|id| UpstreamConnection { remote, id }));
    }
}

/// Marks a backend as unusable while Envoy's outlier detection has ejected it.
fn add_ejection(report: &mut BalancerReport, file: &PoolFile, backend: &DesiredBackend) {
    let endpoint = file.pool.loaded_endpoint(backend);
    if endpoint.is_some_and(|endpoint| endpoint.is_ejected) && backend.is_ready() {
        let reason = format!("Envoy has ejected it from {}", file.name);
        report.view.unusable.insert(backend.name.clone(), reason);
    }
}

/// Adds the result of Envoy's own health checks of a backend, if there is one.
fn add_check_result(
    report: &mut BalancerReport,
    file: &PoolFile,
    backend: &DesiredBackend,
    address: SocketAddr,
) {
    let endpoint = file.pool.loaded.endpoints.get(&address);
    let Some(is_up) = endpoint.and_then(|endpoint| endpoint.is_up) else {
        return;
    };

    // All pools of a backend share one result, which fails only if the checks fail in each. So a
    // pass overwrites an earlier result, and a failure does not.
    let is_first_result = !report.check_results.contains_key(&backend.name);
    if is_up || is_first_result {
        let reason = if is_up {
            "its health checks pass"
        } else {
            "its health checks fail"
        };
        let result = BalancerCheck {
            is_up,
            reason: reason.into(),
            address: Some(address),
            ..BalancerCheck::default()
        };
        report.check_results.insert(backend.name.clone(), result);
    }

    if !is_up && backend.is_ready() {
        let reason = format!("Envoy's own checks fail in {}", file.name);
        report.view.unusable.insert(backend.name.clone(), reason);
    }
}

/// Adds the reason why Envoy sends no requests to a backend, if it sends none although no order
/// (such as a drain) excludes the backend.
fn add_unused(report: &mut BalancerReport, file: &PoolFile, backend: &DesiredBackend) {
    if backend.is_ordered() {
        return;
    }

    let pool = backend.pool.as_deref().unwrap_or_default();
    let endpoint = file.pool.loaded_endpoint(backend);
    let active_endpoint = endpoint.filter(|endpoint| !endpoint.is_draining);
    let reason = if let Some(endpoint) = active_endpoint {
        if endpoint.is_up == Some(false) {
            "its checks fail".into()
        } else if endpoint.is_ejected {
            "Envoy has ejected it as an outlier".into()
        } else if endpoint.is_up.is_none() && file.pool.loaded.has_health_checks {
            let unused = Unused::new(pool, UnusedCause::New, UNCHECKED_MESSAGE);
            report.add_unused(&backend.name, unused);
            return;
        } else {
            return;
        }
    } else if backend.address.is_none() {
        "its address is not known".into()
    } else if !file.pool.loaded.has_cluster {
        no_cluster_message(&file.name)
    } else {
        report.add_not_loaded(backend, pool);
        return;
    };

    let unused = Unused::new(pool, UnusedCause::Failing, reason);
    report.add_unused(&backend.name, unused);
}
