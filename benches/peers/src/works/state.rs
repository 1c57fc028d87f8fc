//! State that two nodes share: how a newcomer gets all of it, and what comparing it costs when
//! little has changed.

use std::time::{Duration, Instant};

use super::{Case, tell, tell_within};
use crate::{
    Failure,
    fleet::{Fleet, Shape},
    machine::{self, Carried},
    systems::{Product, Reporting},
};

/// What two nodes hold that compare it.
const HELD: u64 = 100_000;

/// A node joins one that holds many keys.
pub(super) fn join(case: &Case) -> Result<(), Failure> {
    let limit = Duration::from_secs(if case.quick { 10 } else { 150 });
    let shape = Shape {
        nodes: 1,
        children: 0,
        at_once: true,
        quiet: false,
        reporting: Reporting::Off,
    };
    let fleet = Fleet::start(case.system, shape)?;
    fleet.nodes[0].load(0..case.size as u64, 0);
    let newcomer = fleet.newcomer()?;
    fleet.rest(Duration::from_secs(1));
    let own = std::process::id();
    let (carried, used) = (Carried::now()?, machine::processor_time(own)?);
    let joined = newcomer.join(case.size, limit)?;
    let after = joined.as_ref().map_or(limit, |joined| joined.after);
    tell_within("join", case.size, after.as_secs_f64(), limit.as_secs_f64());
    let Some(joined) = joined else { return Ok(()) };
    let used = joined.processor_time + machine::processor_time(own)?.saturating_sub(used);
    tell("join-processor", case.size, used.as_secs_f64());
    tell("join-memory", case.size, joined.memory);
    tell("join-peak", case.size, joined.memory_peak);
    if case.has_network {
        tell(
            "join-bytes",
            case.size,
            Carried::now()?.since(carried).bytes / 1e6,
        );
    }
    Ok(())
}

/// Two nodes hold the same and compare it; then the network is cut while one writes, and mended.
/// Nothing else is sent, where that can be switched off.
pub(super) fn repair(case: &Case) -> Result<(), Failure> {
    if !case.has_network {
        return Err("it needs a network of its own, to cut it".into());
    }
    let shape = Shape {
        nodes: 2,
        children: 0,
        at_once: false,
        quiet: true,
        reporting: Reporting::Counts,
    };
    let fleet = Fleet::formed(case.system, shape)?;
    fleet.nodes[0].load(0..HELD, 0);
    let observer = fleet.observers[1].clone();
    let until_received = |count: u64, limit: Duration| {
        let begun = Instant::now();
        while observer.received() < count && begun.elapsed() < limit {
            fleet.rest(Duration::from_millis(5));
        }
        observer.received() >= count
    };
    if !until_received(HELD, Duration::from_mins(1)) {
        return Err(format!("{} of {HELD} keys came over", observer.received()).into());
    }
    fleet.rest(Duration::from_secs(3));
    // Each of the two begins one comparison an interval.
    let interval = match case.system.product {
        Product::Chitchat => case.system.gossip_interval(),
        _ => Duration::from_secs(1),
    };
    let (carried, span) = (Carried::now()?, Duration::from_secs(10));
    fleet.rest(span);
    let comparisons = 2.0 * span.as_secs_f64() / interval.as_secs_f64();
    tell(
        "repair",
        0,
        Carried::now()?.since(carried).bytes / comparisons / 1e3,
    );

    let mut received = observer.received();
    for (changed, count) in (1..).zip([100, 10_000]) {
        machine::cut_network()?;
        fleet.nodes[0].load(0..count, changed);
        fleet.rest(Duration::from_secs(3)); // whatever was told at once is lost
        let carried = Carried::now()?;
        machine::mend_network()?;
        received += count;
        let done = until_received(received, Duration::from_secs(30));
        let kilobytes = Carried::now()?.since(carried).bytes / 1e3;
        if !done {
            return Err(format!("{count} changed keys did not come over within 30 s").into());
        }
        tell("repair", usize::try_from(count)?, kilobytes);
        fleet.rest(Duration::from_secs(2));
    }
    Ok(())
}
