//! Sets of sequence numbers, as ascending inclusive ranges that neither overlap nor touch.

use std::ops::Range;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges(Vec<(u64, u64)>);

/// Up to this many ranges are inserted one by one.
const FEW: usize = 8;

pub(crate) static NONE: Ranges = Ranges(Vec::new());

impl Ranges {
    /// Validates received ranges: they must start at 1 or above and ascend without overlap.
    pub(crate) fn from_wire(wire: &[(u64, u64)]) -> Option<Self> {
        let mut ranges = Self(Vec::with_capacity(wire.len()));
        let mut previous_hi = 0;
        for &(lo, hi) in wire {
            if lo <= previous_hi || lo > hi {
                return None;
            }
            previous_hi = hi;
            match ranges.0.last_mut() {
                Some(previous) if previous.1 + 1 == lo => previous.1 = hi,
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
    fn place(&self, seq: u64) -> usize {
        self.0.partition_point(|(_, hi)| *hi < seq)
    }

    pub(crate) fn contains(&self, seq: u64) -> bool {
        self.0
            .get(self.place(seq))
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
    fn near(&self, lo: u64, hi: u64) -> Range<usize> {
        let from = self.place(lo.saturating_sub(1));
        from..from + self.0[from..].partition_point(|(start, _)| *start <= hi.saturating_add(1))
    }

    /// The ranges that would become one with `lo..=hi`.
    pub(crate) fn touching(&self, lo: u64, hi: u64) -> &[(u64, u64)] {
        &self.0[self.near(lo, hi)]
    }

    /// Extends the last range to `hi` if it ends at `end`. Returns whether it did.
    pub(crate) fn lengthen(&mut self, end: u64, hi: u64) -> bool {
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
        let near = self.near(lo, hi);
        let one = self.0[near.clone()].iter().fold((lo, hi), |all, range| {
            (all.0.min(range.0), all.1.max(range.1))
        });
        self.0.splice(near, [one]);
        one
    }

    #[cfg(test)]
    pub(crate) fn remove(&mut self, seq: u64) {
        let index = self.place(seq);
        let Some(&(lo, hi)) = self.0.get(index).filter(|(lo, _)| *lo <= seq) else {
            return;
        };
        let left = (lo < seq).then(|| (lo, seq - 1));
        let right = (seq < hi).then(|| (seq + 1, hi));
        self.0.splice(index..=index, left.into_iter().chain(right));
    }

    pub(crate) fn union(&mut self, other: &Self) {
        // Inserting one by one would shift the tail each time.
        if other.len() > FEW {
            let mut all = [&self.0[..], &other.0].concat();
            #[expect(clippy::stable_sort_primitive, reason = "it merges two runs in one go")]
            all.sort();
            self.0.clear();
            for (lo, hi) in all {
                match self.0.last_mut() {
                    Some((_, last)) if lo <= last.saturating_add(1) => *last = hi.max(*last),
                    _ => self.0.push((lo, hi)),
                }
            }
            return;
        }
        for &(lo, hi) in &other.0 {
            self.insert_range(lo, hi);
        }
    }

    pub(crate) fn minus(&self, other: &Self) -> Self {
        let mut left = Vec::new();
        for &(lo, hi) in &self.0 {
            let mut rest = Some(lo);
            for &(start, end) in other.0[other.place(lo)..]
                .iter()
                .take_while(|(start, _)| *start <= hi)
            {
                if let Some(lo) = rest.filter(|lo| *lo < start) {
                    left.push((lo, start - 1));
                }
                rest = end.checked_add(1);
            }
            if let Some(lo) = rest.filter(|lo| *lo <= hi) {
                left.push((lo, hi));
            }
        }
        Self(left)
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        self.minus(&self.minus(other))
    }

    pub(crate) fn within(&self, lo: u64, hi: u64) -> Self {
        let ranges = self.0[self.place(lo)..]
            .iter()
            .take_while(|(start, _)| *start <= hi);
        Self(
            ranges
                .map(|(start, end)| (*start.max(&lo), *end.min(&hi)))
                .collect(),
        )
    }

    /// The last `most` ranges, in wire form.
    pub(crate) fn last(&self, max_ranges: usize) -> Vec<(u64, u64)> {
        self.0[self.0.len().saturating_sub(max_ranges)..].to_vec()
    }

    /// Adds `other` only if it lies wholly above this set. Returns whether it did.
    pub(crate) fn append(&mut self, other: &Self) -> bool {
        let is_above = other
            .min()
            .is_none_or(|first| self.max().is_none_or(|last| last < first));
        if is_above {
            self.union(other);
        }
        is_above
    }

    /// How many numbers there are.
    pub(crate) fn count(&self) -> u64 {
        self.0.iter().fold(0, |count: u64, (lo, hi)| {
            count.saturating_add((hi - lo).saturating_add(1))
        })
    }

    /// How many ranges there are.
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

    pub(crate) fn max(&self) -> Option<u64> {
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

    fn flat(ranges: &Ranges) -> BTreeSet<u64> {
        ranges.iter().flat_map(|(lo, hi)| lo..=hi).collect()
    }

    fn whole(ranges: &Ranges) {
        assert!(
            Ranges::from_wire(&ranges.to_wire()).as_ref() == Some(ranges),
            "{ranges:?}"
        );
    }

    /// Where the numbers of a test begin: at the smallest, or so that they end at the greatest.
    fn bases() -> impl Strategy<Value = u64> {
        prop_oneof![Just(1), Just(u64::MAX - 255)]
    }

    #[test]
    fn received_ranges_must_ascend_without_overlapping() {
        // Mostly ascending, with a fault now and then.
        let step = (0..12_u64, prop_oneof![8 => 0..6_u64, 1 => Just(u64::MAX)]);
        proptest!(crate::dev::cases::proptest(1_024), |(
            steps in prop::collection::vec(step, 0..8),
            start in prop_oneof![Just(0), Just(1), Just(u64::MAX - 40)],
        )| {
            let mut at: u64 = start;
            let mut wire = Vec::new();
            for (gap, len) in steps {
                let lo = at.wrapping_add(gap).wrapping_sub(u64::from(gap == 11) * 14);
                let hi = lo.wrapping_add(len);
                wire.push((lo, hi));
                at = hi.saturating_add(1);
            }
            let all: Vec<u64> = wire.iter().flat_map(|(lo, hi)| [*lo, *hi]).collect();
            let whole_range = |pair: &(u64, u64)| pair.0 >= 1 && pair.0 <= pair.1;
            let good = wire.iter().all(whole_range) && wire.windows(2).all(|two| two[0].1 < two[1].0);
            let taken = Ranges::from_wire(&wire);
            prop_assert_eq!(taken.is_some(), good, "{:?}", &all);
            if let Some(taken) = taken {
                whole(&taken);
                let numbers = |ranges: &[(u64, u64)]| ranges.iter().map(|(lo, hi)| hi - lo + 1).sum::<u64>();
                prop_assert_eq!(taken.count(), numbers(&wire));
                let touching = wire.windows(2).filter(|two| two[0].1 + 1 == two[1].0).count();
                prop_assert_eq!(taken.len(), wire.len() - touching);
                for seq in all.iter().flat_map(|end| [end - 1, *end, end.saturating_add(1)]) {
                    let inside = wire.iter().any(|(lo, hi)| (*lo..=*hi).contains(&seq));
                    prop_assert_eq!(taken.contains(seq), inside);
                }
            }
        });
    }

    #[test]
    fn a_peer_can_send_no_ranges_that_break_the_set() {
        for invalid in [
            &[(0, 1)][..],
            &[(2, 1)],
            &[(1, 3), (3, 4)],
            &[(5, 6), (1, 2)],
            &[(1, u64::MAX), (1, 2)],
        ] {
            assert_eq!(Ranges::from_wire(invalid), None, "{invalid:?}");
        }
        let all = Ranges::from_wire(&[(1, u64::MAX)]).unwrap();
        assert_eq!(all.minus(&all), Ranges::default());
        assert_eq!(
            Ranges::from_wire(&[(1, 2), (3, 4)]).unwrap().to_wire(),
            [(1, 4)]
        );
    }

    mod slow {
        use super::*;

        #[test]
        fn ranges_behave_as_a_set() {
            proptest!(|(base in bases(), steps: Vec<(u8, u8, u8)>)| {
                let (mut ranges, mut model) = (Ranges::default(), BTreeSet::new());
                let (mut other, mut other_model) = (Ranges::default(), BTreeSet::new());
                for (what, lo, len) in steps {
                    let lo = base + u64::from(lo);
                    let hi = lo.saturating_add(u64::from(len % 9));
                    match what % 5 {
                        0 => prop_assert_eq!(ranges.insert(lo), model.insert(lo)),
                        1 => {
                            ranges.insert_range(lo, hi);
                            model.extend(lo..=hi);
                        }
                        2 => {
                            ranges.remove(lo);
                            model.remove(&lo);
                        }
                        3 => {
                            other.insert_range(lo, hi);
                            other_model.extend(lo..=hi);
                        }
                        _ => {
                            ranges.union(&other);
                            model.extend(&other_model);
                        }
                    }
                    whole(&ranges);
                    prop_assert_eq!(flat(&ranges), model.clone());
                    for near in [lo - 1, lo, hi, hi.saturating_add(1)] {
                        prop_assert_eq!(ranges.contains(near), model.contains(&near));
                    }
                    prop_assert_eq!(ranges.count(), model.len() as u64);
                    prop_assert_eq!(ranges.max(), model.last().copied());
                    prop_assert_eq!(ranges.min(), model.first().copied());
                    let within = ranges.within(lo, hi);
                    whole(&within);
                    prop_assert_eq!(flat(&within), model.range(lo..=hi).copied().collect());
                    let late = ranges.within(lo, u64::MAX);
                    whole(&late);
                    prop_assert_eq!(flat(&late), model.range(lo..).copied().collect());
                    let mut both = ranges.clone();
                    let beyond = other.min().is_none_or(|first| ranges.max().is_none_or(|last| last < first));
                    prop_assert_eq!(both.append(&other), beyond);
                    if beyond {
                        prop_assert_eq!(flat(&both), &model | &other_model);
                    } else {
                        prop_assert_eq!(&both, &ranges);
                    }
                    prop_assert_eq!(ranges.is_empty(), model.is_empty());
                    let begins = model.iter().filter(|seq| !model.contains(&(**seq - 1))).count();
                    prop_assert_eq!(ranges.len(), begins);
                    for (a, b, in_a, in_b) in
                        [(&ranges, &other, &model, &other_model), (&other, &ranges, &other_model, &model)]
                    {
                        let minus = a.minus(b);
                        whole(&minus);
                        prop_assert_eq!(flat(&minus), in_a.difference(in_b).copied().collect());
                        let both = a.intersection(b);
                        whole(&both);
                        prop_assert_eq!(flat(&both), in_a & in_b);
                    }
                }
            });
        }
    }
}
