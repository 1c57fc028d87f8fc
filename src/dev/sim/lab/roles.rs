//! `simulate roles`: runs the scenario of orders, revoked operators and a liar over many seeds.

use super::{Args, Command, Failure, parallel, table::Table};
use crate::dev::sim::{FaultKind, roles::give_orders};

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

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = args.seeds()?.collect();
    let (span, trace) = (args.span("span")?, args.text("trace") == "yes");
    if !trace {
        std::panic::set_hook(Box::new(|_| {})); // failures are reported once, at the end
    }
    let runs = parallel::work("seeds", args.get("threads")?, &seeds, |seed| {
        let (world, outcome) = parallel::run_checked(*seed, trace, |world| {
            if !trace {
                world.trace.turn_off();
            }
            give_orders(world, span)
        });
        outcome.map(|outcome| {
            let counts = [
                ("orders of operators", outcome.orders),
                ("operators revoked", outcome.revocations),
                ("partitions", world.count(FaultKind::Partition)),
                ("restarts", world.count(FaultKind::Restart)),
                ("lies", world.lies_sent().values().sum()),
                (
                    "orders refused",
                    world.counted(|counters| counters.orders_refused),
                ),
                (
                    "orders adopted",
                    world.counted(|counters| counters.orders_adopted),
                ),
            ];
            (world.now, outcome.slowest, counts)
        })
    });
    let good: Vec<_> = runs.iter().flatten().collect();
    let mut table = Table::new(&["of all clusters", ""]);
    let mut row = |what: &str, value: String| table.row(vec![what.into(), value]);
    row(
        "seeds, violations",
        format!("{}, {}", runs.len(), runs.len() - good.len()),
    );
    row(
        "virtual time without one",
        format!(
            "{} h",
            good.iter().map(|run| run.0).sum::<u64>() / 3_600_000_000
        ),
    );
    row(
        "agreement after a round, at worst",
        format!(
            "{:?}",
            good.iter().map(|run| run.1).max().unwrap_or_default()
        ),
    );
    for (at, (what, _)) in good.first().into_iter().flat_map(|run| run.2).enumerate() {
        row(
            what,
            good.iter().map(|run| run.2[at].1).sum::<u64>().to_string(),
        );
    }
    println!("{}", table.markdown());
    parallel::report_failures(
        &format!("roles {}", args.quote(&["span"])),
        &seeds,
        runs.iter(),
    )
}
