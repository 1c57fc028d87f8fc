//! `simulate keys`: runs the scenario of lasting and deleted keys for each seed, and prints how to
//! replay each violation.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use super::{Args, Command, Failure, parallel, table::Table};
use crate::dev::sim::{World, keys::keep_keys};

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

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = args.seeds()?.collect();
    let (span, trace) = (args.span("span")?, args.text("trace") == "yes");
    if !trace {
        std::panic::set_hook(Box::new(|_| {})); // a failure is printed once, at the end
    }
    let runs = parallel::work("seeds", args.get("threads")?, &seeds, |seed| {
        (*seed, live_through(*seed, span, trace))
    });
    let total = |at: usize| {
        runs.iter()
            .filter_map(|(_, run)| Some(run.as_ref().ok()?[at]))
            .sum::<u64>()
    };
    let failed: Vec<_> = runs
        .iter()
        .filter_map(|(seed, run)| Some((seed, run.as_ref().err()?)))
        .collect();
    let mut table = Table::new(&["of all clusters", ""]);
    let mut row = |what: &str, value: String| table.row(vec![what.into(), value]);
    row(
        "seeds, violations",
        format!("{}, {}", runs.len(), failed.len()),
    );
    row(
        "virtual time without one",
        format!("{} h", total(0) / 3_600_000_000),
    );
    row(
        "keys written, deleted",
        format!("{}, {}", total(1), total(2)),
    );
    println!("{}", table.markdown());
    for (seed, reason) in &failed {
        println!("seed {seed}: {reason}");
    }
    failed.first().map_or(Ok(()), |(seed, _)| {
        let again = format!("keys --span {}s --seeds {seed} --trace yes", span.as_secs());
        Err(format!(
            "{} of {} seeds failed; the first again, with every step: {again}",
            failed.len(),
            runs.len()
        )
        .into())
    })
}

/// Returns the microseconds simulated, and the keys written and deleted.
fn live_through(seed: u64, span: Duration, trace: bool) -> Result<[u64; 3], String> {
    let mut world = World::for_counting(seed);
    if trace {
        world.print_trace();
    }
    let nodes = world.rng.usize(3..6);
    match catch_unwind(AssertUnwindSafe(|| keep_keys(&mut world, nodes, span))) {
        Ok(ledger) => Ok([
            world.now,
            ledger.written as u64,
            ledger.deleted.len() as u64,
        ]),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let reason = text
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("a panic");
            Err(format!(
                "at {:?}: {reason}",
                Duration::from_micros(world.now)
            ))
        }
    }
}
