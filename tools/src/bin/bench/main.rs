//! Runs one of the benchmarks that the manual quotes. All their traffic stays on loopback.

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
#![expect(
    clippy::cast_precision_loss,
    reason = "figures are printed in round numbers"
)]

mod calls;
#[path = "../../../../tests/support/flood.rs"]
#[expect(clippy::unwrap_used, reason = "this is a part of the tests' harness")]
mod flood;
mod floods;
mod holds;
mod limits;
mod map;
#[path = "../../../../tests/support/mint.rs"]
#[expect(
    dead_code,
    clippy::unwrap_used,
    reason = "this is a part of the tests' harness"
)]
mod mint;
mod processes;
mod profile;
mod proxy;
mod signatures;
mod slow_key;
mod usable;

use std::{
    error::Error,
    net::Ipv4Addr,
    path::Path,
    str::FromStr,
    thread,
    time::{Duration, Instant},
};

use phalanx::{Cluster, Config, certs::Identity};

type Fallible<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The time limit of every wait.
const LIMIT: Duration = Duration::from_secs(600);

const USAGE: &str = "\
usage: bench calls [KEYS [PHALANX]]
       bench floods [NODES SECONDS]
       bench holds [RECORDS SIGNED]
       bench limits [checks|faults]
       bench map [KEYS]
       bench profile publisher|relay|joiner|idle [SECONDS]
       bench proxy [RUNS SECONDS]
       bench signatures [RECORDS UPDATES]
       bench slow-key [PEERS MILLISECONDS]
       bench usable [BACKENDS]";

fn main() -> Fallible<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
        ["calls", ref rest @ ..] => {
            calls::run(number(rest, 0, 10_000)?, rest.get(1).map(Path::new))
        }
        ["floods", ref rest @ ..] => floods::run(number(rest, 0, 16)?, number(rest, 1, 20)?),
        ["flooded-node", dir, name, seed] => floods::node(&processes::Role::new(dir, name, seed)),
        ["holds", ref rest @ ..] => {
            holds::run(number(rest, 0, 1_000_000)?, number(rest, 1, 50_000)?)
        }
        ["limits"] => limits::run(None),
        ["limits", part @ ("checks" | "faults")] => limits::run(Some(part)),
        ["map", ref rest @ ..] => map::run(number(rest, 0, 1_000_000)?),
        ["profile", role, ref rest @ ..] => {
            profile::run(role, Duration::from_secs(number(rest, 0, 10)?))
        }
        ["proxy", ref rest @ ..] => proxy::run(number(rest, 0, 5)?, number(rest, 1, 30)?),
        ["signatures", ref rest @ ..] => {
            signatures::run(number(rest, 0, 100_000)?, number(rest, 1, 500)?)
        }
        ["slow-key", ref rest @ ..] => slow_key::run(number(rest, 0, 7)?, number(rest, 1, 500)?),
        ["usable", ref rest @ ..] => usable::run(number(rest, 0, 10_000)?),
        _ => {
            eprintln!("{USAGE}");
            std::process::exit(2)
        }
    }
}

/// Reads the argument at `place`, or returns `default` if there are fewer.
fn number<T: FromStr>(words: &[&str], place: usize, default: T) -> Fallible<T> {
    let Some(word) = words.get(place) else {
        return Ok(default);
    };
    word.parse()
        .map_err(|_| format!("{word} is not a whole number").into())
}

/// The default configuration, on a free port of loopback.
fn config(identity: Identity, seed: Option<&Cluster>) -> Config {
    let mut config = Config::default();
    config.enabled = true;
    config.bind_address = Ipv4Addr::LOCALHOST.into();
    config.bind_port = 0;
    config.seeds = seed
        .iter()
        .map(|seed| seed.local_node().address.to_string())
        .collect();
    config.identity = Some(identity);
    config
}

/// Waits for a condition, and returns the time taken.
fn until(what: &str, mut holds: impl FnMut() -> bool) -> Fallible<Duration> {
    let begun = Instant::now();
    while !holds() {
        if begun.elapsed() > LIMIT {
            return Err(format!("not within {LIMIT:?}: {what}").into());
        }
        thread::park_timeout(Duration::from_millis(2));
    }
    Ok(begun.elapsed())
}
