//! Graceful leave: spreads a signed leave claim and waits until relays have acknowledged it.

use std::time::Duration;

use crate::{
    NodeStatus,
    proto::{Now, Output, Protocol, timers::Timer},
};

/// How long a leave waits for acknowledgements.
const LEAVE_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Leave {
    begun: bool,
    done: bool,
}

impl Protocol {
    /// Starts to leave the cluster. `Output::LeaveSpread` follows within two seconds.
    pub(crate) fn leave(&mut self, now: Now) {
        self.enter(now);
        if self.is_leaving() {
            return;
        }
        self.announce_gathered(now);
        self.update_claim(now, |body| {
            body.left = true;
            body.incarnation = body.incarnation.saturating_add(1);
        });
        self.flush_now(now);
        self.swim.leave.begun = true;
        self.members.update(&self.me.clone(), now.time, |member| member.status = NodeStatus::Left);
        self.io.timers.set(Timer::Leave, now.time + LEAVE_MAX);
        self.end_leave_if_spread();
    }

    /// Whether all connected peers are unsynced, so that leaving now would lose state.
    pub(in crate::proto) fn is_last_source(&self) -> bool {
        let mut others =
            self.members.others().filter(|(_, member)| member.is_live() && member.linked).peekable();
        self.sync_state.is_synced() && others.peek().is_some() && others.all(|(_, member)| member.unsynced)
    }

    pub(in crate::proto) fn end_leave_if_spread(&mut self) {
        let is_signed = self.io.timers.at(&Timer::Sign).is_none();
        if self.is_leaving() && is_signed && !self.is_last_source() && !self.has_unsent() {
            self.end_leave();
        }
    }

    pub(in crate::proto) fn end_leave(&mut self) {
        if !std::mem::replace(&mut self.swim.leave.done, true) {
            self.io.timers.clear(&Timer::Leave);
            self.io.outputs.push_back(Output::LeaveSpread);
        }
    }

    pub(in crate::proto) fn is_leaving(&self) -> bool {
        self.swim.leave.begun
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(in crate::proto) fn has_left(&self) -> bool {
        self.swim.leave.done
    }
}
