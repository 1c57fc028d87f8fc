//! Decides how long to wait for an ack, before an accusation, and before a retry.
//!
//! A path's `round_trip` gives the base. Local health (`awareness`), `overload` and `false_alarms`
//! lengthen it. Other files report their evidence to these parts, and query this module for the
//! resulting wait.

use std::time::Duration;

use super::detection::{
    awareness::Awareness, false_alarms::FalseAlarms, overload::Overload, suspicion,
};
use crate::NodeId;
use crate::proto::{Context, Member, Members, ProtocolConfig};

/// The shortest wait for a ping's ack, so that scheduling delay does not look like a failure.
const ACK_TIMEOUT_MIN: Duration = Duration::from_millis(25);
/// The shortest wait before a retry. A needless retry costs only a copy, so it may come sooner than
/// an indirect ping.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);
/// The longest wait before a retry, however much a paused or malicious relay has inflated its round
/// trip.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);
/// The wait before a retry on a path that was not measured yet, which may need a handshake.
const UNMEASURED_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The payload that adds a millisecond to the wait before a retry, which allows for a link of about
/// 130 Mbit/s.
const RETRY_BYTES_PER_MS: usize = 16 * 1024;

/// The evidence that lengthens waits.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Timeouts {
    pub(super) awareness: Awareness,
    pub(super) overload: Overload,
    pub(super) false_alarms: FalseAlarms,
}

/// Inputs that update several kinds of evidence.
impl Timeouts {
    /// Handles the round trip of a ping or a hand-off (a broadcast for its receiver to relay).
    pub(in crate::proto) fn on_ack(&mut self, cx: &mut Context, from: &NodeId, elapsed: Duration) {
        let now = cx.io.last_input;
        self.overload.on_ack(&cx.members, from, elapsed, now);
        cx.members.track_rtt(from, elapsed);
    }
}

/// Waits for an ack.
impl Timeouts {
    /// The wait for a direct ack: the path's bound, stretched by local health, and at most the ping
    /// timeout.
    pub(super) fn for_ack(&self, cx: &Context, from: &NodeId) -> Duration {
        let timeout = path_bound(cx, from) * self.awareness.factor();
        timeout.min(cx.config.ping_timeout)
    }

    /// The wait for an ack on any path, even after a handshake: the ping timeout, stretched by
    /// local health.
    pub(super) fn for_any_ack(&self, config: &ProtocolConfig) -> Duration {
        config.ping_timeout * self.awareness.factor()
    }

    /// The wait for a forwarded ack: twice the time via the farthest helper, which is 150 ms on a
    /// LAN. It assumes that a helper's path to the target is no longer than the one through this
    /// node.
    pub(super) fn for_indirect_ack(
        &self,
        cx: &Context,
        helpers: &[NodeId],
        target: &NodeId,
    ) -> Duration {
        let bound = |id| path_bound(cx, id);
        let to_helper = helpers.iter().map(bound).max().unwrap_or_default();
        let helper_to_target = to_helper + bound(target);

        let round_trip = to_helper + helper_to_target;
        let timeout = round_trip * 2 * self.awareness.factor();
        timeout.min(self.for_any_ack(&cx.config))
    }

    /// The wait for a probe's direct ack, and the longest wait for the whole probe.
    pub(super) fn for_probe(&self, cx: &Context, target: &NodeId) -> (Duration, Duration) {
        let max_timeout = self.for_any_ack(&cx.config);
        let direct_timeout = if cx.members.is_connected(target) {
            self.for_ack(cx, target)
        } else {
            max_timeout
        };

        let stretched_interval = cx.config.ping_interval * self.awareness.factor();
        let total_timeout = (direct_timeout + max_timeout).min(stretched_interval);
        (direct_timeout, total_timeout)
    }
}

/// Waits before an accusation, counted from the first ping.
impl Timeouts {
    /// The minimum wait after a probe. If its acks may be queued, the measured round trips do not
    /// apply, and the wait is at least a period.
    pub(super) fn before_accusation(&self, cx: &Context, may_be_queued: bool) -> Duration {
        let timeout = self.after_false_alarms(cx);
        if !may_be_queued {
            return timeout;
        }

        let queued_timeout = cx.config.ping_interval + self.overload.delay(cx.io.last_input);
        timeout.max(queued_timeout)
    }

    /// The minimum wait after a ping that a peer requested. The ping may need a handshake, and so
    /// several round trips.
    pub(super) fn before_confirmation(&self, cx: &Context) -> Duration {
        // Allow for the handshake's round trip and for the ping's.
        let round_trips = 2;
        let overload_delay = self.overload.delay(cx.io.last_input) * round_trips;
        let timeout = cx.config.ping_timeout + overload_delay;
        self.after_false_alarms(cx).max(timeout)
    }

    /// The delay after false alarms: a ping timeout for each but the first, which a single member
    /// may have caused. The cap bounds what a malicious peer gains by causing them.
    fn after_false_alarms(&self, cx: &Context) -> Duration {
        let alarms = self.false_alarms.count_recent(cx.io.last_input);
        let delay = cx.config.ping_timeout * alarms.saturating_sub(1);
        let max_delay = suspicion::min_timeout(&cx.config, cx.members.live_count());
        delay.min(max_delay)
    }
}

/// Waits before a retry.
impl Timeouts {
    /// The wait before a hand-off is repeated. It grows under overload, except in a full mesh,
    /// whose trees are too shallow for retries to multiply.
    pub(in crate::proto) fn before_retry(&self, cx: &Context) -> RetryWait {
        let overload_delay = if cx.is_meshed() {
            Duration::ZERO
        } else {
            self.overload.delay(cx.io.last_input)
        };

        RetryWait {
            progress_check_delay_max: cx.config.gossip_interval / 2,
            overload_delay,
        }
    }
}

/// The parameters of the wait before a retry that are the same for all paths.
#[derive(Clone, Copy)]
pub(in crate::proto) struct RetryWait {
    /// The longest time until a hand-off is first checked for progress.
    progress_check_delay_max: Duration,
    /// The allowance for an overload.
    pub(in crate::proto) overload_delay: Duration,
}

impl RetryWait {
    /// `2·srtt + 4·rttvar` of the path, plus the allowances for `len` bytes and for overload.
    pub(in crate::proto) fn for_peer(self, members: &Members, to: &NodeId, len: usize) -> Duration {
        let member = members.get(to).filter(|member| member.is_connected);
        let path_time = match member.and_then(Member::rtt) {
            Some(rtt) => rtt.smoothed + rtt.bound(),
            None => UNMEASURED_RETRY_DELAY,
        };
        self.with_allowances(path_time, len)
    }

    /// Adds the allowances to the time that a path needs.
    pub(in crate::proto) fn with_allowances(self, path_time: Duration, len: usize) -> Duration {
        let transfer_time = Duration::from_millis((len / RETRY_BYTES_PER_MS) as u64);
        path_time.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX) + transfer_time + self.overload_delay
    }

    /// The time until a hand-off is first checked for progress. On a long path that is well before
    /// its ack is due, since its bytes must not count against the limit of bulk data in flight
    /// while nearer relays wait.
    pub(in crate::proto) fn until_review(
        self,
        members: &Members,
        to: &NodeId,
        len: usize,
    ) -> Duration {
        let progress_check_delay = self.with_allowances(self.progress_check_delay_max, len);
        self.for_peer(members, to, len).min(progress_check_delay)
    }
}

/// The expected upper bound of a round trip, `srtt + 4·rttvar`; the ping timeout if there is no
/// sample.
pub(super) fn path_bound(cx: &Context, id: &NodeId) -> Duration {
    match cx.members.get(id).and_then(Member::rtt) {
        Some(rtt) => rtt.bound().max(ACK_TIMEOUT_MIN),
        None => cx.config.ping_timeout,
    }
}
