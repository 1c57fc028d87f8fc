//! `simulate dissemination`: measures the time for one update to reach all live nodes, against a model and plain
//! gossip.

use std::time::Duration;

use super::{
    Args, Command, Failure,
    cases::{Case, LINKS, Totals, each, peak_memory, some_of},
    crew,
    plot::{Figure, Line},
    report::{ExperimentPage, command_line},
    table::{Table, percentile, sorted},
    ticks,
};
use crate::{StateType, dev::sim::World};

pub(super) const COMMAND: Command = Command {
    name: "dissemination",
    about: "one small update to all, by size, loss and undetected dead nodes; writes dissemination.*",
    options: &[
        ("nodes", "8,32,128,512,1000,4096,10000", "sizes of the cluster"),
        ("loss", "0,1,5", "lost datagrams, in percent"),
        ("dead", "0,1,5", "nodes that crash just before, in percent"),
        ("runs", "20", "updates for each case of less than 1,000 nodes; half of them for 1,000"),
        ("goal-runs", "100", "updates for the goal's case: 1,000 nodes, 1 % lost, 1 % dead"),
        ("large-runs", "1", "updates for some cases of 4,096 nodes; one for more"),
        ("threads", "1", "simulations run in parallel"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

const BEFORE: &str = "\
A node of a formed cluster writes one record of 16 bytes. The time until every live node has it is sampled every 25 \
µs. Links take 0.25 ms ± 20 % each way. The dead nodes crash at the moment of the write; shares below one node are \
omitted. The mesh is full up to 32 nodes. Larger clusters have the overlay, of 16 connections \
per node; 1,000 nodes also run as a full mesh (links 999). Each update gets a new cluster, except that up to ten \
share one if no node is dead and loss is at most 1 %. With few runs, p99 is the maximum. *Copies* are hand-offs per \
live node in the first 25 ms, including retries and those to dead nodes. *Duplicates* reached a node that had the \
update. *Bytes* are per live node, less idle traffic, in the same 25 ms, and *with digests* until every node has had \
a gossip tick. *Given up* counts hand-offs left to gossip after five tries, nearly all to dead nodes.

References: the *model* is the delegated spread without this core, for k = 4 and k = 8: median / 99th percentile or \
worst, copies. *Ticks* is gossip by memberlist's rule, simulated with the same losses: 200 ms, 3 peers, each node \
sends 4·⌈log10(n + 1)⌉ times. *Never* means that this missed some nodes, which memberlist leaves to its push-pull.";
const AFTER: &str = "\
The spread takes milliseconds where ticks take hundreds of them, and about one copy for each node where ticks take \
4·⌈log10(n + 1)⌉. Bytes with digests are two thirds more than without: each node sends one digest to two others. At \
5 % dead, most extra copies go to dead nodes: a range with a single silent member is tried five times.

Three rules keep the worst case short: retries alternate between the members of a range; ranges are cut \
so that each has a connected member; and if that one is silent, the range goes to the connected member nearest to it.

The simulator's peak memory per node, by cluster size: MEMORY.";

/// Cluster sizes from which `goal-runs` applies, `large-runs` applies, and there is a single run.
const SIZES: [usize; 3] = [1_000, 2_000, 8_000];
/// The cases for the two largest classes: percent lost, percent dead.
const LARGE_CASES: &[(u32, u32)] = &[(0, 0), (1, 1), (1, 5), (5, 5)];
const HUGE_CASES: &[(u32, u32)] = &[(0, 0), (1, 1), (1, 5)];
/// Updates per cluster without dead nodes. Reusing it saves the time to form it.
const UPDATES: u64 = 10;
/// All hand-offs between connected nodes have come to their end by then, and no suspicion has begun.
const SPREAD_OVER: Duration = Duration::from_millis(25);
/// By then every node has had a gossip tick.
const TICKS_OVER: Duration = Duration::from_millis(260);
/// An update that has not come everywhere by then counts as lost.
const LIMIT: Duration = Duration::from_secs(60);

/// The models' results: nodes, percent lost, percent dead, median and worst or 99th percentile in ms, copies.
const MODEL: &[(usize, u32, u32, &str)] = &[
    (1_000, 0, 0, "1.13 / 1.17, 1.00"),
    (1_000, 1, 0, "3.4 / 7.1, 1.04 (k = 4)"),
    (1_000, 1, 1, "3.1 / 6.7, 1.10"),
    (1_000, 1, 5, "4.8 / 8.8, 1.43"),
    (1_000, 5, 1, "5.1 / 8.8, 1.30"),
    (10_000, 0, 0, "1.43 / 1.46, 1.00"),
    (10_000, 1, 0, "5.5 / 5.6, 1.06 (k = 4)"),
    (10_000, 1, 1, "5.3 / 7.1, 1.12"),
    (10_000, 1, 5, "9.5 / 18, 1.32 (k = 4)"),
];

struct Update {
    all_ms: f64,
    copies: f64,
    duplicates: f64,
    /// Bytes sent by each live node until the spread was over.
    bytes: f64,
    /// Bytes until every node has had its gossip tick; measured only without dead nodes.
    with_digests: Option<f64>,
    given_up: u64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let runs: [u64; 3] = [args.get("runs")?, args.get("goal-runs")?, args.get("large-runs")?];
    let (losses, deads) = (args.list::<u32>("loss")?, args.list::<u32>("dead")?);
    let mut table = Table::new(&[
        "nodes",
        "links",
        "loss %",
        "dead %",
        "runs",
        "p50 ms",
        "p99 ms",
        "worst ms",
        "within 10 ms",
        "copies",
        "duplicates",
        "bytes",
        "with digests",
        "given up",
        "model",
        "ticks p50 ms",
        "ticks p99 ms",
        "ticks copies",
    ]);
    let mut lines: Vec<Line> = Vec::new();
    let mut memory = Vec::new();
    for nodes in args.list::<usize>("nodes")? {
        for (links, loss, dead) in settings(nodes, &losses, &deads) {
            let case = Case { nodes, loss: share(loss), dead: share(dead), links };
            if !case.is_possible() {
                continue;
            }
            let count = updates_of(&case, (loss, dead), runs);
            let name = format!("{nodes} nodes, loss {loss} %, dead {dead} %");
            let updates = measure(&name, &case, count, args.get("threads")?);
            let seeds: Vec<u64> = (0..count).collect();
            let ticks = crew::work("ticks", 1, &seeds, |seed| ticks::spread(&case, *seed));
            row(&mut table, &case, (loss, dead), &updates, &ticks);
            if (loss, dead) == (0, 0) || (loss, dead) == (1, 1) || (loss, dead) == (5, 5) {
                let all = sorted(updates.iter().map(|update| update.all_ms).collect());
                let by_ticks = sorted(ticks.iter().map(|spread| spread.all_ms).collect());
                let of = if links > LINKS { ", full mesh" } else { "" };
                let what = format!("loss {loss} %, dead {dead} %");
                add(&mut lines, &format!("p50, {what}{of}"), nodes, percentile(&all, 50.0), false);
                add(&mut lines, &format!("ticks, {what}{of}"), nodes, percentile(&by_ticks, 50.0), true);
            }
        }
        if let Some(peak) = peak_memory() {
            let of_each = each(peak, nodes) / 1_024.0 / args.get::<f64>("threads")?;
            memory.push(format!("{of_each:.0} KiB of {nodes}"));
        }
    }
    ExperimentPage {
        name: "dissemination",
        title: "One small update to every node",
        command: command_line(COMMAND.name, &format!("--nodes {}", args.text("nodes"))),
        before: BEFORE.into(),
        table,
        after: AFTER.replace("MEMORY", &memory.join(", ")),
        figures: vec![(
            "time",
            Figure {
                title: "Until every live node has it (link delay 0.25 ms)",
                x: ("nodes", true),
                y: ("ms", true),
                lines,
            },
        )],
    }
    .write(&args.out())
}

/// Limits of connections, losses and dead nodes to be tried at that size.
fn settings(nodes: usize, losses: &[u32], deads: &[u32]) -> Vec<(usize, u32, u32)> {
    let cases = losses.iter().flat_map(|loss| deads.iter().map(|dead| (*loss, *dead)));
    let among = |case: &(u32, u32)| match nodes {
        _ if nodes >= SIZES[2] => HUGE_CASES.contains(case),
        _ if nodes >= SIZES[1] => LARGE_CASES.contains(case),
        _ => true,
    };
    let mut settings: Vec<_> = cases.filter(among).map(|(loss, dead)| (LINKS, loss, dead)).collect();
    if nodes == SIZES[0] {
        let meshed: Vec<_> = settings.iter().map(|(_, loss, dead)| (nodes, *loss, *dead)).collect();
        settings.extend(meshed.into_iter().filter(|(_, loss, dead)| loss == dead && *loss < 5));
    }
    settings
}

/// The number of updates to measure: fewer in large clusters, which are slow to simulate.
fn updates_of(case: &Case, percent: (u32, u32), [runs, goal_runs, large_runs]: [u64; 3]) -> u64 {
    match case.nodes {
        nodes if nodes >= SIZES[2] => 1,
        nodes if nodes >= SIZES[1] => large_runs,
        nodes if nodes >= SIZES[0] && percent == (1, 1) && case.links == LINKS => goal_runs,
        nodes if nodes >= SIZES[0] => (runs / 2).max(1),
        _ => runs,
    }
}

fn share(percent: u32) -> f64 {
    f64::from(percent) / 100.0
}

fn measure(name: &str, case: &Case, count: u64, threads: usize) -> Vec<Update> {
    // Under heavy loss, later updates would also count false suspicions and their refutations.
    let each = if case.dead > 0.0 || case.loss > 0.02 { 1 } else { UPDATES.min(count) };
    let seeds: Vec<u64> = (0..count.div_ceil(each)).collect();
    let updates = crew::work(name, threads, &seeds, |seed| in_one_world(case, *seed, each));
    updates.into_iter().flatten().collect()
}

fn in_one_world(case: &Case, seed: u64, updates: u64) -> Vec<Update> {
    let mut world = case.world(seed, Duration::from_millis(10));
    let begun = Totals::of(&world);
    world.run(TICKS_OVER);
    let idle = Totals::of(&world).since(&begun);
    for node in some_of(&mut world, case.dead_nodes()) {
        world.crash(&node);
    }
    (0..updates).map(|number| one_update(&mut world, number, &idle)).collect()
}

fn one_update(world: &mut World, number: u64, idle: &Totals) -> Update {
    let live = world.live();
    let origin = live[world.rng.usize(..live.len())].clone();
    let key = format!("backend-{number}");
    let before = Totals::of(world);
    let begun = world.now;
    world.broadcast(&origin, &StateType::DRAIN, &key, "draining: true  ");
    let mut missing: Vec<_> = live.iter().map(|id| world.pid_of(id)).collect();
    let mut spread = None;
    let mut all = None;
    loop {
        let passed = Duration::from_micros(world.now - begun);
        missing.retain(|pid| world.procs[*pid].core.get(&StateType::DRAIN, &key).is_none());
        if missing.is_empty() && all.is_none() {
            all = Some(passed);
        }
        if passed >= SPREAD_OVER && spread.is_none() {
            spread = Some(Totals::of(world).since(&before));
        }
        if passed >= TICKS_OVER && (all.is_some() || passed >= LIMIT) {
            break;
        }
        let look = match passed.as_micros() {
            _ if all.is_some() && spread.is_some() => TICKS_OVER.saturating_sub(passed),
            0..20_000 => Duration::from_micros(25),
            20_000..200_000 => Duration::from_micros(250),
            _ => Duration::from_millis(2),
        };
        world.run(look);
    }
    let (after, nodes) = (Totals::of(world).since(&before), live.len());
    let spread = spread.unwrap_or(after);
    let idle_bytes = each(idle.bytes, world.procs.len());
    let passed = Duration::from_micros(world.now - begun).as_secs_f64();
    let idle_for = |seconds: f64| idle_bytes * seconds / TICKS_OVER.as_secs_f64();
    let with_digests = each(after.bytes, nodes) - idle_for(passed);
    Update {
        all_ms: all.map_or(f64::INFINITY, |all| all.as_secs_f64() * 1_000.0),
        copies: each(spread.copies, nodes),
        duplicates: each(spread.duplicates, nodes),
        bytes: each(spread.bytes, nodes) - idle_for(SPREAD_OVER.as_secs_f64()),
        with_digests: (nodes == world.procs.len()).then_some(with_digests),
        given_up: after.given_up,
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts of runs")]
fn row(
    table: &mut Table,
    case: &Case,
    (loss, dead): (u32, u32),
    updates: &[Update],
    ticks: &[ticks::GossipRun],
) {
    let all = sorted(updates.iter().map(|update| update.all_ms).collect());
    let by_ticks = sorted(ticks.iter().map(|spread| spread.all_ms).collect());
    let mean = |of: &dyn Fn(&Update) -> f64| updates.iter().map(of).sum::<f64>() / updates.len() as f64;
    let model = MODEL.iter().find(|(nodes, l, d, _)| (*nodes, *l, *d) == (case.nodes, loss, dead));
    let digests: Vec<f64> = updates.iter().filter_map(|update| update.with_digests).collect();
    let digests = if digests.is_empty() {
        "–".into()
    } else {
        format!("{:.0}", digests.iter().sum::<f64>() / digests.len() as f64)
    };
    let within = all.iter().filter(|ms| **ms <= 10.0).count();
    table.row(vec![
        case.nodes.to_string(),
        if case.nodes <= 2 * case.links { case.nodes - 1 } else { case.links }.to_string(),
        loss.to_string(),
        dead.to_string(),
        updates.len().to_string(),
        format!("{:.2}", percentile(&all, 50.0)),
        format!("{:.2}", percentile(&all, 99.0)),
        format!("{:.2}", percentile(&all, 100.0)),
        format!("{within} of {}", all.len()),
        format!("{:.3}", mean(&|update| update.copies)),
        format!("{:.3}", mean(&|update| update.duplicates)),
        format!("{:.0}", mean(&|update| update.bytes)),
        digests,
        updates.iter().map(|update| update.given_up).sum::<u64>().to_string(),
        model.map_or("–", |(.., text)| *text).to_owned(),
        ms(percentile(&by_ticks, 50.0)),
        ms(percentile(&by_ticks, 99.0)),
        format!("{:.1}", ticks.iter().map(|spread| spread.copies).sum::<f64>() / ticks.len() as f64),
    ]);
}

fn ms(value: f64) -> String {
    if value.is_finite() { format!("{value:.0}") } else { "never".into() }
}

#[expect(clippy::cast_precision_loss, reason = "a count of nodes")]
fn add(lines: &mut Vec<Line>, name: &str, nodes: usize, ms: f64, reference: bool) {
    match lines.iter_mut().find(|(of, ..)| of == name) {
        Some((_, points, _)) => points.push((nodes as f64, ms)),
        None => lines.push((name.to_owned(), vec![(nodes as f64, ms)], reference)),
    }
}
