//! The digests that pings and acks carry, by which two nodes notice that their replicas differ.

use std::{collections::BTreeSet, time::Duration};

use crate::proto::{Context, Member, Protocol};
use crate::wire::Digests;
use crate::{NodeId, types::state::StateType};

/// The time for which both sides must have been unchanged before differing digests indicate a loss.
/// With less, updates that are still being spread would start exchanges.
const STABLE_DELAY: Duration = Duration::from_secs(1);

impl Protocol {
    /// The digests for a ping or ack, over the types that both nodes replicate.
    pub(in crate::proto) fn digests(&self, peer: &NodeId) -> Digests {
        let excluded_types = self.types_excluded_from_digest(peer);

        let now = self.cx.now.time;
        let are_members_stable = now.since(self.cx.members.changed_at) >= STABLE_DELAY;
        let members_hash = if are_members_stable {
            self.cx.members.hash()
        } else {
            0
        };

        Digests {
            state: self.store.digest_all(&excluded_types),
            members: members_hash,
            settled: now.since(self.sync_state.changed_at()) >= STABLE_DELAY,
        }
    }

    /// The types that a peer does not replicate, or for which its signing setting differs.
    fn types_excluded_from_digest(&self, peer: &NodeId) -> BTreeSet<StateType> {
        let mut excluded_types = BTreeSet::new();
        let Some(details) = self.cx.members.get(peer).map(Member::details) else {
            return excluded_types;
        };

        excluded_types.extend(details.disabled_types.iter().cloned());

        if details.signed_types != self.cx.config.signed {
            for state_type in self.store.types() {
                if !self.cx.agrees_on_signing(&state_type, peer) {
                    excluded_types.insert(state_type);
                }
            }
        }

        excluded_types
    }
}

impl Context {
    /// Whether this node and a peer agree on signing a type. Only then do they compare its records.
    pub(in crate::proto) fn agrees_on_signing(
        &self,
        state_type: &StateType,
        peer: &NodeId,
    ) -> bool {
        let name = state_type.as_str();
        let member = self.members.get(peer);
        let peer_signs = member.is_some_and(|member| member.details().signed_types.covers(name));
        self.config.signed.covers(name) == peer_signs
    }
}
