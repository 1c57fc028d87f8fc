//! Computes the commands that reconcile an HAProxy with the fleet. This module decides the desired
//! state of each server, and `server` the commands that lead to it.
//!
//! An *order* is an operator's request to the fleet, such as a drain. A *verdict* is the fleet's
//! decision that a backend is unhealthy. A *slot* is a spare server for a listed backend.
//!
//! The *shared list* is the fleet's list of backends. A *scope* is a name by which an order selects
//! servers, such as a backend in one pool (`api/web-1`) or an address. A server's *row* is its line
//! in `show servers state`, and a *plan* is the commands and differences for all servers.

mod server;
#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use phalanx::lb::{BackendState, external::PoolServer};

use self::server::{DesiredServer, ManagedServer};
use super::{
    command::{ServerChange, SetServer},
    config::{ConfigFiles, Section, ServerLine},
    files::AppliedState,
    health::SectionServer,
    runtime_state::{AdminState, Row, RuntimeState, ServerId, Traffic},
    settings::HaProxySettings,
    slots::{SpareServers, UNRESOLVED_SLOTS_MESSAGE},
};
use crate::agent::balancers::{
    desired_backend::{DesiredBackend, DesiredBackends, weight_scaler},
    report::{append_note, tally},
    scopes::Scopes,
};

const WEIGHT_MAX: u32 = 256;

/// Computes an HAProxy's commands, and remembers the values that phalanx has set and not reverted.
#[derive(Default)]
pub(super) struct Reconciler {
    servers: BTreeMap<ServerId, Box<ManagedServer>>,
    pub(super) slots: SpareServers,
    /// The listed backends that have no slot, each with the reason.
    unplaced: BTreeMap<String, String>,
}

#[derive(Debug, Default)]
pub(super) struct ServerChanges {
    pub(super) commands: Vec<SetServer>,
    /// Descriptions of where HAProxy differs from the fleet, by backend.
    pub(super) differences: BTreeMap<String, String>,
    /// The listed backends that HAProxy cannot use, each with the reason.
    pub(super) unusable: BTreeMap<String, String>,
}

/// The inputs of a plan, besides HAProxy's runtime state.
pub(super) struct PlanInputs<'a> {
    pub(super) backends: &'a DesiredBackends,
    pub(super) scopes: &'a Scopes,
    /// The servers for which a drain means maintenance.
    pub(super) due_for_maint: &'a BTreeSet<ServerId>,
    pub(super) settings: &'a HaProxySettings,
    pub(super) config: &'a ConfigFiles,
    /// Maintenance may end a server's connections.
    pub(super) may_close_connections: bool,
    /// HAProxy or the agent has started, or a command was lost, since the last plan.
    pub(super) is_fresh_start: bool,
    /// Returns which servers of a section the fleet's verdicts take out.
    pub(super) excluded_by_health: &'a dyn Fn(&[SectionServer<'_>]) -> Vec<bool>,
}

impl Reconciler {
    pub(super) fn new(applied: BTreeMap<ServerId, AppliedState>) -> Self {
        let servers = applied
            .into_iter()
            .map(|(id, state)| (id, Box::new(ManagedServer::new(state))))
            .collect();

        Self {
            servers,
            ..Self::default()
        }
    }

    /// The applied state to save for the next start of HAProxy or the agent.
    pub(super) fn applied_states(&self) -> impl Iterator<Item = (&ServerId, &AppliedState)> {
        self.servers
            .iter()
            .map(|(id, server)| (id, &server.applied))
            .filter(|(_, applied)| **applied != AppliedState::default())
    }

    /// The state that an order has given a server.
    pub(super) fn applied_order(&self, server_id: &ServerId) -> Option<AdminState> {
        let server = self.servers.get(server_id)?;
        let applied = &server.applied;
        if applied.is_verdict {
            return None;
        }

        applied.order.filter(|order| *order != AdminState::Ready)
    }

    /// Whether the fleet's checks have taken a server out.
    pub(super) fn has_verdict(&self, server_id: &ServerId) -> bool {
        self.servers
            .get(server_id)
            .is_some_and(|server| server.applied.is_verdict)
    }

    /// Whether an order requires a server to be out of service.
    pub(super) fn is_ordered_out(&self, server_id: &ServerId) -> bool {
        self.desired(server_id)
            .is_some_and(DesiredServer::is_ordered_out)
    }

    /// Whether a server has the weight 0 only because its pool prefers the zone.
    pub(super) fn is_standing_by(&self, server_id: &ServerId) -> bool {
        self.desired(server_id)
            .is_some_and(|desired| desired.is_standing_by)
    }

    /// Whether an order takes a server out, and requires its connections to be ended.
    pub(super) fn is_ordered_to_close(&self, server_id: &ServerId) -> bool {
        self.desired(server_id)
            .is_some_and(|desired| desired.is_ordered_out() && desired.is_closing)
    }

    fn desired(&self, server_id: &ServerId) -> Option<&DesiredServer> {
        let server = self.servers.get(server_id)?;
        server.desired.as_ref()
    }

    /// The managed servers that have a backend, under its name.
    pub(super) fn pool_servers(
        &self,
        runtime: &RuntimeState,
        settings: &HaProxySettings,
    ) -> Vec<PoolServer> {
        let host_counts = tally(runtime.rows.iter().map(|row| (row.pool(), row.host_name())));
        let mut servers = Vec::with_capacity(runtime.rows.len());

        for row in &runtime.rows {
            if !settings.has_pool(row.pool()) {
                continue;
            }
            let Some(name) = self.slots.backend_at(&row.id) else {
                continue;
            };

            let mut server = PoolServer::default();
            server.pool = row.pool().into();
            server.name = name.into();
            server.address = if row.is_unresolved() {
                None
            } else {
                row.address()
            };
            server.weight = self.reported_weight(row);

            if !self.slots.is_slot(&row.id) {
                server.is_backup = runtime.traffic_of(row).is_backup;
                server.is_dynamic = row.is_dynamic(&host_counts);
                server.host = if server.is_dynamic {
                    None
                } else {
                    row.host_name().map(Into::into)
                };
            }

            servers.push(server);
        }

        servers
    }

    /// A server's weight apart from `prefer-zone`. A fallback slot only repeats another server.
    fn reported_weight(&self, row: &Row) -> Option<u32> {
        if self.slots.is_fallback_slot(&row.id) {
            None
        } else if self.is_standing_by(&row.id) {
            Some(row.initial_weight)
        } else {
            Some(row.weight)
        }
    }

    /// Assigns the slots for the plan that follows.
    pub(super) fn fill_slots(
        &mut self,
        runtime: &RuntimeState,
        backends: &DesiredBackends,
        settings: &HaProxySettings,
    ) {
        let applied = |id: &ServerId| self.servers.get(id).map(|server| &server.applied);
        self.unplaced = self.slots.fill(runtime, backends, settings, applied);
    }

    pub(super) fn is_slot(&self, row: &Row, settings: &HaProxySettings) -> bool {
        let applied = self.servers.get(&row.id).map(|server| &server.applied);
        SpareServers::qualifies_as_slot(row, applied, settings)
    }

    /// Records the configuration line from which a server has started. If the server `is_pinned` by
    /// a row of the state file to another port than the line's, corrects the `row` and returns the
    /// command for that.
    pub(super) fn on_start(
        &mut self,
        row: &mut Row,
        line: &ServerLine,
        is_pinned: bool,
    ) -> Option<SetServer> {
        let current = row.address()?;
        let applied = &mut self.servers.entry(row.server_id()).or_default().applied;

        if applied.address.is_some() {
            let resolved = applied.configured.unwrap_or(current);
            applied.configured = Some(line.address(resolved));
            return None;
        }

        let address = SocketAddr::new(current.ip(), line.port);
        let differs_only_in_port = current != address && line.has_host_of(row);
        if !is_pinned || !differs_only_in_port {
            return None;
        }

        Some(ServerChange::Address(address).apply_to(row))
    }

    /// Returns the commands that revert the states that verdicts have set, and updates the rows as
    /// if they had succeeded.
    pub(super) fn lift_verdicts(&mut self, runtime: &mut RuntimeState) -> Vec<SetServer> {
        let mut commands = Vec::new();
        for row in &mut runtime.rows {
            let Some(server) = self.servers.get_mut(&row.id) else {
                continue;
            };
            if !server.applied.is_verdict {
                continue;
            }

            if server.applied.order == Some(row.admin_state()) {
                commands.push(ServerChange::State(AdminState::Ready).apply_to(row));
            }

            server.applied.order = Some(AdminState::Ready);
            server.applied.is_verdict = false;
            server.desired = None;
        }

        commands
    }

    /// Compares the `runtime` state with the desired backends, and updates its rows as if the
    /// commands had succeeded. Forgets the servers that no longer exist, and moves the backends
    /// without a slot into the plan.
    pub(super) fn reconcile(
        &mut self,
        runtime: &mut RuntimeState,
        inputs: &PlanInputs<'_>,
    ) -> ServerChanges {
        if inputs.is_fresh_start {
            self.adopt_standby_weights(runtime);
        }

        let mut desired_servers = self.desired_servers(runtime, inputs);
        let mut plan = ServerChanges {
            unusable: std::mem::take(&mut self.unplaced),
            ..ServerChanges::default()
        };

        self.servers
            .retain(|id, _| desired_servers.contains_key(id));

        for row in &mut runtime.rows {
            if let Some(desired) = desired_servers.remove(&row.id) {
                let traffic = runtime.traffic.get(&row.id);
                self.reconcile_row(row, traffic, &desired, inputs, &mut plan);
            }
        }

        // Standbys come in before the zone's servers go out, and leave after those have returned.
        if !inputs.settings.zone_pools.is_empty() {
            plan.commands.sort_by_key(SetServer::rank);
        }

        plan
    }

    /// Takes a server's weight 0 for the agent's own if its fallback slot is in service. Only an
    /// agent sets that up, and its notes may have been lost.
    fn adopt_standby_weights(&mut self, runtime: &RuntimeState) {
        for section in runtime.rows.chunk_by(|a, b| a.pool() == b.pool()) {
            let rows: Vec<_> = section.iter().collect();
            let originals = self.originals(&rows);

            for slot in section {
                let Some(original) = originals.get(&slot.id) else {
                    continue;
                };

                let is_in_service = slot.admin_state() == AdminState::Ready && slot.weight > 0;
                if is_in_service && original.weight == 0 && slot.address() == original.address() {
                    let server = self.servers.entry(original.server_id()).or_default();
                    server.applied.weight = Some(0);
                }
            }
        }
    }

    /// Adds the commands and the differences of one server to the `plan`, and updates its row and
    /// its applied state.
    fn reconcile_row(
        &mut self,
        row: &mut Row,
        traffic: Option<&Traffic>,
        desired: &DesiredServer,
        inputs: &PlanInputs<'_>,
        plan: &mut ServerChanges,
    ) {
        let server_id = row.server_id();
        let server = self.servers.entry(server_id.clone()).or_default();

        // `AdminState` is ordered from least to most restrictive.
        let is_more_open_than_ordered =
            desired.order.is_some_and(|order| row.admin_state() < order);

        // A server from `add server` may have been deleted and added again, which looks like a
        // manual `ready`. Forgetting its desired state makes the order apply again.
        if is_more_open_than_ordered && inputs.config.is_missing_server(&server_id) {
            server.desired = None;
        }

        let differences = server.reconcile(
            row,
            traffic,
            desired,
            inputs.is_fresh_start,
            &mut plan.commands,
        );

        let state = row.admin_state();
        let applied = &mut server.applied;
        let is_set_by_phalanx = applied.order == Some(state);
        applied.avoids_warning =
            is_set_by_phalanx && inputs.config.safe_start_state(row, state) != state;

        let backend = self.slots.backend_at(&server_id);
        applied.tenant = if desired.is_slot {
            backend.map(Into::into)
        } else {
            None
        };

        let has_open_connections = traffic.is_some_and(|traffic| traffic.open > 0);
        if desired.is_closing && has_open_connections {
            plan.commands.push(ServerChange::Close.apply_to(row));
        }

        let Some(name) = backend else { return };
        let (pool, server_name) = &server_id;
        if desired.is_slot && row.is_unresolved() {
            let message = format!("{pool} {UNRESOLVED_SLOTS_MESSAGE}");
            append_note(&mut plan.unusable, name, &message);
        } else if !differences.is_empty() {
            let message = format!("{pool}/{server_name} {}", differences.join(" and "));
            append_note(&mut plan.differences, name, &message);
        }
    }

    /// Plans as an agent that has just started would, and returns the commands as differences.
    /// Changes no server, but keeps the resulting assignment of slots for the report.
    pub(super) fn dry_run(
        &mut self,
        runtime: &RuntimeState,
        inputs: &PlanInputs<'_>,
    ) -> ServerChanges {
        let applied = self
            .applied_states()
            .map(|(id, state)| (id.clone(), state.clone()))
            .collect();
        let mut scratch = Self::new(applied);
        scratch.slots.tables = std::mem::take(&mut self.slots.tables);
        scratch.fill_slots(runtime, inputs.backends, inputs.settings);

        let scratch_inputs = PlanInputs {
            is_fresh_start: true,
            ..*inputs
        };
        let mut plan = scratch.reconcile(&mut runtime.clone(), &scratch_inputs);

        for command in plan.commands.drain(..) {
            let backend = scratch.slots.backend_at(&command.server_id);
            let (_pool, server_name) = &command.server_id;
            let name = backend.unwrap_or(server_name);
            let message = format!("the agent would send `{command}`");
            append_note(&mut plan.differences, name, &message);
        }

        self.slots = scratch.slots;
        plan
    }

    /// The desired state of each managed server.
    fn desired_servers(
        &self,
        runtime: &RuntimeState,
        inputs: &PlanInputs<'_>,
    ) -> BTreeMap<ServerId, DesiredServer> {
        let name_counts = tally(runtime.rows.iter().map(Row::name));
        let mut desired_servers = BTreeMap::new();

        for (pool, rows) in runtime.sections(inputs.settings) {
            let scoped: Vec<_> = rows
                .iter()
                .map(|row| self.backend_for(row, inputs))
                .collect();
            let backends: Vec<_> = scoped.iter().map(Option::as_deref).collect();

            let weights = backends
                .iter()
                .flatten()
                .filter_map(|backend| weight_in(pool, backend));
            let scale_weight = weight_scaler(WEIGHT_MAX, weights);

            let originals = self.originals(&rows);

            let mut servers = Vec::new();
            for (row, backend) in rows.iter().copied().zip(backends.iter().copied()) {
                let mut desired = self.desired_by_orders(row, backend, inputs);
                desired.weight = desired.weight.map(&scale_weight);

                if let Some(original) = originals.get(&row.id) {
                    self.copy_original(original, row, &mut desired, inputs);
                }
                if self.is_to_stand_by(row, runtime.traffic_of(row), backend) {
                    desired.is_standing_by = true;
                    desired.weight = Some(0);
                }

                let is_in_pool = if desired.is_slot {
                    desired.address.is_some()
                } else {
                    !row.is_dormant()
                };
                if is_in_pool {
                    servers.push(SectionServer {
                        row,
                        traffic: runtime.traffic_of(row),
                        backend,
                        has_unique_name: desired.is_slot || name_counts[row.name()] == 1,
                        is_taken_out: self.is_taken_out(row, &desired),
                    });
                }

                desired_servers.insert(row.server_id(), desired);
            }

            let excluded = (inputs.excluded_by_health)(&servers);
            apply_health(&servers, &excluded, &mut desired_servers);
            if inputs.may_close_connections {
                drain_before_maintenance(runtime, &rows, &mut desired_servers);
            }
        }

        desired_servers
    }

    /// The desired state of one server, before health is applied and its weight is scaled.
    fn desired_by_orders(
        &self,
        row: &Row,
        backend: Option<&DesiredBackend>,
        inputs: &PlanInputs<'_>,
    ) -> DesiredServer {
        // An order applies in every section that has the backend's name, its address and weight
        // only in its pool.
        let listed = backend.filter(|backend| backend.applies_in(row.pool()));
        let listed_address = listed.and_then(|backend| backend.address);
        let address = self.slots.address_for(&row.id, listed_address);

        let is_due_for_maint = backend.is_some_and(|backend| backend.is_sticky_time_over)
            || inputs.due_for_maint.contains(&row.id);
        let order = backend.and_then(|backend| order_for(backend.state, is_due_for_maint));

        // A slot without a backend is off, and one with a backend is on.
        let is_slot = self.slots.is_slot(&row.id);
        let order = if is_slot && address.is_none() {
            Some(AdminState::Maint)
        } else if is_slot {
            order.or(Some(AdminState::Ready))
        } else {
            order
        };

        DesiredServer {
            is_slot,
            order,
            is_verdict: false,
            is_closing: backend.is_some_and(|backend| backend.is_closing),
            weight: backend.and_then(|backend| weight_in(row.pool(), backend)),
            is_standing_by: false,
            address,
        }
    }

    /// The *original* of each fallback slot among the `rows` of a section: the ordinary server that
    /// has the same backend.
    fn originals<'a>(&self, rows: &[&'a Row]) -> BTreeMap<&'a ServerId, &'a Row> {
        let is_fallback_slot = |row: &Row| self.slots.is_fallback_slot(&row.id);
        if !rows.iter().any(|row| is_fallback_slot(row)) {
            return BTreeMap::new();
        }

        let mut by_backend = BTreeMap::new();
        for &row in rows.iter().filter(|row| !is_fallback_slot(row)) {
            let is_vacated = self.slots.is_vacated(&row.id);
            if !is_vacated && let Some(name) = self.slots.backend_at(&row.id) {
                by_backend.insert(name, row);
            }
        }

        let mut originals = BTreeMap::new();
        for &row in rows.iter().filter(|row| is_fallback_slot(row)) {
            let name = self.slots.backend_at(&row.id);
            if let Some(original) = name.and_then(|name| by_backend.get(name)) {
                originals.insert(&row.id, *original);
            }
        }
        originals
    }

    /// Gives a fallback `slot` what HAProxy's configuration and its operator say of the `original`.
    fn copy_original(
        &self,
        original: &Row,
        slot: &Row,
        desired: &mut DesiredServer,
        inputs: &PlanInputs<'_>,
    ) {
        let is_switched_off = desired.weight.is_none() && original.initial_weight == 0;
        if is_switched_off || self.is_out_by_hand(original) {
            desired.weight = Some(0);
            return;
        }

        let section = inputs.config.sections.get(slot.pool());
        let accepts_any_weight = section.is_some_and(Section::accepts_any_weight);
        let has_other_weight = original.initial_weight != slot.initial_weight;
        if desired.weight.is_none() && has_other_weight && accepts_any_weight {
            desired.weight = Some(original.initial_weight);
        }
    }

    /// Whether a server is drained or in maintenance, and the agent has not done that. A slot
    /// without a backend is left aside.
    fn is_out_by_hand(&self, row: &Row) -> bool {
        let state = row.admin_state();
        let server = self.servers.get(&row.id);
        let applied_state = server.and_then(|server| server.applied.order);

        let is_unfilled = self.slots.is_slot(&row.id) && applied_state.is_none();
        state != AdminState::Ready && applied_state != Some(state) && !is_unfilled
    }

    /// Whether an operator, an order or a weight of 0 takes a server out.
    fn is_taken_out(&self, row: &Row, desired: &DesiredServer) -> bool {
        let server = self.servers.get(&row.id);
        let is_manual = !desired.is_slot && self.is_out_by_hand(row);
        let is_ordered = desired
            .order
            .is_some_and(|order| order != AdminState::Ready);

        let was_standing_by = server.is_some_and(|server| server.applied.weight == Some(0));
        is_manual || is_ordered || (row.weight == 0 && !was_standing_by)
    }

    /// Whether a server gets the weight 0 for `prefer-zone`. A standby has its weight only at its
    /// fallback slot, to which HAProxy turns by itself once no other server is left.
    fn is_to_stand_by(
        &self,
        row: &Row,
        traffic: &Traffic,
        backend: Option<&DesiredBackend>,
    ) -> bool {
        let Some(backend) = backend else {
            return false;
        };

        let is_standby = backend.is_standby_in(row.pool());
        if self.slots.is_fallback_slot(&row.id) {
            !is_standby
        } else {
            is_standby && !traffic.is_backup
        }
    }

    /// The backend at a server, with the orders on its scopes applied.
    fn backend_for<'a>(
        &self,
        row: &Row,
        inputs: &PlanInputs<'a>,
    ) -> Option<Cow<'a, DesiredBackend>> {
        let name = self.slots.backend_at(&row.id)?;
        let backend = inputs.backends.get(name).map(|backend| &**backend);

        let key = (row.pool().into(), name.into());
        let scoped = inputs.scopes.apply_orders(&key, backend);
        scoped.map(Cow::Owned).or(backend.map(Cow::Borrowed))
    }
}

/// A backend's weight in a section. The listed weight applies only in the listed pools, and that of
/// a scope in any.
fn weight_in(pool: &str, backend: &DesiredBackend) -> Option<u32> {
    let listed = if backend.applies_in(pool) {
        backend.weight
    } else {
        None
    };
    backend.scope_weight.or(listed)
}

/// Gives the `excluded` servers of a section the state that a verdict requires.
fn apply_health(
    servers: &[SectionServer<'_>],
    excluded: &[bool],
    desired_servers: &mut BTreeMap<ServerId, DesiredServer>,
) {
    for (server, &is_excluded) in servers.iter().zip(excluded) {
        let SectionServer { row, traffic, .. } = server;
        if is_excluded && let Some(desired) = desired_servers.get_mut(&row.id) {
            // `maint` also keeps sticky clients away, but stops HAProxy's checks. Forcing the
            // server's `health` down would be undone by those checks, and read back as their result
            // until then.
            let state = if traffic.is_monitored(row) {
                AdminState::Drain
            } else {
                AdminState::Maint
            };
            desired.order = Some(state);
            desired.is_verdict = true;
        }
    }
}

/// Lets the servers that are to go to maintenance drain first, unless their connections are to be
/// ended.
fn drain_before_maintenance(
    runtime: &RuntimeState,
    rows: &[&Row],
    desired_servers: &mut BTreeMap<ServerId, DesiredServer>,
) {
    for row in rows {
        let may_have_connections = match row.admin_state() {
            AdminState::Ready => true,
            AdminState::Drain => runtime.traffic_of(row).is_busy(),
            AdminState::Maint => false,
        };
        let Some(desired) = desired_servers.get_mut(&row.id) else {
            continue;
        };

        let is_graceful_maintenance =
            desired.order == Some(AdminState::Maint) && !desired.is_closing;
        if may_have_connections && is_graceful_maintenance {
            desired.order = Some(AdminState::Drain);
        }
    }
}

/// The server state that an order requires; `None` if there is no order.
const fn order_for(state: BackendState, is_due_for_maint: bool) -> Option<AdminState> {
    match state {
        BackendState::Draining | BackendState::Drained if !is_due_for_maint => {
            Some(AdminState::Drain)
        }
        BackendState::Draining | BackendState::Drained | BackendState::Disabled => {
            Some(AdminState::Maint)
        }
        _ => None,
    }
}
