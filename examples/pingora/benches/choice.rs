//! Times a pool's `pick` with its drop beside Pingora's `select` and tower's `Balance`, with half of the backends drained.
//!
//! The rounds of the three take turns, and the median counts. `cargo bench --manifest-path examples/pingora/Cargo.toml`

use std::convert::Infallible;
use std::sync::{Barrier, Mutex};
use std::task::{Context, Waker};
use std::{future::ready, hint::black_box, pin::pin, thread, time::Instant};

use phalanx::lb::{Backend, Drain, Fleet, Pool};
use phalanx::{Cluster, Config, NodeId, certs::Authority};
use pingora::lb::{LoadBalancer, selection::RoundRobin};
use tower::balance::p2c::Balance;
use tower::discover::ServiceList;
use tower::load::{CompleteOnResponse, PendingRequestsDiscover};
use tower::{Service, service_fn};

const ROUNDS: usize = 101;
const CHOICES: u32 = 10_000;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
type Choice<'a> = &'a (dyn Fn() -> bool + Sync);

#[tokio::main]
async fn main() -> Outcome {
    println!(
        "| backends | threads | `pick` | ÷ Pingora | ÷ tower | `pick`, all busy | ÷ Pingora | ÷ tower |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|");
    for size in [3, 100, 10_000] {
        let (_cluster, pool) = pool(size).await?;
        let pingora = pingora(size)?;
        // Threads share one balancer, as they share one pool. tower's own way, a `Buffer`, costs more than a lock.
        let tower = Mutex::new(tower(size));
        let choices: [Choice<'_>; 3] =
            [&|| black_box(pool.pick()).is_ok(), &|| black_box(pingora.select(b"", 256)).is_some(), &|| {
                call(&tower)
            }];
        for threads in [1, 2] {
            let idle = compare(&choices, threads);
            // An idle backend needs no second draw. The other two do the same work at any load.
            let held: Vec<_> = (0..u32::from(size) * 4).map(|_| pool.pick()).collect();
            println!("| {size} | {threads} | {idle} | {} |", compare(&choices, threads));
            drop(held);
        }
    }
    Ok(())
}

fn address(number: u16) -> String {
    format!("127.0.0.1:{}", number + 1)
}

const fn is_drained(number: u16) -> bool {
    number % 2 == 1
}

async fn pool(size: u16) -> Outcome<(Cluster, Pool)> {
    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    config.bind_port = 0;
    config.identity = Some(Authority::generate("bench")?.issue(&NodeId::new("lb-1")?)?);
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
        fleet.drains().start(format!("web-{number}"), Drain::default())?;
    }
    Ok((cluster, pool))
}

fn pingora(size: u16) -> Outcome<LoadBalancer<RoundRobin>> {
    let balancer = LoadBalancer::try_from_iter((0..size).map(address))?;
    for number in (0..size).filter(|number| is_drained(*number)) {
        balancer.backends().set_enable(&pingora::lb::Backend::new(&address(number))?, false);
    }
    Ok(balancer)
}

/// tower knows no drained backend, so it has only the ready ones.
fn tower(size: u16) -> impl Service<()> + Send {
    let backend = |number: u16| service_fn(move |()| ready(Ok::<_, Infallible>(number)));
    let ready: Vec<_> = (0..size).filter(|number| !is_drained(*number)).map(backend).collect();
    Balance::new(PendingRequestsDiscover::new(ServiceList::new(ready), CompleteOnResponse::default()))
}

/// Lets tower choose a backend, and ends the request.
fn call(balance: &Mutex<impl Service<()>>) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    let mut balance = balance.lock().expect("no holder panics");
    // The backend of the last call may become ready only at a second poll.
    while balance.poll_ready(&mut context).is_pending() {}
    let response = pin!(balance.call(()));
    drop(balance);
    black_box(response.poll(&mut context)).is_ready()
}

/// The time of the first choice, and its ratios to the others, as cells of a table.
fn compare(choices: &[Choice<'_>; 3], threads: usize) -> String {
    let mut times = [const { Vec::new() }; 3];
    for _ in 0..ROUNDS {
        for (choice, times) in choices.iter().zip(&mut times) {
            times.push(time(*choice, threads));
        }
    }
    let [pick, pingora, tower] = times.map(|mut times| {
        times.sort_by(f64::total_cmp);
        times[ROUNDS / 2]
    });
    format!("{pick:.0} ns | {:.2} | {:.2}", pick / pingora, pick / tower)
}

/// The nanoseconds of one choice, on the slowest of the threads.
fn time(choose: Choice<'_>, threads: usize) -> f64 {
    let start = Barrier::new(threads);
    let round = || {
        start.wait();
        let begun = Instant::now();
        for _ in 0..CHOICES {
            assert!(choose(), "a backend takes requests");
        }
        begun.elapsed().as_secs_f64() * 1e9 / f64::from(CHOICES)
    };
    thread::scope(|scope| {
        let rounds: Vec<_> = (0..threads).map(|_| scope.spawn(round)).collect();
        rounds.into_iter().map(|round| round.join().expect("no choice panics")).fold(0.0, f64::max)
    })
}
