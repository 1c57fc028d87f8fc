//! The interface between one balancer's driver and the fleet.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use phalanx::lb::{
    BackendView, Balancer, BalancerCondition, BalancerStatus, BalancerView, Carried, DrainAnswer,
    LoadQueries, LoadQuery, PoolMember, PoolServer,
};
use tokio::time::Instant;

use super::{
    continuity::Continuity,
    desired::{DesiredChanges, DesiredState},
    inbox::{ChangeInbox, times},
    node::LocalNode,
    report::{BalancerReport, Gate, note},
    scopes::{InPool, Scopes, is_scope},
    target::{DesiredBackend, DesiredBackends, is_order},
};
use crate::agent::{clock, sync::lock};

/// An agent that cannot follow the fleet for this long takes back the verdicts of its previous run. A normal restart
/// syncs sooner.
const ADRIFT: Duration = Duration::from_secs(5);
/// The polling interval: a base, an increment per backend, and a maximum.
const POLL: Duration = Duration::from_millis(50);
const POLL_EACH: Duration = Duration::from_micros(100);
const POLL_MAX: Duration = Duration::from_secs(1);

/// The pause between two looks at this many backends, while something waits for them.
pub(super) fn polling_pause(backends: usize) -> Duration {
    (POLL + times(POLL_EACH, backends)).min(POLL_MAX)
}

pub(super) struct Bridge {
    pub(super) node: LocalNode,
    pub(super) balancer: Balancer,
    pub(super) scopes: Scopes,
    inbox: Arc<ChangeInbox>,
    desired: DesiredState,
    queries: LoadQueries,
    /// The queries that the driver has not taken yet.
    asked: Vec<LoadQuery>,
    continuity: Option<Continuity>,
    has_resolved: bool,
    /// When the desired state was last known, or the agent started.
    known_at: Instant,
    /// The number of the balancer's servers.
    size: usize,
    pools: OwnPools,
    /// From the last report: the pools that the balancer can use, and the load of the backends whose order it obeys.
    usable_pools: Option<BTreeSet<String>>,
    obeyed: BTreeMap<String, u64>,
}

/// The backends of a balancer's own configuration, by pool and name.
pub(super) type OwnPools = BTreeMap<String, BTreeMap<String, PoolMember>>;

impl Bridge {
    /// Registers a balancer whose state outlives the agent in `file`.
    pub(super) fn new(node: &LocalNode, name: &str, file: Option<&Path>) -> Self {
        let (balancer, inbox, mut view) =
            (node.fleet.balancer(name), Arc::default(), BalancerView::default());
        lock(&node.inboxes).push(Arc::clone(&inbox));
        (view.is_silent, view.knows_scopes) = (true, true);
        balancer.report_all(view);
        let bridge = Self {
            node: node.clone(),
            queries: balancer.load_queries(),
            balancer,
            scopes: Scopes::default(),
            inbox,
            desired: DesiredState::new(),
            asked: Vec::new(),
            continuity: file.filter(|_| !node.fleet.is_observing()).map(Continuity::new),
            has_resolved: false,
            known_at: clock::now(),
            size: 0,
            pools: OwnPools::new(),
            usable_pools: None,
            obeyed: BTreeMap::new(),
        };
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

    /// Brings the desired state up to date, and returns its changes since they were last returned. `None` if it is
    /// unknown, and the balancer must keep its orders.
    pub(super) fn refresh(&mut self) -> Option<DesiredChanges> {
        if !self.node.fleet.is_synced() {
            self.desired.changes.has_others = true;
            return None;
        }
        for name in self.desired.take_stale(&self.node.fleet) {
            let view = self.view(&name);
            self.desired.update(&view, &self.node);
        }
        let has_orders = self.targets().values().any(|it| it.has_drain || (it.is_listed && !it.is_leaving));
        let is_intact = self.node.fleet.is_frozen()
            || self.continuity.as_mut().is_none_or(|guard| guard.admit(&self.node.cluster, has_orders));
        // A restart must not drop the backends whose first lookup is pending. Later lookups delay nothing.
        self.has_resolved |= self.desired.unresolved.is_empty();
        if !(is_intact && self.has_resolved) {
            return None;
        }
        self.known_at = clock::now();
        let mut changes = std::mem::take(&mut self.desired.changes);
        // An order on a scope concerns other backends, and the floor may let a held one pass at any time.
        changes.has_others |=
            !self.scopes.held.is_empty() || changes.states.iter().any(|name| is_scope(name));
        Some(changes)
    }

    /// The desired state as of the last [`Self::refresh`].
    pub(super) const fn targets(&self) -> &DesiredBackends {
        &self.desired.all
    }

    /// Reads a backend's view. If its order has ended, first takes back the report that the balancer obeys it. Otherwise
    /// the next order could be confirmed by that report while the driver is putting the backend back.
    fn view(&mut self, name: &str) -> BackendView {
        let view = self.node.fleet.view(name);
        if is_order(view.state) {
            return view;
        }
        let Some(open) = self.obeyed.remove(name) else { return view };
        let mut part = BalancerView::default();
        part.carried.insert(name.into(), Carried { open, obeys: false });
        self.balancer.report_part(part);
        self.desired.changes.states.insert(name.into()); // even if an equal order follows at once
        self.node.fleet.view(name)
    }

    /// The desired state for a balancer that takes all its backends from the shared list: each backend once for each of its
    /// pools. Those that the balancer `has` get the orders on their scopes.
    pub(super) fn listed_targets(
        &mut self,
        changes: &DesiredChanges,
        has: impl Fn(&DesiredBackend) -> bool,
    ) -> Vec<Arc<DesiredBackend>> {
        let mut targets: Vec<_> = self.targets().values().flat_map(DesiredBackend::in_each_pool).collect();
        if changes.has_others {
            let servers: Vec<_> = targets.iter().filter(|it| has(it)).map(|it| it.server()).collect();
            self.follow_scopes(&servers);
        }
        for target in targets.iter_mut().filter(|_| !self.scopes.is_empty()) {
            if let Some(scoped) = self.scopes.applied(&target.in_pool(), Some(target)) {
                *target =
                    Arc::new(DesiredBackend { weight: scoped.scope_weight.or(scoped.weight), ..scoped });
            }
        }
        targets
    }

    /// Decides on the orders for the scopes of the balancer's servers.
    pub(super) fn follow_scopes(&mut self, servers: &[PoolServer]) {
        let before = self.scopes.obeyed.clone();
        self.scopes.follow(&self.node.fleet, servers, &self.desired.all);
        self.size = servers.len();
        if self.scopes.obeyed != before {
            self.send_pools();
        }
    }

    /// Puts the pools of the balancer's own configuration under the floor.
    pub(super) fn report_pools(&mut self, pools: OwnPools) {
        if self.pools != pools {
            self.pools = pools;
            self.send_pools();
        }
    }

    fn send_pools(&self) {
        let mut pools = self.pools.clone();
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

    /// The backends and scopes whose drain waits for this balancer's next report. One that this node does not obey waits
    /// for something else.
    pub(super) fn awaited_drains(&self) -> BTreeSet<String> {
        let waits = |name: &&String| {
            self.desired.is_ordered(name)
                && self.balancer.answer(name).is_some_and(|answer| answer != DrainAnswer::Drained)
        };
        self.desired.draining.iter().filter(|_| !self.is_observing()).filter(waits).cloned().collect()
    }

    /// Returns the queries for the balancer's load. The driver drops them once it has reported a fresh count.
    pub(super) fn take_queries(&mut self) -> Vec<LoadQuery> {
        std::mem::take(&mut self.asked)
    }

    /// Notes at each backend whose connections are to be ended that this balancer cannot do that.
    pub(super) fn cannot_close(&self, report: &mut BalancerReport) {
        let is_open = |name: &&String| report.view.carried.get(*name).is_some_and(|it| it.open > 0);
        for name in self.desired.closing.keys().filter(is_open) {
            note(&mut report.view.lingering, name, "this balancer cannot be told to close them");
        }
    }

    /// Replaces the balancer's connection counts, check results and differences from the fleet.
    pub(super) fn report(&mut self, BalancerReport { mut view, findings }: BalancerReport) {
        self.obeyed.clear();
        self.complete(&mut view);
        view.knows_scopes = true;
        self.usable_pools.clone_from(&view.pools);
        // An observer's findings would steer the balancers of other nodes.
        if !self.is_observing() {
            self.node.findings.report(&self.node.fleet, self.balancer.name(), findings);
        }
        self.balancer.report_all(view);
    }

    /// Replaces the counts and differences of these backends alone. The report must have all of their servers.
    pub(super) fn report_part(
        &mut self,
        names: &BTreeSet<String>,
        BalancerReport { mut view, .. }: BalancerReport,
    ) {
        view.carried.retain(|name, _| names.contains(name));
        self.obeyed.retain(|name, _| !view.carried.contains_key(name));
        self.complete(&mut view);
        self.balancer.report_part(view);
    }

    /// Adds to a driver's report what this node knows of the orders.
    fn complete(&mut self, view: &mut BalancerView) {
        // Notes are shown for each reported backend, so one that the balancer lacks is reported too.
        for name in view.differs.keys().chain(view.unusable.keys()) {
            view.carried.entry(name.clone()).or_insert(Carried { open: 0, obeys: true });
        }
        let held = self.desired.held.iter().chain(&self.scopes.held);
        for (name, why) in held.filter(|(name, _)| view.carried.contains_key(*name)) {
            note(&mut view.differs, name, why);
        }
        view.lingering.extend(self.scopes.held.clone());
        // A server may be closed for another reason than an order, and open again at any time.
        for (name, carried) in view.carried.iter_mut().filter(|(_, carried)| carried.obeys) {
            carried.obeys = self.desired.is_ordered(name);
            self.obeyed.extend(carried.obeys.then(|| (name.clone(), carried.open)));
        }
        for notes in [&mut view.unknown, &mut view.lingering] {
            notes.retain(|name, _| self.desired.draining.contains(name));
        }
    }

    /// Reports that a balancer which has answered before does not run. It has no connections, and starts from its files.
    pub(super) fn report_stopped(&mut self, why: &str) {
        let mut report = BalancerReport::default();
        report.view.fault = Some(BalancerStatus::new(BalancerCondition::Stopped, why));
        report.view.pools = self.usable_pools.take();
        self.report(report);
    }

    /// Reports that nothing can be said of the balancer's backends. Their drains wait.
    pub(super) fn report_silence(&self, condition: BalancerCondition, why: impl Into<String>) {
        self.balancer.report_silence(BalancerStatus::new(condition, why));
    }

    /// Reports that the agent does not know the desired state.
    pub(super) fn report_unsteered(&self) {
        if self.is_adrift() {
            self.report_silence(
                BalancerCondition::Outdated,
                "its agent does not have the fleet's state; see its log",
            );
        } else {
            self.report_silence(BalancerCondition::Starting, "its agent does not have the fleet's state yet");
        }
    }

    /// Lets the next [`Self::refresh`] read every change, even while the list has not come to rest.
    pub(super) fn hurry(&mut self) {
        self.inbox.empty_into(&mut self.desired.stale);
    }

    /// Waits for a change in the fleet, a query, or the end of the pause. Returns `false` when the agent stops.
    pub(super) async fn wait(&mut self, pause: Duration) -> bool {
        let mut pause = std::pin::pin!(tokio::time::sleep(pause));
        loop {
            tokio::select! {
                biased;
                _ = self.node.ended.wait_for(|ended| *ended) => return false, // also if the sender was dropped
                Some(query) = self.queries.recv() => break self.asked.push(query),
                () = self.inbox.due(self.size) => break,
                () = &mut pause => return true,
                Ok(()) = self.node.resolved.changed() => self.inbox.note_lookup(),
            }
        }
        self.hurry();
        true
    }
}
