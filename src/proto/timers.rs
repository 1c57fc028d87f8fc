//! The core's timers, ordered by deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::{NodeId, proto::Time, wire::StreamId};

/// A reason to wake the core. Setting a timer again moves it; at equal deadlines they fire in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The next protocol period.
    Period,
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
    /// Send a deferred refutation.
    Refute,
    /// Poll the key for the signature of this node's claim.
    Sign,
    Dial(NodeId),
    /// Dial a member that may have restarted.
    Call(NodeId),
    /// Dial members that have been gone for long.
    CallAbsent,
    /// Contact a seed again, or ping its member.
    Seed(u64),
    /// Check whether the initial sync is complete.
    Bootstrap,
    /// Contact a random dead member.
    Greet,
    Announce,
    /// Send the next batch to the relays.
    Flush,
    /// A hand-off was not acknowledged in time.
    Handoff(u64),
    Gossip,
    PushPull,
    Stalled(StreamId),
    /// Check whether a waiting exchange may request its delta.
    AskNext,
    /// A confirmed write polls again or times out.
    Confirm(u64),
    Leave,
    /// A record's time to live ends.
    Expire,
    /// Drop the next page of records deleted without a tombstone.
    Purge,
    /// Re-sign the next page of local records.
    Resend,
    /// The next page of writes that waited for the initial sync.
    Deferred,
    Sweep,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Timers {
    due: BTreeSet<(Time, Timer)>,
    /// Invariant: holds exactly the pairs of `due`.
    at: BTreeMap<Timer, Time>,
}

impl Timers {
    pub(crate) fn set(&mut self, timer: Timer, at: Time) {
        if let Some(before) = self.at.insert(timer.clone(), at) {
            self.due.remove(&(before, timer.clone()));
        }
        self.due.insert((at, timer));
    }

    /// Sets a timer unless it is already due earlier.
    pub(crate) fn set_by(&mut self, timer: Timer, at: Time) {
        if self.at(&timer).is_none_or(|set| at < set) {
            self.set(timer, at);
        }
    }

    pub(crate) fn clear(&mut self, timer: &Timer) {
        if let Some(at) = self.at.remove(timer) {
            self.due.remove(&(at, timer.clone()));
        }
    }

    pub(crate) fn at(&self, timer: &Timer) -> Option<Time> {
        self.at.get(timer).copied()
    }

    pub(crate) fn next(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(crate) fn pop_due(&mut self, now: Time) -> Option<Timer> {
        if self.next()? > now {
            return None;
        }
        let (_, timer) = self.due.pop_first()?;
        self.at.remove(&timer);
        Some(timer)
    }

    /// Postpones the matching timers.
    pub(crate) fn put_off(&mut self, delay: Duration, which: impl Fn(&Timer) -> bool) {
        let moved: Vec<_> =
            self.at.iter().filter(|(timer, _)| which(timer)).map(|(t, at)| (t.clone(), *at)).collect();
        for (timer, at) in moved {
            self.set(timer, at + delay);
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
        timers.set_by(Timer::Period, ms(5));
        assert_eq!(timers.next(), Some(ms(1)));
        assert_eq!(timers.pop_due(ms(0)), None);
        assert_eq!(timers.pop_due(ms(9)), Some(Timer::Period));
        assert_eq!(timers.pop_due(ms(9)), Some(Timer::Gossip));
        assert_eq!(timers.pop_due(ms(9)), None);
    }

    #[test]
    fn only_matching_timers_are_postponed() {
        let mut timers = Timers::default();
        timers.set(Timer::Gossip, ms(1));
        timers.set(Timer::Leave, ms(1));
        timers.put_off(Duration::from_millis(4), |timer| *timer == Timer::Leave);
        assert_eq!((timers.at(&Timer::Gossip), timers.at(&Timer::Leave)), (Some(ms(1)), Some(ms(5))));
    }
}
