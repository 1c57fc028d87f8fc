//! Prints a table of `docs/internals/benchmarks.md`: one client floods two balancers of each kind,
//! and then a process is killed.
//!
//! `FLOOD_SECONDS` is the length of each flood. Without it, floods last one second and all kinds
//! run at once, which tests their behaviour but gives no figures worth quoting.

mod setups;
mod wrk;

use std::{thread, time::Instant};

use self::{
    setups::Setup,
    wrk::{Tally, Wrk},
};
use super::manual::Kind;
use crate::support::balancers::request::Request;

/// Requests per second.
const LIMIT: u32 = 100;
/// The limit under which latency is measured, so that every request reaches the backend.
const UNREACHED: u32 = 1_000_000;
/// Connections of a flood to each balancer.
const CONNECTIONS: u32 = 8;

/// Each row's name, its setup, and the process that is killed.
const ROWS: [(&str, Setup, &str); 7] = [
    ("HAProxy", Setup::HaProxy, "agent B"),
    ("Envoy", Setup::Asking(Kind::Envoy), "agent B"),
    ("nginx", Setup::Asking(Kind::Nginx), "agent B"),
    ("Caddy", Setup::Asking(Kind::Caddy), "agent B"),
    ("Pingora", Setup::Pingora, "B"),
    ("Traefik", Setup::Asking(Kind::Traefik), "agent B"),
    ("Traefik, Redis", Setup::TraefikWithRedis, "Redis"),
];

#[tokio::main]
async fn print_row(
    wrk: &Wrk,
    (name, setup, killed): (&str, Setup, &str),
    seconds: u32,
) -> Option<()> {
    let added = latency(wrk, setup, Some(UNREACHED)).await? - latency(wrk, setup, None).await?;
    let mut running = setup.start(Some(LIMIT)).await?;
    let begun = Instant::now();
    let first = wrk.run(running.fronts, CONNECTIONS, 1).await;
    let steady = wrk.run(running.fronts, CONNECTIONS, seconds).await;
    // On a busy machine sums are late, and each HAProxy may allow the whole limit. Two seconds
    // cover the bursts.
    let rate = if setup == Setup::HaProxy {
        2 * LIMIT
    } else {
        LIMIT
    };
    let bound = f64::from(rate) * (begun.elapsed().as_secs_f64() + 2.0);
    (running.kill)();
    let [a, b] = wrk.run(running.fronts, CONNECTIONS, seconds).await;

    let sum = |tallies: [Tally; 2], rate: fn(Tally) -> f64| rate(tallies[0]) + rate(tallies[1]);
    println!(
        "| {name} | {:.0} | {:.0} | {:.0} | {added} µs | {killed} | {a} | {b} |",
        sum(steady, Tally::offered_rate),
        sum(first, Tally::allowed_rate),
        sum(steady, Tally::allowed_rate),
    );
    if setup != Setup::TraefikWithRedis {
        let healthy = [first, steady].concat();
        let allowed: u32 = healthy.iter().map(|tally| tally.allowed).sum();
        assert!(
            (1.0..=bound).contains(&f64::from(allowed)),
            "{name}: {healthy:?}"
        );
        assert!(
            healthy.iter().chain([&a]).all(|tally| tally.failed == 0),
            "{name}: {healthy:?}, {a:?}"
        );
        Request::get("/").until(running.fronts[0], 200).await;
    }
    Some(())
}

/// The median time of a request in microseconds, with one connection to each balancer.
async fn latency(wrk: &Wrk, setup: Setup, limit: Option<u32>) -> Option<i32> {
    let running = setup.start(limit).await?;
    let [a, b] = wrk.run(running.fronts, 1, 1).await;
    assert!(
        [a, b].iter().all(|tally| tally.denied + tally.failed == 0),
        "{setup:?}: {a:?}, {b:?}"
    );
    Some(a.median_us.midpoint(b.median_us))
}

#[test]
#[ignore = "floods every balancer, Pingora too; `.ci/release floods` runs it"]
fn one_client_at_two_balancers_of_each_kind() {
    let Some(wrk) = &Wrk::find() else { return };
    let seconds = std::env::var("FLOOD_SECONDS")
        .ok()
        .map(|text| text.parse().expect("FLOOD_SECONDS"));
    println!(
        "\n| balancers | offered/s | allowed/s at first | then | added latency | killed | then at A | at B |"
    );
    println!("|---|--:|--:|--:|--:|---|---|---|");
    for rows in ROWS.chunks(if seconds.is_some() { 1 } else { ROWS.len() }) {
        thread::scope(|scope| {
            for row in rows {
                scope.spawn(move || print_row(wrk, *row, seconds.unwrap_or(1)));
            }
        });
    }
}
