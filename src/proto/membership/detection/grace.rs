//! Consults the transport before a missing ack counts against a member. On a full link a ping may
//! wait for seconds, while the member's authenticated packets show that it runs.
//!
//! A transport can outlive a core that hangs, so the grace ends `PERIODS` after it began, unless a
//! message arrives.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Context, Time};
use crate::wire::path::PathReport;

/// The longest grace, in probe periods.
const PERIODS: u32 = 10;

/// A ping that has not been answered.
#[derive(Clone, Copy)]
pub(super) struct LatePing {
    pub(super) sent: Time,
    /// Only packets that arrived after this time excuse the member.
    pub(super) counts_from: Time,
    /// The time for which a packet excuses it.
    pub(super) excuses_for: Duration,
}

impl LatePing {
    /// A ping whose target is excused for a period by each packet that has arrived since.
    pub(super) fn sent_at(sent: Time, cx: &Context) -> Self {
        Self {
            sent,
            counts_from: sent,
            excuses_for: cx.config.ping_interval,
        }
    }

    /// Begins or continues a member's grace. Returns when to judge the member again, or `None` if
    /// it is not excused.
    pub(super) fn grant_grace(
        self,
        cx: &mut Context,
        id: &NodeId,
        path: Option<PathReport>,
    ) -> Option<Time> {
        let now = cx.now.time;
        let path = path?;
        let mut until = self.sent + path.answer_within;
        let arrived = now - path.since_arrival;
        if arrived > self.counts_from {
            let begun = begin_grace(cx, id)?.min(self.sent);
            let excused = arrived + self.excuses_for.max(path.answer_within);
            until = until.max(excused.min(begun + cx.config.ping_interval * PERIODS));
        }
        (now < until).then(|| until.min(now + cx.config.ping_timeout))
    }
}

/// Whether a connection that has not answered a ping is merely slow, so that another one would be
/// no better. Without this, a node on a thin line delays the small writes of its zone by half as
/// much again during a load.
pub(super) fn is_merely_slow(path: PathReport, elapsed: Duration) -> bool {
    path.since_ack < elapsed || path.is_queued && elapsed < path.answer_within
}

/// Returns the start of the member's grace, which is now unless one has begun since its last
/// message.
fn begin_grace(cx: &mut Context, id: &NodeId) -> Option<Time> {
    let member = cx.members.get(id)?;
    let begun = member
        .notes()
        .grace_begun
        .filter(|begun| member.heard < Some(*begun))
        .unwrap_or(cx.now.time);
    cx.members
        .note(id, |member| member.notes_mut().grace_begun = Some(begun));
    Some(begun)
}
