//! Handles the warm-up of nodes that have just started. Their member tables still change, so they
//! wait before they dial, and their first acks are slow, so peers forget those.
//!
//! Among 40 simulated nodes, waiting cuts each node's messages in a mass start from 241 to 97.
//! Forgetting the slow acks cuts the time until all know of a kill just after a restart from 1.28 s
//! to 0.57 s.

use std::time::Duration;

use crate::NodeId;
use crate::proto::membership::detection::round_trip::Rtt;
use crate::proto::{Context, Member, Members, Now, SyncState, Timer};

/// The age up to which a node is not fully connected yet: 512 nodes that start together are synced
/// after about that long. Clock skew only costs a few extra copies or dials.
const WARM_UP_MS: u64 = 4_000;
/// The time for which a new node's member table must be stable before it starts dialling. Less
/// wastes handshakes on an overlay that still changes; more keeps the load on the seed.
const STABLE_DELAY: Duration = Duration::from_secs(1);
/// The number of members that make a start a mass start. Fewer cause few messages anyway.
const CROWD_SIZE_MIN: usize = 8;
/// A member that started this much earlier than this node is probably synced. An agent's claim does
/// not say so.
const OLD_MEMBER_LEAD_MS: u64 = 60_000;

/// Whether a member has just started, which its epoch shows: that is normally its start time. An
/// epoch far in the future was raised, and says nothing about the start.
fn is_warming_up(member: &Member, now: Now) -> bool {
    now.wall_ms.abs_diff(member.body.epoch) < WARM_UP_MS
}

impl Members {
    /// Starts the estimate of a round trip again from the shortest one, if that lowers it.
    pub(in crate::proto) fn reset_rtt_after_warm_up(&mut self, id: &NodeId) {
        let Some(rtt) = self.get(id).and_then(Member::rtt) else {
            return;
        };

        let fresh_rtt = Rtt::with_sample(None, rtt.min);
        if fresh_rtt.bound() < rtt.bound() {
            self.update_local(id, |member| member.details_mut().rtt = Some(fresh_rtt));
        }
    }
}

impl Context {
    /// Whether this node has just started. In a large cluster that lasts until it is synced.
    pub(in crate::proto) fn is_starting(&self, sync_state: &SyncState) -> bool {
        if is_warming_up(self.members.me(), self.now) || sync_state.awaits_members {
            return true;
        }

        !sync_state.is_synced() && !self.is_meshed()
    }

    /// Whether many live members started while this node warmed up, or just before.
    pub(in crate::proto) fn has_started_in_crowd(&self) -> bool {
        let epoch = self.members.me().body.epoch;
        let crowd = self.members.others().filter(|(_, member)| {
            member.is_live() && member.body.epoch.abs_diff(epoch) < WARM_UP_MS
        });
        crowd.take(CROWD_SIZE_MIN).count() == CROWD_SIZE_MIN
    }

    pub(in crate::proto) fn is_much_older(&self, member: &Member) -> bool {
        let lead_ms = self
            .members
            .me()
            .body
            .epoch
            .saturating_sub(member.body.epoch);
        lead_ms >= OLD_MEMBER_LEAD_MS
    }

    /// Whether a member may belong to the same mass start. Any other may have a cluster's state.
    pub(in crate::proto) fn starts_beside(&self, member: &Member) -> bool {
        member.body.zone == *self.members.my_zone() && !self.is_much_older(member)
    }

    /// Whether members have joined so recently that more are likely to follow.
    pub(in crate::proto) fn is_growing(&self) -> bool {
        self.now.time.since(self.members.changed_at) < STABLE_DELAY
    }

    /// Sets `Timer::WarmUpEnd` for a member that has just started.
    pub(in crate::proto) fn schedule_warm_up_end(&mut self, id: &NodeId) {
        let Some(member) = self.members.get(id) else {
            return;
        };
        if !is_warming_up(member, self.now) {
            return;
        }

        let end_ms = member.body.epoch.saturating_add(WARM_UP_MS);
        let remaining_time = Duration::from_millis(end_ms.saturating_sub(self.now.wall_ms));

        let timer = Timer::WarmUpEnd(id.clone());
        self.io.timers.set(timer, self.now.time + remaining_time);
    }
}
