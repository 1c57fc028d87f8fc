//! The requests and answers of the control socket, and their form in JSON.

/// `docs/control-socket.md` describes the answers.
pub(super) mod answers;
/// `docs/backends.md` describes the declarations.
pub(super) mod declarations;
/// `docs/control-socket.md` describes the events.
pub(super) mod events;
pub mod json;
/// `docs/control-socket.md` describes the answers.
pub(super) mod node_answers;
pub mod protocol;
pub(super) mod record_lines;
pub(super) mod refusal;
