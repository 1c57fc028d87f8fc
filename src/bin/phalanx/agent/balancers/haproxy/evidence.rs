//! Builds the agent's report on each backend from HAProxy's current worker and its old ones.
//!
//! An *order* is an operator's request to the fleet, such as a drain. A *scope* is a name by which
//! an order selects servers, such as a backend in one pool (`api/web-1`) or an address. A *slot* is
//! a spare server that gets the address of a backend from the fleet's shared list. A server's
//! *gate* says whether a new request to it can begin.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use phalanx::lb::external::{BalancerCondition, BalancerStatus};

use super::{
    HaProxy, STOPPED_MESSAGE,
    diagnose::is_same_file,
    runtime_state::{AdminState, Row, ServerId},
};
use crate::agent::{
    balancers::{
        address_ledger::Addresses,
        drain_tracker::{Gate, ProcessSnapshot},
        report::{BalancerReport, append_note},
        scopes::ServerKey,
    },
    clock,
};

const FORGETFUL_MESSAGE: &str = "HAProxy does not run, and would start without the drain, since it loads no state file; see phalanx doctor";

impl HaProxy {
    /// Reports check results, connections and differences to the fleet. First handles the old
    /// workers, which may end some of their connections.
    pub(super) async fn report(&mut self) {
        self.track_old_workers().await;

        let check_results = self.check_results.update(
            &self.runtime,
            &self.reconciler.slots,
            self.bridge.desired_backends(),
            &self.settings,
        );
        let mut report = BalancerReport {
            check_results,
            can_close: true,
            ..BalancerReport::default()
        };
        report.view.differs.clone_from(&self.plan.differences);
        report.view.unusable.clone_from(&self.plan.unusable);

        let sections = self.runtime.sections(&self.settings);
        report.view.pools = Some(sections.into_keys().map(Into::into).collect());

        self.count_current_worker(&mut report);
        self.add_unused(&mut report);
        self.report_zones(&mut report.view);

        if let Some(reason) = self.refusal() {
            for text in report.view.differs.values_mut() {
                text.clone_from(&reason);
            }
            report.view.is_silent = true;
            report.view.fault = Some(BalancerStatus::new(BalancerCondition::Refusing, reason));
        }

        report.view.servers = self.reconciler.pool_servers(&self.runtime, &self.settings);
        self.bridge.report(report);
    }

    /// Reports that HAProxy does not run. That confirms a drain only if the next HAProxy starts
    /// with it.
    pub(super) fn report_stopped(&mut self) {
        let mut report = BalancerReport::default();

        // A host that shuts down departs all the same. At its boot, HAProxy waits for the agent.
        if !self.bridge.is_final_poll {
            self.add_forgetful_servers(&mut report);
        }

        let resolved = self.resolved_addresses();
        self.bridge.drain_tracker.ledger.set_listed(resolved);
        self.bridge.report_stopped_with(STOPPED_MESSAGE, report);
    }

    /// Adds the servers that would start in service, whatever their orders. A slot starts empty.
    fn add_forgetful_servers(&self, report: &mut BalancerReport) {
        let loads_file = self.loads_state_file();

        for (row, key) in self.backends() {
            let section = self.config.sections.get(row.pool());
            let loads_state = loads_file && section.is_none_or(|section| section.loads_state);
            if !loads_state && !self.reconciler.slots.is_slot(&row.id) {
                let gate = Gate::Unknown(FORGETFUL_MESSAGE.into());
                self.bridge.count_server(report, &key, 0, &gate);
            }
        }
    }

    /// Whether HAProxy's configuration names the agent's state file. If the agent cannot read that
    /// configuration, its own setting says so.
    fn loads_state_file(&self) -> bool {
        let Some(agent_file) = self.location.state_file() else {
            return false;
        };

        match &self.config.state_file {
            Some(named) => named.is_relative() || is_same_file(agent_file, named),
            None => self.config.sections.is_empty(),
        }
    }

    /// The managed servers that have a backend.
    pub(super) fn backends(&self) -> impl Iterator<Item = (&Row, ServerKey)> {
        let rows = self.runtime.rows.iter();
        let managed = rows.filter(|row| self.settings.has_pool(row.pool()));

        managed.filter_map(|row| {
            let name = self.reconciler.slots.backend_at(&row.id)?;
            let key = (row.pool().into(), name.into());
            Some((row, key))
        })
    }

    /// The address of each managed server, with the name of its backend.
    pub(super) fn addresses(&self) -> Addresses {
        self.backends()
            .filter_map(|(row, (_pool, name))| {
                let address = row.address()?;
                Some((address, name))
            })
            .collect()
    }

    /// The addresses of the backends that are listed by a host name. A restarted agent needs them if
    /// no name server answers.
    fn resolved_addresses(&self) -> Addresses {
        let backends = self.bridge.desired_backends().values();
        backends
            .filter(|backend| backend.host.is_some())
            .filter_map(|backend| Some((backend.address?, backend.name.clone())))
            .collect()
    }

    /// Adds the current worker's servers to the report, and marks the backends that fail HAProxy's
    /// checks in every section as unusable. Replaces `counted_scopes`.
    fn count_current_worker(&mut self, report: &mut BalancerReport) {
        // For each backend, whether HAProxy's checks fail in all its sections.
        let mut down_everywhere = BTreeMap::new();
        let mut counted_scopes = BTreeMap::new();

        for (row, key) in self.backends() {
            let scopes = self.count_row(report, row, &key);
            if !scopes.is_empty() {
                counted_scopes.insert(row.server_id(), scopes);
            }

            if self.reconciler.slots.is_fallback_slot(&row.id) {
                continue;
            }

            let (pool, name) = key;
            let members = report.view.members.entry(pool).or_default();
            members.push(name.clone());

            let is_down_everywhere = down_everywhere.entry(name).or_insert(true);
            if !self.runtime.traffic_of(row).is_down {
                *is_down_everywhere = false;
            }
        }
        self.counted_scopes = counted_scopes;

        for (name, is_down) in down_everywhere {
            if !is_down {
                continue;
            }

            let backend = self.bridge.desired_backends().get(&name);
            if backend.is_none_or(|backend| backend.is_ready()) {
                let unusable = &mut report.view.unusable;
                append_note(unusable, &name, "HAProxy's own checks fail");
            }
        }
    }

    /// Adds one server to the report, and returns the scopes for which it was counted.
    fn count_row(
        &self,
        report: &mut BalancerReport,
        row: &Row,
        key: &ServerKey,
    ) -> BTreeSet<String> {
        if let Some(refusal) = self.refused_commands.get(&row.id) {
            let (_, name) = key;
            report.view.differs.insert(name.clone(), refusal.clone());
        }

        let traffic = self.runtime.traffic_of(row);
        let problem = self.problem(row);
        let sticky_timeout = self.settings.sticky_timeout();
        let mut gate = self.sticky.gate(row, traffic, sticky_timeout);
        if matches!(gate, Gate::Open(_))
            && let Some(cause) = &problem
        {
            gate = Gate::Unknown(cause.clone());
        }

        if !self.runtime.traffic.contains_key(&row.id) {
            gate = Gate::Unknown("HAProxy's statistics lack the server".into());
        }

        report.add_error(BalancerCondition::Refusing, problem);
        self.bridge.count_server(report, key, traffic.open, &gate);

        let mut scopes: BTreeSet<String> =
            self.bridge.scopes.names_for(key).map(Into::into).collect();
        if traffic.open > 0 {
            // A server that DNS has given another address keeps the connections to its previous
            // one.
            for former in self.former_scopes(&row.id, &scopes) {
                report.count(&former, traffic.open, &Gate::Closed);
                scopes.insert(former);
            }
        }

        scopes
    }

    /// The reason why a server is not in its desired state: HAProxy has refused a command, or the
    /// server is ready again.
    fn problem(&self, row: &Row) -> Option<String> {
        if let Some(refusal) = self.refused_commands.get(&row.id) {
            return Some(refusal.clone());
        }

        let is_ready = row.admin_state() == AdminState::Ready;
        if !is_ready || !self.reconciler.is_ordered_out(&row.id) {
            return None;
        }

        Some(format!(
            "{}/{} takes requests in spite of an order",
            row.pool(),
            row.name()
        ))
    }

    /// The draining scopes for which a server was last counted, and which are not among its
    /// `current` ones.
    fn former_scopes(&self, server_id: &ServerId, current: &BTreeSet<String>) -> Vec<String> {
        let Some(counted) = self.counted_scopes.get(server_id) else {
            return Vec::new();
        };

        let backends = self.bridge.desired_backends();
        let mut former = Vec::new();
        for scope in counted.difference(current) {
            if backends.get(scope).is_some_and(|backend| backend.has_drain) {
                former.push(scope.clone());
            }
        }

        former
    }

    /// Gives the drain tracker a snapshot of the old workers, and ends those of their connections
    /// that are past `--then-close`. The snapshot is empty if nothing depends on it. The current
    /// worker counts its own connections.
    async fn track_old_workers(&mut self) {
        // Beside these, the ledger lists the addresses that old workers may still use. It has those
        // only from a reload until the workers have exited.
        let resolved = self.resolved_addresses();
        let known = &self.bridge.drain_tracker.ledger.known_addresses;
        let is_needed = self.bridge.has_drains() || !known.is_subset(&resolved);
        let snapshot = if is_needed {
            self.processes.snapshot(&self.runtime).await
        } else {
            ProcessSnapshot::default()
        };

        if !snapshot.open.is_empty() && !self.bridge.is_observing() {
            self.close_in_old_workers(&snapshot.old).await;
        }

        let listed = if snapshot.old.is_empty() {
            resolved
        } else {
            self.addresses()
        };

        let tracker = &mut self.bridge.drain_tracker;
        tracker.ledger.set_listed(listed);

        let is_loaded = true;
        tracker.on_snapshot(snapshot, is_loaded, clock::now());
    }

    /// Ends the old workers' connections to the backends that are past `--then-close`. A reload may
    /// have renamed a server, and a slot may have had another backend, so the section and the
    /// address identify them.
    async fn close_in_old_workers(&mut self, workers: &BTreeSet<u32>) {
        let mut closing_addresses = Vec::new();
        for row in &self.runtime.rows {
            if self.reconciler.is_ordered_to_close(&row.id) {
                closing_addresses.push((row.pool(), row.address()));
            }
        }

        let backends = self.bridge.desired_backends();
        if !backends.values().any(|backend| backend.is_closing) {
            return;
        }

        self.processes
            .close_connections(workers, |(pool, name): &ServerId, address: SocketAddr| {
                if closing_addresses.contains(&(pool, Some(address))) {
                    return true;
                }

                let backend = backends.get(&**name);
                backend.is_some_and(|backend| backend.is_closing)
            })
            .await;
    }
}
