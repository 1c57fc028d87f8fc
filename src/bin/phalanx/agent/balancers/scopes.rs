//! Applies the orders that name a backend in one pool (`api/web-1`) or by its address to the
//! desired state of the servers that have such a *scope*.

use std::collections::BTreeMap;

use phalanx::lb::external::PoolServer;
use phalanx::lb::{BackendState, Fleet};
use phalanx_lb::{
    internals::FleetInternals,
    lb::steering::{ScopeDecisions, ScopeExclusion},
};

use super::desired_backend::{DesiredBackend, DesiredBackends};

/// A pool, and the name of a backend in it.
pub(super) type ServerKey = (String, String);

/// Whether a backend is named like a scope, and has an order or a weight.
fn is_scope_with_order(backend: &DesiredBackend) -> bool {
    let is_named_like_scope = backend.name.contains(['/', ':']);
    let has_order = backend.has_drain || backend.is_ordered() || backend.weight.is_some();
    is_named_like_scope && has_order
}

#[derive(Default)]
pub(super) struct Scopes {
    /// The orders on the scopes of each server.
    orders: BTreeMap<ServerKey, Vec<DesiredBackend>>,
    pub(super) decisions: ScopeDecisions,
    /// False until the first call of `follow`. The orders of that call count as applied already.
    has_started: bool,
}

impl Scopes {
    pub(super) fn follow(
        &mut self,
        fleet: &Fleet,
        servers: &[PoolServer],
        backends: &DesiredBackends,
    ) {
        let scopes: BTreeMap<&str, &DesiredBackend> = backends
            .values()
            .filter(|backend| is_scope_with_order(backend))
            .map(|backend| (backend.name.as_str(), &**backend))
            .collect();

        let previous = std::mem::take(self);
        self.has_started = true;
        if scopes.is_empty() {
            return;
        }

        for server in servers {
            let orders: Vec<_> = server
                .scopes()
                .filter(|scope| *scope != server.name)
                .filter_map(|scope| scopes.get(scope.as_str()).copied().cloned())
                .collect();
            if !orders.is_empty() {
                let key = (server.pool.clone(), server.name.clone());
                self.orders.insert(key, orders);
            }
        }

        let exclusion_of = |scope: &str| {
            let order = scopes.get(scope).filter(|order| order.is_ordered())?;
            if order.below_floor || !previous.has_started {
                Some(ScopeExclusion::Unconditional)
            } else {
                Some(ScopeExclusion::AboveFloor)
            }
        };
        let removed = [];
        let margins_of = |excluded: &[_]| fleet.margins_of(excluded, &removed);
        self.decisions = previous.decisions.next(servers, exclusion_of, margins_of);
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

            let excludes_server = order.is_ordered() && self.decisions.excluded.contains(key);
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
