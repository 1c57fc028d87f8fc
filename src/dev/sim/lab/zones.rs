//! `simulate zones`: compares a cluster over three data centres with and without the `zone` setting.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Args, Command, Failure,
    cases::each,
    crew,
    report::{ExperimentPage, command_line},
    table::{Table, percentile, sorted},
};
use crate::{
    EventKind, NodeId, NodeStatus, StateType,
    dev::sim::{LinkSettings, World, Zones},
};

pub(super) const COMMAND: Command = Command {
    name: "zones",
    about: "three zones, 1 ms inside and 80 ms between: traffic, a crash and a partition; writes zones.*",
    options: &[
        ("each", "100", "nodes in each zone"),
        ("loss", "1", "datagrams lost, in percent"),
        ("runs", "3", "seeds"),
        ("threads", "2", "simulations run in parallel"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

const BEFORE: &str = "\
Three zones of equal size, with round trips of 1 ms inside a zone and 80 ms between zones. Each case runs with and \
without the `zone` setting, on the same network. The cluster settles for five minutes and is measured idle for 30 s. \
Random nodes then write 100 updates, five a second, and one node crashes. Once all have detected that, one zone is \
cut off for 60 s. *Copies* are hand-offs between zones. Bytes are all traffic between zones, without the overhead of \
QUIC, UDP and IP.";
const AFTER: &str = "\
With zones an update crosses to each other zone once, plus retries after loss. A crash is detected in its own zone \
first, and the others wait for that report. If a whole zone is silent, its nodes stay suspect, and `ZoneUnreachable` \
is raised.";

const ZONES: usize = 3;
const UPDATES: u64 = 100;
const SETTLES: Duration = Duration::from_secs(300);
const LIMIT: Duration = Duration::from_secs(120);

struct Outcome {
    /// Bytes a node and second that cross zones, at rest.
    idle: f64,
    /// Copies of an update that cross, and bytes for it.
    copies: f64,
    bytes: f64,
    /// Seconds until a crash is known in its zone, and everywhere.
    near: f64,
    all: f64,
    /// False deaths caused by the partition, summed over observers.
    deaths: usize,
    /// Seconds until all had one membership and one store again.
    healed: f64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let (each_zone, runs): (usize, u64) = (args.get("each")?, args.get("runs")?);
    let loss: f64 = args.get("loss")?;
    let jobs: Vec<_> =
        [true, false].into_iter().flat_map(|named| (0..runs).map(move |s| (named, s))).collect();
    let outcomes = crew::work("zones", args.get("threads")?, &jobs, |(named, seed)| {
        one(each_zone, loss / 100.0, *named, *seed)
    });
    let mut table = Table::new(&[
        "zones set",
        "crossing at rest, B a node and second",
        "copies crossing per update",
        "B crossing per update",
        "crash known in its zone, s",
        "everywhere, s",
        "taken for dead by a cut",
        "one again after it, s",
    ]);
    for named in [true, false] {
        let of = |of: fn(&Outcome) -> f64| {
            let of_case = jobs.iter().zip(&outcomes).filter(|((case, _), _)| *case == named);
            percentile(&sorted(of_case.map(|(_, outcome)| of(outcome)).collect()), 50.0)
        };
        table.row(vec![
            if named { "yes" } else { "no" }.into(),
            format!("{:.0}", of(|outcome| outcome.idle)),
            format!("{:.2}", of(|outcome| outcome.copies)),
            format!("{:.0}", of(|outcome| outcome.bytes)),
            format!("{:.1}", of(|outcome| outcome.near)),
            format!("{:.1}", of(|outcome| outcome.all)),
            format!("{:.0}", of(|outcome| each(outcome.deaths as u64, 1))),
            format!("{:.1}", of(|outcome| outcome.healed)),
        ]);
    }
    ExperimentPage {
        name: "zones",
        title: "Three data centres, one cluster",
        command: command_line(COMMAND.name, &format!("--each {each_zone} --loss {loss} --runs {runs}")),
        before: BEFORE.into(),
        table,
        after: AFTER.into(),
        figures: Vec::new(),
    }
    .write(&args.out())
}

fn one(each_zone: usize, loss: f64, named: bool, seed: u64) -> Outcome {
    let mut world = World::for_counting(seed);
    let link = |ms: u64| LinkSettings {
        delay: Duration::from_micros(ms * 500),
        jitter_percent: 5,
        loss,
        duplicate: 0.0,
        reorder: 0.0,
    };
    world.link = link(1);
    world.zones = Some(Zones { count: ZONES, far: link(80), are_named: named, bytes: 0, copies: 0 });
    let nodes = world.start(ZONES * each_zone);
    world.run_until(LIMIT, |world| world.convergence().0);
    world.run(SETTLES); // until no joins are piggybacked any more
    let crossed = |world: &World| world.zones.map_or((0, 0), |zones| (zones.bytes, zones.copies));

    let (bytes, _) = crossed(&world);
    world.run(Duration::from_secs(30));
    let idle = each(crossed(&world).0 - bytes, nodes.len()) / 30.0;

    let before = crossed(&world);
    for number in 0..UPDATES {
        let writer = nodes[world.rng.usize(..nodes.len())].clone();
        world.broadcast(&writer, &StateType::DRAIN, &format!("backend-{number}"), "draining");
        world.run(Duration::from_millis(200));
    }
    let after = crossed(&world);
    let updates = usize::try_from(UPDATES).unwrap_or(1);
    let at_rest = idle * each(nodes.len() as u64, 1) * each(UPDATES, 5);
    let bytes = (each(after.0 - before.0, 1) - at_rest) / each(UPDATES, 1);

    let places: BTreeMap<NodeId, usize> = nodes.iter().map(|id| (id.clone(), zone_of(&world, id))).collect();
    let victim = nodes[nodes.len() / 2].clone();
    world.crash(&victim);
    let begun = world.now;
    let holds =
        |world: &World, id: &NodeId| *id == victim || world.status(id, &victim) == Some(NodeStatus::Dead);
    let mates: Vec<_> = nodes.iter().filter(|id| places[*id] == places[&victim]).cloned().collect();
    world.run_until(LIMIT, |world| mates.iter().all(|id| holds(world, id)));
    let near = Duration::from_micros(world.now - begun).as_secs_f64();
    world.run_until(LIMIT, |world| nodes.iter().all(|id| holds(world, id)));
    let all = Duration::from_micros(world.now - begun).as_secs_f64();

    let cut_off = (places[&victim] + 1) % ZONES;
    let (apart, rest): (Vec<_>, Vec<_>) = world.live().into_iter().partition(|id| places[id] == cut_off);
    world.partition(&[&apart, &rest]);
    world.run(Duration::from_secs(60));
    let deaths = nodes.iter().filter(|id| **id != victim && world.is_up(id));
    let deaths = deaths.map(|id| world.event_times_of_others(id, EventKind::NodeDead, &victim).len()).sum();
    world.heal();
    let healed = world.run_until(LIMIT, |world| world.convergence() == (true, true)).as_secs_f64();
    Outcome { idle, copies: each(after.1 - before.1, updates), bytes, near, all, deaths, healed }
}

fn zone_of(world: &World, id: &NodeId) -> usize {
    world.zones.map_or(0, |zones| zones.number(world.address_of(id)))
}
