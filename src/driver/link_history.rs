//! The history of the connection to one node.

use std::time::SystemTime;

use crate::driver::CloseInfo;

/// How the last connection to a node ended, and why the last dial failed.
#[derive(Clone, Default)]
pub(super) struct LinkHistory {
    pub(super) close: Option<CloseInfo>,
    pub(super) dial_error: Option<String>,
    /// When the last unanswered dial ended, unless there was a connection since.
    pub(super) unanswered_at: Option<SystemTime>,
}
