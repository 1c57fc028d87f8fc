//! The member's side of a confirmed write. A poll can overtake its record, so it is kept until that
//! arrives.

use std::{collections::VecDeque, time::Duration};

use crate::NodeId;
use crate::proto::{Context, Store, Time};
use crate::wire::{AskHeld, Held, kind, limits};

/// The maximum number of kept polls: those of one member's longest burst. It bounds the work after
/// each batch. The oldest is dropped, and its sender polls again.
const KEPT_MAX: usize = limits::CONFIRMS_MAX;
/// Twice the asker's longest interval between polls.
const AGE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct KeptPolls(VecDeque<(NodeId, AskHeld, Time)>);

impl KeptPolls {
    pub(in crate::proto) fn on_poll(
        &mut self,
        cx: &mut Context,
        store: &Store,
        from: &NodeId,
        ask: AskHeld,
    ) {
        self.0
            .retain(|(asker, kept, _)| kept.ticket != ask.ticket || asker != from);
        let answer = Held { ticket: ask.ticket };
        if holds(store, &ask) {
            cx.send_bundled(from, kind::HELD, &answer);
            return;
        }
        cx.send_bundled(from, kind::LACKED, &answer); // older versions skip it
        if self.0.len() == KEPT_MAX {
            self.0.pop_front();
        }
        self.0.push_back((from.clone(), ask, cx.now.time));
    }

    /// Answers the polls for the records of `source` that have arrived.
    pub(in crate::proto) fn answer(&mut self, cx: &mut Context, store: &Store, source: &NodeId) {
        self.0.retain(|(asker, ask, since)| {
            if cx.now.time.since(*since) > AGE_MAX {
                return false;
            }
            if ask.source != *source || !holds(store, ask) {
                return true;
            }

            // A later process of the asker uses the same tickets for other records.
            let member = cx.members.get(asker);
            if member.is_some_and(|member| member.since <= *since) {
                cx.send_bundled(asker, kind::HELD, &Held { ticket: ask.ticket });
            }
            false
        });
    }
}

fn holds(store: &Store, ask: &AskHeld) -> bool {
    store
        .kept_type(&ask.state_type)
        .is_some_and(|of| store.holds(&of, &ask.source, ask.epoch, ask.seq))
}
