//! Compact record storage: a fixed-size slot per record, with keys, proofs and values packed into
//! shared blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::lamport;
use crate::proto::Time;

/// Slots per chunk. Growing by chunks means that no write has to copy a million slots.
const SLOTS_PER_CHUNK: usize = 1_024;
/// Payloads up to this size are packed, and copied for readers; longer ones are reference-counted.
const PACKED_MAX: usize = 512;
/// Bytes per block, the unit of allocation and compaction.
const BLOCK_SIZE: usize = u16::MAX as usize;
/// The maximum number of payloads per block, which bounds the time to compact it.
const BLOCK_RECORDS_MAX: usize = 4_096;
/// The number of empty blocks that keep their memory.
const EMPTY_BLOCKS_RETAINED: usize = 4;
/// The minimum garbage, in bytes, for which a type's only block is compacted.
const GARBAGE_MIN: usize = 1_024;

/// A record's lifetime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// Live until superseded.
    Permanent,
    /// Live until this local time.
    Expires(Time),
    /// A tombstone, kept until this time.
    Tombstone(Time),
}

/// The fixed-size fields of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHead {
    pub(super) seq: u64,
    pub(super) version: u64,
    pub(super) timestamp_ms: u64,
    pub(super) lifetime: Lifetime,
}

/// The fields that every record has. Its payload is the key, a deadline if any, the extras and the
/// value, so that records pay only for what they use.
#[derive(Clone, Copy, Debug)]
struct RecordSlot {
    seq: u64,
    version: u64,
    /// Index of the source epoch.
    entry: u32,
    location: PayloadLocation,
    key_len: u16,
    deadline: Deadline,
    extras: Extras,
}

/// The optional fields of a payload, in this order: a timestamp that the version does not imply,
/// and a proof with its length. Two booleans would add eight bytes to each slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extras {
    None,
    Timestamp,
    Proof,
    Both,
}

/// The meaning of a payload's deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deadline {
    None,
    Expiry,
    Collection,
}

/// The position of a payload in the blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PayloadLocation {
    block: u32,
    offset: u16,
    len: u16,
}

impl PayloadLocation {
    /// Marks a payload in `Slots::large`. As a variant it would add eight bytes to each slot.
    const LARGE: Self = Self {
        block: u32::MAX,
        offset: 0,
        len: 0,
    };

    fn range(self) -> Range<usize> {
        usize::from(self.offset)..usize::from(self.offset) + usize::from(self.len)
    }
}

/// The position of a stored payload, and the optional fields that it has.
struct PayloadLayout {
    location: PayloadLocation,
    deadline: Deadline,
    extras: Extras,
}

/// A slot with its payload resolved.
#[derive(Clone, Copy)]
pub(super) struct SlotRef<'a> {
    slot: &'a RecordSlot,
    payload: &'a [u8],
    /// The payload again, if it is too large to be packed.
    shared: Option<&'a Arc<[u8]>>,
}

impl<'a> SlotRef<'a> {
    pub(super) fn entry(self) -> u32 {
        self.slot.entry
    }

    pub(super) fn seq(self) -> u64 {
        self.slot.seq
    }

    pub(super) fn version(self) -> u64 {
        self.slot.version
    }

    pub(super) fn timestamp_ms(self) -> u64 {
        match self.slot.extras {
            Extras::None | Extras::Proof => lamport::time_of(self.slot.version),
            Extras::Timestamp | Extras::Both => {
                u64::from_le_bytes(self.read_array(self.extras_offset()))
            }
        }
    }

    #[inline]
    pub(super) fn lifetime(self) -> Lifetime {
        let time = || Time::from_bytes(self.read_array(self.slot.key_len.into()));
        match self.slot.deadline {
            Deadline::None => Lifetime::Permanent,
            Deadline::Expiry => Lifetime::Expires(time()),
            Deadline::Collection => Lifetime::Tombstone(time()),
        }
    }

    pub(super) fn head(self) -> RecordHead {
        let RecordSlot { seq, version, .. } = *self.slot;
        RecordHead {
            seq,
            version,
            timestamp_ms: self.timestamp_ms(),
            lifetime: self.lifetime(),
        }
    }

    pub(super) fn key(self) -> &'a str {
        str::from_utf8(self.key_bytes()).expect("keys are UTF-8")
    }

    pub(super) fn key_bytes(self) -> &'a [u8] {
        &self.payload[..self.slot.key_len.into()]
    }

    /// The total length of key, proof and value.
    #[inline]
    pub(super) fn len(self) -> usize {
        let proof_and_value_len = self.payload.len() - self.proof_range().start;
        usize::from(self.slot.key_len) + proof_and_value_len
    }

    pub(super) fn value(self) -> &'a [u8] {
        &self.payload[self.proof_range().end..]
    }

    /// The writer's signature, or empty.
    pub(super) fn proof(self) -> &'a [u8] {
        &self.payload[self.proof_range()]
    }

    pub(super) fn value_bytes(self) -> Bytes {
        match self.shared {
            None => Bytes::copy_from_slice(self.value()),
            Some(payload) => {
                let value_start = self.proof_range().end;
                Bytes::from_owner(Arc::clone(payload)).slice(value_start..)
            }
        }
    }

    pub(super) fn is_deleted(self) -> bool {
        self.slot.deadline == Deadline::Collection
    }

    fn extras_offset(self) -> usize {
        let deadline_len = match self.slot.deadline {
            Deadline::None => 0,
            Deadline::Expiry | Deadline::Collection => size_of::<Time>(),
        };
        usize::from(self.slot.key_len) + deadline_len
    }

    #[inline]
    fn proof_range(self) -> Range<usize> {
        let offset = self.extras_offset();
        let after_timestamp = offset + size_of::<u64>();
        match self.slot.extras {
            Extras::None => offset..offset,
            Extras::Timestamp => after_timestamp..after_timestamp,
            Extras::Proof => self.length_prefixed_range(offset),
            Extras::Both => self.length_prefixed_range(after_timestamp),
        }
    }

    /// The position of the bytes whose length prefix is at `offset`.
    fn length_prefixed_range(self, offset: usize) -> Range<usize> {
        let len = u16::from_le_bytes(self.read_array(offset));
        let start = offset + size_of::<u16>();
        start..start + usize::from(len)
    }

    fn read_array<const N: usize>(self, offset: usize) -> [u8; N] {
        *self.payload[offset..]
            .first_chunk()
            .expect("the slot says that the payload has this field")
    }
}

/// Packed payloads, in order of arrival.
#[derive(Clone, Debug, Default)]
struct Block {
    bytes: Vec<u8>,
    /// The slots that have or had a payload here.
    slot_runs: SlotRuns,
    /// The bytes of payloads that have been overwritten or removed.
    garbage: usize,
}

impl Block {
    #[inline]
    fn has_capacity_for(&self, size: usize) -> bool {
        self.bytes.len() + size <= BLOCK_SIZE && self.slot_runs.len < BLOCK_RECORDS_MAX
    }

    /// Whether at least half of the block is garbage.
    fn is_sparse(&self) -> bool {
        self.garbage > 0 && self.garbage * 2 >= self.bytes.len()
    }

    fn is_worth_compacting_in_place(&self) -> bool {
        self.garbage >= GARBAGE_MIN && self.garbage >= self.bytes.len() / 2
    }
}

/// A list of slot numbers, kept as runs because new keys get consecutive ones.
#[derive(Clone, Debug, Default)]
struct SlotRuns {
    runs: Vec<Range<u32>>,
    len: usize,
}

impl SlotRuns {
    fn push(&mut self, number: u32) {
        match self.runs.last_mut() {
            Some(run) if run.end == number => run.end += 1,
            _ => self.runs.push(number..number + 1),
        }
        self.len += 1;
    }

    fn into_numbers(self) -> impl Iterator<Item = u32> {
        self.runs.into_iter().flatten()
    }
}

/// The slots of one type. A record keeps its slot number, which is reused after its removal.
#[derive(Clone, Debug, Default)]
pub(super) struct Slots {
    chunks: Vec<Vec<Option<RecordSlot>>>,
    free: Vec<u32>,
    blocks: Vec<Block>,
    current_block: u32,
    empty_blocks: Vec<u32>,
    /// Payloads over `PACKED_MAX`, by slot.
    large: BTreeMap<u32, Arc<[u8]>>,
}

impl Slots {
    fn slot(&self, number: u32) -> Option<&RecordSlot> {
        let number = number as usize;
        self.chunks
            .get(number / SLOTS_PER_CHUNK)?
            .get(number % SLOTS_PER_CHUNK)?
            .as_ref()
    }

    /// The storage for a slot number that has been allocated.
    fn cell(&mut self, number: u32) -> &mut Option<RecordSlot> {
        &mut self.chunks[number as usize / SLOTS_PER_CHUNK][number as usize % SLOTS_PER_CHUNK]
    }

    fn resolve<'a>(&'a self, number: u32, slot: &'a RecordSlot) -> SlotRef<'a> {
        // `PayloadLocation::LARGE` names no block.
        if let Some(block) = self.blocks.get(slot.location.block as usize) {
            return SlotRef {
                slot,
                payload: &block.bytes[slot.location.range()],
                shared: None,
            };
        }

        let payload = &self.large[&number];
        SlotRef {
            slot,
            payload,
            shared: Some(payload),
        }
    }

    #[inline]
    pub(super) fn get(&self, number: u32) -> Option<SlotRef<'_>> {
        let slot = self.slot(number)?;
        Some(self.resolve(number, slot))
    }

    /// The slots in use from `first` on, with their numbers.
    pub(super) fn iter_from(&self, first: u32) -> impl Iterator<Item = (u32, SlotRef<'_>)> {
        let first_chunk = first as usize / SLOTS_PER_CHUNK;
        let offset = first as usize % SLOTS_PER_CHUNK;
        let cells = self.chunks.iter().skip(first_chunk).flatten().skip(offset);

        (first..).zip(cells).filter_map(|(number, cell)| {
            let slot = cell.as_ref()?;
            Some((number, self.resolve(number, slot)))
        })
    }

    /// Whether all slots are free, and numerous enough to be worth releasing.
    pub(super) fn are_worth_releasing(&self) -> bool {
        self.chunks.len() > 1 && self.free.len() == self.allocated_count()
    }

    /// The number of slots, in use or free.
    pub(super) fn allocated_count(&self) -> usize {
        let last_chunk_len = self.chunks.last().map_or(0, Vec::len);
        let full_chunk_count = self.chunks.len().saturating_sub(1);
        full_chunk_count * SLOTS_PER_CHUNK + last_chunk_len
    }

    /// Allocates a slot number.
    #[inline]
    fn allocate(&mut self) -> u32 {
        if let Some(number) = self.free.pop() {
            return number;
        }

        let last_chunk = self.chunks.last();
        if last_chunk.is_none_or(|chunk| chunk.len() == SLOTS_PER_CHUNK) {
            // The first chunk grows as it is filled: most types hold few records.
            let capacity = if self.chunks.is_empty() {
                0
            } else {
                SLOTS_PER_CHUNK
            };
            self.chunks.push(Vec::with_capacity(capacity));
        }

        let first_number = (self.chunks.len() - 1) * SLOTS_PER_CHUNK;
        let chunk = self.chunks.last_mut().expect("pushed above");
        chunk.push(None);

        let number = first_number + chunk.len() - 1;
        u32::try_from(number).expect("a type holds fewer than four billion records")
    }

    /// Stores a record in a new slot, and returns its number. `entry` is the index of the record's
    /// source epoch.
    #[inline]
    pub(super) fn insert(
        &mut self,
        key: &str,
        value: &[u8],
        proof: &[u8],
        entry: u32,
        head: RecordHead,
    ) -> u32 {
        let number = self.allocate();
        let previous_block = self.current_block;
        self.fill(number, key, value, proof, entry, head);

        if previous_block != self.current_block {
            self.compact_if_sparse(previous_block);
        }
        number
    }

    /// Overwrites a slot.
    pub(super) fn put(
        &mut self,
        number: u32,
        key: &str,
        value: &[u8],
        proof: &[u8],
        entry: u32,
        head: RecordHead,
    ) {
        let previous_block = self.current_block;
        let old_location = self.release(number);
        self.fill(number, key, value, proof, entry, head);

        self.compact_if_sparse(previous_block);
        if let Some(old_location) = old_location {
            self.compact_if_sparse(old_location.block);
        }
    }

    /// Fills an empty slot.
    #[inline]
    fn fill(
        &mut self,
        number: u32,
        key: &str,
        value: &[u8],
        proof: &[u8],
        entry: u32,
        head: RecordHead,
    ) {
        let RecordHead {
            seq,
            version,
            timestamp_ms,
            lifetime,
        } = head;

        let is_plain = lifetime == Lifetime::Permanent
            && proof.is_empty()
            && timestamp_ms == lamport::time_of(version);
        let layout = if is_plain {
            let location = self.store_payload(number, [key.as_bytes(), value]);
            PayloadLayout {
                location,
                deadline: Deadline::None,
                extras: Extras::None,
            }
        } else {
            self.store_payload_with_extras(number, key, value, proof, head)
        };

        let key_len = len_as_u16(key.as_bytes());
        *self.cell(number) = Some(RecordSlot {
            seq,
            version,
            entry,
            location: layout.location,
            key_len,
            deadline: layout.deadline,
            extras: layout.extras,
        });
    }

    fn store_payload_with_extras(
        &mut self,
        number: u32,
        key: &str,
        value: &[u8],
        proof: &[u8],
        head: RecordHead,
    ) -> PayloadLayout {
        let RecordHead {
            version,
            timestamp_ms,
            lifetime,
            ..
        } = head;
        let (deadline, time) = match lifetime {
            Lifetime::Permanent => (Deadline::None, None),
            Lifetime::Expires(time) => (Deadline::Expiry, Some(time.to_bytes())),
            Lifetime::Tombstone(time) => (Deadline::Collection, Some(time.to_bytes())),
        };

        let has_timestamp = timestamp_ms != lamport::time_of(version);
        let timestamp = has_timestamp.then_some(timestamp_ms.to_le_bytes());
        let proof_len = (!proof.is_empty()).then(|| len_as_u16(proof).to_le_bytes());
        let extras = match (timestamp, proof_len) {
            (None, None) => Extras::None,
            (Some(_), None) => Extras::Timestamp,
            (None, Some(_)) => Extras::Proof,
            (Some(_), Some(_)) => Extras::Both,
        };

        // An absent field becomes an empty slice.
        let time = time.as_slice().as_flattened();
        let timestamp = timestamp.as_slice().as_flattened();
        let proof_len = proof_len.as_slice().as_flattened();
        let parts = [key.as_bytes(), time, timestamp, proof_len, proof, value];
        let location = self.store_payload(number, parts);

        PayloadLayout {
            location,
            deadline,
            extras,
        }
    }

    pub(super) fn remove(&mut self, number: u32) {
        if let Some(old_location) = self.release(number) {
            self.free.push(number);
            self.compact_if_sparse(old_location.block);
        }
    }
}

fn len_as_u16(bytes: &[u8]) -> u16 {
    u16::try_from(bytes.len()).expect("keys and proofs were checked to be far below 64 KiB")
}

/// Payload allocation.
impl Slots {
    #[inline]
    fn store_payload<const N: usize>(&mut self, number: u32, parts: [&[u8]; N]) -> PayloadLocation {
        let size = parts.iter().map(|part| part.len()).sum();
        if size > PACKED_MAX {
            self.large.insert(number, parts.concat().into());
            return PayloadLocation::LARGE;
        }

        let (block_number, current_block) = self.block_with_capacity(size);
        let offset = current_block.bytes.len();
        for part in parts {
            current_block.bytes.extend_from_slice(part);
        }
        current_block.slot_runs.push(number);

        let invariant = "a block has at most `u16::MAX` bytes";
        PayloadLocation {
            block: block_number,
            offset: u16::try_from(offset).expect(invariant),
            len: u16::try_from(size).expect(invariant),
        }
    }

    /// Empties a slot, and returns where its payload is now garbage.
    fn release(&mut self, number: u32) -> Option<PayloadLocation> {
        let location = self.slot(number)?.location;
        *self.cell(number) = None;

        if let Some(block) = self.blocks.get_mut(location.block as usize) {
            block.garbage += usize::from(location.len);
        } else {
            self.large.remove(&number);
        }

        Some(location)
    }

    /// The block being filled, with capacity for `size` more bytes.
    #[inline]
    fn block_with_capacity(&mut self, size: usize) -> (u32, &mut Block) {
        let current_block = self.blocks.get(self.current_block as usize);
        if !current_block.is_some_and(|block| block.has_capacity_for(size)) {
            self.begin_block();
        }

        let number = self.current_block;
        (number, &mut self.blocks[number as usize])
    }

    #[cold]
    fn begin_block(&mut self) {
        if let Some(empty_block) = self.empty_blocks.pop() {
            self.current_block = empty_block;
        } else {
            self.current_block =
                u32::try_from(self.blocks.len()).expect("there are fewer blocks than records");
            self.blocks.push(Block::default());
        }

        // The first block grows as it is filled: most types hold few records.
        let capacity = if self.current_block == 0 {
            0
        } else {
            BLOCK_SIZE
        };
        let block = &mut self.blocks[self.current_block as usize];
        block.bytes.reserve_exact(capacity);
    }

    /// Compacts a block that is at least half garbage, so each byte written moves at most one
    /// other.
    fn compact_if_sparse(&mut self, mut block: u32) {
        // The loop below skips the current block, so an only block is compacted in place. Otherwise
        // a type of a few records would grow for hours, until it had filled two blocks with
        // garbage.
        if let [only_block] = &self.blocks[..]
            && only_block.is_worth_compacting_in_place()
        {
            self.compact_only_block();
            return;
        }

        loop {
            let current_block = self.current_block;
            let candidate = self.blocks.get(block as usize);
            let is_sparse = candidate.is_some_and(Block::is_sparse);
            if block == current_block || !is_sparse {
                return;
            }

            self.evacuate(block);
            // Compaction may have filled the current block, which may be sparse itself.
            block = current_block;
        }
    }

    fn compact_only_block(&mut self) {
        let Block {
            bytes, slot_runs, ..
        } = std::mem::take(&mut self.blocks[0]);
        let numbers: BTreeSet<u32> = slot_runs.into_numbers().collect();
        for number in numbers {
            self.move_payload(number, 0, &bytes);
        }
    }

    /// Packs a slot's payload again, unless the slot was emptied or has left that block since.
    fn move_payload(&mut self, number: u32, block: u32, bytes: &[u8]) {
        let Some(&slot) = self.slot(number) else {
            return;
        };
        if slot.location.block != block {
            return;
        }

        let location = self.store_payload(number, [&bytes[slot.location.range()]]);
        *self.cell(number) = Some(RecordSlot { location, ..slot });
    }

    /// Moves the live payloads out of a block, so that it can be reused.
    fn evacuate(&mut self, block: u32) {
        let Block {
            mut bytes,
            slot_runs,
            ..
        } = std::mem::take(&mut self.blocks[block as usize]);
        for number in slot_runs.into_numbers() {
            self.move_payload(number, block, &bytes);
        }

        if self.empty_blocks.len() < EMPTY_BLOCKS_RETAINED {
            bytes.clear();
            self.blocks[block as usize].bytes = bytes;
        }
        self.empty_blocks.push(block);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The index of the records' source epoch.
    const ENTRY: u32 = 1;
    const HEAD: RecordHead = RecordHead {
        seq: 2,
        version: 3,
        timestamp_ms: 4,
        lifetime: Lifetime::Permanent,
    };

    #[test]
    fn a_slot_fits_in_32_bytes() {
        let size = size_of::<Option<RecordSlot>>();
        assert!(size <= 32, "{}", size);
    }

    #[test]
    fn a_timestamp_is_kept_whether_or_not_its_version_implies_it() {
        let wall_ms = 1_800_000_000_000;
        let version = lamport::min_version(wall_ms) + 5;
        let cases = [
            (Lifetime::Permanent, ""),
            (Lifetime::Permanent, "proof"),
            (Lifetime::Expires(Time::ZERO), "proof"),
        ];

        for timestamp_ms in [0, wall_ms - 1, wall_ms, u64::MAX] {
            for (lifetime, proof) in cases {
                let head = RecordHead {
                    seq: 1,
                    version,
                    timestamp_ms,
                    lifetime,
                };

                let mut slots = Slots::default();
                let number = slots.insert("key", b"value", proof.as_bytes(), ENTRY, head);
                let stored = slots.get(number).unwrap();

                assert_eq!(stored.head(), head);
                assert_eq!(stored.proof(), proof.as_bytes());
                assert_eq!(stored.value(), b"value");
                assert_eq!(stored.len(), "keyvalue".len() + proof.len());
            }
        }
    }

    #[test]
    fn a_new_key_costs_its_slot_and_its_bytes() {
        let wall_ms = 1_800_000_000_000;
        let head = RecordHead {
            version: lamport::min_version(wall_ms),
            timestamp_ms: wall_ms,
            ..HEAD
        };
        let mut slots = Slots::default();
        for _ in 0..100 {
            slots.insert("key", b"value", b"", ENTRY, head);
        }

        let [block] = &slots.blocks[..] else {
            panic!("{} blocks", slots.blocks.len())
        };
        assert_eq!(block.bytes.len(), 100 * "keyvalue".len());
        assert_eq!(block.slot_runs.runs.len(), 1);
    }

    #[test]
    fn key_proof_and_value_stay_separate_at_any_length() {
        let cases = [
            ("k", 0),
            ("ключ", 1),
            // With their key, these values are at and just above the limit for packing.
            ("key", PACKED_MAX - "key".len()),
            ("key", PACKED_MAX - "key".len() + 1),
            ("k", 100_000),
        ];

        for (key, len) in cases {
            let value = vec![7; len];
            let mut slots = Slots::default();
            let number = slots.insert(key, &value, b"", ENTRY, HEAD);

            let stored = slots.get(number).unwrap();
            assert_eq!(stored.key(), key);
            assert_eq!(stored.value(), value);
            assert_eq!(stored.value_bytes(), value);

            slots.put(number, key, &value, b"proof", ENTRY, HEAD);
            let stored = slots.get(number).unwrap();
            assert_eq!(stored.key(), key);
            assert_eq!(stored.proof(), b"proof");
            assert_eq!(stored.value(), value);
            assert_eq!(stored.value_bytes(), value);

            let collect_at = Time::ZERO - std::time::Duration::from_secs(3);
            let tombstone = RecordHead {
                lifetime: Lifetime::Tombstone(collect_at),
                ..HEAD
            };
            slots.put(number, key, b"", b"proof", ENTRY, tombstone);
            let stored = slots.get(number).unwrap();
            assert_eq!(stored.key(), key);
            assert_eq!(stored.proof(), b"proof");
            assert!(stored.value().is_empty());
            assert_eq!(stored.lifetime(), Lifetime::Tombstone(collect_at));
            assert_eq!(stored.len(), key.len() + "proof".len());
            assert!(slots.large.is_empty());

            slots.put(number, key, b"", b"", ENTRY, tombstone);
            let stored = slots.get(number).unwrap();
            assert_eq!(stored.key(), key);
            assert!(stored.proof().is_empty());
            assert!(stored.is_deleted());
        }
    }

    #[test]
    fn slot_numbers_are_stable_and_reused_after_removal() {
        let mut slots = Slots::default();
        let numbers: Vec<u32> = (0..3_000)
            .map(|key| slots.insert(&key.to_string(), b"", b"", ENTRY, HEAD))
            .collect();
        assert!(numbers.iter().copied().eq(0..3_000));

        let (number, stored) = slots.iter_from(1_500).next().unwrap();
        assert_eq!((number, stored.key()), (1_500, "1500"));

        slots.remove(7);
        slots.remove(7);
        assert!(slots.get(7).is_none() && slots.get(3_000).is_none());
        assert_eq!(slots.iter_from(6).next().map(|(number, _)| number), Some(6));
        assert_eq!(slots.iter_from(7).next().map(|(number, _)| number), Some(8));

        assert_eq!(slots.insert("again", b"", b"", ENTRY, HEAD), 7);
        assert_eq!(slots.insert("new", b"", b"", ENTRY, HEAD), 3_000);
        assert_eq!(slots.iter_from(0).count(), 3_001);
        assert_eq!(slots.iter_from(9_000).count(), 0);
    }

    fn allocated_bytes(slots: &Slots) -> usize {
        slots
            .blocks
            .iter()
            .map(|block| block.bytes.capacity())
            .sum()
    }

    #[test]
    fn writes_and_removals_leave_other_records_intact() {
        let step = (0..40_u32, prop::option::weighted(0.8, 0..700_usize));
        let steps = prop::collection::vec(step, 0..3_000);

        proptest!(ProptestConfig::with_cases(64), |(
            steps in steps,
            has_two_blocks in any::<bool>(),
        )| {
            check_against_model(steps, has_two_blocks)?;
        });
    }

    /// Each step writes a value of that length to a key, or removes the key.
    fn check_against_model(
        steps: Vec<(u32, Option<usize>)>,
        has_two_blocks: bool,
    ) -> Result<(), TestCaseError> {
        let mut slots = if has_two_blocks {
            slots_with_two_blocks()
        } else {
            Slots::default()
        };
        let mut model = BTreeMap::new();

        for (index, (key, len)) in steps.into_iter().enumerate() {
            let name = key.to_string();
            let [fill_byte, ..] = index.to_le_bytes();
            let value = len.map(|len| vec![fill_byte; len]);
            let stored_number = model.remove(&key).map(|(number, _)| number);

            let Some(value) = value else {
                if let Some(number) = stored_number {
                    slots.remove(number);
                }
                continue;
            };

            let number = if let Some(number) = stored_number {
                slots.put(number, &name, &value, b"", ENTRY, HEAD);
                number
            } else {
                slots.insert(&name, &value, b"", ENTRY, HEAD)
            };
            model.insert(key, (number, value));
        }

        prop_assert_eq!(slots.iter_from(0).count(), model.len());
        for (key, (number, value)) in &model {
            let stored = slots.get(*number).unwrap();
            prop_assert_eq!(stored.key(), key.to_string());
            prop_assert_eq!(stored.value(), &value[..]);
        }

        // 40 records of 512 bytes at most fill one block. Another is being filled, and some empty
        // blocks are retained.
        let allocated = allocated_bytes(&slots);
        let allocated_max = (3 + EMPTY_BLOCKS_RETAINED) * BLOCK_SIZE;
        prop_assert!(allocated <= allocated_max, "{allocated} bytes");
        Ok(())
    }

    #[test]
    fn a_type_of_few_records_stays_small_however_often_they_are_overwritten() {
        let mut slots = Slots::default();
        let hot = slots.insert("hot", &[0; 100], b"", ENTRY, HEAD);

        for _ in 0..2_000 {
            slots.put(hot, "hot", &[1; 100], b"", ENTRY, HEAD);
        }

        let allocated = allocated_bytes(&slots);
        assert!(allocated <= 4 * GARBAGE_MIN, "{allocated} bytes");
    }

    /// Empty slots that have outgrown their first block.
    fn slots_with_two_blocks() -> Slots {
        let mut slots = Slots::default();
        while slots.blocks.len() < 2 {
            slots.insert("", &[0; PACKED_MAX / 2], b"", ENTRY, HEAD);
        }

        let count = u32::try_from(slots.iter_from(0).count()).unwrap();
        for number in 0..count {
            slots.remove(number);
        }
        slots
    }

    /// Overwriting one key fills a block, and the write that leaves the block also compacts it.
    #[test]
    fn an_emptied_block_is_not_handed_out_twice() {
        let mut slots = slots_with_two_blocks();
        let hot = slots.insert("hot", &[0; 100], b"", ENTRY, HEAD);
        for _ in 0..2_000 {
            slots.put(hot, "hot", &[1; 100], b"", ENTRY, HEAD);
        }

        let cold: Vec<_> = (0..3_000)
            .map(|key| slots.insert(&key.to_string(), &[2; 100], b"", ENTRY, HEAD))
            .collect();

        for (key, number) in cold.into_iter().enumerate() {
            let stored = slots.get(number).unwrap();
            assert_eq!(stored.key(), key.to_string());
            assert_eq!(stored.value(), [2; 100]);
        }
        assert_eq!(slots.get(hot).unwrap().value(), [1; 100]);
    }

    /// Each key is overwritten often and then left alone; its old values must be freed.
    #[test]
    fn overwritten_and_removed_payloads_are_freed() {
        let mut slots = slots_with_two_blocks();
        for key in 0..200_u32 {
            let number = slots.insert(&key.to_string(), &[0; 100], b"", ENTRY, HEAD);
            for _ in 0..2_000 {
                slots.put(number, &key.to_string(), &[1; 100], b"", ENTRY, HEAD);
            }
        }

        let allocated = allocated_bytes(&slots);
        let retained_bytes = EMPTY_BLOCKS_RETAINED * BLOCK_SIZE;
        assert!(
            allocated <= 2 * BLOCK_SIZE + retained_bytes,
            "{allocated} bytes"
        );

        for number in 0..200 {
            slots.remove(number);
        }

        let allocated = allocated_bytes(&slots);
        assert!(
            allocated <= BLOCK_SIZE + retained_bytes,
            "{allocated} bytes"
        );
    }
}
