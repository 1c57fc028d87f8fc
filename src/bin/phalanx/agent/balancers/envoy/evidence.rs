//! Turns the state of Envoy's endpoints into the report on each backend.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use phalanx::lb::BalancerCondition;

use super::{Envoy, eds, pool::PoolFile};
use crate::agent::balancers::{
    findings::Finding,
    report::{BalancerReport, Gate},
    target::DesiredBackend,
};

/// Envoy loads a file within milliseconds. After this long it is taken not to watch it.
const LOADS_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn unread(pool: &str) -> String {
    format!("no cluster of Envoy has the name or the service_name {pool:?}")
}

impl Envoy {
    /// `fault` says why the files cannot be written. With `only`, no other backend has changed in the fleet.
    pub(super) fn report(&mut self, fault: Option<&str>, mut only: Option<&BTreeSet<String>>) {
        if !self.is_steered {
            return self.bridge.report_unsteered();
        }
        for pool in self.pools.values_mut() {
            let trouble = fault.map(Into::into).or_else(|| pool.find_trouble(self.bridge.is_observing()));
            if std::mem::take(&mut pool.needs_full_report) || pool.trouble != trouble {
                (pool.trouble, only) = (trouble, None);
            }
        }
        match only {
            Some(names) if names.is_empty() => {}
            Some(names) if self.bridge.scopes.is_empty() => {
                let mut report = BalancerReport::default();
                for pool in self.pools.values() {
                    for target in names.iter().filter_map(|name| pool.find(name)) {
                        self.report_listed(&mut report, pool, target);
                    }
                }
                self.bridge.cannot_close(&mut report);
                self.bridge.report_part(names, report);
            }
            _ => self.report_all(),
        }
    }

    fn report_all(&mut self) {
        let mut report = BalancerReport::default();
        report.view.servers =
            self.pools.values().flat_map(|pool| &pool.listed).map(|it| it.server()).collect();
        report.view.pools = Some(self.pools.keys().cloned().collect());
        for pool in self.pools.values() {
            for target in &pool.listed {
                self.report_listed(&mut report, pool, target);
            }
            for (address, backend) in &pool.addresses {
                let target = pool.find(backend);
                if target.is_none_or(|target| target.address != Some(*address)) {
                    let (open, gate) = self.load(pool, *address);
                    let target = target.or(self.bridge.targets().get(backend).map(AsRef::as_ref));
                    let server = target.map_or((pool.name.clone(), backend.clone()), DesiredBackend::in_pool);
                    self.bridge.count(&mut report, &server, open, &gate);
                }
            }
            report.add_fault(BalancerCondition::Outdated, pool.trouble.clone());
        }
        self.bridge.cannot_close(&mut report);
        self.bridge.report(report);
    }

    fn report_listed(&self, report: &mut BalancerReport, pool: &PoolFile, target: &DesiredBackend) {
        let (backend, name) = (|| target.name.clone(), &pool.name);
        let Some(address) = target.address else {
            report.view.differs.insert(backend(), format!("{name} lacks it: its address is not known"));
            return self.bridge.count(report, &target.in_pool(), 0, &Gate::Closed);
        };
        let (open, gate) = self.load(pool, address);
        self.bridge.count(report, &target.in_pool(), open, &gate);
        if let Some(difference) = pool.difference.as_ref().or(pool.trouble.as_ref()) {
            let status = if self.bridge.is_observing() {
                format!(", with it {}", eds::status(target))
            } else {
                String::new()
            };
            report.view.differs.insert(backend(), format!("{difference}{status}"));
        }
        let Some(is_up) = pool.loaded.endpoints.get(&address).and_then(|endpoint| endpoint.is_up) else {
            return;
        };
        // The result is shared for all pools of the backend, so it fails only if it does in each.
        if is_up || !report.findings.contains_key(&target.name) {
            let reason = if is_up { "its health checks pass" } else { "its health checks fail" }.into();
            report.findings.insert(backend(), Finding { is_up, reason, pool: None, address: Some(address) });
        }
        if !is_up && target.is_ready() {
            report.view.unusable.insert(backend(), format!("Envoy's own checks fail in {name}"));
        }
    }

    /// The open requests at an address of a pool, and whether more can begin.
    fn load(&self, pool: &PoolFile, address: SocketAddr) -> (u64, Gate) {
        let endpoint = pool.loaded.endpoints.get(&address);
        // In a panic Envoy uses every endpoint that it has.
        let is_open = endpoint.is_some_and(|it| {
            it.status != "DRAINING" || (pool.may_panic && pool.addresses.contains_key(&address))
        });
        let gate = match &pool.trouble {
            _ if self.gauges.has_parent => {
                Gate::Unknown("the old process of a hot restart still has connections".into())
            }
            Some(cause) if is_open || pool.loaded.clusters.is_empty() => Gate::Unknown(cause.clone()),
            _ if is_open => Gate::Open(None),
            _ => Gate::Closed,
        };
        (endpoint.map_or(0, |endpoint| endpoint.open), gate)
    }
}

impl PoolFile {
    /// The reason why Envoy does not have the pool as the fleet wants it.
    fn find_trouble(&self, is_observing: bool) -> Option<String> {
        let is_late = self.lags_since.is_some_and(|since| self.read_at >= since + LOADS_WITHIN);
        (self.loaded.clusters.is_empty().then(|| unread(&self.name)))
            .or_else(|| self.difference.clone().filter(|_| !is_observing))
            .filter(|_| !self.listed.is_empty())
            .or_else(|| is_late.then(|| format!("Envoy has not loaded {}", self.file.path().display())))
    }
}
