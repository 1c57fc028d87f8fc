//! Logs the core's decisions at `debug`. A peer can cause them at will, so a repeated one is
//! counted in the field `times`.

use std::sync::Mutex;

use phalanx_proto::{NodeId, proto::output::CoreDecision};

use crate::util::{clock, log_backoff::KeyedLogBackoff, sync::lock};

/// The back-offs are separate, so that the repeated hand-offs of a lossy network do not hide a
/// refused order.
#[derive(Default)]
pub(in crate::driver) struct DecisionLog {
    handoffs: Mutex<KeyedLogBackoff<CoreDecision>>,
    orders: Mutex<KeyedLogBackoff<CoreDecision>>,
}

impl DecisionLog {
    /// Logs a decision, unless the same decision was logged recently. The caller holds no lock.
    pub(in crate::driver) fn log(&self, node: &NodeId, decision: CoreDecision) {
        let backoff = match decision {
            CoreDecision::HandoffRepeated { .. } | CoreDecision::HandoffGivenUp { .. } => {
                &self.handoffs
            }
            CoreDecision::OrderRefused { .. } => &self.orders,
        };

        let times_to_report = lock(backoff).record(decision.clone(), clock::monotonic());
        let Some(times) = times_to_report else {
            return;
        };

        match decision {
            CoreDecision::HandoffRepeated {
                relay,
                next,
                reason,
            } => tracing::debug!(
                target: "phalanx::state",
                %node,
                %relay,
                %next,
                why = reason,
                times,
                "a hand-off of updates is repeated"
            ),
            CoreDecision::HandoffGivenUp { relay, reason } => tracing::debug!(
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
                reason,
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
