//! Sums up the weights of a pool's backends in this node's zone, and decides from them whether the
//! zone keeps its requests.

use std::time::Duration;

use super::floor::StateInPool;
use crate::lb::live_nodes::MonoTime;

/// The time for which a zone must be well again after failures before its requests return. A
/// backend that flaps would otherwise move them back and forth.
const RETURN_DELAY: Duration = Duration::from_secs(10);

/// The time for which a backend that has failed and then left the list still counts for its zone,
/// unless another replaces it. A service registry drops failing backends, and the zone's last one
/// would otherwise get all their requests. An autoscaler replaces a host within this time.
const LOSS_TTL: Duration = Duration::from_mins(10);

/// Whether a zone can serve its own requests: at least half of its weight works.
#[inline]
pub(in crate::lb) const fn is_zone_well(working_weight: u64, total_weight: u64) -> bool {
    working_weight > 0 && working_weight * 2 >= total_weight
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The zone has no backends, or orders have taken too many out.
    #[default]
    Short,
    Failed,
    /// The zone is well after failures, and gets its requests back at this time.
    Recovering(MonoTime),
    Well,
}

/// The weights of a pool's backends in this node's zone, and where the requests go.
#[derive(Debug, Default)]
pub(super) struct OwnZone {
    total_weight: u64,
    working_weight: u64,
    failing_weight: u64,
    /// The weight that has left the list after a failure, and that no new backend has replaced.
    lost_weight: u64,
    /// The time at which `lost_weight` is forgotten.
    lost_until: Option<MonoTime>,
    stage: Stage,
}

impl OwnZone {
    /// Adds a backend with a `delta` of 1, and removes it with -1.
    pub(super) fn add(&mut self, weight: u32, state: StateInPool, delta: isize) {
        let change = i64::from(weight) * delta as i64;
        let add_to = |sum: &mut u64| *sum = sum.saturating_add_signed(change);

        match state {
            StateInPool::Working => add_to(&mut self.working_weight),
            StateInPool::Idle => add_to(&mut self.failing_weight),
            StateInPool::ExcludedByOrder => {}
            StateInPool::Backup => return,
        }
        add_to(&mut self.total_weight);
    }

    pub(super) fn lose(&mut self, weight: u32, now: MonoTime) {
        if weight > 0 {
            self.lost_weight += u64::from(weight);
            self.lost_until = Some(now + LOSS_TTL);
        }
    }

    pub(super) fn replace(&mut self, weight: u32) {
        self.lost_weight = self.lost_weight.saturating_sub(weight.into());
    }

    /// Follows the weights, and returns whether the stage has changed. Failures count only with
    /// the cluster's complete state, whose records arrive in any order.
    pub(super) fn update(&mut self, has_synced: bool, now: MonoTime) -> bool {
        let is_loss_old = self.lost_until.is_some_and(|until| until <= now);
        if is_loss_old || !has_synced {
            self.lost_weight = 0;
            self.lost_until = None;
        }

        let is_well = is_zone_well(self.working_weight, self.total_weight + self.lost_weight);
        let has_failures = has_synced && self.failing_weight + self.lost_weight > 0;

        let stage = match self.stage {
            _ if !is_well && has_failures => Stage::Failed,
            _ if !is_well => Stage::Short,
            Stage::Failed => Stage::Recovering(now + RETURN_DELAY),
            Stage::Recovering(until) if until > now => Stage::Recovering(until),
            _ => Stage::Well,
        };

        std::mem::replace(&mut self.stage, stage) != stage
    }

    pub(super) fn keeps_requests(&self) -> bool {
        self.stage == Stage::Well
    }

    pub(super) fn next_timeout(&self) -> Option<MonoTime> {
        self.returns_at().into_iter().chain(self.lost_until).min()
    }

    const fn returns_at(&self) -> Option<MonoTime> {
        match self.stage {
            Stage::Recovering(until) => Some(until),
            _ => None,
        }
    }

    /// Whether failures have sent the requests to the other zones, and they have not returned yet.
    pub(super) const fn has_failed_over(&self) -> bool {
        matches!(self.stage, Stage::Failed | Stage::Recovering(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A zone of three backends with the weight 1.
    fn zone(states: [StateInPool; 3]) -> OwnZone {
        let mut zone = OwnZone::default();
        for state in states {
            zone.add(1, state, 1);
        }
        zone.update(true, MonoTime::ZERO);
        zone
    }

    fn change(zone: &mut OwnZone, from: StateInPool, to: StateInPool, second: u64) {
        zone.add(1, from, -1);
        zone.add(1, to, 1);
        zone.update(true, MonoTime::ZERO + Duration::from_secs(second));
    }

    #[test]
    fn requests_stay_while_half_of_the_weight_works() {
        use StateInPool::{ExcludedByOrder, Idle, Working};

        assert!(zone([Working, Working, Idle]).keeps_requests());
        assert!(!zone([Working, ExcludedByOrder, Idle]).keeps_requests());
        assert!(!OwnZone::default().keeps_requests());
    }

    #[test]
    fn a_backend_that_flaps_brings_no_request_back_until_it_has_settled() {
        use StateInPool::{Idle, Working};
        let mut zone = zone([Working, Idle, Idle]);

        for second in (0..60).step_by(6) {
            change(&mut zone, Idle, Working, second);
            assert!(!zone.keeps_requests());
            change(&mut zone, Working, Idle, second + 3);
        }

        change(&mut zone, Idle, Working, 60);
        zone.update(true, zone.returns_at().unwrap());
        assert!(zone.keeps_requests());
    }

    #[test]
    fn the_end_of_a_drain_brings_the_requests_back_at_once() {
        use StateInPool::{ExcludedByOrder, Working};
        let mut zone = zone([Working, ExcludedByOrder, ExcludedByOrder]);

        change(&mut zone, ExcludedByOrder, Working, 0);

        assert!(zone.keeps_requests());
    }
}
