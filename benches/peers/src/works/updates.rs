//! The time and the cost of an update: on loopback, and across three zones with loss or with a node
//! that dies.

use std::{sync::Arc, time::Duration};

use rustix::process::Signal;

use super::{
    Case, millis,
    series::{LATE, Series},
    tell, tell_within,
};
use crate::{
    Failure,
    fleet::{Fleet, Shape},
    machine::{self, Carried, Usage},
    systems::Reporting,
    table,
    zones::Zones,
};

const UPDATES: u64 = 50;
/// The pause between updates divides no interval, so that they meet a tick at every phase.
pub(super) const INTERVAL: Duration = Duration::from_millis(97);
pub const NODES_IN_ZONES: usize = 30;
/// The updates across zones without loss. More would only dilute the seconds after a kill.
const FAR_UPDATES: u64 = 200;
/// The updates across zones with loss: twenty of them lie beyond the 99th percentile.
const LOSSY_UPDATES: u64 = 2_000;
const FAR_INTERVAL: Duration = Duration::from_millis(37);
const LOSS_PERCENT: u8 = 2;
/// The updates that precede the kill. The last of them is still on its way then.
const BEFORE_KILL: u64 = 10;

pub(super) fn on_loopback(fleet: &Fleet, case: &Case) -> Result<(), Failure> {
    let size = case.size;
    let processes = fleet.processes();
    let used = Usage::of(&processes)?;
    let carried = Carried::now()?;
    let mut series = Series::new(fleet, size);
    series.write(0..UPDATES, INTERVAL);
    let carried = Carried::now()?.since(carried);
    let used = Usage::of(&processes)?.since(used);
    let times = series.finish();
    for (measure, percent) in [
        ("update-p50", 50.0),
        ("update-p90", 90.0),
        ("update-max", 100.0),
    ] {
        tell_within(
            measure,
            size,
            table::percentile(&times, percent),
            millis(LATE),
        );
    }
    tell(
        "update-late",
        size,
        times.iter().filter(|time| **time >= millis(LATE)).count() as f64,
    );
    let deliveries = UPDATES as f64 * fleet.observers.len() as f64;
    tell(
        "update-processor",
        size,
        used.time.as_micros() as f64 / deliveries,
    );
    if case.system.is_server() {
        // A library's nodes share their threads.
        tell("update-wakeups", size, used.wakeups as f64 / deliveries);
    }
    if case.has_network {
        tell(
            "update-packets",
            size,
            carried.packets / UPDATES as f64 / size as f64,
        );
    }
    Ok(())
}

pub(super) fn across_zones(case: &Case) -> Result<(), Failure> {
    let zones = Arc::new(Zones::new()?);
    let shape = Shape {
        nodes: case.size,
        children: 1,
        at_once: false,
        quiet: false,
        reporting: Reporting::Each,
    };
    let fleet = Fleet::formed_in(Some(&zones), case.system, shape)?;
    fleet.rest(Duration::from_secs(5)); // connections are made, and round trips measured

    let mut series = Series::new(&fleet, case.size);
    series.write(0..FAR_UPDATES, FAR_INTERVAL);
    report("zones", case.size, &series.finish());

    zones.lose(LOSS_PERCENT);
    let mut series = Series::new(&fleet, case.size);
    series.write(FAR_UPDATES..FAR_UPDATES + LOSSY_UPDATES, FAR_INTERVAL);
    let times = series.finish();
    report("zones-loss", case.size, &times);
    let p99 = table::percentile(&times, 99.0);
    tell_within("zones-loss-p99", case.size, p99, millis(LATE));

    let first = FAR_UPDATES + LOSSY_UPDATES;
    zones.lose(0);
    let victim = case.size - 1;
    let mut series = Series::new(&fleet, victim);
    series.write(first..first + BEFORE_KILL, FAR_INTERVAL / 2);
    machine::signal(
        fleet.nodes[victim]
            .process()
            .ok_or("the last node has no process")?,
        Signal::KILL,
    )?;
    series.write(first + BEFORE_KILL..first + FAR_UPDATES, FAR_INTERVAL);
    report("zones-death", case.size, &series.finish());
    Ok(())
}

fn report(measure: &str, size: usize, times: &[f64]) {
    for (name, percent) in [("p50", 50.0), ("max", 100.0)] {
        tell_within(
            &format!("{measure}-{name}"),
            size,
            table::percentile(times, percent),
            millis(LATE),
        );
    }
    tell(
        &format!("{measure}-lost"),
        size,
        times.iter().filter(|time| time.is_infinite()).count() as f64,
    );
}
