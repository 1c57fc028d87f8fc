//! The core's timers, ordered by deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::NodeId;
use crate::proto::Time;
use crate::wire::StreamId;

/// A reason to wake the core. Setting a timer again moves it; at equal deadlines they fire in this
/// order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The next protocol period.
    Period,
    /// The ping of this period's prober is overdue.
    ExpectedPing,
    /// A probe's direct ping times out.
    ProbeDirect(u64),
    ProbeEnd(u64),
    /// Send a nack for an indirect ping that is still unanswered.
    HelpNack(u64),
    /// An indirect ping times out at the helper.
    HelpEnd(u64),
    SolicitEnd(u64),
    Suspicion(NodeId),
    /// Check a suspect before its suspicion times out.
    EarlyCheck(NodeId),
    CheckEnd(NodeId),
    /// The next step in checking a closed port. Fires after the `ProbeEnd` of that check's pings.
    PortCheck(NodeId),
    /// Choose the connections to keep.
    Overlay,
    /// Probe the next untested port.
    PortTest,
    /// A member that joined or restarted has finished its warm-up.
    WarmUpEnd(NodeId),
    /// Spread a death that a closed port revealed.
    ReportDeath(NodeId),
    /// Send a deferred refutation.
    Refute,
    /// Poll the key for the signature of this node's claim.
    Sign,
    Dial(NodeId),
    /// Dial a member that may have restarted.
    DialMissing(NodeId),
    /// Dial members that have been absent for a long time.
    DialAbsent,
    /// Contact a seed again, or ping its member.
    Seed(u64),
    /// Check whether the initial sync is complete.
    Bootstrap,
    /// Contact a random dead member.
    HealPartition,
    Announce,
    /// Spread the claims that have waited for their batch.
    ClaimBatch,
    /// Look whether the seed may still spread this node's claim.
    SyncedClaim,
    /// Send the next batch to the relays.
    Flush,
    /// A hand-off was not acknowledged in time.
    Handoff(u64),
    /// Start a push-pull with a zone that was sent bulk batches.
    FollowUp(Option<String>),
    Gossip,
    PushPull,
    /// A push-pull exchange has made no progress.
    Stalled(StreamId),
    /// Check whether a waiting exchange may request its delta.
    RequestNextDelta,
    /// Repeat an exchange for missing records that a busy peer has refused.
    RetryExchange(NodeId),
    /// A confirmed write polls again or times out.
    Confirm(u64),
    Leave,
    /// A record's time to live ends.
    Expire,
    /// Drop the next page of records deleted without a tombstone, and of tombstones that are due.
    Purge,
    /// Re-sign the next page of local records.
    Resend,
    /// Pull records whose new signatures have not arrived.
    PullRenewals,
    /// Apply the next page of writes that waited for the initial sync.
    Deferred,
    Sweep,
    /// Look for orders without a valid signer. Set only if roles are on.
    Review,
}

/// The maximum length of `Timers::short_list`: enough for a node of a healthy cluster.
const SHORT_LIST_MAX: usize = 16;

/// Invariant: a timer is in `short_list` or in `by_deadline`, never in both.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timers {
    /// Sorted, the earliest last. Most inputs move a timer, which costs less in a short list than
    /// in two trees.
    short_list: Vec<(Time, Timer)>,
    by_deadline: BTreeSet<(Time, Timer)>,
    /// Invariant: contains exactly the pairs of `by_deadline`.
    by_timer: BTreeMap<Timer, Time>,
}

impl Timers {
    pub(crate) fn set(&mut self, timer: Timer, deadline: Time) {
        self.clear(&timer);

        let entry = (deadline, timer);
        if self.short_list.len() < SHORT_LIST_MAX {
            let last_later = self.short_list.iter().rposition(|other| *other > entry);
            let index = last_later.map_or(0, |index| index + 1);
            self.short_list.insert(index, entry);
        } else {
            let (_, timer) = &entry;
            self.by_timer.insert(timer.clone(), deadline);
            self.by_deadline.insert(entry);
        }
    }

    /// Sets a timer unless it is already due earlier.
    pub(crate) fn set_at_latest(&mut self, timer: Timer, deadline: Time) {
        let current_deadline = self.deadline(&timer);
        if current_deadline.is_none_or(|current| deadline < current) {
            self.set(timer, deadline);
        }
    }

    pub(crate) fn clear(&mut self, timer: &Timer) {
        if let Some(index) = self.short_list_index(timer) {
            self.short_list.remove(index);
        } else if let Some(deadline) = self.by_timer.remove(timer) {
            self.by_deadline.remove(&(deadline, timer.clone()));
        }
    }

    pub(crate) fn deadline(&self, timer: &Timer) -> Option<Time> {
        let Some(index) = self.short_list_index(timer) else {
            return self.by_timer.get(timer).copied();
        };

        let (deadline, _) = self.short_list[index];
        Some(deadline)
    }

    fn short_list_index(&self, timer: &Timer) -> Option<usize> {
        self.short_list
            .iter()
            .rposition(|(_, other)| other == timer)
    }

    pub(crate) fn next(&self) -> Option<Time> {
        let list_first = self.short_list.last();
        let tree_first = self.by_deadline.first();

        let candidates = list_first.into_iter().chain(tree_first);
        candidates.map(|(deadline, _)| *deadline).min()
    }

    pub(crate) fn pop_due(&mut self, now: Time) -> Option<Timer> {
        let earliest = self.next()?;
        if earliest > now {
            return None;
        }

        // The earliest timer is the short list's last, unless the tree has an earlier one.
        let tree_first = self.by_deadline.first();
        let from_list = self
            .short_list
            .pop_if(|last| tree_first.is_none_or(|first| *last < *first));
        if let Some((_, timer)) = from_list {
            return Some(timer);
        }

        let (_, timer) = self.by_deadline.pop_first()?;
        self.by_timer.remove(&timer);
        Some(timer)
    }

    /// Postpones the matching timers.
    pub(crate) fn postpone(&mut self, delay: Duration, matches: impl Fn(&Timer) -> bool) {
        let postponed: Vec<_> = self
            .short_list
            .iter()
            .chain(&self.by_deadline)
            .filter(|(_, timer)| matches(timer))
            .cloned()
            .collect();

        for (deadline, timer) in postponed {
            self.set(timer, deadline + delay);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Time {
        Time::from_micros(ms * 1_000)
    }

    #[test]
    fn timers_come_in_the_order_of_their_deadlines_and_each_once() {
        let mut timers = Timers::default();
        timers.set(Timer::Gossip, ms(3));
        timers.set(Timer::Period, ms(1));
        timers.set(Timer::Gossip, ms(2));
        timers.set_at_latest(Timer::Period, ms(5));

        assert_eq!(timers.next(), Some(ms(1)));
        assert_eq!(timers.pop_due(ms(0)), None);
        assert_eq!(timers.pop_due(ms(9)), Some(Timer::Period));
        assert_eq!(timers.pop_due(ms(9)), Some(Timer::Gossip));
        assert_eq!(timers.pop_due(ms(9)), None);
    }

    #[test]
    fn many_timers_behave_like_one_map() {
        let mut timers = Timers::default();
        let mut model = BTreeMap::new();
        let mut rng = fastrand::Rng::with_seed(1);
        let timer_count = 4 * SHORT_LIST_MAX as u64; // enough to overflow into the trees

        for _ in 0..5_000 {
            let timer = Timer::Seed(rng.u64(..timer_count));
            let deadline = ms(rng.u64(..20));
            assert_eq!(timers.deadline(&timer), model.get(&timer).copied());

            let should_set = rng.u8(..3) > 0; // two steps in three
            if should_set {
                timers.set(timer.clone(), deadline);
                model.insert(timer, deadline);
                continue;
            }

            let earliest = model
                .iter()
                .map(|(timer, deadline)| (*deadline, timer.clone()))
                .min();
            if let Some((deadline, timer)) = earliest {
                model.remove(&timer);
                assert_eq!(timers.next(), Some(deadline));
                assert_eq!(timers.pop_due(deadline), Some(timer));
            }
        }
    }

    #[test]
    fn only_matching_timers_are_postponed() {
        let mut timers = Timers::default();
        timers.set(Timer::Gossip, ms(1));
        timers.set(Timer::Leave, ms(1));

        timers.postpone(Duration::from_millis(4), |timer| *timer == Timer::Leave);

        assert_eq!(timers.deadline(&Timer::Gossip), Some(ms(1)));
        assert_eq!(timers.deadline(&Timer::Leave), Some(ms(5)));
    }
}
