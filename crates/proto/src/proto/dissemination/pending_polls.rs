//! The member's side of a confirmed write. A poll can overtake its record, so it is stored until
//! the record arrives.

use std::{collections::VecDeque, time::Duration};

use crate::NodeId;
use crate::proto::{Context, Store, Time};
use crate::wire::{AskHeld, Held, kind, limits};

/// The maximum number of pending polls: those of one member's longest burst. It bounds the work
/// after each batch. The oldest is dropped, and its sender polls again.
const PENDING_POLLS_MAX: usize = limits::CONFIRMS_MAX;
/// Twice the requester's longest interval between polls.
const POLL_TTL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct PendingPolls(VecDeque<PendingPoll>);

#[derive(Clone, Debug)]
struct PendingPoll {
    requester: NodeId,
    request: AskHeld,
    received_at: Time,
}

impl PendingPolls {
    pub(in crate::proto) fn on_poll(
        &mut self,
        cx: &mut Context,
        store: &Store,
        from: &NodeId,
        request: AskHeld,
    ) {
        let ticket = request.ticket;
        // A repeated poll replaces the earlier one.
        self.0.retain(|poll| {
            let is_same_poll = poll.request.ticket == ticket && poll.requester == *from;
            !is_same_poll
        });

        let answer = Held { ticket };
        if has_record(store, &request) {
            cx.send_bundled(from, kind::HELD, &answer);
            return;
        }

        cx.send_bundled(from, kind::LACKED, &answer);

        if self.0.len() == PENDING_POLLS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(PendingPoll {
            requester: from.clone(),
            request,
            received_at: cx.now.time,
        });
    }

    /// Answers the polls for the records of `source` that have arrived.
    pub(in crate::proto) fn answer(&mut self, cx: &mut Context, store: &Store, source: &NodeId) {
        self.0.retain(|poll| {
            if cx.now.time.since(poll.received_at) > POLL_TTL {
                return false;
            }
            if poll.request.source != *source || !has_record(store, &poll.request) {
                return true;
            }

            // A later process of the requester uses the same tickets for other records.
            let member = cx.members.get(&poll.requester);
            let is_same_process = member.is_some_and(|member| member.since <= poll.received_at);
            if is_same_process {
                let ticket = poll.request.ticket;
                cx.send_bundled(&poll.requester, kind::HELD, &Held { ticket });
            }

            false
        });
    }
}

fn has_record(store: &Store, request: &AskHeld) -> bool {
    let Some(state_type) = store.replicated_type(&request.state_type) else {
        return false;
    };

    store.knows_dot(&state_type, &request.source, request.epoch, request.seq)
}
