//! The probe schedule. All nodes derive the same order, so with equal views each is probed exactly
//! once a period.

use std::{hash::Hasher as _, time::Duration};

use siphasher::sip::SipHasher13;

/// The number of equal parts of a period, in which `offset` counts.
const PERIOD_PARTS: u32 = 256;
const HALF_PERIOD_PARTS: u32 = PERIOD_PARTS / 2;
/// The parts at the start of each half in which no node probes.
const MARGIN_PARTS: u32 = 16;
/// The parts over which the probes of one half are spread.
const STAGGER_PARTS: u8 = 32;

#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    key: (u64, u64),
    /// The latest pass, cached.
    pass: Option<Pass>,
}

/// A run of periods in which each step within reach is used once.
#[derive(Clone, Debug)]
struct Pass {
    number: u64,
    nodes: usize,
    /// The maximum ring distance of a target, on either side.
    reach: usize,
    /// The ring offsets, shuffled.
    steps: Vec<u32>,
}

impl Schedule {
    pub(crate) fn new(key: (u64, u64)) -> Self {
        Self { key, pass: None }
    }

    /// The ring offset of the target in `period`, within `reach` on either side; `None` if this
    /// node is alone.
    pub(crate) fn step(&mut self, period: u64, nodes: usize, reach: usize) -> Option<usize> {
        let others = nodes.saturating_sub(1);
        if others == 0 {
            return None;
        }

        let reach = reach.clamp(1, others);

        let pass_len = others.min(2 * reach) as u64;
        let number = period / pass_len;
        let index = period % pass_len;

        let is_current =
            |pass: &Pass| (pass.number, pass.nodes, pass.reach) == (number, nodes, reach);
        if !self.pass.as_ref().is_some_and(is_current) {
            self.pass = Some(self.shuffle_pass(number, nodes, reach));
        }

        let pass = self.pass.as_ref()?;
        let index = usize::try_from(index).ok()?;
        let step = pass.steps.get(index)?;
        Some(*step as usize)
    }

    fn shuffle_pass(&self, number: u64, nodes: usize, reach: usize) -> Pass {
        let others = nodes - 1;
        let is_in_reach = |step: &u32| {
            let forwards = *step as usize;
            let backwards = nodes - forwards;
            forwards.min(backwards) <= reach
        };
        let mut steps: Vec<u32> = (1..).take(others).filter(is_in_reach).collect();

        let mut hasher = SipHasher13::new_with_keys(self.key.0, self.key.1);
        hasher.write(&number.to_le_bytes());
        hasher.write(&(others as u64).to_le_bytes());
        fastrand::Rng::with_seed(hasher.finish()).shuffle(&mut steps);

        Pass {
            number,
            nodes,
            reach,
            steps,
        }
    }
}

/// The time into a period at which the node of this rank and ring position probes.
///
/// Blocks of `step` ranks alternate between the halves, so a prober and its target use different
/// ones, except around the end of the ring. The position spreads a half's probes out. A margin at
/// both ends allows for early and late timers.
pub(crate) fn offset(
    period: Duration,
    (rank, position): (usize, u64),
    step: usize,
    nodes: usize,
) -> Duration {
    let ring_distance = step.min(nodes - step);
    let block = rank / ring_distance;
    let half_start = if block.is_multiple_of(2) {
        0
    } else {
        HALF_PERIOD_PARTS
    };

    let low_byte = position.to_le_bytes()[0];
    let stagger = u32::from(low_byte % STAGGER_PARTS);
    period * (half_start + MARGIN_PARTS + stagger) / PERIOD_PARTS
}

/// The decimal logarithm, rounded up, and at least 1.
pub(crate) fn log10_ceil(value: usize) -> u32 {
    value
        .saturating_sub(1)
        .checked_ilog10()
        .map_or(1, |log| log + 1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn with_equal_views_each_is_probed_once_a_period_and_each_pair_meets_once_a_pass() {
        let mut schedule = Schedule::new((1, 2));
        let nodes = 17;

        for period in 0..40 {
            let step = schedule.step(period, nodes, nodes).unwrap();
            let targets: BTreeSet<_> = (0..nodes).map(|rank| (rank + step) % nodes).collect();
            assert_eq!(targets.len(), nodes);
            assert!(!step.is_multiple_of(nodes));
        }

        let steps: BTreeSet<_> = (0..16)
            .map(|period| schedule.step(period, nodes, nodes).unwrap())
            .collect();
        assert_eq!(steps.len(), 16);
    }

    #[test]
    fn a_pass_uses_each_step_within_reach_on_both_sides_once() {
        let cases = [
            (17, 2, vec![1, 2, 15, 16]),
            (17, 8, (1..17).collect()),
            (17, 99, (1..17).collect()),
            (2, 1, vec![1]),
            (3, 0, vec![1, 2]),
        ];

        for (nodes, reach, expected) in cases {
            let mut schedule = Schedule::new((1, 2));
            let pass_len = expected.len() as u64;
            let pass_start = pass_len * 7;

            let mut steps: Vec<_> = (pass_start..pass_start + pass_len)
                .map(|period| schedule.step(period, nodes, reach).unwrap())
                .collect();

            steps.sort_unstable();
            assert_eq!(steps, expected, "{nodes} nodes, {reach} to either side");
        }
    }

    #[test]
    fn a_prober_and_its_target_probe_half_a_period_apart() {
        let period = Duration::from_secs(1);

        for step in [1, 2, 3, 97, 98, 99] {
            for rank in 3..97 {
                let target_rank = (rank + step) % 100;
                let prober_offset = offset(period, (rank, 0), step, 100);
                let target_offset = offset(period, (target_rank, u64::MAX), step, 100);

                let gap_ms = prober_offset.abs_diff(target_offset).as_millis();
                assert!((375..=625).contains(&gap_ms), "{step} from {rank}");
            }
        }
    }

    #[test]
    fn a_single_node_has_no_target() {
        assert_eq!(Schedule::new((1, 2)).step(5, 1, 1), None);
    }

    #[test]
    fn the_logarithm_counts_digits() {
        let logarithms = [1, 2, 10, 11, 100, 101, 1_000].map(log10_ceil);
        assert_eq!(logarithms, [1, 1, 1, 2, 2, 3, 3]);
    }
}
