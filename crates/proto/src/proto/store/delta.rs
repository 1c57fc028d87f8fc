//! Version vectors, digests, and the delta that a push-pull sends. Read-only.
//!
//! A push-pull sends its delta in *slices* of bounded size. It may also list *bygone* dots (the
//! wire message `Bygone`): dots that both sides know, but whose records were superseded or deleted.

use std::{cmp::Ordering, collections::BTreeSet};

use bytes::BytesMut;

use super::local_writes::{ENCODE_BUFFER_SIZE, to_wire, to_wire_borrowed};
use super::ranges::{self, Ranges};
use super::table::{BlockHashes, RecordRef};
use super::{PAGE, RECORD_OVERHEAD, RecordTable, Store, Vector};
use crate::proto::{Now, Time};
use crate::wire::{Dots, ReadRecord, RecordBatch};
use crate::{NodeId, types::state::StateType};

/// The maximum number of records scanned per slice of bygone dots.
const SCANNED_RECORDS_MAX: usize = 4_096;
/// The maximum number of ranges per slice of bygone dots, to stay well within a frame.
const SLICE_RANGES_MAX: usize = 2_048;
/// The sequence number of an epoch's first write.
const FIRST_SEQ: u64 = 1;

/// A push-pull postpones larger records. Each leaves a gap in the receiver's vector meanwhile, so
/// they must be few.
const SMALL_RECORD_MAX: usize = 4 * 1024;
/// The ratio between the record sizes of two consecutive size classes.
const SIZE_CLASS_FACTOR: usize = 4;
/// The size of a record for which a batch reserves capacity.
const TYPICAL_RECORD_SIZE: usize = 2 * RECORD_OVERHEAD;

/// The key of a vector entry.
type SourceAndEpoch = (NodeId, u64);

/// The dot of a large record. Such records are sent in the order of these fields.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PostponedDot {
    size_class: u32,
    source: NodeId,
    epoch: u64,
    seq: u64,
}

impl PostponedDot {
    /// Whether this record can follow `previous` in a batch. The dots of a batch must ascend, and
    /// they do so only within one size class.
    fn can_follow(&self, previous: &Self) -> bool {
        let is_same_entry = self.source == previous.source && self.epoch == previous.epoch;
        is_same_entry && self.size_class == previous.size_class
    }
}

/// The large records that a push-pull has skipped, to send them after all small ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Postponed {
    dots: BTreeSet<PostponedDot>,
    /// The dots added since `take_new`.
    new_dots: Vec<(SourceAndEpoch, u64)>,
    /// Whether the last slice has left no small record to send.
    are_small_records_sent: bool,
}

impl Postponed {
    /// The size class of the next slice's records, or `None` if they are small.
    pub(crate) fn next_class(&self) -> Option<u32> {
        if !self.are_small_records_sent {
            return None;
        }
        self.dots.first().map(|dot| dot.size_class)
    }

    /// The dots that the last slice has postponed. The caller adds them to the peer's vector.
    pub(crate) fn take_new(&mut self) -> Vec<(SourceAndEpoch, u64)> {
        std::mem::take(&mut self.new_dots)
    }

    /// Removes the next dot, if it is to be sent now and its size class is at most `max_class`.
    fn pop_up_to(&mut self, max_class: Option<u32>) -> Option<PostponedDot> {
        let max_class = max_class?;
        if self.next_class()? > max_class {
            return None;
        }

        self.dots.pop_first()
    }

    #[cold]
    fn add(&mut self, record: RecordRef<'_>) {
        let (source, epoch, seq) = record.dot();
        self.dots.insert(PostponedDot {
            size_class: record.size().ilog(SIZE_CLASS_FACTOR),
            source: source.clone(),
            epoch,
            seq,
        });
        self.new_dots.push(((source.clone(), epoch), seq));
    }
}

/// The approximate size of a batch header.
fn header_size(state_type: &StateType, source: &NodeId) -> usize {
    state_type.as_str().len() + source.as_str().len() + RECORD_OVERHEAD
}

/// The dot at which the next slice of bygone dots starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    source: NodeId,
    epoch: u64,
    seq: u64,
}

impl Store {
    /// The replicated types that have a table.
    pub(crate) fn types(&self) -> Vec<StateType> {
        self.tables
            .keys()
            .filter(|state_type| !self.config.disabled.contains(*state_type))
            .cloned()
            .collect()
    }

    pub fn vector(&self, state_type: &StateType) -> Vector {
        self.vector_entries(state_type)
            .map(|(source, epoch, known)| ((source.clone(), epoch), known.clone()))
            .collect()
    }

    /// The source and epoch of each vector entry.
    pub(crate) fn entries(&self, state_type: &StateType) -> impl Iterator<Item = (&NodeId, u64)> {
        self.vector_entries(state_type)
            .map(|(source, epoch, _)| (source, epoch))
    }

    fn vector_entries(
        &self,
        state_type: &StateType,
    ) -> impl Iterator<Item = (&NodeId, u64, &Ranges)> {
        let table = self.tables.get(state_type);
        table.into_iter().flat_map(RecordTable::vector)
    }

    pub fn ranges(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> &Ranges {
        self.tables
            .get(state_type)
            .and_then(|table| table.ranges(source, epoch))
            .unwrap_or(&ranges::NONE)
    }

    /// Whether `peer_vector` equals the local vector for a source, from `epoch` on.
    pub(crate) fn has_equal_vector(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        peer_vector: &Vector,
    ) -> bool {
        let epochs = (source.clone(), epoch)..=(source.clone(), u64::MAX);
        let peer_entries = peer_vector
            .range(epochs)
            .map(|((_, epoch), known)| (*epoch, known))
            .filter(|(_, known)| !known.is_empty());

        let table = self.tables.get(state_type);
        let local_entries = table
            .into_iter()
            .flat_map(|table| table.known_from(source, epoch));

        local_entries.eq(peer_entries)
    }

    /// Whether every dot of `peer_vector` is known here.
    pub(crate) fn knows_all(&self, state_type: &StateType, peer_vector: &Vector) -> bool {
        peer_vector.iter().all(|((source, epoch), dots)| {
            let local_dots = self.ranges(state_type, source, *epoch);
            dots.minus(local_dots).is_empty()
        })
    }

    /// The dots of a source's epoch in each of the types that programs write.
    pub fn program_dots(&self, source: &NodeId, epoch: u64) -> Vec<Dots> {
        let mut all_dots = Vec::new();
        for state_type in self.tables.keys() {
            let ranges = self.ranges(state_type, source, epoch);
            if !state_type.is_reserved() && !ranges.is_empty() {
                all_dots.push(Dots::new(state_type, source, epoch, ranges.to_wire()));
            }
        }
        all_dots
    }

    /// The number of these dots that are still to come.
    pub fn missing_count(&self, dots: &Dots) -> u64 {
        let Some((state_type, ranges)) = self.replicated_dots(dots) else {
            return 0;
        };

        let known = self.ranges(&state_type, &dots.source, dots.epoch);
        ranges.minus(known).count()
    }

    pub(crate) fn knows_dot(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        seq: u64,
    ) -> bool {
        self.ranges(state_type, source, epoch).contains(seq)
    }

    /// A hash of a type's live records and vector; equal on converged nodes, 0 for an unknown type.
    pub(crate) fn digest(&self, state_type: &StateType) -> u64 {
        self.tables.get(state_type).map_or(0, RecordTable::digest)
    }

    pub(crate) fn digest_all(&self, except: &BTreeSet<StateType>) -> u64 {
        self.tables
            .iter()
            .filter(|(state_type, table)| table.digest() != 0 && !except.contains(*state_type))
            .filter(|(state_type, _)| !self.config.disabled.contains(*state_type))
            .map(|(state_type, table)| table.named_digest(state_type.as_str()))
            .fold(0, u64::wrapping_add)
    }

    /// The next slice of the records that `peer_vector` is missing, in dot order, and whether more
    /// remain. The cost depends on the missing records, not on the size of the store.
    pub fn delta(
        &self,
        state_type: &StateType,
        peer_vector: &Vector,
        bytes_max: usize,
        now: Now,
    ) -> (Vec<RecordBatch>, bool) {
        let mut buffer = BytesMut::with_capacity(ENCODE_BUFFER_SIZE);
        let postponed = None; // large records are sent in order with the others
        self.missing_records(state_type, peer_vector, postponed, bytes_max, |stored| {
            to_wire(stored, &mut buffer, now)
        })
    }

    /// Like `delta`, but large records come last, by size.
    pub(crate) fn slice(
        &self,
        state_type: &StateType,
        peer: (&Vector, &mut Postponed),
        bytes_max: usize,
        now: Now,
    ) -> (Vec<RecordBatch>, bool) {
        let mut buffer = BytesMut::with_capacity(ENCODE_BUFFER_SIZE);
        self.slice_small_first(state_type, peer, bytes_max, |stored| {
            to_wire(stored, &mut buffer, now)
        })
    }

    /// Like `slice`, but borrows the records.
    pub(crate) fn slice_borrowed(
        &self,
        state_type: &StateType,
        peer: (&Vector, &mut Postponed),
        bytes_max: usize,
        now: Now,
    ) -> (Vec<RecordBatch<ReadRecord<'_>>>, bool) {
        self.slice_small_first(state_type, peer, bytes_max, |stored| {
            to_wire_borrowed(stored, now)
        })
    }

    fn slice_small_first<'a, R>(
        &'a self,
        state_type: &StateType,
        (peer_vector, postponed): (&Vector, &mut Postponed),
        bytes_max: usize,
        mut encode: impl FnMut(RecordRef<'a>) -> R,
    ) -> (Vec<RecordBatch<R>>, bool) {
        // The slice with the last small records gets no large ones, since other types may still
        // have small ones to send.
        let max_class = postponed.next_class();
        let (mut batches, has_more) = self.missing_records(
            state_type,
            peer_vector,
            Some(&mut *postponed),
            bytes_max,
            &mut encode,
        );
        postponed.are_small_records_sent = !has_more;

        let mut bytes = 0;
        let mut previous_dot: Option<PostponedDot> = None;
        while bytes < bytes_max {
            let Some(dot) = postponed.pop_up_to(max_class) else {
                break;
            };

            // If the record was superseded meanwhile, `missing_records` has found its successor.
            let Some(stored) = self.postponed_record(state_type, &dot) else {
                continue;
            };
            bytes += stored.size();

            let continues_batch = previous_dot
                .as_ref()
                .is_some_and(|previous| dot.can_follow(previous));
            if continues_batch && let Some(batch) = batches.last_mut() {
                batch.records.push(encode(stored));
            } else {
                let records = vec![encode(stored)];
                batches.push(RecordBatch::new(
                    state_type,
                    &dot.source,
                    dot.epoch,
                    records,
                ));
            }
            previous_dot = Some(dot);
        }

        let has_postponed = !postponed.dots.is_empty();
        (batches, has_more || has_postponed)
    }

    fn postponed_record(
        &self,
        state_type: &StateType,
        dot: &PostponedDot,
    ) -> Option<RecordRef<'_>> {
        let table = self.tables.get(state_type)?;
        table
            .records_in_range(&dot.source, dot.epoch, dot.seq, dot.seq)
            .next()
    }

    fn missing_records<'a, R>(
        &'a self,
        state_type: &StateType,
        peer_vector: &Vector,
        mut postponed: Option<&mut Postponed>,
        bytes_max: usize,
        mut encode: impl FnMut(RecordRef<'a>) -> R,
    ) -> (Vec<RecordBatch<R>>, bool) {
        let mut batches = Vec::new();
        let mut bytes = 0;

        let Some(table) = self.tables.get(state_type) else {
            return (batches, false);
        };

        for (source, epoch, local_dots) in table.vector() {
            let missing_dots = match peer_vector.get(&(source.clone(), epoch)) {
                Some(peer_dots) => local_dots.minus(peer_dots),
                None => local_dots.clone(),
            };

            let fitting_count = bytes_max.saturating_sub(bytes) / TYPICAL_RECORD_SIZE;
            let missing_count = usize::try_from(missing_dots.count()).unwrap_or(usize::MAX);
            let capacity = missing_count.min(fitting_count).min(SCANNED_RECORDS_MAX);
            let mut records = Vec::with_capacity(capacity);

            let mut is_full = false;
            'slice: for (lo, hi) in missing_dots.iter() {
                for stored in table.records_in_range(source, epoch, lo, hi) {
                    if bytes >= bytes_max {
                        is_full = true;
                        break 'slice;
                    }

                    let size = stored.size();
                    if size > SMALL_RECORD_MAX
                        && let Some(postponed) = &mut postponed
                    {
                        postponed.add(stored);
                        continue;
                    }

                    // Count headers too: many sources may have one record each.
                    if records.is_empty() {
                        bytes += header_size(state_type, source);
                    }
                    bytes += size;
                    records.push(encode(stored));
                }
            }

            if !records.is_empty() {
                batches.push(RecordBatch::new(state_type, source, epoch, records));
            }
            if is_full {
                return (batches, true);
            }
        }

        (batches, false)
    }

    /// The records with these dots, and whether any known dot was omitted as superseded or over
    /// `bytes_max`.
    pub(crate) fn records_at(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        requested: &Ranges,
        bytes_max: usize,
        now: Now,
    ) -> (Option<RecordBatch>, bool) {
        let Some(table) = self.tables.get(state_type) else {
            return (None, false);
        };

        let local_dots = self.ranges(state_type, source, epoch);
        let unknown_count = requested.minus(local_dots).count();
        let known_count = requested.count() - unknown_count;

        let mut records = Vec::new();
        let mut bytes = 0;
        let mut buffer = BytesMut::new();
        for (lo, hi) in requested.iter() {
            for stored in table.records_in_range(source, epoch, lo, hi) {
                // Large records are left to a push-pull, which queries only one peer. Several peers
                // may be pulled concurrently.
                let size_max = bytes_max.max(SMALL_RECORD_MAX);
                if bytes < bytes_max && stored.size() <= size_max {
                    bytes += stored.size();
                    records.push(to_wire(stored, &mut buffer, now));
                }
            }
        }

        let has_omitted = (records.len() as u64) < known_count;
        if records.is_empty() {
            return (None, has_omitted);
        }

        let batch = RecordBatch::new(state_type, source, epoch, records);
        (Some(batch), has_omitted)
    }
}

/// Deletions without a tombstone. In a dotted version vector, a known dot without a record was
/// superseded.
impl Store {
    /// Whether `peer_vector` is missing a dot whose tombstone may have been collected, so that the
    /// peer may store a deleted record. An entry's *floor* is its greatest such dot.
    pub(crate) fn is_below_floor(&self, state_type: &StateType, peer_vector: &Vector) -> bool {
        let Some(table) = self.tables.get(state_type) else {
            return false;
        };

        table.floors().any(|entry| {
            let first_missing = match peer_vector.get(&(entry.source.clone(), entry.epoch)) {
                Some(peer_dots) => entry.known.minus(peer_dots).min(),
                None => entry.known.min(),
            };
            first_missing.is_some_and(|seq| seq <= entry.floor)
        })
    }

    /// The oldest epoch of which a tombstone has been collected, here or by a peer.
    pub(crate) fn oldest_collected(&self, state_type: &StateType) -> Option<u64> {
        self.tables
            .get(state_type)?
            .floors()
            .map(|entry| entry.epoch)
            .min()
    }

    pub(crate) fn floor(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> u64 {
        self.tables
            .get(state_type)
            .map_or(0, |table| table.floor(source, epoch))
    }

    /// A hash of a source epoch's live records without a time to live.
    pub(crate) fn permanent_hash(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
    ) -> u64 {
        self.tables
            .get(state_type)
            .map_or(0, |table| table.permanent_hash(source, epoch))
    }

    /// The next slice of dots that both sides know but that have no record here, and the cursor
    /// after it. All slices together scan every shared dot.
    pub(crate) fn bygone_dots(
        &self,
        state_type: &StateType,
        peer_vector: &Vector,
        cursor: Option<&Cursor>,
    ) -> (Vec<Dots>, Option<Cursor>) {
        let mut slice = Vec::new();
        let mut scanned_count = 0;
        let mut range_count = 0;

        let Some(table) = self.tables.get(state_type) else {
            return (slice, None);
        };

        for (source, epoch, local_dots) in table.vector() {
            let Some(peer_dots) = peer_vector.get(&(source.clone(), epoch)) else {
                continue;
            };
            let Some(first_seq) = first_seq_to_scan(cursor, source, epoch) else {
                continue;
            };

            let shared_dots = local_dots
                .intersection(peer_dots)
                .within(first_seq, u64::MAX);
            let mut bygone_dots = Ranges::default();
            let mut resume_seq = None;
            'entry: for (lo, hi) in shared_dots.iter() {
                // The gaps between the stored records are the bygone dots.
                let mut next_seq = lo;
                for stored in table.records_in_range(source, epoch, lo, hi) {
                    let is_full = range_count + bygone_dots.len() >= SLICE_RANGES_MAX;
                    if is_full || scanned_count >= SCANNED_RECORDS_MAX {
                        resume_seq = Some(next_seq);
                        break 'entry;
                    }

                    scanned_count += 1;
                    if next_seq < stored.seq() {
                        bygone_dots.insert_range(next_seq, stored.seq() - 1);
                    }
                    next_seq = stored.seq() + 1;
                }
                if next_seq <= hi {
                    bygone_dots.insert_range(next_seq, hi);
                }

                if range_count + bygone_dots.len() >= SLICE_RANGES_MAX {
                    resume_seq = hi.checked_add(1);
                    break;
                }
            }

            range_count += bygone_dots.len();
            if !bygone_dots.is_empty() {
                slice.push(Dots::new(state_type, source, epoch, bygone_dots.to_wire()));
            }
            if let Some(seq) = resume_seq {
                let next_cursor = Cursor {
                    source: source.clone(),
                    epoch,
                    seq,
                };
                return (slice, Some(next_cursor));
            }
        }

        (slice, None)
    }
}

/// The sequence number at which the scan of an entry begins; `None` if the cursor is past the
/// entry.
fn first_seq_to_scan(cursor: Option<&Cursor>, source: &NodeId, epoch: u64) -> Option<u64> {
    let Some(cursor) = cursor else {
        return Some(FIRST_SEQ);
    };

    match (source, epoch).cmp(&(&cursor.source, cursor.epoch)) {
        Ordering::Less => None,
        Ordering::Equal => Some(cursor.seq),
        Ordering::Greater => Some(FIRST_SEQ),
    }
}

/// A page of records that a peer is missing although it knows their dots.
#[derive(Debug, Default)]
pub(crate) struct MissingRecords {
    pub(crate) batches: Vec<RecordBatch>,
    /// Records that the peer has superseded: per-node records of its own current epoch, and old
    /// records.
    pub(crate) superseded: Vector,
    /// The start of the next page.
    pub(crate) next: Option<u32>,
}

/// The dots of a type's stored records, and their block hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredDots {
    pub(crate) dots: Vector,
    pub(crate) block_hashes: BlockHashes,
}

/// A peer's replica of one type.
#[derive(Clone, Copy)]
pub(crate) struct PeerReplica<'a> {
    pub(crate) id: &'a NodeId,
    pub(crate) epoch: u64,
    pub(crate) vector: &'a Vector,
    pub(crate) stored: &'a StoredDots,
}

/// Divergence repair. Equal vectors can hide different records if a dot was covered
/// without its record, tombstones were collected at different times, or a dot was used twice.
impl Store {
    pub(crate) fn stored_dots_and_hashes(&self, state_type: &StateType) -> StoredDots {
        let Some(table) = self.tables.get(state_type) else {
            return StoredDots::default();
        };

        StoredDots {
            dots: table.stored_dots(),
            block_hashes: table.block_hashes(),
        }
    }

    /// A hash of a type's live records that expire; `None` if one of them expires before `until`.
    pub(crate) fn lease_hash(&self, state_type: &StateType, until: Time) -> Option<u64> {
        let table = self.tables.get(state_type)?;
        let expires_soon = table.next_expiry().is_some_and(|expiry| expiry < until);
        if expires_soon {
            return None;
        }

        Some(table.lease_hash())
    }

    /// Compares a page with the vector and stored dots of a peer. A live record that was written
    /// before `deleted_if_before_ms` is not resent.
    pub(crate) fn missing_despite_known_dots(
        &self,
        state_type: &StateType,
        peer: PeerReplica<'_>,
        deleted_if_before_ms: Option<u64>,
        first_slot: u32,
        bytes_max: usize,
        now: Now,
    ) -> MissingRecords {
        let mut page = MissingRecords::default();
        let mut bytes = 0;
        let mut buffer = BytesMut::with_capacity(ENCODE_BUFFER_SIZE);

        let Some(table) = self.tables.get(state_type) else {
            return page;
        };

        for (slot, record) in table.records_from(first_slot) {
            let scanned_slots = slot - first_slot;
            if scanned_slots >= PAGE || bytes >= bytes_max {
                page.next = Some(slot);
                break;
            }

            // A normal delta covers the dots that the peer does not know.
            if !contains_dot(peer.vector, record.dot()) {
                continue;
            }

            let is_stored_by_peer = contains_dot(&peer.stored.dots, record.dot());
            if is_stored_by_peer && record.has_same_block_hash(&peer.stored.block_hashes) {
                continue;
            }

            let (source, epoch, seq) = record.dot();
            let is_old = !record.is_deleted()
                && deleted_if_before_ms.is_some_and(|cutoff_ms| record.timestamp_ms() < cutoff_ms);
            let is_peers_own_record =
                state_type.is_per_node() && (source, epoch) == (peer.id, peer.epoch);
            if !is_stored_by_peer && (is_old || is_peers_own_record) {
                let dots = page.superseded.entry((source.clone(), epoch)).or_default();
                dots.insert(seq);
                continue;
            }

            bytes += record.size();
            let wire_record = to_wire(record, &mut buffer, now);
            if let Some(batch) = page.batches.last_mut()
                && batch.source == *source
                && batch.epoch == epoch
            {
                batch.records.push(wire_record);
            } else {
                bytes += header_size(state_type, source);
                let batch = RecordBatch::new(state_type, source, epoch, vec![wire_record]);
                page.batches.push(batch);
            }
        }

        page
    }
}

fn contains_dot(vector: &Vector, (source, epoch, seq): (&NodeId, u64, u64)) -> bool {
    let dots = vector.get(&(source.clone(), epoch));
    dots.is_some_and(|dots| dots.contains(seq))
}
