//! Measures the worst latency of `HealthTable::is_usable` on one of two balancers while a third
//! joins and leaves. An empty call shows the machine's own jitter.

use std::{
    hint::black_box,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use phalanx::{
    Cluster, NodeId,
    certs::Authority,
    lb::health::{Health, HealthTable},
};

use crate::{Fallible, config, until};

/// How often a balancer joins and leaves.
const ROUNDS: usize = 10;
/// How long it stays, and is away.
const STAY: Duration = Duration::from_millis(200);
/// How long a request rests before the next.
const PAUSE: Duration = Duration::from_micros(50);

pub(crate) fn run(backends: usize) -> Fallible<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let authority = Authority::generate("bench")?;
    let one = node(&authority, "lb-1", None)?;
    runtime.block_on(one.start())?;
    let two = node(&authority, "lb-2", Some(&one))?;
    runtime.block_on(two.start())?;
    let tables = [HealthTable::attach(&one)?, HealthTable::attach(&two)?];
    for backend in 0..backends {
        tables
            .iter()
            .try_for_each(|table| table.report(format!("web-{backend}"), Health::healthy()))?;
    }
    let last = format!("web-{}", backends.saturating_sub(1));
    until("both have both opinions", || {
        tables
            .iter()
            .all(|table| table.status(&last).opinions.len() == 2)
    })?;

    let quiet = || {
        thread::park_timeout(2 * STAY);
        Ok(())
    };
    let coming_and_going = || {
        let guest = node(&authority, "lb-3", Some(&one))?;
        runtime.block_on(guest.start())?;
        let _table = HealthTable::attach(&guest)?;
        until("the third has joined", || one.cluster_size() == 3)?;
        thread::park_timeout(STAY);
        runtime.block_on(guest.stop())?;
        until("the third has left", || one.cluster_size() == 2)?;
        thread::park_timeout(STAY);
        Ok(())
    };
    println!(
        "{backends} backends; of {ROUNDS} rounds each, the slowest call in the median round, and of all"
    );
    let ask = || tables[0].is_usable("web-7");
    print("is_usable, nobody comes or goes", &watched(&ask, &quiet)?);
    print(
        "is_usable, a balancer joins and leaves",
        &watched(&ask, &coming_and_going)?,
    );
    print(
        "nothing, a balancer joins and leaves",
        &watched(&|| true, &coming_and_going)?,
    );
    Ok(())
}

/// The slowest request of each round, in order.
fn watched(
    request: &(impl Fn() -> bool + Sync),
    act: &impl Fn() -> Fallible<()>,
) -> Fallible<Vec<Duration>> {
    let mut slowest = Vec::new();
    for _ in 0..ROUNDS {
        let is_over = AtomicBool::new(false);
        let (result, most) = thread::scope(|scope| {
            let asking = scope.spawn(|| {
                let mut most = Duration::ZERO;
                while !is_over.load(SeqCst) {
                    let begun = Instant::now();
                    black_box(request());
                    most = most.max(begun.elapsed());
                    thread::park_timeout(PAUSE);
                }
                most
            });
            let result = act();
            is_over.store(true, SeqCst);
            (result, asking.join().unwrap_or(Duration::MAX))
        });
        result?;
        slowest.push(most);
    }
    slowest.sort();
    Ok(slowest)
}

fn print(what: &str, slowest: &[Duration]) {
    println!(
        "{what}: {:.1?}, {:.1?}",
        slowest[slowest.len() / 2],
        slowest[slowest.len() - 1]
    );
}

fn node(authority: &Authority, name: &str, seed: Option<&Cluster>) -> Fallible<Cluster> {
    Ok(Cluster::new(config(
        authority.issue(&NodeId::new(name)?)?,
        seed,
    ))?)
}
