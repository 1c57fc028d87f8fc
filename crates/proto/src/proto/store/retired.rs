//! Remembers when retired (removed) version vector entries were in use, which shows whether a state
//! file is older than the entries that the cluster still has.
//!
//! An entry is in use from the start of its epoch until the epoch has ended and its last record and
//! tombstone are removed. A file from such a time may hold records of the entry, and no vector
//! proves any more that they were deleted. The times of all entries merge into a few ranges per
//! type.

use super::{Store, ranges::Ranges};
use crate::proto::Now;
use crate::wire::limits;
use crate::{
    NodeId,
    types::state::{StateType, SyncableState},
    util::small_map::SmallMap,
};

/// The maximum number of ranges per type. Beyond that the oldest gap is closed.
const SPANS_MAX: usize = 16;

/// Adds times to a type, within the limits.
pub(super) fn add_times(
    retired: &mut SmallMap<StateType, Ranges>,
    state_type: &StateType,
    times: &Ranges,
) {
    if times.is_empty() {
        return;
    }

    let spans = retired.entry(state_type.clone()).or_default();
    spans.union(times);

    // Merge the oldest spans into one, so that at most `SPANS_MAX` remain.
    let excess_count = spans.len().saturating_sub(SPANS_MAX);
    let last_to_merge = spans.iter().nth(excess_count);
    if let Some(first) = spans.min()
        && let Some((_, last)) = last_to_merge
    {
        spans.insert_range(first, last);
    }

    if retired.len() > limits::ALL_TYPES_MAX {
        remove_oldest_type(retired);
    }
}

fn remove_oldest_type(retired: &mut SmallMap<StateType, Ranges>) {
    let Some((oldest_type, _)) = retired.iter().min_by_key(|(_, spans)| spans.max()) else {
        return;
    };

    let oldest_type = oldest_type.clone();
    retired.remove(&oldest_type);
}

impl Store {
    pub(crate) fn retired(&self) -> &SmallMap<StateType, Ranges> {
        &self.retired
    }

    /// Adopts the retired times of a peer or a state file. The caller ensures that this node knows
    /// all entries that the peer or file knew.
    pub(crate) fn adopt_retired(&mut self, state_type: &StateType, times: &Ranges, now: Now) {
        if !self.config.disabled.contains(state_type) {
            let latest_ms = self.cluster_time_ms(now).max(1); // ranges begin at 1
            let past_times = times.within(1, latest_ms);
            add_times(&mut self.retired, state_type, &past_times);
        }
    }

    /// Removes the selected entries. Returns their records, each with its epoch.
    pub(crate) fn drop_entries(
        &mut self,
        state_type: &StateType,
        should_drop: impl Fn(&NodeId, u64) -> bool,
    ) -> Vec<(SyncableState, u64)> {
        let Some(table) = self.tables.get_mut(state_type) else {
            return Vec::new();
        };

        let entries_to_drop: Vec<_> = table
            .summaries()
            .map(|entry| (entry.source.clone(), entry.epoch))
            .filter(|(source, epoch)| should_drop(source, *epoch))
            .collect();

        let mut dropped = Vec::new();
        for (source, epoch) in entries_to_drop {
            for (key, record) in table.remove_entry(&source, epoch) {
                dropped.push((record.to_state(state_type, &key), epoch));
            }
        }

        dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a day in this test. Entries are in use during its first half.
    const DAY_LEN: u64 = 10;

    #[test]
    fn retired_times_are_bounded_and_keep_their_latest_gaps() {
        let mut retired = SmallMap::new();
        let state_type = StateType::from("routes");
        for day in 1..=100 {
            let start = day * DAY_LEN;
            let times = Ranges::from_wire(&[(start, start + DAY_LEN / 2)]).unwrap();
            add_times(&mut retired, &state_type, &times);
        }

        let spans = &retired[&state_type];
        assert_eq!(spans.len(), SPANS_MAX);

        let unused_time_of_day = 7;
        let in_oldest_gap = DAY_LEN + unused_time_of_day;
        let in_latest_gap = 99 * DAY_LEN + unused_time_of_day;
        assert!(spans.contains(DAY_LEN));
        assert!(spans.contains(in_oldest_gap));
        assert!(!spans.contains(in_latest_gap));

        let old_times = Ranges::from_wire(&[(1, 2)]).unwrap();
        for number in 0..limits::ALL_TYPES_MAX {
            let other_type = StateType::from(format!("type-{number}").as_str());
            add_times(&mut retired, &other_type, &old_times);
        }

        assert_eq!(retired.len(), limits::ALL_TYPES_MAX);
        assert!(retired.contains_key(&state_type));
    }
}
