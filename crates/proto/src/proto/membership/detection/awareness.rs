//! Local health (Lifeguard, LHA-Probe): a node that misses expected messages stretches its own
//! timeouts.

/// The maximum score, Lifeguard's S: intervals and timeouts are stretched at most ninefold.
const SCORE_MAX: u32 = 8;

/// The local health multiplier.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Awareness {
    score: u32,
    /// The part of the score that is due to missed messages, and not to late timers.
    missed_score: u32,
}

impl Awareness {
    pub(in crate::proto) fn score(&self) -> u32 {
        self.score
    }

    /// The factor by which timeouts are stretched.
    pub(in crate::proto::membership) fn factor(&self) -> u32 {
        self.score + 1
    }

    /// The factor by which the period is stretched. Late wake-ups do not count: they cancel the
    /// probes that they affect, and with long periods a brief overload would slow detection for
    /// most of a minute.
    pub(super) fn period_factor(&self) -> u32 {
        debug_assert!(self.missed_score <= self.score);
        self.missed_score + 1
    }

    pub(super) fn misses_messages(&self) -> bool {
        self.missed_score > 0
    }

    /// Lowers the score after a probe was answered.
    pub(super) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
        self.missed_score = self.missed_score.saturating_sub(1);
    }

    /// Counts signs of a local problem: missed nacks, refutations, and probes and checks that were
    /// discarded because too few other members answered.
    pub(in crate::proto) fn degrade(&mut self, signs: u32) {
        self.score = self.score.saturating_add(signs).min(SCORE_MAX);
        self.missed_score = self.missed_score.saturating_add(signs).min(SCORE_MAX);
    }

    pub(in crate::proto::membership) fn on_late_wakeup(&mut self) {
        self.score = (self.score + 1).min(SCORE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_score_stays_within_its_bounds() {
        let mut awareness = Awareness::default();

        awareness.improve();
        assert_eq!(awareness.factor(), 1);

        awareness.degrade(u32::MAX);
        assert_eq!(awareness.factor(), 9);

        awareness.improve();
        assert_eq!(awareness.score(), 7);
    }
}
