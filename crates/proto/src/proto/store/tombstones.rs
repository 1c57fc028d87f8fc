//! Record expiry, tombstones and their garbage collection.
//!
//! A *dot* identifies a write: its source, epoch and sequence number. The *floor* of a source's
//! epoch is its greatest dot whose tombstone was collected.

use std::time::Duration;

use super::{Effect, Lifetime, PAGE, RecordTable, Store, ranges::Ranges};
use crate::proto::{Now, Time, time::millis};
use crate::wire::RecordBatch;
use crate::{
    NodeId,
    types::state::{StateChange, StateType, SyncableState},
};

/// How long the tombstone of a record with a time to live outlasts the expiry.
const EXPIRED_TOMBSTONE_TTL: Duration = Duration::from_secs(600);
/// The corresponding duration for tracked connections, of which thousands are written per second.
/// Only their writer changes them.
const EXPIRED_FLOW_TOMBSTONE_TTL: Duration = Duration::from_secs(30);
/// The maximum number of dots scanned in one call.
const SCANNED_DOTS_MAX: usize = 16_384;

fn min_tombstone_ttl(state_type: &StateType, config: &super::StoreConfig) -> Duration {
    let ttl = if *state_type == StateType::CONNTRACK {
        EXPIRED_FLOW_TOMBSTONE_TTL
    } else {
        EXPIRED_TOMBSTONE_TTL
    };
    ttl.min(config.tombstone_ttl)
}

impl Store {
    pub(crate) fn next_expiry(&self) -> Option<Time> {
        self.tables
            .values()
            .filter_map(RecordTable::next_expiry)
            .min()
    }

    /// Turns expired records into tombstones under the same dots, so that all nodes do so without
    /// messages. Processes a page of each type, so that a mass expiry delays no other type.
    pub(crate) fn expire(&mut self, now: Now, effects: &mut Vec<Effect>) {
        for (state_type, table) in &mut self.tables {
            let tombstone_ttl = min_tombstone_ttl(state_type, &self.config);
            let mut cached_interest = None;
            for _ in 0..PAGE {
                let Some((key, old)) = table.expire_next(now.time, tombstone_ttl) else {
                    break;
                };

                let interest =
                    cached_interest.get_or_insert_with(|| self.listeners.interest_in(state_type));
                if interest.map {
                    let writer = (&old.source, old.epoch);
                    self.journal
                        .append(state_type, writer, &key, old.head.version, None);
                }

                let old = old.to_state(state_type, &key);
                if interest.records {
                    effects.push(Effect::Apply(old.to_deletion().into()));
                }
                effects.push(Effect::Change(StateChange::Expired { old }));
            }
        }
    }

    /// Gives records another time to live, even if they have expired. A record that was superseded
    /// is ignored.
    pub(crate) fn update_expiries(
        &mut self,
        batch: &RecordBatch,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let state_type = StateType::from(&batch.state_type);
        let mut merge = self.begin_merge(&state_type, batch);

        for record in &batch.records {
            let Some(table) = self.tables.get_mut(&state_type) else {
                continue;
            };
            let Some(ttl_ms) = record.ttl_ms else {
                continue;
            };

            let expires_at = now.time + Duration::from_millis(ttl_ms);
            let dot = (&batch.source, batch.epoch, record.seq);
            let Some(slot) = table.find_dot(&record.key, dot) else {
                continue;
            };

            let was_live = table.move_expiry(slot, expires_at);
            if was_live {
                self.journal_expiry(&state_type, slot);
            } else if ttl_ms > 0 {
                // The record has expired here, so its tombstone is removed first.
                table.remove(slot);
                let hash = table.key_hash(&record.key, &batch.source);
                self.accept(&mut merge, record, hash, now, effects);
            }
        }

        merge.finish(effects);
    }

    /// The wall time since which every deletion still has its tombstone.
    pub(crate) fn tombstones_complete_since_ms(&self, now: Now) -> u64 {
        now.wall_ms
            .saturating_sub(millis(self.config.tombstone_ttl))
    }

    /// The shortest time for which a tombstone is kept.
    pub(crate) fn min_tombstone_ttl(&self, state_type: &StateType) -> Duration {
        min_tombstone_ttl(state_type, &self.config)
    }

    /// Decides how long to keep the tombstone for a key. A record with a time to live expires
    /// everywhere anyway, so its tombstone is short-lived: sessions cost minutes of churn rather
    /// than a day. The tombstone of an unknown key must beat a write that may not expire.
    pub(super) fn tombstone_lifetime(
        &self,
        state_type: &StateType,
        key: &str,
        source: &NodeId,
        now: Now,
    ) -> Lifetime {
        let collect_at_max = now.time + self.config.tombstone_ttl;
        let stored = self.stored(state_type, key, source);

        let collect_at = match stored.map(|stored| stored.lifetime()) {
            None | Some(Lifetime::Permanent) => collect_at_max,
            Some(Lifetime::Expires(expires_at)) => expires_at + self.min_tombstone_ttl(state_type),
            Some(Lifetime::Tombstone(collect_at)) => {
                collect_at.max(now.time + self.min_tombstone_ttl(state_type))
            }
        };

        Lifetime::Tombstone(collect_at.min(collect_at_max))
    }

    /// Notes that a member is missing. It may be prolonging a record whose removal it has not seen.
    /// So the tombstones of removals stay until it has had time to sync, or for `tombstone_ttl`.
    pub(crate) fn hold_removals(&mut self, now: Now) {
        let sync_time = EXPIRED_TOMBSTONE_TTL.min(self.config.tombstone_ttl);
        self.removals_held_until = now.time + sync_time;
    }

    /// Removes or holds a page of each type's tombstones whose deadlines have passed, and returns
    /// their number. The dots of the removed ones stay in the vector, at or below the floor.
    pub(crate) fn collect_tombstones(&mut self, now: Now) -> usize {
        if self.is_restoring {
            return 0;
        }

        let held_until = self.removals_held_until;
        let written_after_ms = self.tombstones_complete_since_ms(now);

        let mut due_count = 0;
        for (state_type, table) in &mut self.tables {
            // `collect_guarded` handles the types that roles guard.
            if self.roles.guards(state_type.as_str()) {
                continue;
            }

            // A per-node record has no other writer that could prolong it.
            let holds_removals = now.time < held_until && !state_type.is_per_node();
            for _ in 0..PAGE {
                let was_held = holds_removals
                    && table.hold_next_removal(now.time, held_until, written_after_ms);
                if !was_held && !table.collect_next_tombstone(now.time) {
                    break;
                }
                due_count += 1;
            }
        }

        due_count + self.collect_excess_tombstones()
    }
}

/// Deletions whose tombstones have been collected.
impl Store {
    /// Adopts a peer's floor: tombstones up to that dot may have been collected.
    pub(crate) fn raise_floor(
        &mut self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        floor: u64,
    ) {
        if !self.is_own_current_epoch(source, epoch)
            && let Some(table) = self.tables.get_mut(state_type)
        {
            table.raise_floor(source, epoch, floor);
        }
    }

    /// The subset of `dots` that has live records.
    pub(crate) fn live_dots(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        dots: &Ranges,
    ) -> Ranges {
        let Some(table) = self.tables.get(state_type) else {
            return Ranges::default();
        };

        dots.iter()
            .flat_map(|(lo, hi)| table.records_in_range(source, epoch, lo, hi))
            .filter(|stored| !stored.is_deleted())
            .map(|stored| stored.seq())
            .collect()
    }

    /// Whether `drop_bygone` would drop anything. Assumes so if the scan gets too long.
    pub(crate) fn has_records_to_drop(
        &self,
        state_type: &StateType,
        (source, epoch): (&NodeId, u64),
        dots: &Ranges,
        with_tombstones: bool,
    ) -> bool {
        let Some(table) = self.tables.get(state_type) else {
            return false;
        };

        // Each record and each range counts against the budget.
        let mut budget = SCANNED_DOTS_MAX;
        for (lo, hi) in dots.iter() {
            for stored in table.records_in_range(source, epoch, lo, hi) {
                budget = budget.saturating_sub(1);
                let would_drop = with_tombstones || !stored.is_deleted();
                if would_drop || budget == 0 {
                    return true;
                }
            }

            budget = budget.saturating_sub(1);
            if budget == 0 {
                return true;
            }
        }

        false
    }

    /// Drops a page of records in `range`, and with `with_tombstones` tombstones too. Their dots
    /// are *bygone*: a peer knows them, but has no records for them any more. Returns the live
    /// records and the dot to resume at.
    pub(crate) fn drop_bygone(
        &mut self,
        state_type: &StateType,
        entry: (&NodeId, u64),
        range: (u64, u64),
        with_tombstones: bool,
    ) -> (Vec<SyncableState>, Option<u64>) {
        let Some(table) = self.tables.get_mut(state_type) else {
            return (Vec::new(), None);
        };

        let (dropped, resume_seq) =
            table.drop_page_by_dot(entry, range, with_tombstones, PAGE as usize);
        let states = dropped
            .into_iter()
            .map(|(key, record)| record.to_state(state_type, &key))
            .collect();
        (states, resume_seq)
    }
}
