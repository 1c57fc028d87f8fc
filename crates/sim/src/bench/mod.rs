//! The fixtures of the example `instructions`: a store, encoded records, a protocol core in a
//! cluster (`Hub`) and two cores that exchange many records (`Pair`).

mod hub;
mod pair;

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    proto::{
        Now, Signed, Time,
        store::{Store, StoreConfig, Vector},
    },
    types::state::{Options, StateType},
    wire::{
        codec::{self, Packet},
        message::{RecordBatch, kind},
    },
};

pub use self::{hub::Hub, pair::Pair};

/// The fixed wall clock: 2026-01-01.
const WALL_MS: u64 = 1_767_225_600_000;
/// A byte limit that never applies.
const UNLIMITED_BYTES: usize = usize::MAX;
const TOMBSTONE_TTL: std::time::Duration = std::time::Duration::from_hours(24);

/// A node's store, with records of one type: keys of 16 bytes, values of 32.
pub struct Records {
    store: Store,
    state_type: StateType,
    key_count: usize,
}

/// Records in flight from one store to another.
pub struct Batch(Vec<RecordBatch>);

impl Records {
    /// An empty store.
    ///
    /// # Panics
    ///
    /// If `name` is not a valid node id.
    #[must_use]
    pub fn of(name: &str) -> Self {
        let local_id = NodeId::new(name).expect("the name is a valid node id");
        let store = Store::new(StoreConfig {
            local_id,
            epoch: WALL_MS,
            started_ms: WALL_MS,
            tombstone_ttl: TOMBSTONE_TTL,
            max_batch_size: 1_000,
            disabled: std::collections::BTreeSet::new(),
            hash_key: (1, 2),
            index_key: (3, 4),
            size_limit: usize::MAX,
            signed: Signed::None,
        });

        Self {
            store,
            state_type: StateType::from("records"),
            key_count: 0,
        }
    }

    /// A store with `count` records of its own, none of them waiting to be sent.
    #[must_use]
    pub fn with(name: &str, count: usize) -> Self {
        let mut records = Self::of(name);
        for _ in 0..count {
            records.insert();
        }

        // Empty the queue of unsent records.
        while records.store.take_unsent(UNLIMITED_BYTES, now()).is_some() {}
        records
    }

    /// Writes a new key.
    pub fn insert(&mut self) {
        self.write(self.key_count);
        self.key_count += 1;
    }

    /// Writes the key with this number, which may exist.
    pub fn write(&mut self, number: usize) {
        let key = format!("{number:016x}");
        let value = codec::encode(&format!("{number:031x}")).into();
        let options = Options::default();
        let mut effects = Vec::new();

        self.store
            .put(&self.state_type, &key, value, options, now(), &mut effects);
    }

    /// The store's version vector.
    #[must_use]
    pub fn known(&self) -> Known {
        Known(self.store.vector(&self.state_type))
    }

    /// The records that a peer with this version vector is missing.
    #[must_use]
    pub fn delta(&self, remote: &Known) -> Batch {
        let Known(remote_vector) = remote;
        let (batches, ..) =
            self.store
                .delta(&self.state_type, remote_vector, UNLIMITED_BYTES, now());
        Batch(batches)
    }

    /// Merges a batch, and returns how many of its records were accepted.
    pub fn apply(&mut self, batch: &Batch) -> u64 {
        let mut accepted = 0;
        for records in &batch.0 {
            let mut effects = Vec::new();
            accepted += self.store.merge(records, now(), &mut effects).accepted;
        }
        accepted
    }
}

/// A version vector.
pub struct Known(Vector);

impl Batch {
    /// Splits the batch into batches of one record.
    #[must_use]
    pub fn one_by_one(self) -> Vec<Self> {
        self.0
            .into_iter()
            .flat_map(single_record_batches)
            .map(|batch| Self(vec![batch]))
            .collect()
    }

    /// Encodes the records as a frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut packet = Packet::new();
        for batch in &self.0 {
            packet.push(kind::RECORDS, batch);
        }
        packet.into_bytes()
    }

    /// Decodes a frame.
    ///
    /// # Panics
    ///
    /// If the frame contains anything but records.
    #[must_use]
    pub fn decode(frame: &Bytes) -> Self {
        let parts = codec::parts(frame).expect("a frame that this build has encoded");
        let batches = parts
            .iter()
            .map(|(_, body)| codec::decode(body).expect("a batch of records"));
        Self(batches.collect())
    }
}

fn single_record_batches(batch: RecordBatch) -> impl Iterator<Item = RecordBatch> {
    let RecordBatch {
        state_type,
        source,
        epoch,
        records,
        ..
    } = batch;

    records.into_iter().map(move |record| RecordBatch {
        state_type: state_type.clone(),
        source: source.clone(),
        epoch,
        records: vec![record],
        carried: Vec::new(),
    })
}

fn now() -> Now {
    Now {
        time: Time::from_micros(0),
        wall_ms: WALL_MS,
    }
}
