//! Consults the transport before a missing ack counts against a member. On a saturated link a ping
//! may wait for seconds, while the member's authenticated packets show that it is running.
//!
//! A transport can outlive a core that hangs, so the grace period ends `GRACE_PERIODS_MAX` after it
//! began, unless a message arrives.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Context, Time};
use crate::wire::path::PathReport;

/// The maximum length of a grace period, in probe periods.
const GRACE_PERIODS_MAX: u32 = 10;

/// A ping that has not been answered.
#[derive(Clone, Copy)]
pub(super) struct LatePing {
    pub(super) sent_at: Time,
    /// Only packets that arrived after this time excuse the member.
    pub(super) counts_from: Time,
    /// The time for which one packet excuses the member.
    pub(super) excuse_ttl: Duration,
}

impl LatePing {
    /// A ping whose target is excused for a period by each packet that has arrived since.
    pub(super) fn new(sent_at: Time, cx: &Context) -> Self {
        Self {
            sent_at,
            counts_from: sent_at,
            excuse_ttl: cx.config.ping_interval,
        }
    }

    /// Begins or continues a member's grace period. Returns when to evaluate the member again, or
    /// `None` if it is not excused.
    pub(super) fn grant_grace(
        self,
        cx: &mut Context,
        id: &NodeId,
        path: Option<PathReport>,
    ) -> Option<Time> {
        let now = cx.now.time;
        let path = path?;

        let mut deadline = self.sent_at + path.answer_timeout;
        let last_arrival = now - path.since_arrival;
        if last_arrival > self.counts_from {
            let started_at = begin_grace(cx, id)?;
            let started_at = started_at.min(self.sent_at);
            let grace_end = started_at + cx.config.ping_interval * GRACE_PERIODS_MAX;
            let excused_until = last_arrival + self.excuse_ttl.max(path.answer_timeout);
            deadline = deadline.max(excused_until.min(grace_end));
        }

        if deadline <= now {
            return None;
        }
        // Evaluate the member again after one ping timeout at the latest.
        Some(deadline.min(now + cx.config.ping_timeout))
    }
}

/// Whether a connection that has not answered a ping is merely slow, so that another one would be
/// no better. Without this, a node on a low-bandwidth link delays the small writes of its zone by
/// another 50 % under load.
pub(super) fn is_merely_slow(path: PathReport, elapsed: Duration) -> bool {
    let has_acked_since_ping = path.since_ack < elapsed;
    let may_be_queued = path.is_queued && elapsed < path.answer_timeout;
    has_acked_since_ping || may_be_queued
}

/// Returns the start of the member's grace period, which is now unless one has begun since its last
/// message.
fn begin_grace(cx: &mut Context, id: &NodeId) -> Option<Time> {
    let member = cx.members.get(id)?;
    let started_at = match member.details().grace_started_at {
        Some(started_at) if member.last_heard < Some(started_at) => started_at,
        _ => cx.now.time,
    };

    cx.members.update_local(id, |member| {
        member.details_mut().grace_started_at = Some(started_at);
    });
    Some(started_at)
}
