//! Tests the tables on simulated cores under faults: all nodes converge, and each flow of a dead
//! node gets one owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use phalanx_lb::{
    internals::BreakerInternals,
    lb::{
        circuit::Breaker,
        conntrack::{ConntrackRules, Flow, FlowKey, Flows, Handover},
        drain::Drain,
        health::{Health, HealthStatus},
        registers::TableWrite,
        table::{Changes, FeedInput, TableLogic as _},
    },
};
use phalanx_proto::{
    NodeId,
    types::{
        drain_key::{order_key, order_name},
        state::{Options, StateType, Value},
    },
    wire::message::WireRecord,
};

use super::{ms, secs, start_converged};
use crate::sim::{FaultKind, World, fleet::Tables, micros, seeds};

/// The tables of every node in a world.
struct Fleet {
    tables: BTreeMap<NodeId, Tables>,
    flow_ttl: Duration,
}

impl Fleet {
    fn new(flow_ttl: Duration) -> Self {
        Self {
            tables: BTreeMap::new(),
            flow_ttl,
        }
    }

    /// Advances the world, and then feeds each node's tables and performs their writes.
    fn run(&mut self, world: &mut World, span: Duration) {
        world.run(span);

        let now = Duration::from_micros(world.now);
        for id in world.live() {
            let pid = world.pid_of(&id);
            let ttl = self.flow_ttl;
            let entry = self.tables.entry(id.clone());
            let tables = entry.or_insert_with(|| Tables::new(&id, pid, ttl, now));
            if tables.pid != pid {
                // A new process starts with empty tables.
                *tables = Tables::new(&id, pid, ttl, now);
            }

            for write in tables.feed_from_core(&mut world.procs[pid], now) {
                perform_write(world, &id, write);
            }
        }
    }

    fn run_until(
        &mut self,
        world: &mut World,
        limit: Duration,
        is_done: impl Fn(&Self, &World) -> bool,
    ) {
        let end = world.now + micros(limit);
        while !is_done(self, world) {
            assert!(world.now < end, "timed out after {limit:?}");
            self.run(world, ms(20));
        }
    }

    fn live_tables<'a>(&'a self, world: &World) -> Vec<&'a Tables> {
        world
            .live()
            .iter()
            .filter_map(|id| self.tables.get(id))
            .collect()
    }

    /// Makes a random write to a table of a random live node.
    fn write_at_random(&mut self, world: &mut World) {
        let live: Vec<_> = world
            .live()
            .into_iter()
            .filter(|id| self.tables.contains_key(id))
            .collect();
        if live.is_empty() {
            return;
        }

        let id = &live[world.rng.usize(..live.len())];
        let action = world.rng.u32(..12);
        let number = world.rng.u8(..4);

        let tables = self.tables.get_mut(id).unwrap();
        if tables.pid != world.pid_of(id) {
            return;
        }

        let now = Duration::from_micros(world.now);
        let target = format!("t{number}");
        let key = flow_key(number.into());
        let flow_changes = &mut Changes::default();
        match action {
            0 => report_health(tables, &target, HealthStatus::Unhealthy, now),
            1 => report_health(tables, &target, HealthStatus::Healthy, now),
            2 => {
                _ = tables.step(now, |fleet, effects| {
                    fleet.health.withdraw(&target, &mut effects.health)
                });
            }
            3 => open_circuit(tables, &target, secs(2), now),
            4 => open_circuit(tables, &target, secs(10_000), now),
            5 => {
                _ = tables.step(now, |fleet, effects| {
                    fleet.circuits.withdraw(&target, &mut effects.circuits)
                });
            }
            6 => order_drain(world, id, tables, &target),
            7 => cancel_drains(world, id, tables, &target),
            8 => {
                let open_connections = 0;
                let is_done = true;
                _ = tables.step(now, |fleet, effects| {
                    let drains = &mut fleet.drains;
                    drains.report_progress(&target, open_connections, is_done, &mut effects.drains)
                });
            }
            9 => {
                let value = world.rng.u64(..9);
                tables.counters.set(&target, value, &mut Changes::default());
            }
            10 => _ = tables.flows.insert(key, flow(), now, flow_changes),
            _ => _ = tables.flows.remove(&key, now, flow_changes),
        }
    }
}

fn perform_write(world: &mut World, id: &NodeId, write: TableWrite) {
    match write.value {
        Some(value) => {
            _ = world.broadcast_with(id, &write.state_type, &write.key, value, write.options);
        }
        None => _ = world.remove(id, &write.state_type, &write.key),
    }
}

fn report_health(tables: &mut Tables, target: &str, status: HealthStatus, now: Duration) {
    let mut health = Health::new(HealthStatus::Unhealthy, "refused");
    health.last_check = SystemTime::UNIX_EPOCH + now;
    health.status = status;
    let required_checks = 1;

    tables.step(now, |fleet, effects| {
        fleet
            .health
            .report(target, health, required_checks, &mut effects.health);
    });
}

fn open_circuit(tables: &mut Tables, target: &str, period: Duration, now: Duration) {
    let breaker = Breaker::open(0.5, period);
    let until = Some(now + period);

    tables.step(now, |fleet, effects| {
        let circuits = &mut fleet.circuits;
        circuits.report(target, breaker, until, &mut effects.circuits);
    });
}

fn order_drain(world: &mut World, id: &NodeId, tables: &mut Tables, target: &str) {
    let now = Duration::from_micros(world.now);
    let random_bits = (world.rng.u64(..), 0);
    let key = order_key(target, &order_name(random_bits));
    let drain = Value::encode(&Drain::new("web", "test", "")).unwrap();
    let urgent = Options {
        ttl: None,
        urgent: true,
    };

    let record = world.broadcast_with(id, &StateType::DRAIN, &key, drain, urgent);
    tables.step(now, |fleet, effects| {
        fleet.drains.put_order(&record, now, &mut effects.drains);
    });
}

fn cancel_drains(world: &mut World, id: &NodeId, tables: &mut Tables, target: &str) {
    let now = Duration::from_micros(world.now);
    for key in tables.fleet.drains.order_keys(target) {
        let removal = world.remove(id, &StateType::DRAIN, &key);
        if removal.is_some() {
            tables.step(now, |fleet, effects| {
                fleet.drains.on_order_cancelled(&key, &mut effects.drains);
            });
        }
    }
}

fn flow_key(client_port: u16) -> FlowKey {
    let client = ([192, 0, 2, 1], client_port).into();
    let service = ([203, 0, 113, 1], 443).into();
    FlowKey::tcp(client, service)
}

fn flow() -> Flow {
    let time = SystemTime::UNIX_EPOCH;
    let mut flow = Flow::new(None);
    flow.packets = 10;
    flow.created = time;
    flow.last_seen = time;
    flow
}

#[test]
fn a_flow_costs_less_than_80_bytes_on_the_wire() {
    let mut rules = ConntrackRules::default();
    rules.min_packets = 0;
    let mut table = Flows::new(rules, NodeId::new("lb-1").unwrap(), Box::new(drop));
    let mut flow = Flow::new(Some("10.0.0.7:8080".parse().unwrap()));
    flow.packets = 100_000;
    flow.bytes = 150_000_000;

    let changes = &mut Changes::default();
    table.insert(flow_key(40_000), flow, Duration::ZERO, changes);
    table.handle(&FeedInput::Timeout, secs(1), &mut Changes::default());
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

    const FLOWS: u16 = 300;

    #[test]
    fn all_nodes_agree_on_every_table_after_any_faults() {
        seeds(0..6, |world| {
            world.has_tables = true;
            start_converged(world, 6);
            let mut fleet = Fleet::new(secs(10_000));
            let span = secs(40);
            world.schedule_random_faults(span);

            for _ in 0..400 {
                fleet.run(world, ms(100));
                for _ in 0..world.rng.u32(..4) {
                    fleet.write_at_random(world);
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

            // An isolated node keeps the reports of members that it declared dead.
            let mut live = fleet.live_tables(world);
            live.retain(|tables| !world.process(&tables.live.local_node).core.is_isolated());
            if live.is_empty() {
                return;
            }

            for tables in &live[1..] {
                for number in 0..4 {
                    assert_same_views(world, tables, live[0], number);
                }
            }
        });
    }

    /// Asserts that two nodes agree on the target and the flow with this number, and that the
    /// flow's owner is up.
    fn assert_same_views(world: &World, first: &Tables, second: &Tables, number: u8) {
        let first_id = &first.live.local_node;
        let second_id = &second.live.local_node;
        let target = format!("t{number}");

        assert_eq!(
            first.fleet.health.status(&target),
            second.fleet.health.status(&target),
            "{first_id} and {second_id} differ in the health of {target}"
        );
        assert_eq!(
            first.fleet.circuits.view(&target),
            second.fleet.circuits.view(&target),
            "{first_id} and {second_id} differ in the circuit of {target}"
        );
        assert_eq!(
            first.fleet.drains.views().get(&target),
            second.fleet.drains.views().get(&target),
            "{first_id} and {second_id} differ in the drain of {target}"
        );
        assert_eq!(
            first.counters.views().get(&target),
            second.counters.views().get(&target),
            "{first_id} and {second_id} differ in the counter {target}"
        );

        let [first_owner, second_owner] = [first, second].map(|tables| {
            let view = tables.flows.view(&flow_key(number.into()));
            view.map(|view| (view.owner, view.generation))
        });
        assert_eq!(
            first_owner, second_owner,
            "{first_id} and {second_id} differ in flow {number}"
        );
        if let Some((owner, _)) = first_owner {
            assert!(world.is_up(&owner), "flow {number} has no owner");
        }
    }

    #[test]
    fn every_flow_of_a_dead_node_passes_to_one_survivor_and_stays_there_when_the_node_returns() {
        seeds(0..4, |world| {
            world.has_tables = true;
            let nodes = start_converged(world, 8);
            world.link.loss = 0.02;

            let mut fleet = Fleet::new(secs(10_000));
            fleet.run(world, ms(100));

            for number in 0..FLOWS {
                let owner = &nodes[first_owner_index(number)];
                let now = Duration::from_micros(world.now);
                let tables = fleet.tables.get_mut(owner).unwrap();
                let changes = &mut Changes::default();
                tables.flows.insert(flow_key(number), flow(), now, changes);
            }
            fleet.run_until(world, secs(30), all_know_every_flow);

            let crashed = 5..7;
            for node in &nodes[crashed.clone()] {
                world.crash(node);
            }
            fleet.run_until(world, secs(60), all_agree_on_live_owners);
            fleet.run(world, secs(5));
            let new_owners = flow_owners(&fleet.tables[&nodes[0]]);

            let mut promoted: Vec<FlowKey> = Vec::new();
            for tables in fleet.live_tables(world) {
                for (key, handover) in tables.handovers.lock().unwrap().iter() {
                    if matches!(handover, Handover::Taken { .. }) {
                        promoted.push(*key);
                    }
                }
            }
            promoted.sort_unstable();

            let mut expected: Vec<_> = (0..FLOWS)
                .filter(|number| crashed.contains(&first_owner_index(*number)))
                .map(flow_key)
                .collect();
            expected.sort_unstable();
            assert_eq!(
                promoted, expected,
                "only the dead nodes' flows move, each once"
            );

            for node in &nodes[crashed] {
                world.restart(node);
            }
            fleet.run_until(world, secs(60), all_know_every_flow);
            fleet.run(world, secs(10));

            assert!(all_agree_on_live_owners(&fleet, world));
            let owners = flow_owners(&fleet.tables[&nodes[0]]);
            assert_eq!(
                owners, new_owners,
                "the restarted nodes reclaimed their flows"
            );
            assert_eq!(world.fault_count(FaultKind::Crash), 2);
        });
    }

    /// The index of the node that inserts a flow. The eight nodes take turns.
    fn first_owner_index(flow_number: u16) -> usize {
        usize::from(flow_number % 8)
    }

    fn all_know_every_flow(fleet: &Fleet, world: &World) -> bool {
        let live = fleet.live_tables(world);
        live.iter()
            .all(|tables| tables.flows.len() == usize::from(FLOWS))
    }

    /// Whether all live nodes see the same owner for each flow, and that owner is up.
    fn all_agree_on_live_owners(fleet: &Fleet, world: &World) -> bool {
        let live = fleet.live_tables(world);
        (0..FLOWS).all(|number| {
            let owners: BTreeSet<_> = live
                .iter()
                .map(|tables| flow_owner(tables, number))
                .collect();
            owners.len() == 1 && owners.iter().flatten().all(|owner| world.is_up(owner))
        })
    }

    fn flow_owners(tables: &Tables) -> Vec<NodeId> {
        (0..FLOWS)
            .map(|number| flow_owner(tables, number).unwrap())
            .collect()
    }

    fn flow_owner(tables: &Tables, number: u16) -> Option<NodeId> {
        let view = tables.flows.view(&flow_key(number))?;
        Some(view.owner)
    }
}
