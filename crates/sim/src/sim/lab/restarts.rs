//! `simulate restarts`: runs the rolling-restart scenario over many seeds.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Args, Command, Failure, parallel,
    table::{Table, percentile, sorted_seconds},
};
use crate::sim::rollout::{self, RolloutOutcome, SeedChoice};

pub(super) const COMMAND: Command = Command {
    name: "restarts",
    about: "rolling restarts with every choice of seed nodes; no acknowledged write may be lost",
    options: &[
        ("seeds", "0..100", "sim seeds, a range or one"),
        ("nodes", "2,3,5", "sizes of clusters, by turns"),
        ("span", "10m", "virtual time of each, such as 90s or 1h"),
        ("threads", "2", "simulations run in parallel"),
        ("trace", "no", "yes prints every step"),
    ],
    run,
};

/// The result of a seed that had no violation.
struct Run {
    virtual_time: Duration,
    outcome: RolloutOutcome,
}

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = args.seeds()?.collect();
    let sizes: Vec<usize> = args.list("nodes")?;
    let span = args.span("span")?;
    if seeds.is_empty() || sizes.iter().any(|size| *size < 2) {
        return Err("there must be a seed, and two nodes at least".into());
    }

    let trace = args.text("trace") == "yes";
    if !trace {
        parallel::silence_panics();
    }

    let threads = args.get("threads")?;
    let runs = parallel::run_jobs("seeds", threads, &seeds, |seed| {
        // Consecutive seeds take the sizes in turn.
        let seed_index = usize::try_from(*seed).unwrap_or(0);
        let size = sizes[seed_index % sizes.len()];
        run_seed(*seed, size, span, trace)
    });

    println!("{}", summary(&runs).to_markdown());
    let command = format!("restarts {}", args.command_line(&["nodes", "span"]));
    parallel::report_failures(&command, &seeds, runs.iter())
}

fn run_seed(seed: u64, nodes: usize, span: Duration, trace: bool) -> Result<Run, String> {
    let (world, outcome) =
        parallel::run_checked(seed, trace, |world| rollout::roll_out(world, nodes, span));
    let outcome = outcome?;

    Ok(Run {
        virtual_time: Duration::from_micros(world.now),
        outcome,
    })
}

fn summary(runs: &[Result<Run, String>]) -> Table {
    // The runs by their choice of seed nodes. The key `None` collects all runs.
    let mut by_choice: BTreeMap<Option<SeedChoice>, Vec<&Run>> = BTreeMap::new();
    for run in runs.iter().flatten() {
        let choice = Some(run.outcome.choice);
        by_choice.entry(choice).or_default().push(run);
        by_choice.entry(None).or_default().push(run);
    }

    let mut table = Table::new(&[
        "seeds",
        "clusters",
        "hours",
        "restarts",
        "writes acknowledged",
        "back after s: median, worst",
        "in sync after s: median, worst",
    ]);
    for (choice, runs) in by_choice {
        table.add_row(summary_row(choice, &runs));
    }

    table
}

fn summary_row(choice: Option<SeedChoice>, runs: &[&Run]) -> Vec<String> {
    let label = choice.map_or("all".into(), |choice| format!("{choice:?}"));
    let hours: f64 = runs
        .iter()
        .map(|run| run.virtual_time.as_secs_f64() / 3_600.0)
        .sum();
    let restarts: usize = runs
        .iter()
        .map(|run| run.outcome.rejoined_after.len())
        .sum();
    let writes: usize = runs.iter().map(|run| run.outcome.acknowledged).sum();
    let rejoin_times = runs.iter().flat_map(|run| &run.outcome.rejoined_after);
    let sync_times = runs.iter().flat_map(|run| &run.outcome.synced_after);

    vec![
        label,
        runs.len().to_string(),
        format!("{hours:.1}"),
        restarts.to_string(),
        writes.to_string(),
        median_and_worst(rejoin_times),
        median_and_worst(sync_times),
    ]
}

fn median_and_worst<'a>(durations: impl Iterator<Item = &'a Duration>) -> String {
    let seconds = sorted_seconds(durations.copied());
    let median = percentile(&seconds, 50.0);
    let worst = percentile(&seconds, 100.0);
    format!("{median:.2}, {worst:.2}")
}
