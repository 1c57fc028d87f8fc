//! The counts of one pool, kept up to date with each change so that a decision costs the same in a pool of any size.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::floor::{Evidence, HealthFloor, MinReady, Tally, Trusted};
use crate::lb::live_nodes::Moment;

/// The floor refers to a pool's largest size within this time, so that removals cannot lower it step by step.
pub(in crate::lb) const SIZE_MEMORY: Duration = Duration::from_secs(600);
/// A node keeps checking a pool for this long after the fleet's verdicts leave enough again. Its own reports may be what
/// turned those verdicts, and withdrawing them at once would turn them back.
const KEEPS_CHECKING: Duration = Duration::from_secs(60);

/// The part that one backend has in the counts of one pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PoolEntry {
    pub(super) pool: String,
    /// The shared list or a balancer has the backend in this pool. False for a removed entry that is held.
    pub(super) is_wanted: bool,
    /// The backend is in the pool here, and no obeyed order excludes it.
    pub(super) is_allowed: bool,
    /// The age of a held order that would take it out.
    pub(super) waits_since: Option<SystemTime>,
    /// Set in the pools that decide on the backend's health.
    pub(super) evidence: Option<Evidence>,
    /// The backend is listed in this pool and has a verdict, so somebody checks the pool.
    pub(super) has_verdict: bool,
}

#[derive(Debug, Default)]
pub(super) struct PoolCounts {
    /// Each backend, and whether it takes requests in this pool.
    pub(super) members: BTreeMap<Arc<str>, bool>,
    pub(super) ready: usize,
    /// The backends with held orders, oldest first.
    pub(super) waiting: BTreeSet<(SystemTime, Arc<str>)>,
    pub(super) allowed: usize,
    pub(super) verdicts: usize,
    pub(super) trusted: Trusted,
    pub(super) wanted: usize,
    tally: Tally,
    /// The size when the pool was last settled.
    settled_size: usize,
    /// Earlier sizes and when they are forgotten, largest first.
    peaks: VecDeque<(usize, Moment)>,
    checks_until: Option<Moment>,
}

impl PoolCounts {
    pub(super) fn seat(&mut self, name: &Arc<str>, seat: &PoolEntry) {
        self.members.insert(Arc::clone(name), false);
        self.waiting.extend(seat.waits_since.map(|since| (since, Arc::clone(name))));
        self.count(seat, 1);
    }

    pub(super) fn unseat(&mut self, name: &Arc<str>, seat: &PoolEntry) {
        self.ready -= usize::from(self.members.remove(name) == Some(true));
        if let Some(since) = seat.waits_since {
            self.waiting.remove(&(since, Arc::clone(name)));
        }
        self.count(seat, -1);
    }

    pub(super) fn set_ready(&mut self, name: &str, is_ready: bool) {
        if let Some(was_ready) = self.members.get_mut(name) {
            self.ready = self.ready + usize::from(is_ready) - usize::from(*was_ready);
            *was_ready = is_ready;
        }
    }

    fn count(&mut self, seat: &PoolEntry, step: isize) {
        for (count, applies) in [
            (&mut self.wanted, seat.is_wanted),
            (&mut self.allowed, seat.is_allowed),
            (&mut self.verdicts, seat.has_verdict),
        ] {
            *count = count.saturating_add_signed(step * isize::from(applies));
        }
        if let Some(evidence) = seat.evidence {
            self.tally.count(evidence, step);
        }
    }

    /// The size that the floor for orders refers to.
    pub(super) fn size(&self) -> usize {
        self.wanted.max(self.settled_size).max(self.peaks.front().map_or(0, |(size, _)| *size))
    }

    pub(super) fn has_room(&self, floor: MinReady) -> bool {
        self.allowed > floor.of(self.size())
    }

    /// Remembers a size that the pool has had.
    pub(super) fn remember_size(&mut self, size: usize, now: Moment) {
        while self.peaks.back().is_some_and(|(smaller, _)| *smaller <= size) {
            self.peaks.pop_back();
        }
        self.peaks.push_back((size, now + SIZE_MEMORY));
    }

    pub(super) fn settle_size(&mut self, now: Moment) {
        if self.wanted < self.settled_size {
            self.remember_size(self.settled_size, now);
        }
        self.settled_size = self.wanted;
        while self.peaks.front().is_some_and(|(_, until)| *until <= now) {
            self.peaks.pop_front();
        }
    }

    /// Decides whose results count. Returns whether that, or this node's duty to check the pool, has changed.
    pub(super) fn settle_trust(&mut self, floor: HealthFloor, is_frozen: bool, now: Moment) -> bool {
        let before = (self.trusted, self.is_checked_here());
        self.trusted = self.tally.trusted(floor, is_frozen);
        if self.trusted == Trusted::Fleet && before.0 != Trusted::Fleet {
            self.checks_until = Some(now + KEEPS_CHECKING);
        }
        self.checks_until.take_if(|until| *until <= now);
        before != (self.trusted, self.is_checked_here())
    }

    pub(super) fn is_checked_here(&self) -> bool {
        self.trusted != Trusted::Fleet || self.checks_until.is_some()
    }

    pub(super) fn next_timeout(&self) -> Option<Moment> {
        self.peaks.front().map(|(_, until)| *until).into_iter().chain(self.checks_until).min()
    }

    pub(super) fn is_forgotten(&self) -> bool {
        self.members.is_empty() && self.peaks.is_empty()
    }
}
