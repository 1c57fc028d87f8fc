//! Refuses the local writes of programs once the store has reached `max-store-mib`.
//!
//! Records from peers are never refused, or the nodes would not converge. Nor are removals and the
//! built-in types, so that a program that writes without end cannot keep an order from spreading.
//!
//! Tombstones do not count, so that a removal makes room. They may take as much memory again, and
//! beyond that are collected early.

use std::cmp::Reverse;

use super::{PAGE, RecordTable, Store};
use crate::{
    Error,
    types::state::{StateType, SyncableState},
};

/// About the memory that a record or a tombstone needs beside its key and value.
const RECORD_COST: usize = 100;
/// The number of types that an error names.
const LARGEST_TYPES_NAMED: usize = 3;
pub const MIB: usize = 1 << 20;

impl RecordTable {
    fn record_cost(&self) -> usize {
        let size = self.size();
        size.bytes - self.tombstone_bytes() + RECORD_COST * size.records
    }

    fn tombstone_cost(&self) -> usize {
        self.tombstone_bytes() + RECORD_COST * self.size().tombstones
    }
}

impl Store {
    /// The bytes that count against the limit.
    pub fn total_size(&self) -> usize {
        self.tables.values().map(RecordTable::record_cost).sum()
    }

    pub const fn size_limit(&self) -> usize {
        self.config.size_limit
    }

    pub fn has_room(&self, growth: usize) -> bool {
        growth == 0 || self.total_size().saturating_add(growth) <= self.size_limit()
    }

    /// Refuses writes that would add `growth` bytes to a store without room for them.
    pub fn check_room(&self, growth: usize) -> Result<(), Error> {
        if self.has_room(growth) || !self.enforces_limits {
            return Ok(());
        }

        Err(Error::StoreFull {
            limit_mib: self.size_limit() / MIB,
            largest_types: self.describe_largest_types(),
        })
    }

    pub(crate) fn check_room_for(
        &self,
        state_type: &StateType,
        key: &str,
        value: &[u8],
    ) -> Result<(), Error> {
        // Far from the limit, no write needs a lookup of the record that it replaces.
        if self.has_room(cost_of(key, value)) {
            return Ok(());
        }
        self.check_room(self.growth(state_type, key, value))
    }

    pub fn check_room_for_many(&self, states: &[SyncableState]) -> Result<(), Error> {
        if self.has_room(Self::max_growth_by(states)) {
            return Ok(());
        }
        self.check_room(self.growth_by(states))
    }

    /// The bytes that records add if none replaces another.
    pub fn max_growth_by(states: &[SyncableState]) -> usize {
        states
            .iter()
            .map(|state| cost_of(&state.key, state.value.as_bytes()))
            .sum()
    }

    /// The bytes that records add, without those that the limit does not apply to.
    pub fn growth_by(&self, states: &[SyncableState]) -> usize {
        states
            .iter()
            .filter(|state| !state.deleted)
            .map(|state| self.growth(&state.state_type, &state.key, state.value.as_bytes()))
            .sum()
    }

    fn growth(&self, state_type: &StateType, key: &str, value: &[u8]) -> usize {
        if state_type.is_built_in() {
            return 0;
        }

        match self.stored(state_type, key, &self.config.local_id) {
            Some(stored) if !stored.is_deleted() => {
                value.len().saturating_sub(stored.value().len())
            }
            _ => cost_of(key, value),
        }
    }

    /// Collects up to a page of tombstones before they are due, if they exceed the limit, and
    /// returns their number. A node that has missed such a removal learns of it by the floor.
    pub(super) fn collect_excess_tombstones(&mut self) -> usize {
        // `collect_guarded` handles the types that roles guard.
        let tables: Vec<_> = self
            .tables
            .iter_mut()
            .filter(|(state_type, _)| !self.roles.guards(state_type.as_str()))
            .map(|(_, table)| table)
            .collect();

        let total_cost: usize = tables.iter().map(|table| table.tombstone_cost()).sum();
        let largest = tables
            .into_iter()
            .max_by_key(|table| table.tombstone_cost());
        let Some(table) = largest else { return 0 };
        if total_cost <= self.config.size_limit {
            return 0;
        }

        let mut count = 0;
        while count < PAGE as usize && table.collect_first_tombstone() {
            count += 1;
        }
        count
    }

    /// Lists the largest types with their sizes, such as `cache (980 MiB), routes (2 MiB)`.
    pub fn describe_largest_types(&self) -> String {
        let mut sizes: Vec<_> = self
            .tables
            .iter()
            .map(|(state_type, table)| (state_type, table.record_cost()))
            .collect();
        sizes.sort_by_key(|(_, size)| Reverse(*size));

        let is_worth_naming = |index: usize, size: usize| index == 0 || size >= MIB;
        let largest = sizes.iter().take(LARGEST_TYPES_NAMED).enumerate();
        let descriptions: Vec<_> = largest
            .filter(|(index, (_, size))| is_worth_naming(*index, *size))
            .map(|(_, (state_type, size))| format!("{state_type} ({} MiB)", size.div_ceil(MIB)))
            .collect();

        if descriptions.is_empty() {
            return "none".into();
        }
        descriptions.join(", ")
    }
}

const fn cost_of(key: &str, value: &[u8]) -> usize {
    key.len() + value.len() + RECORD_COST
}

#[cfg(test)]
mod tests {
    use crate::proto::testing::support::{at, core_with};
    use crate::types::state::StateType;

    #[test]
    fn tombstones_take_no_more_memory_than_the_limit() {
        let routes = StateType::from("routes");
        let mut store = core_with("a", |config| config.store_size_limit = 200_000).store;
        for key in 0..5_000 {
            store.erase(&routes, &format!("{key:04}"), at(0), &mut Vec::new());
        }

        while store.collect_tombstones(at(0)) > 0 {}

        let tombstones = store.size_of(&routes).tombstones;
        assert!((1_400..2_000).contains(&tombstones), "{tombstones}");
    }
}
