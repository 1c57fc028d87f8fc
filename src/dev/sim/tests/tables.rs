//! Tests the tables on simulated cores under faults: all nodes converge, and each flow of a dead
//! node gets one owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use super::{ms, secs, settled};
use crate::{
    NodeId, Options, StateType, Value,
    dev::sim::{FaultKind, World, fleet::Tables, seeds},
    lb::{
        circuit::{Breaker, CircuitState},
        conntrack::{ConntrackRules, Flow, FlowKey, Flows},
        drain::Drain,
        health::{Health, HealthStatus},
        table::{Changes, FeedInput, TableLogic as _},
    },
    types::drain_key::{key_of, name_of},
    wire::message::WireRecord,
};

struct Fleet {
    of: BTreeMap<NodeId, Tables>,
    ttl: Duration,
}

impl Fleet {
    fn new(ttl: Duration) -> Self {
        Self {
            of: BTreeMap::new(),
            ttl,
        }
    }

    /// Lets time pass in the world, and the tables have their turn.
    fn run(&mut self, world: &mut World, span: Duration) {
        world.run(span);
        let now = Duration::from_micros(world.now);
        for id in world.live() {
            let pid = world.pid_of(&id);
            let ttl = self.ttl;
            let tables = self
                .of
                .entry(id.clone())
                .or_insert_with(|| Tables::new(&id, pid, ttl, now));
            if tables.pid != pid {
                *tables = Tables::new(&id, pid, ttl, now); // a new process knows nothing
            }
            for write in tables.hear(&mut world.procs[pid], now) {
                match write.value {
                    Some(value) => {
                        world.broadcast_with(
                            &id,
                            &write.state_type,
                            &write.key,
                            value,
                            write.options,
                        );
                    }
                    None => _ = world.remove(&id, &write.state_type, &write.key),
                }
            }
        }
    }

    fn run_until(
        &mut self,
        world: &mut World,
        limit: Duration,
        is_done: impl Fn(&Self, &World) -> bool,
    ) {
        let end = world.now + u64::try_from(limit.as_micros()).unwrap();
        while !is_done(self, world) {
            assert!(world.now < end, "not within {limit:?}");
            self.run(world, ms(20));
        }
    }

    fn live<'a>(&'a self, world: &World) -> Vec<&'a Tables> {
        world
            .live()
            .iter()
            .filter_map(|id| self.of.get(id))
            .collect()
    }

    /// Some program does something.
    fn act(&mut self, world: &mut World) {
        let live: Vec<_> = world
            .live()
            .into_iter()
            .filter(|id| self.of.contains_key(id))
            .collect();
        let Some(id) = (!live.is_empty()).then(|| live[world.rng.usize(..live.len())].clone())
        else {
            return;
        };
        let (what, key) = (world.rng.u32(..12), world.rng.u8(..4));
        let (now, target) = (Duration::from_micros(world.now), format!("t{key}"));
        let tables = self.of.get_mut(&id).unwrap();
        if tables.pid != world.pid_of(&id) {
            return;
        }
        match what {
            0 | 1 => {
                let mut health = Health::new(HealthStatus::Unhealthy, "refused");
                health.last_check = SystemTime::UNIX_EPOCH + now;
                if what == 1 {
                    health.status = HealthStatus::Healthy;
                }
                tables.step(now, |fleet, effects| {
                    fleet.health.report(&target, health, 1, &mut effects.health);
                });
            }
            2 => {
                _ = tables.step(now, |fleet, effects| {
                    fleet.health.withdraw(&target, &mut effects.health)
                });
            }
            3 | 4 => {
                let period = if what == 3 { secs(2) } else { secs(10_000) };
                let breaker = Breaker {
                    state: CircuitState::Open,
                    error_rate: 0.5,
                    period,
                    recovered: false,
                };
                tables.step(now, |fleet, effects| {
                    fleet.circuits.report(
                        &target,
                        breaker,
                        Some(now + period),
                        &mut effects.circuits,
                    );
                });
            }
            5 => {
                _ = tables.step(now, |fleet, effects| {
                    fleet.circuits.withdraw(&target, &mut effects.circuits)
                });
            }
            6 => {
                let key = key_of(&target, &name_of((world.rng.u64(..), 0)));
                let drain = Value::encode(&Drain::new("web", "test", "")).unwrap();
                let urgent = Options {
                    ttl: None,
                    urgent: true,
                };
                let written = world.broadcast_with(&id, &StateType::DRAIN, &key, drain, urgent);
                tables.step(now, |fleet, effects| {
                    fleet.drains.put_order(&written, now, &mut effects.drains);
                });
            }
            7 => {
                for key in tables.fleet.drains.keys(&target) {
                    if world.remove(&id, &StateType::DRAIN, &key).is_some() {
                        tables.step(now, |fleet, effects| {
                            fleet.drains.take_back(&key, &mut effects.drains);
                        });
                    }
                }
            }
            8 => {
                _ = tables.step(now, |fleet, effects| {
                    fleet.drains.advance(&target, 0, true, &mut effects.drains)
                });
            }
            9 => tables
                .counters
                .set(&target, world.rng.u64(..9), &mut Changes::new(true)),
            10 => {
                _ = tables
                    .flows
                    .insert(flow_key(key.into()), flow(), now, &mut Changes::new(true));
            }
            _ => {
                _ = tables
                    .flows
                    .remove(&flow_key(key.into()), now, &mut Changes::new(true));
            }
        }
    }
}

fn flow_key(number: u16) -> FlowKey {
    FlowKey::tcp(
        ([192, 0, 2, 1], number).into(),
        ([203, 0, 113, 1], 443).into(),
    )
}

fn flow() -> Flow {
    let time = SystemTime::UNIX_EPOCH;
    Flow {
        packets: 10,
        created: time,
        last_seen: time,
        ..Flow::new(None)
    }
}

#[test]
fn a_flow_costs_less_than_80_bytes_on_the_wire() {
    let rules = ConntrackRules {
        min_packets: 0,
        ..ConntrackRules::default()
    };
    let mut table = Flows::new(rules, NodeId::new("lb-1").unwrap(), Box::new(drop));
    let mut flow = Flow::new(Some("10.0.0.7:8080".parse().unwrap()));
    flow.packets = 100_000;
    flow.bytes = 150_000_000;
    table.insert(
        flow_key(40_000),
        flow,
        Duration::ZERO,
        &mut Changes::new(true),
    );
    table.handle(&FeedInput::Timeout, secs(1), &mut Changes::new(true));
    let write = table.take_writes(secs(1)).remove(0);
    let record = WireRecord {
        seq: 1_000_000,
        key: write.key,
        version: 1 << 47,
        timestamp_ms: 1_800_000_000_000,
        deleted: false,
        ttl_ms: Some(60_000),
        value: write.value.unwrap().as_bytes().to_vec().into(),
        proof: bytes::Bytes::new(),
    };
    let bytes = rmp_serde::to_vec(&record).unwrap();
    assert!(bytes.len() < 80, "{} bytes", bytes.len());
}

mod slow {
    use super::*;

    #[test]
    fn after_any_troubles_all_see_the_same_in_every_table() {
        seeds(0..6, |world| {
            world.has_tables = true;
            settled(world, 6);
            let mut fleet = Fleet::new(secs(10_000));
            let span = secs(40);
            world.draw_troubles(span);
            for _ in 0..400 {
                fleet.run(world, ms(100));
                for _ in 0..world.rng.u32(..4) {
                    fleet.act(world);
                }
            }
            fleet.run(world, secs(2));
            world.run_to_agreement(secs(120));
            // Allow for staggered takeovers, and for the grace period of nodes that came back.
            for _ in 0..320 {
                fleet.run(world, ms(200));
            }
            world.run_to_agreement(secs(60));
            fleet.run(world, ms(200));
            let mut live = fleet.live(world);
            // An isolated node keeps the reports of members that it declared dead.
            live.retain(|tables| !world.process(&tables.live.me).core.is_isolated());
            if live.is_empty() {
                return;
            }
            for tables in &live[1..] {
                let (a, b) = (&tables.live.me, &live[0].live.me);
                for key in 0..4_u8 {
                    let target = format!("t{key}");
                    let health = |tables: &Tables| tables.fleet.health.status(&target);
                    assert_eq!(
                        health(tables),
                        health(live[0]),
                        "{a} and {b} differ in the health of {target}"
                    );
                    let circuit = |tables: &Tables| tables.fleet.circuits.view(&target);
                    assert_eq!(
                        circuit(tables),
                        circuit(live[0]),
                        "{a} and {b} differ in the circuit of {target}"
                    );
                    let drain = |tables: &Tables| tables.fleet.drains.view(&target);
                    assert_eq!(
                        drain(tables),
                        drain(live[0]),
                        "{a} and {b} differ in the drain of {target}"
                    );
                    let counter = |tables: &Tables| tables.counters.view(&target);
                    assert_eq!(
                        counter(tables),
                        counter(live[0]),
                        "{a} and {b} differ in the counter {target}"
                    );
                    let owner = |tables: &Tables| {
                        let view = tables.flows.view(&flow_key(key.into()));
                        view.map(|view| (view.owner, view.generation))
                    };
                    assert_eq!(
                        owner(tables),
                        owner(live[0]),
                        "{a} and {b} differ in flow {key}"
                    );
                    assert!(
                        owner(tables).is_none_or(|(owner, _)| world.is_up(&owner)),
                        "flow {key} has no owner"
                    );
                }
            }
        });
    }

    #[test]
    fn every_flow_of_the_dead_passes_to_one_survivor_and_stays_there_when_they_return() {
        const FLOWS: u16 = 300;
        seeds(0..4, |world| {
            world.has_tables = true;
            let nodes = settled(world, 8);
            world.link.loss = 0.02;
            let mut fleet = Fleet::new(secs(10_000));
            fleet.run(world, ms(100));
            for number in 0..FLOWS {
                let owner = &nodes[usize::from(number % 8)];
                let now = Duration::from_micros(world.now);
                let tables = fleet.of.get_mut(owner).unwrap();
                tables
                    .flows
                    .insert(flow_key(number), flow(), now, &mut Changes::new(true));
            }
            let all_know = |fleet: &Fleet, world: &World| {
                fleet
                    .live(world)
                    .iter()
                    .all(|tables| tables.flows.len() == 300)
            };
            fleet.run_until(world, secs(30), all_know);
            for node in &nodes[5..7] {
                world.crash(node);
            }
            let is_settled = |fleet: &Fleet, world: &World| {
                let live = fleet.live(world);
                (0..FLOWS).all(|number| {
                    let view = |tables: &Tables| {
                        tables.flows.view(&flow_key(number)).map(|view| view.owner)
                    };
                    let owners: BTreeSet<_> = live.iter().map(|tables| view(tables)).collect();
                    owners.len() == 1 && owners.iter().flatten().all(|owner| world.is_up(owner))
                })
            };
            fleet.run_until(world, secs(60), is_settled);
            fleet.run(world, secs(5));
            let owners = |fleet: &Fleet| -> Vec<_> {
                let tables = &fleet.of[&nodes[0]];
                (0..FLOWS)
                    .map(|number| tables.flows.view(&flow_key(number)).unwrap().owner)
                    .collect()
            };
            let new_owners = owners(&fleet);
            let mut promoted: Vec<FlowKey> = Vec::new();
            for tables in fleet.live(world) {
                promoted.extend(tables.promoted.lock().unwrap().iter());
            }
            promoted.sort_unstable();
            let of_dead = (0..FLOWS).filter(|number| (5..7).contains(&(number % 8)));
            let mut expected: Vec<_> = of_dead.map(flow_key).collect();
            expected.sort_unstable();
            assert_eq!(promoted, expected, "each once, and none of the living");
            for node in &nodes[5..7] {
                world.restart(node);
            }
            fleet.run_until(world, secs(60), all_know);
            fleet.run(world, secs(10));
            assert!(is_settled(&fleet, world));
            assert_eq!(
                owners(&fleet),
                new_owners,
                "they took back what had passed on"
            );
            assert_eq!(world.count(FaultKind::Crash), 2);
        });
    }
}
