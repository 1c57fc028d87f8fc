//! Hooks: the only calls from a lower layer to a higher one. The layers are, from the top,
//! `push_pull`, `dissemination`, `records`, `membership` and `store`, and each calls those below
//! it. A hook only passes a notification on, and contains no protocol rule.

use crate::proto::records::forgotten;
use crate::proto::{Protocol, records::path::RecordPath};
use crate::wire::{Digests, Packet, RecordBatch, WireRecord};
use crate::{NodeId, types::state::StateType};

/// A change to one member that concerns the layers above `membership`.
#[derive(Clone, Copy, Debug)]
pub(super) enum MemberChange {
    /// Membership has handled the handshake. `is_new` if the member was unknown before.
    Introduced { is_new: bool },
    /// The member's last connection has closed.
    Disconnected,
    /// The member was dead, had left, or its zone was out of reach.
    Returned,
    /// The member is this node, and has given up an epoch that peers refuse.
    EpochWithdrawn,
    /// The member is no longer in the table.
    Removed,
}

impl Protocol {
    pub(super) fn on_member_change(&mut self, id: &NodeId, change: MemberChange) {
        match change {
            MemberChange::Introduced { is_new } => {
                self.sync_state
                    .purge_withdrawn(&mut self.cx, &self.store, id);
                self.lists.advertise_to(&mut self.cx, id);
                self.sync_on_connection(id, is_new);
            }
            MemberChange::Disconnected => {
                self.drop_exchanges_with(id);
                self.disseminator.expire_handoffs_to(&mut self.cx, id);
            }
            // A healed partition would otherwise wait a second or more for stable digests.
            MemberChange::Returned => self.begin_exchange(id),
            MemberChange::EpochWithdrawn => self.gossip.forget(id),
            MemberChange::Removed => {
                self.disseminator.forget(id);
                self.gossip.forget(id);
                forgotten::apply_orders(self); // an order to forget it may have come first
            }
        }
    }

    /// Runs a change to members that may hide or reveal their records.
    pub(super) fn change_members(&mut self, ids: &[NodeId], change: impl FnOnce(&mut Self)) {
        self.report_visibility(ids, change);
    }

    /// Spreads parts to every member, in one batch.
    pub(super) fn spread(&mut self, packet: Packet, urgent: bool) {
        self.disseminator.queue(packet, urgent);
        self.plan_flush();
    }

    /// Spreads this node's writes with the next batch.
    pub(super) fn flush_soon(&mut self) {
        self.plan_flush();
    }

    /// Spreads all queued updates without the delay between batches, because the node is leaving.
    pub(super) fn flush_now(&mut self) {
        self.flush();
    }

    /// Whether anything waits to be signed, sent or acknowledged.
    pub(super) fn has_unsent(&self) -> bool {
        self.oldest_unsigned_number().is_some()
            || !self.disseminator.is_idle()
            || self.store.has_unsent()
    }

    /// Requests an exchange with a peer ahead of schedule.
    pub(super) fn sync_early(&mut self, peer: &NodeId) {
        self.fetch_missing_records(peer);
    }

    /// Passes on the digests of a ping or ack.
    pub(super) fn on_digests(&mut self, peer: &NodeId, remote: &Digests) {
        self.on_seed_digests(peer, remote);
        self.sync_if_digests_differ(peer, remote);
    }

    /// Announces a peer's batch while the store's vector does not include it yet.
    pub(super) fn before_merge<K: AsRef<str>, B>(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch<WireRecord<K, B>>,
    ) {
        self.sync.track_unconfirmed(&self.store, from, batch);
        self.settle_contested_guesses(batch);
    }

    /// Announces that an entry of the version vector has grown. A local write counts as spread.
    pub(super) fn on_new_dots(
        &mut self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        path: RecordPath,
    ) {
        self.sync_state.mark_changed(self.cx.now.time);

        let key = (state_type.clone(), source.clone(), epoch);
        self.gossip.queue(&mut self.cx, key, path);

        let polls = &mut self.disseminator.pending_polls;
        polls.answer(&mut self.cx, &self.store, source);
    }
}
