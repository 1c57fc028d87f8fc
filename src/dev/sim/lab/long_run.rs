//! `simulate run`: runs the fault scenario over many seeds with all checks on, and reports costs
//! and failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Args, Command, Failure, parallel,
    table::{Table, percentile, sorted},
};
use crate::{
    dev::sim::{fault_kinds::Trouble, fault_scenario},
    util::clock,
};

pub(super) const COMMAND: Command = Command {
    name: "run",
    about: "clusters under faults drawn from each seed, with every check on",
    options: &[
        ("seeds", "0..8", "sim seeds, a range or one"),
        ("nodes", "32", "cluster size"),
        ("kept", "16", "`kept-connections`"),
        (
            "span",
            "10m",
            "virtual duration of the faults, such as 90s or 1h",
        ),
        (
            "troubles",
            "drawn",
            "by each seed; or `all`, or a list such as Crashes,Twins",
        ),
        ("threads", "2", "simulations run in parallel"),
        ("trace", "no", "yes prints every step"),
    ],
    run,
};

/// The smallest run in which partitions and other faults can occur.
const NODES_MIN: usize = 3;
const SPAN_MIN: Duration = Duration::from_secs(1);

/// The result and cost of one seed.
struct Run {
    outcome: Result<fault_scenario::StormOutcome, String>,
    taken: Duration,
    lived: Duration,
    steps: u64,
    inputs: u64,
    messages: u64,
    bytes: u64,
    node_seconds: f64,
    faults: u64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let kept_connections = args.get("kept")?;
    let seeds: Vec<u64> = args.seeds()?.collect();
    let (nodes, span, trace) = (
        args.get("nodes")?,
        args.span("span")?,
        args.text("trace") == "yes",
    );
    if seeds.is_empty() || nodes < NODES_MIN || span < SPAN_MIN {
        return Err(format!(
            "a run needs a seed, {NODES_MIN} nodes and {} s at least",
            SPAN_MIN.as_secs()
        )
        .into());
    }
    let kinds = args.kinds("troubles", Trouble::all().collect())?;
    if !trace {
        std::panic::set_hook(Box::new(|_| {})); // failures are reported once, at the end
    }
    let started_at = clock::monotonic();
    let runs = parallel::work("seeds", args.get("threads")?, &seeds, |seed| {
        run_seed(
            *seed,
            (nodes, kept_connections),
            span,
            kinds.as_ref(),
            trace,
        )
    });
    let elapsed = started_at.elapsed();
    println!("{}", summary(&runs, elapsed));
    let command = format!("run {}", args.quote(&["nodes", "kept", "span", "troubles"]));
    parallel::report_failures(&command, &seeds, runs.iter().map(|run| &run.outcome))
}

fn run_seed(
    seed: u64,
    (nodes, kept_connections): (usize, usize),
    span: Duration,
    kinds: Option<&BTreeSet<Trouble>>,
    trace: bool,
) -> Run {
    let started_at = clock::monotonic();
    let (world, outcome) = parallel::run_checked(seed, trace, |world| {
        world.settings.kept_connections = kept_connections;
        fault_scenario::storm(world, nodes, span, kinds)
    });
    let counters: Vec<_> = world
        .procs
        .iter()
        .map(|process| process.core.counters())
        .collect();
    let virtual_time = Duration::from_micros(world.now);
    #[expect(clippy::cast_precision_loss, reason = "a cluster has few nodes")]
    let node_seconds = virtual_time.as_secs_f64() * nodes as f64;
    Run {
        outcome,
        taken: started_at.elapsed(),
        lived: virtual_time,
        steps: world.steps,
        inputs: world.inputs,
        messages: counters.iter().map(|counters| counters.messages_sent).sum(),
        bytes: counters.iter().map(|counters| counters.bytes_sent).sum(),
        node_seconds,
        faults: world.injected(),
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn summary(runs: &[Run], elapsed: Duration) -> String {
    let sum = |of: fn(&Run) -> u64| runs.iter().map(of).sum::<u64>() as f64;
    let core_seconds: f64 = runs.iter().map(|run| run.taken.as_secs_f64()).sum();
    let lived: f64 = runs.iter().map(|run| run.lived.as_secs_f64()).sum();
    let node_seconds: f64 = runs.iter().map(|run| run.node_seconds).sum();
    let good: Vec<_> = runs
        .iter()
        .filter_map(|run| run.outcome.as_ref().ok())
        .collect();
    let agreed = sorted(
        good.iter()
            .map(|outcome| outcome.agreed_after.as_secs_f64())
            .collect(),
    );
    let mut drawn: BTreeMap<Trouble, u64> = BTreeMap::new();
    for trouble in good.iter().flat_map(|outcome| &outcome.troubles) {
        *drawn.entry(*trouble).or_default() += 1;
    }
    let mut table = Table::new(&["of all worlds", ""]);
    let mut row = |what: &str, value: String| table.row(vec![what.into(), value]);
    row(
        "seeds, failed",
        format!("{}, {}", runs.len(), runs.len() - good.len()),
    );
    row("virtual time", format!("{:.1} h", lived / 3_600.0));
    row(
        "taken",
        format!(
            "{:.1} s, {core_seconds:.1} s of cores",
            elapsed.as_secs_f64()
        ),
    );
    row(
        "virtual to real, on one core",
        format!("{:.0}", lived / core_seconds),
    );
    row(
        "steps per second of one core",
        format!("{:.0}", sum(|run| run.steps) / core_seconds),
    );
    row("inputs to cores", format!("{:.0}", sum(|run| run.inputs)));
    row(
        "messages per node and second",
        format!("{:.2}", sum(|run| run.messages) / node_seconds),
    );
    row(
        "bytes per node and second",
        format!("{:.0}", sum(|run| run.bytes) / node_seconds),
    );
    row("faults injected", format!("{:.0}", sum(|run| run.faults)));
    row(
        "writes",
        good.iter()
            .map(|outcome| outcome.writes)
            .sum::<u64>()
            .to_string(),
    );
    row(
        "agreement after the troubles",
        format!(
            "median {:.2} s, p99 {:.2} s, worst {:.2} s",
            percentile(&agreed, 50.0),
            percentile(&agreed, 99.0),
            percentile(&agreed, 100.0)
        ),
    );
    let drawn: Vec<_> = drawn
        .iter()
        .map(|(trouble, count)| format!("{trouble:?} {count}"))
        .collect();
    format!(
        "{}\nworlds with each trouble: {}",
        table.markdown(),
        drawn.join(", ")
    )
}
