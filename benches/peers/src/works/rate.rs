//! How many updates a second one node can write so that eight others receive each of them, and do not fall behind.

use std::time::{Duration, Instant};

use super::{Case, tell};
use crate::{
    Failure,
    fleet::{Fleet, Shape},
    systems::Reporting,
};

const RATES: [u64; 12] = [50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000];
/// One that writes and eight that receive.
pub const NODES: usize = 9;
/// What is due is written in one go so often.
const TICK: Duration = Duration::from_millis(2);
/// The most updates in one go, so that a writer which falls behind still notices the end.
const WRITE_MAX: u64 = 10_000;

/// Looks for the highest rate that is kept up with, each tried on a cluster of its own.
pub(super) fn rate(case: &Case) -> Result<(), Failure> {
    let (mut kept, mut untried) = (0, 0..RATES.len());
    while !untried.is_empty() {
        // Most systems that gossip in rounds fail at the lowest rate.
        let tries_lowest = kept == 0 && case.system.gossips_in_rounds();
        let middle = if tries_lowest { 0 } else { untried.start + untried.len() / 2 };
        if keeps_up(case, RATES[middle])? {
            kept = RATES[middle];
            untried.start = middle + 1;
        } else {
            untried.end = middle;
        }
    }
    tell("rate", NODES - 1, kept as f64);
    Ok(())
}

fn keeps_up(case: &Case, rate: u64) -> Result<bool, Failure> {
    let shape =
        Shape { nodes: NODES, children: 0, at_once: false, quiet: false, reporting: Reporting::Counts };
    let fleet = Fleet::formed(case.system, shape)?;
    fleet.rest(Duration::from_secs(1));
    let span = Duration::from_secs(if case.quick { 3 } else { 5 });
    let total = rate * span.as_secs();
    // Two ticks of gossip are no backlog.
    let end = Instant::now() + span + Duration::from_secs(1) + 2 * case.system.gossip_interval();
    let (begun, mut written) = (Instant::now(), 0);
    while written < total && Instant::now() < end {
        let due = (begun.elapsed() + TICK).as_micros() * u128::from(rate) / 1_000_000;
        let due = u64::try_from(due)?.clamp(written, total.min(written + WRITE_MAX));
        if due > written {
            fleet.nodes[0].write(written..due);
            written = due;
        }
        fleet.rest(TICK);
    }
    let all = || written == total && fleet.observers[1..].iter().all(|observer| observer.received() >= total);
    while !all() && Instant::now() < end {
        fleet.rest(TICK);
    }
    Ok(all())
}
