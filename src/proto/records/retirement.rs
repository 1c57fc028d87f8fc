//! Tracks which epochs an absent node may know, and has the store retire and adopt the others.
//!
//! Absent nodes are not listed, since pods never return and the list would grow. One wall time stands for all of them:
//! when the last one went away. It travels with every exchange, and the later one wins.

use std::time::Duration;

use crate::{
    NodeId, NodeStatus, StateChange, StateType,
    proto::{AHEAD_MAX_MS, Now, Output, Protocol, Time, store::Attendance},
    wire::{
        codec::Packet,
        message::{Absence, Dots, SpentDates, kind},
    },
};

/// After a start of the whole cluster, nodes that are not members yet keep their observations for this long.
const STRAGGLERS: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
pub(in crate::proto) struct Retirement {
    /// When the last node went away that stayed away for long; `None` until a peer has sent it or this node is synced.
    absence_ms: Option<u64>,
    /// When this node found that no peer knows the cluster's past.
    founded: Option<Time>,
    /// The store's round at the last retirement.
    round: u64,
    /// The last reading of the clocks that was believed.
    believed: Now,
}

impl Retirement {
    pub(in crate::proto) fn new(now: Now) -> Self {
        Self { absence_ms: None, founded: None, round: 0, believed: now }
    }
}

impl Protocol {
    /// Retires the vector entries that are due.
    pub(in crate::proto) fn retire_epochs(&mut self, now: Now) {
        if !self.sync_state.is_synced() || !self.believe_clock(now) {
            return;
        }
        let (absence_ms, wait) = (self.update_absence(now), self.store.retirement_wait());
        self.retirement.round = self.store.retirement_round(now);
        if self.has_peer_that_retires_nothing() {
            return;
        }
        let (members, me) = (&self.members, &self.me);
        let member =
            |id: &NodeId| members.get(id).map(|member| (member.body.epoch, member.is_live() || id == me));
        let is_complete = self.retirement.founded.is_none_or(|at| now.time.since(at) >= STRAGGLERS.min(wait));
        for (old, epoch) in self.store.retire(&Attendance { member: &member, absence_ms, is_complete }, now) {
            self.io.outputs.push_back(Output::Apply(old.gone()));
            self.emit_dropped(StateChange::Removed { old }, epoch);
        }
    }

    /// Returns `false` for one wait after the wall clock has jumped ahead by over a day, which would make all entries due.
    pub(in crate::proto) fn believe_clock(&mut self, now: Now) -> bool {
        let before = self.retirement.believed;
        let (elapsed, by_wall) = (now.time.since(before.time), now.wall_ms.saturating_sub(before.wall_ms));
        let has_jumped = Duration::from_millis(by_wall.saturating_sub(AHEAD_MAX_MS)) > elapsed
            && elapsed < self.store.retirement_wait();
        if !has_jumped {
            self.retirement.believed = now;
        }
        !has_jumped
    }

    /// Retires ahead of the next sweep if a round has begun, so that digests agree with those of quicker peers.
    pub(in crate::proto) fn retire_if_due(&mut self, now: Now) {
        if self.retirement.round != self.store.retirement_round(now) {
            self.retire_epochs(now);
        }
    }

    /// Whether a live member speaks only wire version 1. It would send back whatever is retired, in every exchange.
    fn has_peer_that_retires_nothing(&self) -> bool {
        self.members.others().any(|(_, member)| member.is_live() && !member.speaks_v2())
    }

    /// Adopts records of this node's earlier epochs. Call only after an exchange, when no deletion can be outstanding.
    pub(in crate::proto) fn adopt_records(&mut self, now: Now) {
        if !self.sync_state.is_synced()
            || self.is_leaving()
            || !self.believe_clock(now)
            || self.store.has_unspread()
            || self.oldest_to_sign().is_some()
        {
            return;
        }
        let out_of_reach = |status| matches!(status, NodeStatus::Suspect | NodeStatus::Dead);
        let unreachable = self.members.others().filter(|(_, member)| out_of_reach(member.status));
        let unreachable = unreachable.map(|(_, member)| self.absence_of(member.since, now)).max();
        let absence_ms = self.update_absence(now).max(unreachable.unwrap_or(0));
        for of in self.store.types() {
            if !self.sync_state.is_purging(&of) && self.store.adopt(&of, absence_ms) {
                self.note_own_write(&of, now);
                self.flush_soon(now);
            }
        }
    }

    /// Counts the members that are forgotten, or have been away for a quarter of the wait.
    fn update_absence(&mut self, now: Now) -> u64 {
        let long = self.store.retirement_wait() / 4;
        let away = self.members.others().filter(|(_, member)| member.status != NodeStatus::Alive);
        let away = away.map(|(_, member)| member.since).filter(|since| now.time.since(*since) >= long);
        let seen = away.chain(self.members.last_departure()).max().map(|since| self.absence_of(since, now));
        let known = self.retirement.absence_ms.unwrap_or_else(|| {
            self.retirement.founded = Some(now.time);
            self.store.calendar_ms(now) // anybody may have been a member until now
        });
        let known = known.min(self.absence_of(now.time, now)); // a later date came from a wrong clock
        *self.retirement.absence_ms.insert(known.max(seen.unwrap_or(0)))
    }

    /// The wall time of a departure, with a margin for the clocks that chose the epochs.
    fn absence_of(&self, since: Time, now: Now) -> u64 {
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let margin = millis(self.store.retirement_wait() / 8);
        self.store.calendar_ms(now).saturating_add(margin).saturating_sub(millis(now.time.since(since)))
    }

    pub(in crate::proto) fn add_absence(&self, packet: &mut Packet, now: Now) {
        if let Some(wall_ms) = self.retirement.absence_ms {
            packet.push(kind::ABSENCE, &Absence { wall_ms, now_ms: self.store.calendar_ms(now) });
        }
    }

    pub(in crate::proto) fn on_absence(&mut self, Absence { wall_ms, now_ms }: Absence, now: Now) {
        self.store.witness_calendar(now_ms, now);
        let wall_ms = wall_ms.min(self.absence_of(now.time, now));
        self.retirement.absence_ms = self.retirement.absence_ms.max(Some(wall_ms));
    }

    /// Adds the dates of the spent entries among `vectors`, whose coverage must follow.
    pub(in crate::proto) fn add_spent(&self, of: &StateType, vectors: &[Dots], packet: &mut Packet) {
        let dates = vectors.iter().map(|dots| self.store.spent_ms(of, &dots.source, dots.epoch));
        let wall_ms: Vec<_> = dates.collect();
        if wall_ms.iter().any(Option::is_some) {
            packet.push(kind::SPENT, &SpentDates { wall_ms });
        }
    }

    /// Dates the spent entries among `vectors`, once they are covered.
    pub(in crate::proto) fn take_spent(&mut self, vectors: &[Dots], dates: &SpentDates, now: Now) {
        for (dots, wall_ms) in vectors.iter().zip(&dates.wall_ms) {
            if let Some(wall_ms) = wall_ms {
                let of = StateType::from(&dots.state_type);
                self.store.raise_spent(&of, (&dots.source, dots.epoch), *wall_ms, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::support::{at, core};

    /// Reduced from seed 1212172 of `simulate run`.
    #[test]
    fn a_clock_that_jumps_ahead_before_the_first_sweep_is_not_believed() {
        let (mut core, now) = (core("a"), at(1_000));
        assert!(!core.believe_clock(Now { wall_ms: now.wall_ms + 2 * AHEAD_MAX_MS, ..now }));
        assert!(core.believe_clock(now));
    }
}
