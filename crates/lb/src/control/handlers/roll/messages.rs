//! The requests of a roll, and their answer.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::lb::MinReady;
pub use crate::lb::roll_claim::RollClaim;

/// The backends of a roll, and the parameters of their drains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RollTerms {
    /// With `backends` or `zone`, only those of this pool.
    pub pool: Option<String>,
    pub backends: Vec<String>,
    pub zone: Option<String>,
    /// `None` means half.
    pub min_ready: Option<MinReady>,
    /// The floors of single pools, in place of `min_ready`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub min_ready_in: BTreeMap<String, MinReady>,
    /// Drains also wait for quiet old workers.
    pub strict: bool,
    /// Drains wait only a minute for lost nodes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skip_lost: bool,
    /// Milliseconds after which open connections are ended.
    pub then_close: Option<u64>,
    pub why: String,
    pub who: String,
}

/// A step of a backend's turn, as far as the agent has a part in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RollStep {
    /// Checks whether the floor allows the backend to be taken out.
    Room,
    Drain,
    /// Checks whether the backend is drained everywhere.
    Drained,
    Undrain,
    /// Checks whether every balancer uses the backend.
    InUse,
    /// Ends the drain before the command has run, unless an earlier roll has left it.
    Withdraw,
    /// Only keeps the claim, and names no backend.
    Renew,
    /// Requests the backend's current addresses.
    Addresses,
    /// Checks whether the backend is still in use, and no backend that the roll has returned is
    /// down.
    Review,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RollVerdict {
    Passed,
    /// The request may pass if it is repeated.
    Waiting,
    /// The backend stays as it is.
    Skipped,
    /// The roll must not continue.
    #[default]
    #[serde(other)]
    Stopped,
}

/// The answer to `plan-roll`, `claim-roll` and `roll-step`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RollAnswer {
    pub verdict: RollVerdict,
    /// The reason for any verdict but `passed`.
    pub why: String,
    /// All turns in their order, or for the steps `room` and `addresses` that backend's. A `review`
    /// that passes has earlier turns to check again. A step that stops the roll has the returned
    /// turns that are down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub turns: Vec<RollTurn>,
    /// The number of balancers that use the backend, for the steps `in-use` and `review`.
    pub balancers: usize,
    /// The ways in which a step that has passed proves less than usual.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The facts of a plan that its user may not expect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The roll stops because somebody has ended its drain.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_undrained: bool,
    /// The step `drained` has passed because of `then_close`, and `notes` describe the open
    /// connections.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_short: bool,
}

impl RollAnswer {
    #[must_use]
    pub fn new(verdict: RollVerdict, reason: impl Into<String>) -> Self {
        Self {
            verdict,
            why: reason.into(),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn passed() -> Self {
        Self::new(RollVerdict::Passed, "")
    }

    pub(super) fn waiting(reason: impl Into<String>) -> Self {
        Self::new(RollVerdict::Waiting, reason)
    }

    pub(super) fn stopped(reason: String) -> Self {
        Self::new(RollVerdict::Stopped, reason)
    }
}

/// A backend, or the backends of a host, which a roll takes out together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RollTurn {
    /// The selector by which steps and commands name the turn.
    pub backend: String,
    /// At least one, unless the turn is skipped. None has a character that a shell would interpret.
    pub endpoints: Vec<RollEndpoint>,
    pub standing: TurnStanding,
}

/// The state of a turn's backends before the roll takes them out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum TurnStanding {
    /// Somebody has taken a backend out, or no command may get its address.
    #[non_exhaustive]
    Skipped {
        why: String,
    },
    /// An earlier roll has left its drain.
    Inherited,
    Down,
    #[default]
    Working,
}

/// The values that a roll's commands get.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RollEndpoint {
    pub name: String,
    pub host: String,
    pub address: String,
}
