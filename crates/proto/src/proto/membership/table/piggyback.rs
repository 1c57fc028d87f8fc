//! Piggybacks membership updates on pings and acks (SWIM §4.1), as a fallback for the relays. Under
//! loss, a death is known sooner with them.

use bytes::Bytes;

use crate::NodeId;
use crate::proto::{Members, membership::detection::schedule};
use crate::util::small_map::SmallMap;
use crate::wire::{Packet, limits};

/// The largest piggybacked update in bytes; with more, a ping would not fit in a datagram.
const UPDATE_LEN_MAX: usize = 1_000;
/// SWIM's λ: an update is sent this many times the decimal logarithm of the cluster's size.
const RETRANSMIT_MULTIPLIER: u32 = 3;
/// The number of queued updates that fill a ping. In a mass start of a large cluster, all claims
/// would fill every ping for minutes. A leave is queued anyway, and so is a claim that replaces an update.
const BACKLOG_LEN: usize = 4;

/// The latest encoded update about each member, and how many more times to send it (never 0).
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Piggyback(SmallMap<NodeId, (Bytes, u32)>);

impl Piggyback {
    pub(in crate::proto) fn forget(&mut self, id: &NodeId) {
        self.0.remove(id);
    }

    pub(in crate::proto) fn has_update_about(&self, id: &NodeId) -> bool {
        self.0.contains_key(id)
    }

    pub(in crate::proto) fn has_backlog(&self) -> bool {
        self.0.len() >= BACKLOG_LEN
    }

    /// Queues an update, replacing any earlier one about the same member.
    pub(in crate::proto) fn queue<T: serde::Serialize>(
        &mut self,
        members: &Members,
        id: &NodeId,
        kind: u8,
        body: &T,
    ) {
        let mut packet = Packet::new();
        packet.push(kind, body);
        let part = packet.into_parts();

        self.0.remove(id);
        if part.len() > UPDATE_LEN_MAX {
            return; // left to the relays
        }

        let remaining_sends =
            RETRANSMIT_MULTIPLIER * schedule::log10_ceil(members.live_count() + 1);
        self.0.insert(id.clone(), (part, remaining_sends));
    }

    /// Adds the updates that fit in the datagram, except one about its receiver.
    pub(in crate::proto) fn add_to(&mut self, packet: &mut Packet, to: &NodeId) {
        self.0.retain(|id, (part, remaining_sends)| {
            let fits = packet.len() + part.len() <= limits::DATAGRAM_LEN_MAX;
            if id != to && fits {
                packet.push_parts(part);
                *remaining_sends -= 1;
            }
            *remaining_sends > 0
        });
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(in crate::proto) fn updates(&self) -> impl ExactSizeIterator<Item = (&NodeId, &Bytes)> {
        self.0.iter().map(|(id, (part, _))| (id, part))
    }
}
