//! A backend's row in the fleet's state, and the values derived from it: its entry in the gate (the
//! set of backends that take no requests), its status in a pool, and its view.
//!
//! The *steering* decides, from all tables and the floors, which backends take requests at this
//! node. A *step* applies one input to the fleet's state under its lock. A *hold* is an order, a
//! verdict or an address that this node does not apply.

use std::{fmt, sync::Arc, time::SystemTime};

use serde::{Deserialize, Serialize};

use crate::lb::{
    Backend, Hold,
    circuit::{CircuitState, CircuitView},
    drain::{DrainState, DrainView},
    health::{HealthStatus, HealthView},
};
use crate::lb::{
    health::HealthEvaluator, pool::pick_status::PickStatus, steering::SteeringDecision,
};

/// Whether a backend takes new requests, and if not, why. The precedence is: disabled, drained,
/// down, broken.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum BackendState {
    /// The backend takes requests.
    #[default]
    Ready,
    /// A drain is active, and some node still has open requests.
    Draining,
    /// A drain is active, and no node has open requests.
    Drained,
    /// An operator has switched it off in the shared list.
    Disabled,
    /// The checks find it unhealthy.
    Down,
    /// The circuit is open, or half-open with another node chosen for the test request.
    Broken,
}

impl fmt::Display for BackendState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ready => "ready",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Disabled => "disabled",
            Self::Down => "down",
            Self::Broken => "broken",
        })
    }
}

/// A backend's state at this node, with its entry, health, circuit and drain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackendView {
    /// The backend's name.
    pub name: String,
    /// The backend's entry in the shared list, as applied at this node: see `held`.
    pub entry: Backend,
    /// Whether it takes new requests at this node.
    pub state: BackendState,
    /// A human-readable reason, if the backend takes no requests or only the floor keeps it.
    pub why: String,
    /// When the backend stopped taking requests, by the clock of the node that noticed.
    pub since: Option<SystemTime>,
    /// The verdict of the health checks.
    pub health: HealthView,
    /// The state of the circuit breakers.
    pub circuit: CircuitView,
    /// The drain orders and their progress, if any.
    pub drain: Option<DrainView>,
    /// An order, a verdict or an address that this node does not apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Hold>,
    /// The backend is new and has passed no check: see
    /// [`FleetRules::first_check`](super::FleetRules::first_check).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_check: bool,
    /// The pools that should not use this failing backend. It is ready only because the floor of
    /// another pool keeps it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down_in: Vec<String>,
    /// The pools in which an agent's `prefer-zone` keeps requests from this backend of another zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standby_in: Vec<String>,
}

impl BackendView {
    /// Whether the backend is down only because its first check has no result yet.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn is_new(&self) -> bool {
        let has_failed = self.health.verdict == HealthStatus::Unhealthy;
        self.state == BackendState::Down && self.awaits_check && !has_failed
    }
}

/// The tables' views of a backend and the decision on it, all as of the end of one step.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FleetRow {
    pub decision: SteeringDecision,
    /// This process applies a drain. After a hand-over, the new process decides that instead of the
    /// steering.
    pub(super) applies_drain: bool,
    /// The checks are ignored, because too many fail.
    pub(super) fails_open: bool,
    pub(super) is_listed: bool,
    pub(super) health: Option<Arc<HealthView>>,
    pub(super) circuits: Option<Arc<CircuitView>>,
    pub(super) drain: Option<Arc<DrainView>>,
    /// When the reasons for its exclusion last changed.
    pub(super) since: Option<SystemTime>,
}

impl FleetRow {
    /// Whether each of the reasons for an exclusion applies.
    pub(super) const fn exclusion_flags(&self) -> [bool; 4] {
        [
            self.applies_drain,
            self.decision.is_disabled,
            self.decision.is_circuit_open,
            self.decision.is_down,
        ]
    }

    /// Whether any of the reasons for an exclusion applies, even one that is ignored.
    pub(super) const fn has_exclusion_reason(&self) -> bool {
        let is_excluded_by_order = self.applies_drain || self.decision.is_disabled;
        let is_failing = self.decision.is_circuit_open || self.decision.is_down;
        is_excluded_by_order || is_failing
    }

    /// Whether the backend appears in a table or in an applied order.
    pub(super) const fn is_known(&self) -> bool {
        let has_reports = self.health.is_some() || self.circuits.is_some();
        let is_in_decision = self.decision.entry.is_some() || self.decision.is_drained;
        let has_order_or_entry = self.drain.is_some() || self.is_listed;
        has_reports || has_order_or_entry || is_in_decision
    }

    /// The backend's entry in the gate.
    pub(super) const fn exclusion(&self) -> Option<BackendState> {
        if self.applies_drain {
            Some(BackendState::Draining)
        } else if self.decision.is_disabled {
            Some(BackendState::Disabled)
        } else if self.decision.is_circuit_open {
            Some(BackendState::Broken)
        } else if self.decision.is_down && !self.fails_open {
            Some(BackendState::Down)
        } else {
            None
        }
    }

    pub(super) fn status_in_pool(&self, pool: &str, is_observing: bool) -> PickStatus {
        let decision = &self.decision;
        let is_down = decision.is_down || decision.down_in.iter().any(|other| other == pool);
        let is_opened_here = decision.is_circuit_open && decision.is_own_breaker_open;
        let is_excluded_as_down = is_down && !self.fails_open;

        if is_observing {
            PickStatus::Ready
        } else if decision.is_disabled {
            PickStatus::Disabled
        } else if self.applies_drain {
            PickStatus::Drained
        } else if is_opened_here || is_excluded_as_down {
            PickStatus::Down
        } else if is_down || decision.kept_by_floor_in.iter().any(|other| other == pool) {
            // The backend fails, and stays in use because of a floor or because checks are ignored.
            PickStatus::KeptByFloor
        } else if decision.is_circuit_open && !decision.passes_local_check {
            // Only other nodes' circuits are open, so this node tests the backend with a request.
            PickStatus::OnTrial
        } else {
            PickStatus::Ready
        }
    }

    pub(super) fn view(&self, name: &str, evaluator: &HealthEvaluator) -> BackendView {
        let down_in = if self.fails_open {
            Vec::new()
        } else {
            self.decision.down_in.clone()
        };
        let view = BackendView {
            name: name.into(),
            entry: self.decision.entry.as_deref().cloned().unwrap_or_default(),
            health: evaluator.visible_view_with(self.fails_open, self.health.as_deref()),
            circuit: self.circuits.as_deref().cloned().unwrap_or_default(),
            drain: self.drain.as_deref().cloned(),
            held: self.decision.hold.clone(),
            awaits_check: self.decision.is_first_check_pending,
            down_in,
            standby_in: self.decision.standby_in.clone(),
            ..BackendView::default()
        };

        let summary = self.summarize(&view);
        BackendView {
            state: summary.state,
            why: summary.reason,
            since: summary.since,
            ..view
        }
    }

    fn summarize(&self, view: &BackendView) -> StateSummary {
        let decision = &self.decision;
        if decision.is_disabled {
            return StateSummary {
                state: BackendState::Disabled,
                reason: view.entry.disable_reason().unwrap_or_default().into(),
                since: self.since,
            };
        }

        if self.applies_drain {
            if let Some(drain) = &view.drain {
                return summarize_drain(drain);
            }

            // A frozen node keeps a drain that has ended, and still shows it. After an upgrade,
            // the old process applies the drains that the new one forwards, without an order.
            let is_from_new_process = !decision.is_drained;
            if view.held.is_some() || is_from_new_process {
                return StateSummary {
                    state: BackendState::Draining,
                    reason: hold_reason(view),
                    since: self.since,
                };
            }
        }

        if decision.is_down && !self.fails_open {
            return self.summarize_failed_checks(&view.health);
        }

        if decision.is_circuit_open {
            return self.summarize_broken_circuit(&view.circuit);
        }

        StateSummary {
            state: BackendState::Ready,
            reason: hold_reason(view),
            since: None,
        }
    }

    fn summarize_failed_checks(&self, health: &HealthView) -> StateSummary {
        let earliest_failure = health
            .opinions
            .iter()
            .map(|opinion| &opinion.health)
            .filter(|check| check.status == HealthStatus::Unhealthy)
            .map(|check| check.last_check)
            .min();
        // Some reports do not include the time of their check.
        let failed_at = earliest_failure.filter(|time| *time > SystemTime::UNIX_EPOCH);

        let reason = if health.verdict == HealthStatus::Unhealthy {
            health.reason.clone()
        } else if self.decision.is_first_check_pending {
            "it is new, and has not passed a check yet".into()
        } else {
            "this node's own check fails".into()
        };

        StateSummary {
            state: BackendState::Down,
            reason,
            since: failed_at.or(self.since),
        }
    }

    fn summarize_broken_circuit(&self, circuit: &CircuitView) -> StateSummary {
        let nodes: Vec<_> = circuit
            .opinions
            .iter()
            .filter(|opinion| opinion.breaker.state != CircuitState::Closed)
            .map(|opinion| opinion.node.as_str())
            .collect();
        let error_percent = circuit.error_rate * 100.0;

        StateSummary {
            state: BackendState::Broken,
            reason: format!(
                "{error_percent:.0} % of requests failed at {}",
                nodes.join(", ")
            ),
            since: self.since,
        }
    }
}

/// A backend's state, with its reason and the time at which it began.
struct StateSummary {
    state: BackendState,
    reason: String,
    since: Option<SystemTime>,
}

fn summarize_drain(drain: &DrainView) -> StateSummary {
    let state = if drain.state == DrainState::Drained {
        BackendState::Drained
    } else {
        BackendState::Draining
    };

    let mut reasons: Vec<_> = drain
        .orders
        .iter()
        .map(|order| describe_order(&order.drain.why, &order.drain.who))
        .filter(|reason| !reason.is_empty())
        .collect();
    reasons.dedup();

    StateSummary {
        state,
        reason: reasons.join("; "),
        since: drain.orders.iter().map(|order| order.given_at).min(),
    }
}

fn describe_order(reason: &str, author: &str) -> String {
    if author.is_empty() {
        reason.into()
    } else if reason.is_empty() {
        format!("ordered by {author}")
    } else {
        format!("{reason} ({author})")
    }
}

/// The reason for a backend's hold; empty if it has none.
fn hold_reason(view: &BackendView) -> String {
    match &view.held {
        Some(hold) => hold.why.clone(),
        None => String::new(),
    }
}
