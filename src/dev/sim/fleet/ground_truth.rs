//! Gathers a fleet's ground truth and checks each balancer's tables against it.

use std::time::Duration;

#[cfg(test)]
use super::Defect;
use super::{
    BACKENDS, CLIENTS, FLOOR, Host, POOLS, Path, QUIET, SimBalancer, SimFleet, acts,
    check::{self, PoolUse},
};
use crate::{
    dev::sim::{World, micros},
    lb::{
        drain::DrainState,
        health::HealthStatus,
        live_nodes::{LiveNode, Liveness},
    },
};

/// The network sends packets elsewhere when a balancer has not answered for so long.
const REROUTED_AFTER: u64 = 3_000_000;

impl SimFleet {
    pub(super) fn look(&mut self, world: &mut World) {
        self.note_hosts(world);
        self.note(world);
        self.route(world);
        for host in 0..self.hosts.len() {
            if !self.is_synced(world, host) {
                continue;
            }
            let said = (0..BACKENDS.len()).try_for_each(|backend| {
                let said = self.check_use(world, host, backend);
                let said = said.and_then(|()| self.check_drain(world, host, backend));
                said.map_err(|fault| {
                    format!(
                        "{}: {fault}; {}",
                        BACKENDS[backend],
                        self.known_of(host, backend)
                    )
                })
            });
            let said = said.and_then(|()| {
                ["web", "api"]
                    .iter()
                    .try_for_each(|pool| self.check_pool(host, pool))
            });
            let said = said.and_then(|()| self.check_sum(world, host));
            let said = said.and_then(|()| self.check_circuit(world, host));
            if said.is_err() {
                world.require(self.hosts[host].id.clone().as_str(), said);
            }
        }
        for client in 0..CLIENTS {
            let said = self
                .check_client(world, client)
                .map_err(|fault| format!("client {client}: {fault}"));
            world.require("fleet", said);
        }
    }

    fn is_synced(&self, world: &World, host: usize) -> bool {
        let Host { id, balancer, .. } = &self.hosts[host];
        acts(world, id)
            && balancer
                .as_ref()
                .is_some_and(|balancer| balancer.tables.is_synced())
    }

    /// Records which hosts run. Follows every event, since a process may start and die between two
    /// checks.
    pub(super) fn note_hosts(&mut self, world: &World) {
        for host in &mut self.hosts {
            let is_up = world.is_up(&host.id) && !world.process(&host.id).leaving;
            if host.is_up != is_up {
                host.is_up = is_up;
                host.since = world.now;
            }
        }
    }

    /// Records which paths are open, and which backends are used and checked.
    fn note(&mut self, world: &World) {
        let now = world.now;
        let addresses: Vec<_> = self
            .hosts
            .iter()
            .map(|host| world.address_of(&host.id))
            .collect();
        let active: Vec<_> = self
            .hosts
            .iter()
            .map(|host| acts(world, &host.id))
            .collect();
        for (from, paths) in self.paths.iter_mut().enumerate() {
            for (to, path) in paths.iter_mut().enumerate() {
                let ends = (addresses[from], addresses[to]);
                let is_cut = !world.cuts.is_empty()
                    && (world.cuts.contains(&ends) || world.cuts.contains(&(ends.1, ends.0)));
                let is_open = !is_cut && active[from] && active[to];
                if path.is_open != is_open {
                    *path = Path {
                        is_open,
                        since: now,
                    };
                }
            }
        }
        for backend in 0..BACKENDS.len() {
            if self.running().any(|(_, balancer)| {
                balancer.open_at(backend) > 0
                    || balancer.tables.is(backend, |it| it.drain_hold.is_some())
            }) {
                self.used[backend] = now;
            }
            for zone in 0..self.checked.len() {
                let near = || self.running().filter(|(host, _)| host.zone == zone);
                if near().any(|(_, balancer)| balancer.found.contains_key(&backend))
                    || !near().any(|(host, _)| host.list.contains(&backend))
                {
                    self.checked[zone][backend] = now;
                }
            }
        }
    }

    /// Balancers whose process runs, though it may hang or leave.
    fn running(&self) -> impl Iterator<Item = (&Host, &SimBalancer)> {
        self.hosts
            .iter()
            .filter(|host| host.is_up)
            .filter_map(|host| Some((host, host.balancer.as_ref()?)))
    }

    /// Sends each client's packet to the balancer that the network has chosen.
    fn route(&mut self, world: &mut World) {
        let now = world.now;
        for number in 0..CLIENTS {
            let client = usize::from(number);
            let (to, _) = self.clients[client];
            let path = self.paths[to][to];
            if !path.is_open
                && now - path.since >= REROUTED_AFTER
                && let Some(other) = self.any(world)
            {
                self.clients[client] = (other, now);
            }
            let (to, _) = self.clients[client];
            if !acts(world, &self.hosts[to].id) {
                self.clients[client].1 = now;
            } else if let Some(balancer) = &mut self.hosts[to].balancer {
                balancer.forward(number, now);
            }
            #[cfg(test)]
            for thief in self
                .hosts
                .iter_mut()
                .filter_map(|host| host.balancer.as_mut())
            {
                if thief.does(Defect::TakesClients) {
                    thief.forward(number, now);
                }
            }
        }
    }

    /// Describes the reports and check results for a backend, for a failure message.
    fn known_of(&self, host: usize, backend: usize) -> String {
        let said = self.hosts[host].balancer.as_ref().map(|balancer| {
            let view = balancer.tables.fleet.health.status(BACKENDS[backend]);
            view.opinions
                .into_iter()
                .map(|said| (said.node, said.health.status, said.is_past))
                .collect::<Vec<_>>()
        });
        let found = self
            .running()
            .map(|(host, it)| (host.id.as_str(), it.found.get(&backend)));
        format!(
            "{:?}; found by {:?}",
            said.unwrap_or_default(),
            found.collect::<Vec<_>>()
        )
    }

    fn check_use(&mut self, world: &World, host: usize, backend: usize) -> Result<(), String> {
        let Host {
            zone,
            list,
            balancer,
            ..
        } = &self.hosts[host];
        let Some(balancer) = balancer.as_ref().filter(|_| list.contains(&backend)) else {
            return Ok(());
        };
        let calm = self.troubled.max(self.checked[*zone][backend]);
        check::checked(Duration::from_micros(world.now - calm))?;
        let mut since = None;
        for (other, path) in self
            .hosts
            .iter()
            .zip(&self.paths[host])
            .filter(|(other, _)| other.zone == *zone)
        {
            if !balancer
                .tables
                .live
                .nodes
                .get(&other.id)
                .is_some_and(LiveNode::is_here)
            {
                continue;
            }
            // A peer that is or recently was unreachable may have a different report here.
            if !path.is_open || world.now - path.since <= micros(check::FOUND_BY) {
                return Ok(());
            }
            let found = other
                .balancer
                .as_ref()
                .and_then(|balancer| balancer.found.get(&backend));
            let Some((status, at)) = found else { continue };
            match since {
                Some((before, _)) if before != *status => return Ok(()),
                Some((_, before)) if before >= *at => {}
                _ => since = Some((*status, *at)),
            }
        }
        let Some((status, at)) = since else {
            return Ok(());
        };
        // A checker that just left may have been the only one to see the latest change.
        let changed = self.changed[*zone][backend];
        if at < changed && world.now - changed <= micros(check::FOUND_BY) {
            return Ok(());
        }
        // Only another check can show that a later result is wrong, if its checker has just
        // vanished.
        let found_later = |(other, path): (&Host, &Path)| {
            let found = other
                .balancer
                .as_ref()
                .and_then(|balancer| balancer.found.get(&backend));
            let has_vanished =
                !path.is_open && world.now - path.since <= 2 * micros(check::FOUND_BY);
            let differs =
                |(theirs, since): &(_, u64)| *theirs != status && (at..=path.since).contains(since);
            other.zone == *zone && has_vanished && found.is_some_and(differs)
        };
        if self.hosts.iter().zip(&self.paths[host]).any(found_later) {
            return Ok(());
        }
        // The last word of a checker that disagreed stands while another node may take its place.
        let is_moving = |(_, it): (&Host, &SimBalancer)| {
            world.now - micros(it.tables.live_since) <= micros(check::REPLACED_BY)
        };
        if status == HealthStatus::Unhealthy
            && balancer.has_standing_objection(backend)
            && self.running().any(is_moving)
        {
            return Ok(());
        }
        let lasted = Some(Duration::from_micros(world.now - at));
        let is_dead = status == HealthStatus::Unhealthy;
        self.seen.dead += u64::from(is_dead);
        check::sends(
            balancer.sends_to(backend),
            lasted.filter(|_| is_dead),
            lasted.filter(|_| !is_dead),
        )
    }

    fn check_pool(&mut self, host: usize, pool: &str) -> Result<(), String> {
        let Host {
            list,
            balancer: Some(balancer),
            ..
        } = &mut self.hosts[host]
        else {
            return Ok(());
        };
        let members = || {
            list.iter()
                .copied()
                .filter(|backend| POOLS[*backend] == pool)
        };
        let mut found = PoolUse {
            floor: FLOOR.of(members().count()),
            ..PoolUse::default()
        };
        for backend in members() {
            let now = balancer.look_at(backend);
            let before = balancer.looks[backend].replace(now).unwrap_or(now);
            found.has_lost_working |=
                now.is_out && !before.is_out && now.is_sound && before.is_sound;
            found.may_work += usize::from(!(now.is_out || (now.fails && before.fails)));
            if balancer.tables.is(backend, |it| it.is_drained) {
                continue;
            }
            let has_ground = if balancer.has_own_checks {
                balancer.fails_here(backend)
            } else {
                now.is_unreachable
            };
            found.allowed += 1;
            found.used += usize::from(balancer.uses(backend));
            found.unused_without_ground += usize::from(!balancer.uses(backend) && !has_ground);
        }
        let is_kept = |backend: usize| {
            balancer.uses(backend)
                && (!balancer.sends_to(backend) || balancer.drain(backend).is_some())
        };
        self.seen.floors += u64::from(!balancer.has_own_checks && members().any(is_kept));
        let said = if balancer.has_own_checks {
            check::judges(found)
        } else {
            check::floor(found)
        };
        check::room(found)
            .and(said)
            .map_err(|fault| format!("pool {pool}: {fault}"))
    }

    fn check_drain(&mut self, world: &World, host: usize, backend: usize) -> Result<(), String> {
        let Host {
            balancer, since, ..
        } = &self.hosts[host];
        let view = balancer.as_ref().and_then(|it| it.drain(backend));
        let Some(view) = view else { return Ok(()) };
        if view.state != DrainState::Drained {
            let calm = self
                .troubled
                .max(self.used[backend])
                .max(self.ordered[backend])
                .max(*since);
            return check::drains(Duration::from_micros(world.now - calm))
                .map_err(|fault| format!("{fault}; it waits for {:?}", view.waiting_for));
        }
        self.seen.drained += 1;
        let mut cancelled = self.cancelled[backend];
        if cancelled > self.ordered[backend] {
            cancelled = cancelled.max(self.troubled); // it may spread only since then
        }
        for (other, path) in self.hosts.iter().zip(&self.paths[host]) {
            let runs = |it: &&SimBalancer| it.restarts_in_place || world.is_up(&other.id);
            let open = other
                .balancer
                .as_ref()
                .filter(runs)
                .map_or(0, |it| it.open_at(backend));
            // The other host may use the backend again after a cancel that has not arrived here.
            // Partitions are recorded up to one check late.
            let heard = if path.is_open { world.now } else { path.since };
            if cancelled + QUIET.look >= heard {
                continue;
            }
            // A process that started behind a partition knows no order, and this side cannot know
            // that it runs.
            if !path.is_open && other.since > path.since {
                continue;
            }
            // Nor can a new process wait for one that neither it nor its peers have met.
            let known = balancer
                .as_ref()
                .and_then(|it| it.tables.live.nodes.get(&other.id));
            let is_unmet = || known.is_none_or(|peer| peer.epoch < world.process(&other.id).epoch);
            if !path.is_open && *since > path.since && is_unmet() {
                continue;
            }
            check::drained(
                open,
                path.is_open,
                Duration::from_micros(world.now - path.since),
            )
            .map_err(|fault| format!("{fault}: {}", other.id))?;
        }
        Ok(())
    }

    fn check_sum(&self, world: &World, host: usize) -> Result<(), String> {
        let Host {
            balancer: Some(balancer),
            since,
            ..
        } = &self.hosts[host]
        else {
            return Ok(());
        };
        for other in self
            .hosts
            .iter()
            .filter(|other| !other.is_up && balancer.counts(&other.id))
        {
            // Members of an unreachable zone are not declared dead.
            let standing = balancer
                .tables
                .live
                .nodes
                .get(&other.id)
                .map(|peer| peer.liveness);
            let reached = self
                .reached(host, other.zone)
                .filter(|_| standing != Some(Liveness::Unreachable));
            if let Some(reached) = reached {
                let gone = world.now - other.since.max(*since).max(reached);
                check::counted(Duration::from_micros(gone))
                    .map_err(|fault| format!("{fault}: {}", other.id))?;
            }
        }
        Ok(())
    }

    /// Since when a host has been able to reach somebody of a zone.
    fn reached(&self, host: usize, zone: usize) -> Option<u64> {
        let near = self
            .hosts
            .iter()
            .zip(&self.paths[host])
            .filter(|(other, _)| other.zone == zone);
        near.filter(|(_, path)| path.is_open)
            .map(|(_, path)| path.since)
            .min()
    }

    fn check_client(&self, world: &World, client: u16) -> Result<(), String> {
        let (to, since) = self.clients[usize::from(client)];
        if !acts(world, &self.hosts[to].id) {
            return Ok(());
        }
        let carries = |host: &Host| {
            host.balancer
                .as_ref()
                .is_some_and(|balancer| balancer.carries(client))
        };
        // After a cut, both sides first have to hear which connections the other one has taken
        // over.
        let both = micros(check::KNOWN_BY + check::OWNED_BY);
        let is_near = |path: &Path| path.is_open && world.now - path.since > both;
        let near = self.hosts.iter().zip(&self.paths[to]).enumerate();
        let near = near.filter(|(host, (_, path))| *host == to || is_near(path));
        let owners = near.filter(|(_, (host, _))| carries(host)).count();
        let routed = world.now - since.max(self.paths[to][to].since).max(self.troubled);
        check::carried(
            owners,
            carries(&self.hosts[to]),
            Duration::from_micros(routed),
            super::flow_ttl(world),
        )
    }
}
