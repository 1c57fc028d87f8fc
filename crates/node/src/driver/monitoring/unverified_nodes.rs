//! Keeps the nodes whose claims the core cannot verify, for the log and the summary.

use phalanx_proto::{NodeId, util::small_map::SmallMap};

use crate::util::{clock, log_backoff::LogBackoff};

/// The nodes that the core reports as unverified, each with the reason.
#[derive(Default)]
pub(in crate::driver) struct UnverifiedNodes {
    pub(super) reasons: SmallMap<NodeId, String>,
    /// One back-off for all, since an entire zone has the same cause.
    warnings: LogBackoff,
}

impl UnverifiedNodes {
    /// Stores or drops a node's reason. Returns whether a warning is due.
    pub(in crate::driver) fn update(&mut self, node: &NodeId, reason: Option<&str>) -> bool {
        let Some(reason) = reason else {
            self.reasons.remove(node);
            return false;
        };

        self.reasons.insert(node.clone(), reason.into());
        let times_to_report = self.warnings.record(clock::monotonic());
        times_to_report.is_some()
    }
}
