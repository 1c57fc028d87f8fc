//! Decides whether a pool's requests stay in this node's zone. While they do, the backends of the
//! other zones are *standbys*, which get requests only if the zone has nothing left.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{Steering, pool::PoolEntry};
use crate::lb::live_nodes::MonoTime;

/// The weights in a balancer's own configuration, by pool and name.
pub type ConfiguredWeights = BTreeMap<String, BTreeMap<String, u32>>;

/// This node's zone, and the pools that prefer it.
#[derive(Debug, Default)]
pub(super) struct ZonePolicy {
    pub(super) own_zone: Option<String>,
    /// The pools of the agent's rules, and of the application's handles.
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
