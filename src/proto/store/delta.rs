//! Version vectors, digests, and the delta that a push-pull sends. Read-only.

use std::collections::BTreeSet;

use bytes::BytesMut;

use super::local_writes::{ROOM, in_place, to_wire};
use super::ranges::{self, Ranges};
use super::table::{BlockSums, RecordRef};
use super::{PAGE, RECORD_OVERHEAD, RecordTable, Store, Vector};
use crate::proto::{Now, Time};
use crate::wire::{Dots, ReadRecord, RecordBatch};
use crate::{NodeId, StateType};

/// The most records scanned per slice of bygone dots.
const WALK_MAX: usize = 4_096;
/// The most ranges per slice of bygone dots, to stay well within a frame.
const SLICE_RANGES_MAX: usize = 2_048;

/// A push-pull postpones larger records. Each leaves a gap in the receiver's vector meanwhile, so
/// they must be few.
const SMALL: usize = 4 * 1024;

/// The large records that a push-pull has passed over, to send them after all small ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Postponed {
    /// Size class, source, epoch and sequence number.
    dots: BTreeSet<(u32, NodeId, u64, u64)>,
    /// The dots added since `take_new`.
    new: Vec<((NodeId, u64), u64)>,
    /// The last slice left no small record.
    is_due: bool,
}

impl Postponed {
    /// The size class of the next slice's records, or `None` if they are small.
    pub(crate) fn next_class(&self) -> Option<u32> {
        if !self.is_due {
            return None;
        }
        self.dots.first().map(|(class, ..)| *class)
    }

    /// The dots that the last slice has postponed. The caller adds them to the peer's vector.
    pub(crate) fn take_new(&mut self) -> Vec<((NodeId, u64), u64)> {
        std::mem::take(&mut self.new)
    }

    #[cold]
    fn add(&mut self, record: RecordRef<'_>) {
        let (source, epoch, seq) = record.dot();
        self.dots
            .insert((record.size().ilog(4), source.clone(), epoch, seq));
        self.new.push(((source.clone(), epoch), seq));
    }
}

/// The approximate size of a batch header.
fn head_size(state_type: &StateType, source: &NodeId) -> usize {
    state_type.as_str().len() + source.as_str().len() + RECORD_OVERHEAD
}

/// The start of the next slice of bygone dots: source, epoch and sequence number.
pub(crate) type Cursor = (NodeId, u64, u64);

impl Store {
    /// The replicated types that have a table.
    pub(crate) fn types(&self) -> Vec<StateType> {
        self.tables
            .keys()
            .filter(|state_type| !self.config.disabled.contains(*state_type))
            .cloned()
            .collect()
    }

    pub(crate) fn vector(&self, state_type: &StateType) -> Vector {
        let entries = self
            .tables
            .get(state_type)
            .into_iter()
            .flat_map(RecordTable::vector);
        entries
            .map(|(source, epoch, known)| ((source.clone(), epoch), known.clone()))
            .collect()
    }

    /// The source and epoch of each vector entry.
    pub(crate) fn entries(&self, state_type: &StateType) -> impl Iterator<Item = (&NodeId, u64)> {
        let entries = self
            .tables
            .get(state_type)
            .into_iter()
            .flat_map(RecordTable::vector);
        entries.map(|(source, epoch, _)| (source, epoch))
    }

    pub(crate) fn ranges(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> &Ranges {
        let ranges = self
            .tables
            .get(state_type)
            .and_then(|table| table.ranges(source, epoch));
        ranges.unwrap_or(&ranges::NONE)
    }

    /// Whether `theirs` equals the local vector for a source, from `epoch` on.
    pub(crate) fn knows_alike(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
        peer_vector: &Vector,
    ) -> bool {
        let peer_vector = peer_vector.range((source.clone(), epoch)..=(source.clone(), u64::MAX));
        let peer_vector = peer_vector
            .map(|((_, epoch), known)| (*epoch, known))
            .filter(|(_, known)| !known.is_empty());
        let local_dots = self
            .tables
            .get(state_type)
            .into_iter()
            .flat_map(|table| table.known_from(source, epoch));
        local_dots.eq(peer_vector)
    }

    /// Whether every dot of `theirs` is known here.
    pub(crate) fn knows_all(&self, state_type: &StateType, peer_vector: &Vector) -> bool {
        peer_vector.iter().all(|((source, epoch), dots)| {
            dots.minus(self.ranges(state_type, source, *epoch))
                .is_empty()
        })
    }

    pub(crate) fn holds(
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
        let types = self
            .tables
            .iter()
            .filter(|(state_type, table)| table.digest() != 0 && !except.contains(*state_type))
            .filter(|(state_type, _)| !self.config.disabled.contains(*state_type));
        types.fold(0, |total: u64, (state_type, table)| {
            total.wrapping_add(table.named_digest(state_type.as_str()))
        })
    }

    /// The next slice of the records that `theirs` lacks, in dot order, and whether more remain.
    /// The cost depends on the missing records, not on the size of the store.
    pub(crate) fn delta(
        &self,
        state_type: &StateType,
        peer_vector: &Vector,
        bytes_max: usize,
        now: Now,
    ) -> (Vec<RecordBatch>, bool) {
        let mut buffer = BytesMut::with_capacity(ROOM);
        self.lacking(state_type, peer_vector, None, bytes_max, |stored| {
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
        let mut buffer = BytesMut::with_capacity(ROOM);
        self.small_first(state_type, peer, bytes_max, |stored| {
            to_wire(stored, &mut buffer, now)
        })
    }

    /// Like `slice`, but borrows the records.
    pub(crate) fn slice_in_place(
        &self,
        state_type: &StateType,
        peer: (&Vector, &mut Postponed),
        bytes_max: usize,
        now: Now,
    ) -> (Vec<RecordBatch<ReadRecord<'_>>>, bool) {
        self.small_first(state_type, peer, bytes_max, |stored| in_place(stored, now))
    }

    fn small_first<'a, R>(
        &'a self,
        state_type: &StateType,
        (peer_vector, postponed): (&Vector, &mut Postponed),
        bytes_max: usize,
        mut encode: impl FnMut(RecordRef<'a>) -> R,
    ) -> (Vec<RecordBatch<R>>, bool) {
        // No large record joins the last small ones: other types may have small ones left.
        let class = postponed.next_class();
        let (mut batches, has_more) = self.lacking(
            state_type,
            peer_vector,
            Some(&mut *postponed),
            bytes_max,
            &mut encode,
        );
        postponed.is_due = !has_more;
        let mut bytes = 0;
        let mut entry = None;
        while bytes < bytes_max
            && class.is_some()
            && postponed
                .next_class()
                .is_some_and(|next| Some(next) <= class)
            && let Some((class, source, epoch, seq)) = postponed.dots.pop_first()
        {
            // If the record was superseded meanwhile, `lacking` has found its successor.
            let table = self.tables.get(state_type);
            let Some(stored) = table.and_then(|table| table.at(&source, epoch, seq, seq).next())
            else {
                continue;
            };
            bytes += stored.size();
            // The dots of a batch must ascend.
            let place = Some((class, source.clone(), epoch));
            if entry == place
                && let Some(batch) = batches.last_mut()
            {
                batch.records.push(encode(stored));
            } else {
                batches.push(RecordBatch::new(
                    state_type,
                    &source,
                    epoch,
                    vec![encode(stored)],
                ));
                entry = place;
            }
        }
        (batches, has_more || !postponed.dots.is_empty())
    }

    fn lacking<'a, R>(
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
            let lacking = match peer_vector.get(&(source.clone(), epoch)) {
                Some(peer_dots) => local_dots.minus(peer_dots),
                None => local_dots.clone(),
            };
            let most = bytes_max.saturating_sub(bytes) / (2 * RECORD_OVERHEAD);
            let expected = usize::try_from(lacking.count()).unwrap_or(usize::MAX);
            let mut records = Vec::with_capacity(expected.min(most).min(WALK_MAX));
            let mut full = false;
            'slice: for (lo, hi) in lacking.iter() {
                for stored in table.at(source, epoch, lo, hi) {
                    if bytes >= bytes_max {
                        full = true;
                        break 'slice;
                    }
                    let size = stored.size();
                    if size > SMALL
                        && let Some(postponed) = &mut postponed
                    {
                        postponed.add(stored);
                        continue;
                    }
                    // Count headers too: many sources may have one record each.
                    bytes += size
                        + if records.is_empty() {
                            head_size(state_type, source)
                        } else {
                            0
                        };
                    records.push(encode(stored));
                }
            }
            if !records.is_empty() {
                batches.push(RecordBatch::new(state_type, source, epoch, records));
            }
            if full {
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
        let known_count = requested.count()
            - requested
                .minus(self.ranges(state_type, source, epoch))
                .count();
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut buffer = BytesMut::new();
        for (lo, hi) in requested.iter() {
            for stored in table.at(source, epoch, lo, hi) {
                // Several peers may be pulled at once, but only one is asked in a push-pull.
                if bytes < bytes_max && stored.size() <= bytes_max.max(SMALL) {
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
        (Some(self.for_any_version(batch)), has_omitted)
    }
}

/// Deletions without a tombstone. In a dotted version vector, a known dot without a record was
/// superseded.
impl Store {
    /// Whether `theirs` lacks a dot whose tombstone may have been collected, and so may store a
    /// deleted record.
    pub(crate) fn is_below_floor(&self, state_type: &StateType, peer_dots: &Vector) -> bool {
        let mut floors = self
            .tables
            .get(state_type)
            .into_iter()
            .flat_map(RecordTable::floors);
        floors.any(|(source, epoch, local_dots, floor)| {
            let peer_dots = peer_dots.get(&(source.clone(), epoch));
            let first_lacking = peer_dots.map_or(local_dots.min(), |peer_dots| {
                local_dots.minus(peer_dots).min()
            });
            first_lacking.is_some_and(|first| first <= floor)
        })
    }

    /// The oldest epoch of which a tombstone has been collected, here or by a peer.
    pub(crate) fn oldest_collected(&self, state_type: &StateType) -> Option<u64> {
        self.tables
            .get(state_type)?
            .floors()
            .map(|(_, epoch, ..)| epoch)
            .min()
    }

    pub(crate) fn floor(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> u64 {
        self.tables
            .get(state_type)
            .map_or(0, |table| table.floor(source, epoch))
    }

    /// A hash of a source epoch's live records without a time to live.
    pub(crate) fn stays(&self, state_type: &StateType, source: &NodeId, epoch: u64) -> u64 {
        self.tables
            .get(state_type)
            .map_or(0, |table| table.stays(source, epoch))
    }

    /// The next slice of dots that both sides know but that have no record here, and the cursor
    /// after it. All slices together scan every shared dot.
    pub(crate) fn bygone(
        &self,
        state_type: &StateType,
        peer_dots: &Vector,
        cursor: Option<&Cursor>,
    ) -> (Vec<Dots>, Option<Cursor>) {
        let mut slice = Vec::new();
        let mut walked = 0;
        let mut ranges = 0;
        let Some(table) = self.tables.get(state_type) else {
            return (slice, None);
        };
        for (source, epoch, local_dots) in table.vector() {
            let Some(peer_dots) = peer_dots.get(&(source.clone(), epoch)) else {
                continue;
            };
            let from = match cursor {
                Some((state_type, entry, _)) if (source, epoch) < (state_type, *entry) => continue,
                Some((state_type, entry, seq)) if (source, epoch) == (state_type, *entry) => *seq,
                _ => 1,
            };
            let both = local_dots.intersection(peer_dots).within(from, u64::MAX);
            let mut gone = Ranges::default();
            let mut stopped = None;
            'entry: for (lo, hi) in both.iter() {
                let mut next = lo;
                for stored in table.at(source, epoch, lo, hi) {
                    if walked >= WALK_MAX || ranges + gone.len() >= SLICE_RANGES_MAX {
                        stopped = Some(next);
                        break 'entry;
                    }
                    walked += 1;
                    if next < stored.seq() {
                        gone.insert_range(next, stored.seq() - 1);
                    }
                    next = stored.seq() + 1;
                }
                if next <= hi {
                    gone.insert_range(next, hi);
                }
                if ranges + gone.len() >= SLICE_RANGES_MAX {
                    stopped = hi.checked_add(1);
                    break;
                }
            }
            ranges += gone.len();
            if !gone.is_empty() {
                slice.push(Dots::new(state_type, source, epoch, gone.to_wire()));
            }
            if let Some(seq) = stopped {
                return (slice, Some((source.clone(), epoch, seq)));
            }
        }
        (slice, None)
    }
}

/// A page of records that a peer lacks although it knows their dots.
#[derive(Debug, Default)]
pub(crate) struct Unheld {
    pub(crate) batches: Vec<RecordBatch>,
    /// Records that the peer has superseded: registers of its own current epoch, and old records.
    pub(crate) gone: Vector,
    /// Where the next page begins.
    pub(crate) next: Option<u32>,
}

/// The dots of a type's stored records, and their block hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holdings {
    pub(crate) dots: Vector,
    pub(crate) sums: BlockSums,
}

/// Divergence repair. Equal vectors can hide different records if a dot was covered
/// without its record, tombstones were collected at different times, or a dot was used twice.
impl Store {
    pub(crate) fn holdings(&self, state_type: &StateType) -> Holdings {
        let table = self.tables.get(state_type);
        table
            .map(|table| Holdings {
                dots: table.held_dots(),
                sums: table.sums(),
            })
            .unwrap_or_default()
    }

    /// A hash of a type's live records that expire; `None` if one of them expires before `until`.
    pub(crate) fn lease_hash(&self, state_type: &StateType, until: Time) -> Option<u64> {
        let table = self.tables.get(state_type)?;
        table
            .next_expiry()
            .is_none_or(|at| at >= until)
            .then(|| table.leases())
    }

    /// Compares a page with the vector and holdings of the peer whose id and epoch are `they`. A
    /// live record that was written before `deleted_if_before_ms` is not resent.
    pub(crate) fn unheld(
        &self,
        state_type: &StateType,
        (peer_vector, peer_stored, peer_entry): (&Vector, &Holdings, (&NodeId, u64)),
        deleted_if_before_ms: Option<u64>,
        first: u32,
        bytes_max: usize,
        now: Now,
    ) -> Unheld {
        let mut page = Unheld::default();
        let mut bytes = 0;
        let mut buffer = BytesMut::with_capacity(ROOM);
        let Some(table) = self.tables.get(state_type) else {
            return page;
        };
        for (slot, record) in table.from(first) {
            if slot - first >= PAGE || bytes >= bytes_max {
                page.next = Some(slot);
                break;
            }
            let (source, epoch, seq) = record.dot();
            let is_in = |vector: &Vector| {
                vector
                    .get(&(source.clone(), epoch))
                    .is_some_and(|dots| dots.contains(seq))
            };
            let is_held = is_in(&peer_stored.dots);
            if !is_in(peer_vector) || is_held && record.is_in_step(&peer_stored.sums) {
                continue;
            }
            let is_old = !record.is_deleted() && Some(record.timestamp_ms()) < deleted_if_before_ms;
            if !is_held && (is_old || state_type.is_per_node() && (source, epoch) == peer_entry) {
                page.gone
                    .entry((source.clone(), epoch))
                    .or_default()
                    .insert(seq);
                continue;
            }
            bytes += record.size();
            let record = to_wire(record, &mut buffer, now);
            let last = page.batches.last_mut();
            if let Some(batch) =
                last.filter(|batch| batch.source == *source && batch.epoch == epoch)
            {
                batch.records.push(record);
            } else {
                bytes += head_size(state_type, source);
                page.batches
                    .push(RecordBatch::new(state_type, source, epoch, vec![record]));
            }
        }
        page.batches = page
            .batches
            .into_iter()
            .map(|batch| self.for_any_version(batch))
            .collect();
        page
    }
}
