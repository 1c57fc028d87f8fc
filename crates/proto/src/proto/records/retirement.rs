//! Tracks which epochs an absent node may know, and has the store retire and adopt the others. To
//! *retire* an ended epoch is to remove its version vector entry. To *adopt* its records is to
//! write them again in this node's current epoch.
//!
//! Absent nodes are not listed, since pods never return and the list would grow. One wall time
//! represents all of them: when the last one went away. That time is sent in every exchange,
//! and the later one wins.

use std::time::Duration;

use crate::proto::{
    AHEAD_MAX_MS, Context, Members, Now, Protocol, Store, Time, store::MemberPresence, time::millis,
};
use crate::wire::{Absence, Packet, kind};
use crate::{NodeId, NodeStatus};

/// How long, after a start of the whole cluster, the records of nodes that are not members yet are
/// retained. It concerns the per-node records that count only while their owner lives. A longer
/// timeout allows slower starts, but delays the first retirement of such records.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(600);
/// An absence is long once it has lasted for the retirement delay divided by this.
const LONG_ABSENCE_DIVISOR: u32 = 4;
/// The margin for wrong clocks is the retirement delay divided by this.
const CLOCK_MARGIN_DIVISOR: u32 = 8;

#[derive(Clone, Debug)]
pub(in crate::proto) struct Retirement {
    /// The wall time of the latest departure that became a long absence; `None` until a peer has
    /// sent it or this node is synced.
    absence_ms: Option<u64>,
    /// When this node found that no peer knows the time of the last departure.
    founded_at: Option<Time>,
    /// The store's retirement round at the last retirement.
    round: u64,
    /// The last reading of the clocks that was trusted.
    last_trusted_clock: Now,
}

impl Retirement {
    pub(in crate::proto) fn new(now: Now) -> Self {
        Self {
            absence_ms: None,
            founded_at: None,
            round: 0,
            last_trusted_clock: now,
        }
    }

    /// Accepts a reading of the clocks. Returns `false` for one retirement delay after the wall
    /// clock has jumped ahead by over a day, which would make all entries due.
    pub(super) fn accept_clock(&mut self, store: &Store, now: Now) -> bool {
        let previous = self.last_trusted_clock;
        let elapsed = now.time.since(previous.time);
        let wall_elapsed_ms = now.wall_ms.saturating_sub(previous.wall_ms);
        let beyond_tolerance_ms = wall_elapsed_ms.saturating_sub(AHEAD_MAX_MS);
        let has_jumped = Duration::from_millis(beyond_tolerance_ms) > elapsed;
        if has_jumped && elapsed < store.retirement_delay() {
            return false;
        }

        self.last_trusted_clock = now;
        true
    }

    /// Updates and returns the time of the last departure. It counts the members that are
    /// forgotten, or have been away for a quarter of the retirement delay.
    fn update_absence(&mut self, cx: &Context, store: &Store) -> u64 {
        let long_absence = store.retirement_delay() / LONG_ABSENCE_DIVISOR;
        let long_absent_since = cx
            .members
            .others()
            .filter(|(_, member)| member.status != NodeStatus::Alive)
            .map(|(_, member)| member.since)
            .filter(|since| cx.now.time.since(*since) >= long_absence);
        let last_departure = long_absent_since.chain(cx.members.last_departure()).max();
        let observed_ms = last_departure.map_or(0, |since| departure_wall_ms(store, since, cx.now));

        // Without a time from a peer, any node may have been a member until now.
        if self.absence_ms.is_none() {
            self.founded_at = Some(cx.now.time);
        }
        let stored_ms = match self.absence_ms {
            Some(absence_ms) => absence_ms,
            None => store.cluster_time_ms(cx.now),
        };

        // A later time came from a wrong clock.
        let latest_possible_ms = departure_wall_ms(store, cx.now.time, cx.now);
        let plausible_ms = stored_ms.min(latest_possible_ms);
        let absence_ms = plausible_ms.max(observed_ms);
        self.absence_ms = Some(absence_ms);
        absence_ms
    }

    pub(in crate::proto) fn add_absence(&self, store: &Store, packet: &mut Packet, now: Now) {
        if let Some(wall_ms) = self.absence_ms {
            let now_ms = store.cluster_time_ms(now);
            packet.push(kind::ABSENCE, &Absence { wall_ms, now_ms });
        }
    }

    pub(in crate::proto) fn on_absence(
        &mut self,
        store: &mut Store,
        Absence { wall_ms, now_ms }: Absence,
        now: Now,
    ) {
        store.observe_cluster_time(now_ms, now);
        // A later time came from a wrong clock.
        let latest_possible_ms = departure_wall_ms(store, now.time, now);
        let plausible_ms = wall_ms.min(latest_possible_ms);
        self.absence_ms = self.absence_ms.max(Some(plausible_ms));
    }
}

/// The wall time of a departure, with a margin for the clocks that chose the epochs.
fn departure_wall_ms(store: &Store, since: Time, now: Now) -> u64 {
    let margin_ms = millis(store.retirement_delay() / CLOCK_MARGIN_DIVISOR);
    let absent_ms = millis(now.time.since(since));
    store
        .cluster_time_ms(now)
        .saturating_add(margin_ms)
        .saturating_sub(absent_ms)
}

/// A member's current epoch, and whether it is live. This node counts as live even while it leaves.
fn epoch_and_liveness(members: &Members, me: &NodeId, id: &NodeId) -> Option<(u64, bool)> {
    let member = members.get(id)?;
    Some((member.body.epoch, member.is_live() || id == me))
}

impl Protocol {
    /// Retires the vector entries that are due.
    pub(in crate::proto) fn retire_epochs(&mut self) {
        let now = self.cx.now;
        if !self.sync_state.is_synced() {
            return;
        }

        let is_clock_trusted = self.retirement.accept_clock(&self.store, now);
        if !is_clock_trusted {
            return;
        }

        let absence_ms = self.retirement.update_absence(&self.cx, &self.store);
        let straggler_timeout = STRAGGLER_TIMEOUT.min(self.store.retirement_delay());
        self.retirement.round = self.store.retirement_round(now);

        let members = &self.cx.members;
        let founded_at = self.retirement.founded_at;
        let awaits_stragglers =
            founded_at.is_some_and(|founded_at| now.time.since(founded_at) < straggler_timeout);
        let presence = MemberPresence {
            member: &|id| epoch_and_liveness(members, &self.me, id),
            absence_ms,
            is_complete: !awaits_stragglers,
        };
        let dropped = self.store.retire(&presence, now);
        self.emit_deleted(dropped);
    }

    /// Retires ahead of the next sweep if a round has begun, so that digests agree with those of
    /// peers that have retired already.
    pub(in crate::proto) fn retire_if_due(&mut self) {
        if self.retirement.round != self.store.retirement_round(self.cx.now) {
            self.retire_epochs();
        }
    }

    /// Adopts records of this node's earlier epochs. Call only after an exchange, when no deletion
    /// can be outstanding.
    pub(in crate::proto) fn adopt_records(&mut self) {
        if !self.sync_state.is_synced() || self.swim.leave.has_started() {
            return;
        }

        let is_clock_trusted = self.retirement.accept_clock(&self.store, self.cx.now);
        if !is_clock_trusted {
            return;
        }

        let has_pending_writes = self.store.has_unsent() || self.oldest_unsigned_number().is_some();
        if has_pending_writes {
            return;
        }

        // A member that has just become unreachable counts as absent too.
        let others = self.cx.members.others();
        let unreachable_ms = others
            .filter(|(_, member)| matches!(member.status, NodeStatus::Suspect | NodeStatus::Dead))
            .map(|(_, member)| departure_wall_ms(&self.store, member.since, self.cx.now))
            .max();
        let long_absence_ms = self.retirement.update_absence(&self.cx, &self.store);
        let absence_ms = long_absence_ms.max(unreachable_ms.unwrap_or(0));

        for state_type in self.store.types() {
            // The tombstones of a type that roles guard keep its entries anyway, and this run may
            // be missing the grant to write it.
            let is_guarded = self.cx.config.roles.guards(state_type.as_str());
            if is_guarded || self.sync_state.is_purging(&state_type) {
                continue;
            }

            let has_adopted = self.store.adopt(&state_type, absence_ms);
            if has_adopted {
                self.on_local_write(&state_type);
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
    fn a_clock_that_jumps_ahead_before_the_first_sweep_is_not_trusted() {
        let Protocol {
            mut retirement,
            store,
            ..
        } = core("a");
        let now = at(1_000);
        let after_jump = Now {
            wall_ms: now.wall_ms + 2 * AHEAD_MAX_MS,
            ..now
        };

        assert!(!retirement.accept_clock(&store, after_jump));
        assert!(retirement.accept_clock(&store, now));
    }
}
