//! A cluster's life: it starts, an update goes round, nothing happens for a while, a node dies,
//! another stands still, and the machine has too much to do.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    Case, Work, millis,
    series::{LATE, Series},
    tell, tell_within, updates,
};
use crate::{
    Failure,
    fleet::{Fleet, Shape},
    machine::{self, Carried, Overload, Usage},
    systems::{News, Reporting},
    table,
};

const FIRST_UPDATES: u64 = 10;
const CRASH_LIMIT: Duration = Duration::from_mins(1);
/// The time allowed for each kill and restart, on average.
const KILL_EVERY: Duration = Duration::from_secs(5);
const REJOIN_LIMIT: Duration = Duration::from_secs(5);
/// The time for a restarted node to make its connections.
const REJOINED: Duration = Duration::from_secs(4);

/// From the first node's start until each has seen all; then the updates of the next second.
pub(super) fn start(case: &Case) -> Result<(), Failure> {
    let shape = Shape {
        nodes: case.size,
        children: 0,
        at_once: true,
        quiet: false,
        reporting: Reporting::Each,
    };
    let fleet = Fleet::start(case.system, shape)?;
    let limit = Duration::from_secs(if case.quick { 15 } else { 60 });
    fleet.until_all_see(case.size, limit);
    tell_within(
        "start",
        case.size,
        millis(fleet.begun.elapsed()),
        millis(limit),
    );
    let mut series = Series::new(&fleet, case.size);
    series.write(0..FIRST_UPDATES, updates::INTERVAL);
    let times = series.finish();
    for (measure, percent) in [("start-update-p50", 50.0), ("start-update-max", 100.0)] {
        tell_within(
            measure,
            case.size,
            table::percentile(&times, percent),
            millis(LATE),
        );
    }
    Ok(())
}

/// The other works, in an order in which none spoils the next.
pub(super) fn live(case: &Case) -> Result<(), Failure> {
    let own = std::process::id();
    let memory = machine::memory(own)?;
    let children = usize::from(case.does(Work::Crash)) + usize::from(case.does(Work::Freeze));
    let shape = Shape {
        nodes: case.size,
        children,
        at_once: false,
        quiet: false,
        reporting: Reporting::Each,
    };
    let mut fleet = Fleet::formed(case.system, shape)?;
    // Connections are made and detectors learn what is usual.
    fleet.rest(Duration::from_secs(if case.quick { 5 } else { 12 }));
    if case.does(Work::Update) {
        updates::on_loopback(&fleet, case)?;
    }
    if case.does(Work::Idle) {
        // For half a minute pings carry news of who has joined, which is not what standing by
        // costs.
        fleet.rest(Duration::from_secs(if case.quick { 20 } else { 15 }));
        idle(&fleet, case, case.size - children, memory)?;
    }
    if case.does(Work::Crash) {
        crash(&mut fleet, case)?;
    }
    if case.does(Work::Freeze) {
        for (measure, seconds) in [("freeze-1", 1), ("freeze-3", 3)] {
            tell(
                measure,
                case.size,
                freeze(&fleet, Duration::from_secs(seconds))? as f64,
            );
        }
    }
    if case.does(Work::Overload) {
        overload(&fleet, case)?;
    }
    Ok(())
}

/// What it costs to be there, a node.
fn idle(fleet: &Fleet, case: &Case, here: usize, memory: f64) -> Result<(), Failure> {
    fleet.rest(Duration::from_secs(2)); // the last update is still on its way
    let processes = fleet.processes();
    let carried = Carried::now()?;
    let used = Usage::of(&processes)?;
    let begun = Instant::now();
    fleet.rest(Duration::from_secs(if case.quick { 10 } else { 30 }));
    let span = begun.elapsed().as_secs_f64();
    let carried = Carried::now()?.since(carried);
    let used = Usage::of(&processes)?.since(used).time;
    let each = |value: f64, nodes: usize| value / nodes as f64;
    tell("idle-processor", case.size, each(millis(used), here) / span);
    let held = processes
        .iter()
        .map(|process| machine::memory(*process))
        .sum::<Result<f64, _>>()?;
    let before = if fleet.nodes[0].process().is_some() {
        0.0
    } else {
        memory
    };
    tell("idle-memory", case.size, each(held - before, here));
    if case.has_network {
        tell(
            "idle-bytes",
            case.size,
            each(carried.bytes, case.size) / span,
        );
        tell(
            "idle-packets",
            case.size,
            each(carried.packets, case.size) / span,
        );
    }
    Ok(())
}

/// A node is killed and started again, several times; the time until all others believe it dead.
fn crash(fleet: &mut Fleet, case: &Case) -> Result<(), Failure> {
    let (kills, begun) = (if case.quick { 5 } else { 9 }, Instant::now());
    let mut times = vec![kill(fleet)?];
    for round in 1..kills {
        // Slow systems get fewer kills, as do those that do not take the node back.
        if begun.elapsed() + times[0] > KILL_EVERY * kills || !fleet.restart_last(REJOIN_LIMIT)? {
            break;
        }
        // The rest varies by a whole ping interval, so that kills meet the probes at every phase.
        fleet.rest(REJOINED + Duration::from_secs(1) * round / (kills - 1));
        times.push(kill(fleet)?);
    }
    fleet.nodes.pop();
    let times = table::sorted(times.iter().map(Duration::as_secs_f64).collect());
    for (measure, percent) in [("crash", 50.0), ("crash-max", 100.0)] {
        tell_within(
            measure,
            case.size,
            table::percentile(&times, percent),
            CRASH_LIMIT.as_secs_f64(),
        );
    }
    tell("crash-kills", case.size, times.len() as f64);
    Ok(())
}

fn kill(fleet: &Fleet) -> Result<Duration, Failure> {
    let victim = fleet.nodes.len() - 1;
    let begun = Instant::now();
    machine::signal(
        fleet.nodes[victim].process().ok_or("it has a process")?,
        Signal::KILL,
    )?;
    let mut known = BTreeSet::new();
    fleet.listen(CRASH_LIMIT, |observation| {
        if observation.news == News::Death(victim) {
            known.insert(observation.by);
        }
        known.len() == victim
    });
    Ok(begun.elapsed())
}

/// Pauses a node for a while, and counts how often a live node is declared dead.
fn freeze(fleet: &Fleet, span: Duration) -> Result<usize, Failure> {
    let last = fleet.nodes.len() - 1;
    let process = fleet.nodes[last].process().ok_or("it has a process")?;
    machine::signal(process, Signal::STOP)?;
    let mut deaths = declared_dead(fleet, span);
    machine::signal(process, Signal::CONT)?;
    // Long enough for a suspicion to end.
    deaths.extend(declared_dead(fleet, Duration::from_secs(8)));
    fleet.until_all_see(fleet.nodes.len(), Duration::from_secs(30));
    Ok(deaths.len())
}

fn overload(fleet: &Fleet, case: &Case) -> Result<(), Failure> {
    let load = Overload::start()?;
    let mut deaths = declared_dead(fleet, Duration::from_secs(if case.quick { 15 } else { 30 }));
    drop(load);
    deaths.extend(declared_dead(fleet, Duration::from_secs(8)));
    tell("overload", case.size, deaths.len() as f64);
    Ok(())
}

/// The deaths that are declared within a span, each as the observer and the node.
fn declared_dead(fleet: &Fleet, span: Duration) -> BTreeSet<(usize, usize)> {
    let mut deaths = BTreeSet::new();
    fleet.listen(span, |observation| {
        if let News::Death(of) = observation.news
            && of < fleet.nodes.len()
        {
            deaths.insert((observation.by, of));
        }
        false
    });
    deaths
}
