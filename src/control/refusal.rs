//! The reasons for which a request is refused, and their answers.

use serde::Serialize;
use serde_json::{Value, json};

use super::{client::failure, declared::DeclaredMistake};
use crate::{Error, lb::PoolMargin, util::shown};

/// The choices that a message lists.
const CHOICES_MAX: usize = 8;

pub(super) enum Refusal {
    Fault(String),
    /// A declaration has a wrong value.
    Mistake(DeclaredMistake),
    /// No node knows a backend of this name.
    Unknown {
        backend: String,
        near: Option<String>,
        can_force: bool,
    },
    /// The name stands for different machines.
    Ambiguous {
        backend: String,
        choices: Vec<String>,
        can_force: bool,
    },
    /// The order would take these pools below their floor.
    Floor {
        backends: String,
        margins: Vec<PoolMargin>,
    },
}

impl From<String> for Refusal {
    fn from(fault: String) -> Self {
        Self::Fault(fault)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Fault(error.to_string())
    }
}

/// Turns the result of a handler into the fields of its answer.
pub(super) fn sent(answer: Result<impl Serialize, Refusal>) -> Result<Value, Refusal> {
    answer.map(|answer| json!(answer))
}

impl Refusal {
    /// Names come from peers and may end up on a terminal, so each is cleaned.
    pub(super) fn to_json(&self) -> Value {
        match self {
            Self::Fault(fault) => failure(fault),
            Self::Mistake(mistake) => json!({ "ok": false, "error": mistake.fault, "mistake": mistake }),
            Self::Unknown { backend, near, can_force } => {
                let near_name = near.as_deref().map(shown::bare);
                let meant = near_name.map(|near| format!("; did you mean {near}?")).unwrap_or_default();
                let force = if *can_force { " (--force accepts unknown names)" } else { "" };
                let error = format!("no backend {}{meant}{force}", shown::bare(backend));
                json!({ "ok": false, "error": error, "unknown": backend, "near": near })
            }
            Self::Ambiguous { backend, choices, can_force } => {
                let force = if *can_force { " (--force means all of them)" } else { "" };
                let listed: Vec<_> =
                    choices.iter().take(CHOICES_MAX).map(|choice| shown::bare(choice)).collect();
                let (name, more) =
                    (shown::bare(backend), if choices.len() > CHOICES_MAX { ", …" } else { "" });
                let error = format!(
                    "{name} stands for different machines; name one of {}{more}; nothing was changed{force}",
                    listed.join(", ")
                );
                json!({ "ok": false, "error": error, "choices": choices })
            }
            Self::Floor { backends, margins } => {
                let left: Vec<_> = margins.iter().map(ToString::to_string).collect();
                let (backends, left) = (shown::bare(backends), left.join("; "));
                let error = format!(
                    "without {backends}, {left}; nothing was changed (--below-floor overrides the floor)"
                );
                json!({ "ok": false, "error": error, "margins": margins })
            }
        }
    }
}
