//! Computes the commands that reconcile an HAProxy with the fleet: the desired state of each server
//! here, and the way to it in `server`.

mod server;
#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use phalanx::lb::{BackendState, PoolServer};

use self::server::{DesiredServer, ManagedServer};
use super::{
    command::{ServerChange, SetServer},
    config::{ConfigFiles, ServerLine},
    files::Notes,
    health::SectionServer,
    report::{AdminState, Row, RuntimeState, ServerId},
    settings::HaProxySettings,
    slots::{SpareServers, UNRESOLVED},
};
use crate::agent::balancers::{
    report::{note, tally},
    scopes::Scopes,
    target::{DesiredBackend, DesiredBackends, weights_up_to},
};

const WEIGHT_MAX: u32 = 256;

/// The values that phalanx has set in an HAProxy and not reverted.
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

/// The inputs of a plan, besides HAProxy's report.
pub(super) struct Inputs<'a> {
    pub(super) targets: &'a DesiredBackends,
    pub(super) scopes: &'a Scopes,
    /// The servers for which a drain means maintenance.
    pub(super) sealed: &'a BTreeSet<ServerId>,
    pub(super) settings: &'a HaProxySettings,
    pub(super) config: &'a ConfigFiles,
    /// Maintenance may end a server's connections.
    pub(super) may_cut: bool,
    /// HAProxy or the agent has started, or a command was lost, since the last plan.
    pub(super) is_new: bool,
    /// Returns which servers of a section the fleet's verdicts take out.
    pub(super) judge: &'a dyn Fn(&[SectionServer<'_>]) -> Vec<bool>,
}

impl Reconciler {
    pub(super) fn new(notes: BTreeMap<ServerId, Notes>) -> Self {
        let servers = notes
            .into_iter()
            .map(|(place, gave)| (place, Box::new(ManagedServer::new(gave))));
        Self {
            servers: servers.collect(),
            ..Self::default()
        }
    }

    /// The notes to save for the next start of HAProxy or the agent.
    pub(super) fn notes(&self) -> impl Iterator<Item = (&ServerId, &Notes)> {
        let noted = self
            .servers
            .iter()
            .filter(|(_, server)| server.gave != Notes::default());
        noted.map(|(place, server)| (place, &server.gave))
    }

    /// The state that an order has given a server.
    pub(super) fn ordered(&self, server_id: &ServerId) -> Option<AdminState> {
        let applied = &self.servers.get(server_id)?.gave;
        applied
            .order
            .filter(|order| *order != AdminState::Ready && !applied.is_verdict)
    }

    /// Whether the fleet's checks have taken a server out.
    pub(super) fn has_verdict(&self, server_id: &ServerId) -> bool {
        self.servers
            .get(server_id)
            .is_some_and(|server| server.gave.is_verdict)
    }

    /// The state that an order asks of a server, and whether its connections are to be ended.
    pub(super) fn wanted(&self, server_id: &ServerId) -> Option<(AdminState, bool)> {
        let wish = self
            .servers
            .get(server_id)?
            .wish
            .as_ref()
            .filter(|wish| !wish.is_verdict)?;
        Some((
            wish.order.filter(|order| *order != AdminState::Ready)?,
            wish.is_closing,
        ))
    }

    /// The managed servers that have a backend, under its name.
    pub(super) fn pool_servers(
        &self,
        report: &RuntimeState,
        settings: &HaProxySettings,
    ) -> Vec<PoolServer> {
        let host_counts = tally(report.rows.iter().map(|row| (row.pool(), row.host_name())));
        let mut servers = Vec::with_capacity(report.rows.len());
        for row in report
            .rows
            .iter()
            .filter(|row| settings.has_pool(row.pool()))
        {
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
            server.weight = Some(row.weight);
            if !self.slots.has(&row.id) {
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

    /// Assigns the slots for the plan that follows.
    pub(super) fn fill_slots(
        &mut self,
        report: &RuntimeState,
        targets: &DesiredBackends,
        settings: &HaProxySettings,
    ) {
        let notes = |place: &ServerId| self.servers.get(place).map(|server| &server.gave);
        self.unplaced = self.slots.fill(report, targets, settings, notes);
    }

    pub(super) fn is_slot(&self, row: &Row, settings: &HaProxySettings) -> bool {
        SpareServers::is_spare(
            row,
            self.servers.get(&row.id).map(|server| &server.gave),
            settings,
        )
    }

    /// Takes note of the line from which a server has started. If the server `is_pinned` by a row
    /// of the state file to another port than the line's, returns the command that corrects it.
    pub(super) fn on_start(
        &mut self,
        row: &mut Row,
        line: &ServerLine,
        is_pinned: bool,
    ) -> Option<SetServer> {
        let current = row.address()?;
        let applied = &mut self.servers.entry(row.place()).or_default().gave;
        if applied.address.is_some() {
            applied.configured = Some(line.address(applied.configured.unwrap_or(current)));
            return None;
        }
        let address = SocketAddr::new(current.ip(), line.port);
        if !is_pinned || current == address || !line.has_host_of(row) {
            return None;
        }
        Some(ServerChange::Address(address).apply_to(row))
    }

    /// Takes back the states that were set for reasons of health.
    pub(super) fn lift_verdicts(&mut self, report: &mut RuntimeState) -> Vec<SetServer> {
        let mut commands = Vec::new();
        for row in &mut report.rows {
            let Some(server) = self.servers.get_mut(&row.id) else {
                continue;
            };
            if !server.gave.is_verdict {
                continue;
            }
            if server.gave.order == Some(row.order()) {
                commands.push(ServerChange::State(AdminState::Ready).apply_to(row));
            }
            server.gave.order = Some(AdminState::Ready);
            server.gave.is_verdict = false;
            server.wish = None;
        }
        commands
    }

    /// Compares `report` with the targets, and updates its rows as if the commands had succeeded.
    pub(super) fn settle(
        &mut self,
        report: &mut RuntimeState,
        inputs: &Inputs<'_>,
    ) -> ServerChanges {
        let mut wishes = self.wishes(report, inputs);
        let mut plan = ServerChanges {
            unusable: std::mem::take(&mut self.unplaced),
            ..ServerChanges::default()
        };
        self.servers.retain(|place, _| wishes.contains_key(place));
        for row in &mut report.rows {
            let place = row.place();
            let Some(wish) = wishes.remove(&place) else {
                continue;
            };
            let server = self.servers.entry(place.clone()).or_default();
            // A server from `add server` may have been deleted and added again, which looks like a
            // manual `ready`.
            if inputs.config.lacks(&place) && wish.order > Some(row.order()) {
                server.wish = None;
            }
            let traffic = report.traffic.get(&place);
            let total = traffic.map_or(0, |it| it.total);
            let differences = server.settle(row, total, &wish, inputs.is_new, &mut plan.commands);
            let has = row.order();
            server.gave.avoids_warning =
                server.gave.order == Some(has) && inputs.config.start_for(row, has) != has;
            let backend = self.slots.backend_at(&place);
            server.gave.tenant = if wish.is_slot {
                backend.map(Into::into)
            } else {
                None
            };
            if wish.is_closing && traffic.is_some_and(|traffic| traffic.open > 0) {
                plan.commands.push(ServerChange::Close.apply_to(row));
            }
            let Some(name) = backend else { continue };
            let (pool, server) = &place;
            if wish.is_slot && row.is_unresolved() {
                note(&mut plan.unusable, name, &format!("{pool} {UNRESOLVED}"));
            } else if !differences.is_empty() {
                note(
                    &mut plan.differences,
                    name,
                    &format!("{pool}/{server} {}", differences.join(" and ")),
                );
            }
        }
        plan
    }

    /// Plans as an agent that has just started would, and returns the commands as differences.
    /// Changes no server.
    pub(super) fn rehearse(&mut self, report: &RuntimeState, inputs: &Inputs<'_>) -> ServerChanges {
        let mut trial = Self::new(
            self.notes()
                .map(|(place, notes)| (place.clone(), notes.clone()))
                .collect(),
        );
        trial.slots.tables = std::mem::take(&mut self.slots.tables);
        trial.fill_slots(report, inputs.targets, inputs.settings);
        let mut plan = trial.settle(
            &mut report.clone(),
            &Inputs {
                is_new: true,
                ..*inputs
            },
        );
        for command in plan.commands.drain(..) {
            let name = trial
                .slots
                .backend_at(&command.place)
                .unwrap_or(&command.place.1);
            note(
                &mut plan.differences,
                name,
                &format!("the agent would send `{command}`"),
            );
        }
        self.slots = trial.slots;
        plan
    }

    /// The desired state of each managed server.
    fn wishes(
        &self,
        report: &RuntimeState,
        inputs: &Inputs<'_>,
    ) -> BTreeMap<ServerId, DesiredServer> {
        let sections = tally(report.rows.iter().map(Row::name));
        let mut wishes = BTreeMap::new();
        for (pool, rows) in report.sections(inputs.settings) {
            let scoped: Vec<_> = rows.iter().map(|row| self.target_of(row, inputs)).collect();
            let targets: Vec<_> = scoped.iter().map(Option::as_deref).collect();
            let weights = targets
                .iter()
                .flatten()
                .filter_map(|target| weight_in(pool, target));
            let scaled = weights_up_to(WEIGHT_MAX, weights);
            let mut services = Vec::new();
            for (row, target) in rows.iter().copied().zip(targets.iter().copied()) {
                let place = row.place();
                // An order applies in every section that has the backend's name, its address and
                // weight only in its pool.
                let listed = target.filter(|target| target.applies_in(pool));
                let is_slot = self.slots.has(&place);
                let address = self
                    .slots
                    .address_for(&place, listed.and_then(|target| target.address));
                let is_closing = target.is_some_and(|target| target.is_closing);
                let is_sealed =
                    target.is_some_and(|target| target.is_sealed) || inputs.sealed.contains(&place);
                let order = target.and_then(|target| order_for(target.state, is_sealed));
                // A slot without a backend is off, and one with a backend is on.
                let is_free = is_slot && address.is_none();
                let order = if is_free {
                    Some(AdminState::Maint)
                } else if is_slot {
                    order.or(Some(AdminState::Ready))
                } else {
                    order
                };
                let gave = self
                    .servers
                    .get(&place)
                    .and_then(|server| server.gave.order);
                let is_by_hand =
                    !is_slot && row.order() != AdminState::Ready && gave != Some(row.order());
                let is_ordered = is_by_hand
                    || order.is_some_and(|order| order != AdminState::Ready)
                    || row.weight == 0;
                if !is_free && (is_slot || !row.is_dormant()) {
                    let is_unique = is_slot || sections[row.name()] == 1;
                    services.push(SectionServer {
                        row,
                        traffic: report.traffic_of(row),
                        target,
                        is_unique,
                        is_ordered,
                    });
                }
                let weight = target
                    .and_then(|target| weight_in(pool, target))
                    .map(&scaled);
                wishes.insert(
                    place,
                    DesiredServer {
                        is_slot,
                        order,
                        is_verdict: false,
                        is_closing,
                        weight,
                        address,
                    },
                );
            }
            let excluded = (inputs.judge)(&services);
            apply_health(&services, &excluded, &mut wishes);
            if inputs.may_cut {
                spare_connections(report, &rows, &mut wishes);
            }
        }
        wishes
    }

    /// The backend at a server, with the orders on its scopes applied.
    fn target_of<'a>(&self, row: &Row, inputs: &Inputs<'a>) -> Option<Cow<'a, DesiredBackend>> {
        let name = self.slots.backend_at(&row.id)?;
        let target = inputs.targets.get(name).map(|target| &**target);
        let scoped = inputs
            .scopes
            .applied(&(row.pool().into(), name.into()), target);
        scoped.map(Cow::Owned).or(target.map(Cow::Borrowed))
    }
}

/// A backend's weight in a section. The listed weight applies only in the listed pools, and that of
/// a scope in any.
fn weight_in(pool: &str, target: &DesiredBackend) -> Option<u32> {
    let listed = if target.applies_in(pool) {
        target.weight
    } else {
        None
    };
    target.scope_weight.or(listed)
}

/// Takes the `excluded` servers of a section out.
fn apply_health(
    services: &[SectionServer<'_>],
    excluded: &[bool],
    desired_servers: &mut BTreeMap<ServerId, DesiredServer>,
) {
    for (SectionServer { row, traffic, .. }, is_excluded) in services.iter().zip(excluded) {
        if *is_excluded && let Some(desired) = desired_servers.get_mut(&row.id) {
            // `maint` also keeps sticky clients away, but stops HAProxy's checks. Forcing the
            // server's `health` down would be undone by those checks, and read back as their result
            // until then.
            desired.order = Some(if traffic.is_judged(row) {
                AdminState::Drain
            } else {
                AdminState::Maint
            });
            desired.is_verdict = true;
        }
    }
}

/// Lets the servers that are to go to maintenance drain first, unless their connections are to be
/// ended.
fn spare_connections(
    report: &RuntimeState,
    rows: &[&Row],
    desired_servers: &mut BTreeMap<ServerId, DesiredServer>,
) {
    for row in rows {
        let may_have_connections = match row.order() {
            AdminState::Ready => true,
            AdminState::Drain => report.traffic_of(row).is_busy(),
            AdminState::Maint => false,
        };
        let Some(desired) = desired_servers.get_mut(&row.id) else {
            continue;
        };
        if may_have_connections && desired.order == Some(AdminState::Maint) && !desired.is_closing {
            desired.order = Some(AdminState::Drain);
        }
    }
}

/// The server state that an order asks for; `None` if there is no order.
const fn order_for(state: BackendState, is_sticky_cut_off: bool) -> Option<AdminState> {
    match state {
        BackendState::Draining | BackendState::Drained if !is_sticky_cut_off => {
            Some(AdminState::Drain)
        }
        BackendState::Draining | BackendState::Drained | BackendState::Disabled => {
            Some(AdminState::Maint)
        }
        _ => None,
    }
}
