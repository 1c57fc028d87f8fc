//! `simulate connections`: measures updates, detection, idle cost and the start for several sizes of the overlay.

use std::time::Duration;

use super::{
    Args, Command, Failure,
    cases::{Case, Totals, each, some_of},
    crew,
    report::{ExperimentPage, command_line},
    table::{Table, percentile, sorted},
};
use crate::{EventKind, NodeId, NodeStatus, StateType, dev::sim::World};

pub(super) const COMMAND: Command = Command {
    name: "connections",
    about: "how few connections suffice; writes connections.*",
    options: &[
        ("nodes", "16,64,128,512,1000,4096", "sizes of the cluster"),
        ("kept", "8,16,32,64,128", "values of `kept-connections`"),
        ("runs", "5", "clusters for each case of up to 128 nodes; larger cases have one"),
        ("start-max", "1000", "the largest cluster whose start is simulated"),
        ("threads", "2", "simulations run in parallel"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

const METHOD: &str = "\
A formed cluster with links of 0.25 ms idles for two seconds and takes ten updates. Then 1 % of the packets are lost, \
and a lost handshake packet costs a second. A process is killed, and later a host falls silent. Last, 1 % of the nodes, \
and at least one, crash unnoticed before ten more updates. Times are medians until every live node knows. In the \
*start*, all nodes dial one seed at once under the same loss; its handshakes are counted for five more seconds. Bytes \
leave out QUIC's overhead, and times leave out the processor.";
const RESULT: &str = "\
The default is 16. Each further connection costs memory and a handshake at the start, and saves little but hops.";

const UPDATES: usize = 10;
const LIMIT: Duration = Duration::from_secs(60);

/// One cluster's measurements.
struct Life {
    open: f64,
    idle_bytes: f64,
    clean_ms: Vec<f64>,
    lossy_ms: Vec<f64>,
    killed_s: f64,
    silent_s: f64,
    false_deaths: usize,
}

fn run(args: &Args) -> Result<(), Failure> {
    let (sizes, runs) = (args.list::<usize>("nodes")?, args.get("runs")?);
    if runs == 0 || sizes.iter().any(|nodes| *nodes < 8) {
        return Err("there must be a run, and eight nodes at least".into());
    }
    let mut table = Table::new(&[
        "nodes",
        "kept",
        "open",
        "idle B/s",
        "update ms",
        "with loss and deaths",
        "worst",
        "killed s",
        "silent s",
        "false deaths",
        "start s",
        "handshakes each",
    ]);
    for nodes in sizes {
        let seeds: Vec<u64> = (0..if nodes <= 128 { runs } else { 1 }).collect();
        for links in args.list::<usize>("kept")? {
            let (case, name) =
                (Case { nodes, loss: 0.0, dead: 0.0, links }, format!("{nodes} nodes, {links} kept"));
            let mut row = vec![nodes.to_string(), links.to_string()];
            row.extend(cells(&crew::work(&name, args.get("threads")?, &seeds, |seed| live(&case, *seed))));
            row.extend(if nodes <= args.get("start-max")? {
                start(&case)
            } else {
                ["–"; 2].map(String::from)
            });
            table.row(row);
            if nodes <= 2 * links {
                break; // a full mesh
            }
        }
    }
    let options = ["nodes", "kept", "start-max"].map(|name| format!("--{name} {}", args.text(name)));
    ExperimentPage {
        name: "connections",
        title: "How few connections suffice",
        command: command_line(COMMAND.name, &options.join(" ")),
        before: METHOD.into(),
        table,
        after: RESULT.into(),
        figures: Vec::new(),
    }
    .write(&args.out())
}

fn cells(lives: &[Life]) -> [String; 8] {
    let median = |of: fn(&Life) -> f64| percentile(&sorted(lives.iter().map(of).collect()), 50.0);
    let clean = sorted(lives.iter().flat_map(|life| life.clean_ms.clone()).collect());
    let lossy = sorted(lives.iter().flat_map(|life| life.lossy_ms.clone()).collect());
    [
        format!("{:.0}", median(|life| life.open)),
        format!("{:.0}", median(|life| life.idle_bytes)),
        format!("{:.1}", percentile(&clean, 50.0)),
        format!("{:.1}", percentile(&lossy, 50.0)),
        format!("{:.1}", percentile(&lossy, 100.0)),
        format!("{:.2}", median(|life| life.killed_s)),
        format!("{:.1}", median(|life| life.silent_s)),
        lives.iter().map(|life| life.false_deaths).sum::<usize>().to_string(),
    ]
}

fn live(case: &Case, seed: u64) -> Life {
    let mut world = case.world(seed, Duration::from_secs(2));
    let (idle, open) = (Totals::of(&world), each(2 * world.connections_made(), case.nodes));
    let clean_ms = (0..UPDATES).map(|_| update(&mut world)).collect();
    let phase = world.rng.u64(1_000..2_000);
    world.run(Duration::from_millis(phase));
    world.link.loss = 0.01;
    let killed_s = death(&mut world, World::kill);
    let silent_s = death(&mut world, World::crash);
    for node in some_of(&mut world, case.nodes.div_ceil(100)) {
        world.crash(&node);
    }
    let lossy_ms = (0..UPDATES).map(|_| update(&mut world)).collect();
    let events = world.procs.iter().flat_map(|process| &process.record.events);
    let dead =
        events.filter(|(_, event)| event.kind == EventKind::NodeDead).flat_map(|(_, event)| &event.node_id);
    let false_deaths = dead.filter(|node| world.is_up(node)).count();
    let idle_bytes = each(idle.bytes + idle.sync_bytes, 2 * case.nodes);
    Life { open, idle_bytes, clean_ms, lossy_ms, killed_s, silent_s, false_deaths }
}

/// Milliseconds until a write is at every live node.
fn update(world: &mut World) -> f64 {
    world.run(Duration::from_millis(2));
    let (origin, key) = (some_of(world, 1).remove(0), world.now.to_string());
    world.broadcast(&origin, &StateType::DRAIN, &key, "on");
    1_000.0 * until_each(world, |world, node| world.text(node, &StateType::DRAIN, &key).is_some())
}

fn death(world: &mut World, end: fn(&mut World, &NodeId)) -> f64 {
    let victim = some_of(world, 1).remove(0);
    end(world, &victim);
    until_each(world, |world, node| world.status(node, &victim) == Some(NodeStatus::Dead))
}

/// The seconds until all see all, and the handshakes per node.
fn start(case: &Case) -> [String; 2] {
    let mut world = World::for_counting(0);
    (world.settings.kept_connections, world.link.loss) = (case.links, 0.01);
    world.start(case.nodes);
    let took = until_each(&mut world, |world, node| world.process(node).core.lives().count() == case.nodes);
    world.run(Duration::from_secs(5));
    [format!("{took:.1}"), format!("{:.0}", each(2 * world.connections_made(), case.nodes))]
}

/// The seconds until a condition has held at each live node; infinite after `LIMIT`.
fn until_each(world: &mut World, holds: impl Fn(&World, &NodeId) -> bool) -> f64 {
    let begun = world.now;
    let passed = |world: &World| Duration::from_micros(world.now - begun);
    for node in world.live() {
        while !holds(world, &node) {
            if passed(world) > LIMIT {
                return f64::INFINITY;
            }
            world.run(Duration::from_micros(25).max(passed(world) / 200));
        }
    }
    passed(world).as_secs_f64()
}
