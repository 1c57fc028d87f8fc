//! The steering's inputs: the parts of the tables' views that affect its decisions.

use std::{net::SocketAddr, sync::Arc, time::SystemTime};

use phalanx_proto::NodeId;

use super::floor::{Evidence, StateInPool};
use crate::lb::{
    Backend,
    circuit::{CircuitState, CircuitView},
    drain::DrainView,
    health::{Health, HealthStatus, HealthView},
};

/// A change of the information about one backend.
#[derive(Clone, Debug)]
pub(crate) enum SteeringInput {
    /// The backend's entry in the shared list, and the time of the change.
    Listed(Option<Arc<Backend>>, SystemTime),
    /// Whether the backend may leave its pools even below their floors.
    Waived(bool),
    Drain(Option<DrainOrder>),
    Health(HealthResults),
    /// The result of the application's check for one of the backend's pools, which counts there in
    /// place of `Health`.
    PoolCheck(String, Option<HealthResults>),
    Circuit(HealthResults),
    /// An address outside `backend-networks`, if the backend's host name resolves to no other.
    Resolved(Option<SocketAddr>),
    /// The pools in which a balancer of this node does not use the backend, although no order
    /// excludes it.
    Unused(Vec<(String, StateInPool)>),
}

/// A result of health checks or circuit breakers, for the fleet and at this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthResults {
    pub(super) fleet: HealthStatus,
    pub(super) own: HealthStatus,
    /// Whether this node cannot connect to the backend.
    pub(super) is_unreachable: bool,
}

impl HealthResults {
    /// The evidence of these results. A backend that `is_new` has not passed its first check yet,
    /// and fails in every respect.
    pub(super) fn evidence(self, is_new: bool) -> Evidence {
        let fails_here = self.own == HealthStatus::Unhealthy;
        Evidence {
            is_ordered: false,
            fails_for_fleet: is_new || self.fleet == HealthStatus::Unhealthy,
            fails_here: is_new || fails_here,
            is_unreachable: is_new || (fails_here && self.is_unreachable),
        }
    }
}

/// An active drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DrainOrder {
    pub(super) ordered_at: SystemTime,
    pub(super) below_floor: bool,
}

impl SteeringInput {
    pub(crate) fn from_health(view: Option<&HealthView>, local_node: &NodeId) -> Self {
        let Some(view) = view else {
            return Self::Health(HealthResults::default());
        };

        let own_report = view
            .opinions
            .iter()
            .find(|opinion| opinion.node == *local_node && !opinion.is_past)
            .map(|opinion| &opinion.health);

        Self::Health(HealthResults {
            fleet: view.verdict,
            own: own_report.map_or_default(|report| report.status),
            is_unreachable: own_report.is_some_and(|report| report.is_unreachable),
        })
    }

    pub(crate) fn from_pool_check(pool: &str, result: Option<&Health>) -> Self {
        let results = result.map(|health| HealthResults {
            fleet: health.status,
            own: health.status,
            is_unreachable: health.is_unreachable,
        });
        Self::PoolCheck(pool.into(), results)
    }

    pub(crate) fn from_circuit(view: Option<&CircuitView>, local_node: &NodeId) -> Self {
        let Some(view) = view else {
            return Self::Circuit(HealthResults::default());
        };
        if view.allows_requests_from(local_node) {
            return Self::Circuit(HealthResults::default());
        }

        let is_own_breaker_open = view.opinions.iter().any(|opinion| {
            opinion.node == *local_node && opinion.breaker.state != CircuitState::Closed
        });
        let own = if is_own_breaker_open {
            HealthStatus::Unhealthy
        } else {
            HealthStatus::Unknown
        };

        Self::Circuit(HealthResults {
            fleet: HealthStatus::Unhealthy,
            own,
            is_unreachable: is_own_breaker_open,
        })
    }

    pub(crate) fn from_drain(view: Option<&DrainView>) -> Self {
        let Some(view) = view else {
            return Self::Drain(None);
        };

        let orders = &view.orders;
        let below_floor = orders.iter().any(|order| order.drain.below_floor);
        let Some(ordered_at) = orders.iter().map(|order| order.given_at).min() else {
            return Self::Drain(None);
        };

        Self::Drain(Some(DrainOrder {
            ordered_at,
            below_floor,
        }))
    }
}
