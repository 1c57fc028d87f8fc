//! Finds the orders on a backend's *scopes*, which are `pool/name` and its address, and counts the
//! requests that a drain of a scope waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use super::{pick_status::PickStatus, slot::Slot};
use crate::lb::drain::balancer_report::PoolServer;

/// The orders on one scope, or on all scopes of one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::lb) struct ScopeOrder {
    /// `Drained` or `Disabled`.
    pub(in crate::lb) status: Option<PickStatus>,
    pub(in crate::lb) weight: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::lb) struct ScopeOrders {
    pub(in crate::lb) by_scope: BTreeMap<Arc<str>, ScopeOrder>,
    /// The pools and names of the backends that a floor keeps in use.
    pub(in crate::lb) held: BTreeSet<(String, String)>,
}

impl ScopeOrders {
    pub(super) fn for_backend(
        &self,
        pool: &str,
        name: &str,
        address: Option<SocketAddr>,
    ) -> ScopeOrder {
        let mut combined = ScopeOrder::default();
        if self.by_scope.is_empty() {
            return combined;
        }

        let server = pool_server(pool, name, address);
        for scope in server.scopes().filter(|scope| scope != name) {
            if let Some(order) = self.by_scope.get(scope.as_str()) {
                combined.status = combined.status.or(order.status);
                combined.weight = order.weight.or(combined.weight);
            }
        }

        if self.held.contains(&(server.pool, server.name)) {
            combined.status = None;
        }
        combined
    }
}

pub(super) fn pool_server(pool: &str, name: &str, address: Option<SocketAddr>) -> PoolServer {
    PoolServer {
        pool: pool.into(),
        name: name.into(),
        address,
        ..PoolServer::default()
    }
}

/// The closed slots of a pool that may still have requests.
///
/// A backend has one counter for all its pools, and a second one would slow every pick. But each
/// request holds a reference to its slot, so their number is at least that of the requests.
#[derive(Default)]
pub(super) struct ClosedSlots(Vec<ClosedSlot>);

struct ClosedSlot {
    name: Arc<str>,
    address: SocketAddr,
    slot: Weak<Slot>,
}

impl ClosedSlots {
    /// Call this after the slot is closed.
    pub(super) fn add(&mut self, slot: &Arc<Slot>) {
        if slot.open_at_backend() == 0 {
            return;
        }

        if self.0.len() == self.0.capacity() {
            self.0.retain(|closed| closed.slot.strong_count() > 0);
        }
        self.0.push(ClosedSlot {
            name: Arc::clone(&slot.counter.target),
            address: slot.upstream.address(),
            slot: Arc::downgrade(slot),
        });
    }

    /// The requests to the backends that have `scope` in this pool.
    pub(super) fn open_count(&self, pool: &str, scope: &str) -> usize {
        self.0
            .iter()
            .filter(|closed| closed.slot.strong_count() > 0 && *closed.name != *scope)
            .filter(|closed| pool_server(pool, &closed.name, Some(closed.address)).has_scope(scope))
            .map(|closed| closed.slot.strong_count())
            .sum()
    }
}
