//! Applies the orders that name a backend in one pool (`api/web-1`) or by its address.
//!
//! The fleet knows such a scope only as a backend that is in no pool. So this keeps the floor for it, and tells the fleet
//! which servers it has taken out.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::lb::{BackendState, Fleet, PoolServer};

use super::target::{DesiredBackend, DesiredBackends};

/// A pool, and the name of a backend in it.
pub(super) type InPool = (String, String);

/// Whether the target of an order may be a scope.
fn is_scope(name: &str) -> bool {
    name.contains(['/', ':'])
}

#[derive(Default)]
pub(super) struct Scopes {
    /// The orders on the scopes of each server.
    orders: BTreeMap<InPool, Vec<DesiredBackend>>,
    /// The servers that such an order has taken out. The floor never puts them back.
    pub(super) obeyed: BTreeSet<InPool>,
    /// The scopes that the floor holds, each with the reason.
    pub(super) held: BTreeMap<String, String>,
    /// The orders that a restarted agent finds count as obeyed: someone may be rebooting those machines.
    has_begun: bool,
}

impl Scopes {
    pub(super) fn follow(&mut self, fleet: &Fleet, servers: &[PoolServer], targets: &DesiredBackends) {
        let has_order = |target: &&DesiredBackend| {
            is_scope(&target.name) && (target.has_drain || target.is_ordered() || target.weight.is_some())
        };
        let scopes: BTreeMap<_, _> = targets
            .values()
            .map(AsRef::as_ref)
            .filter(has_order)
            .map(|target| (&target.name, target))
            .collect();
        let before = std::mem::take(self);
        let mut taken = Vec::new();
        self.has_begun = true;
        for server in servers.iter().filter(|_| !scopes.is_empty()) {
            let own = server.scopes().filter(|scope| *scope != server.name);
            let orders: Vec<_> = own.filter_map(|scope| scopes.get(&scope).copied().cloned()).collect();
            let place = (server.pool.clone(), server.name.clone());
            let ordered = || orders.iter().filter(|order| order.is_ordered());
            if ordered().next().is_some() {
                let is_new = before.has_begun && !before.obeyed.contains(&place);
                let own = (server.name.clone(), Some(server.pool.clone()));
                let is_full = || {
                    let all = [taken.as_slice(), std::slice::from_ref(&own)].concat();
                    let margins = fleet.margins_of(&all, &[]);
                    margins.iter().any(|margin| margin.pool == server.pool && margin.crosses_floor)
                };
                if is_new && !ordered().any(|order| order.below_floor) && is_full() {
                    let why = format!("the order is held, because pool {} is at its floor", server.pool);
                    self.held.extend(ordered().map(|order| (order.name.clone(), why.clone())));
                } else {
                    taken.extend(is_new.then_some(own));
                    self.obeyed.insert(place.clone());
                }
            }
            if !orders.is_empty() {
                self.orders.insert(place, orders);
            }
        }
    }

    /// The scopes of a server that have an order.
    pub(super) fn of(&self, place: &InPool) -> impl Iterator<Item = &str> {
        self.orders.get(place).into_iter().flatten().map(|order| order.name.as_str())
    }

    /// The server's backend as the orders on its scopes leave it; `None` if there are none.
    pub(super) fn applied(&self, place: &InPool, backend: Option<&DesiredBackend>) -> Option<DesiredBackend> {
        let orders = self.orders.get(place)?;
        let mut backend = backend.cloned().unwrap_or_else(|| DesiredBackend::named(&place.1));
        for order in orders {
            // An entry with an address is a backend of its own that is named like a scope, and keeps its weight to itself.
            backend.scope_weight =
                order.weight.filter(|weight| *weight > 0 && order.address.is_none()).or(backend.scope_weight);
            if order.is_ordered() && self.obeyed.contains(place) {
                if !backend.is_ordered() || order.state == BackendState::Disabled {
                    backend.state = order.state;
                    backend.why = order.why.clone();
                }
                backend.is_closing |= order.is_closing;
            }
        }
        Some(backend)
    }
}
