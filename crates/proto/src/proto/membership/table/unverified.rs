//! Reports the nodes that peers list as live, but whose claims this node cannot verify. It neither
//! lists nor dials such a node, so no handshake would show the cause.

use std::time::Duration;

use super::claims::{ClaimCheck, ClaimOrigin};
use crate::NodeId;
use crate::proto::{Context, CoreCrypto, Io, Output, Time};
use crate::util::small_map::SmallMap;

/// The time for which a refusal is normal: a revocation list or a new root may still be in flight.
const REPORT_DELAY: Duration = Duration::from_secs(60);
/// The number of push-pull intervals without a refusal after which, on top of `REPORT_DELAY`, a
/// node is forgotten.
const QUIET_INTERVALS: u32 = 3;
/// The maximum number of nodes tracked. A peer can invent any number, and the first ones show the
/// cause.
const NODES_MAX: usize = 64;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct UnverifiedClaims(SmallMap<NodeId, Refusals>);

#[derive(Clone, Debug)]
struct Refusals {
    first_at: Time,
    last_at: Time,
}

impl Refusals {
    fn are_overdue(&self) -> bool {
        self.last_at.since(self.first_at) >= REPORT_DELAY
    }
}

impl UnverifiedClaims {
    /// Handles the result of a claim's verification.
    pub(super) fn on_claim(
        &mut self,
        io: &mut Io,
        crypto: &dyn CoreCrypto,
        claim: &ClaimCheck<'_>,
        origin: ClaimOrigin,
        is_verified: bool,
    ) {
        let node = &claim.body.node_id;
        if is_verified || origin.departed_status(claim.body).is_some() {
            self.forget(io, node);
            return;
        }

        // Only a push-pull says that the node is live.
        let is_listed = matches!(origin, ClaimOrigin::Row(..));
        let has_capacity = self.0.len() < NODES_MAX || self.0.contains_key(node);
        if !is_listed || !has_capacity {
            return;
        }
        // A wrong signature is the sender's error, and says nothing about the node's certificate.
        if !claim.names_chain() || !claim.is_signed_by_key(crypto) {
            return;
        }

        let now = io.last_input;
        let refusals = self.0.entry(node.clone()).or_insert(Refusals {
            first_at: now,
            last_at: now,
        });
        refusals.last_at = now;

        if refusals.are_overdue() {
            io.outputs.push_back(Output::Unverified {
                node: node.clone(),
                reason: Some(crypto.explain_claim(claim.chain)),
            });
        }
    }

    fn forget(&mut self, io: &mut Io, node: &NodeId) {
        let refusals = self.0.remove(node);
        let was_reported = refusals.is_some_and(|refusals| refusals.are_overdue());
        if was_reported {
            io.outputs.push_back(Output::Unverified {
                node: node.clone(),
                reason: None,
            });
        }
    }

    pub(in crate::proto) fn sweep(&mut self, cx: &mut Context) {
        let max_age = REPORT_DELAY + cx.config.push_pull_interval * QUIET_INTERVALS;
        let expired_nodes: Vec<_> = self
            .0
            .iter()
            .filter(|(_, refusals)| cx.now.time.since(refusals.last_at) > max_age)
            .map(|(node, _)| node.clone())
            .collect();

        for node in &expired_nodes {
            self.forget(&mut cx.io, node);
        }
    }
}
