//! The queue of records for a provider. When it grows long, it keeps only the newest
//! version of each key.

use std::collections::{HashMap, VecDeque};

use phalanx_proto::{
    NodeId,
    proto::store::{Delivery, ProviderBatch},
    types::state::SyncableState,
};

/// Queue length from which a newer version replaces a queued one of the same key. Below it a
/// provider sees every version; above it the number of keys bounds the queue.
const MERGE_THRESHOLD: usize = 4_096;

/// Records in the order of their acceptance: first `records`, then `packed`.
#[derive(Default)]
pub(in crate::driver) struct ProviderQueue {
    records: VecDeque<SyncableState>,
    /// Left packed for as long as possible, so that the provider's own thread allocates the
    /// records.
    packed: VecDeque<Delivery>,
    /// The number of records in `packed`.
    packed_len: usize,
    /// The number of records dequeued from `records` so far. A record's index is its sequence
    /// number minus this.
    dequeued: usize,
    /// The sequence number of the newest record before `indexed_until`, by `register_name`. The
    /// record may have been dequeued.
    newest: HashMap<(String, Option<NodeId>), usize>,
    indexed_until: usize,
}

impl ProviderQueue {
    pub(in crate::driver) fn len(&self) -> usize {
        self.records.len() + self.packed_len
    }

    pub(in crate::driver) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Queues the records of a delivery (a packed batch), and keeps them packed while the queue is
    /// short.
    pub(in crate::driver) fn add(&mut self, delivery: Delivery) {
        if self.len() + delivery.len() <= MERGE_THRESHOLD {
            self.packed_len += delivery.len();
            self.packed.push_back(delivery);
            return;
        }

        for record in delivery.records() {
            self.push(record);
        }
    }

    pub(in crate::driver) fn push(&mut self, record: SyncableState) {
        self.unpack();
        if self.records.len() < MERGE_THRESHOLD {
            self.records.push_back(record);
            return;
        }

        self.update_index();
        let number = self.newest.get(&register_name(&record));
        // A number below `dequeued` belongs to a record that has left the queue.
        let queued_index = number.and_then(|number| number.checked_sub(self.dequeued));
        match queued_index {
            Some(index) => self.records[index] = record,
            None => self.records.push_back(record),
        }
    }

    pub(in crate::driver) fn retain(&mut self, keep: impl FnMut(&SyncableState) -> bool) {
        self.unpack();
        self.records.retain(keep);
        self.drop_index();
    }

    pub(in crate::driver) fn take(&mut self, max_len: usize) -> ProviderBatch {
        let first_packed = self.packed.front();
        if first_packed.is_some_and(|delivery| delivery.len() > max_len) {
            self.unpack(); // the limit was lowered meanwhile
        }

        let mut len = max_len.min(self.records.len());
        let mut batch = ProviderBatch {
            unpacked: self.records.drain(..len).collect(),
            packed: Vec::new(),
        };
        self.dequeued += len;

        while let Some(delivery) = self.pop_packed(max_len - len) {
            len += delivery.len();
            batch.packed.push(delivery);
        }

        let is_index_mostly_stale = self.newest.len() > 2 * self.len();
        if is_index_mostly_stale {
            self.drop_index();
        }
        batch
    }

    /// Removes the first packed delivery, if it has at most `max_len` records.
    fn pop_packed(&mut self, max_len: usize) -> Option<Delivery> {
        let first_len = self.packed.front()?.len();
        if first_len > max_len {
            return None;
        }

        self.packed_len -= first_len;
        self.packed.pop_front()
    }

    fn unpack(&mut self) {
        for delivery in self.packed.drain(..) {
            self.records.extend(delivery.records());
        }
        self.packed_len = 0;
    }

    /// Indexes only the records queued since the last call, so that a queue that hovers around
    /// `MERGE_THRESHOLD` stays cheap.
    fn update_index(&mut self) {
        let end = self.dequeued + self.records.len();
        for number in self.indexed_until.max(self.dequeued)..end {
            let record = &self.records[number - self.dequeued];
            self.newest.insert(register_name(record), number);
        }
        self.indexed_until = end;
    }

    fn drop_index(&mut self) {
        self.newest = HashMap::new();
        self.indexed_until = self.dequeued;
    }
}

/// Identifies the register that holds `record`: its key and, for a per-node type, its source.
fn register_name(record: &SyncableState) -> (String, Option<NodeId>) {
    let key = record.key.clone();
    if record.state_type.is_per_node() {
        (key, Some(record.source_node.clone()))
    } else {
        (key, None)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_proto::proto::testing::cases;
    use phalanx_proto::types::state::Value;

    use super::*;

    fn record(key: usize, version: u64) -> SyncableState {
        let value = Value::encode(&version).unwrap();
        let source = NodeId::new("a").unwrap();
        SyncableState::new("t", format!("k{key}"), value, version, source)
    }

    #[test]
    fn a_short_queue_keeps_every_version() {
        let mut queue = ProviderQueue::default();
        for version in 1..=100 {
            queue.add(record(0, version).into());
        }

        let records = queue.take(200).to_vec();
        let versions: Vec<_> = records.iter().map(|record| record.version).collect();
        assert_eq!(versions, (1..=100).collect::<Vec<_>>());
    }

    #[test]
    fn a_long_queue_keeps_one_record_per_key() {
        let mut queue = ProviderQueue::default();
        let key_count = 5_000;
        let last_version = 100_000_u64;
        for version in 1..=last_version {
            let key = usize::try_from(version % key_count).unwrap();
            queue.add(record(key, version).into());
        }

        assert_eq!(queue.len() as u64, key_count);

        let mut newest = HashMap::new();
        while !queue.is_empty() {
            for record in queue.take(100).to_vec() {
                newest.insert(record.key, record.version);
            }
        }
        assert_eq!(newest.len() as u64, key_count);
        let last_superseded = last_version - key_count;
        assert!(newest.values().all(|version| *version > last_superseded));
    }

    #[test]
    fn packed_and_unpacked_records_keep_their_order_within_the_limit_of_a_call() {
        let mut queue = ProviderQueue::default();
        for version in 1..=9 {
            if version == 3 {
                queue.push(record(0, version));
            } else {
                queue.add(record(0, version).into());
            }
        }

        let mut calls = Vec::new();
        for _ in 0..3 {
            let batch = queue.take(4);
            calls.push(batch.versions().collect::<Vec<_>>());
        }
        assert_eq!(calls, [vec![1, 2, 3, 4], vec![5, 6, 7, 8], vec![9]]);
        assert!(queue.is_empty());
    }

    mod slow {
        use super::*;

        // Two primes, so that consecutive versions are scattered over all keys.
        const KEY_COUNT: u64 = 6_007;
        const KEY_STRIDE: u64 = 7_919;
        /// One record in this number is queued unpacked.
        const UNPACKED_ONE_IN: u64 = 97;

        #[test]
        fn the_newest_version_is_never_lost_nor_overtaken_by_an_older_one() {
            use proptest::prelude::*;
            let steps = proptest::collection::vec((0_usize..6_000, 0_usize..300), 1..60);
            proptest!(ProptestConfig::with_cases(cases::count(32)), |(steps in steps)| {
                let mut queue = ProviderQueue::default();
                let mut version = 0;
                let mut written = HashMap::new();
                let mut delivered = HashMap::<String, u64>::new();

                for (pushes, batch_len) in steps {
                    for _ in 0..pushes {
                        version += 1;
                        let key = usize::try_from(version * KEY_STRIDE % KEY_COUNT).unwrap();
                        let new = record(key, version);
                        written.insert(new.key.clone(), version);

                        if version % UNPACKED_ONE_IN == 0 {
                            queue.push(new);
                        } else {
                            queue.add(new.into());
                        }
                    }
                    deliver(&queue.take(batch_len), &mut delivered);
                }

                while !queue.is_empty() {
                    deliver(&queue.take(100), &mut delivered);
                }
                prop_assert_eq!(written, delivered);
            });
        }

        /// Stores the version of each record, which must be newer than the last for its key.
        fn deliver(batch: &ProviderBatch, versions: &mut HashMap<String, u64>) {
            for record in batch.to_vec() {
                let previous = versions.insert(record.key, record.version);
                assert!(previous.is_none_or(|previous| previous < record.version));
            }
        }
    }
}
