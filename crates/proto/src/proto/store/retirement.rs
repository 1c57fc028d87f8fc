//! Removes the vector entries of ended epochs, so that restarts leave nothing behind.
//!
//! An entry is *spent* once its epoch has ended and it has no record or tombstone. Its only
//! remaining use is to prove to a node that was away that the records it has kept under these dots
//! were deleted. So it is *retired* after a delay, unless such a node may exist.
//!
//! Retiring only forgets. It never makes a peer drop a record, so a mistake cannot lose a write,
//! and a node that retired an entry too early learns it again from its peers. All nodes decide by
//! the same timestamps, or their digests would differ.
//!
//! A *dot* identifies a write: its source, epoch and sequence number. An entry's *floor* is its
//! greatest dot whose tombstone was collected.

use std::collections::BTreeMap;
use std::{cmp::Reverse, time::Duration};

use super::{
    ENTRIES_MAX, Lifetime, RecordTable, Store, ranges::Ranges, retired::add_times,
    table::EntrySummary,
};
use crate::proto::{Now, time::millis};
use crate::util::small_map::SmallMap;
use crate::wire::{Dots, Packet, SpentDates, kind, limits};
use crate::{
    NodeId,
    types::state::{StateType, SyncableState},
};

/// The shortest retirement delay. The absence of a node must be detected well before the delay
/// ends.
const RETIREMENT_DELAY_MIN: Duration = Duration::from_secs(30);
/// Timestamps are rounded down to this fraction of the delay, so that all nodes retire together,
/// and seldom.
const ROUNDS_PER_DELAY: u64 = 4;
/// The number of retirement delays (a month by default) for which an entry stays if an absent node
/// may need it.
const DELAYS_FOR_ABSENT_NODES: u64 = 30;
/// The number of entries that stay at any age for absent nodes, so that a cluster with few writers
/// survives any absence. The latest entries stay.
const ALWAYS_RETAINED_ENTRIES: usize = 64;
/// The maximum number of spent entries per type, and as many again for absent nodes: a crash loop
/// must not fill the vector.
pub(super) const SPENT_MAX: usize = ENTRIES_MAX / 4;
/// Above this number of types, the types without records and tombstones are dropped.
const TYPES_RETAINED: usize = limits::TYPES_MAX / 4 * 3;
/// A call begins no further entry once it has dropped this number of records.
const DROPPED_MAX: usize = 16_384;

/// The facts about members on which a decision to retire depends.
pub(crate) struct MemberPresence<'a> {
    /// Looks up the latest epoch of a member, and whether it may still run.
    pub(crate) member: &'a dyn Fn(&NodeId) -> Option<(u64, bool)>,
    /// A node that has been away for long knows no epoch after this wall time.
    pub(crate) absence_ms: u64,
    /// Whether the member list is complete, so that a node that is not on it has left.
    pub(crate) is_complete: bool,
}

impl MemberPresence<'_> {
    fn has_ended(&self, source: &NodeId, epoch: u64) -> bool {
        let Some((latest_epoch, may_run)) = (self.member)(source) else {
            return true;
        };
        epoch < latest_epoch || !may_run
    }
}

/// The cluster's wall time, rounded down, and the retirement delay.
#[derive(Clone, Copy)]
struct Round {
    started_ms: u64,
    delay_ms: u64,
}

impl Round {
    /// Whether more than `delays` retirement delays have passed since `since_ms`.
    fn is_past(self, delays: u64, since_ms: u64) -> bool {
        let wait_ms = self.delay_ms.saturating_mul(delays);
        self.started_ms > since_ms.saturating_add(wait_ms)
    }

    /// The wall times from each entry's epoch to the end of the round in which it was spent.
    fn times_in_use(self, table: &RecordTable, entries: &[(NodeId, u64)]) -> Ranges {
        let mut times = Ranges::default();
        for (source, epoch) in entries {
            let spent_ms = table.spent_ms(source, *epoch).unwrap_or(self.started_ms);
            let end = spent_ms.saturating_add(self.delay_ms / ROUNDS_PER_DELAY);
            let start = (*epoch).clamp(1, end); // ranges begin at 1
            times.insert_range(start, end);
        }
        times
    }
}

impl Store {
    /// How long a spent entry stays.
    pub(crate) fn retirement_delay(&self) -> Duration {
        self.config.tombstone_ttl.max(RETIREMENT_DELAY_MIN)
    }

    /// A number that changes when more entries may be ready for retirement.
    pub(crate) fn retirement_round(&self, now: Now) -> u64 {
        self.round(now).started_ms
    }

    /// The wall time that the cluster shares.
    pub(crate) fn cluster_time_ms(&self, now: Now) -> u64 {
        self.cluster_clock.wall_ms(now)
    }

    pub(crate) fn observe_cluster_time(&mut self, wall_ms: u64, now: Now) {
        self.cluster_clock.observe(wall_ms, now);
    }

    fn round(&self, now: Now) -> Round {
        let delay_ms = millis(self.retirement_delay());
        let wall_ms = self.cluster_time_ms(now);
        let round_ms = delay_ms / ROUNDS_PER_DELAY;
        Round {
            started_ms: wall_ms - wall_ms % round_ms,
            delay_ms,
        }
    }

    /// Retires the entries whose delay has passed. Returns the records that were dropped with them,
    /// each with its epoch. These are *observations*: records that stop counting when their node
    /// dies.
    pub(crate) fn retire(
        &mut self,
        presence: &MemberPresence<'_>,
        now: Now,
    ) -> Vec<(SyncableState, u64)> {
        let round = self.round(now);
        let mut dropped = Vec::new();

        for (state_type, table) in &mut self.tables {
            let entries = entries_to_retire(state_type, table, &mut self.retired, presence, round);
            for (source, epoch) in entries {
                if dropped.len() >= DROPPED_MAX {
                    break;
                }

                for (key, record) in table.remove_entry(&source, epoch) {
                    dropped.push((record.to_state(state_type, &key), epoch));
                }
            }
        }

        // The tables of enforced orders exist even without entries.
        self.tables.retain(|_, table| {
            table.entry_count() > 0 || table.is_verified_only() || table.has_unsaved()
        });
        self.drop_empty_types(round);

        dropped
    }

    /// Frees capacity for new types, beginning with the types whose last writer is the oldest.
    fn drop_empty_types(&mut self, round: Round) {
        let Some(excess) = self.tables.len().checked_sub(TYPES_RETAINED) else {
            return;
        };

        let mut empty_types = Vec::new();
        for (state_type, table) in &self.tables {
            let can_drop = table.is_empty()
                && !table.is_verified_only()
                && !StateType::BUILT_IN.contains(state_type);
            if can_drop {
                let last_epoch = table.summaries().map(|entry| entry.epoch).max();
                empty_types.push((last_epoch, state_type.clone()));
            }
        }
        empty_types.sort();

        for (_, state_type) in empty_types.into_iter().take(excess) {
            let Some(table) = self.tables.get_mut(&state_type) else {
                continue;
            };

            let entries: Vec<_> = table
                .summaries()
                .map(|entry| (entry.source.clone(), entry.epoch))
                .collect();
            let times = round.times_in_use(table, &entries);
            add_times(&mut self.retired, &state_type, &times);

            for (source, epoch) in entries {
                table.remove_entry(&source, epoch);
            }

            // Otherwise the table goes in the next round, once the state file has the removals.
            if !table.has_unsaved() {
                self.tables.remove(&state_type);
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

    /// Adopts the timestamp that a peer or the state file has for a spent entry, unless the local
    /// one is later.
    pub(crate) fn raise_spent_time(
        &mut self,
        state_type: &StateType,
        (source, epoch): (&NodeId, u64),
        wall_ms: u64,
        now: Now,
    ) {
        let latest_ms = self.round(now).started_ms;
        if let Some(table) = self.tables.get_mut(state_type) {
            table.raise_spent_time(source, epoch, wall_ms.min(latest_ms));
        }
    }

    /// Adds to a packet the timestamps of the spent entries among `vectors`. The frame that covers
    /// those vectors must follow.
    pub(crate) fn push_spent_times(
        &self,
        state_type: &StateType,
        vectors: &[Dots],
        packet: &mut Packet,
    ) {
        let wall_ms: Vec<_> = vectors
            .iter()
            .map(|dots| self.spent_ms(state_type, &dots.source, dots.epoch))
            .collect();

        if wall_ms.iter().any(Option::is_some) {
            packet.push(kind::SPENT, &SpentDates { wall_ms });
        }
    }

    /// Adopts the timestamps of the spent entries among `vectors`, once they are covered.
    pub(crate) fn apply_spent_times(
        &mut self,
        vectors: &[Dots],
        spent_times: &SpentDates,
        now: Now,
    ) {
        for (dots, wall_ms) in vectors.iter().zip(&spent_times.wall_ms) {
            if let Some(wall_ms) = wall_ms {
                let state_type = StateType::from(&dots.state_type);
                self.raise_spent_time(&state_type, (&dots.source, dots.epoch), *wall_ms, now);
            }
        }
    }

    /// The numbers of vector entries, and of records with tombstones.
    #[cfg(any(test, feature = "test-hooks"))]
    pub(crate) fn footprint(&self) -> (usize, usize) {
        let entries = || self.tables.values().flat_map(RecordTable::summaries);
        let stored_count = entries().map(|entry| entry.stored_count).sum();
        (entries().count(), stored_count)
    }
}

/// Updates which entries of a table are spent, and returns the entries to retire. Adds the times
/// at which they were in use to `retired`, except for observations and tracked connections.
fn entries_to_retire(
    state_type: &StateType,
    table: &mut RecordTable,
    retired: &mut SmallMap<StateType, Ranges>,
    presence: &MemberPresence<'_>,
    round: Round,
) -> Vec<(NodeId, u64)> {
    if state_type.stops_counting_at_death() {
        return observation_entries_to_retire(table, presence, round);
    }

    table.mark_spent(round.started_ms, |source, epoch| {
        presence.has_ended(source, epoch)
    });

    // The tracked connections of an absent node expire by themselves.
    if *state_type == StateType::CONNTRACK {
        let absence_ms = 0;
        return spent_entries_to_retire(table, absence_ms, round);
    }

    keep_sentinels(table, state_type.is_per_node(), presence.absence_ms, round);
    let entries = spent_entries_to_retire(table, presence.absence_ms, round);
    let times = round.times_in_use(table, &entries);
    add_times(retired, state_type, &times);

    entries
}

/// Keeps the spent entry with the latest epoch as a *sentinel*, with a floor, for as long as other
/// entries need it.
///
/// A node that was away learns of collected deletions because it is missing a dot below a floor. A
/// node that missed a retired epoch is missing this later one too. A per-node type needs one
/// sentinel per source, since only the owner of a record may report it deleted.
fn keep_sentinels(table: &mut RecordTable, per_node: bool, absence_ms: u64, round: Round) {
    let mut groups = BTreeMap::<_, SentinelGroup<'_>>::new();
    for entry in table.summaries() {
        let group_key = per_node.then_some(entry.source);
        let group = groups.entry(group_key).or_default();

        let is_spent = entry.spent_ms.is_some();
        let absent_node_may_know = entry.epoch <= absence_ms;
        if !is_spent || absent_node_may_know {
            group.needs_sentinel = true;
        }
        if is_spent {
            group.latest_spent = group.latest_spent.max(Some((entry.epoch, entry.source)));
        }
    }

    // If all entries of a source are kept for absent nodes, a sentinel would represent none, and
    // the source must remain free to be retired.
    let mut sentinels = Vec::new();
    for group in groups.into_values() {
        let Some((epoch, source)) = group.latest_spent else {
            continue;
        };

        let is_source_kept_for_absent = per_node && epoch <= absence_ms;
        if group.needs_sentinel && !is_source_kept_for_absent {
            sentinels.push((source.clone(), epoch));
        }
    }

    // The sentinels need a floor only if some tombstone has been collected.
    let has_collected = table.floors().next().is_some();
    for (source, epoch) in sentinels {
        if has_collected {
            let all_known_dots = u64::MAX;
            table.raise_floor(&source, epoch, all_known_dots);
        }

        // A sentinel's delay begins once it is replaced: when a partition heals, the other side
        // knows the replacement.
        table.raise_spent_time(&source, epoch, round.started_ms);
    }
}

/// The entries that share one sentinel.
#[derive(Default)]
struct SentinelGroup<'a> {
    needs_sentinel: bool,
    /// The epoch and source of the latest spent entry.
    latest_spent: Option<(u64, &'a NodeId)>,
}

/// A spent entry. The fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SpentEntry<'a> {
    spent_ms: u64,
    epoch: u64,
    source: &'a NodeId,
}

/// The spent entries that have waited long enough, or are too many.
fn spent_entries_to_retire(
    table: &RecordTable,
    absence_ms: u64,
    round: Round,
) -> Vec<(NodeId, u64)> {
    let mut spent_entries = Vec::new();
    for entry in table.summaries() {
        if let Some(spent_ms) = entry.spent_ms {
            spent_entries.push(SpentEntry {
                spent_ms,
                epoch: entry.epoch,
                source: entry.source,
            });
        }
    }

    // The entries that were spent last come first, and so stay. Epoch and source break ties.
    spent_entries.sort_unstable_by_key(|entry| Reverse(*entry));

    let mut known_to_absent_count = 0;
    let mut other_count = 0;
    let mut to_retire = Vec::new();
    for entry in spent_entries {
        let absent_node_may_know = entry.epoch <= absence_ms;
        let should_retire = if absent_node_may_know {
            known_to_absent_count += 1;
            let is_always_retained = known_to_absent_count <= ALWAYS_RETAINED_ENTRIES;
            let has_waited = round.is_past(DELAYS_FOR_ABSENT_NODES, entry.spent_ms);
            known_to_absent_count > SPENT_MAX || (has_waited && !is_always_retained)
        } else {
            other_count += 1;
            other_count > SPENT_MAX || round.is_past(1, entry.spent_ms)
        };

        if should_retire {
            to_retire.push((entry.source.clone(), entry.epoch));
        }
    }

    to_retire
}

/// An entry whose epoch has ended. The one that ended last sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EndedEntry<'a> {
    ended_ms: Reverse<u64>,
    source: &'a NodeId,
    epoch: u64,
}

/// The entries of nodes that were forgotten or restarted a retirement delay ago. Their observations
/// (see `retire`) are invisible, so they are dropped too, except while one has time left to live,
/// as that of an open circuit breaker has.
fn observation_entries_to_retire(
    table: &RecordTable,
    presence: &MemberPresence<'_>,
    round: Round,
) -> Vec<(NodeId, u64)> {
    let mut to_retire = Vec::new();
    let mut waiting = Vec::new();
    let mut later_entry = None::<EntrySummary<'_>>;
    // In reverse order, the entry visited before is the next epoch, if it has the same source.
    for entry in table.summaries().rev() {
        let successor = later_entry.filter(|later| later.source == entry.source);
        later_entry = Some(entry);

        let ended_ms = match (presence.member)(entry.source) {
            // The node has restarted, so the epoch ended when the next known one began.
            Some((latest_epoch, _)) if entry.epoch < latest_epoch => {
                successor.map_or(latest_epoch, |successor| successor.epoch.min(latest_epoch))
            }
            // The node is forgotten, and only the start of its epoch is known.
            None if presence.is_complete => entry.epoch,
            // The epoch may still be current.
            _ => continue,
        };

        let candidate = EndedEntry {
            ended_ms: Reverse(ended_ms),
            source: entry.source,
            epoch: entry.epoch,
        };
        if round.is_past(1, ended_ms) {
            to_retire.push(candidate);
        } else {
            waiting.push(candidate);
        }
    }

    // Of too many waiting entries, those that ended last sort first, and stay.
    if waiting.len() > SPENT_MAX {
        waiting.sort_unstable();
        to_retire.extend(waiting.drain(SPENT_MAX..));
    }

    to_retire.retain(|entry| {
        let mut records = table.records_in_epoch(entry.source, entry.epoch);
        !records.any(|stored| matches!(stored.lifetime(), Lifetime::Expires(_)))
    });

    to_retire
        .into_iter()
        .map(|entry| (entry.source.clone(), entry.epoch))
        .collect()
}
