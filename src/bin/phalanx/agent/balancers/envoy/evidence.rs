//! Turns the state of Envoy's endpoints into the report on each backend.

use std::{net::SocketAddr, time::Duration};

use phalanx::lb::BalancerCondition;

use super::{Envoy, eds};
use crate::agent::{
    balancers::{
        findings::Finding,
        report::{BalancerReport, Gate},
        target::DesiredBackend,
    },
    clock,
};

/// Envoy loads a file within milliseconds. After this long it is taken not to watch it.
const LOADS_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn unread(pool: &str) -> String {
    format!("no cluster of Envoy has the name or the service_name {pool:?}")
}

impl Envoy {
    /// `fault` says why the files cannot be written.
    pub(super) fn report(&mut self, fault: Option<&str>) {
        for (name, pool) in &mut self.pools {
            let lags = pool.statuses.iter().any(|(address, status)| {
                let loaded = self.endpoints.all.get(&(name.clone(), *address));
                loaded.map_or(*status == "HEALTHY", |endpoint| endpoint.status != *status)
            });
            pool.lags_since = lags.then(|| pool.lags_since.unwrap_or_else(clock::now));
        }
        let Some(targets) = &self.targets else { return self.bridge.report_unsteered() };
        let mut report = BalancerReport::default();
        report.view.pools = Some(self.pools.keys().cloned().collect());
        for (name, pool) in &self.pools {
            let listed = self.settings.targets(name, targets);
            let is_unread = !self.endpoints.clusters.contains_key(name) && !listed.is_empty();
            let is_late = pool.lags_since.is_some_and(|since| since.elapsed() >= LOADS_WITHIN);
            let trouble = (fault.map(Into::into))
                .or_else(|| is_unread.then(|| unread(name)))
                .or_else(|| {
                    pool.difference.clone().filter(|_| !self.bridge.is_observing() && !listed.is_empty())
                })
                .or_else(|| is_late.then(|| format!("Envoy has not loaded {}", pool.file.path().display())));
            for target in &listed {
                self.report_listed(&mut report, name, target, trouble.as_deref());
            }
            for (address, backend) in &pool.addresses {
                let target =
                    targets.binary_search_by(|target| target.name.cmp(backend)).ok().map(|at| &targets[at]);
                if target.is_none_or(|target| {
                    target.address != Some(*address) || !self.settings.has_in(name, target)
                }) {
                    let (open, gate) = self.load(name, *address, trouble.as_deref());
                    let server = target.map_or((name.clone(), backend.clone()), DesiredBackend::in_pool);
                    self.bridge.count(&mut report, &server, open, &gate);
                }
            }
            report.add_fault(BalancerCondition::Outdated, trouble);
        }
        self.bridge.cannot_close(&mut report);
        self.bridge.report(report);
    }

    fn report_listed(
        &self,
        report: &mut BalancerReport,
        pool: &str,
        target: &DesiredBackend,
        trouble: Option<&str>,
    ) {
        let backend = || target.name.clone();
        let Some(address) = target.address else {
            report.view.differs.insert(backend(), format!("{pool} lacks it: its address is not known"));
            return self.bridge.count(report, &target.in_pool(), 0, &Gate::Closed);
        };
        let (open, gate) = self.load(pool, address, trouble);
        self.bridge.count(report, &target.in_pool(), open, &gate);
        if let Some(difference) = self.pools[pool].difference.as_deref().or(trouble) {
            let status = if self.bridge.is_observing() {
                format!(", with it {}", eds::status(target))
            } else {
                String::new()
            };
            report.view.differs.insert(backend(), format!("{difference}{status}"));
        }
        let Some(is_up) = self.endpoints.all.get(&(pool.into(), address)).and_then(|endpoint| endpoint.is_up)
        else {
            return;
        };
        let reason = if is_up { "its health checks pass" } else { "its health checks fail" };
        report
            .findings
            .insert(backend(), Finding { is_up, reason: reason.into(), pool: None, address: Some(address) });
        if !is_up && target.is_ready() {
            report.view.unusable.insert(backend(), format!("Envoy's own checks fail in {pool}"));
        }
    }

    /// The open requests at an address of a pool, and whether more can begin.
    fn load(&self, pool: &str, address: SocketAddr, trouble: Option<&str>) -> (u64, Gate) {
        let endpoint = self.endpoints.all.get(&(pool.into(), address));
        let is_in_file = self.pools[pool].addresses.contains_key(&address);
        // In a panic Envoy uses every endpoint that it has.
        let is_open =
            endpoint.is_some_and(|it| it.status != "DRAINING" || (self.may_panic(pool) && is_in_file));
        let gate = match trouble {
            _ if self.endpoints.has_parent => {
                Gate::Unknown("the old process of a hot restart still has connections".into())
            }
            Some(cause) if is_open || !self.endpoints.clusters.contains_key(pool) => {
                Gate::Unknown(cause.into())
            }
            _ if is_open => Gate::Open(None),
            _ => Gate::Closed,
        };
        (endpoint.map_or(0, |endpoint| endpoint.open), gate)
    }
}
