//! Applies the orders that name a backend in one pool (`api/web-1`) or by its address.
//!
//! The fleet knows such a *scope* only as a backend that is in no pool. So this module enforces the
//! pool's floor (the minimum that must remain of it) for these orders, and reports to the fleet
//! which servers it has excluded.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::lb::{BackendState, Fleet, external::PoolServer};

use super::desired_backend::{DesiredBackend, DesiredBackends};

/// A pool, and the name of a backend in it.
pub(super) type ServerKey = (String, String);

/// Whether a backend is named like a scope, and has an order or a weight.
fn is_scope_with_order(backend: &DesiredBackend) -> bool {
    let is_named_like_scope = backend.name.contains(['/', ':']);
    let has_order = backend.has_drain || backend.is_ordered() || backend.weight.is_some();
    is_named_like_scope && has_order
}

/// Whether the server's pool would cross its floor without the server and those that are
/// `newly_excluded`.
fn crosses_floor(fleet: &Fleet, newly_excluded: &[&PoolServer], server: &PoolServer) -> bool {
    let mut servers: Vec<_> = newly_excluded
        .iter()
        .map(|other| (other.name.clone(), Some(other.pool.clone())))
        .collect();
    servers.push((server.name.clone(), Some(server.pool.clone())));

    let removed = [];
    let margins = fleet.margins_of(&servers, &removed);
    margins
        .iter()
        .any(|margin| margin.pool == server.pool && margin.crosses_floor)
}

#[derive(Default)]
pub(super) struct Scopes {
    /// The orders on the scopes of each server.
    orders: BTreeMap<ServerKey, Vec<DesiredBackend>>,
    /// The servers that an order on a scope has excluded. The floor never puts them back.
    pub(super) excluded: BTreeSet<ServerKey>,
    /// The scopes whose orders the floor holds back, each with the reason.
    pub(super) hold_reasons: BTreeMap<String, String>,
    /// False until the first call of `follow`. The orders of that call count as applied already:
    /// someone may be rebooting those machines.
    has_started: bool,
}

impl Scopes {
    pub(super) fn follow(
        &mut self,
        fleet: &Fleet,
        servers: &[PoolServer],
        backends: &DesiredBackends,
    ) {
        let scopes: BTreeMap<&String, &DesiredBackend> = backends
            .values()
            .filter(|backend| is_scope_with_order(backend))
            .map(|backend| (&backend.name, &**backend))
            .collect();

        let previous = std::mem::take(self);
        self.has_started = true;
        if scopes.is_empty() {
            return;
        }

        let mut newly_excluded = Vec::new();
        for server in servers {
            let orders: Vec<_> = server
                .scopes()
                .filter(|scope| *scope != server.name)
                .filter_map(|scope| scopes.get(&scope).copied().cloned())
                .collect();
            if orders.is_empty() {
                continue;
            }

            let key = (server.pool.clone(), server.name.clone());
            let exclusions: Vec<_> = orders.iter().filter(|order| order.is_ordered()).collect();
            if !exclusions.is_empty() {
                let is_new = previous.has_started && !previous.excluded.contains(&key);
                let is_forced = exclusions.iter().any(|order| order.below_floor);

                if is_new && !is_forced && crosses_floor(fleet, &newly_excluded, server) {
                    self.hold_back(&exclusions, &server.pool);
                } else {
                    if is_new {
                        newly_excluded.push(server);
                    }
                    self.excluded.insert(key.clone());
                }
            }

            self.orders.insert(key, orders);
        }
    }

    /// Records that the floor of `pool` holds these orders back.
    fn hold_back(&mut self, orders: &[&DesiredBackend], pool: &str) {
        let reason = format!("the order is held, because pool {pool} is at its floor");

        for order in orders {
            self.hold_reasons.insert(order.name.clone(), reason.clone());
        }
    }

    /// The scopes of a server that have an order.
    pub(super) fn names_for(&self, key: &ServerKey) -> impl Iterator<Item = &str> {
        self.orders
            .get(key)
            .into_iter()
            .flatten()
            .map(|order| order.name.as_str())
    }

    /// Returns the server's backend with the orders on its scopes applied; `None` if there are
    /// none.
    pub(super) fn apply_orders(
        &self,
        key: &ServerKey,
        backend: Option<&DesiredBackend>,
    ) -> Option<DesiredBackend> {
        let orders = self.orders.get(key)?;
        let (_pool, name) = key;
        let mut backend = backend
            .cloned()
            .unwrap_or_else(|| DesiredBackend::blank(name));

        for order in orders {
            // An entry with an address is a real backend that is merely named like a scope, so its
            // weight applies to no other server.
            if order.address.is_none() && order.weight.is_some_and(|weight| weight > 0) {
                backend.scope_weight = order.weight;
            }

            let excludes_server = order.is_ordered() && self.excluded.contains(key);
            if excludes_server {
                // An existing order on the backend is replaced only by `Disabled`, which is
                // stricter.
                if !backend.is_ordered() || order.state == BackendState::Disabled {
                    backend.state = order.state;
                    backend.reason.clone_from(&order.reason);
                }
                if order.is_sticky_time_over {
                    backend.is_sticky_time_over = true;
                }
                if order.is_closing {
                    backend.is_closing = true;
                }
            }
        }

        Some(backend)
    }
}
