//! The interface between one balancer's driver and the fleet.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use phalanx::lb::external::{
    Balancer, BalancerCondition, BalancerStatus, BalancerView, Carried, LoadQueries, LoadQuery,
    PoolMember, PoolServer, Unused,
};
use phalanx_lb::internals::FleetInternals;
use phalanx_node::util::files::{self, hidden_sibling};
use tokio::{sync::watch, time::Instant};

use super::{
    address_ledger::AddressLedger,
    background_file::BackgroundFile,
    desired::DesiredState,
    desired_backend::{DesiredBackend, DesiredBackends},
    drain_tracker::{
        DrainEvidence, DrainStatus, DrainTracker, Gate, ProcessSnapshot, describe_old_worker,
        evaluate_drain,
    },
    empty_state_guard::EmptyStateGuard,
    inbox::{ChangeInbox, multiply},
    report::{BalancerReport, append_note, mark_partly_used},
    scopes::{Scopes, ServerKey},
    shared_handles::LocalNode,
    watchdog::WatchedBalancer,
};
use crate::agent::{clock, sync::lock};

/// An agent that cannot follow the fleet within this timeout withdraws the verdicts of its previous
/// run. A normal restart syncs sooner.
const STALE_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval: a base, an increment per backend, and a maximum.
const POLL_INTERVAL_BASE: Duration = Duration::from_millis(50);
const POLL_INTERVAL_PER_BACKEND: Duration = Duration::from_micros(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The maximum interval between two polls while a drain waits. A drain can wait for days, and each
/// process snapshot costs tens of milliseconds, because the kernel walks its whole table of
/// sockets.
const DRAIN_POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);
/// The delay between two polls for a drain is the time that it has waited, divided by this.
const DRAIN_BACKOFF_DIVISOR: u32 = 4;

/// The interval between two polls of a balancer with that many `backends`, while something waits
/// for the result.
pub(super) fn poll_interval(backends: usize) -> Duration {
    let interval = POLL_INTERVAL_BASE + multiply(POLL_INTERVAL_PER_BACKEND, backends);
    interval.min(POLL_INTERVAL_MAX)
}

pub(super) struct Bridge {
    pub(super) node: LocalNode,
    pub(super) name: String,
    /// `None` for a template that feeds no balancer. Such a template is not reported to the fleet.
    balancer: Option<Arc<WatchedBalancer>>,
    pub(super) scopes: Scopes,
    pub(super) drain_tracker: DrainTracker,
    /// The file in which the drain tracker's ledger outlives the agent.
    ledger_file: Option<BackgroundFile>,
    inbox: Arc<ChangeInbox>,
    desired: DesiredState,
    queries: Option<LoadQueries>,
    /// Keeps a booting balancer from starting.
    files_pending: Option<watch::Receiver<()>>,
    start: StartPhase,
    final_poll: Option<watch::Receiver<()>>,
    /// The node is leaving, so its peers will keep the next report.
    pub(super) is_final_poll: bool,
    /// The queries that the driver has not taken yet.
    pending_queries: Vec<LoadQuery>,
    empty_state_guard: Option<EmptyStateGuard>,
    /// When the desired state was last known, or the agent started.
    desired_known_at: Instant,
    /// The number of the balancer's servers.
    server_count: usize,
    pools: ConfiguredPools,
    /// The pools that the balancer can use, according to its last report.
    usable_pools: Option<BTreeSet<String>>,
    /// The balancer takes all its backends from the shared list.
    follows_only_list: bool,
    /// The orders that the last report covered.
    reported_orders: BTreeSet<String>,
    /// The only orders that the balancer's files have; `None` if no other order waits for them.
    saved_orders: Option<BTreeSet<String>>,
    /// The time since which a reported order has needed another poll.
    pending_since: Option<Instant>,
    /// The time that the last poll and its report took; `None` until the first.
    last_poll_duration: Option<Duration>,
    logged_error: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StartPhase {
    /// The first lookup of a backend's name is pending.
    Resolving,
    Resolved,
    /// A [`Bridge::refresh`] has returned the desired state.
    Done,
}

/// The backends of a balancer's own configuration, by pool and name.
pub(super) type ConfiguredPools = BTreeMap<String, BTreeMap<String, PoolMember>>;

impl Bridge {
    /// Registers a balancer whose state outlives the agent in `file`.
    pub(super) fn new(node: &LocalNode, name: &str, file: Option<&Path>) -> Self {
        Self::with_balancer(node, Some(node.fleet.balancer(name)), name, file)
    }

    pub(super) fn with_balancer(
        node: &LocalNode,
        balancer: Option<Balancer>,
        name: &str,
        file: Option<&Path>,
    ) -> Self {
        let inbox = Arc::default();
        lock(&node.inboxes).push(Arc::clone(&inbox));

        let is_observing = node.fleet.is_observing();
        let is_steering = balancer.is_some() && !is_observing;
        let files_pending = if is_steering {
            Some(node.files_pending.subscribe())
        } else {
            None
        };

        let mut bridge = Self {
            node: node.clone(),
            name: balancer.as_ref().map_or(name, Balancer::name).into(),
            queries: balancer.as_ref().map(Balancer::load_queries),
            files_pending,
            start: StartPhase::Resolving,
            final_poll: Some(node.final_poll.subscribe()),
            is_final_poll: false,
            balancer: balancer.map(WatchedBalancer::new),
            scopes: Scopes::default(),
            drain_tracker: DrainTracker::default(),
            ledger_file: None,
            inbox,
            desired: DesiredState::default(),
            pending_queries: Vec::new(),
            empty_state_guard: None,
            desired_known_at: clock::now(),
            server_count: 0,
            pools: ConfiguredPools::new(),
            usable_pools: None,
            follows_only_list: false,
            reported_orders: BTreeSet::new(),
            saved_orders: None,
            pending_since: None,
            last_poll_duration: None,
            logged_error: None,
        };

        // An observer writes no files.
        if let Some(file) = file.filter(|_| !is_observing) {
            bridge.keep_state_beside(file);
        }

        let unknown_pools = None;
        bridge.report_unread(unknown_pools, Vec::new());
        bridge
    }

    /// Keeps what must outlive the agent beside the balancer's `file`, and loads what is there.
    pub(super) fn keep_state_beside(&mut self, file: &Path) {
        let mut ledger_file = BackgroundFile::new(hidden_sibling(file, "addresses"));
        if let Ok(saved) = files::read(ledger_file.path()) {
            self.drain_tracker.ledger = AddressLedger::from_saved(&saved);
            self.desired.saved_addresses = AddressLedger::saved_by_backend(&saved);
            ledger_file.assume_contents(&saved);
        }

        self.ledger_file = Some(ledger_file);
        self.empty_state_guard = Some(EmptyStateGuard::new(file));
    }

    /// Reports a balancer that has not been read yet. It can serve only the `pools`, and is known
    /// to have the `servers`.
    pub(super) fn report_unread(&self, pools: Option<BTreeSet<String>>, servers: Vec<PoolServer>) {
        let mut view = BalancerView::default();
        view.is_silent = true;
        view.knows_scopes = true;
        view.follows_only_list = self.follows_only_list;
        view.pools = pools;
        view.servers = servers;

        self.notify_fleet(|balancer| balancer.report(view));
        self.report_no_desired_state();
    }

    /// Marks the balancer as taking all its backends from the shared list: from these `pools`, or
    /// from any if `None`.
    pub(super) fn mark_uses_only_shared_list(&mut self, pools: Option<BTreeSet<String>>) {
        self.follows_only_list = true;

        if self.last_poll_duration.is_none() {
            self.report_unread(pools, Vec::new());
        }
    }

    pub(super) fn is_observing(&self) -> bool {
        self.node.fleet.is_observing()
    }

    /// Whether the desired state has been unknown for so long that the verdicts must be withdrawn
    /// from the balancer.
    pub(super) fn is_stale(&self) -> bool {
        self.desired_known_at.elapsed() >= STALE_TIMEOUT && !self.is_observing()
    }

    /// Brings the desired state up to date, and returns whether it has changed since the last call
    /// that returned `Some`. Returns `None` if the state is unknown, and the balancer must keep its
    /// orders.
    ///
    /// The next report confirms the drains that this call finds, so the driver must read its
    /// balancer in between.
    pub(super) fn refresh(&mut self) -> Option<bool> {
        if !self.node.fleet.is_synced() {
            self.desired.has_changed = true;
            return None;
        }

        for name in self.desired.take_stale(&self.node.fleet) {
            let view = self.node.fleet.view(&name);
            self.desired.update(&view, &self.node);
        }
        self.drain_tracker
            .retain_drains(|target| self.desired.is_ordered(target));

        let has_orders = self.desired_backends().values().any(|backend| {
            let stays_listed = backend.is_listed && !backend.is_leaving;
            backend.has_drain || stays_listed
        });
        let is_state_trusted = match &mut self.empty_state_guard {
            Some(guard) if !self.node.fleet.is_frozen() => {
                guard.admit(&self.node.cluster, has_orders)
            }
            _ => true,
        };

        // A restart must not drop the backends whose first lookup is pending. Later lookups delay
        // nothing.
        if self.start == StartPhase::Resolving && self.desired.unresolved.is_empty() {
            self.start = StartPhase::Resolved;
        }

        if !is_state_trusted || self.start == StartPhase::Resolving {
            return None;
        }

        self.desired_known_at = clock::now();
        self.start = StartPhase::Done;
        let has_changed = std::mem::take(&mut self.desired.has_changed);

        // The floor may release a scope's order that it holds back at any time.
        Some(has_changed || !self.scopes.decisions.hold_reasons.is_empty())
    }

    /// The desired state as of the last [`Self::refresh`].
    pub(super) const fn desired_backends(&self) -> &DesiredBackends {
        &self.desired.backends
    }

    /// The desired state for a balancer that takes all its backends from the shared list: each
    /// backend once for each of its pools. The backends that pass `balancer_has` get the orders on
    /// their scopes.
    pub(super) fn listed_backends(
        &mut self,
        balancer_has: impl Fn(&DesiredBackend) -> bool,
    ) -> Vec<Arc<DesiredBackend>> {
        let mut backends: Vec<_> = self
            .desired_backends()
            .values()
            .flat_map(DesiredBackend::in_each_pool)
            .collect();

        let servers: Vec<_> = backends
            .iter()
            .filter(|backend| balancer_has(backend))
            .map(|backend| backend.server())
            .collect();
        self.follow_scopes(&servers);

        for backend in &mut backends {
            let key = backend.server_key();
            if let Some(mut scoped) = self.scopes.apply_orders(&key, Some(backend)) {
                scoped.weight = scoped.scope_weight.or(scoped.weight);
                *backend = Arc::new(scoped);
            }
        }

        backends
    }

    /// Decides on the orders for the scopes of the balancer's servers.
    pub(super) fn follow_scopes(&mut self, servers: &[PoolServer]) {
        let previously_excluded = self.scopes.decisions.excluded.clone();
        self.scopes
            .follow(&self.node.fleet, servers, &self.desired.backends);
        self.server_count = servers.len();

        if self.scopes.decisions.excluded != previously_excluded {
            self.send_pools();
        }
    }

    /// Puts the pools of the balancer's own configuration under the floor.
    pub(super) fn report_pools(&mut self, pools: ConfiguredPools) {
        if self.pools != pools {
            self.pools = pools;
            self.send_pools();
        }
    }

    fn notify_fleet(&self, notify: impl FnOnce(&WatchedBalancer)) {
        if let Some(balancer) = &self.balancer {
            notify(balancer);
        }
    }

    fn send_pools(&self) {
        let mut pools = self.pools.clone();
        for (pool, name) in self.scopes.decisions.excluded.iter().cloned() {
            let members = pools.entry(pool).or_default();
            members.insert(name, PoolMember::Ordered);
        }

        self.notify_fleet(|balancer| balancer.handle.report_pools(pools));
    }

    /// Counts a server for its backend, and for each of its scopes that has an order.
    pub(super) fn count_server(
        &self,
        report: &mut BalancerReport,
        server: &ServerKey,
        open: u64,
        gate: &Gate,
    ) {
        let (_, backend) = server;
        report.count(backend, open, gate);

        for scope in self.scopes.names_for(server) {
            report.count(scope, open, gate);
        }
    }

    /// Records that the balancer's file differs from the fleet at a backend. An observer adds the
    /// state that it would write.
    pub(super) fn add_difference(
        &self,
        report: &mut BalancerReport,
        backend: &DesiredBackend,
        text: &str,
    ) {
        let text = if self.is_observing() {
            format!("{text}, with it {}", backend.state)
        } else {
            text.into()
        };
        report.view.differs.insert(backend.name.clone(), text);
    }

    pub(super) fn has_drains(&self) -> bool {
        !self.desired.draining.is_empty()
    }

    /// Whether the last report has left a drain waiting for this balancer.
    pub(super) const fn blocks_drain(&self) -> bool {
        self.pending_since.is_some()
    }

    /// The delay after the last report until a drain needs the next; `None` if no drain waits for
    /// this balancer.
    pub(super) fn drain_poll_delay(&self) -> Option<Duration> {
        // No drain waits for a template that feeds no balancer.
        let _balancer = self.balancer.as_ref()?;

        let mut orders = self.desired.draining.values();
        if orders.any(|order| !self.reported_orders.contains(order)) {
            return Some(Duration::ZERO);
        }

        // Back off as the drain goes on, and wait for at least as long as a poll takes.
        let pending_since = self.pending_since?;
        let waited = pending_since.elapsed();
        let poll_duration = self.last_poll_duration?;
        let backoff = DRAIN_POLL_INTERVAL_MAX.min(waited / DRAIN_BACKOFF_DIVISOR);
        Some(backoff.max(poll_duration))
    }

    /// Returns the queries for the balancer's load. The driver drops them once it has reported a
    /// fresh count.
    pub(super) fn take_queries(&mut self) -> Vec<LoadQuery> {
        std::mem::take(&mut self.pending_queries)
    }

    /// Notes that the current poll runs the operator's commands, which may take a few seconds.
    pub(super) fn begin_command(&self) {
        self.notify_fleet(WatchedBalancer::begin_command);
    }

    /// Whether the balancer counts as outdated until the next report, since a poll was stuck.
    pub(super) fn is_report_overdue(&self) -> bool {
        self.balancer
            .as_ref()
            .is_some_and(|balancer| balancer.is_overdue())
    }

    /// Replaces the balancer's connection counts, check results and differences from the fleet.
    pub(super) fn report(&mut self, report: BalancerReport) {
        let BalancerReport {
            mut view,
            evidence: mut evidence_by_target,
            removed_backends_gate,
            check_results,
            can_close,
            ignores_standbys_in,
        } = report;

        // The details of a backend are displayed only if it is reported, so a backend that is
        // missing from the serving process is reported too.
        for name in self.other_backends(&view, &evidence_by_target) {
            let entry = evidence_by_target.entry(name);
            entry.or_insert_with(|| DrainEvidence {
                gate: removed_backends_gate.clone(),
                ..DrainEvidence::default()
            });
        }

        let pending_since = self.pending_since.take().unwrap_or_else(clock::now);
        for (name, evidence) in evidence_by_target {
            let is_pending = self.add_target_status(&mut view, name, evidence);
            if is_pending {
                self.pending_since = Some(pending_since);
            }
        }

        self.add_hold_reasons(&mut view);
        if !can_close {
            self.add_unclosable_connections(&mut view);
        }
        mark_partly_used(&mut view);

        self.reported_orders = self.desired.draining.values().cloned().collect();
        view.read_after = Some(self.reported_orders.clone());
        view.knows_scopes = true;
        view.follows_only_list = self.follows_only_list;
        self.usable_pools.clone_from(&view.pools);
        view.stays_in_zone = self.zone_preferences(&view, &ignores_standbys_in);

        // An observer's check results would steer the balancers of other nodes.
        if !self.is_observing() {
            let host_results = &self.node.check_results;
            host_results.report(&self.node.fleet, &self.name, check_results);
        }
        self.notify_fleet(|balancer| balancer.report(view));

        self.save_ledger();
        self.last_poll_duration = Some(self.desired_known_at.elapsed());
    }

    /// For each of the balancer's pools with `prefer-zone`, whether its requests stay in the zone.
    fn zone_preferences(
        &self,
        view: &BalancerView,
        ignores_standbys_in: &BTreeSet<String>,
    ) -> BTreeMap<String, bool> {
        if view.status().condition == BalancerCondition::Stopped {
            return BTreeMap::new();
        }

        let mut preferences = self.node.fleet.zone_preferences();
        preferences.retain(|pool, _| view.pools.as_ref().is_none_or(|pools| pools.contains(pool)));

        for (pool, stays) in &mut preferences {
            if ignores_standbys_in.contains(pool) || self.is_observing() {
                *stays = false;
            }
        }
        preferences
    }

    /// The backends that must be reported even if the driver has no `evidence` on them.
    fn other_backends(
        &self,
        view: &BalancerView,
        evidence: &BTreeMap<String, DrainEvidence>,
    ) -> Vec<String> {
        let ledger = &self.drain_tracker.ledger;
        let draining = self.desired.draining.keys();
        let only_in_ledger =
            draining.filter(|name| !evidence.contains_key(*name) && ledger.knows(name));

        view.differs
            .keys()
            .chain(view.unusable.keys())
            .chain(ledger.connected_backends())
            .chain(only_in_ledger)
            .cloned()
            .collect()
    }

    /// Adds a target's load to the view, and the status of its drain if it has one. Returns
    /// whether that drain is still pending.
    fn add_target_status(
        &mut self,
        view: &mut BalancerView,
        name: String,
        mut evidence: DrainEvidence,
    ) -> bool {
        evidence.open += self.drain_tracker.ledger.open_count(&name);

        // A server may be closed for another reason than an order, and open again at any time.
        let is_ordered = self.desired.is_ordered(&name);
        let is_order_applied = is_ordered && evidence.gate.is_closed();
        let load = Carried {
            open: evidence.open,
            obeys: is_order_applied,
        };
        view.carried.insert(name.clone(), load);
        if is_ordered && !is_order_applied {
            view.unused.insert(name.clone(), vec![Unused::by_order()]);
        }

        if !is_ordered || !self.desired.draining.contains_key(&name) {
            return false;
        }

        self.drain_tracker.complete_evidence(&name, &mut evidence);
        if evidence.gate.is_closed()
            && let Some((worker, _)) = evidence.old_worker
        {
            view.old_workers
                .insert(name.clone(), describe_old_worker(worker));
        }

        let mut status = evaluate_drain(evidence);
        if matches!(status, DrainStatus::Drained { .. })
            && let Some(reason) = self.unconfirmed_reason(&name)
        {
            status = DrainStatus::Unknown { reason };
        }
        let is_pending = !matches!(status, DrainStatus::Drained { .. });

        let (details, text) = match status {
            DrainStatus::Drained { caveat } => (&mut view.caveats, caveat),
            DrainStatus::DrainedExceptOldWorker(worker) => (&mut view.old_workers, Some(worker)),
            DrainStatus::Open { reason } => (&mut view.lingering, reason),
            DrainStatus::Unknown { reason } => (&mut view.unknown, Some(reason)),
        };
        if let Some(text) = text {
            details.insert(name, text);
        }

        is_pending
    }

    /// Adds the reasons for which this node holds orders back.
    fn add_hold_reasons(&self, view: &mut BalancerView) {
        let backend_reasons = self.desired.hold_reasons.iter();
        for (name, reason) in backend_reasons.chain(&self.scopes.decisions.hold_reasons) {
            if view.carried.contains_key(name) {
                append_note(&mut view.differs, name, reason);
            }
        }

        view.lingering
            .extend(self.scopes.decisions.hold_reasons.clone());
    }

    /// Adds a note to each backend with open connections that its drain is meant to close.
    fn add_unclosable_connections(&self, view: &mut BalancerView) {
        for name in self.desired.closing.keys() {
            let has_connections = view.carried.get(name).is_some_and(|load| load.open > 0);
            if has_connections {
                append_note(
                    &mut view.lingering,
                    name,
                    "this balancer cannot be told to close them",
                );
            }
        }
    }

    /// The reason why a drain is not confirmed, although the balancer has nothing open for it.
    fn unconfirmed_reason(&self, target: &str) -> Option<String> {
        let order = self.desired.draining.get(target)?;
        if self
            .saved_orders
            .as_ref()
            .is_some_and(|saved| !saved.contains(order))
        {
            return Some(
                "its agent is still saving the order for a restart of the balancer".into(),
            );
        }

        self.drain_tracker.hidden_reason().cloned()
    }

    /// Leaves the drains that were not reported yet unconfirmed, until [`Self::end_save`].
    pub(super) fn hold_drains_for_save(&mut self) {
        self.saved_orders
            .get_or_insert_with(|| self.reported_orders.clone());
    }

    pub(super) fn end_save(&mut self) {
        self.saved_orders = None;
    }

    /// A directory that cannot be written is reported for the balancer's own file.
    fn save_ledger(&mut self) {
        if let Some(file) = &mut self.ledger_file {
            file.save_eventually(&self.drain_tracker.ledger.serialize());
        }
    }

    /// Reports that a balancer which has answered before does not run. It has no connections, and
    /// starts from its files.
    pub(super) fn report_stopped(&mut self, reason: &str) {
        self.report_stopped_with(reason, BalancerReport::default());
    }

    /// Like [`Self::report_stopped`], with a `report` on the backends that the files would not keep
    /// out.
    pub(super) fn report_stopped_with(&mut self, reason: &str, mut report: BalancerReport) {
        let no_processes = ProcessSnapshot::default();
        let is_loaded = true;
        self.drain_tracker
            .on_snapshot(no_processes, is_loaded, clock::now());

        report.view.fault = Some(BalancerStatus::new(BalancerCondition::Stopped, reason));
        report.view.pools = self.usable_pools.take();
        self.report(report);
    }

    /// Reports that the state of the balancer's backends is unknown. Their drains wait.
    pub(super) fn report_unknown_state(
        &self,
        condition: BalancerCondition,
        reason: impl Into<String>,
    ) {
        self.notify_fleet(|balancer| {
            let status = BalancerStatus::new(condition, reason);
            balancer.report_silence(status);
        });
    }

    /// Reports that the agent does not know the desired state.
    pub(super) fn report_no_desired_state(&self) {
        if self.is_stale() {
            self.report_unknown_state(
                BalancerCondition::Outdated,
                "its agent does not have the fleet's state; see its log",
            );
        } else {
            self.report_unknown_state(
                BalancerCondition::Starting,
                "its agent does not have the fleet's state yet",
            );
        }
    }

    /// Logs the driver's current error, or its recovery from one, unless that was logged last.
    pub(super) fn log_error(&mut self, error: Option<String>) {
        if error == self.logged_error {
            return;
        }

        let balancer = self.name.as_str();
        if let Some(error) = &error {
            tracing::warn!(
                balancer,
                advice = "`phalanx doctor` tries the balancer and its files; while the balancer runs, drains wait until the fault has ended",
                "{error}"
            );
        } else {
            tracing::info!(balancer, "the balancer's fault has ended");
        }

        self.logged_error = error;
    }

    /// Lets the next [`Self::refresh`] read every change, even one that is still being debounced.
    pub(super) fn flush_inbox(&mut self) {
        self.inbox.drain_into(&mut self.desired.stale);
    }

    /// Lets a booting balancer start, if the driver has had the desired state for its files.
    pub(super) fn allow_boot(&mut self) {
        if self.start == StartPhase::Done {
            self.files_pending = None;
        }
    }

    /// Waits for a change in the fleet, a query, or the end of the `delay`. Returns `false` when
    /// the agent stops.
    pub(super) async fn wait(&mut self, delay: Duration) -> bool {
        self.allow_boot();

        self.notify_fleet(WatchedBalancer::end_poll);
        let is_running = self.wait_for_input(delay).await;
        self.notify_fleet(WatchedBalancer::begin_poll);
        is_running
    }

    async fn wait_for_input(&mut self, delay: Duration) -> bool {
        if self.is_final_poll {
            self.final_poll = None;
        }

        let mut timer = std::pin::pin!(tokio::time::sleep(delay));
        loop {
            tokio::select! {
                biased;
                // This branch is also taken if the sender was dropped.
                _ = self.node.shutdown.wait_for(|is_set| *is_set) => return false,
                Some(()) = final_poll_requested(self.final_poll.as_mut()) => {
                    self.is_final_poll = true;
                    break;
                }
                Some(query) = next_query(self.queries.as_mut()) => {
                    self.pending_queries.push(query);
                    break;
                }
                () = self.inbox.wait_until_due(self.server_count) => break,
                () = &mut timer => return true,
                Ok(()) = self.node.dns_changes.changed() => self.inbox.on_lookup(),
            }
        }

        self.flush_inbox();
        true
    }
}

/// Waits for the request for a final poll. Returns `None` if none can come any more.
async fn final_poll_requested(receiver: Option<&mut watch::Receiver<()>>) -> Option<()> {
    let receiver = receiver?;
    receiver.changed().await.ok()
}

/// Waits for a query for the balancer's load. Returns `None` if none can come any more.
async fn next_query(queries: Option<&mut LoadQueries>) -> Option<LoadQuery> {
    let queries = queries?;
    queries.recv().await
}
