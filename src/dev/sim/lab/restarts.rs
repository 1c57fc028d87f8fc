//! `simulate restarts`: runs the rolling-restart scenario over many seeds.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Args, Command, Failure, parallel,
    table::{Table, percentile, sorted},
};
use crate::dev::sim::rollout::{self, Choice, RolloutOutcome};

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

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = args.seeds()?.collect();
    let (sizes, span) = (args.list::<usize>("nodes")?, args.span("span")?);
    if seeds.is_empty() || sizes.iter().any(|size| *size < 2) {
        return Err("there must be a seed, and two nodes at least".into());
    }
    let trace = args.text("trace") == "yes";
    if !trace {
        std::panic::set_hook(Box::new(|_| {})); // failures are reported once, at the end
    }
    let runs = parallel::work("seeds", args.get("threads")?, &seeds, |seed| {
        let size = sizes[usize::try_from(*seed).unwrap_or(0) % sizes.len()];
        let (world, outcome) =
            parallel::run_checked(*seed, trace, |world| rollout::roll_out(world, size, span));
        outcome.map(|outcome| (Duration::from_micros(world.now), outcome))
    });
    println!("{}", summary(&runs).markdown());
    parallel::report_failures(
        &format!("restarts {}", args.quote(&["nodes", "span"])),
        &seeds,
        runs.iter(),
    )
}

fn summary(runs: &[Result<(Duration, RolloutOutcome), String>]) -> Table {
    let mut by_choice: BTreeMap<Option<Choice>, Vec<&(Duration, RolloutOutcome)>> = BTreeMap::new();
    for run in runs.iter().flatten() {
        by_choice.entry(Some(run.1.choice)).or_default().push(run);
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
        let seconds = |of: fn(&RolloutOutcome) -> &Vec<Duration>| {
            let all = runs
                .iter()
                .flat_map(|(_, outcome)| of(outcome))
                .map(Duration::as_secs_f64);
            let all = sorted(all.collect());
            format!(
                "{:.2}, {:.2}",
                percentile(&all, 50.0),
                percentile(&all, 100.0)
            )
        };
        let hours: f64 = runs
            .iter()
            .map(|(lived, _)| lived.as_secs_f64() / 3_600.0)
            .sum();
        table.row(vec![
            choice.map_or("all".into(), |choice| format!("{choice:?}")),
            runs.len().to_string(),
            format!("{hours:.1}"),
            runs.iter()
                .map(|(_, outcome)| outcome.met_after.len())
                .sum::<usize>()
                .to_string(),
            runs.iter()
                .map(|(_, outcome)| outcome.acknowledged)
                .sum::<usize>()
                .to_string(),
            seconds(|outcome| &outcome.met_after),
            seconds(|outcome| &outcome.synced_after),
        ]);
    }
    table
}
