//! Gets rid of epochs that this node began or accepted while its clock was over a day ahead. Peers
//! refuse them, so their records would never spread.
//!
//! A clock that has been set right looks the same as one that has just gone wrong. So an epoch
//! counts as wrong only if the clock of the peer in an exchange refuses it too.

use super::Exchange;
use crate::proto::{EntryKey, Now, Protocol, Store, Vector, membership::table::claims::is_future};
use crate::wire::StreamId;
use crate::{NodeId, StateType};

/// The wrong epochs that one exchange reveals.
#[derive(Clone, Debug, Default)]
pub(super) struct FutureEpochs {
    /// The peer's wall clock at its opening; `None` if it is of an earlier release.
    wall_ms: Option<u64>,
    /// The local entries that the peer lacks, and that both clocks refuse.
    entries: Vec<EntryKey>,
}

impl FutureEpochs {
    /// Notes the wrong epochs that the peer's vector lacks. Those that it has stay, since all
    /// clocks may have gone back.
    pub(super) fn note_lacking(
        &mut self,
        store: &Store,
        state_type: &StateType,
        peer_vector: &Vector,
        now: Now,
    ) {
        for (source, epoch) in store.entries(state_type) {
            if self.do_both_refuse(epoch, now)
                && !peer_vector.contains_key(&(source.clone(), epoch))
            {
                self.entries
                    .push((state_type.clone(), source.clone(), epoch));
            }
        }
    }

    fn do_both_refuse(&self, epoch: u64, now: Now) -> bool {
        self.wall_ms
            .is_some_and(|theirs| is_future(epoch, theirs.max(now.wall_ms)))
    }
}

impl Protocol {
    pub(super) fn on_wall_clock(&mut self, peer: &NodeId, stream: StreamId, wall_ms: u64) {
        self.wrong_clocks.compare(&mut self.cx, peer, wall_ms);
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        exchange.future.wall_ms = Some(wall_ms);
        if exchange
            .future
            .do_both_refuse(self.cx.members.me().body.epoch, self.cx.now)
        {
            self.correct_epoch();
        }
    }

    /// Drops the noted entries of a complete exchange, which has brought the peer's deletions of
    /// their keys.
    pub(super) fn drop_future_entries(&mut self, exchange: &Exchange) {
        let now = self.cx.now;
        for (state_type, source, epoch) in &exchange.future.entries {
            // Records that this node writes in a wrong epoch would not spread either.
            if self.swim.leave.has_begun()
                || is_future(self.cx.members.me().body.epoch, now.wall_ms)
            {
                return;
            }
            let mut effects = Vec::new();
            let may_write = !state_type.is_per_node() && self.check_grant(state_type, now).is_ok();
            if may_write
                && self
                    .store
                    .take_over(state_type, (source, *epoch), now, &mut effects)
            {
                self.note_own_write(state_type);
                self.flush_soon();
            }
            self.perform_effects(effects);
            let is_gone = |other: &NodeId, of_other| (other, of_other) == (source, *epoch);
            self.restored.guesses.forget(state_type, is_gone);
            let dropped = self.store.drop_entries(state_type, is_gone);
            self.cx.io.counters.records_bygone += dropped.len() as u64;
            self.emit_deleted(dropped);
        }
    }
}
