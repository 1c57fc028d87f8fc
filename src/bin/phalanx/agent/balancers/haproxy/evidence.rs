//! Turns the state of HAProxy's workers into the report on each backend.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::lb::{BalancerCondition, BalancerStatus};

use super::{
    HaProxy,
    old::{OldServer, OldTraffic},
    report::{AdminState, Row},
};
use crate::agent::balancers::{
    report::{BalancerReport, Gate, note},
    scopes::InPool,
};

impl HaProxy {
    pub(super) async fn report(&mut self) {
        let old = self.old.poll().await;
        let findings =
            self.results.update(&self.last, &self.reconciler.slots, self.bridge.targets(), &self.settings);
        let mut report = BalancerReport { findings, ..BalancerReport::default() };
        (report.view.differs, report.view.unusable) = (self.differences.clone(), self.unusable.clone());
        report.view.pools = Some(self.last.sections(&self.settings).into_keys().map(Into::into).collect());
        self.count_current(&mut report, &old);
        self.count_old(&mut report, &old).await;
        if let Some(why) = self.last.refusal().filter(|_| !self.bridge.is_observing()) {
            report.view.differs.values_mut().for_each(|text| text.clone_from(&why));
            (report.view.is_silent, report.view.fault) =
                (true, Some(BalancerStatus::new(BalancerCondition::Refusing, why)));
        }
        report.view.servers = self.reconciler.pool_servers(&self.last, &self.settings);
        self.bridge.report(report);
    }

    /// The managed servers that have a backend.
    fn backends(&self) -> impl Iterator<Item = (&Row, InPool)> {
        let managed = self.last.rows.iter().filter(|row| self.settings.has_pool(row.pool()));
        managed.filter_map(|row| {
            Some((row, (row.pool().into(), self.reconciler.slots.backend_at(&row.place())?.into())))
        })
    }

    fn count_current(&mut self, report: &mut BalancerReport, old: &OldTraffic) {
        let (mut fails_everywhere, mut scopes) = (BTreeMap::new(), BTreeMap::new());
        for (row, backend) in self.backends() {
            let (place, traffic) = (row.place(), self.last.traffic_of(row));
            let is_disobeyed = row.order() == AdminState::Ready && self.reconciler.wanted(&place).is_some();
            let refusal = self.refused.get(&place).cloned();
            if let Some(refusal) = &refusal {
                report.view.differs.insert(backend.1.clone(), refusal.clone());
            }
            let trouble = refusal.or_else(|| {
                is_disobeyed.then(|| format!("{}/{} takes requests in spite of an order", place.0, place.1))
            });
            let gate = match (self.sticky.gate(row, self.settings.sticky_timeout()), &trouble, &old.unknown) {
                (Gate::Open(_), Some(cause), _) | (_, _, Some(cause)) => Gate::Unknown(cause.clone()),
                (gate, ..) => gate,
            };
            report.add_fault(BalancerCondition::Refusing, trouble);
            self.bridge.count(report, &backend, traffic.open, &gate);
            // A server that DNS has given another address keeps the connections to its previous one.
            let mut own: BTreeSet<String> = self.bridge.scopes.of(&backend).map(Into::into).collect();
            for former in self.scopes.get(&place).into_iter().flatten().filter(|_| traffic.open > 0) {
                if self.bridge.targets().get(former).is_some_and(|target| target.has_drain)
                    && own.insert(former.clone())
                {
                    report.count(former, traffic.open, &Gate::Closed);
                }
            }
            scopes.extend((!own.is_empty()).then_some((place, own)));
            report.view.members.entry(backend.0).or_default().push(backend.1.clone());
            *fails_everywhere.entry(backend.1).or_insert(true) &= traffic.is_down;
        }
        self.scopes = scopes;
        for (name, fails) in fails_everywhere {
            if fails && self.bridge.targets().get(&name).is_none_or(|target| target.is_ready()) {
                note(&mut report.view.unusable, &name, "HAProxy's own checks fail");
            }
        }
    }

    /// Counts an old worker's server for the backend of its name, and for those at its address: a reload may have renamed
    /// the server or its section.
    async fn count_old(&self, report: &mut BalancerReport, old: &OldTraffic) {
        if old.servers.is_empty() {
            return;
        }
        let sections: BTreeSet<_> = self.last.rows.iter().map(Row::pool).collect();
        let mut by_address = BTreeMap::<_, Vec<_>>::new();
        for (row, backend) in self.backends() {
            by_address.entry(row.address()).or_default().push((row.place(), backend));
        }
        for server in &old.servers {
            let OldServer { worker, place: (pool, _), name, traffic, has_loose_clients } = server;
            let is_renamed = !sections.contains(&**pool);
            let may_begin = *has_loose_clients
                && (traffic.is_open || (traffic.is_draining && self.sticky.may_exist(pool)));
            if !(is_renamed || self.settings.has_pool(pool)) || (traffic.open == 0 && !may_begin) {
                continue;
            }
            let at_address =
                by_address.get(&traffic.address).filter(|_| traffic.address.is_some()).into_iter().flatten();
            let heirs: Vec<_> = at_address.filter(|((of, _), _)| is_renamed || of == pool).collect();
            let mut backends: BTreeMap<_, _> =
                heirs.iter().map(|(_, backend)| (&backend.1, backend.clone())).collect();
            backends.entry(name).or_insert_with(|| (pool.to_string(), name.clone()));
            let why = format!("the replaced worker {worker} has clients that may still be sent there");
            let gate = if may_begin { Gate::Open(Some(why)) } else { Gate::Closed };
            for backend in backends.values() {
                self.bridge.count(report, backend, traffic.open, &gate);
            }
            let is_closing = heirs
                .iter()
                .any(|(place, _)| self.reconciler.wanted(place).is_some_and(|(_, is_closing)| is_closing))
                || self.bridge.targets().get(name).is_some_and(|target| target.is_closing);
            if is_closing && traffic.open > 0 && !self.bridge.is_observing() {
                self.old.close(server).await;
            }
        }
    }
}
