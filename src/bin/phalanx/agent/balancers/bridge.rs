//! The interface between one balancer's driver and the fleet.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use phalanx::{
    Cluster,
    lb::{
        BackendState, BackendView, Balancer, BalancerCondition, BalancerStatus, BalancerView, Carried,
        DrainAnswer, Fleet, HoldCause, PoolMember, PoolServer,
    },
};
use tokio::{sync::watch, time::Instant};

use super::{
    continuity::Continuity,
    findings::Findings,
    report::{BalancerReport, Gate, note},
    scopes::{InPool, Scopes},
    target::DesiredBackend,
};
use crate::agent::{checks::CheckSettings, clock, names::Names};

/// An agent that cannot follow the fleet for this long takes back the verdicts of its previous run. A normal restart
/// syncs sooner.
const ADRIFT: Duration = Duration::from_secs(5);
/// The polling interval: a base, an increment per backend, and a maximum.
const POLL: Duration = Duration::from_millis(50);
const POLL_EACH: Duration = Duration::from_micros(100);
const POLL_MAX: Duration = Duration::from_secs(1);

/// The handles that all bridges of an agent share.
#[derive(Clone)]
pub(super) struct LocalNode {
    pub(super) cluster: Cluster,
    pub(super) fleet: Fleet,
    pub(super) findings: Findings,
    pub(super) names: Names,
    pub(super) checks: Arc<[CheckSettings]>,
    /// The pools with `shared-health`.
    pub(super) shared_pools: Arc<BTreeSet<String>>,
    pub(super) changed: watch::Receiver<()>,
    pub(super) resolved: watch::Receiver<()>,
    pub(super) ended: watch::Receiver<bool>,
}

pub(super) struct Bridge {
    pub(super) node: LocalNode,
    pub(super) balancer: Balancer,
    /// Whether the last wait ended because the fleet's state changed.
    pub(super) has_news: bool,
    continuity: Option<Continuity>,
    has_resolved: bool,
    /// When the desired state was last known, or the agent started.
    known_at: Instant,
    /// The reasons for which this node holds orders, by backend.
    held: BTreeMap<String, String>,
    /// The backends and scopes that the desired state has taken out by an order, and those that have a drain.
    ordered: BTreeSet<String>,
    draining: BTreeSet<String>,
    /// The drains that end open connections: after how long, and since when this agent has known that.
    closing: BTreeMap<String, (Duration, Instant)>,
    pub(super) scopes: Scopes,
    servers: Vec<PoolServer>,
    pools: OwnPools,
    /// The last report.
    view: BalancerView,
}

/// The backends of a balancer's own configuration, by pool and name.
pub(super) type OwnPools = BTreeMap<String, BTreeMap<String, PoolMember>>;

impl Bridge {
    /// Registers a balancer whose state outlives the agent in `file`.
    pub(super) fn new(node: &LocalNode, name: &str, file: Option<&Path>) -> Self {
        let mut bridge = Self {
            node: node.clone(),
            balancer: node.fleet.balancer(name),
            has_news: false,
            continuity: file.filter(|_| !node.fleet.is_observing()).map(Continuity::new),
            has_resolved: false,
            known_at: clock::now(),
            held: BTreeMap::new(),
            ordered: BTreeSet::new(),
            draining: BTreeSet::new(),
            closing: BTreeMap::new(),
            scopes: Scopes::default(),
            servers: Vec::new(),
            pools: OwnPools::new(),
            view: BalancerView::default(),
        };
        bridge.view.knows_scopes = true;
        bridge.report_unsteered();
        bridge
    }

    pub(super) fn is_observing(&self) -> bool {
        self.node.fleet.is_observing()
    }

    /// Whether the desired state has been unknown for so long that the balancer must lose its verdicts.
    pub(super) fn is_adrift(&self) -> bool {
        self.known_at.elapsed() >= ADRIFT && !self.is_observing()
    }

    /// The desired state of all backends, or `None` if it is unknown and the balancer must keep its orders.
    pub(super) fn targets(&mut self) -> Option<Vec<DesiredBackend>> {
        let views = self.node.fleet.is_synced().then(|| self.views())?;
        let LocalNode { cluster, fleet, names, checks, .. } = &self.node;
        let has_orders =
            views.values().any(|view| view.drain.is_some() || fleet.backends().get(&view.name).is_some());
        let is_intact = fleet.is_frozen()
            || self.continuity.as_mut().is_none_or(|guard| guard.admit(cluster, has_orders));
        // A restart must not drop the backends whose first lookup is pending. Later lookups delay nothing.
        let (addresses, is_complete) = names.of(&views);
        self.has_resolved |= is_complete;
        if !(is_intact && self.has_resolved) {
            return None;
        }
        self.known_at = clock::now();
        let held = |view: &BackendView| {
            let held = view.held.as_ref().filter(|held| held.cause != HoldCause::Health)?;
            Some((view.name.clone(), held.why.clone()))
        };
        self.held = views.values().filter_map(held).collect();
        let me = cluster.node_id();
        let closes = |view: &BackendView| {
            let after =
                view.drain.as_ref()?.orders.iter().filter_map(|order| order.drain.close_after).min()?;
            let known = self.closing.get(&view.name).copied().filter(|(known, _)| *known == after);
            Some((view.name.clone(), known.unwrap_or((after, clock::now()))))
        };
        self.closing = views.values().filter_map(closes).collect();
        let target = |view: &BackendView| {
            let mut target = DesiredBackend::new(view, addresses.get(&view.name).copied(), &me, checks);
            let is_due = self.closing.get(&view.name).is_some_and(|(after, since)| since.elapsed() >= *after);
            target.is_closing = is_due && target.is_ordered();
            target
        };
        let targets: Vec<_> = views.values().map(target).collect();
        let names =
            |is: fn(&&DesiredBackend) -> bool| targets.iter().filter(is).map(|it| it.name.clone()).collect();
        (self.ordered, self.draining) = (names(|it| it.is_ordered()), names(|it| it.has_drain));
        Some(targets)
    }

    /// Reads the fleet's views. If an order has ended, first takes back the report that the balancer obeys it. Otherwise
    /// the next order could be confirmed by that report while the driver is putting the backend back.
    fn views(&mut self) -> BTreeMap<String, BackendView> {
        loop {
            let (views, mut is_stale) = (self.node.fleet.all(), false);
            for (name, carried) in self.view.carried.iter_mut().filter(|(_, carried)| carried.obeys) {
                let state = views.get(name).map(|view| view.state);
                carried.obeys = matches!(
                    state,
                    Some(BackendState::Draining | BackendState::Drained | BackendState::Disabled)
                );
                is_stale |= !carried.obeys;
            }
            if !is_stale {
                return views;
            }
            self.balancer.report_all(self.view.clone());
        }
    }

    /// The desired state for a balancer that takes all its backends from the shared list, with the orders on their scopes.
    pub(super) fn listed_targets(
        &mut self,
        has: impl Fn(&DesiredBackend) -> bool,
    ) -> Option<Vec<DesiredBackend>> {
        let targets = self.targets()?;
        self.set_servers(
            targets.iter().filter(|target| has(target)).map(DesiredBackend::server).collect(),
            &targets,
        );
        let scoped = |target: DesiredBackend| match self.scopes.applied(&target.in_pool(), Some(&target)) {
            Some(scoped) => DesiredBackend { weight: scoped.scope_weight.or(scoped.weight), ..scoped },
            None => target,
        };
        Some(targets.into_iter().map(scoped).collect())
    }

    /// Takes note of the balancer's servers, and decides on the orders for their scopes.
    pub(super) fn set_servers(&mut self, servers: Vec<PoolServer>, targets: &[DesiredBackend]) {
        let before = self.scopes.obeyed.clone();
        self.scopes.follow(&self.node.fleet, &servers, targets);
        self.servers = servers;
        if self.scopes.obeyed != before {
            self.report_pools(self.pools.clone());
        }
    }

    /// Puts the pools of the balancer's own configuration under the floor.
    pub(super) fn report_pools(&mut self, mut pools: OwnPools) {
        self.pools.clone_from(&pools);
        for (pool, name) in self.scopes.obeyed.iter().cloned() {
            pools.entry(pool).or_default().insert(name, PoolMember::Ordered);
        }
        self.balancer.report_pools(pools);
    }

    /// Counts a server for its backend, and for each of its scopes that has an order.
    pub(super) fn count(&self, report: &mut BalancerReport, server: &InPool, open: u64, gate: &Gate) {
        for target in std::iter::once(server.1.as_str()).chain(self.scopes.of(server)) {
            report.count(target, open, gate);
        }
    }

    /// Whether a drain waits for this balancer, by its last report.
    pub(super) fn holds_a_drain(&self) -> bool {
        let holds =
            |name: &String| self.view.answer(name).is_some_and(|answer| answer != DrainAnswer::Drained);
        self.draining.iter().any(holds)
    }

    /// Notes at each backend whose connections are to be ended that this balancer cannot do that.
    pub(super) fn cannot_close(&self, report: &mut BalancerReport) {
        for name in
            self.closing.keys().filter(|name| report.view.carried.get(*name).is_some_and(|it| it.open > 0))
        {
            note(&mut report.view.lingering, name, "this balancer cannot be told to close them");
        }
    }

    /// Replaces the balancer's connection counts, check results and differences from the fleet.
    pub(super) fn report(&mut self, BalancerReport { mut view, findings }: BalancerReport) {
        // Notes are shown for each reported backend, so one that the balancer lacks is reported too.
        for name in view.differs.keys().chain(view.unusable.keys()) {
            view.carried.entry(name.clone()).or_insert(Carried { open: 0, obeys: true });
        }
        for (name, why) in
            self.held.iter().chain(&self.scopes.held).filter(|(name, _)| view.carried.contains_key(*name))
        {
            note(&mut view.differs, name, why);
        }
        view.lingering.extend(self.scopes.held.clone());
        // A server may be closed for another reason than an order, and open again at any time.
        view.carried.iter_mut().for_each(|(name, carried)| carried.obeys &= self.ordered.contains(name));
        for notes in [&mut view.unknown, &mut view.lingering] {
            notes.retain(|name, _| self.draining.contains(name));
        }
        if view.fault.as_ref().is_none_or(|fault| fault.condition != BalancerCondition::Stopped) {
            view.servers.clone_from(&self.servers);
        }
        view.knows_scopes = true;
        // An observer's findings would steer the balancers of other nodes.
        if !self.is_observing() {
            self.node.findings.report(&self.node.fleet, self.balancer.name(), findings);
        }
        self.view = view;
        self.balancer.report_all(self.view.clone());
    }

    /// Reports that a balancer which has answered before does not run. It has no connections, and starts from its files.
    pub(super) fn report_stopped(&mut self, why: &str) {
        let mut report = BalancerReport::default();
        report.view.fault = Some(BalancerStatus::new(BalancerCondition::Stopped, why));
        report.view.pools = self.view.pools.take();
        self.report(report);
    }

    /// Reports that nothing can be said of the balancer's backends. Their drains wait.
    pub(super) fn report_silence(&mut self, condition: BalancerCondition, why: impl Into<String>) {
        (self.view.is_silent, self.view.fault) = (true, Some(BalancerStatus::new(condition, why)));
        self.balancer.report_all(self.view.clone());
    }

    /// Reports that the agent does not know the desired state.
    pub(super) fn report_unsteered(&mut self) {
        if self.is_adrift() {
            self.report_silence(
                BalancerCondition::Outdated,
                "its agent does not have the fleet's state; see its log",
            );
        } else {
            self.report_silence(BalancerCondition::Starting, "its agent does not have the fleet's state yet");
        }
    }

    /// Waits for a change in the fleet or the next poll. Returns `false` when the agent stops.
    pub(super) async fn wait(&mut self, backends: usize) -> bool {
        let backends = u32::try_from(backends).unwrap_or(u32::MAX);
        let pause = POLL_EACH.saturating_mul(backends).saturating_add(POLL).min(POLL_MAX);
        tokio::select! {
            _ = self.node.ended.wait_for(|ended| *ended) => return false, // also if the sender was dropped
            _ = self.node.changed.changed() => self.has_news = true,
            _ = self.node.resolved.changed() => self.has_news = true,
            () = tokio::time::sleep(pause) => self.has_news = false,
        }
        true
    }
}
