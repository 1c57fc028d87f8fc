//! `simulate roles`: runs the scenario of orders, revoked operators and an adversary over many
//! seeds.

use std::time::Duration;

use super::{
    Args, Command, Failure, parallel,
    table::{Table, full_hours},
};
use crate::sim::{FaultKind, roles::run_roles_scenario};

pub(super) const COMMAND: Command = Command {
    name: "roles",
    about: "roles enforced, with a liar, partitions and revoked operators; only operators' orders may count",
    options: &[
        ("seeds", "0..60", "sim seeds, a range or one"),
        ("span", "20m", "virtual time of each, such as 90s or 1h"),
        ("threads", "2", "simulations run in parallel"),
        ("trace", "no", "yes prints every step"),
    ],
    run,
};

/// The result of a seed that had no violation.
struct Run {
    /// The virtual time, in microseconds.
    micros: u64,
    slowest_agreement: Duration,
    /// Event counts with their labels, which are the same for every seed.
    counts: [(&'static str, u64); 7],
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
        run_seed(*seed, span, trace)
    });

    println!("{}", summary(&runs).to_markdown());
    let command = format!("roles {}", args.command_line(&["span"]));
    parallel::report_failures(&command, &seeds, runs.iter())
}

fn run_seed(seed: u64, span: Duration, trace: bool) -> Result<Run, String> {
    let (world, outcome) = parallel::run_checked(seed, trace, |world| {
        if !trace {
            world.trace.turn_off();
        }
        run_roles_scenario(world, span)
    });
    let outcome = outcome?;

    let orders_refused = world.sum_counter(|counters| counters.orders_refused);
    let orders_adopted = world.sum_counter(|counters| counters.orders_adopted);
    let counts = [
        ("orders of operators", outcome.orders),
        ("operators revoked", outcome.revocations),
        ("partitions", world.fault_count(FaultKind::Partition)),
        ("restarts", world.fault_count(FaultKind::Restart)),
        ("lies", world.lies_sent().values().sum()),
        ("orders refused", orders_refused),
        ("orders adopted", orders_adopted),
    ];

    Ok(Run {
        micros: world.now,
        slowest_agreement: outcome.slowest_agreement,
        counts,
    })
}

fn summary(runs: &[Result<Run, String>]) -> Table {
    let passed: Vec<_> = runs.iter().flatten().collect();
    let violations = runs.len() - passed.len();
    let hours = full_hours(passed.iter().map(|run| run.micros).sum());
    let agreement_times = passed.iter().map(|run| run.slowest_agreement);
    let slowest = agreement_times.max().unwrap_or_default();

    let mut table = Table::new(&["of all clusters", ""]);
    let mut row = |label: &str, value: String| table.add_row(vec![label.into(), value]);
    row("seeds, violations", format!("{}, {violations}", runs.len()));
    row("virtual time without one", format!("{hours} h"));
    row("agreement after a round, at worst", format!("{slowest:?}"));

    if let Some(first) = passed.first() {
        for (index, (label, _)) in first.counts.iter().enumerate() {
            let counts = passed.iter().map(|run| run.counts[index]);
            let total: u64 = counts.map(|(_, count)| count).sum();
            row(label, total.to_string());
        }
    }

    table
}
