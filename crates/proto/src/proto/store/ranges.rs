//! Sets of sequence numbers, as ascending inclusive ranges that neither overlap nor touch.

use std::ops::Range;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<(u64, u64)>);

/// A union inserts at most this number of ranges one by one.
const INSERT_SINGLY_MAX: usize = 8;

pub(crate) static NONE: Ranges = Ranges(Vec::new());

impl Ranges {
    /// Validates received ranges: they must start at 1 or above and ascend without overlap.
    pub(crate) fn from_wire(wire: &[(u64, u64)]) -> Option<Self> {
        let mut ranges = Self(Vec::with_capacity(wire.len()));
        let mut previous_hi = 0;
        for &(lo, hi) in wire {
            // A range must begin after the previous one, and must not be reversed.
            if lo <= previous_hi || lo > hi {
                return None;
            }

            previous_hi = hi;
            // A range that touches the previous one extends it.
            match ranges.0.last_mut() {
                Some((_, last)) if *last + 1 == lo => *last = hi,
                _ => ranges.0.push((lo, hi)),
            }
        }

        Some(ranges)
    }

    pub(crate) fn truncate(&mut self, max_ranges: usize) {
        self.0.truncate(max_ranges);
    }

    pub(crate) fn to_wire(&self) -> Vec<(u64, u64)> {
        self.0.clone()
    }

    /// The index of the first range that ends at or after `seq`.
    fn first_index_reaching(&self, seq: u64) -> usize {
        self.0.partition_point(|(_, hi)| *hi < seq)
    }

    pub fn contains(&self, seq: u64) -> bool {
        self.0
            .get(self.first_index_reaching(seq))
            .is_some_and(|(lo, _)| *lo <= seq)
    }

    /// Adds a number and returns whether it was new.
    pub(crate) fn insert(&mut self, seq: u64) -> bool {
        // Most numbers arrive in order.
        if let Some((_, last)) = self.0.last_mut()
            && last.checked_add(1) == Some(seq)
        {
            *last = seq;
            return true;
        }

        let is_new = !self.contains(seq);
        if is_new {
            self.insert_range(seq, seq);
        }
        is_new
    }

    /// The indexes of the ranges that overlap or touch `lo..=hi`.
    fn touching_indexes(&self, lo: u64, hi: u64) -> Range<usize> {
        let first = self.first_index_reaching(lo.saturating_sub(1));
        let count = self.0[first..].partition_point(|(start, _)| *start <= hi.saturating_add(1));
        first..first + count
    }

    /// The ranges that would become one with `lo..=hi`.
    pub(crate) fn touching(&self, lo: u64, hi: u64) -> &[(u64, u64)] {
        &self.0[self.touching_indexes(lo, hi)]
    }

    /// Extends the last range to `hi` if it ends at `end`. Returns whether it did.
    pub(crate) fn extend_last(&mut self, end: u64, hi: u64) -> bool {
        let Some((_, last)) = self.0.last_mut() else {
            return false;
        };
        if *last != end {
            return false;
        }

        *last = hi;
        true
    }

    /// Adds `lo..=hi` and returns the merged range that contains it.
    pub(crate) fn insert_range(&mut self, lo: u64, hi: u64) -> (u64, u64) {
        debug_assert!(lo <= hi);
        let touching = self.touching_indexes(lo, hi);

        let mut merged_lo = lo;
        let mut merged_hi = hi;
        for &(start, end) in &self.0[touching.clone()] {
            merged_lo = merged_lo.min(start);
            merged_hi = merged_hi.max(end);
        }

        let merged = (merged_lo, merged_hi);
        self.0.splice(touching, [merged]);
        merged
    }

    #[cfg(test)]
    pub(crate) fn remove(&mut self, seq: u64) {
        let index = self.first_index_reaching(seq);
        let Some(&(lo, hi)) = self.0.get(index) else {
            return;
        };
        if seq < lo {
            return;
        }

        let left = (lo < seq).then(|| (lo, seq - 1));
        let right = (seq < hi).then(|| (seq + 1, hi));
        self.0.splice(index..=index, left.into_iter().chain(right));
    }

    pub(crate) fn union(&mut self, other: &Self) {
        // Inserting one by one would shift the tail each time.
        if other.len() > INSERT_SINGLY_MAX {
            self.union_by_sorting(other);
            return;
        }

        for &(lo, hi) in &other.0 {
            self.insert_range(lo, hi);
        }
    }

    fn union_by_sorting(&mut self, other: &Self) {
        let mut merged = [&self.0[..], &other.0].concat();
        #[expect(clippy::stable_sort_primitive, reason = "it merges two runs in one go")]
        merged.sort();

        self.0.clear();
        for (lo, hi) in merged {
            // A range that overlaps or touches the previous one extends it.
            match self.0.last_mut() {
                Some((_, last)) if lo <= last.saturating_add(1) => *last = hi.max(*last),
                _ => self.0.push((lo, hi)),
            }
        }
    }

    pub(crate) fn minus(&self, other: &Self) -> Self {
        let mut difference = Vec::new();
        for &(lo, hi) in &self.0 {
            // The first number that is not handled yet; `None` beyond `u64::MAX`.
            let mut next_seq = Some(lo);
            for &(start, end) in other.overlapping(lo, hi) {
                if let Some(seq) = next_seq
                    && seq < start
                {
                    difference.push((seq, start - 1));
                }
                next_seq = end.checked_add(1);
            }

            if let Some(seq) = next_seq
                && seq <= hi
            {
                difference.push((seq, hi));
            }
        }

        Self(difference)
    }

    /// The ranges that overlap `lo..=hi`.
    fn overlapping(&self, lo: u64, hi: u64) -> impl Iterator<Item = &(u64, u64)> {
        let candidates = &self.0[self.first_index_reaching(lo)..];
        candidates.iter().take_while(move |(start, _)| *start <= hi)
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let only_here = self.minus(other);
        self.minus(&only_here)
    }

    pub(crate) fn within(&self, lo: u64, hi: u64) -> Self {
        let clamped = self
            .overlapping(lo, hi)
            .map(|&(start, end)| (start.max(lo), end.min(hi)));
        Self(clamped.collect())
    }

    /// The last `max_ranges` ranges, in wire form.
    pub(crate) fn last(&self, max_ranges: usize) -> Vec<(u64, u64)> {
        let first_index = self.0.len().saturating_sub(max_ranges);
        self.0[first_index..].to_vec()
    }

    /// Adds `other` only if it lies entirely above this set. Returns whether it did.
    pub(crate) fn append(&mut self, other: &Self) -> bool {
        let is_above = match (self.max(), other.min()) {
            (Some(last), Some(first)) => last < first,
            _ => true,
        };
        if is_above {
            self.union(other);
        }
        is_above
    }

    /// The count of sequence numbers.
    pub(crate) fn count(&self) -> u64 {
        self.0
            .iter()
            .map(|(lo, hi)| (hi - lo).saturating_add(1))
            .fold(0, u64::saturating_add)
    }

    /// The number of ranges.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().copied()
    }

    pub(crate) fn min(&self) -> Option<u64> {
        self.0.first().map(|(lo, _)| *lo)
    }

    pub fn max(&self) -> Option<u64> {
        self.0.last().map(|(_, hi)| *hi)
    }
}

impl FromIterator<u64> for Ranges {
    fn from_iter<I: IntoIterator<Item = u64>>(numbers: I) -> Self {
        let mut ranges = Self::default();
        for seq in numbers {
            ranges.insert(seq);
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::proto::testing::cases;

    /// The greatest generated gap, which `wire_ranges` turns into a step backwards.
    const BACKWARDS_GAP: u64 = 11;
    const STEP_BACK: u64 = 14;

    fn to_set(ranges: &Ranges) -> BTreeSet<u64> {
        ranges.iter().flat_map(|(lo, hi)| lo..=hi).collect()
    }

    fn assert_normalized(ranges: &Ranges) {
        let decoded = Ranges::from_wire(&ranges.to_wire());
        assert_eq!(decoded.as_ref(), Some(ranges));
    }

    /// The lowest number of a test: 1, or one so high that the test reaches `u64::MAX`.
    fn bases() -> impl Strategy<Value = u64> {
        prop_oneof![Just(1), Just(u64::MAX - 255)]
    }

    #[test]
    fn received_ranges_must_ascend_without_overlapping() {
        // Mostly ascending, with an occasional invalid range.
        let step = (
            0..=BACKWARDS_GAP,
            prop_oneof![8 => 0..6_u64, 1 => Just(u64::MAX)],
        );

        proptest!(ProptestConfig::with_cases(cases::count(1_024)), |(
            steps in prop::collection::vec(step, 0..8),
            start in prop_oneof![Just(0), Just(1), Just(u64::MAX - 40)],
        )| {
            check_from_wire(&wire_ranges(start, steps))?;
        });
    }

    /// Builds ranges from gaps and lengths.
    fn wire_ranges(start: u64, steps: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
        let mut next_seq = start;
        let mut wire = Vec::new();
        for (gap, len) in steps {
            let step_back = if gap == BACKWARDS_GAP { STEP_BACK } else { 0 };
            let lo = next_seq.wrapping_add(gap).wrapping_sub(step_back);
            let hi = lo.wrapping_add(len);
            wire.push((lo, hi));
            next_seq = hi.saturating_add(1);
        }

        wire
    }

    fn check_from_wire(wire: &[(u64, u64)]) -> Result<(), TestCaseError> {
        let bounds: Vec<u64> = wire.iter().flat_map(|(lo, hi)| [*lo, *hi]).collect();
        let are_well_formed = wire.iter().all(|(lo, hi)| *lo >= 1 && lo <= hi);
        let boundaries = || wire.windows(2).map(end_and_next_start);
        let are_ascending = boundaries().all(|(end, next_start)| end < next_start);
        let is_valid = are_well_formed && are_ascending;

        let decoded = Ranges::from_wire(wire);
        prop_assert_eq!(decoded.is_some(), is_valid, "{:?}", &bounds);
        let Some(decoded) = decoded else {
            return Ok(());
        };

        assert_normalized(&decoded);
        let seq_count: u64 = wire.iter().map(|(lo, hi)| hi - lo + 1).sum();
        prop_assert_eq!(decoded.count(), seq_count);

        let touching = boundaries().filter(|(end, next_start)| end + 1 == *next_start);
        prop_assert_eq!(decoded.len(), wire.len() - touching.count());

        for bound in bounds {
            for seq in [bound - 1, bound, bound.saturating_add(1)] {
                let is_inside = wire.iter().any(|(lo, hi)| (*lo..=*hi).contains(&seq));
                prop_assert_eq!(decoded.contains(seq), is_inside);
            }
        }

        Ok(())
    }

    fn end_and_next_start(pair: &[(u64, u64)]) -> (u64, u64) {
        let (_, end) = pair[0];
        let (next_start, _) = pair[1];
        (end, next_start)
    }

    #[test]
    fn invalid_ranges_are_refused_and_adjacent_ones_are_merged() {
        let invalid_lists = [
            &[(0, 1)][..],
            &[(2, 1)],
            &[(1, 3), (3, 4)],
            &[(5, 6), (1, 2)],
            &[(1, u64::MAX), (1, 2)],
        ];
        for invalid in invalid_lists {
            assert_eq!(Ranges::from_wire(invalid), None, "{invalid:?}");
        }

        let all = Ranges::from_wire(&[(1, u64::MAX)]).unwrap();
        assert_eq!(all.minus(&all), Ranges::default());

        let adjacent = Ranges::from_wire(&[(1, 2), (3, 4)]).unwrap();
        assert_eq!(adjacent.to_wire(), [(1, 4)]);
    }

    mod slow {
        use super::*;

        #[derive(Clone, Copy)]
        enum Operation {
            Insert,
            InsertRange,
            Remove,
            InsertRangeInOther,
            UnionWithOther,
        }

        const OPERATIONS: [Operation; 5] = [
            Operation::Insert,
            Operation::InsertRange,
            Operation::Remove,
            Operation::InsertRangeInOther,
            Operation::UnionWithOther,
        ];
        /// The maximum number of sequence numbers in a generated range.
        const RANGE_LEN_MAX: u8 = 9;

        /// A set of ranges, and a plain set that should have the same numbers.
        #[derive(Default)]
        struct RangesWithModel {
            ranges: Ranges,
            model: BTreeSet<u64>,
        }

        #[test]
        fn ranges_behave_as_a_set() {
            proptest!(|(base in bases(), steps: Vec<(u8, u8, u8)>)| {
                check_steps(base, steps)?;
            });
        }

        fn check_steps(base: u64, steps: Vec<(u8, u8, u8)>) -> Result<(), TestCaseError> {
            let mut set = RangesWithModel::default();
            let mut other = RangesWithModel::default();

            for (operation, offset, len) in steps {
                let lo = base + u64::from(offset);
                let hi = lo.saturating_add(u64::from(len % RANGE_LEN_MAX));
                match OPERATIONS[usize::from(operation) % OPERATIONS.len()] {
                    Operation::Insert => {
                        prop_assert_eq!(set.ranges.insert(lo), set.model.insert(lo));
                    }
                    Operation::InsertRange => {
                        set.ranges.insert_range(lo, hi);
                        set.model.extend(lo..=hi);
                    }
                    Operation::Remove => {
                        set.ranges.remove(lo);
                        set.model.remove(&lo);
                    }
                    Operation::InsertRangeInOther => {
                        other.ranges.insert_range(lo, hi);
                        other.model.extend(lo..=hi);
                    }
                    Operation::UnionWithOther => {
                        set.ranges.union(&other.ranges);
                        set.model.extend(&other.model);
                    }
                }

                check_queries(&set, lo, hi)?;
                check_append(&set, &other)?;
                check_set_operations(&set, &other)?;
                check_set_operations(&other, &set)?;
            }

            Ok(())
        }

        fn check_queries(set: &RangesWithModel, lo: u64, hi: u64) -> Result<(), TestCaseError> {
            let RangesWithModel { ranges, model } = set;
            assert_normalized(ranges);
            prop_assert_eq!(to_set(ranges), model.clone());
            for seq in [lo - 1, lo, hi, hi.saturating_add(1)] {
                prop_assert_eq!(ranges.contains(seq), model.contains(&seq));
            }

            prop_assert_eq!(ranges.count(), model.len() as u64);
            prop_assert_eq!(ranges.max(), model.last().copied());
            prop_assert_eq!(ranges.min(), model.first().copied());
            prop_assert_eq!(ranges.is_empty(), model.is_empty());

            let range_starts = model.iter().filter(|seq| !model.contains(&(**seq - 1)));
            prop_assert_eq!(ranges.len(), range_starts.count());

            let within = ranges.within(lo, hi);
            assert_normalized(&within);
            prop_assert_eq!(to_set(&within), model.range(lo..=hi).copied().collect());

            let tail = ranges.within(lo, u64::MAX);
            assert_normalized(&tail);
            prop_assert_eq!(to_set(&tail), model.range(lo..).copied().collect());

            Ok(())
        }

        fn check_append(
            set: &RangesWithModel,
            other: &RangesWithModel,
        ) -> Result<(), TestCaseError> {
            let is_above = match other.ranges.min() {
                Some(other_min) => set.ranges.max().is_none_or(|max| max < other_min),
                None => true,
            };

            let mut appended = set.ranges.clone();
            prop_assert_eq!(appended.append(&other.ranges), is_above);

            if is_above {
                prop_assert_eq!(to_set(&appended), &set.model | &other.model);
            } else {
                prop_assert_eq!(&appended, &set.ranges);
            }

            Ok(())
        }

        fn check_set_operations(
            set: &RangesWithModel,
            other: &RangesWithModel,
        ) -> Result<(), TestCaseError> {
            let difference = set.ranges.minus(&other.ranges);
            assert_normalized(&difference);
            prop_assert_eq!(to_set(&difference), &set.model - &other.model);

            let intersection = set.ranges.intersection(&other.ranges);
            assert_normalized(&intersection);
            prop_assert_eq!(to_set(&intersection), &set.model & &other.model);

            Ok(())
        }
    }
}
