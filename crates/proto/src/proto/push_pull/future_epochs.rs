//! Removes epochs that this node began or accepted while its clock was over a day ahead. Peers
//! refuse them, so their records would never spread.
//!
//! A clock that has been corrected looks the same as one that has just gone wrong. So an epoch
//! counts as wrong only if the clock of the peer in an exchange refuses it too.

use super::Exchange;
use crate::proto::{EntryKey, Now, Protocol, Store, Vector, membership::table::claims::is_future};
use crate::wire::StreamId;
use crate::{NodeId, types::state::StateType};

/// The wrong epochs that one exchange reveals.
#[derive(Clone, Debug, Default)]
pub(super) struct FutureEpochs {
    /// The peer's wall clock when it opened the exchange; `None` until that has arrived.
    peer_wall_ms: Option<u64>,
    /// The local vector entries that the peer is missing, and whose epochs both clocks refuse.
    entries: Vec<EntryKey>,
}

impl FutureEpochs {
    /// Records the wrong epochs that are missing from the peer's vector. Epochs that the peer also
    /// stores are retained, since all clocks may have gone back.
    pub(super) fn track_missing(
        &mut self,
        store: &Store,
        state_type: &StateType,
        peer_vector: &Vector,
        now: Now,
    ) {
        for (source, epoch) in store.entries(state_type) {
            if !self.is_refused_by_both_clocks(epoch, now) {
                continue;
            }

            let is_known_to_peer = peer_vector.contains_key(&(source.clone(), epoch));
            if !is_known_to_peer {
                let entry_key = (state_type.clone(), source.clone(), epoch);
                self.entries.push(entry_key);
            }
        }
    }

    fn is_refused_by_both_clocks(&self, epoch: u64, now: Now) -> bool {
        let Some(peer_wall_ms) = self.peer_wall_ms else {
            return false;
        };

        is_future(epoch, peer_wall_ms.max(now.wall_ms))
    }
}

impl Protocol {
    pub(super) fn on_wall_clock(&mut self, peer: &NodeId, stream: StreamId, wall_ms: u64) {
        self.wrong_clocks.compare(&mut self.cx, peer, wall_ms);

        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        let future_epochs = &mut exchange.future_epochs;
        future_epochs.peer_wall_ms = Some(wall_ms);

        let own_epoch = self.cx.members.me().body.epoch;
        if future_epochs.is_refused_by_both_clocks(own_epoch, self.cx.now) {
            self.correct_epoch();
        }
    }

    /// Drops the recorded entries of a complete exchange, which has brought the peer's deletions of
    /// their keys.
    pub(super) fn drop_future_entries(&mut self, exchange: &Exchange) {
        let now = self.cx.now;
        for (state_type, source, epoch) in &exchange.future_epochs.entries {
            // Records that this node writes in a wrong epoch would not spread either.
            let own_epoch = self.cx.members.me().body.epoch;
            if self.swim.leave.has_started() || is_future(own_epoch, now.wall_ms) {
                return;
            }

            let entry = (source, *epoch);
            self.take_over_future_entry(state_type, entry, now);

            let is_entry =
                |other_source: &NodeId, other_epoch| (other_source, other_epoch) == entry;
            self.restored.guesses.forget(state_type, is_entry);
            let dropped = self.store.drop_entries(state_type, is_entry);

            self.cx.io.counters.records_bygone += dropped.len() as u64;
            self.emit_deleted(dropped);
        }
    }

    /// Rewrites an entry's shared records as this node's own, if this node may write their type.
    fn take_over_future_entry(&mut self, state_type: &StateType, entry: (&NodeId, u64), now: Now) {
        let mut effects = Vec::new();
        let may_write = !state_type.is_per_node() && self.check_grant(state_type, now).is_ok();
        if may_write {
            let has_written = self.store.take_over(state_type, entry, now, &mut effects);
            if has_written {
                self.on_local_write(state_type);
                self.flush_soon();
            }
        }

        self.perform_effects(effects);
    }
}
