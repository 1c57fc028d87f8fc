//! The desired state of a backend, combined from the shared list and the fleet's tables.
//!
//! An *order*, such as a drain, excludes a backend regardless of its health. A pool's *floor* is
//! the minimum that must remain of it; an order that would cross it is held back.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use phalanx::{
    NodeId,
    lb::{
        Backend, BackendLabels, BackendState, BackendView, HoldCause,
        circuit::CircuitState,
        external::PoolServer,
        health::{Health, HealthStatus},
    },
};

use crate::agent::checks::CheckSettings;

/// Backends by name.
pub(super) type DesiredBackends = BTreeMap<String, Arc<DesiredBackend>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts of the list and of the orders"
)]
pub(super) struct DesiredBackend {
    pub(super) name: String,
    /// Whether the shared list has the backend. Others are known only from a check, a drain or a
    /// balancer.
    pub(super) is_listed: bool,
    /// The entry was removed, and only the floor keeps it.
    pub(super) is_leaving: bool,
    /// The listed address, with a host name resolved.
    pub(super) address: Option<SocketAddr>,
    /// The host name of the listed address.
    pub(super) host: Option<String>,
    pub(super) weight: Option<u32>,
    /// The weight of an order on one of the backend's scopes, which applies outside the listed pool
    /// too.
    pub(super) scope_weight: Option<u32>,
    pub(super) zone: Option<String>,
    pub(super) pool: Option<String>,
    pub(super) other_pools: Vec<String>,
    pub(super) labels: BackendLabels,
    /// The pools in which health excludes the backend, although another pool keeps it ready.
    pub(super) down_in: Vec<String>,
    /// The pools whose requests stay in this node's zone, which is not the backend's.
    pub(super) standby_in: Vec<String>,
    pub(super) state: BackendState,
    pub(super) reason: String,
    /// A drain is active, even if this node holds it back.
    pub(super) has_drain: bool,
    /// The drain's time for sticky clients is over.
    pub(super) is_sticky_time_over: bool,
    /// The drain's time for open connections is over.
    pub(super) is_closing: bool,
    /// An order applies even if it takes the pool below its floor.
    pub(super) below_floor: bool,
    /// The backend is new, and has neither passed nor failed a check.
    pub(super) awaits_check: bool,
    pub(super) verdict: Verdict,
}

/// The fleet's health results on a backend, before any floor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
pub(super) struct Verdict {
    pub(super) fails_for_fleet: bool,
    pub(super) fails_here: bool,
    /// This node cannot connect to the backend, or the backend has never passed a check.
    pub(super) is_unreachable: bool,
    /// A `[[check]]` of this agent selects the backend.
    pub(super) is_selected: bool,
    /// The pool and the address that the failing reports name.
    pub(super) pool: Option<String>,
    pub(super) address: Option<SocketAddr>,
}

impl Verdict {
    fn new(view: &BackendView, local_id: &NodeId, checks: &[CheckSettings]) -> Self {
        let opinions = view.health.opinions.iter();
        let mut failing = opinions.filter(|report| report.health.status == HealthStatus::Unhealthy);
        let first_failing = failing.clone().next();
        let first_failure: Option<&Health> = first_failing.map(|report| &report.health);
        // A past report is from before an absence of its node, which has not checked since.
        let local_failure = failing.find(|report| report.node == *local_id && !report.is_past);

        let is_unhealthy = view.health.status == HealthStatus::Unhealthy;
        // A node that probes an open circuit must still send requests to the backend.
        let is_circuit_open =
            view.circuit.state != CircuitState::Closed && !view.circuit.probers.contains(local_id);
        let cannot_connect = local_failure.is_some_and(|report| report.health.is_unreachable);
        let is_selected = checks
            .iter()
            .any(|check| check.selects(&view.name, &view.entry));

        Self {
            fails_for_fleet: is_unhealthy || is_circuit_open || view.awaits_check,
            fails_here: local_failure.is_some() || view.awaits_check,
            is_unreachable: cannot_connect || view.awaits_check,
            is_selected,
            pool: first_failure.and_then(|health| health.pool.clone()),
            address: first_failure.and_then(|health| health.address),
        }
    }
}

impl DesiredBackend {
    pub(super) fn new(
        view: &BackendView,
        address: Option<SocketAddr>,
        local_id: &NodeId,
        checks: &[CheckSettings],
    ) -> Self {
        let entry = &view.entry;
        let host = entry.address.as_deref().and_then(host_name);

        let hold = view.held.as_ref();
        let is_leaving = hold.is_some_and(|hold| hold.cause == HoldCause::Removal);

        let mut orders = view.drain.iter().flat_map(|drain| &drain.orders);
        let below_floor = entry.below_floor || orders.any(|order| order.drain.below_floor);

        Self {
            name: view.name.clone(),
            is_listed: *entry != Backend::default(),
            is_leaving,
            address,
            host: host.map(Into::into),
            weight: entry.weight,
            scope_weight: None,
            has_drain: view.drain.is_some(),
            is_sticky_time_over: false,
            is_closing: false,
            below_floor,
            awaits_check: view.awaits_check && view.health.verdict != HealthStatus::Unhealthy,
            zone: entry.zone.clone(),
            pool: entry.pool.clone(),
            other_pools: entry.other_pools.clone(),
            labels: entry.labels.clone(),
            down_in: view.down_in.clone(),
            standby_in: view.standby_in.clone(),
            state: view.state,
            reason: view.why.clone(),
            verdict: Verdict::new(view, local_id, checks),
        }
    }

    /// A backend without an entry, an order or a verdict.
    pub(super) fn blank(name: &str) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    pub(super) fn pools(&self) -> impl Iterator<Item = &str> {
        self.pool
            .iter()
            .chain(&self.other_pools)
            .map(String::as_str)
    }

    pub(super) fn is_standby_in(&self, pool: &str) -> bool {
        self.standby_in.iter().any(|own_pool| own_pool == pool)
    }

    /// Whether the backend is a standby in its `pool`.
    pub(super) fn is_standby(&self) -> bool {
        self.is_standby_in(self.pool.as_deref().unwrap_or_default())
    }

    /// Whether the backend's entry applies in a pool: it names that one, or none.
    pub(super) fn applies_in(&self, pool: &str) -> bool {
        self.pool.is_none() || self.pools().any(|own_pool| own_pool == pool)
    }

    /// Returns one copy of the backend for each of its pools, with that pool as `pool` and the
    /// state that the backend has there.
    pub(super) fn in_each_pool(self: &Arc<Self>) -> Vec<Arc<Self>> {
        if self.other_pools.is_empty() {
            return vec![Arc::clone(self)];
        }

        self.pools()
            .map(|pool| Arc::new(self.for_pool(pool)))
            .collect()
    }

    fn for_pool(&self, pool: &str) -> Self {
        let other_pools = self
            .pools()
            .filter(|other| *other != pool)
            .map(Into::into)
            .collect();
        let mut backend = Self {
            pool: Some(pool.into()),
            other_pools,
            ..self.clone()
        };

        let is_down_in_pool = self.down_in.iter().any(|down_pool| down_pool == pool);
        if self.is_ready() && is_down_in_pool {
            backend.state = BackendState::Down;
            backend.reason = "it fails, and only another pool needs it".into();
        }

        backend
    }

    /// The backend as a server of its listed pool.
    pub(super) fn server(&self) -> PoolServer {
        let mut server = PoolServer::default();
        server.pool = self.pool.clone().unwrap_or_default();
        server.name.clone_from(&self.name);
        server.address = self.address;
        server.host.clone_from(&self.host);
        server.weight = self.weight;
        server
    }

    pub(super) fn server_key(&self) -> (String, String) {
        (self.pool.clone().unwrap_or_default(), self.name.clone())
    }

    /// Whether the backend is excluded by health or a circuit, rather than by an order.
    pub(super) fn is_unhealthy(&self) -> bool {
        matches!(self.state, BackendState::Down | BackendState::Broken)
    }

    /// Whether an order excludes the backend.
    pub(super) fn is_ordered(&self) -> bool {
        is_order(self.state)
    }

    /// Returns the backend with only the orders applied.
    pub(super) fn without_verdict(&self) -> Self {
        if self.is_unhealthy() {
            Self {
                state: BackendState::Ready,
                reason: String::new(),
                ..self.clone()
            }
        } else {
            self.clone()
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.state == BackendState::Ready
    }
}

/// The host name in a listed `HOST:PORT`; `None` if the host is an IP address.
fn host_name(address: &str) -> Option<&str> {
    if address.parse::<SocketAddr>().is_ok() {
        return None;
    }

    let (host, _port) = address.rsplit_once(':')?;
    Some(host)
}

/// Whether a state is the result of an order.
pub(super) const fn is_order(state: BackendState) -> bool {
    !matches!(
        state,
        BackendState::Ready | BackendState::Down | BackendState::Broken
    )
}

/// The id of the backend's latest drain.
pub(super) fn order_id(view: &BackendView) -> Option<&String> {
    let drain = view.drain.as_ref()?;
    drain.orders.last().map(|order| &order.id)
}

/// Returns a function that scales weights proportionally so that none exceeds `limit`.
pub(super) fn weight_scaler(limit: u32, weights: impl Iterator<Item = u32>) -> impl Fn(u32) -> u32 {
    // If no weight exceeds the limit, the factor is 1.
    let highest = weights.max().unwrap_or_default().max(limit);

    move |weight| {
        let scaled = u64::from(weight) * u64::from(limit) / u64::from(highest);
        let scaled = u32::try_from(scaled).unwrap_or(limit);

        // A positive weight is never rounded down to 0.
        if weight == 0 { 0 } else { scaled.max(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scale_to_256(weights: &[u32]) -> Vec<u32> {
        let scale = weight_scaler(256, weights.iter().copied());
        weights.iter().copied().map(scale).collect()
    }

    #[test]
    fn weights_above_a_balancers_limit_keep_their_proportion() {
        assert_eq!(scale_to_256(&[0, 1, 100, 256]), [0, 1, 100, 256]);
        assert_eq!(
            scale_to_256(&[0, 1, 1_000, 2_000, u32::MAX]),
            [0, 1, 1, 1, 256]
        );
        assert_eq!(scale_to_256(&[1_000, 500]), [256, 128]);
    }
}
