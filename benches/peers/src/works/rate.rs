//! How many updates a second one node can write so that eight others receive each of them, and do
//! not fall behind.

use std::time::{Duration, Instant};

use super::{Case, tell};
use crate::{
    Failure,
    fleet::{Fleet, Shape},
    systems::Reporting,
};

/// The range of the search. Systems that gossip in rounds mostly fail at the lowest rate, so they
/// try that first.
const RATE_MIN: u64 = 50;
const RATE_MAX: u64 = 500_000;
/// One that writes and eight that receive.
pub const NODES: usize = 9;
/// What is due is written in one go so often.
const TICK: Duration = Duration::from_millis(2);
/// The most updates in one go, so that a writer which falls behind still notices the end.
const WRITE_MAX: u64 = 10_000;

/// Finds the highest rate that is kept up with by bisection, to within a tenth. Each is tried on a
/// cluster of its own.
pub(super) fn rate(case: &Case) -> Result<(), Failure> {
    let mut kept = 0;
    let mut failed = RATE_MAX;
    let mut next = if case.system.gossips_in_rounds() {
        RATE_MIN
    } else {
        10_000
    };
    while failed * 10 > kept.max(RATE_MIN) * 11 {
        if keeps_up(case, next)? {
            kept = next;
        } else {
            failed = next;
        }
        next = (kept.max(RATE_MIN) * failed).isqrt();
    }
    tell("rate", NODES - 1, kept as f64);
    Ok(())
}

fn keeps_up(case: &Case, rate: u64) -> Result<bool, Failure> {
    let shape = Shape {
        nodes: NODES,
        children: 0,
        at_once: false,
        quiet: false,
        reporting: Reporting::Counts,
    };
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
    let all = || {
        written == total
            && fleet.observers[1..]
                .iter()
                .all(|observer| observer.received() >= total)
    };
    while !all() && Instant::now() < end {
        fleet.rest(TICK);
    }
    Ok(all())
}
