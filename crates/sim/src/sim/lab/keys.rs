//! `simulate keys`: runs the scenario of permanent and deleted keys for each seed, and prints how
//! to replay each violation.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use super::{
    Args, Command, Failure, parallel,
    table::{Table, full_hours},
};
use crate::sim::{World, keys::run_key_scenario};

pub(super) const COMMAND: Command = Command {
    name: "keys",
    about: "old state files, wrong clocks, NAT, slow links and the other faults; no key may be lost or come back",
    options: &[
        ("seeds", "0..60", "sim seeds, a range or one"),
        ("span", "600s", "virtual time of each, such as 90s or 1h"),
        ("threads", "2", "worlds at a time"),
        ("trace", "no", "yes prints every step"),
    ],
    run,
};

/// The totals of a seed that had no violation.
struct Run {
    /// The virtual time, in microseconds.
    micros: u64,
    keys_written: u64,
    keys_deleted: u64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = args.seeds()?.collect();
    let span = args.span("span")?;
    let trace = args.text("trace") == "yes";

    if !trace {
        parallel::silence_panics();
    }

    let threads = args.get("threads")?;
    let runs = parallel::run_jobs("seeds", threads, &seeds, |seed| {
        (*seed, run_seed(*seed, span, trace))
    });

    let mut failed = Vec::new();
    for (seed, outcome) in &runs {
        if let Err(reason) = outcome {
            failed.push((seed, reason));
        }
    }

    print_totals(&runs, failed.len());
    for (seed, reason) in &failed {
        println!("seed {seed}: {reason}");
    }

    let Some((seed, _)) = failed.first() else {
        return Ok(());
    };
    let replay = format!("keys --span {}s --seeds {seed} --trace yes", span.as_secs());
    let message = format!(
        "{} of {} seeds failed; the first again, with every step: {replay}",
        failed.len(),
        runs.len()
    );
    Err(message.into())
}

fn print_totals(runs: &[(u64, Result<Run, String>)], violations: usize) {
    let passed = || runs.iter().filter_map(|(_, run)| run.as_ref().ok());
    let hours = full_hours(passed().map(|run| run.micros).sum());
    let written: u64 = passed().map(|run| run.keys_written).sum();
    let deleted: u64 = passed().map(|run| run.keys_deleted).sum();

    let mut table = Table::new(&["of all clusters", ""]);
    let mut row = |label: &str, value: String| table.add_row(vec![label.into(), value]);
    row("seeds, violations", format!("{}, {violations}", runs.len()));
    row("virtual time without one", format!("{hours} h"));
    row("keys written, deleted", format!("{written}, {deleted}"));

    println!("{}", table.to_markdown());
}

fn run_seed(seed: u64, span: Duration, trace: bool) -> Result<Run, String> {
    let mut world = World::for_counting(seed);
    if trace {
        world.print_trace();
    }

    let nodes = world.rng.usize(3..6);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        run_key_scenario(&mut world, nodes, span)
    }));
    let ledger = outcome.map_err(|panic| parallel::describe_panic(&world, &*panic))?;

    Ok(Run {
        micros: world.now,
        keys_written: ledger.written as u64,
        keys_deleted: ledger.deleted.len() as u64,
    })
}
