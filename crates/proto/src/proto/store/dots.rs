//! Indexes the records of one source epoch by sequence number, with a hash per block.
//!
//! A *dot* identifies a write: its source, epoch and sequence number. A *slot* is the position of a
//! record in its table.

use std::{collections::BTreeMap, ops::RangeInclusive};

/// Dots per block, and so the maximum number of records resent when one dot diverges.
const DOTS_PER_BLOCK: u64 = 1 << u8::BITS;
/// Blocks up to this capacity are never shrunk.
const SHRINK_THRESHOLD: usize = 16;
/// A block is shrunk when it uses less than its capacity divided by this number.
const SPARSE_DIVISOR: usize = 4;
/// The capacity of a shrunk block, as a multiple of its length.
const HEADROOM_FACTOR: usize = 2;

pub(super) fn block_of(seq: u64) -> u64 {
    seq / DOTS_PER_BLOCK
}

#[derive(Clone, Debug, Default)]
struct Block {
    hash: u64,
    /// Sorted.
    dots: Vec<Dot>,
}

impl Block {
    /// The dots in `lo..=hi` with their slots, given the block's first dot.
    fn range(&self, first_seq: u64, lo: u64, hi: u64) -> impl Iterator<Item = (u64, u32)> {
        let seq = move |dot: &Dot| first_seq + u64::from(dot.offset);
        let start = self.dots.partition_point(|dot| seq(dot) < lo);
        let end = self.dots.partition_point(|dot| seq(dot) <= hi);

        self.dots[start..end]
            .iter()
            .map(move |dot| (seq(dot), u32::from_be_bytes(dot.slot)))
    }
}

/// An offset in a block, and a slot. The slot is in big-endian bytes, which sort like the number
/// and need no padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Dot {
    offset: u8,
    slot: [u8; 4],
}

impl Dot {
    fn new(seq: u64, slot: u32) -> Self {
        let [low_byte, ..] = seq.to_le_bytes();
        Self {
            offset: low_byte,
            slot: slot.to_be_bytes(),
        }
    }
}

/// The slots of all stored records and tombstones by dot. If a source reuses a dot, both stay, so
/// replicas converge.
#[derive(Clone, Debug, Default)]
pub(super) struct DotIndex {
    /// Invariant: no block is empty, and all precede `newest`.
    older: BTreeMap<u64, Block>,
    /// The last block with its number; `None` if the index is empty. It is outside the tree, since
    /// most dots arrive in order, and most sources fill no second block.
    newest: Option<(u64, Block)>,
    len: usize,
}

impl DotIndex {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn insert(&mut self, seq: u64, slot: u32, hash: u64) {
        let block = match &mut self.newest {
            Some((newest, block)) if *newest == block_of(seq) => block,
            _ => self.ensure_block(block_of(seq)),
        };

        let new_dot = Dot::new(seq, slot);
        let is_in_order = block
            .dots
            .last()
            .is_none_or(|last| last.offset < new_dot.offset);
        if is_in_order {
            block.dots.push(new_dot);
        } else {
            let index = block.dots.partition_point(|dot| *dot < new_dot);
            block.dots.insert(index, new_dot);
        }

        block.hash = block.hash.wrapping_add(hash);
        self.len += 1;
    }

    /// The block with this number, which is created if necessary.
    fn ensure_block(&mut self, number: u64) -> &mut Block {
        let mut capacity = 0;
        let previous = self.newest.take_if(|(newest, _)| *newest < number);
        if let Some((previous_number, block)) = previous {
            // After a full block another is likely, and growing it would take six reallocations.
            let is_full = block.dots.len() as u64 == DOTS_PER_BLOCK;
            if previous_number + 1 == number && is_full {
                capacity = block.dots.len();
            }
            self.older.insert(previous_number, block);
        }

        let (newest, block) = self.newest.get_or_insert_with(|| {
            let dots = Vec::with_capacity(capacity);
            (number, Block { hash: 0, dots })
        });
        if *newest == number {
            return block;
        }

        self.older.entry(number).or_default()
    }

    pub(super) fn remove(&mut self, seq: u64, slot: u32, hash: u64) {
        let number = block_of(seq);
        let block = match &mut self.newest {
            Some((newest, block)) if *newest == number => Some(block),
            _ => self.older.get_mut(&number),
        };
        let Some(block) = block else {
            return;
        };

        let Ok(index) = block.dots.binary_search(&Dot::new(seq, slot)) else {
            return;
        };

        block.dots.remove(index);
        block.hash = block.hash.wrapping_sub(hash);
        self.len -= 1;

        if block.dots.is_empty() {
            self.remove_block(number);
            return;
        }

        let capacity = block.dots.capacity();
        let is_sparse = block.dots.len() < capacity / SPARSE_DIVISOR;
        if capacity > SHRINK_THRESHOLD && is_sparse {
            block.dots.shrink_to(block.dots.len() * HEADROOM_FACTOR);
        }
    }

    fn remove_block(&mut self, number: u64) {
        let was_newest = self.older.remove(&number).is_none();
        if was_newest {
            self.newest = self.older.pop_last();
        }

        if self.older.is_empty() {
            // An emptied map keeps its root, and an entry without records may stay for weeks.
            self.older = BTreeMap::new();
        }
    }

    /// The dots in `lo..=hi` in order, with their slots.
    pub(super) fn range(&self, lo: u64, hi: u64) -> impl Iterator<Item = (u64, u32)> {
        // `BTreeMap::range` can panic on a reversed range.
        let blocks = if lo <= hi {
            Some(self.blocks(block_of(lo)..=block_of(hi)))
        } else {
            None
        };

        blocks
            .into_iter()
            .flatten()
            .flat_map(move |(number, block)| block.range(number * DOTS_PER_BLOCK, lo, hi))
    }

    /// The hash of each non-empty block.
    pub(super) fn block_hashes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.blocks(0..=u64::MAX)
            .map(|(number, block)| (number, block.hash))
    }

    pub(super) fn block_hash(&self, number: u64) -> Option<u64> {
        let (_, block) = self.blocks(number..=number).next()?;
        Some(block.hash)
    }

    fn blocks(&self, numbers: RangeInclusive<u64>) -> impl Iterator<Item = (u64, &Block)> {
        let newest = self
            .newest
            .as_ref()
            .filter(|(newest, _)| numbers.contains(newest));
        let older = self
            .older
            .range(numbers)
            .map(|(number, block)| (*number, block));
        older.chain(newest.map(|(number, block)| (*number, block)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Dots near the edges of blocks, some with several slots under one sequence number.
    fn dots() -> impl Strategy<Value = (u64, u32)> {
        let seqs = vec![0, 1, 254, 255, 256, 257, 511, 512, 1 << 40];
        (prop::sample::select(seqs), 0..3_u32)
    }

    /// The insertion or removal of a dot.
    #[derive(Clone, Copy, Debug)]
    struct Step {
        should_insert: bool,
        /// The sequence number and the slot.
        dot: (u64, u32),
    }

    #[test]
    fn the_index_behaves_as_a_set() {
        let step_fields = (prop::bool::weighted(0.6), dots());
        let step = step_fields.prop_map(|(should_insert, dot)| Step { should_insert, dot });
        let steps = prop::collection::vec(step, 0..200);

        proptest!(|(steps in steps, (lo, _) in dots(), (hi, _) in dots())| {
            check_against_model(steps, lo, hi)?;
        });
    }

    /// Applies the steps, and then queries the range `lo..=hi`.
    fn check_against_model(steps: Vec<Step>, lo: u64, hi: u64) -> Result<(), TestCaseError> {
        let mut dots = DotIndex::default();
        let mut model = BTreeSet::new();
        // An arbitrary hash that is never 0.
        let hash = |(seq, slot): (u64, u32)| (seq + 1) * u64::from(slot + 7);

        for Step { should_insert, dot } in steps {
            let (seq, slot) = dot;
            if should_insert {
                let is_new = model.insert(dot);
                if is_new {
                    dots.insert(seq, slot, hash(dot));
                }
            } else {
                let was_present = model.remove(&dot);
                // The hash of an absent dot must be ignored.
                let wrong_hash = 99;
                let removed_hash = if was_present { hash(dot) } else { wrong_hash };
                dots.remove(seq, slot, removed_hash);
            }
        }

        prop_assert_eq!(dots.len(), model.len());
        let in_range = model.iter().filter(|(seq, _)| (lo..=hi).contains(seq));
        prop_assert!(dots.range(lo, hi).eq(in_range.copied()));

        let mut block_hashes = BTreeMap::new();
        for (seq, slot) in model {
            *block_hashes.entry(seq / DOTS_PER_BLOCK).or_insert(0) += hash((seq, slot));
        }
        for (block, block_hash) in &block_hashes {
            prop_assert_eq!(dots.block_hash(*block), Some(*block_hash));
        }
        prop_assert!(dots.block_hashes().eq(block_hashes));

        Ok(())
    }

    #[test]
    fn a_sparse_block_shrinks() {
        let slot = 0;
        let hash = 0;
        let mut dots = DotIndex::default();
        for seq in 0..DOTS_PER_BLOCK {
            dots.insert(seq, slot, hash);
        }

        for seq in 1..DOTS_PER_BLOCK {
            dots.remove(seq, slot, hash);
        }

        let (_, block) = dots.newest.unwrap();
        assert!(block.dots.capacity() <= SHRINK_THRESHOLD);
    }
}
