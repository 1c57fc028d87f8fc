//! Decides whether a pool's requests stay in this node's zone. While they do, the backends of the
//! other zones are *standbys*, which get requests only if the zone has nothing left.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{Steering, floor::StateInPool, pool::PoolEntry};
use crate::lb::live_nodes::MonoTime;

/// The time for which a zone must be well again after failures before its requests return. A
/// backend that flaps would otherwise move them back and forth.
const RETURN_DELAY: Duration = Duration::from_secs(10);

/// The time for which a backend that has failed and then left the list still counts for its zone,
/// unless another replaces it. A service registry drops failing backends, and the zone's last one
/// would otherwise get all their requests. An autoscaler replaces a host within this time.
const LOSS_TTL: Duration = Duration::from_mins(10);

/// The weights in a balancer's own configuration, by pool and name.
pub type ConfiguredWeights = BTreeMap<String, BTreeMap<String, u32>>;

/// This node's zone, and the pools that prefer it.
#[derive(Debug, Default)]
pub(super) struct ZonePolicy {
    pub(super) own_zone: Option<String>,
    /// Those of the agent's rules, and those that a handle of the application prefers.
    pub(super) preferring_pools: BTreeSet<String>,
    /// The weights that each balancer has last reported.
    configured_weights: BTreeMap<String, ConfiguredWeights>,
}

impl ZonePolicy {
    /// The weight of a backend for which the shared list has none.
    pub(super) fn unlisted_weight(&self, pool: &str, name: &str) -> u32 {
        let mut balancers = self.configured_weights.values();
        let configured = balancers.find_map(|pools| pools.get(pool)?.get(name));
        configured.copied().unwrap_or(1)
    }

    /// The zone for whose floor a backend of this `zone` counts, if the pool prefers its zone. The
    /// servers without a zone form none: one of them may be a maintenance page, which never fails.
    pub(super) fn zone_for_floor<'a>(&self, pool: &str, zone: Option<&'a str>) -> Option<&'a str> {
        if self.preferring_pools.contains(pool) {
            zone
        } else {
            None
        }
    }
}

impl Steering {
    /// Sets this node's zone, which a certificate may determine after the steering was created.
    pub(crate) fn set_zone(&mut self, zone: Option<&str>, now: MonoTime) {
        if self.zones.own_zone.as_deref() != zone {
            self.zones.own_zone = zone.map(Into::into);
            self.recompute_everything(now);
        }
    }

    /// Notes that the application keeps a pool's requests in this node's zone.
    pub(crate) fn prefer_zone_in(&mut self, pool: &str, now: MonoTime) {
        self.zones.preferring_pools.insert(pool.into());

        let names = self.backends_in(pool).cloned().collect();
        self.recompute_many(names, now);
    }

    pub(crate) fn has_configured_weights(
        &self,
        balancer: &str,
        weights: &ConfiguredWeights,
    ) -> bool {
        match self.zones.configured_weights.get(balancer) {
            Some(stored) => stored == weights,
            None => weights.is_empty(),
        }
    }

    /// Replaces the weights of a balancer's own configuration.
    pub(crate) fn set_configured_weights(
        &mut self,
        balancer: &str,
        weights: ConfiguredWeights,
        now: MonoTime,
    ) {
        let by_balancer = &mut self.zones.configured_weights;
        let old = by_balancer.remove(balancer).unwrap_or_default();

        let mut changed_names = BTreeSet::<Arc<str>>::new();
        for (one, other) in [(&old, &weights), (&weights, &old)] {
            for (pool, members) in one {
                for (name, weight) in members {
                    let other_weight = other.get(pool).and_then(|members| members.get(name));
                    if other_weight != Some(weight) {
                        changed_names.insert(name.as_str().into());
                    }
                }
            }
        }

        by_balancer.insert(balancer.into(), weights);
        self.recompute_many(changed_names.into_iter().collect(), now);
    }

    /// Whether a pool's requests stay in this node's zone, at a balancer that prefers it.
    pub(crate) fn stays_in_zone(&self, pool: &str) -> bool {
        self.pools
            .get(pool)
            .is_some_and(|pool| pool.own_zone.keeps_requests())
    }

    /// Whether failures have sent a pool's requests to the other zones, and they have not returned.
    pub(crate) fn has_failed_over(&self, pool: &str) -> bool {
        self.pools
            .get(pool)
            .is_some_and(|pool| pool.own_zone.has_failed_over())
    }

    /// Tells each pool's zone whether a backend has joined it, or has left it after a failure.
    pub(super) fn track_losses(&mut self, name: &str, previous: &[PoolEntry], now: MonoTime) {
        let current = &self.backends[name].pool_entries;
        let is_in_zone = |entries: &[PoolEntry], pool: &str| {
            let mut entries = entries.iter();
            entries.any(|entry| entry.pool == pool && entry.weight_in_zone > 0)
        };

        for entry in previous {
            let is_lost = entry.has_failed && !is_in_zone(current, &entry.pool);
            if is_lost && let Some(pool) = self.pools.get_mut(&entry.pool) {
                pool.own_zone.lose(entry.weight_in_zone, now);
            }
        }

        for entry in current {
            let has_joined = !is_in_zone(previous, &entry.pool);
            if has_joined && let Some(pool) = self.pools.get_mut(&entry.pool) {
                pool.own_zone.replace(entry.weight_in_zone);
            }
        }
    }

    /// Decides whether a pool's requests stay in this zone, and marks what that changes.
    pub(super) fn update_zone(&mut self, name: &str, now: MonoTime) {
        let Some(pool) = self.pools.get_mut(name) else {
            return;
        };
        if !pool.own_zone.update(self.has_synced, now) {
            return;
        }

        if self.rules.prefer_zone.contains(name) {
            self.changed.extend(pool.backends.iter().cloned());
        }
        if self.picked_pools.contains(name) {
            self.moved_pools.insert(name.into());
        }
    }
}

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

    fn lose(&mut self, weight: u32, now: MonoTime) {
        if weight > 0 {
            self.lost_weight += u64::from(weight);
            self.lost_until = Some(now + LOSS_TTL);
        }
    }

    fn replace(&mut self, weight: u32) {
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
