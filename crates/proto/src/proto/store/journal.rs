//! Queues the changes of the types that back a map, packed and in the order in which they happened.

use std::{collections::VecDeque, time::UNIX_EPOCH};

use super::{Delivery, Lifetime, PAGE, Store};
use crate::proto::Time;
use crate::{NodeId, types::state::StateType};

/// The size in bytes at which a batch or a page is full. The core's lock is held while a page is
/// copied.
const BATCH_BYTES_MAX: usize = 256 * 1024;

/// Changes of one type, source and epoch.
#[derive(Clone, Debug, PartialEq)]
pub struct MapBatch {
    pub records: Delivery,
    pub epoch: u64,
    /// The expiry of each record, up to the last that has one.
    expiries: Vec<Option<Time>>,
}

impl MapBatch {
    pub fn expiry(&self, index: usize) -> Option<Time> {
        self.expiries.get(index).copied().flatten()
    }

    /// Whether a change of this type, source and epoch can be added to the batch.
    fn accepts(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> bool {
        let has_capacity =
            self.records.len() < PAGE as usize && self.records.bytes() < BATCH_BYTES_MAX;
        if !has_capacity {
            return false;
        }

        let has_same_writer = self.epoch == epoch && self.records.source() == source;
        has_same_writer && self.records.state_type() == state_type
    }
}

/// The batches that the driver has not taken yet.
#[derive(Clone, Debug, Default)]
pub(super) struct MapJournal(VecDeque<MapBatch>);

impl MapJournal {
    /// Appends the current value of a key with its lifetime, or with `None` the key's removal.
    pub(super) fn append(
        &mut self,
        state_type: &StateType,
        (source, epoch): (&NodeId, u64),
        key: &str,
        version: u64,
        live: Option<(&[u8], Lifetime)>,
    ) {
        let last_batch = self.0.back();
        let can_append = last_batch.is_some_and(|batch| batch.accepts(state_type, source, epoch));
        if !can_append {
            let records = Delivery::with_capacity(state_type.clone(), source.clone(), 1);
            self.0.push_back(MapBatch {
                records,
                epoch,
                expiries: Vec::new(),
            });
        }

        let batch = self.0.back_mut().expect("a batch was continued or added");
        if let Some((_, Lifetime::Expires(expiry))) = live {
            batch.expiries.resize(batch.records.len(), None);
            batch.expiries.push(Some(expiry));
        }

        let is_deleted = live.is_none();
        let value = live.map_or_default(|(value, _)| value);
        let timestamp = UNIX_EPOCH; // a map exposes no timestamps
        let records = &mut batch.records;
        records.add(key, value, version, timestamp, is_deleted);
    }
}

impl Store {
    pub(crate) fn poll_journal(&mut self) -> Option<MapBatch> {
        self.journal.0.pop_front()
    }

    /// Appends the removal of a record that was dropped without a tombstone.
    pub(crate) fn journal_dropped(
        &mut self,
        state_type: &StateType,
        writer: (&NodeId, u64),
        key: &str,
    ) {
        if self.listeners.interest_in(state_type).map {
            let version = 0; // no write has caused the removal
            self.journal.append(state_type, writer, key, version, None);
        }
    }

    /// Appends a live record whose expiry has moved.
    pub(super) fn journal_expiry(&mut self, state_type: &StateType, slot: u32) {
        let table = self.tables.get(state_type);
        if self.listeners.interest_in(state_type).map
            && let Some(stored) = table.and_then(|table| table.record_in_slot(slot))
        {
            let writer = (stored.source(), stored.epoch());
            let live = Some((stored.value(), stored.lifetime()));
            self.journal
                .append(state_type, writer, stored.key(), stored.version(), live);
        }
    }

    /// A page of live records, and the start of the next.
    pub fn packed_page(
        &self,
        state_type: &StateType,
        first_slot: u32,
    ) -> (VecDeque<MapBatch>, Option<u32>) {
        let mut page = MapJournal::default();
        let Some(table) = self.tables.get(state_type) else {
            return (page.0, None);
        };

        let mut bytes = 0;
        for (slot, stored) in table.records_from(first_slot) {
            if slot - first_slot >= PAGE || bytes >= BATCH_BYTES_MAX {
                return (page.0, Some(slot));
            }
            if stored.is_deleted() {
                continue;
            }

            bytes += stored.size();
            let writer = (stored.source(), stored.epoch());
            let live = Some((stored.value(), stored.lifetime()));
            page.append(state_type, writer, stored.key(), stored.version(), live);
        }

        (page.0, None)
    }
}
