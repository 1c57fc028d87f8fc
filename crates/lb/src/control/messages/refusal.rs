//! The reasons for which a request is refused, and their answers.

use std::collections::BTreeSet;

use phalanx_proto::{
    Error, NodeId,
    util::display::{self, short_list},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::declarations::DeclaredMistake;
use crate::lb::PoolMargin;

pub(in crate::control) enum Refusal {
    /// The request has failed for a reason that needs no further fields.
    Failed(String),
    /// A declaration has an invalid value.
    InvalidDeclaration(DeclaredMistake),
    /// No node knows a backend of this name.
    Unknown {
        backend: String,
        /// A known backend with a similar name.
        near: Option<String>,
        can_force: bool,
    },
    /// This node knows no backend of this name, but is not in sync with its cluster.
    UnknownHere {
        backend: String,
        near: Option<String>,
    },
    /// The name does not refer to a backend that this request accepts. `error` says what it refers
    /// to.
    WrongKindOfName { backend: String, error: String },
    /// The name refers to different machines.
    Ambiguous {
        backend: String,
        choices: Vec<String>,
        can_force: bool,
    },
    /// These nodes may know a name as another machine, and have not answered.
    Unanswered(BTreeSet<NodeId>),
    /// The order would take these pools below their floor: the minimum of backends in use.
    Floor {
        backends: BTreeSet<String>,
        margins: Vec<PoolMargin>,
        has_additions: bool,
    },
}

/// The answer to a refused request.
#[derive(Serialize)]
struct RefusalAnswer<'a> {
    ok: bool,
    error: &'a str,
    #[serde(flatten)]
    details: Option<RefusalDetails<'a>>,
}

/// The fields by which clients distinguish the refusals.
#[derive(Serialize)]
#[serde(untagged)]
enum RefusalDetails<'a> {
    Mistake {
        mistake: &'a DeclaredMistake,
    },
    Unknown {
        unknown: &'a str,
        near: Option<&'a str>,
    },
    Ambiguous {
        choices: &'a [String],
    },
    Unanswered {
        choices: &'a [String],
        silent: &'a BTreeSet<NodeId>,
    },
    Floor {
        margins: &'a [PoolMargin],
    },
}

/// The answer to a request that has failed for a reason without details.
pub(in crate::control) fn failure(reason: &str) -> Value {
    json!(RefusalAnswer {
        ok: false,
        error: reason,
        details: None
    })
}

fn failure_with_details(error: &str, details: RefusalDetails<'_>) -> Value {
    json!(RefusalAnswer {
        ok: false,
        error,
        details: Some(details)
    })
}

fn suggestion(near: Option<&str>) -> String {
    match near {
        Some(near) => format!("; did you mean {}?", display::escaped(near)),
        None => String::new(),
    }
}

impl From<String> for Refusal {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Turns the result of a handler into the fields of its answer.
pub(in crate::control) fn to_answer(
    answer: Result<impl Serialize, Refusal>,
) -> Result<Value, Refusal> {
    answer.map(|answer| json!(answer))
}

impl Refusal {
    /// The refusal for a command that has no `--force`.
    pub(in crate::control) fn without_force(self) -> Self {
        match self {
            Self::Unknown { backend, near, .. } => Self::Unknown {
                backend,
                near,
                can_force: false,
            },
            Self::Ambiguous {
                backend, choices, ..
            } => Self::Ambiguous {
                backend,
                choices,
                can_force: false,
            },
            Self::Unanswered(nodes) => {
                let nodes = short_list(nodes.iter().map(NodeId::as_str));
                Self::Failed(format!("no answer from {nodes}; try again"))
            }
            other => other,
        }
    }

    /// The answer to the refused request. Names come from peers and may end up on a terminal, so
    /// each is escaped.
    pub(in crate::control) fn to_json(&self) -> Value {
        match self {
            Self::Failed(reason) => failure(reason),
            Self::InvalidDeclaration(mistake) => {
                failure_with_details(&mistake.fault, RefusalDetails::Mistake { mistake })
            }
            Self::Unknown {
                backend,
                near,
                can_force,
            } => {
                let suggestion = suggestion(near.as_deref());
                let force_hint = if *can_force {
                    " (--force accepts unknown names)"
                } else {
                    ""
                };
                let name = display::escaped(backend);
                let error = format!("no backend {name}{suggestion}{force_hint}");
                unknown_backend(&error, backend, near.as_deref())
            }
            Self::UnknownHere { backend, near } => {
                let name = display::escaped(backend);
                let suggestion = suggestion(near.as_deref());
                let error = format!(
                    "no backend {name} at this node, which is not in sync with its cluster{suggestion}"
                );
                unknown_backend(&error, backend, near.as_deref())
            }
            Self::WrongKindOfName { backend, error } => unknown_backend(error, backend, None),
            Self::Ambiguous {
                backend,
                choices,
                can_force,
            } => ambiguous_name(backend, choices, *can_force),
            Self::Unanswered(nodes) => unanswered(nodes),
            Self::Floor {
                backends,
                margins,
                has_additions,
            } => below_floor(backends, margins, *has_additions),
        }
    }
}

fn unknown_backend(error: &str, backend: &str, near: Option<&str>) -> Value {
    let details = RefusalDetails::Unknown {
        unknown: backend,
        near,
    };
    failure_with_details(error, details)
}

fn ambiguous_name(backend: &str, choices: &[String], can_force: bool) -> Value {
    let name = display::escaped(backend);
    let names = short_list(choices.iter().map(|choice| display::escaped(choice)));
    let force_hint = if can_force {
        " (--force means all of them)"
    } else {
        ""
    };

    let error = format!(
        "{name} stands for different machines; name one of {names}; nothing was changed{force_hint}"
    );
    failure_with_details(&error, RefusalDetails::Ambiguous { choices })
}

fn unanswered(nodes: &BTreeSet<NodeId>) -> Value {
    let error = format!(
        "no answer from {}, where the order may mean another machine; nothing was changed: \
         try again (--force gives the order without that answer)",
        short_list(nodes.iter().map(NodeId::as_str))
    );

    let details = RefusalDetails::Unanswered {
        choices: &[],
        silent: nodes,
    };
    failure_with_details(&error, details)
}

fn below_floor(backends: &BTreeSet<String>, margins: &[PoolMargin], has_additions: bool) -> Value {
    let remaining: Vec<_> = margins.iter().map(ToString::to_string).collect();
    let remaining = remaining.join("; ");
    let backends = short_list(backends.iter().map(|name| display::escaped(name)));
    let hint = if has_additions {
        ": add new backends first, and let them pass a check"
    } else {
        ""
    };

    let error = format!(
        "without {backends}, {remaining}; nothing was changed{hint} (--below-floor overrides the floor)"
    );
    failure_with_details(&error, RefusalDetails::Floor { margins })
}

/// A name as one word of a suggested command.
pub(in crate::control) fn shell_word(name: &str) -> String {
    shlex::try_quote(name).unwrap_or_default().into() // no name has a NUL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_out_of_sync_says_so_in_the_error_and_not_in_the_unknown_name() {
        let refusal = Refusal::UnknownHere {
            backend: "a".into(),
            near: None,
        };

        let answer = refusal.to_json();

        assert_eq!(answer["unknown"], "a");
        assert_eq!(
            answer["error"],
            "no backend a at this node, which is not in sync with its cluster"
        );
    }

    #[test]
    fn a_refusal_has_only_the_fields_of_its_kind() {
        assert_eq!(failure("no").to_string(), r#"{"error":"no","ok":false}"#);

        let unknown = Refusal::Unknown {
            backend: "a".into(),
            near: None,
            can_force: false,
        };
        assert_eq!(
            unknown.to_json().to_string(),
            r#"{"error":"no backend a","near":null,"ok":false,"unknown":"a"}"#
        );
    }
}
