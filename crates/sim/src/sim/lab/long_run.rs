//! `simulate run`: runs the fault scenario over many seeds with all checks enabled, and reports
//! costs and failures.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use phalanx_node::util::clock;

use super::{
    Args, Command, Failure, parallel,
    table::{Table, describe_seconds, sorted_seconds},
};
use crate::sim::{fault_kinds::ScheduledFault, fault_scenario};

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

/// The minimum size of a run, below which partitions and other faults cannot occur.
const NODES_MIN: usize = 3;
const SPAN_MIN: Duration = Duration::from_secs(1);

/// The result and cost of one seed.
struct Run {
    outcome: Result<fault_scenario::FaultOutcome, String>,
    elapsed: Duration,
    virtual_time: Duration,
    steps: u64,
    inputs: u64,
    messages: u64,
    bytes: u64,
    node_seconds: f64,
    faults: u64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let overlay_degree = args.get("kept")?;
    let seeds: Vec<u64> = args.seeds()?.collect();
    let nodes = args.get("nodes")?;
    let span = args.span("span")?;
    let trace = args.text("trace") == "yes";
    if seeds.is_empty() || nodes < NODES_MIN || span < SPAN_MIN {
        let seconds_min = SPAN_MIN.as_secs();
        let message = format!("a run needs a seed, {NODES_MIN} nodes and {seconds_min} s at least");
        return Err(message.into());
    }

    let kinds = args.kinds("troubles", ScheduledFault::all().collect())?;

    if !trace {
        parallel::silence_panics();
    }

    let started_at = clock::monotonic();
    let threads = args.get("threads")?;
    let runs = parallel::run_jobs("seeds", threads, &seeds, |seed| {
        let cluster_shape = (nodes, overlay_degree);
        run_seed(*seed, cluster_shape, span, kinds.as_ref(), trace)
    });
    let elapsed = started_at.elapsed();

    println!("{}", summary(&runs, elapsed));
    let arguments = args.command_line(&["nodes", "kept", "span", "troubles"]);
    let command = format!("run {arguments}");
    parallel::report_failures(&command, &seeds, runs.iter().map(|run| &run.outcome))
}

fn run_seed(
    seed: u64,
    (nodes, overlay_degree): (usize, usize),
    span: Duration,
    kinds: Option<&BTreeSet<ScheduledFault>>,
    trace: bool,
) -> Run {
    let started_at = clock::monotonic();
    let (world, outcome) = parallel::run_checked(seed, trace, |world| {
        world.settings.overlay_degree = overlay_degree;
        fault_scenario::run_with_faults(world, nodes, span, kinds)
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
        elapsed: started_at.elapsed(),
        virtual_time,
        steps: world.steps,
        inputs: world.inputs,
        messages: counters.iter().map(|counters| counters.messages_sent).sum(),
        bytes: counters.iter().map(|counters| counters.bytes_sent).sum(),
        node_seconds,
        faults: world.total_faults(),
    }
}

fn summary(runs: &[Run], elapsed: Duration) -> String {
    let passed: Vec<_> = runs
        .iter()
        .filter_map(|run| run.outcome.as_ref().ok())
        .collect();
    let totals = totals_table(runs, &passed, elapsed).to_markdown();

    let mut worlds_by_kind: BTreeMap<ScheduledFault, u64> = BTreeMap::new();
    for kind in passed.iter().flat_map(|outcome| &outcome.fault_kinds) {
        *worlds_by_kind.entry(*kind).or_default() += 1;
    }
    let counts: Vec<_> = worlds_by_kind
        .iter()
        .map(|(kind, count)| format!("{kind:?} {count}"))
        .collect();

    format!("{totals}\nworlds with each trouble: {}", counts.join(", "))
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn totals_table(
    runs: &[Run],
    passed: &[&fault_scenario::FaultOutcome],
    elapsed: Duration,
) -> Table {
    let sum = |field: fn(&Run) -> u64| runs.iter().map(field).sum::<u64>() as f64;
    let seconds = elapsed.as_secs_f64();
    let core_seconds: f64 = runs.iter().map(|run| run.elapsed.as_secs_f64()).sum();
    let virtual_seconds: f64 = runs.iter().map(|run| run.virtual_time.as_secs_f64()).sum();
    let node_seconds: f64 = runs.iter().map(|run| run.node_seconds).sum();

    let virtual_hours = virtual_seconds / 3_600.0;
    let speedup = virtual_seconds / core_seconds;
    let step_rate = sum(|run| run.steps) / core_seconds;
    let message_rate = sum(|run| run.messages) / node_seconds;
    let byte_rate = sum(|run| run.bytes) / node_seconds;

    let failures = runs.len() - passed.len();
    let writes: u64 = passed.iter().map(|outcome| outcome.writes).sum();
    let agreement = sorted_seconds(passed.iter().map(|outcome| outcome.agreed_after));

    let mut table = Table::new(&["of all worlds", ""]);
    let mut row = |label: &str, value: String| table.add_row(vec![label.into(), value]);
    row("seeds, failed", format!("{}, {failures}", runs.len()));
    row("virtual time", format!("{virtual_hours:.1} h"));
    row(
        "taken",
        format!("{seconds:.1} s, {core_seconds:.1} s of cores"),
    );
    row("virtual to real, on one core", format!("{speedup:.0}"));
    row("steps per second of one core", format!("{step_rate:.0}"));
    row("inputs to cores", format!("{:.0}", sum(|run| run.inputs)));
    row("messages per node and second", format!("{message_rate:.2}"));
    row("bytes per node and second", format!("{byte_rate:.0}"));
    row("faults injected", format!("{:.0}", sum(|run| run.faults)));
    row("writes", writes.to_string());
    row("agreement after the troubles", describe_seconds(&agreement));
    table
}
