//! `simulate fleet`: runs one fleet per seed, and prints the hours checked and how to replay each
//! violation.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use phalanx_lb::lb::MinReady;
use phalanx_node::util::clock;

use super::{
    Args, Command, Failure, parallel,
    table::{Table, full_hours},
};
use crate::sim::{
    World,
    fleet::{FleetStats, SimFleet},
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
    let span = args.span("span")?;
    let fault_interval_max = args.span("gap")?;
    let trace = args.text("trace") == "yes";
    let has_floor = args.text("floor") != "no";

    if !trace {
        parallel::silence_panics();
    }

    let started_at = clock::monotonic();
    let threads = args.get("threads")?;
    let runs = parallel::run_jobs("seeds", threads, &seeds, |&seed| {
        let outcome = run_fleet(seed, span, fault_interval_max, (has_floor, trace));
        (seed, outcome)
    });

    let mut failed = Vec::new();
    for (seed, outcome) in &runs {
        if let Err(reason) = outcome {
            failed.push((seed, reason));
        }
    }

    print_totals(&runs, failed.len(), started_at.elapsed());
    for (seed, reason) in &failed {
        println!("seed {seed}: {reason}");
    }

    let Some((seed, _)) = failed.first() else {
        return Ok(());
    };
    let message = format!(
        "{} of {} seeds failed; the first again, with every step: cargo simulate \
         fleet --span {}s --gap {}s --floor {} --seeds {seed} --trace yes",
        failed.len(),
        runs.len(),
        span.as_secs(),
        fault_interval_max.as_secs(),
        args.text("floor")
    );
    Err(message.into())
}

fn print_totals(runs: &[(u64, Result<FleetStats, String>)], violations: usize, elapsed: Duration) {
    let passed = || runs.iter().filter_map(|(_, run)| run.as_ref().ok());
    let total = |field: fn(&FleetStats) -> u64| passed().map(field).sum::<u64>();
    let hours = full_hours(total(|stats| stats.micros));
    let faults = total(|stats| stats.faults);
    let dead_checks = total(|stats| stats.dead_backend_checks);
    let drain_checks = total(|stats| stats.completed_drain_checks);
    let circuit_checks = total(|stats| stats.open_circuit_checks);
    let flow_checks = total(|stats| stats.quiet_flow_checks);
    let floor_checks = total(|stats| stats.floor_checks);

    let mut table = Table::new(&["of all fleets", ""]);
    let mut row = |label: &str, value: String| table.add_row(vec![label.into(), value]);
    row("seeds, violations", format!("{}, {violations}", runs.len()));
    row("virtual time without one", format!("{hours} h"));
    row("taken", format!("{elapsed:.1?}"));
    row("restarts, pauses, cuts and deaths", faults.to_string());
    row("checks of backends found dead", dead_checks.to_string());
    row("checks of completed drains", drain_checks.to_string());
    row("checks of open circuits", circuit_checks.to_string());
    row("checks of quiet flows", flow_checks.to_string());
    row(
        "checks of pools that the floor kept up",
        floor_checks.to_string(),
    );

    println!("{}", table.to_markdown());
}

fn run_fleet(
    seed: u64,
    span: Duration,
    fault_interval_max: Duration,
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

        fleet.fault_interval_max = fault_interval_max;
        fleet.start_events(&mut world);
        fleet.run(&mut world, span);
        fleet.stats
    }));

    outcome.map_err(|panic| parallel::describe_panic(&world, &*panic))
}
