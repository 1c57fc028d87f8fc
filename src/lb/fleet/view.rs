//! A backend's row in the fleet's state, and what follows from it for the gate, a pool and a
//! reader.

use std::{fmt, sync::Arc, time::SystemTime};

use serde::{Deserialize, Serialize};

use crate::lb::{
    Backend, CircuitState, CircuitView, DrainState, DrainView, HealthStatus, HealthView, Hold,
};
use crate::lb::{health::Judge, pool::roster::PoolStanding, steering::SteeringDecision};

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
    /// A drain is in force, and some node still has open requests.
    Draining,
    /// A drain is in force, and no node has open requests.
    Drained,
    /// An operator has switched it off in the shared list.
    Disabled,
    /// The checks find it unhealthy.
    Down,
    /// The circuit is open, or half-open with another node chosen for the trial.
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
    /// The backend's entry in the shared list, as far as this node follows it: see `held`.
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
    /// An order, a verdict or an address that this node does not follow.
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
}

/// The tables' views of a backend and the decision on it, all as of the end of one step.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FleetRow {
    pub(crate) decision: SteeringDecision,
    /// This process obeys a drain. After a hand-over, the new process says so in place of the
    /// steering.
    pub(super) is_drained: bool,
    /// The checks are doubted, because too many fail.
    pub(super) fails_open: bool,
    pub(super) is_listed: bool,
    pub(super) health: Option<Arc<HealthView>>,
    pub(super) circuits: Option<Arc<CircuitView>>,
    pub(super) drain: Option<Arc<DrainView>>,
    /// When the grounds for its exclusion last changed.
    pub(super) since: Option<SystemTime>,
}

impl FleetRow {
    pub(super) const fn grounds(&self) -> [bool; 4] {
        [
            self.is_drained,
            self.decision.is_disabled,
            self.decision.is_broken,
            self.decision.is_down,
        ]
    }

    /// Whether a table or an obeyed order has the backend.
    pub(super) const fn is_known(&self) -> bool {
        let has_reports = self.health.is_some() || self.circuits.is_some();
        let is_ordered = self.decision.entry.is_some() || self.decision.is_drained;
        has_reports || self.drain.is_some() || self.is_listed || is_ordered
    }

    /// The backend's entry in the gate.
    pub(super) const fn refusal(&self) -> Option<BackendState> {
        if self.is_drained {
            Some(BackendState::Draining)
        } else if self.decision.is_disabled {
            Some(BackendState::Disabled)
        } else if self.decision.is_broken {
            Some(BackendState::Broken)
        } else if self.decision.is_down && !self.fails_open {
            Some(BackendState::Down)
        } else {
            None
        }
    }

    pub(super) fn in_pool(&self, pool: &str, observes: bool) -> PoolStanding {
        let decision = &self.decision;
        let is_down = decision.is_down || decision.down_in.iter().any(|other| other == pool);
        if observes {
            PoolStanding::Ready
        } else if decision.is_disabled {
            PoolStanding::Disabled
        } else if self.is_drained {
            PoolStanding::Drained
        } else if (decision.is_broken && decision.is_broken_here) || (is_down && !self.fails_open) {
            PoolStanding::Down
        } else if is_down || decision.spared_in.iter().any(|other| other == pool) {
            PoolStanding::Spared
        } else if decision.is_broken && !decision.passes_here {
            PoolStanding::Doubted
        } else {
            PoolStanding::Ready
        }
    }

    pub(super) fn view(&self, name: &str, evaluator: &Judge) -> BackendView {
        let view = BackendView {
            name: name.into(),
            entry: self.decision.entry.as_deref().cloned().unwrap_or_default(),
            health: evaluator.shown_if(self.fails_open, self.health.as_deref()),
            circuit: self.circuits.as_deref().cloned().unwrap_or_default(),
            drain: self.drain.as_deref().cloned(),
            held: self.decision.hold.clone(),
            awaits_check: self.decision.awaits_check,
            down_in: if self.fails_open {
                Vec::new()
            } else {
                self.decision.down_in.clone()
            },
            ..BackendView::default()
        };
        let (state, why, since) = self.state(&view);
        BackendView {
            state,
            why,
            since,
            ..view
        }
    }

    fn state(&self, view: &BackendView) -> (BackendState, String, Option<SystemTime>) {
        let Self {
            ref decision,
            is_drained,
            since,
            ..
        } = *self;
        let held = view.held.as_ref().map(|held| held.why.clone());
        if decision.is_disabled {
            return (
                BackendState::Disabled,
                view.entry.off().unwrap_or_default().into(),
                since,
            );
        }
        match (&view.drain, &held) {
            (Some(drain), _) if is_drained => {
                let reasons = drain
                    .orders
                    .iter()
                    .map(|order| reason(&order.drain.why, &order.drain.who));
                let mut reasons: Vec<_> = reasons.filter(|reason| !reason.is_empty()).collect();
                reasons.dedup();
                let is_complete = drain.state == DrainState::Drained;
                let state = if is_complete {
                    BackendState::Drained
                } else {
                    BackendState::Draining
                };
                return (
                    state,
                    reasons.join("; "),
                    drain.orders.iter().map(|order| order.given_at).min(),
                );
            }
            // A frozen node keeps a drain that has ended, and a replaced process has no order for a
            // relayed one.
            (None, held) if is_drained && (held.is_some() || !decision.is_drained) => {
                return (
                    BackendState::Draining,
                    held.clone().unwrap_or_default(),
                    since,
                );
            }
            _ => {}
        }
        if decision.is_down && !self.fails_open {
            let against = view.health.opinions.iter().map(|opinion| &opinion.health);
            let against = against.filter(|health| health.status == HealthStatus::Unhealthy);
            let found = against.map(|health| health.last_check).min();
            // Some do not say when.
            let found = found.filter(|found| *found > SystemTime::UNIX_EPOCH);
            let why = match view.health.verdict {
                HealthStatus::Unhealthy => view.health.reason.clone(),
                _ if decision.awaits_check => "it is new, and has not passed a check yet".into(),
                _ => "this node's own check fails".into(),
            };
            return (BackendState::Down, why, found.or(since));
        }
        if !decision.is_broken {
            return (BackendState::Ready, held.unwrap_or_default(), None);
        }
        let who = view
            .circuit
            .opinions
            .iter()
            .filter(|opinion| opinion.breaker.state != CircuitState::Closed);
        let who: Vec<_> = who.map(|opinion| opinion.node.as_str()).collect();
        let rate = view.circuit.error_rate * 100.0;
        (
            BackendState::Broken,
            format!("{rate:.0} % of requests failed at {}", who.join(", ")),
            since,
        )
    }
}

fn reason(why: &str, who: &str) -> String {
    match (why, who) {
        (why, "") => why.into(),
        ("", who) => format!("ordered by {who}"),
        (why, who) => format!("{why} ({who})"),
    }
}
