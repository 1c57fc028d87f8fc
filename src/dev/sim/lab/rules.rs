//! `simulate rules`: switches rules off, and measures the cases that they were made for. Each node has its own host.

use std::time::Duration;

use super::{
    Args, Command, Failure,
    cases::{Totals, each, some_of},
    crew,
    table::{Table, percentile, sorted},
};
use crate::{EventKind, NodeStatus, StateType, dev::sim::World, proto::config::Rule};

pub(super) const COMMAND: Command = Command {
    name: "rules",
    about: "rules switched off in turn: starts, congestion, pauses, kills, partitions and writes",
    options: &[
        ("nodes", "40", "members"),
        ("without", "each", "rules to switch off together; or `each`, for one after the other"),
        ("cases", "start,congestion,pauses,kill,partition,writes", "the cases to measure"),
        ("runs", "3", "seeds for each case, of which the median counts"),
        ("threads", "2", "simulations run in parallel"),
    ],
    run,
};

/// The rules that are switched off in turn. `lifeguard` has the others.
const ON_TRIAL: [Rule; 6] = [
    Rule::Overload,
    Rule::FalseAlarms,
    Rule::ForgetSlowStart,
    Rule::Turns,
    Rule::Announcements,
    Rule::PatientDials,
];
/// The time that a starting node takes for each input. It is a tenth of a handshake's.
const INPUT_COST: Duration = Duration::from_micros(100);
const LIMIT: Duration = Duration::from_secs(120);

/// The columns of a case, and the function that measures them in a new world.
type Trial = (&'static [&'static str], fn(&mut World, usize) -> Vec<f64>);

const TRIALS: [Trial; 6] = [
    (&["start: s", "handshakes", "messages", "update, ms"], start),
    (&["congestion: copies", "suspicions"], congestion),
    (&["pauses: suspicions", "deaths"], pauses),
    (&["kill: s"], kill),
    (&["partition: s"], partition),
    (&["writes: messages", "slowest, ms"], writes),
];

fn run(args: &Args) -> Result<(), Failure> {
    let (nodes, runs): (usize, u64) = (args.get("nodes")?, args.get("runs")?);
    let mut rows = vec![Vec::new()];
    match args.text("without") {
        "each" => rows.extend(ON_TRIAL.map(|rule| vec![rule])),
        _ => rows.extend(args.kinds("without", ON_TRIAL.into())?.map(Vec::from_iter)),
    }
    let is_asked =
        |(columns, _): &&Trial| args.text("cases").split(',').any(|case| columns[0].starts_with(case));
    let trials: Vec<_> = TRIALS.iter().filter(is_asked).copied().collect();
    let columns = trials.iter().flat_map(|(columns, _)| columns.iter().copied());
    let mut table = Table::new(&["without"].into_iter().chain(columns).collect::<Vec<_>>());
    let seeds: Vec<u64> = (0..runs).collect();
    for without in rows {
        let results = crew::work("runs", args.get("threads")?, &seeds, |seed| {
            let measure = |(_, trial): &Trial| {
                let mut world = World::for_counting(*seed);
                world.settings.without = without.iter().copied().collect();
                trial(&mut world, nodes)
            };
            trials.iter().flat_map(measure).collect::<Vec<_>>()
        });
        let median = |column| percentile(&sorted(results.iter().map(|run| run[column]).collect()), 50.0);
        let medians = (0..results.first().map_or(0, Vec::len)).map(|column| format!("{:.2}", median(column)));
        table.row([format!("{without:?}")].into_iter().chain(medians).collect());
    }
    println!("{}", table.markdown());
    Ok(())
}

/// All nodes start at once from one seed: the time until all see all and are synced, each node's handshakes and
/// messages in the first 20 s, and the median time of ten updates that follow at once.
fn start(world: &mut World, nodes: usize) -> Vec<f64> {
    for node in world.start(nodes) {
        world.lag(&node, INPUT_COST);
    }
    let took = world.run_until(LIMIT, |world| {
        world.procs.iter().all(|it| it.core.is_synced() && it.core.lives().count() == nodes)
    });
    let update = percentile(&update_times(world, 10, Duration::from_millis(100)), 50.0);
    world.run(Duration::from_secs(20).saturating_sub(Duration::from_micros(world.now)));
    let messages = Totals::of(world).messages;
    vec![took.as_secs_f64(), each(2 * world.connections_made(), nodes), each(messages, nodes), update]
}

/// Every link suddenly takes 150 ms, while ten updates a second are written for 10 s: the copies of an update for each
/// node, and the suspicions at each.
fn congestion(world: &mut World, nodes: usize) -> Vec<f64> {
    form(world, nodes);
    world.link.delay = Duration::from_millis(150);
    let before = Totals::of(world);
    for number in 0..100 {
        let writer = some_of(world, 1).remove(0);
        world.broadcast(&writer, &StateType::DRAIN, "b1", &number.to_string());
        world.run(Duration::from_millis(100));
    }
    let load = Totals::of(world).since(&before);
    vec![each(load.copies, nodes * 100), each(load.suspicions, nodes)]
}

/// Each second for 30 s, one host stands still for up to 2.5 s: the suspicions and deaths at each node.
fn pauses(world: &mut World, nodes: usize) -> Vec<f64> {
    form(world, nodes);
    for _ in 0..30 {
        let (node, span) = (some_of(world, 1).remove(0), world.rng.u64(300..2_500));
        world.pause(&node, Duration::from_millis(span));
        world.run(Duration::from_secs(1));
    }
    let events = world.procs.iter().flat_map(|process| &process.record.events);
    let deaths = events.filter(|(_, event)| event.kind == EventKind::NodeDead).count();
    vec![each(Totals::of(world).suspicions, nodes), each(deaths as u64, nodes)]
}

/// A process is killed, and is slow for a second after its restart: the median time until all know of the next kill.
fn kill(world: &mut World, nodes: usize) -> Vec<f64> {
    form(world, nodes);
    let victim = some_of(world, 1).remove(0);
    let kill_and_restart = |_| {
        world.kill(&victim);
        let took = world.run_until(LIMIT, |world| world.all_see(&victim, NodeStatus::Dead));
        world.restart(&victim);
        world.lag(&victim, Duration::from_millis(10));
        world.run(Duration::from_secs(1));
        world.lag(&victim, Duration::ZERO);
        let rest = world.rng.u64(4_000..5_000);
        world.run(Duration::from_millis(rest));
        took.as_secs_f64()
    };
    vec![percentile(&sorted((0..7).map(kill_and_restart).collect()), 50.0)]
}

/// Two halves are apart for a minute: the time until all agree again.
fn partition(world: &mut World, nodes: usize) -> Vec<f64> {
    form(world, nodes);
    let names = world.live();
    let (one, other) = names.split_at(nodes / 2);
    world.partition(&[one, other]);
    world.run(Duration::from_secs(60));
    world.heal();
    vec![world.run_until(LIMIT, |world| world.convergence() == (true, true)).as_secs_f64()]
}

/// A hundred updates at 1 % loss: the messages of each node for an update, and the time of the slowest.
fn writes(world: &mut World, nodes: usize) -> Vec<f64> {
    form(world, nodes);
    world.link.loss = 0.01;
    let before = Totals::of(world);
    let slowest = percentile(&update_times(world, 100, Duration::ZERO), 100.0);
    vec![each(Totals::of(world).since(&before).messages, nodes * 100), slowest]
}

fn form(world: &mut World, nodes: usize) {
    world.start_formed(nodes);
    world.run(Duration::from_secs(3));
}

/// Writes at random nodes. Returns the milliseconds until all had each update, sorted.
fn update_times(world: &mut World, count: usize, pause: Duration) -> Vec<f64> {
    let update = |number: usize| {
        let (writer, key) = (some_of(world, 1).remove(0), format!("b{number}"));
        world.broadcast(&writer, &StateType::DRAIN, &key, "on");
        let took = world.run_until(LIMIT, |world| world.all_read(&StateType::DRAIN, &key, Some("on")));
        world.run(pause);
        took.as_secs_f64() * 1_000.0
    };
    sorted((0..count).map(update).collect())
}
