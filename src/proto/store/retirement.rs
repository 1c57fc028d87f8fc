//! Removes the vector entries of ended epochs, so that restarts leave nothing behind.
//!
//! An entry is *spent* once its epoch has ended and it has no record or tombstone. All that it
//! still does is prove to a node that was away that the records it has kept under these dots were
//! deleted. So it is *retired* after a wait, unless such a node may exist.
//!
//! Retiring only forgets. It never makes a peer drop a record, so a mistake cannot lose a write,
//! and a node that retired an entry too early learns it again from its peers. All decide by the
//! same dates, or their digests would differ.

use std::collections::BTreeMap;
use std::{cmp::Reverse, time::Duration};

use super::{
    ENTRIES_MAX, Fate, RecordTable, Store, ranges::Ranges, retired::add_times, table::EntrySummary,
};
use crate::proto::{Now, time::millis};
use crate::wire::{Dots, Packet, SpentDates, kind, limits};
use crate::{NodeId, StateType, SyncableState, util::cold::ColdSort as _};

/// The shortest wait. A node that goes away must be missed well before it ends.
const WAIT_MIN: Duration = Duration::from_secs(30);
/// Dates are rounded down to this part of the wait, so that all nodes retire together, and seldom.
const ROUNDS_PER_WAIT: u64 = 4;
/// An entry that an absent node may need stays for this many waits: a month by default.
const WAITS_FOR_ABSENT: u64 = 30;
/// The latest of those entries stay at any age, so a cluster with few writers outlasts any absence.
const KEPT_FOR_EVER: usize = 64;
/// The most spent entries per type, and as many again for absent nodes: a crash loop must not fill
/// the vector.
pub(super) const SPENT_MAX: usize = ENTRIES_MAX / 4;
/// Above this many types, those without records and tombstones are dropped.
const TYPES_KEPT: usize = limits::TYPES_MAX / 4 * 3;
/// A call begins no further entry once it has dropped this many records.
const DROPPED_MAX: usize = 16_384;

/// The membership's part in a decision to retire.
pub(crate) struct Attendance<'a> {
    /// The latest epoch of a member, and whether it may still run.
    pub(crate) member: &'a dyn Fn(&NodeId) -> Option<(u64, bool)>,
    /// No node that has been away for long has heard of an epoch after this wall time.
    pub(crate) absence_ms: u64,
    /// Whether a node that is not a member is gone, rather than not met yet.
    pub(crate) is_complete: bool,
}

impl Attendance<'_> {
    fn has_ended(&self, source: &NodeId, epoch: u64) -> bool {
        (self.member)(source).is_none_or(|(latest, may_run)| epoch < latest || !may_run)
    }
}

/// The calendar's time, rounded down, and the wait.
#[derive(Clone, Copy)]
struct Round {
    begun_ms: u64,
    wait_ms: u64,
}

impl Round {
    fn is_past(self, delays: u64, since_ms: u64) -> bool {
        self.begun_ms > since_ms.saturating_add(self.wait_ms.saturating_mul(delays))
    }

    /// The wall times from each entry's epoch to the end of the round in which it was spent.
    fn times_in_use(self, table: &RecordTable, entries: &[(NodeId, u64)]) -> Ranges {
        let mut times = Ranges::default();
        for (source, epoch) in entries {
            let spent_ms = table.spent_ms(source, *epoch).unwrap_or(self.begun_ms);
            let end = spent_ms.saturating_add(self.wait_ms / ROUNDS_PER_WAIT);
            times.insert_range((*epoch).clamp(1, end), end);
        }
        times
    }
}

impl Store {
    /// How long a spent entry stays.
    pub(crate) fn retirement_wait(&self) -> Duration {
        self.config.tombstone_ttl.max(WAIT_MIN)
    }

    /// A number that changes when more entries may have become due.
    pub(crate) fn retirement_round(&self, now: Now) -> u64 {
        self.round(now).begun_ms
    }

    /// The wall time that the cluster shares.
    pub(crate) fn calendar_ms(&self, now: Now) -> u64 {
        self.calendar.wall_ms(now)
    }

    pub(crate) fn witness_calendar(&mut self, wall_ms: u64, now: Now) {
        self.calendar.witness(wall_ms, now);
    }

    fn round(&self, now: Now) -> Round {
        let delay_ms = millis(self.retirement_wait());
        let wall_ms = self.calendar_ms(now);
        Round {
            begun_ms: wall_ms - wall_ms % (delay_ms / ROUNDS_PER_WAIT),
            wait_ms: delay_ms,
        }
    }

    /// Retires the entries that are due. Returns the observations that went with them, each with
    /// its epoch.
    pub(crate) fn retire(
        &mut self,
        presence: &Attendance<'_>,
        now: Now,
    ) -> Vec<(SyncableState, u64)> {
        let round = self.round(now);
        let mut dropped = Vec::new();
        for (state_type, table) in &mut self.tables {
            let due = if state_type.stops_counting_at_death() {
                due_observations(table, presence, round)
            } else {
                table.mark_spent(round.begun_ms, |source, epoch| {
                    presence.has_ended(source, epoch)
                });
                if *state_type == StateType::CONNTRACK {
                    due_spent(table, 0, round) // an absent node's flows expire by themselves
                } else {
                    keep_sentinels(table, state_type.is_per_node(), presence.absence_ms, round);
                    let due = due_spent(table, presence.absence_ms, round);
                    add_times(
                        &mut self.retired,
                        state_type,
                        &round.times_in_use(table, &due),
                    );
                    due
                }
            };
            for (source, epoch) in due {
                if dropped.len() < DROPPED_MAX {
                    let records = table.remove_entry(&source, epoch).into_iter();
                    dropped.extend(
                        records.map(|(key, record)| (record.to_state(state_type, &key), epoch)),
                    );
                }
            }
        }
        self.tables
            .retain(|_, table| table.entries() > 0 || table.is_first_hand());
        self.drop_empty_types(round);
        dropped
    }

    /// Makes room for new types, beginning with those whose last writer is the oldest.
    fn drop_empty_types(&mut self, round: Round) {
        let Some(excess) = self.tables.len().checked_sub(TYPES_KEPT) else {
            return;
        };
        let empty = self.tables.iter().filter(|(state_type, table)| {
            table.is_empty() && !table.is_first_hand() && !StateType::BUILT_IN.contains(state_type)
        });
        let mut empty: Vec<_> = empty
            .map(|(state_type, table)| {
                (
                    table.summaries().map(|entry| entry.epoch).max(),
                    state_type.clone(),
                )
            })
            .collect();
        empty.cold_sort();
        for (_, state_type) in empty.into_iter().take(excess) {
            if let Some(table) = self.tables.remove(&state_type) {
                let entries: Vec<_> = table
                    .summaries()
                    .map(|entry| (entry.source.clone(), entry.epoch))
                    .collect();
                add_times(
                    &mut self.retired,
                    &state_type,
                    &round.times_in_use(&table, &entries),
                );
            }
        }
    }

    /// The wall time at which an entry was spent.
    pub(crate) fn spent_ms(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
    ) -> Option<u64> {
        self.tables.get(state_type)?.spent_ms(source, epoch)
    }

    /// Adopts the date that a peer or the state file has for a spent entry, unless the local one is
    /// later.
    pub(crate) fn raise_spent(
        &mut self,
        state_type: &StateType,
        (source, epoch): (&NodeId, u64),
        wall_ms: u64,
        now: Now,
    ) {
        let latest = self.round(now).begun_ms;
        if let Some(table) = self.tables.get_mut(state_type) {
            table.raise_spent(source, epoch, wall_ms.min(latest));
        }
    }

    /// Adds the dates of the spent entries among `vectors`, whose coverage must follow.
    pub(crate) fn add_spent(&self, state_type: &StateType, vectors: &[Dots], packet: &mut Packet) {
        let dates = vectors
            .iter()
            .map(|dots| self.spent_ms(state_type, &dots.source, dots.epoch));
        let wall_ms: Vec<_> = dates.collect();
        if wall_ms.iter().any(Option::is_some) {
            packet.push(kind::SPENT, &SpentDates { wall_ms });
        }
    }

    /// Dates the spent entries among `vectors`, once they are covered.
    pub(crate) fn take_spent(&mut self, vectors: &[Dots], dates: &SpentDates, now: Now) {
        for (dots, wall_ms) in vectors.iter().zip(&dates.wall_ms) {
            if let Some(wall_ms) = wall_ms {
                let state_type = StateType::from(&dots.state_type);
                self.raise_spent(&state_type, (&dots.source, dots.epoch), *wall_ms, now);
            }
        }
    }

    /// The numbers of vector entries, and of records with tombstones.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn footprint(&self) -> (usize, usize) {
        let entries = self.tables.values().flat_map(RecordTable::summaries);
        entries.fold((0, 0), |(entries, stored), entry| {
            (entries + 1, stored + entry.stored)
        })
    }
}

/// Keeps the spent entry with the latest epoch, with a floor, for as long as other entries need it.
///
/// A node that was away learns of collected deletions because it lacks a dot below a floor. Whoever
/// missed a retired epoch lacks this later one too. Registers need one per source, since only their
/// owner may report them deleted.
fn keep_sentinels(table: &mut RecordTable, per_node: bool, absence_ms: u64, round: Round) {
    let mut groups = BTreeMap::<_, (bool, Option<(u64, &NodeId)>)>::new();
    for entry in table.summaries() {
        let (is_needed, latest) = groups.entry(per_node.then_some(entry.source)).or_default();
        *is_needed |= entry.spent_ms.is_none() || entry.epoch <= absence_ms;
        *latest = (*latest).max(entry.spent_ms.map(|_| (entry.epoch, entry.source)));
    }
    // A source whose entries are all kept for absent nodes has none to stand in for, and must be
    // free to go.
    let stands_in = |(epoch, _): &(u64, &NodeId)| !per_node || *epoch > absence_ms;
    let needed = groups
        .into_values()
        .filter(|(is_needed, _)| *is_needed)
        .filter_map(|(_, latest)| latest);
    let sentinels: Vec<_> = needed
        .filter(stands_in)
        .map(|(epoch, source)| (source.clone(), epoch))
        .collect();
    let has_collected = table.floors().next().is_some();
    for (source, epoch) in sentinels {
        if has_collected {
            table.raise_floor(&source, epoch, u64::MAX);
        }
        // Its wait begins once it is replaced: when a partition heals, the other side knows the
        // replacement.
        table.raise_spent(&source, epoch, round.begun_ms);
    }
}

/// The spent entries that have waited long enough, or are too many.
fn due_spent(table: &RecordTable, absence_ms: u64, round: Round) -> Vec<(NodeId, u64)> {
    let spent = table
        .summaries()
        .filter_map(|entry| Some((entry.spent_ms?, entry.epoch, entry.source)));
    let mut spent: Vec<_> = spent.collect();
    spent.sort_unstable_by_key(|entry| Reverse(*entry));
    let mut for_absent = 0;
    let mut others = 0;
    spent.retain(|(spent_ms, epoch, _)| {
        if *epoch <= absence_ms {
            for_absent += 1;
            for_absent > SPENT_MAX
                || for_absent > KEPT_FOR_EVER && round.is_past(WAITS_FOR_ABSENT, *spent_ms)
        } else {
            others += 1;
            others > SPENT_MAX || round.is_past(1, *spent_ms)
        }
    });
    spent
        .into_iter()
        .map(|(_, epoch, source)| (source.clone(), epoch))
        .collect()
}

/// The entries of nodes that are forgotten or restarted a wait ago. Nobody sees their observations,
/// so these go too, except while one has time left to live, as an open circuit has.
fn due_observations(
    table: &RecordTable,
    presence: &Attendance<'_>,
    round: Round,
) -> Vec<(NodeId, u64)> {
    let mut due = Vec::new();
    let mut waiting = Vec::new();
    let mut next = None::<EntrySummary<'_>>;
    for entry in table.summaries().rev() {
        let successor = next.filter(|next| next.source == entry.source);
        next = Some(entry);
        let ended_ms = match (presence.member)(entry.source) {
            Some((latest, _)) if entry.epoch < latest => {
                successor.map_or(latest, |next| next.epoch.min(latest))
            }
            None if presence.is_complete => entry.epoch,
            _ => continue,
        };
        let list = if round.is_past(1, ended_ms) {
            &mut due
        } else {
            &mut waiting
        };
        list.push((Reverse(ended_ms), entry.source, entry.epoch));
    }
    if waiting.len() > SPENT_MAX {
        waiting.sort_unstable();
        due.extend(waiting.drain(SPENT_MAX..));
    }
    due.retain(|(_, source, epoch)| {
        !table
            .at(source, *epoch, 0, u64::MAX)
            .any(|stored| matches!(stored.fate(), Fate::Ends(_)))
    });
    due.into_iter()
        .map(|(_, source, epoch)| (source.clone(), epoch))
        .collect()
}
