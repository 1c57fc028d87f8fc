//! `simulate years`: runs the scenario of a long-lived fleet, and prints its sizes by month.

use super::{Args, Command, Failure, table::Table};
use crate::sim::{
    World,
    years::{self, DAY_SIZES},
};

pub(super) const COMMAND: Command = Command {
    name: "years",
    about: "a fleet whose nodes are replaced daily; nothing may grow, be lost or come back",
    options: &[
        ("seed", "0", "sim seed"),
        ("nodes", "100", "size of the cluster"),
        ("days", "365", "days of one virtual minute each"),
        ("connections", "16", "`kept-connections`"),
    ],
    run,
};

const DAYS_PER_MONTH: usize = 30;
const NODES_MIN: usize = 6;
/// Each node restarts once a day.
const RESTARTS_MAX: usize = 60_000;

fn run(args: &Args) -> Result<(), Failure> {
    let nodes = args.get("nodes")?;
    let days = args.get("days")?;
    if nodes < NODES_MIN || nodes * days > RESTARTS_MAX {
        return Err("there must be six nodes at least, and 60,000 restarts at most".into());
    }

    let seed = args.get("seed")?;
    let mut world = World::for_counting(seed);
    world.settings.overlay_degree = args.get("connections")?;
    let sizes = years::run_days(&mut world, nodes, days);

    let header = [&["most until day"], &DAY_SIZES[..]].concat();
    let mut table = Table::new(&header);
    for (month, daily_sizes) in sizes.chunks(DAYS_PER_MONTH).enumerate() {
        let last_day = month * DAYS_PER_MONTH + daily_sizes.len();
        let cells = [last_day].into_iter().chain(years::max_sizes(daily_sizes));
        table.add_row(cells.map(|cell| cell.to_string()).collect());
    }
    println!("{}", table.to_markdown());

    years::check_no_growth(&sizes).map_err(Failure::from)
}
