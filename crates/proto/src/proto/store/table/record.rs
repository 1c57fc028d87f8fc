//! The three forms of a record at a table's boundary: owned, to be stored, and stored.

use std::ops::Deref;

use bytes::Bytes;

use super::{BlockHashes, SourceEpoch};
use crate::proto::store::slots::{Lifetime, RecordHead, SlotRef};
use crate::proto::store::{RECORD_OVERHEAD, dots::block_of};
use crate::proto::time::wall_time;
use crate::{
    NodeId,
    types::state::{StateType, SyncableState, Value},
};

/// A record that is copied out of its table, without its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in super::super) struct OwnedRecord {
    pub(in super::super) source: NodeId,
    pub(in super::super) epoch: u64,
    pub(in super::super) head: RecordHead,
    /// Empty if it is a tombstone.
    pub(in super::super) value: Bytes,
    /// The writer's signature; empty for unsigned types, and for a local record until it is sent.
    pub(in super::super) proof: Bytes,
}

/// A borrowed record to be stored.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Incoming<'a> {
    pub(in super::super) key: &'a str,
    pub(in super::super) source: &'a NodeId,
    pub(in super::super) epoch: u64,
    pub(in super::super) head: RecordHead,
    pub(in super::super) value: &'a [u8],
    pub(in super::super) proof: &'a [u8],
}

/// A reference to a stored record: its slot, which has most fields, and its source epoch.
#[derive(Clone, Copy)]
pub(in super::super) struct RecordRef<'a> {
    pub(super) entry: &'a SourceEpoch,
    pub(super) slot: SlotRef<'a>,
}

impl OwnedRecord {
    pub(in super::super) fn is_deleted(&self) -> bool {
        matches!(self.head.lifetime, Lifetime::Tombstone(_))
    }

    pub(in super::super) fn to_state(&self, state_type: &StateType, key: &str) -> SyncableState {
        self.with_key(key)
            .to_state(state_type, || self.value.clone())
    }

    pub(in super::super) fn with_key<'a>(&'a self, key: &'a str) -> Incoming<'a> {
        let Self {
            source,
            epoch,
            head,
            value,
            proof,
        } = self;
        Incoming {
            key,
            source,
            epoch: *epoch,
            head: *head,
            value,
            proof,
        }
    }
}

impl Incoming<'_> {
    pub(in super::super) fn is_deleted(&self) -> bool {
        matches!(self.head.lifetime, Lifetime::Tombstone(_))
    }

    pub(in super::super) fn to_state(
        self,
        state_type: &StateType,
        value: impl FnOnce() -> Bytes,
    ) -> SyncableState {
        let value = if self.is_deleted() {
            Value::NIL
        } else {
            Value::from_checked(value())
        };

        SyncableState {
            state_type: state_type.clone(),
            key: self.key.into(),
            value,
            version: self.head.version,
            source_node: self.source.clone(),
            timestamp: wall_time(self.head.timestamp_ms),
            deleted: self.is_deleted(),
        }
    }
}

impl<'a> Deref for RecordRef<'a> {
    type Target = SlotRef<'a>;

    fn deref(&self) -> &SlotRef<'a> {
        &self.slot
    }
}

impl<'a> RecordRef<'a> {
    pub(in super::super) fn source(self) -> &'a NodeId {
        &self.entry.source
    }

    pub(in super::super) fn epoch(self) -> u64 {
        self.entry.epoch
    }

    /// The source, epoch and sequence number.
    pub(in super::super) fn dot(self) -> (&'a NodeId, u64, u64) {
        (self.source(), self.epoch(), self.seq())
    }

    /// Whether a peer has the same hash for this record's block.
    pub(in super::super) fn has_same_block_hash(self, peer_hashes: &BlockHashes) -> bool {
        let block = block_of(self.seq());
        let entry_key = (self.source().clone(), self.epoch());
        let peer_hash = peer_hashes
            .get(&entry_key)
            .and_then(|hashes| hashes.get(&block));
        peer_hash.copied() == self.entry.dots.block_hash(block)
    }

    /// The approximate wire size.
    pub(in super::super) fn size(self) -> usize {
        self.slot.len() + RECORD_OVERHEAD
    }

    pub(in super::super) fn to_record(self) -> OwnedRecord {
        OwnedRecord {
            source: self.source().clone(),
            epoch: self.epoch(),
            head: self.slot.head(),
            value: self.slot.value_bytes(),
            proof: Bytes::copy_from_slice(self.proof()),
        }
    }

    pub(in super::super) fn to_state(self, state_type: &StateType) -> SyncableState {
        self.to_record().to_state(state_type, self.key())
    }

    pub(super) fn hash(self) -> u64 {
        self.entry
            .record_hash(self.seq(), self.version(), self.key_bytes(), self.value())
    }

    /// Whether readers would see no difference, given equal keys.
    pub(super) fn has_same_content(self, other: &Incoming<'_>) -> bool {
        if !self.is_same_write(other) || self.is_deleted() != other.is_deleted() {
            return false;
        }

        self.is_deleted() || self.value() == other.value
    }

    /// Whether both are the same write, regardless of dot and expiry.
    pub(in super::super) fn is_same_write(self, other: &Incoming<'_>) -> bool {
        (self.source(), self.version(), self.timestamp_ms())
            == (other.source, other.head.version, other.head.timestamp_ms)
    }
}
