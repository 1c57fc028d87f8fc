//! Packs records for a provider or a map. The core then allocates once for a batch, and the
//! reader's thread both allocates and frees each record: memory that another thread frees costs
//! glibc several times as much.

use std::{ops::Range, time::SystemTime};

use bytes::Bytes;

use super::table::Incoming;
use crate::proto::time::wall_time;
use crate::{
    NodeId,
    types::state::{StateType, SyncableState, Value},
};

/// The bytes reserved for each key.
const TYPICAL_KEY_LEN: usize = 32;
/// The bytes reserved for each value.
const TYPICAL_VALUE_LEN: usize = 64;

/// Records of one type and source, in the order of their acceptance.
#[derive(Clone, Debug, PartialEq)]
pub struct Delivery {
    state_type: StateType,
    source: NodeId,
    keys: String,
    values: Vec<u8>,
    heads: Vec<Head>,
}

/// A record's fixed-size fields, and the positions of its key and value in the delivery.
#[derive(Clone, Debug, PartialEq)]
struct Head {
    key: Range<usize>,
    value: Range<usize>,
    version: u64,
    timestamp: SystemTime,
    deleted: bool,
}

/// The records for one call of a provider: first `unpacked`, then `packed`.
#[derive(Default)]
pub struct ProviderBatch {
    pub unpacked: Vec<SyncableState>,
    pub packed: Vec<Delivery>,
}

impl ProviderBatch {
    /// Copies of the records.
    pub fn to_vec(&self) -> Vec<SyncableState> {
        let mut records = self.unpacked.clone();
        for delivery in &self.packed {
            records.extend(delivery.records());
        }
        records
    }

    pub fn versions(&self) -> impl Iterator<Item = u64> {
        let unpacked = self.unpacked.iter().map(|record| record.version);
        let packed_heads = self.packed.iter().flat_map(|delivery| &delivery.heads);
        unpacked.chain(packed_heads.map(|head| head.version))
    }

    pub fn has_source(&self, source: &NodeId) -> bool {
        let in_unpacked = |record: &SyncableState| record.source_node == *source;
        let in_packed = |delivery: &Delivery| delivery.source == *source;
        self.unpacked.iter().any(in_unpacked) || self.packed.iter().any(in_packed)
    }
}

impl Delivery {
    /// An empty delivery with capacity for `record_count` short records.
    pub(super) fn with_capacity(
        state_type: StateType,
        source: NodeId,
        record_count: usize,
    ) -> Self {
        let keys = String::with_capacity(record_count * TYPICAL_KEY_LEN);
        let values = Vec::with_capacity(record_count * TYPICAL_VALUE_LEN);
        Self {
            state_type,
            source,
            keys,
            values,
            heads: Vec::with_capacity(record_count),
        }
    }

    pub fn state_type(&self) -> &StateType {
        &self.state_type
    }

    pub fn len(&self) -> usize {
        self.heads.len()
    }

    pub fn source(&self) -> &NodeId {
        &self.source
    }

    /// The bytes of the keys and values.
    pub fn bytes(&self) -> usize {
        self.keys.len() + self.values.len()
    }

    /// The key and the version of a record, and its value unless it is deleted.
    pub fn record_parts(&self, index: usize) -> (&str, u64, Option<&[u8]>) {
        let head = &self.heads[index];
        let value = (!head.deleted).then(|| &self.values[head.value.clone()]);
        (&self.keys[head.key.clone()], head.version, value)
    }

    /// Unpacks the records. Each owns its bytes, so that a provider that keeps one does not pin the
    /// others.
    pub fn records(&self) -> impl Iterator<Item = SyncableState> {
        self.heads.iter().map(|head| SyncableState {
            state_type: self.state_type.clone(),
            key: self.keys[head.key.clone()].to_owned(),
            value: Value::from_checked(Bytes::copy_from_slice(&self.values[head.value.clone()])),
            version: head.version,
            source_node: self.source.clone(),
            timestamp: head.timestamp,
            deleted: head.deleted,
        })
    }

    pub(super) fn push(&mut self, record: &Incoming<'_>) {
        let deleted = record.is_deleted();
        let nil = Value::NIL;
        let value = if deleted {
            nil.as_bytes()
        } else {
            record.value
        };

        let timestamp = wall_time(record.head.timestamp_ms);
        self.add(record.key, value, record.head.version, timestamp, deleted);
    }

    pub(super) fn add(
        &mut self,
        key: &str,
        value: &[u8],
        version: u64,
        timestamp: SystemTime,
        deleted: bool,
    ) {
        self.heads.push(Head {
            key: self.keys.len()..self.keys.len() + key.len(),
            value: self.values.len()..self.values.len() + value.len(),
            version,
            timestamp,
            deleted,
        });

        self.keys.push_str(key);
        self.values.extend_from_slice(value);
    }
}

impl From<SyncableState> for Delivery {
    fn from(record: SyncableState) -> Self {
        let SyncableState {
            state_type,
            key,
            value,
            version,
            source_node,
            timestamp,
            deleted,
        } = record;

        let mut delivery = Self::with_capacity(state_type, source_node, 1);
        delivery.add(&key, value.as_bytes(), version, timestamp, deleted);
        delivery
    }
}
