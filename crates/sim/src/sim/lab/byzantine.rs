//! `simulate byzantine`: runs the Byzantine scenario over many seeds, and counts the lies and the
//! refusals.

use std::{collections::BTreeMap, time::Duration};

use phalanx_node::util::clock;
use phalanx_proto::proto::ProtoCounters;

use super::{
    Args, Command, Failure, parallel,
    table::{Table, describe_seconds, sorted_seconds},
};
use crate::sim::{
    byzantine::scenario::{ByzantineOptions, ByzantineOutcome, run_with_adversary},
    fault_kinds::Lie,
};

pub(super) const COMMAND: Command = Command {
    name: "byzantine",
    about: "small clusters with one member that lies in ways drawn from each seed, with every check on",
    options: &[
        ("seeds", "0..8", "sim seeds, a range or one"),
        (
            "nodes",
            "drawn",
            "cluster size, the liar among them; each seed draws 4 to 8",
        ),
        (
            "span",
            "10m",
            "virtual time for which it lies, such as 90s or 1h",
        ),
        (
            "lies",
            "drawn",
            "by each seed; or `all`, or a list such as Forgets,Spreads",
        ),
        (
            "signed",
            "drawn",
            "yes or no: whether all records are signed; each seed draws",
        ),
        ("threads", "2", "simulations run in parallel"),
        ("trace", "no", "yes prints every step"),
    ],
    run,
};

/// In a smaller cluster, nodes can identify neither the adversary nor their own isolation.
const NODES_MIN: usize = 4;

type CounterReader = fn(&ProtoCounters) -> u64;

/// The counters of input that honest nodes refused.
const REFUSALS: [(&str, CounterReader); 18] = [
    ("malformed messages", |counters| counters.malformed),
    ("violations", |counters| counters.violations),
    ("parts of a later version", |counters| {
        counters.parts_skipped
    }),
    ("claims over a limit", |counters| counters.claims_refused),
    ("claims forged", |counters| counters.claims_forged),
    ("accusations ignored", |counters| {
        counters.accusations_ignored
    }),
    ("unsolicited answers", |counters| counters.answers_ignored),
    ("requests to ping", |counters| counters.helps_refused),
    ("records over a limit", |counters| counters.records_refused),
    ("records forged", |counters| counters.records_forged),
    ("records unsigned", |counters| counters.records_unsigned),
    ("records unproved", |counters| counters.records_unproved),
    ("batches not passed on", |counters| {
        counters.batches_withheld
    }),
    ("reports of old deletions", |counters| {
        counters.bygone_refused
    }),
    ("exchanges refused or stalled", |counters| {
        counters.exchanges_refused + counters.exchanges_stalled
    }),
    ("lists bad or unasked", |counters| {
        counters.lists_bad + counters.lists_unasked
    }),
    ("impersonations", |counters| counters.impersonations),
    ("conflicts over the own id", |counters| counters.conflicts),
];

/// The result and cost of one seed.
struct Run {
    outcome: Result<ByzantineOutcome, String>,
    elapsed: Duration,
    virtual_time: Duration,
    lies_sent: BTreeMap<Lie, u64>,
    refusals: Vec<u64>,
}

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = args.seeds()?.collect();
    let span = args.span("span")?;
    let trace = args.text("trace") == "yes";
    let options = parse_options(args)?;
    if seeds.is_empty() || options.nodes.is_some_and(|nodes| nodes < NODES_MIN) {
        return Err(format!("a run needs a seed and {NODES_MIN} nodes at least").into());
    }

    if !trace {
        parallel::silence_panics();
    }

    let started_at = clock::monotonic();
    let threads = args.get("threads")?;
    let runs = parallel::run_jobs("seeds", threads, &seeds, |seed| {
        run_seed(*seed, span, &options, trace)
    });

    println!("{}", summary(&runs, started_at.elapsed()));
    let arguments = args.command_line(&["nodes", "span", "lies", "signed"]);
    let command = format!("byzantine {arguments}");
    parallel::report_failures(&command, &seeds, runs.iter().map(|run| &run.outcome))
}

fn parse_options(args: &Args) -> Result<ByzantineOptions, Failure> {
    let signed = match args.text("signed") {
        "drawn" => None,
        "yes" => Some(true),
        "no" => Some(false),
        other => return Err(format!("--signed is yes, no or drawn, not {other}").into()),
    };

    let nodes = match args.text("nodes") {
        "drawn" => None,
        _ => Some(args.get("nodes")?),
    };

    let lies = args.kinds("lies", Lie::all().collect())?;

    Ok(ByzantineOptions {
        nodes,
        lies,
        signed,
    })
}

fn run_seed(seed: u64, span: Duration, options: &ByzantineOptions, trace: bool) -> Run {
    let started_at = clock::monotonic();
    let (world, outcome) = parallel::run_checked(seed, trace, |world| {
        run_with_adversary(world, span, options)
    });
    let outcome = outcome.map_err(|reason| format!("{reason}\n{}\n", world.last_lines()));

    let elapsed = started_at.elapsed();
    let refusals = REFUSALS
        .iter()
        .map(|(_, read)| world.sum_counter(read))
        .collect();

    Run {
        outcome,
        elapsed,
        virtual_time: Duration::from_micros(world.now),
        lies_sent: world.lies_sent().clone(),
        refusals,
    }
}

fn summary(runs: &[Run], elapsed: Duration) -> String {
    let passed: Vec<_> = runs
        .iter()
        .filter_map(|run| run.outcome.as_ref().ok())
        .collect();

    let totals = totals_table(runs, &passed, elapsed).to_markdown();
    let lies = lies_table(runs, &passed).to_markdown();
    let refusals = refusals_table(runs).to_markdown();
    format!("{totals}\n{lies}\n{refusals}")
}

fn totals_table(runs: &[Run], passed: &[&ByzantineOutcome], elapsed: Duration) -> Table {
    let failures = runs.len() - passed.len();
    let minutes = elapsed.as_secs_f64() / 60.0;
    let core_seconds: f64 = runs.iter().map(|run| run.elapsed.as_secs_f64()).sum();
    let virtual_seconds: f64 = runs.iter().map(|run| run.virtual_time.as_secs_f64()).sum();
    let core_minutes = core_seconds / 60.0;
    let hours = virtual_seconds / 3_600.0;
    let hours_per_core_minute = hours / core_minutes;

    let signed_worlds = passed.iter().filter(|outcome| outcome.signed).count();
    let writes: u64 = passed.iter().map(|outcome| outcome.writes).sum();
    let arrival = sorted_seconds(passed.iter().map(|outcome| outcome.slowest_propagation));
    let agreement = sorted_seconds(passed.iter().map(|outcome| outcome.agreed_after));

    let mut table = Table::new(&["of all worlds", ""]);
    let mut row = |label: &str, value: String| table.add_row(vec![label.into(), value]);
    row("seeds, failed", format!("{}, {failures}", runs.len()));
    row("cluster-hours", format!("{hours:.1}"));
    row(
        "taken",
        format!("{minutes:.1} min, {core_minutes:.1} min of cores"),
    );
    row(
        "cluster-hours in a minute of one core",
        format!("{hours_per_core_minute:.1}"),
    );
    row("worlds with signed records", signed_worlds.to_string());
    row("writes", writes.to_string());
    row(
        "the slowest arrival of each world",
        describe_seconds(&arrival),
    );
    row(
        "agreement after the revocation",
        describe_seconds(&agreement),
    );
    table
}

fn lies_table(runs: &[Run], passed: &[&ByzantineOutcome]) -> Table {
    let mut table = Table::new(&["kind of lie", "worlds", "sent"]);
    for lie in Lie::all() {
        let worlds = passed
            .iter()
            .filter(|outcome| outcome.lies.contains(&lie))
            .count();
        let count: u64 = runs.iter().filter_map(|run| run.lies_sent.get(&lie)).sum();
        table.add_row(vec![
            format!("{lie:?}"),
            worlds.to_string(),
            count.to_string(),
        ]);
    }

    table
}

fn refusals_table(runs: &[Run]) -> Table {
    let mut table = Table::new(&["refused by the honest", ""]);
    for (index, (label, _)) in REFUSALS.iter().enumerate() {
        let count: u64 = runs.iter().map(|run| run.refusals[index]).sum();
        table.add_row(vec![(*label).into(), count.to_string()]);
    }

    table
}
