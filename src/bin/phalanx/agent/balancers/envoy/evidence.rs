//! Gathers the facts on each backend from Envoy's endpoints and its sockets.

use std::{net::SocketAddr, time::Duration};

use phalanx::lb::{
    BalancerCondition,
    external::{Unused, UnusedCause},
};

use super::{Envoy, endpoints_file::PoolFile, processes::EnvoyProcesses};
use crate::agent::{
    balancers::{
        address_ledger::UpstreamConnection, health_reports::Finding, report::BalancerReport,
        target::DesiredBackend, witness::Gate,
    },
    clock,
};

/// Envoy loads a file within milliseconds. After this long it is taken not to watch it.
const LOADS_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn unread(pool: &str) -> String {
    format!("no cluster of Envoy has the name or the service_name {pool:?}")
}

pub(super) const BY_COUNTERS: &str = "only Envoy's own counters were read, which miss a request that waits for its \
    connection or began before a change of its cluster or zone";

pub(super) const UNSEEN: &str =
    "the agent sees no process of Envoy; run the agent in Envoy's PID namespace";

impl Envoy {
    /// Reports the facts on each backend. `fault` says why the files cannot be written.
    pub(super) fn report(&mut self, write_error: Option<&str>) {
        if !self.is_steered {
            self.bridge.report_unsteered();
            return;
        }
        if self.bridge.awaited_after().is_some() || self.bridge.witness.ledger.has_history() {
            self.take_census();
        }
        let mut report = BalancerReport::default();
        report.view.pools = Some(self.pools.keys().cloned().collect());
        for file in self.pools.values() {
            let problem = write_error.map(Into::into).or_else(|| self.trouble(file));
            for target in &file.pool.listed {
                self.report_listed(&mut report, file, target, problem.as_ref());
            }
            if file.pool.loaded.is_read {
                report.former = report.former.max(self.gate(file, None, problem.as_ref()));
            }
            report.add_fault(BalancerCondition::Outdated, problem);
        }
        self.bridge.report(report);
    }

    /// The reason why Envoy does not have a pool as the fleet wants it.
    fn trouble(
        &self,
        PoolFile {
            name,
            pool,
            difference,
            file,
            ..
        }: &PoolFile,
    ) -> Option<String> {
        if !pool.loaded.is_read {
            return (!pool.listed.is_empty()).then(|| unread(name));
        }
        if self.bridge.is_observing() || (pool.listed.is_empty() && difference.is_some()) {
            return None;
        }
        if difference.is_some() {
            return difference.clone();
        }
        let is_late = !pool.is_loaded() && self.changed_at.elapsed() >= LOADS_WITHIN;
        is_late.then(|| format!("Envoy has not loaded {}", file.path().display()))
    }

    /// Envoy keeps idle connections to the endpoints that it has, so its own counters stand for the
    /// sockets of those.
    fn take_census(&mut self) {
        self.processes.search(&self.settings.endpoints);
        let mut census = self.processes.census().unwrap_or_default();
        census.unseen = self.processes.is_none().then(|| UNSEEN.into());
        census
            .open
            .retain(|upstream| !self.has_endpoint(upstream.remote));
        for PoolFile { pool, .. } in self.pools.values() {
            let is_listed = |address| {
                pool.listed
                    .iter()
                    .any(|target| target.address == Some(address))
            };
            for (&remote, _) in pool
                .written
                .iter()
                .filter(|(at, serves)| !**serves && !is_listed(**at))
            {
                census
                    .open
                    .extend((0..pool.open(remote)).map(|id| UpstreamConnection { remote, id }));
            }
        }
        let is_loaded = self.pools.values().all(|it| it.pool.is_settled());
        self.bridge.witness.count(census, is_loaded, clock::now());
    }

    fn has_endpoint(&self, address: SocketAddr) -> bool {
        self.pools
            .values()
            .any(|file| file.pool.loaded.endpoints.contains_key(&address))
    }

    fn report_listed(
        &self,
        report: &mut BalancerReport,
        file: &PoolFile,
        target: &DesiredBackend,
        problem: Option<&String>,
    ) {
        let backend = || target.name.clone();
        let open = target.address.map_or(0, |address| file.pool.open(address));
        self.bridge.count(
            report,
            &target.in_pool(),
            open,
            &self.gate(file, Some(target), problem),
        );
        report.view.servers.push(target.server());
        add_unused(report, file, target);
        let Some(address) = target.address else {
            let text = format!("{} lacks it: its address is not known", file.name);
            report.view.differs.insert(backend(), text);
            return;
        };
        if let Some(difference) = file.difference.as_ref().or(problem) {
            self.bridge.differ(report, target, difference);
        }
        let Some(is_up) = file
            .pool
            .loaded
            .endpoints
            .get(&address)
            .and_then(|endpoint| endpoint.is_up)
        else {
            return;
        };
        // The result is shared for all pools of the backend, so it fails only if it does in each.
        if is_up || !report.findings.contains_key(&target.name) {
            let reason = if is_up {
                "its health checks pass"
            } else {
                "its health checks fail"
            }
            .into();
            let finding = Finding {
                is_up,
                reason,
                address: Some(address),
                ..Finding::default()
            };
            report.findings.insert(backend(), finding);
        }
        if !is_up && target.is_ready() {
            report.view.unusable.insert(
                backend(),
                format!("Envoy's own checks fail in {}", file.name),
            );
        }
    }

    /// Whether a request can begin to a listed backend of a pool, or else to one that has left it.
    fn gate(
        &self,
        file: &PoolFile,
        target: Option<&DesiredBackend>,
        problem: Option<&String>,
    ) -> Gate {
        let sees_sockets = matches!(self.processes, EnvoyProcesses::Seen(_));
        if !sees_sockets && self.gauges.may_have_parent() {
            return Gate::Unknown("the old process of a hot restart may still serve".into());
        }
        let is_closed = match target {
            Some(target) => file.pool.is_closed(target),
            None => file.pool.is_loaded(),
        };
        if !is_closed {
            return problem.cloned().map_or(Gate::Open(None), Gate::Unknown);
        }
        let address = target.and_then(|target| target.address);
        if sees_sockets && !address.is_some_and(|address| self.has_endpoint(address)) {
            Gate::Closed
        } else {
            Gate::Unproven(BY_COUNTERS.into())
        }
    }
}

fn add_unused(report: &mut BalancerReport, file: &PoolFile, target: &DesiredBackend) {
    if target.is_ordered() {
        return;
    }
    let pool = target.pool.as_deref().unwrap_or_default();
    let endpoint = target
        .address
        .and_then(|address| file.pool.loaded.endpoints.get(&address));
    let reason = match endpoint.filter(|endpoint| !endpoint.is_draining) {
        Some(endpoint) if endpoint.is_up == Some(false) => "its checks fail".into(),
        Some(_) => return,
        None if target.address.is_none() => "its address is not known".into(),
        None if !file.pool.loaded.is_read => unread(&file.name),
        None => {
            report.add_left_out(target, pool);
            return;
        }
    };
    report.add_unused(
        &target.name,
        Unused::new(pool, UnusedCause::Failing, reason),
    );
}
