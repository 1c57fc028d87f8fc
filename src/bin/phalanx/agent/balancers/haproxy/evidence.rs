//! Gathers the facts on each backend from HAProxy's current worker and the processes beside it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use phalanx::lb::{BalancerCondition, BalancerStatus};

use super::{
    HaProxy,
    report::{AdminState, Row, ServerId},
};
use crate::agent::{
    balancers::{
        address_ledger::Addresses,
        report::{BalancerReport, note},
        scopes::InPool,
        witness::{Census, Gate},
    },
    clock,
};

impl HaProxy {
    pub(super) async fn report(&mut self) {
        self.count_old_workers().await;
        let findings = self.results.update(
            &self.last,
            &self.reconciler.slots,
            self.bridge.targets(),
            &self.settings,
        );
        let mut report = BalancerReport {
            findings,
            can_close: true,
            ..BalancerReport::default()
        };
        report.view.differs.clone_from(&self.plan.differences);
        report.view.unusable.clone_from(&self.plan.unusable);
        report.view.pools = Some(
            self.last
                .sections(&self.settings)
                .into_keys()
                .map(Into::into)
                .collect(),
        );
        self.count_current(&mut report);
        self.add_unused(&mut report);
        if let Some(reason) = self.refusal() {
            for text in report.view.differs.values_mut() {
                text.clone_from(&reason);
            }
            report.view.is_silent = true;
            report.view.fault = Some(BalancerStatus::new(BalancerCondition::Refusing, reason));
        }
        report.view.servers = self.reconciler.pool_servers(&self.last, &self.settings);
        self.bridge.report(report);
    }

    /// The managed servers that have a backend.
    pub(super) fn backends(&self) -> impl Iterator<Item = (&Row, InPool)> {
        let managed = self
            .last
            .rows
            .iter()
            .filter(|row| self.settings.has_pool(row.pool()));
        managed.filter_map(|row| {
            Some((
                row,
                (
                    row.pool().into(),
                    self.reconciler.slots.backend_at(&row.place())?.into(),
                ),
            ))
        })
    }

    pub(super) fn addresses(&self) -> Addresses {
        self.backends()
            .filter_map(|(row, (_, name))| Some((row.address()?, name)))
            .collect()
    }

    fn count_current(&mut self, report: &mut BalancerReport) {
        let mut fails_everywhere = BTreeMap::new();
        let mut scopes = BTreeMap::new();
        for (row, backend) in self.backends() {
            let place = row.place();
            let traffic = self.last.traffic_of(row);
            if let Some(refusal) = self.refused.get(&place) {
                report
                    .view
                    .differs
                    .insert(backend.1.clone(), refusal.clone());
            }
            let trouble = self.trouble(row);
            let gate = match (
                self.sticky
                    .gate(row, traffic, self.settings.sticky_timeout()),
                &trouble,
            ) {
                (Gate::Open(_), Some(cause)) => Gate::Unknown(cause.clone()),
                (gate, _) => gate,
            };
            report.add_fault(BalancerCondition::Refusing, trouble);
            self.bridge.count(report, &backend, traffic.open, &gate);
            let mut own: BTreeSet<String> =
                self.bridge.scopes.of(&backend).map(Into::into).collect();
            if traffic.open > 0 {
                // A server that DNS has given another address keeps the connections to its previous
                // one.
                for former in self.former_scopes(&place, &own) {
                    report.count(&former, traffic.open, &Gate::Closed);
                    own.insert(former);
                }
            }
            if !own.is_empty() {
                scopes.insert(place, own);
            }
            let (pool, name) = backend;
            report
                .view
                .members
                .entry(pool)
                .or_default()
                .push(name.clone());
            *fails_everywhere.entry(name).or_insert(true) &= traffic.is_down;
        }
        self.scopes = scopes;
        for (name, fails) in fails_everywhere {
            if fails
                && self
                    .bridge
                    .targets()
                    .get(&name)
                    .is_none_or(|target| target.is_ready())
            {
                note(
                    &mut report.view.unusable,
                    &name,
                    "HAProxy's own checks fail",
                );
            }
        }
    }

    /// The reason why a server is not as the fleet wants it: HAProxy has refused a command, or the
    /// server is ready again.
    fn trouble(&self, row: &Row) -> Option<String> {
        if let Some(refusal) = self.refused.get(&row.id) {
            return Some(refusal.clone());
        }
        let is_disobeyed =
            row.order() == AdminState::Ready && self.reconciler.wanted(&row.id).is_some();
        is_disobeyed.then(|| {
            format!(
                "{}/{} takes requests in spite of an order",
                row.pool(),
                row.name()
            )
        })
    }

    /// The draining scopes for which a server was last counted, and which are no longer among its
    /// `own`.
    fn former_scopes(&self, place: &ServerId, own: &BTreeSet<String>) -> Vec<String> {
        let Some(counted) = self.scopes.get(place) else {
            return Vec::new();
        };
        let has_drain = |scope: &&String| {
            self.bridge
                .targets()
                .get(*scope)
                .is_some_and(|it| it.has_drain)
        };
        counted.difference(own).filter(has_drain).cloned().collect()
    }

    /// Takes a census, unless nothing depends on it. The current worker counts its own connections.
    async fn count_old_workers(&mut self) {
        // The ledger has addresses only from a reload until its old workers have exited.
        let is_needed = self.bridge.has_drains() || !self.bridge.witness.ledger.known.is_empty();
        let snapshot = if is_needed {
            self.processes.census(&self.last).await
        } else {
            Census::default()
        };
        if !snapshot.open.is_empty() && !self.bridge.is_observing() {
            self.close_in(&snapshot.old).await;
        }
        let listed = if snapshot.old.is_empty() {
            Addresses::new()
        } else {
            self.addresses()
        };
        self.bridge.witness.ledger.set_listed(listed);
        self.bridge.witness.count(snapshot, true, clock::now());
    }

    /// Ends the old workers' connections to the backends that are past `--then-close`. A reload may
    /// have renamed a server, and a slot may have had another backend, so the section and the
    /// address identify them.
    async fn close_in(&mut self, workers: &BTreeSet<u32>) {
        let rows = self
            .last
            .rows
            .iter()
            .filter(|row| matches!(self.reconciler.wanted(&row.id), Some((_, true))));
        let closing: Vec<_> = rows.map(|row| (row.pool(), row.address())).collect();
        let targets = self.bridge.targets();
        let is_closing = |(pool, name): &ServerId, address: SocketAddr| {
            closing.contains(&(pool, Some(address)))
                || targets.get(&**name).is_some_and(|it| it.is_closing)
        };
        if targets.values().any(|target| target.is_closing) {
            self.processes.close(workers, is_closing).await;
        }
    }
}
