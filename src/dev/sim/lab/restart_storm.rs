//! `simulate restart-storm`: measures recovery when every node restarts within seconds.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Args, Command, Failure,
    cases::{Case, LINKS, Totals, each},
    crew,
    plot::Figure,
    report::{ExperimentPage, command_line},
    table::Table,
};
use crate::{
    EventData, EventKind, NodeId, NodeStatus, StateType,
    dev::sim::{World, micros},
};

pub(super) const COMMAND: Command = Command {
    name: "restart-storm",
    about: "all nodes restart within seconds, until they are one cluster again; writes restart-storm.*",
    options: &[
        ("nodes", "16,64,256,512", "sizes of the cluster"),
        ("within", "5", "seconds within which all restart"),
        ("down-ms", "500", "milliseconds for which a node is down"),
        ("runs", "2", "seeds for each size of up to 256, one for more"),
        ("threads", "1", "simulations run in parallel"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

const BEFORE: &str = "\
Every node of a formed cluster that holds 200 records crashes once and comes back 0.5 s later as a new process \
without state, in random order, evenly within 5 s; three of the nodes are everybody's seeds. Links: 0.25 ms, no \
loss. Times are from the last restart until all member tables are equal, in the new epochs and with everybody alive, \
and until all stores are equal. *Ghosts* are rows of member tables with a wrong status or epoch 30 s later. False \
suspicions and deaths are events about a process that was running, summed over observers and runs. Bytes are those \
that a node's two processes passed to the transport from the first crash until convergence. Certificates are a name \
of six bytes here; real ones add some 450 B to each newcomer's claim.";
const AFTER: &str = "\
All members are alive everywhere within 60 ms of the last restart, because each new claim spreads before the next \
node returns. There are no ghosts and no false deaths. Compare memberlist#311, where accusations never reach the \
restarted node.

Two rules keep false suspicions rare: a ping is sent again if its connection turns out to belong to an earlier \
epoch, and a solicited probe ends with the epoch it was for.

Cost: the bytes of each node grow with n. Each of n new claims goes to all, each newcomer gets the table and the \
store from two peers, and the overlay is dialled again, which costs real handshakes (about 0.8 ms of work and 7 kB \
each) that are not in the bytes.";

/// Larger clusters get a single run.
const LARGE: usize = 300;
/// Records written before the restarts.
const RECORDS: usize = 200;
/// Time allowed to converge.
const LIMIT: Duration = Duration::from_secs(120);
/// Time from convergence until the member tables are checked again.
const WATCHED: Duration = Duration::from_secs(30);

struct Storm {
    /// From the last restart until all tables are the same and all are alive in them.
    view_s: f64,
    store_s: f64,
    /// Rows of member tables that have a wrong status or epoch at the end.
    ghosts: u64,
    /// Suspicions and deaths of processes that were running.
    suspected: u64,
    deaths: u64,
    /// Bytes per node from the first crash to convergence.
    bytes: f64,
    sync_bytes: f64,
    messages: f64,
    connections: f64,
    refused: u64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let (within, down, runs): (u64, u64, u64) =
        (args.get("within")?, args.get("down-ms")?, args.get("runs")?);
    let mut table = Table::new(&[
        "nodes",
        "runs",
        "one view s",
        "worst s",
        "one store s",
        "ghosts",
        "false suspicions",
        "false deaths",
        "kB per node",
        "of it exchanges",
        "messages per node",
        "connections per node",
        "dials refused",
    ]);
    let mut points = Vec::new();
    for nodes in args.list::<usize>("nodes")? {
        let seeds: Vec<u64> = (0..if nodes > LARGE { 1 } else { runs }).collect();
        let name = format!("{nodes} nodes");
        let spans = [Duration::from_secs(within), Duration::from_millis(down)];
        let storms = crew::work(&name, args.get("threads")?, &seeds, |seed| one(nodes, spans, *seed));
        let mean = |of: fn(&Storm) -> f64| storms.iter().map(of).sum::<f64>() / each(storms.len() as u64, 1);
        let sum = |of: fn(&Storm) -> u64| storms.iter().map(of).sum::<u64>().to_string();
        points.push((each(nodes as u64, 1), mean(|storm| storm.view_s)));
        table.row(vec![
            nodes.to_string(),
            storms.len().to_string(),
            format!("{:.2}", mean(|storm| storm.view_s)),
            format!("{:.2}", storms.iter().map(|storm| storm.view_s).fold(0.0, f64::max)),
            format!("{:.2}", mean(|storm| storm.store_s)),
            sum(|storm| storm.ghosts),
            sum(|storm| storm.suspected),
            sum(|storm| storm.deaths),
            format!("{:.1}", mean(|storm| storm.bytes) / 1_000.0),
            format!("{:.1}", mean(|storm| storm.sync_bytes) / 1_000.0),
            format!("{:.0}", mean(|storm| storm.messages)),
            format!("{:.0}", mean(|storm| storm.connections)),
            sum(|storm| storm.refused),
        ]);
    }
    let goal = points.iter().map(|(nodes, _)| (*nodes, 10.0)).collect();
    ExperimentPage {
        name: "restart-storm",
        title: "All nodes restart within seconds",
        command: command_line(COMMAND.name, &format!("--nodes {} --runs {runs}", args.text("nodes"))),
        before: BEFORE.into(),
        table,
        after: AFTER.into(),
        figures: vec![(
            "time",
            Figure {
                title: "From the last restart until one view everywhere",
                x: ("nodes", true),
                y: ("s", true),
                lines: vec![("one view".into(), points, false), ("goal: 10 s".into(), goal, true)],
            },
        )],
    }
    .write(&args.out())
}

fn one(nodes: usize, [within, down]: [Duration; 2], seed: u64) -> Storm {
    let case = Case { nodes, loss: 0.0, dead: 0.0, links: LINKS };
    let mut world = case.world(seed, Duration::from_secs(1));
    let mut names = world.live();
    for number in 0..RECORDS {
        let writer = names[world.rng.usize(..nodes)].clone();
        world.broadcast(&writer, &StateType::DRAIN, &format!("backend-{number}"), "draining");
    }
    world.run(Duration::from_secs(2));
    let (before, conns, begun) = (Totals::of_all(&world), world.connections_made(), world.now);
    world.rng.shuffle(&mut names);
    let mut plan = Vec::new();
    for (place, id) in names.iter().enumerate() {
        let share = u32::try_from(place).unwrap_or(0);
        let at = begun + micros(within * share / u32::try_from(nodes).unwrap_or(1));
        plan.push((at, false, id));
        plan.push((at + micros(down), true, id));
    }
    plan.sort_unstable();
    // When each node crashed, and when it restarted.
    let mut downtimes: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
    for (at, comes, id) in plan {
        world.run(Duration::from_micros(at.saturating_sub(world.now)));
        if comes {
            world.restart(id);
            downtimes.entry(id.clone()).or_default().1 = world.now;
        } else {
            world.crash(id);
            downtimes.entry(id.clone()).or_default().0 = world.now;
        }
    }
    let last = world.now;
    let (mut view_s, mut store_s) = (None, None);
    while view_s.is_none() || store_s.is_none() {
        let passed = Duration::from_micros(world.now - last);
        let now = passed.as_secs_f64();
        let (members, store) = world.convergence();
        view_s = view_s.filter(|_| members).or(members.then_some(now));
        store_s = store_s.filter(|_| store).or(store.then_some(now));
        if passed > LIMIT {
            break;
        }
        world.run(Duration::from_millis(20));
    }
    let (load, made) = (Totals::of_all(&world).since(&before), world.connections_made() - conns);
    world.run(WATCHED);
    let ghosts = names.iter().map(|observer| ghosts(&world, observer, &names)).sum();
    let (suspected, deaths) = accusations(&world, &downtimes);
    Storm {
        view_s: view_s.unwrap_or(f64::INFINITY),
        store_s: store_s.unwrap_or(f64::INFINITY),
        ghosts,
        suspected,
        deaths,
        bytes: each(load.bytes + load.sync_bytes, nodes),
        sync_bytes: each(load.sync_bytes, nodes),
        messages: each(load.messages, nodes),
        connections: each(made, nodes),
        refused: world.refused.len() as u64,
    }
}

fn ghosts(world: &World, observer: &NodeId, names: &[NodeId]) -> u64 {
    let core = &world.process(observer).core;
    let right = |id: &NodeId| {
        core.node(id).is_some_and(|info| {
            info.status == NodeStatus::Alive && info.epoch == world.process(id).core.local_node().epoch
        })
    };
    names.iter().filter(|id| !right(id)).count() as u64
}

/// Counts the suspicions and deaths of processes that were running at the time.
fn accusations(world: &World, downtimes: &BTreeMap<NodeId, (u64, u64)>) -> (u64, u64) {
    let (mut suspected, mut deaths) = (0, 0);
    for (at, event) in world.procs.iter().flat_map(|process| &process.record.events) {
        let EventData::Member { info, .. } = &event.data else { continue };
        let present = world.process(&info.node_id);
        let (down, up) = downtimes[&info.node_id];
        let ran = if info.epoch == present.epoch { *at >= up } else { *at < down };
        if ran {
            suspected += u64::from(event.kind == EventKind::NodeSuspect);
            deaths += u64::from(event.kind == EventKind::NodeDead);
        }
    }
    (suspected, deaths)
}
