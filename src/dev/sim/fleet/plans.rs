//! Random events in a fleet: restarts, pauses, partitions, deaths, backend failures and drains.

use std::time::Duration;

use super::{BACKENDS, Condition, SimFleet, acts};
use crate::{
    Options, StateType, Value,
    dev::sim::World,
    lb::drain::Drain,
    types::drain_key::{key_of, name_of},
};

/// A scheduled event. Hosts and backends are given by index.
#[derive(Clone, Copy, Debug)]
pub(super) enum FleetEvent {
    Start(usize),
    /// The end of a pause.
    Awake(usize),
    Heal,
    Trouble,
    /// A backend gets better or worse.
    Backend,
    /// A host loses its route to all backends, or gets it back.
    Route(Option<usize>),
    Order,
    Cancel(usize),
}

impl SimFleet {
    /// Starts the recurring faults, backend changes and drains.
    pub(crate) fn trouble(&mut self, world: &mut World) {
        for event in [
            FleetEvent::Trouble,
            FleetEvent::Backend,
            FleetEvent::Route(None),
            FleetEvent::Order,
        ] {
            self.soon(world, 1..30_000, event);
        }
    }

    fn soon(&mut self, world: &mut World, wait_ms: std::ops::Range<u64>, event: FleetEvent) {
        let mut at = world.now + world.rng.u64(wait_ms) * 1_000;
        while self.plans.contains_key(&at) {
            at += 1_000;
        }
        self.plans.insert(at, event);
    }

    pub(super) fn carry_out(&mut self, world: &mut World, event: FleetEvent) {
        match event {
            FleetEvent::Trouble => {
                self.strike(world);
                self.soon(
                    world,
                    5_000..(crate::dev::sim::micros(self.gap) / 1_000).max(5_001),
                    FleetEvent::Trouble,
                );
            }
            FleetEvent::Start(host) => {
                let id = &self.hosts[host].id;
                if !world.is_up(id) {
                    world.restart(id);
                }
                self.troubled = world.now;
            }
            FleetEvent::Awake(host) => {
                self.troubled = world.now;
                if let Some(balancer) = &mut self.hosts[host].balancer {
                    balancer.found.clear(); // what it found before is old
                }
            }
            FleetEvent::Heal => {
                world.heal();
                self.troubled = world.now;
            }
            FleetEvent::Backend => {
                let backend = world.rng.usize(..BACKENDS.len());
                let zone = world.rng.usize(..self.backends.len());
                let is_everywhere = world.rng.bool();
                let state = match (self.backends[zone][backend], world.rng.bool()) {
                    (Condition::Well, true) => Condition::Hangs,
                    (Condition::Well, false) => Condition::Refuses,
                    _ => Condition::Well,
                };
                // The failure may be in one zone's network path.
                let zones = if is_everywhere {
                    0..self.backends.len()
                } else {
                    zone..zone + 1
                };
                for zone in zones {
                    self.backends[zone][backend] = state;
                    self.changed[zone][backend] = world.now;
                }
                if let Some(host) = self.any(world) {
                    let period = Duration::from_secs(world.rng.u64(10..300));
                    self.trip(world, host, period);
                }
                self.soon(world, 5_000..200_000, FleetEvent::Backend);
            }
            FleetEvent::Route(lost) => {
                let host = lost.unwrap_or_else(|| world.rng.usize(..self.hosts.len()));
                self.hosts[host].is_blind = lost.is_none();
                self.changed[self.hosts[host].zone] = [world.now; BACKENDS.len()];
                match lost {
                    None => self.soon(world, 10_000..300_000, FleetEvent::Route(Some(host))),
                    Some(_) => self.soon(world, 100_000..1_500_000, FleetEvent::Route(None)),
                }
            }
            FleetEvent::Order => {
                let backend = world.rng.usize(..BACKENDS.len());
                if self.order(world, backend) {
                    self.soon(world, 30_000..900_000, FleetEvent::Cancel(backend));
                }
                self.soon(world, 30_000..400_000, FleetEvent::Order);
            }
            FleetEvent::Cancel(backend) => self.cancel(world, backend),
        }
    }

    fn active(&self, world: &World) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|host| acts(world, &self.hosts[*host].id))
            .collect()
    }

    pub(super) fn any(&self, world: &mut World) -> Option<usize> {
        let all = self.active(world);
        (!all.is_empty()).then(|| all[world.rng.usize(..all.len())])
    }

    /// An operator drains a backend through some balancer; `false` if it is drained already.
    pub(super) fn order(&mut self, world: &mut World, backend: usize) -> bool {
        let Some(host) = self.any(world) else {
            return false;
        };
        let now = Duration::from_micros(world.now);
        let host = &mut self.hosts[host];
        let target = BACKENDS[backend];
        let Some(balancer) = host
            .balancer
            .as_mut()
            .filter(|it| it.tables.fleet.drains.keys(target).is_empty())
        else {
            return false;
        };
        let key = key_of(target, &name_of((world.rng.u64(..), world.rng.u64(..))));
        let drain = Value::encode(&Drain::new("web", "test", "")).expect("an order can be encoded");
        let urgent = Options {
            ttl: None,
            urgent: true,
        };
        let written = world.broadcast_with(&host.id, &StateType::DRAIN, &key, drain, urgent);
        balancer.tables.step(now, |fleet, effects| {
            fleet.drains.put_order(&written, now, &mut effects.drains);
        });
        self.ordered[backend] = world.now;
        true
    }

    fn cancel(&mut self, world: &mut World, backend: usize) {
        let Some(host) = self.any(world) else {
            return self.soon(world, 1_000..9_000, FleetEvent::Cancel(backend));
        };
        let host = &mut self.hosts[host];
        let Some(balancer) = &mut host.balancer else {
            return;
        };
        self.cancelled[backend] = world.now;
        let now = Duration::from_micros(world.now);
        for key in balancer.tables.fleet.drains.keys(BACKENDS[backend]) {
            if world.remove(&host.id, &StateType::DRAIN, &key).is_some() {
                balancer.tables.step(now, |fleet, effects| {
                    fleet.drains.take_back(&key, &mut effects.drains);
                });
            }
        }
    }

    fn strike(&mut self, world: &mut World) {
        let active = self.active(world);
        if active.len() < 2 {
            return;
        }
        self.seen.troubles += 1;
        self.troubled = world.now;
        let victim = active[world.rng.usize(..active.len())];
        let id = self.hosts[victim].id.clone();
        match world.rng.u32(..6) {
            kind @ (0 | 1) => {
                if let Some(balancer) = &mut self.hosts[victim].balancer {
                    balancer.leave(kind == 1, world.now);
                }
                world.leave(&id);
                self.soon(world, 3_000..20_000, FleetEvent::Start(victim));
            }
            2 => {
                world.crash(&id);
                self.soon(world, 100..200_000, FleetEvent::Start(victim));
            }
            3 => {
                // Sometimes for longer than the grace period.
                let most = if world.rng.u32(..4) == 0 {
                    150_000
                } else {
                    30_000
                };
                let span = Duration::from_millis(world.rng.u64(500..most));
                self.pause(world, victim, span);
            }
            4 => {
                self.cut(world);
                self.soon(world, 2_000..200_000, FleetEvent::Heal);
            }
            _ => {
                // A rack dies.
                for host in active.into_iter().skip(1) {
                    world.crash(&self.hosts[host].id);
                    self.soon(world, 20_000..400_000, FleetEvent::Start(host));
                }
            }
        }
    }

    pub(super) fn pause(&mut self, world: &mut World, host: usize, span: Duration) {
        world.pause(&self.hosts[host].id, span);
        let mut end = world.now + crate::dev::sim::micros(span);
        while self.plans.contains_key(&end) {
            end += 1_000;
        }
        self.plans.insert(end, FleetEvent::Awake(host));
    }

    /// Cuts some balancers off from the others, or where there are zones mostly one from the other.
    fn cut(&mut self, world: &mut World) {
        let mut names = world.names.clone();
        world.rng.shuffle(&mut names);
        let mut at = world.rng.usize(1..names.len());
        if self.backends.len() > 1 && world.rng.u32(..3) > 0 {
            let zone = |id: &crate::NodeId| {
                self.hosts
                    .iter()
                    .find(|host| host.id == *id)
                    .map(|host| host.zone)
            };
            names.sort_by_key(zone);
            at = names.iter().filter(|id| zone(id) == Some(0)).count();
        }
        world.heal();
        world.partition(&[&names[..at], &names[at..]]);
    }
}
