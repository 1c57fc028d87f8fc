//! Gathers a fleet's ground truth and checks each balancer's tables against it.

use std::{collections::BTreeSet, time::Duration};

use phalanx_lb::lb::{
    drain::DrainState,
    health::HealthStatus,
    live_nodes::{LiveNode, Liveness},
};

use super::{
    BACKENDS, BUSY_CLIENTS, FLOOR, Host, POOLS, Path, QUIET_INTERVALS, SimBalancer, SimFleet,
    check::{self, PoolUse},
    is_active,
};
use crate::sim::{World, micros};

/// The time in microseconds for which the result of a vanished checker may still affect a verdict.
fn vanished_checker_ttl() -> u64 {
    2 * micros(check::DETECTION_TIMEOUT)
}

impl SimFleet {
    pub(super) fn check_invariants(&mut self, world: &mut World) {
        self.track_hosts(world);
        self.track_paths(world);
        self.track_backends(world.now);
        self.route_packets(world);

        for host in 0..self.hosts.len() {
            if !self.is_synced(world, host) {
                continue;
            }

            let result = self.check_host(world, host);
            if result.is_err() {
                world.require(self.hosts[host].id.as_str(), result);
            }
        }

        for client in 0..BUSY_CLIENTS {
            let result = self
                .check_owners(world, client)
                .map_err(|error| format!("client {client}: {error}"));
            world.require("fleet", result);
        }
    }

    fn check_host(&mut self, world: &World, host: usize) -> Result<(), String> {
        for (backend, name) in BACKENDS.iter().enumerate() {
            if let Err(error) = self.check_backend(world, host, backend) {
                let health = self.describe_health(host, backend);
                return Err(format!("{name}: {error}; {health}"));
            }
        }

        for pool in ["web", "api"] {
            self.check_pool(host, pool)?;
        }

        self.check_sum(world, host)?;
        self.check_circuit(world, host)
    }

    fn check_backend(&mut self, world: &World, host: usize, backend: usize) -> Result<(), String> {
        self.check_use(world, host, backend)?;
        self.check_drain(world, host, backend)
    }

    pub(super) fn is_synced(&self, world: &World, host: usize) -> bool {
        let Host { id, balancer, .. } = &self.hosts[host];
        let balancer = balancer.as_ref();
        is_active(world, id) && balancer.is_some_and(|balancer| balancer.tables.is_synced())
    }

    /// Records which hosts run. This is called after every event, since a process may start and die
    /// between two checks.
    pub(super) fn track_hosts(&mut self, world: &World) {
        for host in &mut self.hosts {
            let is_up = world.is_up(&host.id) && !world.process(&host.id).leaving;
            if host.is_up != is_up {
                host.is_up = is_up;
                host.since = world.now;
            }
        }
    }

    /// Records which paths are open.
    fn track_paths(&mut self, world: &World) {
        let addresses: Vec<_> = self
            .hosts
            .iter()
            .map(|host| world.address_of(&host.id))
            .collect();
        let active: Vec<_> = self
            .hosts
            .iter()
            .map(|host| is_active(world, &host.id))
            .collect();

        for (from, paths) in self.paths.iter_mut().enumerate() {
            for (to, path) in paths.iter_mut().enumerate() {
                let is_cut = world.cuts.contains(&(addresses[from], addresses[to]))
                    || world.cuts.contains(&(addresses[to], addresses[from]));
                let is_open = !is_cut && active[from] && active[to];

                if path.is_open != is_open {
                    path.is_open = is_open;
                    path.since = world.now;
                }
            }
        }
    }

    /// Records which backends are used and checked.
    fn track_backends(&mut self, now: u64) {
        for backend in 0..BACKENDS.len() {
            if self.is_in_use(backend) {
                self.used_at[backend] = now;
            }

            for zone in 0..self.checked_at.len() {
                if !self.is_missing_checker(zone, backend) {
                    self.checked_at[zone][backend] = now;
                }
            }
        }
    }

    fn is_in_use(&self, backend: usize) -> bool {
        self.running_balancers().any(|(_, balancer)| {
            balancer.connection_count(backend) > 0 || balancer.has_drain_hold(backend)
        })
    }

    /// Whether some balancer of the zone has the backend, but none checks it.
    fn is_missing_checker(&self, zone: usize, backend: usize) -> bool {
        let has_checker = self
            .running_balancers_in(zone)
            .any(|(_, balancer)| balancer.check_results.contains_key(&backend));
        if has_checker {
            return false;
        }

        self.running_balancers_in(zone)
            .any(|(host, _)| host.backends.contains(&backend))
    }

    fn running_balancers_in(&self, zone: usize) -> impl Iterator<Item = (&Host, &SimBalancer)> {
        self.running_balancers()
            .filter(move |(host, _)| host.zone == zone)
    }

    /// The balancers whose process runs, even if it is paused or leaving.
    fn running_balancers(&self) -> impl Iterator<Item = (&Host, &SimBalancer)> {
        self.hosts
            .iter()
            .filter(|host| host.is_up)
            .filter_map(|host| Some((host, host.balancer.as_ref()?)))
    }

    /// Describes the reports and check results for a backend, for a failure message.
    fn describe_health(&self, host: usize, backend: usize) -> String {
        let mut reports = Vec::new();
        if let Some(balancer) = &self.hosts[host].balancer {
            let view = balancer.tables.fleet.health.status(BACKENDS[backend]);
            for opinion in view.opinions {
                reports.push((opinion.node, opinion.health.status, opinion.is_past));
            }
        }

        let results: Vec<_> = self
            .running_balancers()
            .map(|(host, balancer)| (host.id.as_str(), balancer.check_results.get(&backend)))
            .collect();

        format!("{reports:?}; found by {results:?}")
    }

    fn check_use(&mut self, world: &World, host: usize, backend: usize) -> Result<(), String> {
        let Some(balancer) = &self.hosts[host].balancer else {
            return Ok(());
        };
        if !self.hosts[host].backends.contains(&backend) {
            return Ok(());
        }

        let zone = self.hosts[host].zone;
        let unchecked_since = self.last_fault_at.max(self.checked_at[zone][backend]);
        check::backend_has_checker(Duration::from_micros(world.now - unchecked_since))?;

        let Some((status, since)) = self.unanimous_result(world, host, backend) else {
            return Ok(());
        };

        // A checker that just left may have been the only one to see the latest change.
        let changed_at = self.condition_changed_at[zone][backend];
        let predates_change = since < changed_at;
        let is_stale =
            predates_change && world.now - changed_at <= micros(check::DETECTION_TIMEOUT);
        if is_stale {
            return Ok(());
        }

        // If a checker with a later result has just vanished, only another check can show that its
        // result is wrong.
        if self.vanished_checker_disagrees(world, host, backend, (status, since)) {
            return Ok(());
        }

        // The last report of a checker that disagreed still counts while another node may be
        // replacing that checker.
        let is_dead = status == HealthStatus::Unhealthy;
        if is_dead
            && balancer.has_healthy_report_from_past_checker(backend)
            && self.may_be_replacing_checker(world)
        {
            return Ok(());
        }

        if is_dead {
            self.stats.dead_backend_checks += 1;
        }

        let is_in_use = balancer.sends_to(backend);
        let elapsed = Duration::from_micros(world.now - since);
        let (dead_for, healthy_for) = if is_dead {
            (Some(elapsed), None)
        } else {
            (None, Some(elapsed))
        };
        check::follows_verdict(is_in_use, dead_for, healthy_for)
    }

    /// The check result on which the host's live peers in its zone agree, and since when they
    /// agree.
    fn unanimous_result(
        &self,
        world: &World,
        host: usize,
        backend: usize,
    ) -> Option<(HealthStatus, u64)> {
        let zone = self.hosts[host].zone;
        let balancer = self.hosts[host].balancer.as_ref()?;
        let live = &balancer.tables.live;

        let mut agreed = None;
        for (other, path) in self.paths_from(host) {
            let is_live = live.nodes.get(&other.id).is_some_and(LiveNode::is_present);
            if other.zone != zone || !is_live {
                continue;
            }

            // A peer that is or recently was unreachable may have a different report here.
            if !path.is_open || world.now - path.since <= micros(check::DETECTION_TIMEOUT) {
                return None;
            }

            let Some((status, since)) = other.check_result(backend) else {
                continue;
            };
            let (agreed_status, agreed_since) = agreed.unwrap_or((status, since));
            if status != agreed_status {
                return None;
            }

            // The agreement dates from the latest of the results.
            agreed = Some((status, since.max(agreed_since)));
        }

        agreed
    }

    /// Whether a checker of the host's zone got a later, different result, and has just vanished.
    fn vanished_checker_disagrees(
        &self,
        world: &World,
        host: usize,
        backend: usize,
        (agreed_status, agreed_since): (HealthStatus, u64),
    ) -> bool {
        let zone = self.hosts[host].zone;

        self.paths_from(host).any(|(other, path)| {
            let Some((status, since)) = other.check_result(backend) else {
                return false;
            };

            let has_vanished = !path.is_open && world.now - path.since <= vanished_checker_ttl();
            // The result came after the agreement, and before the checker vanished.
            let is_later = (agreed_since..=path.since).contains(&since);
            other.zone == zone && has_vanished && is_later && status != agreed_status
        })
    }

    /// Whether some balancer's view of the members has changed too recently for a new checker to
    /// have reported.
    fn may_be_replacing_checker(&self, world: &World) -> bool {
        self.running_balancers().any(|(_, balancer)| {
            let unchanged_for = world.now - micros(balancer.tables.live_changed_at);
            unchanged_for <= micros(check::REPLACEMENT_TIMEOUT)
        })
    }

    /// Every host, with the path that leads to it from `host`.
    pub(super) fn paths_from(&self, host: usize) -> impl Iterator<Item = (&Host, &Path)> {
        self.hosts.iter().zip(&self.paths[host])
    }

    fn check_pool(&mut self, host: usize, pool: &str) -> Result<(), String> {
        let host = &mut self.hosts[host];
        let Some(balancer) = &mut host.balancer else {
            return Ok(());
        };

        let backends = host.backends.iter().copied();
        let mut members = backends.filter(|backend| POOLS[*backend] == pool);
        let pool_use = observe_pool(balancer, members.clone());

        let is_floor_in_effect =
            !balancer.has_own_checks && members.any(|backend| is_kept_by_floor(balancer, backend));
        if is_floor_in_effect {
            self.stats.floor_checks += 1;
        }

        let health_result = if balancer.has_own_checks {
            check::own_checks_prevail(pool_use)
        } else {
            check::health_respects_floor(pool_use)
        };
        check::orders_respect_floor(pool_use)
            .and(health_result)
            .map_err(|error| format!("pool {pool}: {error}"))
    }

    fn check_drain(&mut self, world: &World, host: usize, backend: usize) -> Result<(), String> {
        let Some(balancer) = &self.hosts[host].balancer else {
            return Ok(());
        };
        let Some(view) = balancer.drain(backend) else {
            return Ok(());
        };
        let started_at = self.hosts[host].since;

        if view.state != DrainState::Drained {
            // Nobody can know that a silent balancer has no connections.
            let silent_hosts = self.paths_from(host).filter(|(_, path)| !path.is_open);
            let silent: BTreeSet<_> = silent_hosts.map(|(other, _)| other.id.clone()).collect();
            if !view.waiting_for.is_empty() && view.waiting_for.is_subset(&silent) {
                return Ok(());
            }

            let idle_since = self
                .last_fault_at
                .max(self.used_at[backend])
                .max(self.ordered_at[backend])
                .max(started_at);
            return check::idle_drain_completes(Duration::from_micros(world.now - idle_since))
                .map_err(|error| format!("{error}; it waits for {:?}", view.waiting_for));
        }

        self.stats.completed_drain_checks += 1;

        // A cancel may have been unable to spread until the last fault ended.
        let mut cancelled_at = self.cancelled_at[backend];
        if cancelled_at > self.ordered_at[backend] {
            cancelled_at = cancelled_at.max(self.last_fault_at);
        }

        for (other, path) in self.paths_from(host) {
            // The other host may use the backend again after a cancel that has not arrived here.
            // Partitions are recorded up to one check late.
            let last_heard = if path.is_open { world.now } else { path.since };
            if cancelled_at + QUIET_INTERVALS.check >= last_heard {
                continue;
            }

            // A process that started behind a partition knows no order, and this side cannot know
            // that it runs.
            if !path.is_open && other.since > path.since {
                continue;
            }

            // A new process cannot wait for a process that neither it nor its peers have met.
            if !path.is_open && started_at > path.since && !has_met(world, balancer, other) {
                continue;
            }

            let connections = other.connection_count(world, backend);
            let path_age = Duration::from_micros(world.now - path.since);
            let has_left = other
                .balancer
                .as_ref()
                .is_some_and(|balancer| balancer.restarts_in_process);
            check::drain_waits_for_connections(connections, path.is_open, has_left, path_age)
                .map_err(|error| format!("{error}: {}", other.id))?;
        }

        Ok(())
    }

    fn check_sum(&self, world: &World, host: usize) -> Result<(), String> {
        let Some(balancer) = &self.hosts[host].balancer else {
            return Ok(());
        };
        let started_at = self.hosts[host].since;

        for other in &self.hosts {
            if other.is_up || !balancer.counter_includes(&other.id) {
                continue;
            }

            // Members of an unreachable zone are not declared dead.
            let peer = balancer.tables.live.nodes.get(&other.id);
            if peer.is_some_and(|peer| peer.liveness == Liveness::Unreachable) {
                continue;
            }
            let Some(reachable_since) = self.zone_reachable_since(host, other.zone) else {
                continue;
            };

            let detectable_since = other.since.max(started_at).max(reachable_since);
            let dead_for = world.now - detectable_since;
            check::sum_excludes_dead_balancer(Duration::from_micros(dead_for))
                .map_err(|error| format!("{error}: {}", other.id))?;
        }

        Ok(())
    }

    /// The time since which a host has been able to reach some host of a zone.
    fn zone_reachable_since(&self, host: usize, zone: usize) -> Option<u64> {
        self.paths_from(host)
            .filter(|(other, path)| other.zone == zone && path.is_open)
            .map(|(_, path)| path.since)
            .min()
    }
}

impl Host {
    /// The result of the balancer's own checks of a backend, and since when it has had that result.
    fn check_result(&self, backend: usize) -> Option<(HealthStatus, u64)> {
        let balancer = self.balancer.as_ref()?;
        balancer.check_results.get(&backend).copied()
    }

    /// The number of connections to a backend. A process that has ended has none.
    fn connection_count(&self, world: &World, backend: usize) -> usize {
        let Some(balancer) = &self.balancer else {
            return 0;
        };

        let is_running = balancer.restarts_in_process || world.is_up(&self.id);
        if is_running {
            balancer.connection_count(backend)
        } else {
            0
        }
    }
}

/// Counts how a balancer uses the members of a pool, and stores each member's current state, with
/// which the next call compares.
fn observe_pool(
    balancer: &mut SimBalancer,
    members: impl Iterator<Item = usize> + Clone,
) -> PoolUse {
    let mut pool_use = PoolUse {
        floor: FLOOR.of(members.clone().count()),
        ..PoolUse::default()
    };

    for backend in members {
        let current = balancer.observe(backend);
        let previous = balancer.observations[backend].unwrap_or(current);
        balancer.observations[backend] = Some(current);

        let is_newly_drained = current.is_drained && !previous.is_drained;
        let has_kept_working = current.is_working && previous.is_working;
        if is_newly_drained && has_kept_working {
            pool_use.has_drained_working = true;
        }

        let has_failed_twice = current.is_failing && previous.is_failing;
        if !current.is_drained && !has_failed_twice {
            pool_use.may_work += 1;
        }

        if balancer.has_applied_drain(backend) {
            continue;
        }
        pool_use.allowed += 1;

        let has_reason = if balancer.has_own_checks {
            balancer.has_failed_own_check(backend)
        } else {
            current.is_unreachable
        };
        if balancer.uses(backend) {
            pool_use.used += 1;
        } else if !has_reason {
            pool_use.unused_without_reason += 1;
        }
    }

    pool_use
}

/// Whether the balancer uses a backend against a verdict or an order.
fn is_kept_by_floor(balancer: &SimBalancer, backend: usize) -> bool {
    let is_excluded = !balancer.sends_to(backend) || balancer.drain(backend).is_some();
    is_excluded && balancer.uses(backend)
}

/// Whether the balancer knows of the current process on the other host.
fn has_met(world: &World, balancer: &SimBalancer, other: &Host) -> bool {
    let peer = balancer.tables.live.nodes.get(&other.id);
    peer.is_some_and(|peer| peer.epoch >= world.process(&other.id).epoch)
}
