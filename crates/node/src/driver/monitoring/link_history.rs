//! The history of the connection to one node.

use std::time::SystemTime;

use crate::driver::CloseInfo;

/// How the last connection to a node ended, and why the last dial failed.
#[derive(Clone, Default)]
pub(in crate::driver) struct LinkHistory {
    pub(in crate::driver) close: Option<CloseInfo>,
    pub(in crate::driver) dial_error: Option<String>,
    /// When the last unanswered dial ended, unless there was a connection since.
    pub(in crate::driver) unanswered_at: Option<SystemTime>,
}
