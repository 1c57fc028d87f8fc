//! Queues local records for a signing key that is too slow for the core to wait for, and spreads
//! each record once it is signed.
//!
//! The queue has one entry per record key. A write that is overwritten while it waits is never
//! signed. A write that is overwritten while it is being signed is still sent, or a record that
//! changes faster than it is signed would never spread.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::path::RecordPath;
use super::signing::{RecordSigningKey, attach_proof, has_usable_proof};
use crate::proto::store::SendLane;
use crate::proto::{Context, Now, Protocol, ProtocolConfig, Ranges, Store, Time, time::millis};
use crate::wire::{Packet, Proof, RecordBatch, WireRecord, kind};
use crate::{Error, NodeId, types::state::StateType};

/// Queued bytes above which writes of signed types fail with `Error::Overloaded`. It bounds the
/// queue's memory.
const QUEUED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// An entry's approximate size without key and value.
const ENTRY_OVERHEAD: usize = 128;
/// The maximum number of ranges of superseded dots sent with a record. A push-pull covers the rest.
const SUPERSEDED_RANGES_MAX: usize = 32;

/// Orders the queue: first signatures before renewed ones, then by send priority (lane), then by
/// arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_renewal: bool,
    lane: SendLane,
    arrival_number: u64,
}

#[derive(Clone, Debug)]
struct Entry {
    state_type: StateType,
    epoch: u64,
    record: WireRecord,
    /// The time from which the record's time to live counts.
    ttl_starts_at: Time,
    /// Superseded dots that were never sent.
    superseded: Ranges,
    urgent: bool,
}

impl Entry {
    fn queue_key(&self) -> (StateType, String) {
        (self.state_type.clone(), self.record.key.to_string())
    }

    /// The epoch and sequence number, which order this node's writes.
    fn dot(&self) -> (u64, u64) {
        (self.epoch, self.record.seq)
    }

    fn size(&self) -> usize {
        ENTRY_OVERHEAD + self.record.key.len() + self.record.value.len()
    }

    /// A batch of this record alone, with its remaining time to live.
    fn to_batch(&self, source: &NodeId, now: Now) -> RecordBatch {
        let ttl_ms = self.record.ttl_ms.map(|ttl_ms| {
            let elapsed = now.time.since(self.ttl_starts_at);
            let remaining = Duration::from_millis(ttl_ms).saturating_sub(elapsed);
            millis(remaining)
        });

        let records = vec![WireRecord {
            ttl_ms,
            ..self.record.clone()
        }];
        RecordBatch {
            carried: self.superseded.to_wire(),
            ..RecordBatch::new(&self.state_type, source, self.epoch, records)
        }
    }

    /// Combines two writes of one key into the later.
    fn merge(self, other: Self) -> Self {
        let (mut later, earlier) = if self.dot() >= other.dot() {
            (self, other)
        } else {
            (other, self)
        };

        if earlier.urgent {
            later.urgent = true;
        }
        if later.epoch == earlier.epoch {
            later.superseded.union(&earlier.superseded);
            // An earlier write without a signature was never sent, so peers learn its dot here.
            let is_other_write = earlier.dot() != later.dot();
            if is_other_write && earlier.record.proof.is_empty() {
                later.superseded.insert(earlier.record.seq);
            }
            later.superseded.truncate(SUPERSEDED_RANGES_MAX);
        }

        later
    }
}

/// The entry that the host (the code that runs the protocol core) is signing.
#[derive(Clone, Debug)]
struct ActiveSigning {
    rank: Rank,
    entry: Entry,
    /// The proof without its signature.
    proof: Proof,
}

/// Local records that wait for their signatures.
#[derive(Clone, Debug, Default)]
pub(super) struct SigningQueue {
    entries: BTreeMap<Rank, Entry>,
    /// Invariant: maps exactly the keys in `entries` to their ranks.
    ranks: BTreeMap<(StateType, String), Rank>,
    last_arrival_number: u64,
    bytes: usize,
    signing: Option<ActiveSigning>,
}

impl SigningQueue {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Refuses a write of a signed type while too much waits to be signed. Urgent ones are never
    /// refused.
    pub(super) fn check_backlog(
        &self,
        config: &ProtocolConfig,
        state_type: &StateType,
        urgent: bool,
    ) -> Result<(), Error> {
        if self.bytes <= QUEUED_BYTES_MAX || !config.signs(state_type.as_str()) {
            return Ok(());
        }
        if SendLane::for_write(state_type, urgent) == SendLane::Urgent {
            return Ok(());
        }

        Err(Error::Overloaded {
            waiting: self.bytes,
            limit: QUEUED_BYTES_MAX,
        })
    }

    /// Queues the records of a local batch that the current certificate has not signed, and removes
    /// those without any signature. Returns whether the batch is still complete.
    pub(super) fn add(
        &mut self,
        cx: &Context,
        key: &RecordSigningKey<'_>,
        batch: &mut RecordBatch,
        urgent: bool,
    ) -> bool {
        let state_type = StateType::from(&batch.state_type);
        let epoch = batch.epoch;
        let original_len = batch.records.len();

        for record in &batch.records {
            if has_usable_proof(&cx.config, batch, record, key.chain_hash()) {
                continue;
            }

            // `carried` lists the dots that the batch supersedes. The first queued record takes all
            // of them.
            let superseded = std::mem::take(&mut batch.carried);
            self.push(Entry {
                state_type: state_type.clone(),
                epoch,
                record: record.clone(),
                ttl_starts_at: cx.now.time,
                superseded: Ranges::from_wire(&superseded).unwrap_or_default(),
                urgent,
            });
        }

        batch.records.retain(|record| !record.proof.is_empty());
        batch.records.len() == original_len
    }

    /// Selects the next entry that is still this node's record under its key, and returns the
    /// message to sign.
    fn begin_signing(
        &mut self,
        cx: &Context,
        key: &RecordSigningKey<'_>,
        store: &Store,
        me: &NodeId,
    ) -> Option<Vec<u8>> {
        loop {
            let (rank, entry) = self.pop()?;

            // The entry is skipped if a peer's record has won meanwhile, or this node has raised
            // its epoch.
            let stored_epoch = store.register_epoch(&entry.state_type, &entry.record.key, me);
            if stored_epoch != Some(entry.epoch) {
                continue;
            }

            let batch = entry.to_batch(me, cx.now);
            let (proof, message) = key.unsigned_proof(cx, &batch, &batch.records[0]);
            self.signing = Some(ActiveSigning { rank, entry, proof });
            return Some(message);
        }
    }

    /// Puts the entry that is being signed back into the queue, with its rank.
    pub(super) fn requeue_current(&mut self) {
        if let Some(signing) = self.signing.take() {
            self.insert(signing.rank, signing.entry);
        }
    }

    fn push(&mut self, entry: Entry) {
        // This write is being signed already.
        if let Some(signing) = &self.signing
            && signing.entry.state_type == entry.state_type
            && signing.entry.dot() == entry.dot()
        {
            return;
        }

        self.last_arrival_number += 1;
        let rank = Rank {
            is_renewal: !entry.record.proof.is_empty(),
            lane: SendLane::for_write(&entry.state_type, entry.urgent),
            arrival_number: self.last_arrival_number,
        };
        self.insert(rank, entry);
    }

    /// Inserts an entry. If its key is queued already, the two are merged, and get the earlier
    /// rank.
    fn insert(&mut self, mut rank: Rank, mut entry: Entry) {
        let key = entry.queue_key();
        if let Some((queued_rank, queued)) = self.take_entry(&key) {
            // The priority is the better of the two, and the arrival number is the earlier.
            rank = Rank {
                arrival_number: rank.arrival_number.min(queued_rank.arrival_number),
                ..rank.min(queued_rank)
            };
            entry = queued.merge(entry);
        }

        self.bytes += entry.size();
        self.ranks.insert(key, rank);
        self.entries.insert(rank, entry);
    }

    /// Removes the entry that is queued under a key. The caller must replace the key's rank.
    fn take_entry(&mut self, key: &(StateType, String)) -> Option<(Rank, Entry)> {
        let rank = *self.ranks.get(key)?;
        let entry = self.entries.remove(&rank)?;
        self.bytes -= entry.size();
        Some((rank, entry))
    }

    fn pop(&mut self) -> Option<(Rank, Entry)> {
        let (rank, entry) = self.entries.pop_first()?;
        self.ranks.remove(&entry.queue_key());
        self.bytes -= entry.size();
        Some((rank, entry))
    }

    /// The arrival number of the oldest entry that was never signed.
    fn oldest_unsigned(&self) -> Option<u64> {
        let queued = [SendLane::Urgent, SendLane::State, SendLane::Bulk]
            .into_iter()
            .filter_map(|lane| self.first_rank_from(lane));
        let in_progress = self.signing.as_ref().map(|signing| &signing.rank);

        queued
            .chain(in_progress)
            .filter(|rank| !rank.is_renewal)
            .map(|rank| rank.arrival_number)
            .min()
    }

    /// The first rank in the queue that is not before a lane's unsigned entries.
    fn first_rank_from(&self, lane: SendLane) -> Option<&Rank> {
        let start = Rank {
            is_renewal: false,
            lane,
            arrival_number: 0,
        };
        let (rank, _) = self.entries.range(start..).next()?;
        Some(rank)
    }
}

impl Protocol {
    /// The arrival number of the latest record queued for signing, if this type is signed.
    pub fn latest_unsigned_number(&self, state_type: &StateType) -> Option<u64> {
        if !self.cx.config.signs(state_type.as_str()) {
            return None;
        }

        Some(self.signatures.queue.last_arrival_number)
    }

    /// The arrival number of the oldest record that waits for its first signature.
    pub fn oldest_unsigned_number(&self) -> Option<u64> {
        self.signatures.queue.oldest_unsigned()
    }

    /// Returns the next record for the host to sign, one at a time. The host answers with
    /// `handle_record_signature`.
    pub fn poll_record_to_sign(&mut self, now: Now) -> Option<Vec<u8>> {
        self.enter(now);
        let queue = &mut self.signatures.queue;
        if queue.entries.is_empty() || queue.signing.is_some() {
            return None;
        }

        let key = RecordSigningKey::new(&self.cx, &*self.crypto);
        if self.signatures.backoff.blocked_until(&key, now).is_some() {
            return None;
        }

        queue.begin_signing(&self.cx, &key, &self.store, &self.me)
    }

    /// Handles the signature for `poll_record_to_sign`; `None` if the key failed.
    pub fn handle_record_signature(&mut self, signature: Option<Bytes>, now: Now) {
        self.enter(now);
        let Some(signature) = signature else {
            self.signatures.backoff.on_failure(&mut self.cx);
            self.signatures.queue.requeue_current();
            return;
        };

        let Some(ActiveSigning { entry, proof, .. }) = self.signatures.queue.signing.take() else {
            return;
        };

        let mut batch = entry.to_batch(&self.me, now);
        let proof = Proof { signature, ..proof };
        let record_index = 0;
        let io = &mut self.cx.io;
        attach_proof(io, &mut self.store, &mut batch, record_index, &proof);

        self.cx.io.counters.records_spread += 1;
        let state_type = &entry.state_type;
        self.on_new_dots(state_type, &batch.source, entry.epoch, RecordPath::Spread);
        self.spread(Packet::with_part(kind::RECORDS, &batch), entry.urgent);
        self.end_leave_if_spread();
    }
}
