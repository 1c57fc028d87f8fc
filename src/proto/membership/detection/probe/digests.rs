//! The digests that pings and acks carry, by which two nodes notice that their replicas differ.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    NodeId, StateType,
    proto::{Now, Protocol},
    wire::message::Digests,
};

/// Differing digests indicate a loss only after both sides have been unchanged for this long.
const SETTLED: Duration = Duration::from_secs(1);

impl Protocol {
    /// The digests for a ping or ack, over the types that both nodes replicate.
    pub(in crate::proto) fn digests(&self, peer: &NodeId, now: Now) -> Digests {
        let theirs = self.members.get(peer).map(|member| &member.notes().disabled);
        let mut except: BTreeSet<_> = theirs.into_iter().flatten().cloned().collect();
        except.extend(self.types_signed_otherwise(peer));
        let members_rest = now.time.since(self.members.changed) >= SETTLED;
        Digests {
            state: self.store.digest_all(&except),
            members: if members_rest { self.members.hash() } else { 0 },
            settled: now.time.since(self.sync_state.changed()) >= SETTLED,
        }
    }

    pub(in crate::proto) fn types_signed_otherwise(&self, peer: &NodeId) -> Vec<StateType> {
        let theirs = self.members.get(peer).map(|peer| &peer.notes().signed_types);
        if theirs.is_none_or(|theirs| *theirs == self.config.signed) {
            return Vec::new();
        }
        self.store.types().into_iter().filter(|of| !self.signs_alike(of, peer)).collect()
    }

    /// Whether this node and a peer agree on signing a type. Only then do they compare its records.
    pub(in crate::proto) fn signs_alike(&self, of: &StateType, peer: &NodeId) -> bool {
        let theirs = self.members.get(peer).is_some_and(|peer| peer.notes().signed_types.covers(of.as_str()));
        self.config.signed.covers(of.as_str()) == theirs
    }
}
