//! Compares the time of a pool's `pick`, including the drop of its result, with Pingora's `select`
//! and tower's `Balance`. Half of the backends are drained. Then compares `pick_by` with Pingora's
//! ketama, in its time and in how evenly it spreads keys.
//!
//! Each round measures every balancer once, and the median of the rounds is reported.
//! `cargo bench --manifest-path examples/pingora/Cargo.toml`

use std::cell::Cell;
use std::collections::HashMap;
use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Barrier, Mutex};
use std::task::{Context, Waker};
use std::{future::ready, hint::black_box, pin::pin, thread, time::Instant};

use phalanx::lb::{Backend, Fleet, drain::Drain, pool::Pool};
use phalanx::{Cluster, Config, NodeId, certs::Authority};
use pingora::lb::LoadBalancer;
use pingora::lb::selection::{Consistent, RoundRobin};
use tower::balance::p2c::Balance;
use tower::discover::ServiceList;
use tower::load::{CompleteOnResponse, PendingRequestsDiscover};
use tower::{Service, service_fn};

const ROUNDS: usize = 101;
const CHOICES_PER_ROUND: u32 = 10_000;
/// The maximum number of backends that Pingora's `select` considers for one choice.
const SELECT_ITERATIONS_MAX: usize = 256;
/// The number of open requests for each listed backend while all are busy.
const OPEN_REQUESTS_PER_BACKEND: u32 = 4;

type Fallible<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Choice<'a> = &'a (dyn Fn() -> bool + Sync);

#[tokio::main]
async fn main() -> Fallible {
    println!(
        "| backends | threads | `pick` | ÷ Pingora | ÷ tower | `pick`, all busy | ÷ Pingora | ÷ tower |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|");

    for size in [3, 100, 10_000] {
        let (_cluster, pool) = build_pool(size, is_drained).await?;
        let pingora = build_pingora(size)?;

        // Threads share one balancer, as they share one pool. tower's own means of sharing, a
        // `Buffer`, costs more than a lock.
        let tower = Mutex::new(build_tower(size));
        let choices: [Choice<'_>; 3] = [
            &|| black_box(pool.pick()).is_ok(),
            &|| black_box(pingora.select(b"", SELECT_ITERATIONS_MAX)).is_some(),
            &|| call_tower(&tower),
        ];

        for threads in [1, 2] {
            let idle_cells = compare(&choices, threads);

            // The pool draws a second backend only if the first is busy. Pingora and tower do the
            // same work at any load.
            let request_count = u32::from(size) * OPEN_REQUESTS_PER_BACKEND;
            let open_requests: Vec<_> = (0..request_count).map(|_| pool.pick()).collect();
            let busy_cells = compare(&choices, threads);
            println!("| {size} | {threads} | {idle_cells} | {busy_cells} |");
            drop(open_requests);
        }
    }

    println!("\n| backends | threads | `pick_by` | ÷ ketama | spread | ketama's spread |");
    for size in [3, 100, 10_000] {
        compare_by_key(size).await?;
    }
    Ok(())
}

/// Compares `pick_by` with ketama. No backend is drained here, which is ketama's best case.
async fn compare_by_key(size: u16) -> Fallible {
    let (_cluster, pool) = build_pool(size, |_| false).await?;
    let ketama = LoadBalancer::<Consistent>::try_from_iter((0..size).map(address))?;

    let pool_spread = key_spread(size, |key| {
        let picked = pool.pick_by(key).ok()?;
        Some(picked.address().port())
    });
    let ketama_spread = key_spread(size, |key| {
        let backend = ketama.select(key, SELECT_ITERATIONS_MAX)?;
        Some(backend.addr.as_inet()?.port())
    });

    let pool_choice = || black_box(pool.pick_by(next_key())).is_ok();
    let ketama_choice = || black_box(ketama.select(&next_key(), SELECT_ITERATIONS_MAX)).is_some();
    let choices: [Choice<'_>; 2] = [&pool_choice, &ketama_choice];

    for threads in [1, 2] {
        let cells = compare(&choices, threads);
        println!("| {size} | {threads} | {cells} | {pool_spread:.1} % | {ketama_spread:.1} % |");
    }
    Ok(())
}

/// Returns a key that no earlier round has brought into the cache.
fn next_key() -> [u8; 16] {
    // Each thread counts up from a random number of its own.
    thread_local!(static NEXT: Cell<u128> = Cell::new(RandomState::new().hash_one(0).into()));

    let key = NEXT.get();
    NEXT.set(key + 1);
    key.to_le_bytes()
}

/// The standard deviation of the backends' numbers of keys, in percent of their mean.
fn key_spread(size: u16, port_for_key: impl Fn(&[u8]) -> Option<u16>) -> f64 {
    const KEYS: u32 = 10_000_000;

    let mut counts = HashMap::<_, f64>::new();
    for user in 0..KEYS {
        let port = port_for_key(format!("user-{user}").as_bytes());
        *counts.entry(port).or_default() += 1.0;
    }

    let mean = f64::from(KEYS) / f64::from(size);
    let sum_of_squares: f64 = counts.values().map(|count| (count - mean).powi(2)).sum();
    let standard_deviation = (sum_of_squares / f64::from(size)).sqrt();
    standard_deviation / mean * 100.0
}

fn address(number: u16) -> String {
    format!("127.0.0.1:{}", number + 1)
}

const fn is_drained(number: u16) -> bool {
    number % 2 == 1
}

async fn build_pool(size: u16, is_drained: fn(u16) -> bool) -> Fallible<(Cluster, Pool)> {
    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    config.bind_port = 0;

    let authority = Authority::generate("bench")?;
    let node_id = NodeId::new("lb-1")?;
    let identity = authority.issue(&node_id)?;
    config.identity = Some(identity);

    let cluster = Cluster::new(config)?;
    let fleet = Fleet::attach(&cluster)?;
    let pool = fleet.pool("web");
    cluster.start().await?;
    pool.wait_ready(std::time::Duration::from_secs(60)).await?;

    for number in 0..size {
        let mut entry = Backend::at(address(number));
        entry.pool = Some("web".into());
        fleet.backends().set(format!("web-{number}"), entry)?;
    }

    for number in (0..size).filter(|number| is_drained(*number)) {
        let name = format!("web-{number}");
        fleet.drains().start(name, Drain::default())?;
    }

    Ok((cluster, pool))
}

fn build_pingora(size: u16) -> Fallible<LoadBalancer<RoundRobin>> {
    let balancer = LoadBalancer::try_from_iter((0..size).map(address))?;
    for number in (0..size).filter(|number| is_drained(*number)) {
        let backend = pingora::lb::Backend::new(&address(number))?;
        balancer.backends().set_enable(&backend, false);
    }
    Ok(balancer)
}

/// Builds tower's balancer. It has no notion of a drained backend, so it gets only the ready ones.
fn build_tower(size: u16) -> impl Service<()> + Send {
    let backend = |number: u16| service_fn(move |()| ready(Ok::<_, Infallible>(number)));
    let ready_backends: Vec<_> = (0..size)
        .filter(|number| !is_drained(*number))
        .map(backend)
        .collect();

    let services = ServiceList::new(ready_backends);
    let discover = PendingRequestsDiscover::new(services, CompleteOnResponse::default());
    Balance::new(discover)
}

/// Lets tower choose a backend, and ends the request.
fn call_tower(balance: &Mutex<impl Service<()>>) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    let mut balance = balance.lock().expect("the lock is not poisoned");

    // The backend of the last call may become ready only at a second poll.
    while balance.poll_ready(&mut context).is_pending() {}
    let response = pin!(balance.call(()));
    drop(balance);

    black_box(response.poll(&mut context)).is_ready()
}

/// Formats the time of the first choice, and its ratios to the others, as cells of a table.
fn compare(choices: &[Choice<'_>], threads: usize) -> String {
    let mut times = vec![Vec::new(); choices.len()];
    for _ in 0..ROUNDS {
        for (choice, samples) in choices.iter().zip(&mut times) {
            samples.push(time_choice(*choice, threads));
        }
    }

    let mut medians = Vec::new();
    for samples in &mut times {
        samples.sort_by(f64::total_cmp);
        medians.push(samples[ROUNDS / 2]);
    }

    let first_median = medians[0];
    let ratios: Vec<_> = medians[1..]
        .iter()
        .map(|median| format!("{:.2}", first_median / median))
        .collect();
    format!("{first_median:.0} ns | {}", ratios.join(" | "))
}

/// Measures the nanoseconds of one choice, on the slowest of the threads.
fn time_choice(choose: Choice<'_>, threads: usize) -> f64 {
    let barrier = Barrier::new(threads);
    let round = || time_round(choose, &barrier);

    thread::scope(|scope| {
        // Start all threads before joining the first, since they wait for one another.
        let handles: Vec<_> = (0..threads).map(|_| scope.spawn(round)).collect();

        let mut slowest_nanos = 0.0_f64;
        for handle in handles {
            let nanos = handle.join().expect("a measuring thread does not panic");
            slowest_nanos = slowest_nanos.max(nanos);
        }
        slowest_nanos
    })
}

fn time_round(choose: Choice<'_>, barrier: &Barrier) -> f64 {
    barrier.wait();

    let started_at = Instant::now();
    for _ in 0..CHOICES_PER_ROUND {
        assert!(choose(), "a backend takes requests");
    }
    started_at.elapsed().as_secs_f64() * 1e9 / f64::from(CHOICES_PER_ROUND)
}
