//! Tracks which epochs an absent node may know, and has the store retire and adopt the others.
//!
//! Absent nodes are not listed, since pods never return and the list would grow. One wall time
//! stands for all of them: when the last one went away. It travels with every exchange, and the
//! later one wins.

use std::time::Duration;

use crate::proto::{
    AHEAD_MAX_MS, Context, Now, Protocol, Store, Time, store::Attendance, time::millis,
};
use crate::wire::{Absence, Packet, kind};
use crate::{NodeId, NodeStatus};

/// After a start of the whole cluster, nodes that are not members yet keep their observations for
/// this long. A longer wait serves slower starts, and delays the first retirement of observations.
const STRAGGLERS: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
pub(in crate::proto) struct Retirement {
    /// When the last node went away that stayed away for long; `None` until a peer has sent it or
    /// this node is synced.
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
        Self {
            absence_ms: None,
            founded: None,
            round: 0,
            believed: now,
        }
    }

    /// Returns `false` for one wait after the wall clock has jumped ahead by over a day, which
    /// would make all entries due.
    pub(super) fn believe_clock(&mut self, store: &Store, now: Now) -> bool {
        let before = self.believed;
        let elapsed = now.time.since(before.time);
        let by_wall = now.wall_ms.saturating_sub(before.wall_ms);
        let has_jumped = Duration::from_millis(by_wall.saturating_sub(AHEAD_MAX_MS)) > elapsed
            && elapsed < store.retirement_wait();
        if !has_jumped {
            self.believed = now;
        }
        !has_jumped
    }

    /// Counts the members that are forgotten, or have been away for a quarter of the wait.
    fn update_absence(&mut self, cx: &Context, store: &Store) -> u64 {
        let long = store.retirement_wait() / 4;
        let away = cx
            .members
            .others()
            .filter(|(_, member)| member.status != NodeStatus::Alive);
        let away = away
            .map(|(_, member)| member.since)
            .filter(|since| cx.now.time.since(*since) >= long);
        let seen = away
            .chain(cx.members.last_departure())
            .max()
            .map(|since| absence_of(store, since, cx.now));
        if self.absence_ms.is_none() {
            self.founded = Some(cx.now.time);
        }
        // Without a peer's date, anybody may have been a member until now.
        let known = self.absence_ms.unwrap_or_else(|| store.calendar_ms(cx.now));
        // A later date came from a wrong clock.
        let known = known.min(absence_of(store, cx.now.time, cx.now));
        *self.absence_ms.insert(known.max(seen.unwrap_or(0)))
    }

    pub(in crate::proto) fn add_absence(&self, store: &Store, packet: &mut Packet, now: Now) {
        if let Some(wall_ms) = self.absence_ms {
            packet.push(
                kind::ABSENCE,
                &Absence {
                    wall_ms,
                    now_ms: store.calendar_ms(now),
                },
            );
        }
    }

    pub(in crate::proto) fn on_absence(
        &mut self,
        store: &mut Store,
        Absence { wall_ms, now_ms }: Absence,
        now: Now,
    ) {
        store.witness_calendar(now_ms, now);
        let wall_ms = wall_ms.min(absence_of(store, now.time, now));
        self.absence_ms = self.absence_ms.max(Some(wall_ms));
    }
}

/// The wall time of a departure, with a margin for the clocks that chose the epochs.
fn absence_of(store: &Store, since: Time, now: Now) -> u64 {
    let margin = millis(store.retirement_wait() / 8);
    store
        .calendar_ms(now)
        .saturating_add(margin)
        .saturating_sub(millis(now.time.since(since)))
}

impl Protocol {
    /// Retires the vector entries that are due.
    pub(in crate::proto) fn retire_epochs(&mut self) {
        let now = self.cx.now;
        if !self.sync_state.is_synced() || !self.retirement.believe_clock(&self.store, now) {
            return;
        }
        let absence_ms = self.retirement.update_absence(&self.cx, &self.store);
        let wait = self.store.retirement_wait();
        self.retirement.round = self.store.retirement_round(now);
        // A member that speaks only wire version 1 would send back whatever is retired, in every
        // exchange.
        if self
            .cx
            .members
            .others()
            .any(|(_, member)| member.is_live() && !member.speaks_v2())
        {
            return;
        }
        let members = &self.cx.members;
        let me = &self.me;
        let member = |id: &NodeId| {
            members
                .get(id)
                .map(|member| (member.body.epoch, member.is_live() || id == me))
        };
        let is_complete = self
            .retirement
            .founded
            .is_none_or(|at| now.time.since(at) >= STRAGGLERS.min(wait));
        let dropped = self.store.retire(
            &Attendance {
                member: &member,
                absence_ms,
                is_complete,
            },
            now,
        );
        self.emit_deleted(dropped);
    }

    /// Retires ahead of the next sweep if a round has begun, so that digests agree with those of
    /// quicker peers.
    pub(in crate::proto) fn retire_if_due(&mut self) {
        if self.retirement.round != self.store.retirement_round(self.cx.now) {
            self.retire_epochs();
        }
    }

    /// Adopts records of this node's earlier epochs. Call only after an exchange, when no deletion
    /// can be outstanding.
    pub(in crate::proto) fn adopt_records(&mut self) {
        if !self.sync_state.is_synced()
            || self.swim.leave.has_begun()
            || !self.retirement.believe_clock(&self.store, self.cx.now)
            || self.store.has_unspread()
            || self.oldest_to_sign().is_some()
        {
            return;
        }
        let out_of_reach = |status| matches!(status, NodeStatus::Suspect | NodeStatus::Dead);
        let unreachable = self
            .cx
            .members
            .others()
            .filter(|(_, member)| out_of_reach(member.status));
        let unreachable = unreachable
            .map(|(_, member)| absence_of(&self.store, member.since, self.cx.now))
            .max();
        let absence_ms = self
            .retirement
            .update_absence(&self.cx, &self.store)
            .max(unreachable.unwrap_or(0));
        for state_type in self.store.types() {
            // The tombstones of a guarded type keep its entries anyway, and this run may lack the
            // grant.
            let is_guarded = self.cx.config.roles.guards(state_type.as_str());
            if !is_guarded
                && !self.sync_state.is_purging(&state_type)
                && self.store.adopt(&state_type, absence_ms)
            {
                self.note_own_write(&state_type);
                self.flush_soon();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::support::{at, core};

    #[test]
    fn a_clock_that_jumps_ahead_before_the_first_sweep_is_not_believed() {
        let (
            Protocol {
                mut retirement,
                store,
                ..
            },
            now,
        ) = (core("a"), at(1_000));
        assert!(!retirement.believe_clock(
            &store,
            Now {
                wall_ms: now.wall_ms + 2 * AHEAD_MAX_MS,
                ..now
            }
        ));
        assert!(retirement.believe_clock(&store, now));
    }
}
