//! The digests that pings and acks carry, by which two nodes notice that their replicas differ.

use std::{collections::BTreeSet, time::Duration};

use crate::proto::{Context, Member, Protocol};
use crate::wire::Digests;
use crate::{NodeId, StateType};

/// Differing digests indicate a loss only after both sides have been unchanged for this long. With
/// less, updates that are still being spread would start exchanges.
const SETTLED: Duration = Duration::from_secs(1);

impl Protocol {
    /// The digests for a ping or ack, over the types that both nodes replicate.
    pub(in crate::proto) fn digests(&self, peer: &NodeId) -> Digests {
        let mut except = BTreeSet::new();
        if let Some(theirs) = self.cx.members.get(peer).map(Member::notes) {
            except.extend(theirs.disabled.iter().cloned());
            if theirs.signed_types != self.cx.config.signed {
                let types = self.store.types().into_iter();
                except.extend(types.filter(|of| !self.cx.signs_alike(of, peer)));
            }
        }
        let members_settled = self.cx.now.time.since(self.cx.members.changed) >= SETTLED;
        Digests {
            state: self.store.digest_all(&except),
            members: if members_settled {
                self.cx.members.hash()
            } else {
                0
            },
            settled: self.cx.now.time.since(self.sync_state.changed()) >= SETTLED,
        }
    }
}

impl Context {
    /// Whether this node and a peer agree on signing a type. Only then do they compare its records.
    pub(in crate::proto) fn signs_alike(&self, state_type: &StateType, peer: &NodeId) -> bool {
        let theirs = self
            .members
            .get(peer)
            .is_some_and(|peer| peer.notes().signed_types.covers(state_type.as_str()));
        self.config.signed.covers(state_type.as_str()) == theirs
    }
}
