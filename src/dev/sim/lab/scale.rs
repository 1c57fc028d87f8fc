//! `simulate scale`: measures the simulator's own speed and memory by cluster size.

use std::time::Duration;

use super::{
    Args, Command, Failure,
    cases::{Case, LINKS, Totals, each, peak_memory},
    plot::Figure,
    report::{ExperimentPage, command_line},
    table::Table,
};
use crate::{StateType, dev::sim::World, util::clock};

pub(super) const COMMAND: Command = Command {
    name: "scale",
    about: "the simulator's speed and memory with large clusters, on one core",
    options: &[
        (
            "nodes",
            "128,1000,4096,10000",
            "sizes of the cluster, the smallest first: memory counts by its peak",
        ),
        ("span", "30", "virtual seconds for 1,000 nodes; fewer for more, and at most four times as many"),
        ("writes", "10", "updates that the second half of that time brings, one by one"),
        ("seed", "0", "the sim seed"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

const BEFORE: &str = "\
Formed clusters with 16 connections per node, link delay 0.25 ms, no loss, one core. The first half of a run \
has only probes, push-pulls, gossip ticks and keep-alives; in the second, random nodes also write. *Virtual to \
real*: simulated seconds per real second, excluding setup. *Memory*: the program's peak for each node.";

const AFTER: &str = "\
These figures measure the simulator, not real nodes.

Memory for each node grows with the number of nodes, since each has a member table and its connections. Equal rows \
share their memory.";

/// The cluster size at which `span` applies unscaled.
const FULL: usize = 1_000;

/// The results of the idle or the busy half of a run.
struct Part {
    ratio: f64,
    messages: f64,
    steps: f64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let (span, writes, seed): (u64, u64, u64) = (args.get("span")?, args.get("writes")?, args.get("seed")?);
    let mut table = Table::new(&[
        "nodes",
        "formed in s",
        "idle: virtual to real",
        "messages per node and s",
        "steps/s",
        "with writes: virtual to real",
        "messages per node and s",
        "memory per node, kB",
    ]);
    let mut lines = [("idle", Vec::new()), ("with writes", Vec::new())];
    for nodes in args.list::<usize>("nodes")? {
        let begun = clock::monotonic();
        let case = Case { nodes, loss: 0.0, dead: 0.0, links: LINKS };
        let mut world = case.world(seed, Duration::ZERO);
        let formed = begun.elapsed();
        // A formed cluster starts all timers at once, so the first period is not counted.
        world.run(Duration::from_secs(1));
        let half = (span * FULL as u64 / nodes as u64).clamp(2, span * 4);
        let idle = measure(&mut world, half, 0);
        let busy = measure(&mut world, half, writes);
        let memory = peak_memory().map_or_else(String::new, |peak| format!("{:.0}", each(peak, nodes) / 1e3));
        for ((_, points), part) in lines.iter_mut().zip([&idle, &busy]) {
            points.push((each(nodes as u64, 1), part.ratio));
        }
        table.row(vec![
            nodes.to_string(),
            format!("{:.1}", formed.as_secs_f64()),
            format!("{:.1}", idle.ratio),
            format!("{:.1}", idle.messages),
            format!("{:.0}", idle.steps),
            format!("{:.1}", busy.ratio),
            format!("{:.1}", busy.messages),
            memory,
        ]);
        eprintln!("{nodes} nodes: done");
    }
    let lines = lines.into_iter().map(|(name, points)| (name.to_owned(), points, false)).collect();
    ExperimentPage {
        name: "scale",
        title: "Speed and memory of the simulator",
        command: command_line(COMMAND.name, &format!("--nodes {} --span {span}", args.text("nodes"))),
        before: BEFORE.into(),
        table,
        after: AFTER.into(),
        figures: vec![(
            "speed",
            Figure {
                title: "Virtual seconds for one real second, on one core",
                x: ("nodes", true),
                y: ("virtual to real", true),
                lines,
            },
        )],
    }
    .write(&args.out())
}

/// Runs for `seconds` with evenly spaced writes.
fn measure(world: &mut World, seconds: u64, writes: u64) -> Part {
    let (before, steps, begun) = (Totals::of(world), world.steps, clock::monotonic());
    let wait = Duration::from_secs(seconds) / u32::try_from(writes).unwrap_or(u32::MAX).max(1);
    for number in 0..writes.max(1) {
        if writes > 0 {
            let node = world.names[world.rng.usize(..world.names.len())].clone();
            world.broadcast(&node, &StateType::HEALTH, &format!("backend-{number}"), "up");
        }
        world.run(wait);
    }
    let (taken, nodes) = (begun.elapsed().as_secs_f64(), world.names.len());
    let messages = Totals::of(world).since(&before).messages;
    let seconds = Duration::from_secs(seconds).as_secs_f64();
    Part {
        ratio: seconds / taken,
        messages: each(messages, nodes) / seconds,
        steps: each(world.steps - steps, 1) / taken,
    }
}
