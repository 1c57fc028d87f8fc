//! The work for which balancers use Redis: confirmed and pipelined writes, reads, and the cases in
//! which the designs differ.

use std::time::{Duration, Instant};
use std::{path::Path, thread::sleep};

use super::{Case, millis, tell};
use crate::fleet::{Fleet, Shape};
use crate::systems::store::{StoreNode, until};
use crate::systems::{self, Product, Reporting, Setup};
use crate::{Failure, machine, table, zones, zones::Zones};

pub const NODES: usize = 5;
const KEYS: u64 = 200_000;
const PAUSE: Duration = Duration::from_millis(10);
/// The time that a new cluster gets to come to rest.
const SETTLE: Duration = Duration::from_secs(3);

pub(super) fn store(case: &Case) -> Result<(), Failure> {
    if case.system.product == Product::Phalanx {
        confirm_in_library(case)?;
        return read_in_process(case);
    }
    on_loopback(case)?;
    if case.has_network {
        across_zones(case)
    } else {
        Ok(())
    }
}

/// Each node has a process of its own, as a server has. The writer's is this one.
fn confirm_in_library(case: &Case) -> Result<(), Failure> {
    let shape = Shape {
        nodes: NODES,
        children: NODES - 1,
        at_once: false,
        quiet: false,
        reporting: Reporting::Off,
    };
    let fleet = Fleet::formed(case.system, shape)?;
    fleet.rest(SETTLE);

    let confirm = || Ok(fleet.nodes[0].confirm()? == NODES);
    tell("store-confirm", NODES, median(100, PAUSE, confirm)?);
    Ok(())
}

fn read_in_process(case: &Case) -> Result<(), Failure> {
    let shape = Shape {
        nodes: 1,
        children: 0,
        at_once: true,
        quiet: false,
        reporting: Reporting::Off,
    };
    let fleet = Fleet::start(case.system, shape)?;
    fleet.nodes[0].load(0..KEYS, 0);
    let key = systems::key(0);
    tell(
        "store-read",
        NODES,
        1e3 * median(1_000, Duration::ZERO, || Ok(fleet.nodes[0].has(&key)))?,
    );
    Ok(())
}

fn on_loopback(case: &Case) -> Result<(), Failure> {
    let home = tempfile::tempdir()?;
    let mut nodes = form(case, home.path(), None)?;
    tell(
        "store-confirm",
        NODES,
        median(100, PAUSE, || nodes[0].confirm())?,
    );

    let requests = nodes[0].requests(0..KEYS);
    let processes: Vec<_> = nodes.iter().map(StoreNode::process).collect();
    let memory = machine::memory(processes[1])?;
    let used = machine::Usage::of(&processes)?;
    let begun = Instant::now();
    if nodes[0].pipeline(&requests, KEYS)? > 0 {
        return Err("pipelined writes were refused".into());
    }
    for node in &mut nodes {
        until(|| Ok(node.count()? > KEYS))?;
    }
    tell("store-pipeline", NODES, begun.elapsed().as_secs_f64());
    tell(
        "store-processor",
        NODES,
        machine::Usage::of(&processes)?
            .since(used)
            .time
            .as_secs_f64(),
    );
    sleep(Duration::from_secs(1));
    tell(
        "store-bytes",
        NODES,
        (machine::memory(processes[1])? - memory) * 1_048_576.0 / KEYS as f64,
    );
    tell(
        "store-read",
        NODES,
        1e3 * median(1_000, Duration::ZERO, || nodes[1].read())?,
    );

    let begun = Instant::now();
    let mut newcomer = StoreNode::start(setup(case, home.path(), NODES))?;
    until(|| Ok(newcomer.count()? > KEYS))?;
    tell("store-join", NODES, begun.elapsed().as_secs_f64());

    nodes.remove(0);
    let requests = nodes[0].requests(KEYS..KEYS + 100);
    let refused = nodes[0].pipeline(&requests, 100)?;
    until(|| Ok(newcomer.count()? > KEYS + 100 - refused))?;
    tell("store-refused", NODES, refused as f64);
    Ok(())
}

fn across_zones(case: &Case) -> Result<(), Failure> {
    let zones = Zones::new()?;
    let home = tempfile::tempdir()?;
    let mut nodes = form(case, home.path(), Some(&zones))?;
    tell(
        "store-far-confirm",
        NODES,
        median(20, PAUSE, || nodes[0].confirm())?,
    );
    zones.enter(1)?;
    nodes[1].turn_to_writer()?;
    tell(
        "store-far-write",
        NODES,
        median(20, PAUSE, || nodes[1].write())?,
    );
    Ok(())
}

fn setup(case: &Case, home: &Path, number: usize) -> Setup {
    Setup {
        system: case.system,
        number,
        nodes: NODES,
        port: 20_000,
        home: home.into(),
        quiet: false,
        reporting: Reporting::Off,
        has_zones: false,
    }
}

fn form(case: &Case, home: &Path, zones: Option<&Zones>) -> Result<Vec<StoreNode>, Failure> {
    systems::prepare(case.system, home, NODES + 1)?;
    let mut nodes = Vec::new();
    for number in 0..NODES {
        if let Some(zones) = zones {
            zones.enter(number % zones::COUNT)?;
        }
        nodes.push(StoreNode::start(Setup {
            has_zones: zones.is_some(),
            ..setup(case, home, number)
        })?);
    }
    sleep(SETTLE);
    until(|| nodes[0].confirm())?;
    Ok(nodes)
}

/// The median time of a call in milliseconds. Each call must succeed.
pub(super) fn median(
    calls: usize,
    pause: Duration,
    mut call: impl FnMut() -> Result<bool, Failure>,
) -> Result<f64, Failure> {
    let mut times = Vec::new();
    for _ in 0..calls {
        let begun = Instant::now();
        if !call()? {
            return Err("a call has failed".into());
        }
        times.push(millis(begun.elapsed()));
        sleep(pause);
    }
    Ok(table::percentile(&table::sorted(times), 50.0))
}
