//! Random events in a fleet: restarts, pauses, partitions, deaths, backend failures and drains.

use std::{ops::Range, time::Duration};

use phalanx_lb::lb::drain::Drain;
use phalanx_proto::{
    NodeId,
    types::{
        drain_key::{order_key, order_name},
        state::{Options, StateType, Value},
    },
};

use super::{BACKENDS, Condition, HOSTS_MAX, SimFleet, is_active};
use crate::sim::{World, micros};

const MICROS_PER_MS: u64 = 1_000;
/// The minimum time from one fault to the next, in milliseconds.
const FAULT_INTERVAL_MIN_MS: u64 = 5_000;

/// A scheduled event. Hosts and backends are given by index.
#[derive(Clone, Copy, Debug)]
pub(super) enum FleetEvent {
    Start(usize),
    /// A new balancer starts.
    Join,
    /// The end of a pause.
    Resume(usize),
    Heal,
    Fault,
    /// A backend fails or recovers.
    BackendChange,
    /// A random host loses its route to all backends (`None`), or the given host gets it back.
    RouteChange(Option<usize>),
    OrderDrain,
    CancelDrain(usize),
}

impl SimFleet {
    /// Starts the recurring faults, backend changes and drains.
    pub(crate) fn start_events(&mut self, world: &mut World) {
        // Partitions, pauses and crashes can hide a leave.
        world.checks.allow_lost_leaves();

        for event in [
            FleetEvent::Fault,
            FleetEvent::BackendChange,
            FleetEvent::RouteChange(None),
            FleetEvent::OrderDrain,
        ] {
            self.schedule_within(world, 1..30_000, event);
        }
        self.schedule_within(world, 1..400_000, FleetEvent::Join);
    }

    /// Schedules an event after a random delay from the range.
    fn schedule_within(&mut self, world: &mut World, delay_ms: Range<u64>, event: FleetEvent) {
        let delay = world.rng.u64(delay_ms) * MICROS_PER_MS;
        let due_at = world.now + delay;
        self.schedule_at(due_at, event);
    }

    /// Schedules an event at `due_at`, or in the first free millisecond after it.
    fn schedule_at(&mut self, mut due_at: u64, event: FleetEvent) {
        while self.events.contains_key(&due_at) {
            due_at += MICROS_PER_MS;
        }

        self.events.insert(due_at, event);
    }

    pub(super) fn run_event(&mut self, world: &mut World, event: FleetEvent) {
        match event {
            FleetEvent::Fault => {
                self.inject_fault(world);

                // The range of delays must not be empty.
                let interval_max_ms = micros(self.fault_interval_max) / MICROS_PER_MS;
                let delay_bound_ms = interval_max_ms.max(FAULT_INTERVAL_MIN_MS + 1);
                let delay_ms = FAULT_INTERVAL_MIN_MS..delay_bound_ms;
                self.schedule_within(world, delay_ms, FleetEvent::Fault);
            }
            FleetEvent::Start(host) => {
                let id = &self.hosts[host].id;
                if !world.is_up(id) {
                    world.restart(id);
                }
                self.last_fault_at = world.now;
            }
            FleetEvent::Join if self.hosts.len() >= HOSTS_MAX => {}
            FleetEvent::Join => {
                // A new host would be on both sides of a partition.
                if world.cuts.is_empty() {
                    self.add_host(world);
                    self.last_fault_at = world.now;
                }
                self.schedule_within(world, 30_000..600_000, FleetEvent::Join);
            }
            FleetEvent::Resume(host) => {
                self.last_fault_at = world.now;
                if let Some(balancer) = &mut self.hosts[host].balancer {
                    balancer.check_results.clear(); // The results from before the pause are stale.
                }
            }
            FleetEvent::Heal => {
                world.heal();
                self.last_fault_at = world.now;
            }
            FleetEvent::BackendChange => {
                self.change_backend(world);

                if let Some(host) = self.random_active_host(world) {
                    let period = Duration::from_secs(world.rng.u64(10..300));
                    self.open_circuit(world, host, period);
                }

                self.schedule_within(world, 5_000..200_000, FleetEvent::BackendChange);
            }
            FleetEvent::RouteChange(None) => {
                let host = world.rng.usize(..self.hosts.len());
                self.hosts[host].cannot_reach_backends = true;
                self.mark_conditions_changed(host, world.now);

                self.schedule_within(world, 10_000..300_000, FleetEvent::RouteChange(Some(host)));
            }
            FleetEvent::RouteChange(Some(host)) => {
                self.hosts[host].cannot_reach_backends = false;
                self.mark_conditions_changed(host, world.now);

                self.schedule_within(world, 100_000..1_500_000, FleetEvent::RouteChange(None));
            }
            FleetEvent::OrderDrain => {
                let backend = world.rng.usize(..BACKENDS.len());
                let is_ordered = self.order_drain(world, backend);
                if is_ordered {
                    self.schedule_within(world, 30_000..900_000, FleetEvent::CancelDrain(backend));
                }

                self.schedule_within(world, 30_000..400_000, FleetEvent::OrderDrain);
            }
            FleetEvent::CancelDrain(backend) => self.cancel_drain(world, backend),
        }
    }

    /// Marks the condition of every backend as changed in the zone of a host.
    fn mark_conditions_changed(&mut self, host: usize, now: u64) {
        let zone = self.hosts[host].zone;
        self.condition_changed_at[zone] = [now; BACKENDS.len()];
    }

    /// Makes a random backend fail or recover.
    fn change_backend(&mut self, world: &mut World) {
        let backend = world.rng.usize(..BACKENDS.len());
        let zone = world.rng.usize(..self.conditions.len());
        let is_everywhere = world.rng.bool();
        let hangs = world.rng.bool();

        let condition = match self.conditions[zone][backend] {
            Condition::Healthy if hangs => Condition::Hangs,
            Condition::Healthy => Condition::Refuses,
            Condition::Refuses | Condition::Hangs => Condition::Healthy,
        };

        // The failure may be in one zone's network path.
        let zones = if is_everywhere {
            0..self.conditions.len()
        } else {
            zone..zone + 1
        };
        for zone in zones {
            self.conditions[zone][backend] = condition;
            self.condition_changed_at[zone][backend] = world.now;
        }
    }

    fn active_hosts(&self, world: &World) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|host| is_active(world, &self.hosts[*host].id))
            .collect()
    }

    pub(super) fn random_active_host(&self, world: &mut World) -> Option<usize> {
        let active = self.active_hosts(world);
        if active.is_empty() {
            return None;
        }

        Some(active[world.rng.usize(..active.len())])
    }

    /// Drains a backend through a random balancer, as an operator would. Returns `false` if the
    /// backend already has a drain, or if there is no balancer to take the order.
    pub(super) fn order_drain(&mut self, world: &mut World, backend: usize) -> bool {
        let Some(host) = self.random_active_host(world) else {
            return false;
        };

        let now = Duration::from_micros(world.now);
        let host = &mut self.hosts[host];
        let target = BACKENDS[backend];
        let Some(balancer) = &mut host.balancer else {
            return false;
        };
        if !balancer.tables.fleet.drains.order_keys(target).is_empty() {
            return false;
        }

        let random_bits = (world.rng.u64(..), world.rng.u64(..));
        let name = order_name(random_bits);
        let key = order_key(target, &name);
        let drain = Value::encode(&Drain::new("web", "test", "")).expect("an order can be encoded");
        let urgent = Options {
            ttl: None,
            urgent: true,
        };
        let record = world.broadcast_with(&host.id, &StateType::DRAIN, &key, drain, urgent);

        balancer.tables.step(now, |fleet, effects| {
            fleet.drains.put_order(&record, now, &mut effects.drains);
        });
        self.ordered_at[backend] = world.now;
        true
    }

    fn cancel_drain(&mut self, world: &mut World, backend: usize) {
        let Some(host) = self.random_active_host(world) else {
            self.schedule_within(world, 1_000..9_000, FleetEvent::CancelDrain(backend));
            return;
        };
        let host = &mut self.hosts[host];
        let Some(balancer) = &mut host.balancer else {
            return;
        };

        self.cancelled_at[backend] = world.now;
        let now = Duration::from_micros(world.now);
        for key in balancer.tables.fleet.drains.order_keys(BACKENDS[backend]) {
            let removal = world.remove(&host.id, &StateType::DRAIN, &key);
            if removal.is_some() {
                balancer.tables.step(now, |fleet, effects| {
                    fleet.drains.on_order_cancelled(&key, &mut effects.drains);
                });
            }
        }
    }

    fn inject_fault(&mut self, world: &mut World) {
        let active = self.active_hosts(world);
        if active.len() < 2 {
            return;
        }

        self.stats.faults += 1;
        self.last_fault_at = world.now;
        let victim = active[world.rng.usize(..active.len())];
        let id = self.hosts[victim].id.clone();

        match world.rng.u32(..6) {
            kind @ (0 | 1) => {
                // The node leaves, and returns in a new process or in the same one.
                if let Some(balancer) = &mut self.hosts[victim].balancer {
                    let restarts_in_process = kind == 1;
                    balancer.leave(restarts_in_process, world.now);
                }
                world.leave(&id);
                self.schedule_within(world, 3_000..20_000, FleetEvent::Start(victim));
            }
            2 => {
                world.crash(&id);
                self.schedule_within(world, 100..200_000, FleetEvent::Start(victim));
            }
            3 => {
                // A long pause may exceed the grace period.
                let is_long = world.rng.u32(..4) == 0;
                let max_ms = if is_long { 150_000 } else { 30_000 };
                let span = Duration::from_millis(world.rng.u64(500..max_ms));
                self.pause(world, victim, span);
            }
            4 => {
                self.partition(world);
                self.schedule_within(world, 2_000..200_000, FleetEvent::Heal);
            }
            _ => {
                // All active hosts but one crash, as when a rack fails.
                for host in active.into_iter().skip(1) {
                    world.crash(&self.hosts[host].id);
                    self.schedule_within(world, 20_000..400_000, FleetEvent::Start(host));
                }
            }
        }
    }

    pub(super) fn pause(&mut self, world: &mut World, host: usize, span: Duration) {
        world.pause(&self.hosts[host].id, span);
        self.schedule_at(world.now + micros(span), FleetEvent::Resume(host));
    }

    /// Separates some balancers from the others. With zones, the partition usually runs between the
    /// zones.
    fn partition(&mut self, world: &mut World) {
        let mut names = world.names.clone();
        world.rng.shuffle(&mut names);
        let mut split = world.rng.usize(1..names.len());

        let has_zones = self.conditions.len() > 1;
        let follows_zones = has_zones && world.rng.u32(..3) > 0;
        if follows_zones {
            names.sort_by_key(|id| self.zone_of(id));
            split = names
                .iter()
                .filter(|id| self.zone_of(id) == Some(0))
                .count();
        }

        world.heal();
        world.partition(&[&names[..split], &names[split..]]);
    }

    fn zone_of(&self, id: &NodeId) -> Option<usize> {
        let host = self.hosts.iter().find(|host| host.id == *id)?;
        Some(host.zone)
    }
}
