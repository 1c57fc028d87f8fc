//! Logs the core's decisions at `debug`. A peer can cause them at will, so a repeated one is
//! counted in the field `times`.

use std::sync::Mutex;

use crate::{
    NodeId,
    proto::output::CoreDecision,
    util::{clock, log_backoff::Faults, sync::lock},
};

/// The back-offs are separate, so that a lossy network does not hide a refused order.
#[derive(Default)]
pub(in crate::driver) struct DecisionLog {
    handoffs: Mutex<Faults<CoreDecision>>,
    orders: Mutex<Faults<CoreDecision>>,
}

impl DecisionLog {
    /// Logs a decision, unless the same decision was logged recently. The caller holds no lock.
    pub(in crate::driver) fn note(&self, node: &NodeId, decision: CoreDecision) {
        let repeats = match decision {
            CoreDecision::HandoffRepeated { .. } | CoreDecision::HandoffGivenUp { .. } => {
                &self.handoffs
            }
            CoreDecision::OrderRefused { .. } => &self.orders,
        };

        let Some(times) = lock(repeats).note(decision.clone(), clock::monotonic()) else {
            return;
        };

        match decision {
            CoreDecision::HandoffRepeated {
                relay,
                next,
                why: reason,
            } => tracing::debug!(
                target: "phalanx::state",
                %node,
                %relay,
                %next,
                why = reason,
                times,
                "a hand-off of updates is repeated"
            ),
            CoreDecision::HandoffGivenUp { relay, why: reason } => tracing::debug!(
                target: "phalanx::state",
                %node,
                %relay,
                why = reason,
                times,
                "a hand-off of updates is left to gossip and push-pull"
            ),
            CoreDecision::OrderRefused {
                peer,
                writer,
                state_type,
                key,
                why: reason,
            } => tracing::debug!(
                target: "phalanx::state",
                %node,
                %peer,
                %writer,
                %state_type,
                key,
                why = reason,
                times,
                "a peer's order was refused"
            ),
        }
    }
}
