//! The suspicion timeout, which shrinks with confirmations (Lifeguard, LHA-Suspicion). `last_check`
//! follows it.
//!
//! This rule prevents more false deaths than Lifeguard's others. In the paper's interval
//! experiment, simulated with 128 nodes, it leaves 5.7 % of SWIM's false deaths. All three rules
//! leave 3.5 %. None remain with two further rules: the last check, and that a probe accuses no
//! member if no message at all arrived during it.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{ProtocolConfig, Time};
use crate::util::small_map::SmallMap;

/// Lifeguard's β: the ratio of the maximum timeout to the minimum.
const BETA: u32 = 6;
/// The maximum number of accusers remembered, for `explain`. It bounds the memory of a suspicion.
const ACCUSERS_MAX: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Suspicion {
    pub(crate) since: Time,
    /// The first accusation that the suspect has not answered, which may precede the suspicion.
    accused_at: Time,
    accusers: SmallMap<NodeId, Time>,
    min_timeout: Duration,
    max_timeout: Duration,
    confirmations_needed: usize,
    /// A peer reported the suspect dead, which starts the last check early.
    pub(crate) is_reported_dead: bool,
    /// A member of the suspect's own zone is among the accusers.
    pub(crate) is_accused_by_zone_peer: bool,
}

/// The minimum timeout: `suspicion-mult · max(1, log10 members) · ping-interval`.
pub(crate) fn min_timeout(config: &ProtocolConfig, member_count: usize) -> Duration {
    if let Some(fixed_timeout) = config.suspicion {
        return fixed_timeout;
    }

    let member_count = f64::from(u32::try_from(member_count).unwrap_or(u32::MAX));
    let scale = member_count.max(1.0).log10().max(1.0);
    let base_timeout = config.ping_interval * config.suspicion_mult;
    round_to_ms(base_timeout.mul_f64(scale))
}

/// Rounds to the nearest millisecond, so that a simulation gives the same result on machines whose
/// floats differ.
fn round_to_ms(span: Duration) -> Duration {
    let half_ms = Duration::from_micros(500);
    let ms = (span + half_ms).as_millis();
    Duration::from_millis(u64::try_from(ms).unwrap_or(u64::MAX))
}

pub(crate) fn max_timeout(config: &ProtocolConfig, member_count: usize) -> Duration {
    min_timeout(config, member_count) * BETA
}

/// Lifeguard's K, limited to the members other than the suspect and the first accuser.
pub(crate) fn confirmations_needed(config: &ProtocolConfig, member_count: usize) -> usize {
    let suspect_and_accuser = 2;
    let possible_confirmers = member_count.saturating_sub(suspect_and_accuser);
    possible_confirmers.min(config.confirmations)
}

impl Suspicion {
    pub(crate) fn new(
        accuser: NodeId,
        config: &ProtocolConfig,
        member_count: usize,
        now: Time,
    ) -> Self {
        Self {
            since: now,
            accused_at: now,
            accusers: SmallMap::from([(accuser, now)]),
            min_timeout: min_timeout(config, member_count),
            max_timeout: max_timeout(config, member_count),
            confirmations_needed: confirmations_needed(config, member_count),
            is_reported_dead: false,
            is_accused_by_zone_peer: false,
        }
    }

    /// Counts an earlier accusation that this node only forwarded, unless it is older than the
    /// maximum timeout. A node that was the last to hear from the suspect thus declares it dead
    /// together with the others.
    pub(crate) fn count_forwarded(&mut self, accused_at: Time) {
        if self.since.since(accused_at) < self.max_timeout {
            self.accused_at = accused_at;
        }
    }

    /// Recomputes the timeout as if the suspicion had started under these settings.
    pub(crate) fn reconfigure(&mut self, config: &ProtocolConfig, member_count: usize) {
        self.min_timeout = min_timeout(config, member_count);
        self.max_timeout = max_timeout(config, member_count);
    }

    /// Adds an accuser and returns whether that shortens the timeout.
    pub(crate) fn confirm(&mut self, accuser: NodeId, now: Time) -> bool {
        if self.accusers.len() >= ACCUSERS_MAX || self.accusers.contains_key(&accuser) {
            return false;
        }

        self.accusers.insert(accuser, now);
        self.confirmations() <= self.confirmations_needed
    }

    /// Whether the minimum timeout is still running.
    pub(crate) fn is_early(&self, now: Time) -> bool {
        now.since(self.accused_at) < self.min_timeout
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmations() >= self.confirmations_needed
    }

    /// The number of accusers besides the first.
    pub(crate) fn confirmations(&self) -> usize {
        self.accusers.len() - 1
    }

    pub(crate) fn accusers(&self) -> impl Iterator<Item = &NodeId> {
        self.accusers.keys()
    }

    /// The deadline: `max − (max − min)·ln(C+1)/ln(K+1)` after the first accusation.
    pub(crate) fn deadline(&self) -> Time {
        self.since + self.timeout()
    }

    /// The deadline without confirmations.
    pub(crate) fn latest_deadline(&self) -> Time {
        self.since + self.max_timeout
    }

    fn timeout(&self) -> Duration {
        if self.confirmations_needed == 0 {
            return self.min_timeout; // no member could confirm
        }

        let confirmations = self.confirmations().min(self.confirmations_needed);
        let share = ln_1p(confirmations) / ln_1p(self.confirmations_needed);

        let range = self.max_timeout.saturating_sub(self.min_timeout);
        let timeout = self.max_timeout.saturating_sub(range.mul_f64(share));
        round_to_ms(timeout).max(self.min_timeout)
    }
}

/// Returns `ln(count + 1)`.
fn ln_1p(count: usize) -> f64 {
    f64::from(u32::try_from(count + 1).unwrap_or(u32::MAX)).ln()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::support::{config, id};

    #[test]
    fn a_suspicion_starts_long_and_shrinks_with_each_confirmation() {
        let mut suspicion = Suspicion::new(id("a"), &config("me"), 32, Time::ZERO);

        let mut timeouts_ms = Vec::new();
        for accuser in ["b", "c", "d", "e"] {
            timeouts_ms.push(suspicion.deadline().since(Time::ZERO).as_millis());
            suspicion.confirm(id(accuser), Time::ZERO);
        }

        // The minimum is 3 · log10 32 · 1 s = 4.515 s, and the maximum is six times that.
        assert_eq!(timeouts_ms, [27_090, 15_803, 9_200, 4_515]);
        assert_eq!(suspicion.deadline().since(Time::ZERO).as_millis(), 4_515);
    }

    #[test]
    fn one_accuser_confirms_once() {
        let mut suspicion = Suspicion::new(id("a"), &config("me"), 32, Time::ZERO);

        assert!(!suspicion.confirm(id("a"), Time::ZERO));
        assert!(suspicion.confirm(id("b"), Time::ZERO));
        assert!(!suspicion.confirm(id("b"), Time::ZERO));
    }

    #[test]
    fn the_minimum_timeout_applies_if_no_member_can_confirm() {
        let suspicion = Suspicion::new(id("a"), &config("me"), 2, Time::ZERO);

        let timeout = suspicion.deadline().since(Time::ZERO);
        assert_eq!(timeout, Duration::from_secs(3));
    }
}
