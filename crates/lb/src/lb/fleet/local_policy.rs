//! The part of a fleet that no other node can change: the floor, the allowed networks, and
//! freezing.
//!
//! The *steering* decides, from all tables and the floors, which backends take requests at this
//! node. A backend's *row* holds that decision. A *frozen* node ignores the other nodes' changes. A
//! pool's *margin* compares the backends that would remain after an order with the pool's floor.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_proto::{
    Error,
    types::state::{Options, Value},
};

use super::{Fleet, Inner, state::FleetState};
use crate::lb::drain::APPLICATION_NAME;
use crate::lb::network;
use crate::lb::steering::{
    BackendCounts, BalancerPools, ConfiguredWeights, ExcludedBackend, Steering, SteeringInput,
};
use crate::lb::{
    Backend, PoolMargin,
    drain::balancer_report::{BalancerCondition, BalancerStatus, BalancerView},
    steering::{Evidence, PoolMember},
};

/// The lifetime of a waiver: a record that lets a backend be removed even below the floor. A node
/// that is partitioned for longer misses the waiver, and keeps a pool's last backend until that
/// fails its checks.
const WAIVER_TTL: Duration = Duration::from_secs(600);

impl Fleet {
    /// The shared list as applied at this node, by name. Unlike
    /// [`Backends::all`](crate::lb::Backends::all), it keeps a removed entry that the floor still
    /// needs, has no address outside the allowed networks, and does not change while the node is
    /// frozen. A balancer should take its backends from here.
    #[must_use]
    pub fn entries(&self) -> BTreeMap<String, Backend> {
        let rows = self.0.with_state(FleetState::snapshot).rows;
        rows.into_iter()
            .filter_map(|(name, row)| {
                let entry = row.decision.entry.as_deref()?;
                Some((name.to_string(), entry.clone()))
            })
            .collect()
    }

    /// Declares the pools of the application's own configuration, by name, so that the
    /// [floor](crate::lb::FloorRules) protects them too. The pools of the shared list need no
    /// declaration. Call it before the node starts, and whenever they change.
    ///
    /// # Examples
    /// ```
    /// # fn example(fleet: &phalanx::lb::Fleet) {
    /// fleet.set_pools([("web", ["web-1", "web-2"]), ("api", ["api-1", "api-2"])]);
    /// # }
    /// ```
    pub fn set_pools(
        &self,
        pools: impl IntoIterator<
            Item = (
                impl Into<String>,
                impl IntoIterator<Item = impl Into<String>>,
            ),
        >,
    ) {
        let mut configured_pools = BalancerPools::new();
        for (pool, names) in pools {
            let pool: String = pool.into();
            let members = names
                .into_iter()
                .map(|name| (name.into(), PoolMember::Unchecked));
            configured_pools.insert(pool, members.collect());
        }

        self.0
            .set_balancer_pools(APPLICATION_NAME, configured_pools);
    }

    /// Returns what a drain of the backend would leave of each of its pools at this node. The list
    /// is empty if the backend is in no pool, or is out of use by an order already.
    #[must_use]
    pub fn margins(&self, name: impl AsRef<str>) -> Vec<PoolMargin> {
        let in_all_pools = None;
        let excluded = [(name.as_ref().into(), in_all_pools)];
        let removed = [];
        self.margins_of(&excluded, &removed)
    }

    /// The margins after some backends are excluded and others are removed, each from one pool or
    /// from all.
    pub(crate) fn margins_of(
        &self,
        excluded: &[(String, Option<String>)],
        removed: &[(String, Option<String>)],
    ) -> Vec<PoolMargin> {
        self.0
            .with_steering(|steering| steering.margins_of(excluded, removed))
    }

    /// For each of the agent's pools with `prefer-zone`, whether its requests stay in the zone.
    pub(crate) fn zone_preferences(&self) -> BTreeMap<String, bool> {
        self.0.with_steering(|steering| {
            let pools = steering.rules.prefer_zone.iter();
            pools
                .map(|pool| (pool.clone(), steering.stays_in_zone(pool)))
                .collect()
        })
    }

    /// Passes the weights of a balancer's own configuration to the steering, which needs them for
    /// the pools that prefer their zone.
    pub(crate) fn set_configured_weights(&self, balancer: &str, weights: ConfiguredWeights) {
        let is_known = |steering: &Steering| steering.has_configured_weights(balancer, &weights);
        if self.0.with_steering(is_known) {
            return;
        }

        self.0.update_state(|state, now| {
            state
                .steering
                .set_configured_weights(balancer, weights, now);
        });
    }

    /// The margins of those pools that a balancer of this node has.
    pub(super) fn margins_at_balancers(
        &self,
        excluded: &[ExcludedBackend],
        removed: &[ExcludedBackend],
    ) -> Vec<PoolMargin> {
        if self.0.local_rules.has_no_balancer {
            return Vec::new();
        }

        let missing_pools = self.missing_pools();
        let mut margins = self.margins_of(excluded, removed);
        margins.retain(|margin| !missing_pools.contains(&margin.pool));
        margins
    }

    /// The listed pools that no balancer of this node has. An application may use any.
    pub(super) fn missing_pools(&self) -> BTreeSet<String> {
        if self.0.local_rules.is_embedded {
            return BTreeSet::new();
        }

        let mut missing_pools = BTreeSet::new();
        self.0.with_steering(|steering| {
            for (name, pool) in &steering.pools {
                // The empty name groups the backends that are in no pool.
                let is_only_listed = pool.unlisted == BackendCounts::default();
                if is_only_listed && !name.is_empty() {
                    missing_pools.insert(name.clone());
                }
            }
        });

        for report in self.0.balancer_reports().values() {
            // A balancer whose pools are unknown may have any.
            let Some(pools) = &report.pools else {
                return BTreeSet::new();
            };
            missing_pools.retain(|pool| !pools.contains(pool));
        }

        missing_pools
    }

    /// The last report of each balancer of this node, by name. The application's own requests are
    /// listed under `program`.
    #[must_use]
    pub fn balancers(&self) -> BTreeMap<String, BalancerView> {
        let reports = self.0.balancer_reports().into_iter();
        let mut views: BTreeMap<_, _> = reports
            .map(|(name, report)| (name, Arc::unwrap_or_clone(report)))
            .collect();
        if self.0.requests.application_load.is_counting() {
            views.insert(APPLICATION_NAME.into(), self.application_report());
        }

        for view in views.values_mut() {
            if view.fault.is_none() {
                view.fault = self.frozen_or_observing_status();
            }
        }

        views
    }

    /// The status that all balancers have because this node is frozen or only observes.
    pub(super) fn frozen_or_observing_status(&self) -> Option<BalancerStatus> {
        if self.is_frozen() {
            let reason = "its node is frozen, and ignores the fleet";
            Some(BalancerStatus::new(BalancerCondition::Frozen, reason))
        } else if self.is_observing() {
            let reason = "its node only observes";
            Some(BalancerStatus::new(BalancerCondition::Observing, reason))
        } else {
            None
        }
    }

    /// The number of backends in each pool, and how many of them take requests at this node.
    pub(crate) fn pool_sizes(&self) -> BTreeMap<String, (usize, usize)> {
        self.0.with_steering(|steering| {
            steering
                .pool_sizes()
                .map(|(pool, size)| {
                    let in_use = steering.backends_in_use(pool).count();
                    (pool.clone(), (size, in_use))
                })
                .collect()
        })
    }

    /// The pools that have backends, but none that takes requests at this node.
    #[must_use]
    pub fn empty_pools(&self) -> Vec<String> {
        self.0.with_steering(|steering| {
            let pools = steering.pool_sizes().map(|(pool, _)| pool);
            pools
                .filter(|pool| steering.backends_in_use(pool).next().is_none())
                .cloned()
                .collect()
        })
    }

    /// Removes a backend from the shared list, and instructs all nodes to apply that even below
    /// their floor. Returns whether it was listed.
    ///
    /// # Errors
    /// [`Error::NotRunning`]; [`Error::InvalidKey`] unless the name has 1 to 512 bytes.
    pub fn remove_below_floor(&self, name: impl AsRef<str>) -> Result<bool, Error> {
        self.waive_floor(name.as_ref())?;
        self.0.backends.remove(name)
    }

    /// Writes a waiver, which lets a backend leave its pool at all nodes, even below their floor.
    /// This node applies it immediately.
    pub(crate) fn waive_floor(&self, name: &str) -> Result<(), Error> {
        let driver = self.0.driver().ok_or(Error::NotRunning)?;
        let value = Value::encode(&true)?;
        let options = Options {
            ttl: Some(WAIVER_TTL),
            urgent: true,
        };

        let Some(result) = driver.write_record(&Steering::WAIVERS, name, value, options) else {
            return Err(Error::NotRunning);
        };
        result?;

        let input = SteeringInput::Waived(true);
        self.0
            .update_state(|state, now| state.steering.handle_input(&name.into(), input, now));
        Ok(())
    }

    /// Returns those of a backend's `resolved` addresses that lie in the [allowed
    /// networks](super::FleetRules::backend_networks). If none does, the backend's view shows that.
    pub fn allowed_addresses(
        &self,
        name: impl AsRef<str>,
        resolved: &[SocketAddr],
    ) -> Vec<SocketAddr> {
        let networks = &self.0.local_rules.networks;
        let allowed: Vec<_> = resolved
            .iter()
            .copied()
            .filter(|address| network::allows(networks, address.ip()))
            .collect();
        if networks.is_empty() {
            return allowed;
        }

        let name = Arc::from(name.as_ref());
        let rejected_address = if allowed.is_empty() {
            resolved.first().copied()
        } else {
            None
        };
        let input = SteeringInput::Resolved(rejected_address);
        self.0
            .update_state(|state, now| state.steering.handle_input(&name, input, now));

        allowed
    }

    /// Whether a listed `HOST:PORT` lies in the allowed networks; `None` until its host's first
    /// lookup has ended. Starts a lookup if one is due.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn allows_address(&self, host_port: &str) -> Option<bool> {
        let networks = &self.0.local_rules.networks;
        if networks.is_empty() {
            return Some(true);
        }

        let name_cache = super::Names::new(self);
        let resolved = name_cache.lookup(host_port)?;
        let mut ips = resolved.iter().map(SocketAddr::ip);
        Some(ips.any(|ip| network::allows(networks, ip)))
    }

    /// Makes this node ignore the fleet until [`thaw`](Self::thaw). It keeps the entries and drains
    /// that it has now, and applies only its own checks and breakers. A drain that it does not
    /// apply shows this node as the cause of the wait. The call needs no network. Returns `false`
    /// if the node was frozen already.
    ///
    /// # Errors
    /// [`Error::File`] if the [memory file](super::FleetRules::memory_file) cannot be written. The
    /// node is frozen nevertheless, but a restart would thaw it.
    pub fn freeze(&self) -> Result<bool, Error> {
        self.0.set_frozen_and_save(true)
    }

    /// Makes a frozen node apply the fleet's state again. Returns whether it was frozen.
    ///
    /// # Errors
    /// [`Error::File`] if the memory file cannot be written. The node is thawed nevertheless, but a
    /// restart would freeze it again.
    pub fn thaw(&self) -> Result<bool, Error> {
        self.0.set_frozen_and_save(false)
    }

    /// Whether this node is [frozen](Self::freeze).
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.0.with_steering(Steering::is_frozen)
    }

    /// Whether this node [only observes](super::FleetRules::observe).
    #[must_use]
    pub fn is_observing(&self) -> bool {
        self.0.local_rules.observe
    }

    /// Applies the floor for health to a pool whose servers a balancer names itself. Returns for
    /// each server whether it is excluded as unhealthy.
    pub(crate) fn excluded_by_health(
        &self,
        pool: &str,
        servers: &[(Evidence, Option<&str>)],
    ) -> Vec<bool> {
        self.0
            .with_steering(|steering| steering.excluded_by_health(pool, servers))
    }
}

impl Inner {
    /// Passes the pools of a balancer's own configuration to the steering, unless they are
    /// unchanged.
    pub(super) fn set_balancer_pools(&self, balancer: &str, pools: BalancerPools) {
        if !self.with_steering(|steering| steering.has_balancer_pools(balancer, &pools)) {
            self.update_state(|state, now| state.steering.set_balancer_pools(balancer, pools, now));
        }
    }

    /// Freezes or thaws the node, and saves that to the memory file. Returns whether it was a
    /// change.
    fn set_frozen_and_save(&self, is_frozen: bool) -> Result<bool, Error> {
        let has_changed = self.update_state(|state, now| state.steering.set_frozen(is_frozen, now));
        if let Some(file) = &self.memory_file {
            file.save()?;
        }

        Ok(has_changed)
    }
}
