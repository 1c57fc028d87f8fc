//! `simulate kills`: measures how soon all nodes know of a killed process, for each way in which its host may answer.

use std::time::Duration;

use super::{
    Args, Command, Failure, crew,
    table::{Table, percentile, sorted},
};
use crate::{
    EventKind, NodeStatus,
    dev::sim::{World, link::PortFault},
};

pub(super) const COMMAND: Command = Command {
    name: "kills",
    about: "a killed process: when all know, with true, missing and forged ICMP",
    options: &[
        ("nodes", "8,32,64,128", "sizes of clusters"),
        ("kills", "40", "kills per size and case, each in a new cluster"),
        ("loss", "0", "datagrams lost, in percent"),
        ("threads", "2", "simulations run in parallel"),
    ],
    run,
};

const CASES: [(&str, Option<PortFault>); 5] = [
    ("true", None),
    ("one refusal a second", Some(PortFault::RateLimited { next: 0 })),
    ("filtered", Some(PortFault::Filtered)),
    ("always open", Some(PortFault::Answering)),
    ("always refused", Some(PortFault::Refusing)),
];

fn run(args: &Args) -> Result<(), Failure> {
    let seeds: Vec<u64> = (0..args.get("kills")?).collect();
    let (sizes, loss) = (args.list::<usize>("nodes")?, args.get::<f64>("loss")?);
    if seeds.is_empty() || sizes.iter().any(|size| *size < 2) {
        return Err("there must be a kill, and two nodes at least".into());
    }
    let mut table = Table::new(&["answers", "nodes", "dead to all p50 s", "max", "false deaths"]);
    for (name, fault) in CASES {
        for size in &sizes {
            let runs =
                crew::work("kills", args.get("threads")?, &seeds, |seed| kill_one(*size, *seed, loss, fault));
            let times = sorted(runs.iter().map(|(took, _)| took.as_secs_f64()).collect());
            let [median, max] = [50.0, 100.0].map(|share| format!("{:.2}", percentile(&times, share)));
            let false_deaths: usize = runs.iter().map(|(_, deaths)| deaths).sum();
            table.row(vec![name.into(), size.to_string(), median, max, false_deaths.to_string()]);
        }
    }
    println!("{}", table.markdown());
    Ok(())
}

/// Returns the time until all know, and the number of false deaths.
fn kill_one(nodes: usize, seed: u64, loss: f64, fault: Option<PortFault>) -> (Duration, usize) {
    let mut world = World::for_counting(seed);
    world.link.loss = loss / 100.0;
    world.start_formed(nodes);
    let names = world.names.clone();
    if let Some(fault) = fault {
        for target in &names {
            world.falsify_port(&names, target, fault);
        }
    }
    let phase = world.rng.u64(2_000..4_000);
    world.run(Duration::from_millis(phase));
    let victim = &names[world.rng.usize(..nodes)];
    world.kill(victim);
    let took = world.run_until(Duration::from_secs(120), |world| world.all_see(victim, NodeStatus::Dead));
    (took, names.iter().flat_map(|id| world.event_times_of_others(id, EventKind::NodeDead, victim)).count())
}
