//! Warns of the parts of the cluster that this node may not see: silent seeds, nodes whose claims
//! or records it cannot verify, and peers that sign other types.

use phalanx_proto::{
    NodeId,
    types::{error::OneLine, state::StateType},
};

use crate::driver::running::Running;
use crate::util::{clock, sync::lock};

impl Running {
    pub(in crate::driver) fn warn_of_unverified(&self, peer: &NodeId, reason: &str) {
        let nodes = lock(&self.unverified).reasons.len();
        tracing::warn!(
            target: "phalanx::driver::monitoring::visibility_warnings",
            node = %self.node_id,
            %peer,
            reason = %OneLine(reason),
            nodes,
            advice = "give all nodes the same authorities and revocation lists; until then, this node does not see that one",
            "peers list a node whose claim cannot be verified here"
        );
    }

    pub(in crate::driver) fn warn_of_unknown_signer(
        &self,
        writer: &NodeId,
        state_type: &StateType,
    ) {
        let times_to_report = lock(&self.unknown_signer_warnings).record(clock::monotonic());
        let Some(times) = times_to_report else {
            return;
        };

        tracing::warn!(
            target: "phalanx::driver::monitoring::visibility_warnings",
            node = %self.node_id,
            %writer,
            %state_type,
            times,
            advice = "write those records again at a running node, or put the old root back into tls.ca",
            "this node lacks records that its peers have, because it does not trust the root under which they were signed"
        );
    }

    pub(in crate::driver) fn warn_of_signing(&self, peer: &NodeId) {
        let times_to_report = lock(&self.signing_warnings).record(clock::monotonic());
        let Some(times) = times_to_report else {
            return;
        };

        tracing::warn!(
            target: "phalanx::driver::monitoring::visibility_warnings",
            node = %self.node_id,
            %peer,
            times,
            advice = "give all nodes the same `sign` and `sign-types`, and restart them together",
            "a peer signs other types than this node, so they exchange no records of those types"
        );
    }
}

#[cfg(all(feature = "control", unix))]
impl crate::driver::Driver {
    /// A sentence for each reason why this node may not know all balancers.
    pub fn visibility_warnings(&self) -> Vec<String> {
        let mut descriptions = Vec::new();
        descriptions.extend(self.silent_seeds().map(|seeds| seeds.describe()));
        descriptions.extend(self.describe_unverified());
        descriptions
    }

    /// The reason why a balancer may exist that this node has no record of. Saved records name the
    /// balancers behind silent seeds.
    pub fn reason_for_unknown_balancers(&self) -> Option<String> {
        let run = self.run()?;
        if run.had_complete_state() {
            return self.describe_unverified();
        }

        self.visibility_warnings().into_iter().next()
    }

    /// The members that have a clone: a second process with their id, which the cluster refuses.
    pub fn cloned_members(&self) -> Vec<NodeId> {
        let Some(run) = self.run() else {
            return Vec::new();
        };

        let conflicts = run.read_core(phalanx_proto::proto::Protocol::recent_conflicts);
        conflicts.unwrap_or_default()
    }

    fn describe_unverified(&self) -> Option<String> {
        let run = self.run()?;
        let unverified = lock(&run.unverified);

        let reason = unverified.reasons.values().next()?;
        let nodes = phalanx_proto::util::display::short_list(unverified.reasons.keys());
        Some(format!("this node cannot verify {nodes} ({reason})"))
    }
}
