//! `simulate fleet`: runs one fleet per seed, and prints the hours checked and how to replay each
//! violation.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use super::{Args, Command, Failure, parallel, table::Table};
use crate::{
    dev::sim::{
        World,
        fleet::{FleetStats, SimFleet},
    },
    lb::MinReady,
    util::clock,
};

pub(super) const COMMAND: Command = Command {
    name: "fleet",
    about: "balancers with tables, through restarts, pauses, cuts and deaths of many; checks the tables against the ground truth",
    options: &[
        ("seeds", "0..8", "sim seeds, a range or one"),
        ("span", "1h", "virtual time of each, such as 90s or 1h"),
        (
            "gap",
            "400s",
            "longest time between faults; 40s makes them overlap",
        ),
        (
            "floor",
            "yes",
            "no switches the balancers' floor off, so that its checker fires",
        ),
        ("threads", "2", "worlds at a time"),
        ("trace", "no", "yes prints every step"),
    ],
    run,
};

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = args.seeds()?.collect();
    let (span, gap, trace) = (
        args.span("span")?,
        args.span("gap")?,
        args.text("trace") == "yes",
    );
    let has_floor = args.text("floor") != "no";
    if !trace {
        std::panic::set_hook(Box::new(|_| {})); // a failure is printed once, at the end
    }
    let started_at = clock::monotonic();
    let runs = parallel::work("seeds", args.get("threads")?, &seeds, |seed| {
        (*seed, live_through(*seed, span, gap, (has_floor, trace)))
    });
    let total = |of: fn(&FleetStats) -> u64| {
        runs.iter()
            .filter_map(|(_, run)| run.as_ref().ok())
            .map(of)
            .sum::<u64>()
    };
    let failed: Vec<_> = runs
        .iter()
        .filter_map(|(seed, run)| Some((seed, run.as_ref().err()?)))
        .collect();
    let mut table = Table::new(&["of all fleets", ""]);
    let mut row = |what: &str, value: String| table.row(vec![what.into(), value]);
    row(
        "seeds, violations",
        format!("{}, {}", runs.len(), failed.len()),
    );
    row(
        "virtual time without one",
        format!("{} h", total(|seen| seen.micros) / 3_600_000_000),
    );
    row("taken", format!("{:.1?}", started_at.elapsed()));
    row(
        "restarts, pauses, cuts and deaths",
        total(|seen| seen.troubles).to_string(),
    );
    row(
        "checks of backends found dead",
        total(|seen| seen.dead).to_string(),
    );
    row(
        "checks of completed drains",
        total(|seen| seen.drained).to_string(),
    );
    row(
        "checks of open circuits",
        total(|seen| seen.circuits).to_string(),
    );
    row(
        "checks of pools that the floor kept up",
        total(|seen| seen.floors).to_string(),
    );
    println!("{}", table.markdown());
    for (seed, reason) in &failed {
        println!("seed {seed}: {reason}");
    }
    match failed.first() {
        None => Ok(()),
        Some((seed, _)) => Err(format!(
            "{} of {} seeds failed; the first again, with every step: cargo run --release --features sim --example \
             simulate -- fleet --span {}s --gap {}s --floor {} --seeds {seed} --trace yes",
            failed.len(),
            runs.len(),
            span.as_secs(), gap.as_secs(), args.text("floor")
        )
        .into()),
    }
}

fn live_through(
    seed: u64,
    span: Duration,
    gap: Duration,
    (has_floor, trace): (bool, bool),
) -> Result<FleetStats, String> {
    let mut world = World::for_counting(seed);
    if trace {
        world.print_trace();
    }
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut fleet = if has_floor {
            SimFleet::start(&mut world)
        } else {
            SimFleet::start_with(&mut world, MinReady::NONE)
        };
        fleet.gap = gap;
        fleet.trouble(&mut world);
        fleet.run(&mut world, span);
        fleet.seen
    }));
    outcome.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let reason = text
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("a panic");
        format!("at {:?}: {reason}", Duration::from_micros(world.now))
    })
}
