//! The work of a replicated store with watches: confirmed writes, single updates, and a stream.

use std::time::{Duration, Instant};

use super::{
    Case, millis,
    series::{LATE, Series},
    store::median,
    tell, tell_within,
};
use crate::{
    Failure,
    fleet::{Fleet, Shape},
    machine::{self, Usage},
    systems::{self, Reporting},
    table,
};

pub const NODES: usize = 5;
const CONFIRMED_WRITES: usize = 200;
const SINGLE_UPDATES: u64 = 200;
const PAUSE: Duration = Duration::from_millis(10);
/// The time that a new cluster gets to come to rest.
const SETTLE: Duration = Duration::from_secs(6);
/// The stream has `BURST_LEN` updates in each `TICK`: 2,000 a second.
const STREAM_LEN: u64 = 10_000;
const BURST_LEN: u64 = 4;
const TICK: Duration = Duration::from_millis(2);

pub(super) fn watch(case: &Case) -> Result<(), Failure> {
    let shape = Shape {
        nodes: NODES,
        children: 0,
        at_once: false,
        quiet: false,
        reporting: Reporting::Each,
    };
    let fleet = Fleet::formed(case.system, shape)?;
    fleet.rest(SETTLE);

    // The nodes take turns, since a write is quicker at a leader.
    let mut turn = 0;
    let confirm = || {
        turn += 1;
        Ok(fleet.nodes[turn % NODES].confirm()? >= systems::majority(NODES))
    };
    let confirm_ms = median(CONFIRMED_WRITES, PAUSE, confirm)?;
    tell("watch-confirm", NODES, confirm_ms);

    let mut series = Series::new(&fleet, NODES);
    series.write(0..SINGLE_UPDATES, PAUSE);
    let update_ms = table::percentile(&series.finish(), 50.0);
    tell_within("watch-update", NODES, update_ms, millis(LATE));

    let processes = fleet.processes();
    let used = Usage::of(&processes)?;
    stream(&fleet)?;
    let used = Usage::of(&processes)?.since(used);
    let micros_per_update = used.time.as_micros() as f64 / STREAM_LEN as f64;
    tell("watch-processor", NODES, micros_per_update);

    let mut memory = 0.0;
    for process in processes {
        memory += machine::memory(process)?;
    }
    tell("watch-memory", NODES, memory / NODES as f64);
    Ok(())
}

/// Writes the stream at the first node, and waits until every watcher has all of it.
fn stream(fleet: &Fleet) -> Result<(), Failure> {
    let end = SINGLE_UPDATES + STREAM_LEN;
    let mut next = SINGLE_UPDATES;
    let mut due_at = Instant::now();
    while next < end {
        fleet.nodes[0].write(next..next + BURST_LEN);
        next += BURST_LEN;
        due_at += TICK;
        fleet.rest(due_at.saturating_duration_since(Instant::now()));
    }

    let deadline = Instant::now() + LATE;
    while fleet.observers.iter().any(|each| each.received() < end) {
        if Instant::now() > deadline {
            return Err("a watcher has not received the whole stream".into());
        }
        fleet.rest(TICK);
    }
    Ok(())
}
