//! Graceful leave: spreads a signed leave claim and waits until relays have acknowledged it.

use std::time::Duration;

use crate::NodeStatus;
use crate::proto::{Io, Members, Now, Output, Protocol, SyncState, Timer};

/// How long a leave waits for acknowledgements. It bounds the delay that a silent relay adds to a
/// shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Leave {
    has_started: bool,
    is_done: bool,
}

impl Leave {
    pub(in crate::proto) fn has_started(&self) -> bool {
        self.has_started
    }

    /// Stops waiting for acknowledgements, and lets the host shut down.
    pub(in crate::proto) fn end(&mut self, io: &mut Io) {
        if !self.is_done {
            self.is_done = true;
            io.timers.clear(&Timer::Leave);
            io.outputs.push_back(Output::LeaveSpread);
        }
    }
}

impl Members {
    /// Whether all connected peers are unsynced, so that leaving now would lose state.
    pub(in crate::proto) fn is_last_source(&self, sync_state: &SyncState) -> bool {
        if !sync_state.is_synced() {
            return false;
        }

        let mut connected_peers = self
            .others()
            .filter(|(_, member)| member.is_live() && member.is_connected)
            .peekable();
        let has_peers = connected_peers.peek().is_some();
        has_peers && connected_peers.all(|(_, member)| member.is_unsynced)
    }
}

impl Protocol {
    /// Starts to leave the cluster. `Output::LeaveSpread` follows within two seconds.
    pub fn leave(&mut self, now: Now) {
        self.enter(now);
        if self.swim.leave.has_started() {
            return;
        }

        self.update_claim(|body| {
            body.left = true;
            body.incarnation = body.incarnation.saturating_add(1);
        });
        self.send_claim_batch();
        self.flush_now();

        self.swim.leave.has_started = true;
        self.cx.members.update(&self.me, now.time, |member| {
            member.status = NodeStatus::Left;
        });

        let deadline = now.time + LEAVE_TIMEOUT;
        self.cx.io.timers.set(Timer::Leave, deadline);
        self.end_leave_if_spread();
    }

    pub(in crate::proto) fn end_leave_if_spread(&mut self) {
        let is_signed = self.cx.io.timers.deadline(&Timer::Sign).is_none();
        if !self.swim.leave.has_started() || !is_signed {
            return;
        }
        if self.cx.members.is_last_source(&self.sync_state) || self.has_unsent() {
            return;
        }

        self.swim.leave.end(&mut self.cx.io);
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(in crate::proto) fn has_left(&self) -> bool {
        self.swim.leave.is_done
    }
}
