//! Decides which health results apply to HAProxy's servers. Health belongs to a service, which is
//! an address in a section; a server's name may mean another service in each section, and at each
//! balancer.
//!
//! A result is shared under the backend's name if the server is the one in the shared list, or if
//! only one section checks a server of that name. Any other is shared as `service:SECTION/ADDRESS`,
//! and affects only servers with that section and address.
//!
//! A verdict is the fleet's decision that a service is unhealthy. It puts a server into `maint`. If
//! HAProxy checks the server too, it gets `drain` instead, so that those checks continue.
//!
//! The *shared list* is the fleet's list of backends, and a *slot* is a spare server that gets the
//! address of a listed backend. An *order* is an operator's request to the fleet, such as a drain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use phalanx::lb::{
    Fleet,
    external::{PoolMember, service_target},
};
use phalanx_lb::{internals::FleetInternals, lb::steering::Evidence};

use super::{
    runtime_state::{AdminState, Row, RuntimeState, ServerId, Traffic},
    settings::HaProxySettings,
    slots::SpareServers,
};
use crate::agent::balancers::{
    desired_backend::{DesiredBackend, DesiredBackends},
    health_reports::BalancerCheck,
    report::tally,
};

/// A server with everything that its health depends on.
pub(super) struct SectionServer<'a> {
    pub(super) row: &'a Row,
    pub(super) traffic: &'a Traffic,
    pub(super) backend: Option<&'a DesiredBackend>,
    /// No other section has a server of this name, or the server is a slot.
    pub(super) has_unique_name: bool,
    /// An order, an operator or a weight of 0 has taken the server out.
    pub(super) is_taken_out: bool,
}

impl SectionServer<'_> {
    /// The results of HAProxy's own checks, and those of the fleet where they apply.
    /// `shares_health` means that the server's pool has `shared-health`.
    fn evidence(&self, fleet: &Fleet, shares_health: bool) -> Evidence {
        let mut evidence = Evidence::default();
        evidence.is_ordered = self.is_taken_out;
        evidence.fails_for_fleet = self.traffic.is_down;
        evidence.fails_here = self.traffic.is_down;
        evidence.is_unreachable = self.traffic.is_down;

        let verdict = self
            .backend
            .filter(|backend| self.is_subject_of(backend))
            .map(|backend| &backend.verdict);
        let is_checked_by_agent = verdict.is_some_and(|verdict| verdict.is_selected);
        let is_monitored_by_haproxy = self.traffic.is_monitored(self.row);
        let follows_fleet = shares_health || is_checked_by_agent || !is_monitored_by_haproxy;
        if !follows_fleet {
            return evidence;
        }

        if fails_by_address(fleet, self.row) {
            evidence.fails_for_fleet = true;
        }

        // A failure counts whether HAProxy or the fleet has found it.
        if let Some(verdict) = verdict {
            evidence.fails_for_fleet |= verdict.fails_for_fleet;
            evidence.fails_here |= verdict.fails_here;
            evidence.is_unreachable |= verdict.is_unreachable;
        }

        evidence
    }

    fn zone(&self) -> Option<&str> {
        self.backend?.zone.as_deref()
    }

    fn is_already_out(&self) -> bool {
        self.traffic.is_down || self.is_taken_out
    }

    /// Whether the verdict on the backend of the server's name is about this service.
    fn is_subject_of(&self, backend: &DesiredBackend) -> bool {
        let pool = self.row.pool();
        let verdict = &backend.verdict;

        let is_at_address = self.is_at_checked_address(backend);
        let is_in_checked_pool = verdict
            .pool
            .as_ref()
            .is_none_or(|checked_pool| checked_pool == pool);

        backend.applies_in(pool) && is_in_checked_pool && is_at_address
    }

    /// Whether the server is at the address that the backend's verdict is about.
    fn is_at_checked_address(&self, backend: &DesiredBackend) -> bool {
        // The agent gives the listed address to the servers of the listed pool.
        if backend.address.is_some() {
            return true;
        }

        // Without any address, the name or the listed pool must identify the server.
        let Some(checked_address) = backend.verdict.address else {
            return self.has_unique_name || backend.pool.is_some();
        };
        let Some(address) = self.row.address() else {
            return false;
        };
        if address == checked_address {
            return true;
        }

        // A check of the agent may use a port of its own.
        let is_checked_by_agent = backend.verdict.pool.is_none();
        let is_same_ip = address.ip() == checked_address.ip();
        is_checked_by_agent && self.has_unique_name && is_same_ip
    }
}

/// Returns which servers of a section the fleet's verdicts take out. HAProxy alone decides on the
/// servers that it checks, unless the pool has `shared-health` or a `[[check]]` selects them.
pub(super) fn excluded_servers(
    fleet: &Fleet,
    shares_health: bool,
    servers: &[SectionServer<'_>],
) -> Vec<bool> {
    let evidence: Vec<_> = servers
        .iter()
        .map(|server| (server.evidence(fleet, shares_health), server.zone()))
        .collect();

    let pool = servers.first().map_or("", |server| server.row.pool());
    let exclusions = fleet.excluded_by_health(pool, &evidence);

    // A server that is down or under an order is out already, and needs no verdict.
    exclusions
        .into_iter()
        .zip(servers)
        .map(|(is_excluded, server)| is_excluded && !server.is_already_out())
        .collect()
}

/// Whether the fleet's verdict on the server's section and address is that it fails.
pub(super) fn fails_by_address(fleet: &Fleet, row: &Row) -> bool {
    let Some(address) = row.address() else {
        return false;
    };

    let service = service_target(row.pool(), address);
    !fleet.health().is_usable(service)
}

/// The servers that HAProxy is configured to use, by section and name. The fleet needs them to keep
/// each pool above its floor: the minimum that must remain of it.
pub(super) fn pools(
    runtime: &RuntimeState,
    settings: &HaProxySettings,
    is_slot: impl Fn(&Row) -> bool,
) -> BTreeMap<String, BTreeMap<String, PoolMember>> {
    let mut pools = BTreeMap::new();
    for (pool, rows) in runtime.sections(settings) {
        let mut members = BTreeMap::new();
        for row in rows {
            if !row.is_dormant() && !is_slot(row) {
                let member = pool_member(row, runtime.traffic_of(row));
                members.insert(row.name().to_owned(), member);
            }
        }

        pools.insert(pool.to_owned(), members);
    }

    pools
}

fn pool_member(row: &Row, traffic: &Traffic) -> PoolMember {
    if !traffic.is_monitored(row) {
        PoolMember::Unchecked
    } else if traffic.is_down {
        PoolMember::Failing
    } else {
        PoolMember::Passing
    }
}

/// The last result of HAProxy's checks of each server. A result stays while a new process has not
/// checked yet.
#[derive(Default)]
pub(super) struct CheckResults {
    by_server: BTreeMap<ServerId, BalancerCheck>,
}

impl CheckResults {
    /// Stores each server's latest result, and returns the results by the name under which they are
    /// shared: the backend's name if that can only mean this service, otherwise its section and
    /// address.
    pub(super) fn update(
        &mut self,
        runtime: &RuntimeState,
        slots: &SpareServers,
        backends: &DesiredBackends,
        settings: &HaProxySettings,
    ) -> BTreeMap<String, BalancerCheck> {
        let mut previous = std::mem::take(&mut self.by_server);

        let checked_rows = runtime
            .rows
            .iter()
            .filter(|row| settings.has_pool(row.pool()) && row.has_checks());
        let names = checked_rows.clone().map(Row::name);
        let hosts = checked_rows
            .clone()
            .map(|row| (row.pool(), row.host_name()));
        let counts = CheckedServerCounts {
            by_name: tally(names),
            by_host: tally(hosts),
        };

        let mut results = BTreeMap::new();
        let mut ambiguous = BTreeSet::new();
        for row in checked_rows {
            if row.admin_state() == AdminState::Maint || row.is_unresolved() {
                continue;
            }
            // A fallback slot only repeats another server, whose options it may lack.
            if slots.is_fallback_slot(&row.id) {
                continue;
            }
            let Some(name) = slots.backend_at(&row.id) else {
                continue;
            };
            let Some(address) = row.address() else {
                continue;
            };

            let previous_result = previous
                .remove(&row.id)
                .filter(|result| result.address == Some(address));
            let new_result = runtime.traffic_of(row).check_result();
            let Some(mut result) = new_result.or(previous_result) else {
                continue;
            };

            let pool = row.pool();
            let backend = backends.get(name).map(Arc::as_ref);
            let listed_address = backend.and_then(|backend| backend.address);

            let is_named_backend =
                slots.is_slot(&row.id) || counts.is_identified_by_name(row, backend);
            // Each pool of a backend may check it in another way.
            let has_one_pool = backend.is_none_or(|backend| backend.other_pools.is_empty());
            let is_shared_by_name = has_one_pool && is_named_backend;

            let is_listed = is_shared_by_name && listed_address.is_some();
            result.pool = if is_listed { None } else { Some(pool.into()) };
            result.address = Some(address);
            self.by_server.insert(row.server_id(), result.clone());

            let key = if is_shared_by_name {
                name.into()
            } else {
                service_target(pool, address)
            };

            let is_up = result.is_up;
            let replaced = results.insert(key.clone(), result);

            // Two servers of one section at one address may have different checks.
            if replaced.is_some_and(|replaced| replaced.is_up != is_up) {
                ambiguous.insert(key);
            }
        }

        results.retain(|key, _| !ambiguous.contains(key));
        results
    }
}

/// The numbers of servers that HAProxy checks.
struct CheckedServerCounts<'a> {
    by_name: BTreeMap<&'a str, u64>,
    /// The counts by section and host name.
    by_host: BTreeMap<(&'a str, Option<&'a str>), u64>,
}

impl CheckedServerCounts<'_> {
    /// Whether a checked server's name can only mean its service: it has the pool and the address
    /// that the shared list gives the `backend`, or no other server could be meant.
    fn is_identified_by_name(&self, row: &Row, backend: Option<&DesiredBackend>) -> bool {
        let listed_pool = backend.and_then(|backend| backend.pool.as_deref());
        let is_in_its_pool = match listed_pool {
            Some(listed) => listed == row.pool(),
            None => self.by_name[row.name()] == 1,
        };

        let listed_address = backend.and_then(|backend| backend.address);
        let is_at_its_address = match listed_address {
            Some(listed) => row.address() == Some(listed),
            None => !row.is_dynamic(&self.by_host),
        };

        is_in_its_pool && is_at_its_address
    }
}
