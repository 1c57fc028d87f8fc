//! Times the library's calls, on one thread and on two.

use std::{
    hint::black_box,
    thread,
    time::{Duration, Instant},
};

use phalanx::{
    lb::{
        Counters,
        conntrack::{Conntrack, Flow, FlowKey},
        health::Health,
        limits::{LimitRule, LimitRules, Limits, Rate},
    },
    state::StateType,
};
use tokio::runtime::Runtime;

use super::{Scene, TIME_PER_CALL};
use crate::{Fallible, LIMIT};

const MINUTE: Duration = Duration::from_secs(60);
/// The most calls between two readings of the clock.
const BATCH_LEN_MAX: usize = 1_024;

pub(super) fn measure(scene: &Scene, runtime: &Runtime) -> Fallible<()> {
    println!(
        "{:42}{:>12}{:>12}{:>8}",
        "ns a call", "1 thread", "2 threads", "ratio"
    );
    members(scene);
    backends(scene, runtime)?;
    traffic(scene)?;
    round_trips(scene, runtime)?;
    state(scene)
}

fn members(scene: &Scene) {
    let node = &scene.node;
    let peer_id = scene.peer.node_id();

    row("members", |_| node.members());
    row("is_alive", |_| node.is_alive(&peer_id));
    row("cluster_size", |_| node.cluster_size());
    row("is_running", |_| node.is_running());
    row("is_synced", |_| node.is_synced());
    row("members, then is_mine", |n| {
        node.members().is_mine(scene.key(n))
    });
    row("members, then worker", |n| {
        node.members().worker(scene.key(n)).is_some()
    });
    row("alive_nodes", |_| node.alive_nodes());
    row("node_id", |_| node.node_id());
    row("stats", |_| node.stats());
}

fn backends(scene: &Scene, runtime: &Runtime) -> Fallible<()> {
    let fleet = &scene.fleet;
    for name in &scene.backends {
        fleet.health().report(name, Health::healthy())?;
    }
    let pool = fleet.pool("web");
    runtime.block_on(pool.wait_ready(LIMIT))?;

    row("Pool::pick", |_| pool.pick());
    row("Pool::pick_by", |n| pool.pick_by(scene.key(n)));
    let careful_pool = pool.clone().prefer_zone().slow_start(MINUTE);
    row("Pool::pick, zone and slow start", |_| careful_pool.pick());
    row("Fleet::takes_requests", |n| {
        fleet.takes_requests(scene.backend(n))
    });
    row("Fleet::try_open", |n| fleet.try_open(scene.backend(n)));
    row("HealthTable::is_usable", |n| {
        fleet.health().is_usable(scene.backend(n))
    });
    row("HealthTable::report, unchanged", |n| {
        fleet.health().report(scene.backend(n), Health::healthy())
    });
    row("CircuitBreakers::may_pass", |n| {
        fleet.circuits().may_pass(scene.backend(n))
    });
    row("Drains::is_active", |n| {
        fleet.drains().is_active(scene.backend(n))
    });
    Ok(())
}

fn traffic(scene: &Scene) -> Fallible<()> {
    let rate = Rate::new(1_000_000, MINUTE);
    let limits = Limits::attach(&scene.node)?;
    let rules = LimitRules::attach(&scene.node)?;
    rules.set("all", LimitRule::new("*", rate))?;
    row("Limits::check", |n| limits.check(scene.backend(n), rate));
    row("LimitRules::applying", |n| rules.applying(scene.backend(n)));

    let counters = Counters::attach(&scene.node)?;
    row("Counters::add", |n| {
        counters.add(scene.backend(n), 1, MINUTE)
    });
    row("Counters::sum", |n| counters.sum(scene.backend(n)));

    let table = Conntrack::attach(&scene.node)?;
    let server = ([192, 0, 2, 1], 53).into();
    let ports = (1_024..).take(scene.backends.len());
    let flows: Vec<_> = ports
        .map(|port| FlowKey::udp(([192, 0, 2, 2], port).into(), server))
        .collect();
    for flow in &flows {
        table.insert(*flow, Flow::new(Some(server)));
    }
    row("Conntrack::route", |n| {
        table.route(&flows[n % flows.len()], 100)
    });
    Ok(())
}

fn round_trips(scene: &Scene, runtime: &Runtime) -> Fallible<()> {
    let map = scene.node.map::<usize>("confirmed")?;
    let peer_id = scene.peer.node_id();
    scene
        .peer
        .on_value("echo", |_, number: usize| async move { Ok(number) })?;

    row("Map::insert_confirmed", |n| {
        runtime.block_on(map.insert_confirmed(scene.key(n), &n, LIMIT))
    });
    row("request_value", |n| {
        runtime.block_on(
            scene
                .node
                .request_value::<usize>(&peer_id, "echo", &n, LIMIT),
        )
    });
    Ok(())
}

fn state(scene: &Scene) -> Fallible<()> {
    let node = &scene.node;
    let map = node.map::<u64>("map")?;
    let state_type = StateType::from("map");
    let node_map = node.node_map::<u64>("node-map")?;
    for name in &scene.backends {
        node_map.insert(name, &1)?;
    }

    row("Map::get", |n| map.get(scene.key(n)));
    row("Map::len", |_| map.len());
    row("NodeMap::get", |n| node_map.get(scene.backend(n)));
    row("Cluster::get", |n| node.get(&state_type, scene.key(n)));
    row("Map::entries", |_| map.entries());
    row("states", |_| node.states(&state_type));
    row("next_version", |_| node.next_version());
    row("Map::insert", |n| map.insert(scene.key(n), &(n as u64)));
    row("broadcast", |n| node.broadcast("plain", scene.key(n), &n));
    row("set_tags", |n| {
        node.set_tags([("load".into(), n.to_string())].into())
    });
    Ok(())
}

pub(super) fn row<T>(name: &str, call: impl Fn(usize) -> T + Sync) {
    let alone = mean_nanos(&call, 0);
    let together = thread::scope(|scope| {
        // Threads that walk the same keys in step would always meet.
        let other = scope.spawn(|| mean_nanos(&call, 37));
        let own = mean_nanos(&call, 0);
        f64::midpoint(own, other.join().expect("no call panics"))
    });

    println!(
        "{name:42}{alone:12.0}{together:12.0}{:8.1}",
        together / alone
    );
}

fn mean_nanos<T>(call: &impl Fn(usize) -> T, first_number: usize) -> f64 {
    let begun = Instant::now();
    let mut count = 0;
    while begun.elapsed() < TIME_PER_CALL {
        let batch_len = count.clamp(1, BATCH_LEN_MAX);
        for number in count..count + batch_len {
            black_box(call(first_number + number));
        }
        count += batch_len;
    }

    begun.elapsed().as_nanos() as f64 / count as f64
}
