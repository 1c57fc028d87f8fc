//! Describes a node to its operator: log lines, statistics, metrics and explanations.

pub(super) mod decision_log;
mod explain;
pub(super) mod link_history;
pub(super) mod log;
#[cfg(feature = "metrics")]
pub(super) mod metrics_report;
mod stats;
pub(super) mod unverified_nodes;
pub(super) mod visibility_warnings;
